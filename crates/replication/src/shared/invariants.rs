//! The cluster-wide check that both protocols need: log matching.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use keypact_log::{Entry, Position, Tail};
use keypact_protocol::NodeId;

/// Checks that entries with the same epoch and index are identical in all logs, and follow entries of the
/// same epoch. This holds because only one process creates the entries of an epoch.
#[derive(Debug, Default)]
pub(crate) struct LogMatching {
    /// Maps (epoch, index) of every entry seen to its checksum and the previous entry's epoch.
    entries: BTreeMap<(u64, u64), (u64, u64)>,
}

impl LogMatching {
    /// The name under which a violation is reported.
    pub(crate) const PROPERTY: &'static str = "log-matching";

    /// Checks and records the entries of `node` from index `from` on. The error describes the mismatch.
    pub(crate) fn check(&mut self, node: NodeId, tail: &Tail, from: u64) -> Result<(), String> {
        let Some(slots) = tail.slots_from(from) else { return Ok(()) };
        for slot in slots {
            let (epoch, index) = (slot.entry.term(), slot.entry.index());
            let before = tail.term_at(index - 1).expect("the log has no gaps");
            assert!(epoch >= before && index > 0, "epochs never decrease along a log");
            let seen = (checksum(&slot.entry), before);
            if *self.entries.entry((epoch, index)).or_insert(seen) != seen {
                return Err(format!("{node} has a different entry at index {index} of epoch {epoch}"));
            }
        }
        Ok(())
    }
}

/// The first index that needs checking. `last_checked` is where the log ended at the previous check, or
/// `None` after a restart. If that entry is still present, log matching implies that all before it are too.
pub(crate) fn first_unchecked(tail: &Tail, last_checked: Option<Position>) -> u64 {
    let base = tail.base().index;
    assert!(base <= tail.last().index, "the log continues from the checkpoint");
    let kept = |last: &Position| last.index >= base && tail.term_at(last.index) == Some(last.term);
    last_checked.filter(kept).map_or(base, |last| last.index) + 1
}

/// The checksum in an entry's header. The checks treat entries with equal checksums as identical.
pub(crate) fn checksum(entry: &Entry) -> u64 {
    assert!(entry.len_bytes() > 12, "every entry has a header");
    let bytes = entry.bytes()[4..12].try_into().expect("every entry has a header");
    u64::from_le_bytes(bytes)
}
