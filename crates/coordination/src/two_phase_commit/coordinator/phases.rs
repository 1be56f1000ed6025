//! The coordinator's phase transitions, retries and timeouts.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{GroupId, Plant, RequestId, planted};

use super::{Active, Coordinator, Member, Outcome, Phase, Voted, Why};
use crate::two_phase_commit::Outlet;
use crate::two_phase_commit::config::ms;
use crate::two_phase_commit::message::{Attempt, Body, Message, Refusal, TransactionId};
use crate::two_phase_commit::record::{CoordinatorBody, CoordinatorRecord};

impl Active {
    /// A commit that an earlier leader began.
    pub(super) fn inherited(attempt: Attempt, writers: &[GroupId], phase: Phase, now_ns: u64) -> Active {
        let member = |participant: &GroupId| Member {
            participant: *participant,
            work: None,
            writes: true,
            voted: None,
            confirmed: false,
            done: false,
            by_hand: false,
            answer: None,
        };
        Active {
            request: None,
            attempt,
            phase,
            members: writers.iter().map(member).collect(),
            deadline_ns: now_ns,
            answer_by_ns: now_ns,
            resend_at_ns: now_ns,
        }
    }

    pub(super) fn writers(&self) -> impl Iterator<Item = GroupId> {
        self.members.iter().filter(|member| member.writes).map(|member| member.participant)
    }

    /// The transaction's earliest deadline for a timeout, retry or retransmission.
    pub(super) fn next_tick_ns(&self) -> u64 {
        let phase_ns = match self.phase {
            Phase::Pausing { until_ns } => return until_ns,
            Phase::Voting { until_ns } | Phase::Confirming { until_ns } => until_ns.min(self.deadline_ns),
            Phase::Once => self.deadline_ns,
            Phase::Deciding | Phase::Committed => u64::MAX,
        };
        let answer_ns = if self.request.is_some() { self.answer_by_ns } else { u64::MAX };
        let resend_ns = if self.phase == Phase::Deciding { u64::MAX } else { self.resend_at_ns };
        phase_ns.min(answer_ns).min(resend_ns)
    }

    /// Sends the current phase's request to every participant that has not yet replied.
    fn send_requests(&self, out: &mut impl Outlet<CoordinatorRecord>) {
        let attempt = self.attempt;
        let writers: Vec<GroupId> = self.writers().collect();
        for member in &self.members {
            let work = || member.work.clone().expect("only inherited commits lack their work");
            let body = match self.phase {
                Phase::Once => Body::Once { work: work() },
                Phase::Voting { .. } if member.voted.is_none() => {
                    Body::Prepare { writers: writers.clone(), work: work() }
                }
                Phase::Confirming { .. } if !member.writes && !member.confirmed => {
                    let Voted { epoch, serial } = member.voted.expect("all have voted");
                    Body::Confirm { epoch, serial }
                }
                Phase::Committed if member.writes && !member.done => Body::Commit,
                _ => continue,
            };
            out.send(member.participant, Message { attempt, body });
        }
    }
}

impl Coordinator {
    fn active(&mut self, transaction: TransactionId) -> &mut Active {
        let leading = self.leading.as_mut().expect("only leaders run transactions");
        leading.active.get_mut(&transaction).expect("it is active")
    }

    /// Enters `phase` and sends its requests.
    fn enter(
        &mut self,
        transaction: TransactionId,
        phase: Phase,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let resend_at_ns = now_ns + ms(self.config.resend_ms);
        let active = self.active(transaction);
        active.phase = phase;
        active.resend_at_ns = resend_at_ns;
        active.send_requests(out);
    }

    /// Starts the transaction's next attempt, in one phase if it has a single participant.
    pub(super) fn begin_attempt(
        &mut self,
        transaction: TransactionId,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let until_ns = now_ns + ms(self.config.vote_ms);
        let active = self.active(transaction);
        assert!(matches!(active.phase, Phase::Pausing { .. }), "one attempt at a time");
        active.attempt.number += 1;
        for member in &mut active.members {
            member.voted = None;
            member.confirmed = false;
            member.answer = None;
            assert!(!member.done, "an aborted attempt applied nothing");
        }
        let phase = if active.members.len() == 1 { Phase::Once } else { Phase::Voting { until_ns } };
        let again = active.attempt.count() > 1;
        self.counters.retried += u64::from(again);
        assert!(self.active(transaction).attempt.count() <= self.config.max_attempts, "attempts are limited");
        self.enter(transaction, phase, now_ns, out);
    }

