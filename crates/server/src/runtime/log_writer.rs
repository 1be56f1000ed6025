//! The main thread's side of the write-ahead log. It passes the node's records to the log thread, and reports their progress back.

use keypact_node::Event;
use keypact_protocol::Lsn;
use keypact_storage::{Appender, FileDisk, StorageError, Witness};

use crate::disk::LogThread;

pub(crate) struct LogWriter {
    pub(crate) thread: LogThread,
    pub(super) appender: Appender,
    /// Records before this are not needed, and the log thread has not been told.
    pub(super) drop_before: Option<Lsn>,
    /// The durable position that was last reported to the node.
    pub(super) durable: Lsn,
    /// The size that was last reported to the node.
    bytes: u64,
}

impl LogWriter {
    pub(super) fn new(thread: LogThread, appender: Appender) -> LogWriter {
        LogWriter { durable: thread.durable(), bytes: 0, thread, appender, drop_before: None }
    }

    /// Takes the log thread's results. Returns how far the log is durable, if that has changed.
    pub(super) fn poll(
        &mut self,
        inbox: &mut Vec<Event>,
        witness: &Witness<FileDisk>,
    ) -> Result<Option<Lsn>, StorageError> {
        if self.thread.has_ended() {
            return Err(self.thread.failure());
        }
        if let Some(batch) = self.thread.take_back() {
            self.appender.recycle(batch);
        }
        inbox.extend(self.thread.take_purge_result());
        let bytes = self.thread.len_bytes();
        if std::mem::replace(&mut self.bytes, bytes) != bytes {
            inbox.push(Event::LogSize { bytes });
        }
        let durable = self.thread.durable();
        assert!(durable >= self.durable, "the durable position never falls");
        witness.set_synced(durable);

        Ok((std::mem::replace(&mut self.durable, durable) < durable).then_some(durable))
    }

    /// Gives the log thread the new records, unless it is still writing earlier ones.
    pub(super) fn submit(&mut self) {
        if !self.thread.is_busy() && !self.appender.is_empty() {
            self.thread.submit(self.appender.take(), self.drop_before.take());
        }
    }

    /// Writes all remaining records and closes the log. Keyspaces with weak durability have acknowledged some of them.
    pub(super) fn finish(mut self, witness: &Witness<FileDisk>) -> Result<(), StorageError> {
        while !self.appender.is_empty() {
            self.poll(&mut Vec::new(), witness)?;
            self.submit();
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        self.thread.close()
    }
}
