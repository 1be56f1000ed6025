//! Log matching: if two logs hold an entry of the same index and term, they are equal up to there (paper,
//! 5.3).
//!
//! By induction, it suffices to check that entries with the same index and term have the same checksum and
//! the same preceding term.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

use super::{Step, Violation, checksum};

/// What must be equal in all entries with the same index and term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Row {
    term: u64,
    prev_term: u64,
    checksum: u64,
}

/// Every entry observed in any member's log.
#[derive(Debug, Default)]
pub(super) struct LogMatching {
    /// The first entry observed at each index. Index 0 is unused.
    first: Vec<Option<Row>>,
    /// Entries of other terms observed later, by index and term. They are rare, since only leader changes
    /// create them.
    others: BTreeMap<(u64, u64), Row>,
}

impl LogMatching {
    pub(super) fn check(&mut self, step: &Step<'_>) -> Result<(), Violation> {
        let tail = step.raft.tail();
        let Some(slots) = tail.slots_from(step.fresh_from) else { return Ok(()) };
        let mut prev_term = tail.term_at(step.fresh_from - 1).unwrap_or_default();
        for slot in slots {
            let entry = &slot.entry;
            let row = Row { term: entry.term(), prev_term, checksum: checksum(entry) };
            let known = self.known(entry.index(), row);
            if known != row {
                return Err(Violation {
                    property: "log matching",
                    detail: format!("{} has {entry:?} as {row:?}, but another log has {known:?}", step.id),
                });
            }
            prev_term = row.term;
        }
        Ok(())
    }

    /// The entry first observed at this index and term. If there is none, records and returns `row`.
    fn known(&mut self, index: u64, row: Row) -> Row {
        let place = usize::try_from(index).expect("logs in a simulation are short");
        if self.first.len() <= place {
            self.first.resize(place + 1, None);
        }
        match &mut self.first[place] {
            Some(first) if first.term == row.term => *first,
            Some(_) => *self.others.entry((index, row.term)).or_insert(row),
            empty => *empty.insert(row),
        }
    }
}