    /// Once all votes are in, asks read-only participants to confirm their locks, or decides directly if
    /// there are none. All locks are held between the last vote and the confirmations, which is the
    /// transaction's serialization point.
    pub(super) fn confirm(
        &mut self,
        transaction: TransactionId,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let until_ns = now_ns + ms(self.config.vote_ms);
        let active = self.active(transaction);
        assert!(active.members.iter().all(|member| member.voted.is_some()), "confirmation follows all votes");
        assert!(matches!(active.phase, Phase::Voting { .. }), "the attempt is in the voting phase");
        if active.members.iter().all(|member| member.writes) {
            return self.decide(transaction, now_ns, out);
        }
        self.enter(transaction, Phase::Confirming { until_ns }, now_ns, out);
    }

    /// Records a reader's confirmation. Lost locks abort the attempt, and the last confirmation commits it.
    pub(super) fn on_confirmed(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        held: bool,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let leading = self.leading.as_mut().expect("only leaders get here");
        let active = leading
            .active
            .get_mut(&attempt.transaction)
            .filter(|active| active.attempt == attempt && matches!(active.phase, Phase::Confirming { .. }));
        let member = active.and_then(|active| active.members.iter_mut().find(|m| m.participant == from));
        let Some(member) = member.filter(|member| !member.writes && !member.confirmed) else {
            self.counters.stale += 1;
            return;
        };
        if !held {
            self.counters.not_held += 1;
            return self.refused(attempt.transaction, from, Refusal::Locked, now_ns, out);
        }
        member.confirmed = true;
        let active = self.active(attempt.transaction);
        if active.members.iter().all(|member| member.writes || member.confirmed) {
            self.decide(attempt.transaction, now_ns, out);
        }
    }

    /// Whether an earlier leader began the transaction, and this leader knows of no commit. It would presume an abort.
    #[doc(hidden)]
    #[must_use]
    pub fn is_orphan(&self, transaction: TransactionId) -> bool {
        transaction.coordinator == self.config.group
            && self.table.committed_of(transaction).is_none()
            && self.leading.as_ref().is_some_and(|leading| {
                transaction.epoch < leading.epoch && !leading.active.contains_key(&transaction)
            })
    }

    /// Logs and announces the commit of an orphan that a writer has committed early. Does nothing at the limit on transactions.
    #[doc(hidden)]
    pub fn adopt(
        &mut self,
        attempt: Attempt,
        writers: Vec<GroupId>,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let limit = self.config.max_transactions;
        if self.is_orphan(attempt.transaction)
            && self.active_len() < limit
            && self.table.len() < 2 * limit
            && let Some(leading) = &mut self.leading
        {
            leading
                .active
                .insert(attempt.transaction, Active::inherited(attempt, &writers, Phase::Deciding, now_ns));
            out.append(CoordinatorRecord {
                epoch: leading.epoch,
                body: CoordinatorBody::Commit { attempt, writers },
            });
        }
    }

    /// Announces a logged commit to the writers.
    pub(super) fn announce_commit(
        &mut self,
        transaction: TransactionId,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        assert!(
            self.table.committed_of(transaction).is_some() || planted(Plant::DecisionNotLogged),
            "a commit is logged before it is announced"
        );
        self.enter(transaction, Phase::Committed, now_ns, out);
    }

    /// Handles a participant's acknowledgement of a commit. With `by_hand`, it reports instead that an
    /// operator aborted the transaction there.
    pub(super) fn on_applied(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        answer: Option<Bytes>,
        by_hand: bool,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let leading = self.leading.as_mut().expect("only leaders get here");
        let Some(active) = leading.active.get_mut(&attempt.transaction) else {
            self.counters.stale += 1;
            return;
        };
        // In a one-phase commit, an earlier attempt may have executed after all. At most one does, so its
        // result is the transaction's.
        let counts = match active.phase {
            Phase::Committed => active.attempt == attempt,
            Phase::Once | Phase::Pausing { .. } => active.members.len() == 1 && !by_hand,
            _ => false,
        };
        let member = active.members.iter_mut().find(|member| member.participant == from);
        let Some(member) = member.filter(|member| counts && !member.done) else {
            self.counters.stale += 1;
            return;
        };
        member.done = true;
        member.by_hand = by_hand;
        member.answer = answer;
        self.counters.by_hand += u64::from(by_hand);
        if active.members.iter().all(|member| member.done || !member.writes || active.phase == Phase::Once) {
            self.finish(attempt.transaction, out);
        }
    }

