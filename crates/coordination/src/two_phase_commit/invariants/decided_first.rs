//! The order of the phases. The coordinator decides to commit only after every writer has logged its prepare,
//! and a writer commits only after the coordinator has logged the decision. Locks are therefore held from the
//! prepare until the decision.

use alloc::collections::{BTreeMap, BTreeSet};

use keypact_protocol::GroupId;

use super::{Violation, violation};
use crate::two_phase_commit::{Attempt, Committed, TransactionId};

#[derive(Clone, Debug, Default)]
pub(super) struct DecidedFirst {
    /// The attempts that are currently prepared, with their participants.
    prepared: BTreeSet<(Attempt, GroupId)>,
    decided: BTreeMap<TransactionId, Committed>,
}

impl DecidedFirst {
    pub(super) fn prepared(&mut self, group: GroupId, attempt: Attempt) {
        self.prepared.insert((attempt, group));
    }

    pub(super) fn decided(&mut self, decision: &Committed) -> Result<(), Violation> {
        let attempt = decision.attempt;
        if let Some(writer) = decision.writers.iter().find(|w| !self.prepared.contains(&(attempt, **w))) {
            return Err(violation(
                "promised-first",
                *writer,
                attempt,
                "was decided before this writer prepared",
            ));
        }
        match self.decided.insert(attempt.transaction, decision.clone()) {
            None => Ok(()),
            Some(_) => {
                let coordinator = attempt.transaction.coordinator;
                Err(violation("decided-once", coordinator, attempt, "was decided twice"))
            }
        }
    }

    /// Records that a participant committed or aborted a prepared attempt.
    pub(super) fn ended(&mut self, group: GroupId, attempt: Attempt, commit: bool) -> Result<(), Violation> {
        if !self.prepared.remove(&(attempt, group)) {
            return Err(violation("promised-first", group, attempt, "finished without being prepared"));
        }
        if !commit {
            return Ok(());
        }
        match self.decided.get(&attempt.transaction) {
            None => Err(violation("decided-first", group, attempt, "committed without a decision")),
            Some(decision) if decision.attempt != attempt => {
                Err(violation("decided-first", group, attempt, "committed, but another attempt was decided"))
            }
            Some(decision) if !decision.writers.contains(&group) => {
                Err(violation("decided-first", group, attempt, "committed, but this group is not a writer"))
            }
            Some(_) => Ok(()),
        }
    }
}
