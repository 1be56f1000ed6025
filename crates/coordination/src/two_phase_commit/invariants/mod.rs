//! Safety checks across all coordinators and participants, for use in a simulator. Each file checks one
//! property.

mod agreement;
mod decided_first;
mod exclusive;

use keypact_protocol::GroupId;

use super::{Attempt, CoordinatorTable, Decision, Effect, ParticipantTable};

use agreement::Agreement;
use decided_first::DecidedFirst;

/// A violation of a safety property of two-phase commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the violated property.
    pub property: &'static str,
    /// A description of the group and attempt involved.
    pub detail: alloc::string::String,
}

/// Checks the safety of two-phase commit across all groups. Pass it the result of each group's records once,
/// in log order, from whichever replica applies them first.
#[derive(Clone, Debug, Default)]
pub struct TwoPhaseCommitInvariants {
    agreement: Agreement,
    decided_first: DecidedFirst,
}

impl TwoPhaseCommitInvariants {
    /// Checks the result of applying a coordinator's record. `table` is the coordinator's table after that
    /// record.
    ///
    /// # Errors
    /// [`Violation`] for the first violated property.
    pub fn decided(
        &mut self,
        group: GroupId,
        decision: &Decision,
        table: &CoordinatorTable,
    ) -> Result<(), Violation> {
        let Decision::Committed { attempt } = decision else { return Ok(()) };
        if attempt.transaction.coordinator != group {
            return Err(violation("decided-once", group, *attempt, "decided by another coordinator"));
        }
        let committed = table.committed_of(attempt.transaction).expect("the table includes the record");
        self.decided_first.decided(committed)?;
        self.agreement.committed(group, *attempt)
    }

    /// Checks the result of applying a participant's record. `table` is the participant's table after that
    /// record. Manual resolutions are not checked.
    ///
    /// # Errors
    /// [`Violation`] for the first violated property.
    pub fn applied(
        &mut self,
        group: GroupId,
        effect: &Effect,
        table: &ParticipantTable,
    ) -> Result<(), Violation> {
        match effect {
            Effect::Void | Effect::Led { .. } | Effect::Finished { by_hand: true, .. } => Ok(()),
            Effect::Prepared { attempt } => {
                self.decided_first.prepared(group, *attempt);
                exclusive::prepared(group, *attempt, table)
            }
            Effect::Finished { attempt, answer, .. } => {
                assert!(table.prepared_of(attempt.transaction).is_none(), "the table includes the record");
                self.decided_first.ended(group, *attempt, answer.is_some())?;
                self.agreement.ended(group, *attempt, answer.is_some())
            }
            Effect::Ran { attempt, work, .. } => {
                exclusive::check(group, *attempt, work, table)?;
                self.agreement.ended(group, *attempt, true)
            }
            Effect::Refused { attempt } => self.agreement.refused(group, *attempt),
        }
    }

    /// The number of attempts seen to finish, counted once per participant.
    #[must_use]
    pub fn ended_len(&self) -> usize {
        self.agreement.len()
    }
}

fn violation(property: &'static str, group: GroupId, attempt: Attempt, what: &str) -> Violation {
    Violation { property, detail: alloc::format!("{group}: {attempt:?} {what}") }
}
