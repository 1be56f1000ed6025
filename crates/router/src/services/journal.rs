//! The records of FIFO and causal topics in the write-ahead log.

use bytes::BufMut;
use keypact_ordering::broadcast::Record;
use keypact_protocol::{Lsn, Wire};
use keypact_replica::{CHECKPOINT, Groups, JOURNAL, Order, RECORD, Recovered};
use keypact_shared::env::Env;

use super::Services;

pub struct TopicLog<'a, 'b> {
    groups: &'a mut Groups,
    env: &'a mut Env<'b>,
}

impl<'b> Services<'b> {
    pub fn journal(&mut self) -> TopicLog<'_, 'b> {
        TopicLog { groups: &mut self.plane.groups, env: &mut self.env }
    }
}

impl TopicLog<'_, '_> {
    /// Whether the order has a checkpoint in the log.
    pub fn is_used(&self, order: Order) -> bool {
        self.groups.journal.is_used(order)
    }

    /// What the log held for the order when the node started.
    pub fn take_recovered(&mut self, order: Order) -> Recovered {
        self.groups.journal.take_recovered(order)
    }

    /// The position before which records are to be released, once per compaction.
    pub fn take_compaction(&mut self) -> Option<Lsn> {
        self.groups.journal.take_compaction()
    }

    pub fn synced(&self) -> Lsn {
        self.groups.durable()
    }

    pub fn record(&mut self, order: Order, record: &Record) -> Lsn {
        self.append(order, RECORD, &|out| record.encode(out))
    }

    /// Returns the checkpoint's position, and the oldest record that is needed once it is synced.
    pub fn checkpoint(&mut self, order: Order, state: &[u8], kept: Option<Lsn>) -> (Lsn, Lsn) {
        let lsn = self.append(order, CHECKPOINT, &|out| {
            out.put_u64(kept.map_or(u64::MAX, |lsn| lsn.0));
            out.extend_from_slice(state);
        });
        self.groups.journal.begin(order, lsn);
        (lsn, kept.unwrap_or(lsn))
    }

    pub fn release(&mut self, order: Order, before: Lsn) {
        assert!(before <= self.synced(), "records are released only behind a synced checkpoint");
        self.groups.journal.release(order, before);
        self.env.shared.budgets.note_log_released();
    }

    fn append(&mut self, order: Order, kind: u8, encode: &dyn Fn(&mut Vec<u8>)) -> Lsn {
        let lsn = self.env.io.append(JOURNAL, &|out| {
            out.extend([order as u8, kind]);
            encode(out);
        });
        self.groups.on_journal_append(lsn, kind == RECORD);
        lsn
    }
}
