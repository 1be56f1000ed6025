//! The latest catalog entries, kept in memory for nodes that subscribe to the catalog instead of voting in it.

use std::collections::VecDeque;

use bytes::Bytes;

const ENTRIES_MAX: usize = 1_024;
const BYTES_MAX: usize = 1 << 20;

/// Consecutive entries that end at `last_index`.
#[derive(Clone, Debug, Default)]
pub struct History {
    entries: VecDeque<Bytes>,
    last_index: u64,
    bytes: usize,
}

impl History {
    pub(crate) fn push(&mut self, index: u64, entry: &[u8]) {
        if index != self.last_index + 1 {
            *self = History::default();
        }
        self.last_index = index;
        self.bytes += entry.len();
        // Copied, so that it does not pin the buffer it arrived in.
        self.entries.push_back(Bytes::copy_from_slice(entry));
        while self.entries.len() > ENTRIES_MAX || self.bytes > BYTES_MAX {
            let oldest = self.entries.pop_front().expect("an empty history is within both limits");
            self.bytes -= oldest.len();
        }
    }

    /// All entries after `index`, unless some are no longer kept.
    pub fn after(&self, index: u64) -> Option<Vec<Bytes>> {
        let count = usize::try_from(self.last_index.checked_sub(index)?).ok()?;
        if count == 0 {
            return None;
        }
        let first = self.entries.len().checked_sub(count)?;
        Some(self.entries.range(first..).cloned().collect())
    }

    pub(crate) fn assert_invariants(&self, applied_index: u64) {
        assert!(self.entries.len() <= ENTRIES_MAX && self.bytes <= BYTES_MAX, "the history is bounded");
        assert!(self.last_index <= applied_index, "the history holds only applied entries");
    }
}

/// A cache, not state: two catalogs are equal whatever they remember of their past.
impl PartialEq for History {
    fn eq(&self, _: &History) -> bool {
        true
    }
}

impl Eq for History {}
