//! The simulated disk, as the job that reloads a replica reads it.

use bytes::Bytes;
use keypact_node::internal::StoredState;
use keypact_protocol::{GroupId, Lsn};
use keypact_storage::MemoryDisk;
use keypact_storage::live::LiveReader;

pub(super) struct Stored(pub(super) LiveReader<MemoryDisk>);

impl StoredState for Stored {
    fn checkpoint(&self, group: GroupId, visit: &mut dyn FnMut(Bytes)) -> Result<(), String> {
        self.0.checkpoint(group, visit).map_err(|error| error.to_string())
    }

    fn records(&self, from: Lsn, visit: &mut dyn FnMut(Lsn, GroupId, Bytes)) -> Result<(), String> {
        self.0.records(from, visit).map_err(|error| error.to_string())
    }
}
