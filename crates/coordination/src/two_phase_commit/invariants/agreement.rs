//! Agreement (Bernstein, Hadzilacos and Goodman 1987, section 7.3):
//!
//! - No attempt is committed by one group, including the coordinator, and aborted by another (AC1).
//! - No group finishes an attempt twice (AC2).
//! - At most one attempt of a transaction ever commits.

use alloc::collections::{BTreeMap, BTreeSet};

use keypact_protocol::GroupId;

use super::{Violation, violation};
use crate::two_phase_commit::{Attempt, TransactionId};

#[derive(Clone, Debug, Default)]
pub(super) struct Agreement {
    /// The attempts that each group has finished.
    ended: BTreeSet<(GroupId, Attempt)>,
    aborted: BTreeSet<Attempt>,
    /// For each transaction, the attempt that was decided or committed.
    committed: BTreeMap<TransactionId, u32>,
    /// For each transaction, the highest attempt that any participant has permanently refused.
    refused: BTreeMap<TransactionId, u32>,
}

impl Agreement {
    /// Records that a participant finished a prepared attempt or executed a one-phase commit.
    pub(super) fn ended(&mut self, group: GroupId, attempt: Attempt, commit: bool) -> Result<(), Violation> {
        if !self.ended.insert((group, attempt)) {
            return Err(violation("ends-once", group, attempt, "finished twice"));
        }
        if commit {
            return self.committed(group, attempt);
        }
        self.aborted.insert(attempt);
        if self.committed.get(&attempt.transaction) == Some(&attempt.number) {
            return Err(violation("atomic-commit", group, attempt, "aborted, committed elsewhere"));
        }
        Ok(())
    }

    /// Records that the coordinator decided to commit the attempt, or that a participant committed it.
    pub(super) fn committed(&mut self, group: GroupId, attempt: Attempt) -> Result<(), Violation> {
        let transaction = attempt.transaction;
        if self.aborted.contains(&attempt) {
            return Err(violation("atomic-commit", group, attempt, "committed, aborted elsewhere"));
        }
        if self.refused.get(&transaction).is_some_and(|upto| attempt.number <= *upto) {
            return Err(violation("atomic-commit", group, attempt, "committed, but refused elsewhere"));
        }
        match self.committed.insert(transaction, attempt.number) {
            Some(before) if before != attempt.number => {
                Err(violation("one-attempt-commits", group, attempt, "committed, after another attempt"))
            }
            _ => Ok(()),
        }
    }

    /// Records that a participant permanently refused this attempt and all earlier ones.
    pub(super) fn refused(&mut self, group: GroupId, attempt: Attempt) -> Result<(), Violation> {
        let upto = self.refused.entry(attempt.transaction).or_default();
        *upto = attempt.number.max(*upto);
        match self.committed.get(&attempt.transaction) {
            Some(number) if *number <= attempt.number => {
                Err(violation("atomic-commit", group, attempt, "refused, but committed elsewhere"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ended.len()
    }
}
