//! A partition's side of transactions across partitions.
//!
//! | item | job |
//! |---|---|
//! | [`Request`] | what a client asked for |
//! | [`Program`] | divides its commands among partitions, and assembles the replies |
//! | [`locks_of`], [`conflicts`] | which keys a command must have to itself |
//! | [`Trial`] | evaluates a partition's share at its leader, without changing the data |
//! | [`Record`], [`records_entry`] | the two-phase commit records in a partition's log |

mod program;
mod segments;
mod statement;
#[cfg(test)]
mod tests;
mod trial;

use keypact_coordination::two_phase_commit::{
    Attempt, CoordinatorTable, Locks, ParticipantBody, ParticipantRecord, ParticipantTable, Prepared,
};

pub use crate::entry::transaction::locks::{conflicts, locks_of, partition_lock, spare, token_lock};
pub use crate::entry::transaction::operations::evaluated_at_ms;
pub use crate::entry::transaction::request::{Request, Watch, names_database};
pub use crate::entry::transaction::state::{
    Record, TABLE_LIMITS, placeholder_for, records_entry, records_of,
};
use crate::{Command, Partition};
pub use program::{Layout, Program, Step};
pub use trial::Trial;

impl Partition {
    /// The locks that prepared transactions hold.
    #[inline]
    pub fn prepared_locks(&self) -> &Locks {
        &self.store.transactions.locks
    }

    /// The state as a participant.
    pub fn participant_table(&self) -> &ParticipantTable {
        &self.store.transactions.participant
    }

    /// The state as a coordinator.
    pub fn coordinator_table(&self) -> &CoordinatorTable {
        &self.store.transactions.coordinator
    }

    /// The transactions that are prepared here and wait for their outcome.
    pub fn prepared(&self) -> impl Iterator<Item = &Prepared> {
        self.participant_table().prepared()
    }

    /// How many those are. O(1).
    pub fn prepared_count(&self) -> usize {
        self.participant_table().prepared_len()
    }

    /// Whether it holds parts of a transaction's operations.
    #[doc(hidden)]
    pub fn has_staged_operations(&self) -> bool {
        !self.store.transactions.staged.is_empty()
    }

    /// How many transactions this replica has prepared since it was created or loaded.
    pub fn prepares_applied(&self) -> u64 {
        self.store.transactions.prepares_applied
    }

    /// At a coordinator: whether the attempt is committed, and some participant may not have applied it yet.
    pub fn has_committed(&self, attempt: Attempt) -> bool {
        self.coordinator_table()
            .committed_of(attempt.transaction)
            .is_some_and(|committed| committed.attempt == attempt)
    }

    /// An entry that ends a prepared attempt, for a partition that no node is serving.
    pub fn finish_entry_for(&self, attempt: Attempt, commit: bool) -> Command {
        let body = ParticipantBody::Finish { attempt, commit, by_hand: true };
        records_entry(&[Record::Participant(ParticipantRecord {
            epoch: self.participant_table().epoch(),
            body,
        })])
    }
}