    /// Completes a committed transaction: logs `End` if the commit was logged, and answers the client.
    pub(super) fn finish(&mut self, transaction: TransactionId, out: &mut impl Outlet<CoordinatorRecord>) {
        let leading = self.leading.as_mut().expect("only leaders finish");
        let active = leading.active.remove(&transaction).expect("it is active");
        assert!(active.attempt.number > 0, "something was attempted");
        assert!(
            active.members.iter().all(|member| member.done || !member.writes),
            "all writers have applied it"
        );
        if self.table.committed_of(transaction).is_some() {
            let body = CoordinatorBody::End { transaction };
            out.append(CoordinatorRecord { epoch: leading.epoch, body });
        }
        let Some(request) = active.request else { return };
        let resolved = active.members.iter().filter(|member| member.by_hand);
        let participants: Vec<GroupId> = resolved.map(|member| member.participant).collect();
        if participants.is_empty() {
            let answers = active.members.into_iter().map(|member| member.answer).collect();
            out.answer(request, Outcome::Committed { answers });
        } else {
            out.answer(request, Outcome::ByHand { participants });
        }
    }

    /// Aborts an attempt that `participant` refused. Schedules a retry if the reason, attempt limit and
    /// deadline allow it, and otherwise answers the client.
    pub(super) fn refused(
        &mut self,
        transaction: TransactionId,
        participant: GroupId,
        why: Refusal,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        if self.active(transaction).phase == Phase::Once && why == Refusal::Stale {
            // The participant no longer remembers whether it executed an earlier copy of the request.
            return self.end_uncertain(transaction, out);
        }
        self.abort_attempt(transaction, out);
        if why == Refusal::ByHand {
            return self.end_by_hand(transaction, participant, out);
        }
        let attempt = self.active(transaction).attempt;
        let until_ns = now_ns + self.pause_ns(attempt.count());
        assert!(attempt.count() <= self.config.max_attempts, "attempts are limited");
        let (max_attempts, active) = (self.config.max_attempts, self.active(transaction));
        if why.may_retry() && attempt.number < max_attempts && until_ns < active.deadline_ns {
            active.phase = Phase::Pausing { until_ns };
        } else {
            self.give_up(transaction, Why::Refused { participant, why }, out);
        }
    }

    /// Ends an aborted transaction that an operator has manually committed at `participant`.
    fn end_by_hand(
        &mut self,
        transaction: TransactionId,
        participant: GroupId,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        self.counters.by_hand += 1;
        assert!(self.table.committed_of(transaction).is_none(), "a commit is never aborted");
        let leading = self.leading.as_mut().expect("only leaders run transactions");
        let active = leading.active.remove(&transaction).expect("it is active");
        if let Some(request) = active.request {
            out.answer(request, Outcome::ByHand { participants: Vec::from([participant]) });
        }
    }

    /// Sends `Abort` to all participants. Under presumed abort it is neither logged nor acknowledged; a
    /// participant that misses it inquires.
    fn abort_attempt(&mut self, transaction: TransactionId, out: &mut impl Outlet<CoordinatorRecord>) {
        self.counters.aborted += 1;
        let active = self.active(transaction);
        let undecided = matches!(active.phase, Phase::Once | Phase::Voting { .. } | Phase::Confirming { .. });
        assert!(undecided, "only undecided attempts are aborted");
        if active.phase != Phase::Once {
            let attempt = active.attempt;
            for member in &active.members {
                out.send(member.participant, Message { attempt, body: Body::Abort });
            }
        }
    }

    /// Ends a transaction whose last attempt aborted, and reports `NotApplied`.
    fn give_up(&mut self, transaction: TransactionId, why: Why, out: &mut impl Outlet<CoordinatorRecord>) {
        let leading = self.leading.as_mut().expect("only leaders give up");
        let active = leading.active.remove(&transaction).expect("it is active");
        assert!(self.table.committed_of(transaction).is_none(), "a commit is never abandoned");
        self.counters.not_applied += 1;
        if let Some(request) = active.request {
            out.answer(request, Outcome::NotApplied { why });
        }
    }

