//! The coordinator: requests votes, logs the commit decision and announces it.
//!
//! Only its table is replicated. All other state is local to the leader, so undecided transactions abort when
//! the leader changes.

mod phases;
mod table;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{GroupId, Plant, RequestId, planted};

pub use table::{Committed, CoordinatorTable, Decision};

use super::config::{CoordinatorConfig, ms};
use super::message::{Attempt, Body, Message, Refusal, TransactionId, Vote, Work};
use super::record::{CoordinatorBody, CoordinatorRecord};
use super::{Input, Outlet};

/// The part of a transaction that runs at one participant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Part {
    /// The participant's group.
    pub participant: GroupId,
    /// The locks and operations at that participant.
    pub work: Work,
}

/// The result of a transaction, as reported to its client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The transaction was applied at every participant.
    Committed {
        /// Each participant's result, in the order of the parts; `None` if it no longer remembers the result.
        answers: Vec<Option<Bytes>>,
    },
    /// The transaction was not applied anywhere and never will be. The one exception is an operator's manual
    /// commit at a participant, of which the coordinator had not learned.
    NotApplied {
        /// The reason for the failure.
        why: Why,
    },
    /// The coordinator cannot report the outcome. The transaction is still atomic: it is applied everywhere
    /// or nowhere.
    Uncertain,
    /// Atomicity was violated: an operator manually resolved the transaction at some participants, against
    /// the coordinator's decision.
    ByHand {
        /// The participants whose outcome differs from the coordinator's.
        participants: Vec<GroupId>,
    },
}

/// The reason for [`Outcome::NotApplied`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Why {
    /// This replica is not the coordinator's leader, or lost leadership before the decision.
    NotLeader,
    /// Too many transactions are in progress.
    Overloaded,
    /// The transaction has no parts, two parts for one participant, too many parts, or a part that is too
    /// large.
    Malformed,
    /// A participant refused the last attempt.
    Refused {
        /// The participant that refused.
        participant: GroupId,
        /// The participant's reason for refusing.
        why: Refusal,
    },
    /// The votes or confirmations of the last attempt did not arrive in time.
    TimedOut,
}

/// Event counts since this [`Coordinator`] was created.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct CoordinatorCounters {
    /// Transactions accepted by [`Coordinator::begin`].
    pub begun: u64,
    /// Accepted transactions with a single participant, which commit in one phase.
    pub one_phase: u64,
    /// Commits logged.
    pub committed: u64,
    /// Read-only transactions with several participants, committed without a log record.
    pub read_only: u64,
    /// Attempts aborted.
    pub aborted: u64,
    /// Attempts after the first.
    pub retried: u64,
    /// Transactions reported as [`Outcome::NotApplied`].
    pub not_applied: u64,
    /// Transactions reported as [`Outcome::Uncertain`].
    pub uncertain: u64,
    /// Reports from participants whose manual resolution contradicts the coordinator.
    pub by_hand: u64,
    /// Attempts aborted because a read-only participant no longer held its locks.
    pub not_held: u64,
    /// Attempts aborted because votes or confirmations timed out.
    pub timed_out: u64,
    /// Unfinished commits inherited from an earlier leader.
    pub taken_over: u64,
    /// Inquiries answered with an abort because the attempt was unknown (presumed abort).
    pub presumed_aborted: u64,
    /// Inquiries answered with a commit.
    pub told_committed: u64,
    /// Messages ignored or answered late, because they were obsolete, duplicated or misdirected.
    pub stale: u64,
}

/// The coordinator's phase in the current attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// One-phase commit: waiting for the only participant to execute the work.
    Once,
    /// Waiting for votes.
    Voting { until_ns: u64 },
    /// All votes are in; waiting for read-only participants to confirm their locks.
    Confirming { until_ns: u64 },
    /// The commit record has been proposed but not yet applied.
    Deciding,
    /// The commit is logged, and is retransmitted until every writer acknowledges it.
    Committed,
    /// Backing off after an aborted attempt. The next attempt starts at `until_ns`.
    Pausing { until_ns: u64 },
}

/// A participant's `Yes` or `ReadOnly` vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Voted {
    /// The participant's epoch.
    epoch: u64,
    /// The lock serial of a read-only vote; 0 for a writer.
    serial: u64,
}

