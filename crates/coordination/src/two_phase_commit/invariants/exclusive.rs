//! Lock exclusion: a prepared transaction never has a conflicting lock with another prepared transaction or a
//! one-phase commit at the same participant.

use keypact_protocol::GroupId;

use super::{Violation, violation};
use crate::two_phase_commit::{Attempt, Mode, ParticipantTable, Work};

/// Checks a newly prepared attempt against the other prepared ones. O(total pairs of locks).
pub(super) fn prepared(group: GroupId, attempt: Attempt, table: &ParticipantTable) -> Result<(), Violation> {
    let Some(new) = table.prepared_of(attempt.transaction) else {
        return Err(violation("exclusive-promises", group, attempt, "is missing from the table"));
    };
    check(group, attempt, &new.work, table)
}

/// Checks that `work` conflicts with no other prepared transaction.
pub(super) fn check(
    group: GroupId,
    attempt: Attempt,
    work: &Work,
    table: &ParticipantTable,
) -> Result<(), Violation> {
    for other in table.prepared().filter(|other| other.attempt.transaction != attempt.transaction) {
        for lock in &work.locks {
            let clash = other.work.locks.iter().any(|held| {
                held.key == lock.key && (held.mode == Mode::Exclusive || lock.mode == Mode::Exclusive)
            });
            if clash {
                let what = alloc::format!("conflicts with a lock of {:?}", other.attempt);
                return Err(violation("exclusive-promises", group, attempt, &what));
            }
        }
    }
    Ok(())
}
