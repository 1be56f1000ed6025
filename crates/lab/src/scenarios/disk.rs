//! A disk of typed records.

use keypact_simulator::{Disk, Loss, Random};

/// Records in the order in which they were written; those behind `durable` may go with a crash.
#[derive(Clone, Debug)]
pub(crate) struct PlainDisk<R> {
    records: Vec<R>,
    durable: usize,
}

impl<R> Default for PlainDisk<R> {
    fn default() -> Self {
        PlainDisk { records: Vec::new(), durable: 0 }
    }
}

impl<R> PlainDisk<R> {
    /// Appends, not yet durable. Returns how many there are.
    pub(crate) fn append(&mut self, record: R) -> usize {
        self.records.push(record);
        self.records.len()
    }

    /// A sync that covered the first `count` records has ended.
    pub(crate) fn synced(&mut self, count: usize) {
        assert!(
            count >= self.durable && count <= self.records.len(),
            "syncs complete in order and cover only written records"
        );
        self.durable = count;
    }

    /// All records; after a crash those that it left.
    pub(crate) fn records(&self) -> &[R] {
        &self.records
    }

    /// How many are durable.
    pub(crate) fn durable(&self) -> usize {
        self.durable
    }
}

impl<R> Disk for PlainDisk<R> {
    fn crash(&mut self, loss: Loss, random: &mut Random) {
        let kept = surviving_records(self.records.len(), self.durable, loss, random);
        self.records.truncate(kept);
        // Recovery syncs what it found before it believes it.
        self.durable = self.records.len();
    }
}

/// How many of `written` records survive a crash, if the first `durable` were synced.
pub(super) fn surviving_records(written: usize, durable: usize, loss: Loss, random: &mut Random) -> usize {
    match loss {
        Loss::Nothing => written,
        Loss::Unsynced => durable,
        Loss::Part => durable + random.index(written - durable + 1),
    }
}