/// The coordinator's state for one participant of a transaction in progress.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Member {
    participant: GroupId,
    /// The locks and operations that this participant is asked to execute. `None` if the commit was inherited
    /// from an earlier leader.
    work: Option<Work>,
    writes: bool,
    /// The participant's vote in the current attempt.
    voted: Option<Voted>,
    /// Whether this read-only participant has confirmed its locks.
    confirmed: bool,
    /// The participant has acknowledged the commit, or reported a manual abort.
    done: bool,
    /// An operator manually aborted the transaction at this participant.
    by_hand: bool,
    answer: Option<Bytes>,
}

/// A transaction in progress.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Active {
    /// The client's request; `None` once answered, or if an earlier leader started the transaction.
    request: Option<RequestId>,
    attempt: Attempt,
    phase: Phase,
    members: Vec<Member>,
    /// The deadline for a decision. No attempt starts after it.
    deadline_ns: u64,
    /// The deadline at which a client that has no answer yet is answered `Uncertain`.
    answer_by_ns: u64,
    resend_at_ns: u64,
}

/// The volatile state of the coordinator's leader.
#[derive(Clone, Debug)]
struct Leading {
    epoch: u64,
    next_number: u64,
    active: BTreeMap<TransactionId, Active>,
}

/// One replica of a two-phase commit coordinator. Start transactions on the leader with
/// [`Coordinator::begin`], and pass all other events to [`Coordinator::handle`].
#[derive(Clone, Debug)]
pub struct Coordinator {
    config: CoordinatorConfig,
    table: CoordinatorTable,
    /// The epoch that this replica was told to lead, until its `Lead` record is applied.
    nominated: Option<u64>,
    leading: Option<Leading>,
    counters: CoordinatorCounters,
    /// The state of the random number generator for backoff jitter.
    rng: u64,
}

impl Coordinator {
    /// Takes the timeouts of `config` for the transactions that begin from now on.
    #[doc(hidden)]
    pub fn set_timeouts(&mut self, config: &CoordinatorConfig) {
        self.config.vote_ms = config.vote_ms;
        self.config.transaction_ms = config.transaction_ms;
        self.config.answer_ms = config.answer_ms;
    }

    /// Creates a follower from the recovered `table`. `seed` drives the backoff jitter, and should differ at
    /// every restart.
    ///
    /// # Panics
    /// If `config` is invalid; see [`CoordinatorConfig::validate`].
    #[must_use]
    pub fn new(config: CoordinatorConfig, table: CoordinatorTable, seed: u64) -> Coordinator {
        assert!(config.validate().is_ok(), "the coordinator's configuration is valid");
        let counters = CoordinatorCounters::default();
        Coordinator { config, table, nominated: None, leading: None, counters, rng: seed }
    }

    /// The replicated state.
    #[must_use]
    pub fn table(&self) -> &CoordinatorTable {
        &self.table
    }

