//! Executes a prepared attempt while its coordinator is still logging the commit. Outside the compatibility promise.

use super::{Appending, Participant};
use crate::two_phase_commit::{Attempt, Outlet, ParticipantBody, ParticipantRecord, TransactionId, Work};

impl Participant {
    /// Proposes to execute an attempt for which all participants have voted, and to release its locks. Does nothing unless the attempt is
    /// prepared and has no pending record.
    ///
    /// The attempt stays prepared, with `placeholder` as its work, until the decision arrives. So its commit cannot be forgotten before
    /// the coordinator has logged it. A host that calls this must not let a later leader of the coordinator presume an abort: that leader
    /// asks all writers, and calls `Coordinator::adopt` if one has committed.
    ///
    /// # Panics
    /// If `placeholder` has an exclusive lock; later, if its locks conflict with another transaction's.
    #[doc(hidden)]
    pub fn commit_early(
        &mut self,
        attempt: Attempt,
        placeholder: Work,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        assert!(!placeholder.writes(), "a placeholder is recognized by its lack of writes");
        let prepared = self.table.prepared_of(attempt.transaction);
        if prepared.is_some_and(|prepared| prepared.attempt == attempt && !prepared.is_committed_early())
            && !self.has_pending_record(attempt.transaction)
            && let Some(leading) = &mut self.leading
        {
            leading.appending.insert(attempt.transaction, (attempt, Appending::Early { is_decided: false }));
            let body = ParticipantBody::Once { attempt, work: placeholder };
            out.append(ParticipantRecord { epoch: leading.epoch, body });
        }
    }

    /// Whether this leader has proposed a record of the transaction that is not applied yet.
    #[doc(hidden)]
    #[must_use]
    pub fn has_pending_record(&self, transaction: TransactionId) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.appending.contains_key(&transaction))
    }

    pub(super) fn committed_early(
        &mut self,
        attempt: Attempt,
        is_decided: bool,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        let leading = self.leading.as_mut().expect("only a leader waits for its records");
        let prepared = self.table.prepared_of(attempt.transaction).expect("an early commit stays prepared");
        assert!(prepared.is_committed_early(), "the record was valid when it was appended");
        leading.locks.release(attempt.transaction);
        let taken = leading.locks.take(attempt.transaction, &prepared.work.locks);
        assert!(taken.is_ok(), "a placeholder conflicts with no transaction");
        if is_decided {
            leading.append_finish(attempt, true, false, out);
        }
    }
}
