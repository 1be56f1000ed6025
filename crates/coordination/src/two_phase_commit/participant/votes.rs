//! The participant's handlers for prepare, one-phase, commit, abort and inquiry messages.

use alloc::vec::Vec;

use keypact_protocol::{GroupId, Plant, planted};

use super::{Appending, End, Participant};
use crate::two_phase_commit::config::PARTICIPANTS_MAX;
use crate::two_phase_commit::message::{Attempt, Body, Message, Mode, Refusal, Vote, Work};
use crate::two_phase_commit::record::{ParticipantBody, ParticipantRecord};
use crate::two_phase_commit::{Outlet, Store};

impl Participant {
    #[expect(
        clippy::too_many_arguments,
        reason = "the fields of one message, plus the common handler arguments"
    )]
    /// Handles `Prepare`. It acquires the locks, then proposes a `Prepare` record for a writer or votes
    /// immediately for a reader. A duplicate request repeats the earlier vote.
    pub(super) fn on_prepare(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        writers: Vec<GroupId>,
        work: Work,
        now_ns: u64,
        store: &impl Store,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        let leading = self.leading.as_mut().expect("only leaders get here");
        let epoch = leading.epoch;
        let transaction = attempt.transaction;
        if let Some(prepared) = self.table.prepared_of(transaction) {
            if prepared.attempt == attempt {
                out.send(from, Message { attempt, body: Body::Vote { epoch, vote: Vote::Yes } });
            } else if prepared.attempt < attempt || planted(Plant::LateQuestionAborts) {
                // A newer attempt implies that the prepared one aborted. The coordinator will resend this
                // request.
                let earlier = prepared.attempt;
                leading.append_finish(earlier, false, false, out);
            } else {
                self.counters.stale += 1;
            }
            return;
        }
        if leading.appending.contains_key(&transaction) {
            return;
        }
        if self.table.is_over(attempt) {
            return self.vote_over(from, attempt, out);
        }
        let known = leading.reads.holding_of(transaction).map(|reading| reading.attempt);
        if known == Some(attempt) {
            return self.vote_read_only(from, attempt, &work, store, out);
        }
        if known.max(leading.reads.confirmed_of(transaction)) >= Some(attempt) {
            // A delayed duplicate: this attempt was already confirmed, or a later one has started.
            self.counters.stale += 1;
            return;
        }
        leading.end_reading(transaction);
        leading.reads.forget_confirmed(transaction);
        if writers.len() > PARTICIPANTS_MAX {
            return self.vote_no(from, attempt, Refusal::TooLarge, out);
        }
        if let Err(why) = self.admit(attempt, &work, store) {
            return self.vote_no(from, attempt, why, out);
        }
        if !work.writes() {
            self.begin_reading(attempt, now_ns);
            return self.vote_read_only(from, attempt, &work, store, out);
        }
        let leading = self.leading.as_mut().expect("still leading");
        let before = leading.appending.insert(transaction, (attempt, Appending::Prepare { abort: false }));
        assert!(before.is_none(), "one pending record per transaction");
        debug_assert!(work.writes(), "read-only work is never prepared");
        let body = ParticipantBody::Prepare { attempt, writers, work };
        out.append(ParticipantRecord { epoch, body });
    }

    /// Acquires the work's locks if the limits, other transactions and the store allow it. On failure,
    /// nothing changes.
    fn admit(&mut self, attempt: Attempt, work: &Work, store: &impl Store) -> Result<(), Refusal> {
        let leading = self.leading.as_mut().expect("followers admit nothing");
        if work.locks.len() > self.config.max_locks || work.size_bytes() > self.config.max_work_bytes {
            return Err(Refusal::TooLarge);
        }
        if leading.locks.holders() >= self.config.max_transactions
            || leading.reads.holding_len() >= self.config.max_transactions
            || leading.appending.len() >= self.config.max_transactions
        {
            return Err(Refusal::Overloaded);
        }
        let transaction = attempt.transaction;
        if !self.table.has_room_for(transaction.coordinator) {
            return Err(Refusal::TooManyCoordinators);
        }
        if work.locks.iter().any(|lock| leading.commands.contains_key(&lock.key)) {
            // A pending command will change the key, so the work can be neither validated nor read yet.
            return Err(Refusal::Locked);
        }
        assert!(self.table.prepared_of(transaction).is_none(), "the transaction is not prepared");
        assert!(!self.table.is_over(attempt), "a finished attempt is not admitted");
        let taken = if planted(Plant::PreparedDataReadable) {
            let doubts = &leading.doubts;
            leading.locks.take_over(transaction, &work.locks, |lock, holder| {
                lock.mode == Mode::Shared && doubts.contains_key(&holder)
            })
        } else {
            leading.locks.take(transaction, &work.locks)
        };
        if taken.is_err() {
            return Err(Refusal::Locked);
        }
        if !store.admits(&work.operations) {
            leading.locks.release(transaction);
            return Err(Refusal::Inadmissible);
        }
        assert!(leading.locks.holders() <= self.config.max_transactions, "lock holders are bounded");
        Ok(())
    }

    /// Refuses an attempt that has already ended. If an operator committed it or an earlier attempt, the
    /// reason is `ByHand`, so that the client is not told `NotApplied`.
    fn vote_over(&mut self, to: GroupId, attempt: Attempt, out: &mut impl Outlet<ParticipantRecord>) {
        self.counters.stale += 1;
        let why = if self.contradicts(attempt, false) { Refusal::ByHand } else { Refusal::Stale };
        self.counters.contradicted += u64::from(why == Refusal::ByHand);
        self.vote_no(to, attempt, why, out);
    }

    /// Whether a manual resolution here contradicts the given outcome of `attempt`. An abort also covers all
    /// earlier attempts.
    fn contradicts(&self, attempt: Attempt, commit: bool) -> bool {
        let finished = self.table.finished_of(attempt.transaction).filter(|finished| finished.by_hand);
        finished.is_some_and(|finished| match finished.end {
            End::Committed { .. } => !commit && finished.attempt <= attempt,
            End::Aborted => commit && finished.attempt == attempt,
        })
    }

    /// Sends a `No` vote. It needs no log record, because it commits the participant to nothing, and the next
    /// attempt may succeed.
    pub(super) fn vote_no(
        &mut self,
        to: GroupId,
        attempt: Attempt,
        why: Refusal,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        self.count_refusal(why);
        let epoch = self.leading.as_ref().expect("followers don't vote").epoch;
        out.send(to, Message { attempt, body: Body::Vote { epoch, vote: Vote::No { why } } });
    }

    fn count_refusal(&mut self, why: Refusal) {
        if why == Refusal::Locked {
            self.counters.locked += 1;
        } else {
            self.counters.refused += 1;
        }
    }

    /// Handles a one-phase commit. The refusal of a write is logged, so that no later leader executes a
    /// delayed duplicate after the client was told `NotApplied`.
    pub(super) fn on_once(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        work: Work,
        now_ns: u64,
        store: &impl Store,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        let transaction = attempt.transaction;
        let leading = self.leading.as_mut().expect("only leaders get here");
        if leading.appending.contains_key(&transaction) || self.table.prepared_of(transaction).is_some() {
            return;
        }
        if self.table.is_over(attempt) {
            self.counters.stale += 1;
            return match self.table.finished_of(transaction).map(|finished| &finished.end) {
                Some(End::Committed { answer }) => {
                    let body = Body::Applied { answer: Some(answer.clone()) };
                    out.send(from, Message { attempt, body });
                }
                // The refusal is in the log, but its reply was lost.
                Some(End::Aborted) => self.vote_no(from, attempt, Refusal::Locked, out),
                // It may have been executed long ago, so the coordinator must not report `NotApplied`.
                None => self.vote_no(from, attempt, Refusal::Stale, out),
            };
        }
        match self.admit(attempt, &work, store) {
            Ok(()) if work.writes() => {
                let leading = self.leading.as_mut().expect("still leading");
                let before = leading.appending.insert(transaction, (attempt, Appending::Once));
                assert!(before.is_none(), "one pending record per transaction");
                let body = ParticipantBody::Once { attempt, work };
                out.append(ParticipantRecord { epoch: leading.epoch, body });
            }
            Ok(()) => self.read_once(from, attempt, &work, now_ns, store, out),
            // These refusals are permanent, so a duplicate is refused too.
            Err(why @ (Refusal::TooLarge | Refusal::TooManyCoordinators)) => {
                self.vote_no(from, attempt, why, out);
            }
            Err(why) if !work.writes() => self.vote_no(from, attempt, why, out),
            Err(why) => {
                self.count_refusal(why);
                let leading = self.leading.as_mut().expect("still leading");
                if leading.appending.len() < self.config.max_transactions {
                    leading.append_refuse(attempt, from, Some(why), out);
                }
                // Otherwise do not reply. The coordinator retransmits, or reports `Uncertain`.
            }
        }
    }

    /// Handles `Commit` by proposing the outcome of a prepared attempt, or by repeating the reply for a
    /// finished one.
    pub(super) fn on_commit(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        if self.is_prepared(attempt) {
            let leading = self.leading.as_mut().expect("only leaders get here");
            return leading.append_finish(attempt, true, false, out);
        }
        let transaction = attempt.transaction;
        let answer = match self.table.finished_of(transaction) {
            Some(finished) => match &finished.end {
                End::Committed { answer } => Some(answer.clone()),
                End::Aborted if self.contradicts(attempt, true) => {
                    self.counters.contradicted += 1;
                    return out.send(from, Message { attempt, body: Body::Contradicted });
                }
                // This attempt was never prepared here, so no correct coordinator committed it.
                End::Aborted => {
                    self.counters.stale += 1;
                    return;
                }
            },
            None if self.table.is_forgotten(transaction) => None,
            None => {
                self.counters.stale += 1;
                return;
            }
        };
        out.send(from, Message { attempt, body: Body::Applied { answer } });
    }

    /// Whether exactly this attempt is prepared.
    fn is_prepared(&self, attempt: Attempt) -> bool {
        self.table.prepared_of(attempt.transaction).is_some_and(|prepared| prepared.attempt == attempt)
    }

    /// Aborts `attempt` and all earlier attempts of its transaction.
    pub(super) fn on_abort(&mut self, attempt: Attempt, out: &mut impl Outlet<ParticipantRecord>) {
        let transaction = attempt.transaction;
        self.counters.contradicted += u64::from(self.contradicts(attempt, false));
        let leading = self.leading.as_mut().expect("only leaders get here");
        if leading.reads.holding_of(transaction).is_some_and(|reading| reading.attempt <= attempt) {
            leading.end_reading(transaction);
        }
        if let Some(prepared) = self.table.prepared_of(transaction) {
            if prepared.attempt <= attempt {
                let earlier = prepared.attempt;
                leading.append_finish(earlier, false, false, out);
            }
        } else if let Some((appended, Appending::Prepare { abort })) = leading.appending.get_mut(&transaction)
            && *appended <= attempt
        {
            *abort = true;
        }
    }

    /// Answers another writer's inquiry, but only if the outcome is certain (cooperative termination). A
    /// participant that never prepared the attempt logs a refusal, which makes the abort certain. One that is
    /// itself in doubt does not reply.
    pub(super) fn on_inquire(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        let transaction = attempt.transaction;
        let mut tell = |commit| out.send(from, Message { attempt, body: Body::Outcome { commit } });
        match (self.table.prepared_of(transaction), self.table.finished_of(transaction)) {
            // A later attempt is prepared, so the coordinator has aborted this one.
            (Some(prepared), _) if prepared.attempt > attempt => tell(false),
            (Some(_), _) => {}
            // A manual resolution does not reveal the coordinator's decision.
            (None, Some(finished)) if finished.by_hand => {}
            (None, Some(finished)) => match finished.end {
                End::Committed { .. } => tell(finished.attempt == attempt),
                End::Aborted if attempt <= finished.attempt => tell(false),
                End::Aborted => self.refuse_peer(from, attempt, out),
            },
            (None, None) if self.table.is_forgotten(transaction) => {}
            (None, None) => self.refuse_peer(from, attempt, out),
        }
    }

    /// Proposes a refusal of `attempt` in response to a peer's inquiry, if the limits allow it.
    fn refuse_peer(&mut self, from: GroupId, attempt: Attempt, out: &mut impl Outlet<ParticipantRecord>) {
        let leading = self.leading.as_mut().expect("only leaders get here");
        if !leading.appending.contains_key(&attempt.transaction)
            && leading.appending.len() < self.config.max_transactions
            && self.table.has_room_for(attempt.transaction.coordinator)
        {
            leading.append_refuse(attempt, from, None, out);
        }
    }

    /// Proposes the outcome of an in-doubt attempt, as learned from the coordinator or a peer.
    pub(super) fn on_outcome(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        commit: bool,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        if !self.is_prepared(attempt) {
            self.counters.stale += 1;
            self.counters.contradicted += u64::from(self.contradicts(attempt, commit));
            return;
        }
        self.counters.told_by_peer += u64::from(from != attempt.transaction.coordinator);
        let leading = self.leading.as_mut().expect("only leaders get here");
        leading.append_finish(attempt, commit, false, out);
    }
}