    /// Whether this replica is the leader and its `Lead` record has been applied.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.leading.is_some()
    }

    /// The number of transactions in progress; 0 on a follower.
    #[must_use]
    pub fn active_len(&self) -> usize {
        self.leading.as_ref().map_or(0, |leading| leading.active.len())
    }

    /// Event counts since this coordinator was created.
    #[must_use]
    pub fn counters(&self) -> CoordinatorCounters {
        self.counters
    }

    /// The monotonic time at which [`Input::Tick`] is next needed; `None` if there is no deadline.
    /// O(transactions in progress).
    #[must_use]
    pub fn next_tick_ns(&self) -> Option<u64> {
        let leading = self.leading.as_ref()?;
        leading.active.values().map(Active::next_tick_ns).min()
    }

    /// Starts a transaction with one part per participant. Its outcome is reported exactly once through
    /// [`Outlet::answer`], unless the process stops first.
    pub fn begin(
        &mut self,
        request: RequestId,
        parts: Vec<Part>,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        self.begin_with(request, parts, false, now_ns, out);
    }

    /// [`Coordinator::begin`], optionally with a single attempt that [may commit early](Attempt::may_commit_early).
    #[doc(hidden)]
    pub fn begin_with(
        &mut self,
        request: RequestId,
        parts: Vec<Part>,
        may_commit_early: bool,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let malformed = self.is_malformed(&parts);
        let refusal = match &self.leading {
            None => Some(Why::NotLeader),
            Some(_) if malformed => Some(Why::Malformed),
            Some(leading)
                if leading.active.len() >= self.config.max_transactions
                    || self.table.len() >= 2 * self.config.max_transactions =>
            {
                Some(Why::Overloaded)
            }
            Some(_) => None,
        };
        if let Some(why) = refusal {
            self.counters.not_applied += 1;
            return out.answer(request, Outcome::NotApplied { why });
        }
        let leading = self.leading.as_mut().expect("followers were refused");
        let transaction = TransactionId {
            coordinator: self.config.group,
            epoch: leading.epoch,
            number: leading.next_number,
        };
        leading.next_number += 1;
        self.counters.begun += 1;
        self.counters.one_phase += u64::from(parts.len() == 1);
        let members = parts.into_iter().map(|part| Member {
            participant: part.participant,
            writes: part.work.writes(),
            work: Some(part.work),
            voted: None,
            confirmed: false,
            done: false,
            by_hand: false,
            answer: None,
        });
        let active = Active {
            request: Some(request),
            attempt: Attempt { transaction, number: if may_commit_early { Attempt::EARLY - 1 } else { 0 } },
            phase: Phase::Pausing { until_ns: now_ns },
            members: members.collect(),
            deadline_ns: now_ns + ms(self.config.transaction_ms),
            answer_by_ns: now_ns + ms(self.config.answer_ms),
            resend_at_ns: now_ns,
        };
        let before = leading.active.insert(transaction, active);
        assert!(before.is_none(), "transaction ids are unique");
        self.begin_attempt(transaction, now_ns, out);
    }

    /// Whether `parts` is empty, names a participant twice or exceeds a size limit.
    fn is_malformed(&self, parts: &[Part]) -> bool {
        let twice = |at: usize, part: &Part| parts[..at].iter().any(|p| p.participant == part.participant);
        let too_large = |work: &Work| {
            work.locks.len() > self.config.max_locks || work.size_bytes() > self.config.max_work_bytes
        };
        parts.is_empty()
            || parts.len() > self.config.max_participants
            || parts.iter().enumerate().any(|(at, part)| twice(at, part) || too_large(&part.work))
    }

    /// Processes one input. Returns the record's result for [`Input::Applied`], and [`Decision::Void`]
    /// otherwise.
    pub fn handle(
        &mut self,
        input: Input<CoordinatorRecord>,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) -> Decision {
        match input {
            Input::Lead { epoch } => {
                self.step_down(out);
                assert!(
                    self.leading.is_none() && self.nominated.is_none(),
                    "the previous leadership has ended"
                );
                if epoch > self.table.epoch() {
                    self.nominated = Some(epoch);
                    out.append(CoordinatorRecord { epoch, body: CoordinatorBody::Lead });
                }
            }
            Input::Follow => self.step_down(out),
            Input::Applied(record) => return self.apply(record, now_ns, out),
            Input::Message { from, message } => self.on_message(from, message, now_ns, out),
            // A coordinator never requests a proof of leadership.
            Input::Proven { .. } => {}
            Input::Tick => self.tick(now_ns, out),
        }
        Decision::Void
    }

    /// Drops the leader's state and answers all waiting clients.
    ///
    /// An attempt whose commit was never proposed cannot commit, because only this leader could propose it,
    /// so it is reported as not applied. All others are uncertain: a proposed commit is ignored if it follows
    /// a later epoch's `Lead` record, and this replica cannot tell whether it does.
    fn step_down(&mut self, out: &mut impl Outlet<CoordinatorRecord>) {
        self.nominated = None;
        let Some(leading) = self.leading.take() else { return };
        for active in leading.active.into_values() {
            let Some(request) = active.request else { continue };
            let undecided = matches!(
                active.phase,
                Phase::Voting { .. } | Phase::Confirming { .. } | Phase::Pausing { .. }
            );
            if undecided {
                self.counters.not_applied += 1;
                out.answer(request, Outcome::NotApplied { why: Why::NotLeader });
            } else {
                self.counters.uncertain += 1;
                out.answer(request, Outcome::Uncertain);
            }
        }
    }

    /// Applies a record to the table. A leader announces its own commits once they are applied.
    fn apply(
        &mut self,
        record: CoordinatorRecord,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) -> Decision {
        let of_own_epoch = self.leading.as_ref().is_some_and(|leading| leading.epoch == record.epoch);
        let decision = self.table.apply(record);
        match &decision {
            Decision::Led { epoch } => self.begin_epoch(*epoch, now_ns, out),
            Decision::Committed { attempt } if of_own_epoch => {
                self.counters.committed += 1;
                self.announce_commit(attempt.transaction, now_ns, out);
            }
            _ => {}
        }
        decision
    }

    /// Handles a `Lead` record. If the epoch is this replica's, it takes over the logged commits of earlier
    /// leaders and retransmits them. Their other transactions are presumed aborted.
    fn begin_epoch(&mut self, epoch: u64, now_ns: u64, out: &mut impl Outlet<CoordinatorRecord>) {
        let nominated = self.nominated;
        self.step_down(out);
        if nominated != Some(epoch) {
            // An earlier leader's `Lead` may be applied after this replica's nomination. Only a later one
            // cancels it.
            self.nominated = nominated.filter(|nominated| *nominated > epoch);
            return;
        }
        let mut active = BTreeMap::new();
        for Committed { attempt, writers } in self.table.committed() {
            active
                .insert(attempt.transaction, Active::inherited(*attempt, writers, Phase::Committed, now_ns));
        }
        assert!(active.len() == self.table.len(), "the new leader takes over every commit");
        assert!(self.table.epoch() == epoch, "the table is in the new epoch");
        self.counters.taken_over += active.len() as u64;
        self.leading = Some(Leading { epoch, next_number: 1, active });
        self.tick(now_ns, out);
    }

    /// Dispatches a participant's message. It is dropped on a follower, or if it is for another coordinator
    /// or a later epoch.
    fn on_message(
        &mut self,
        from: GroupId,
        message: Message,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let Message { attempt, body } = message;
        let of_later_epoch =
            self.leading.as_ref().is_none_or(|leading| attempt.transaction.epoch > leading.epoch);
        if of_later_epoch || attempt.transaction.coordinator != self.config.group {
            self.counters.stale += 1;
            return;
        }
        match body {
            Body::Vote { epoch, vote } => self.on_vote(from, attempt, epoch, vote, now_ns, out),
            Body::Confirmed { held, .. } => self.on_confirmed(from, attempt, held, now_ns, out),
            Body::Applied { answer } => self.on_applied(from, attempt, answer, false, out),
            Body::Contradicted => self.on_applied(from, attempt, None, true, out),
            Body::Inquire => self.on_inquire(from, attempt, out),
            // Only participants handle the other messages.
            _ => self.counters.stale += 1,
        }
    }

    /// Answers an in-doubt participant. An attempt that is neither in progress nor logged as committed is
    /// presumed aborted.
    ///
    /// This is safe because a commit is logged before it is announced, it stays in the table until every
    /// writer has applied it, and attempts of earlier epochs can no longer be decided.
    fn on_inquire(&mut self, from: GroupId, attempt: Attempt, out: &mut impl Outlet<CoordinatorRecord>) {
        let transaction = attempt.transaction;
        let leading = self.leading.as_ref().expect("followers on_message nothing");
        let commit = match (self.table.committed_of(transaction), leading.active.get(&transaction)) {
            (Some(committed), _) => committed.attempt == attempt,
            (None, Some(active)) if active.attempt < attempt => return,
            (None, Some(active)) if active.attempt == attempt => match active.phase {
                Phase::Pausing { .. } => false,
                Phase::Committed => true,
                Phase::Once | Phase::Voting { .. } | Phase::Confirming { .. } | Phase::Deciding => return,
            },
            (None, _) => {
                self.counters.presumed_aborted += 1;
                false
            }
        };
        assert!(!commit || attempt.number > 0, "attempts are numbered from 1");
        self.counters.told_committed += u64::from(commit);
        out.send(from, Message { attempt, body: Body::Outcome { commit } });
    }

    /// Handles every transaction with an expired deadline.
    fn tick(&mut self, now_ns: u64, out: &mut impl Outlet<CoordinatorRecord>) {
        let Some(leading) = &self.leading else { return };
        let due = leading.active.iter().filter(|(_, active)| active.next_tick_ns() <= now_ns);
        let due: Vec<TransactionId> = due.map(|(transaction, _)| *transaction).collect();
        for transaction in due {
            self.tick_one(transaction, now_ns, out);
        }
    }

    /// Panics if the leader's state is inconsistent with the table or exceeds its limits. O(1).
    pub fn assert_invariants(&self) {
        let Some(leading) = &self.leading else { return };
        assert!(leading.epoch == self.table.epoch(), "the leader is in the latest epoch");
        assert!(leading.next_number >= 1, "transactions are numbered from 1");
        let most = self.config.max_transactions.max(self.counters.taken_over as usize) + 1;
        assert!(leading.active.len() <= most, "active transactions are bounded");
        assert!(self.table.len() <= 3 * most, "unfinished commits are bounded");
    }

    /// The backoff after attempt number `attempt`, in nanoseconds: exponential, with up to 100% of jitter.
    fn pause_ns(&mut self, attempt: u32) -> u64 {
        let base_ns = ms(self.config.backoff_ms) << attempt.saturating_sub(1).min(10);
        // SplitMix64 (Steele et al. 2014), which is enough for jitter.
        self.rng = self.rng.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.rng;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let share = ((u128::from(mixed ^ (mixed >> 31)) * u128::from(base_ns + 1)) >> 64) as u64;
        assert!(share <= base_ns, "jitter is at most the base delay");
        base_ns + share
    }

    /// Commits an attempt whose votes and confirmations are all in, by logging the decision. A read-only
    /// transaction finishes without a record.
    fn decide(&mut self, transaction: TransactionId, now_ns: u64, out: &mut impl Outlet<CoordinatorRecord>) {
        let leading = self.leading.as_mut().expect("only leaders decide");
        let active = leading.active.get_mut(&transaction).expect("the transaction is active");
        assert!(active.members.iter().all(|member| member.voted.is_some()), "all have voted");
        assert!(
            active.members.iter().all(|member| member.writes || member.confirmed),
            "readers have confirmed"
        );
        assert!(self.table.committed_of(transaction).is_none(), "a transaction is decided once");
        let writers: Vec<GroupId> = active.writers().collect();
        if writers.is_empty() {
            // There is nothing to apply. The reads were consistent at the time when all locks were held.
            self.counters.read_only += 1;
            return self.finish(transaction, out);
        }
        if planted(Plant::DecisionNotLogged) {
            return self.announce_commit(transaction, now_ns, out);
        }
        active.phase = Phase::Deciding;
        let body = CoordinatorBody::Commit { attempt: active.attempt, writers };
        out.append(CoordinatorRecord { epoch: leading.epoch, body });
    }

    /// Records a participant's vote. A `No` aborts the attempt, and the last positive vote starts the
    /// confirmation phase.
    fn on_vote(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        epoch: u64,
        vote: Vote,
        now_ns: u64,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        let leading = self.leading.as_mut().expect("followers on_message nothing");
        let current = leading.active.get_mut(&attempt.transaction).filter(|active| active.attempt == attempt);
        let Some(active) = current else { return self.late_vote(from, attempt, &vote, out) };
        let Some(member) = active.members.iter_mut().find(|member| member.participant == from) else {
            self.counters.stale += 1;
            return;
        };
        match (active.phase, vote) {
            (Phase::Voting { .. } | Phase::Once, Vote::No { why }) => {
                self.refused(attempt.transaction, from, why, now_ns, out);
            }
            (Phase::Voting { .. }, vote) => {
                let (answer, serial) = match vote {
                    Vote::ReadOnly { answer, serial } => (Some(answer), serial),
                    _ => (None, 0),
                };
                if member.voted.is_some() || member.writes == answer.is_some() {
                    // A duplicate, or a vote whose type does not match the participant's work.
                    self.counters.stale += u64::from(member.voted.is_none());
                    return;
                }
                member.voted = Some(Voted { epoch, serial });
                member.answer = answer;
                if active.members.iter().all(|member| member.voted.is_some()) {
                    self.confirm(attempt.transaction, now_ns, out);
                }
            }
            _ => self.counters.stale += 1,
        }
    }

    /// Handles a vote for an attempt that has ended or that an earlier leader started. The voter may hold
    /// locks, so it is sent the outcome.
    fn late_vote(
        &mut self,
        from: GroupId,
        attempt: Attempt,
        vote: &Vote,
        out: &mut impl Outlet<CoordinatorRecord>,
    ) {
        self.counters.stale += 1;
        match vote {
            Vote::No { .. } => {}
            Vote::ReadOnly { .. } => out.send(from, Message { attempt, body: Body::Abort }),
            Vote::Yes => self.on_inquire(from, attempt, out),
        }
    }
}
