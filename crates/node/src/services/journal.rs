//! The records of FIFO and causal topics in the write-ahead log.

use bytes::BufMut;
use keypact_ordering::broadcast::Record;
use keypact_protocol::{Lsn, Wire};

use super::Services;
use crate::groups::journal::{CHECKPOINT, JOURNAL, Order, RECORD, Recovered};

impl Services<'_> {
    /// Whether the order has a checkpoint in the log.
    pub(crate) fn is_journaled(&self, order: Order) -> bool {
        self.plane.groups.journal.is_used(order)
    }

    /// What the log held for the order when the node started.
    pub(crate) fn take_recovered_journal(&mut self, order: Order) -> Recovered {
        self.plane.groups.journal.take_recovered(order)
    }

    /// The position before which records are to be released, once per compaction.
    pub(crate) fn take_journal_compaction(&mut self) -> Option<Lsn> {
        self.plane.groups.journal.take_compaction()
    }

    pub(crate) fn journal_synced(&self) -> Lsn {
        self.plane.groups.durable()
    }

    pub(crate) fn journal_record(&mut self, order: Order, record: &Record) -> Lsn {
        self.journal_append(order, RECORD, &|out| record.encode(out))
    }

    /// Returns the checkpoint's position, and the oldest record that is needed once it is synced.
    pub(crate) fn journal_checkpoint(&mut self, order: Order, state: &[u8], kept: Option<Lsn>) -> (Lsn, Lsn) {
        let lsn = self.journal_append(order, CHECKPOINT, &|out| {
            out.put_u64(kept.map_or(u64::MAX, |lsn| lsn.0));
            out.extend_from_slice(state);
        });
        self.plane.groups.journal.begin(order, lsn);
        (lsn, kept.unwrap_or(lsn))
    }

    pub(crate) fn journal_release(&mut self, order: Order, before: Lsn) {
        assert!(before <= self.journal_synced(), "records are released only behind a synced checkpoint");
        self.plane.groups.journal.release(order, before);
        self.env.shared.budgets.note_log_released();
    }

    fn journal_append(&mut self, order: Order, kind: u8, encode: &dyn Fn(&mut Vec<u8>)) -> Lsn {
        let lsn = self.env.io.append(JOURNAL, &|out| {
            out.extend([order as u8, kind]);
            encode(out);
        });
        self.plane.groups.on_journal_append(lsn, kind == RECORD);
        lsn
    }
}
