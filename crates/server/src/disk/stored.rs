//! The data directory, as the job that reloads a replica reads it.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use keypact_node::internal::StoredState;
use keypact_protocol::{GroupId, Lsn};
use keypact_storage::FileDisk;
use keypact_storage::live::LiveReader;
use keypact_storage::scrub::LogExtent;

#[derive(Clone)]
pub(crate) struct Stored {
    pub(crate) disk: FileDisk,
    pub(crate) log: Arc<Mutex<LogExtent>>,
}

impl Stored {
    fn reader(&self) -> LiveReader<FileDisk> {
        let log = self.log.lock().expect("no thread panics while it holds the extent").clone();
        LiveReader::new(self.disk.clone(), log)
    }
}

impl StoredState for Stored {
    fn checkpoint(&self, group: GroupId, visit: &mut dyn FnMut(Bytes)) -> Result<(), String> {
        self.reader().checkpoint(group, visit).map_err(|error| error.to_string())
    }

    fn records(&self, from: Lsn, visit: &mut dyn FnMut(Lsn, GroupId, Bytes)) -> Result<(), String> {
        self.reader().records(from, visit).map_err(|error| error.to_string())
    }
}