    /// Handles a transaction's expired deadline by retrying, timing out or retransmitting.
    pub(super) fn tick_one(
        &mut self,
        transaction: TransactionId,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let resend_at_ns = now_ns + ms(self.config.resend_ms);
        let active = self.active(transaction);
        match active.phase {
            Phase::Pausing { .. } => return self.begin_attempt(transaction, now_ns, out),
            Phase::Voting { until_ns } | Phase::Confirming { until_ns }
                if now_ns >= until_ns.min(active.deadline_ns) =>
            {
                self.counters.timed_out += 1;
                return self.timed_out(transaction, now_ns, out);
            }
            // The participant may have executed the request, or may still do so.
            Phase::Once if now_ns >= active.deadline_ns => return self.end_uncertain(transaction, out),
            _ => {}
        }
        if active.request.is_some() && now_ns >= active.answer_by_ns {
            self.answer_uncertain(transaction, out);
        }
        let active = self.active(transaction);
        if now_ns >= active.resend_at_ns && active.phase != Phase::Deciding {
            active.resend_at_ns = resend_at_ns;
            active.send_requests(out);
        }
    }

    /// Restarts the timeouts of each transaction from the last time that a group which it waits for was known to be working. Returns
    /// the unanswered requests that gained time. O(participants of the transactions in progress).
    #[doc(hidden)]
    pub fn extend_deadlines(&mut self, working_ns: &dyn Fn(GroupId) -> u64) -> Vec<RequestId> {
        let (config, mut extended) = (&self.config, Vec::new());
        for active in self.leading.iter_mut().flat_map(|leading| leading.active.values_mut()) {
            let awaited = active.members.iter().filter(|member| match active.phase {
                Phase::Voting { .. } => member.voted.is_none(),
                Phase::Confirming { .. } => !member.writes && !member.confirmed,
                Phase::Once | Phase::Committed => !member.done,
                Phase::Deciding | Phase::Pausing { .. } => false,
            });
            let own = (active.phase == Phase::Deciding).then_some(config.group);
            let at_ns =
                awaited.map(|member| member.participant).chain(own).map(working_ns).max().unwrap_or(0);
            if at_ns + ms(config.answer_ms) <= active.answer_by_ns {
                continue;
            }
            active.answer_by_ns = at_ns + ms(config.answer_ms);
            active.deadline_ns = active.deadline_ns.max(at_ns + ms(config.transaction_ms));
            if let Phase::Voting { until_ns } | Phase::Confirming { until_ns } = &mut active.phase {
                *until_ns = (*until_ns).max(at_ns + ms(config.vote_ms));
            }
            extended.extend(active.request);
        }
        extended
    }

    /// Aborts an attempt whose replies are overdue, and schedules a retry if the limits allow it.
    fn timed_out(
        &mut self,
        transaction: TransactionId,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        self.abort_attempt(transaction, out);
        let attempt = self.active(transaction).attempt;
        let until_ns = now_ns + self.pause_ns(attempt.count());
        let (max_attempts, active) = (self.config.max_attempts, self.active(transaction));
        if attempt.number < max_attempts && until_ns < active.deadline_ns {
            active.phase = Phase::Pausing { until_ns };
        } else {
            self.give_up(transaction, Why::TimedOut, out);
        }
    }

    /// Abandons a one-phase commit whose result is unknown, and reports `Uncertain`.
    fn end_uncertain(&mut self, transaction: TransactionId, out: &mut impl Outlet<CoordinatorRecord>) {
        self.answer_uncertain(transaction, out);
        let leading = self.leading.as_mut().expect("only leaders run transactions");
        let active = leading.active.remove(&transaction).expect("it is active");
        assert!(active.phase == Phase::Once, "only one-phase commits end undecided");
    }

    /// Reports `Uncertain` to the client, if it is still waiting. The transaction continues.
    fn answer_uncertain(&mut self, transaction: TransactionId, out: &mut impl Outlet<CoordinatorRecord>) {
        self.counters.uncertain += 1;
        if let Some(request) = self.active(transaction).request.take() {
            out.answer(request, Outcome::Uncertain);
        }
    }
}
