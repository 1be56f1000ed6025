//! The attempts that an earlier leader of a coordinator left undecided, and that a participant may have committed early.
//!
//! An orphan aborts only after each of its writers has reported that it has not committed early, and never will.

use keypact_coordination::two_phase_commit::{Attempt, TransactionId};
use keypact_protocol::GroupId;
use keypact_support::sorted::{SortedMap, SortedSet};

/// Further inquiries are ignored, and their senders repeat them.
const ORPHANS_MAX: usize = 4_096;

struct Orphan {
    attempt: Attempt,
    /// Empty until a participant has named them.
    writers: Vec<GroupId>,
    /// The groups that have yet to report. Once it is empty, the abort is being logged.
    awaited: SortedSet<GroupId>,
}

#[derive(Default)]
pub(super) struct Orphans(SortedMap<TransactionId, Orphan>);

/// What the reports about an orphan have shown.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Commit(Vec<GroupId>),
    Abort,
}

impl Orphans {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A participant has asked for an orphan's outcome.
    pub(super) fn add(&mut self, from: GroupId, attempt: Attempt) {
        if self.0.len() < ORPHANS_MAX {
            self.0.entry(attempt.transaction).or_insert_with(|| Orphan {
                attempt,
                writers: Vec::new(),
                awaited: [from].into(),
            });
        }
    }

    /// The reports that are missing.
    pub(super) fn awaited(&self) -> impl Iterator<Item = (GroupId, Attempt)> {
        self.0.values().flat_map(|orphan| orphan.awaited.iter().map(|group| (*group, orphan.attempt)))
    }

    /// Returns each orphan's verdict once.
    pub(super) fn report(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        has_committed: bool,
        writers: Vec<GroupId>,
    ) -> Option<Verdict> {
        let orphan = self
            .0
            .get_mut(&attempt.transaction)
            .filter(|orphan| orphan.attempt == attempt && orphan.awaited.contains(&from))?;
        if has_committed {
            self.0.remove(&attempt.transaction);
            return Some(Verdict::Commit(writers));
        }
        if orphan.writers.is_empty() {
            orphan.awaited.extend(&writers);
            orphan.writers = writers;
        }
        orphan.awaited.remove(&from);
        orphan.awaited.is_empty().then_some(Verdict::Abort)
    }

    /// An `End` record was applied. If it aborts an orphan, returns the writers that are to be told.
    pub(super) fn ended(&mut self, transaction: TransactionId) -> Option<(Attempt, Vec<GroupId>)> {
        let orphan = self.0.remove(&transaction)?;
        assert!(orphan.awaited.is_empty(), "an orphan ends only after all reports");
        Some((orphan.attempt, orphan.writers))
    }
}
