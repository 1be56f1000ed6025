//! The participant: acquires locks, prepares transactions and executes the coordinator's decisions.
//!
//! Only its table is replicated. All other state is local to the leader, and is discarded when the leader
//! changes.

mod early;
mod reads;
mod table;
mod votes;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{GroupId, Plant, planted};

pub use table::{Effect, End, Finished, ParticipantTable, Prepared};

use self::reads::Reads;
use super::config::{ParticipantConfig, ms};
use super::locks::Locks;
use super::message::{Attempt, Body, Lock, Message, Mode, Refusal, TransactionId, Vote};
use super::record::{ParticipantBody, ParticipantRecord};
use super::{Input, Outlet, Store};

/// Event counts since this [`Participant`] was created.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct ParticipantCounters {
    /// Attempts logged as prepared.
    pub prepared: u64,
    /// `ReadOnly` votes, excluding retransmissions.
    pub read_only: u64,
    /// Attempts refused because a key was locked.
    pub locked: u64,
    /// Attempts refused for any other reason.
    pub refused: u64,
    /// Messages, leadership confirmations and log records that were ignored as obsolete or misdirected.
    pub stale: u64,
    /// Confirmation requests refused because the read locks were no longer held.
    pub not_held: u64,
    /// Rounds of inquiries sent about in-doubt transactions.
    pub inquiries: u64,
    /// Outcomes learned from another participant instead of the coordinator.
    pub told_by_peer: u64,
    /// Prepared attempts committed.
    pub committed: u64,
    /// Prepared attempts aborted.
    pub aborted: u64,
    /// One-phase commits that wrote.
    pub ran_once: u64,
    /// Read-only attempts whose locks expired.
    pub reads_expired: u64,
    /// Confirmation requests refused because the locks had expired and a duplicate `Prepare` had reacquired
    /// them.
    pub revived: u64,
    /// Messages that contradict a manual resolution, including duplicates.
    pub contradicted: u64,
}

/// The kind of a record that the leader has proposed but not yet applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Appending {
    /// A `Prepare` record. `abort` is set if an abort has arrived since.
    Prepare { abort: bool },
    /// A `Finish` record.
    Finish,
    /// A `Once` record.
    Once,
    /// An early commit. `is_decided` is set if the coordinator's commit has arrived since.
    Early { is_decided: bool },
    /// A `Refuse` record. Once it is applied, group `to` gets a `No` vote with reason `why`, or an abort
    /// outcome if `why` is `None`.
    Refuse { to: GroupId, why: Option<Refusal> },
}

/// The inquiry schedule of a prepared transaction whose outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Doubt {
    since_ns: u64,
    ask_at_ns: u64,
    asked: u32,
}

/// A prepared transaction whose outcome the participant has not yet applied; see [`Participant::in_doubt`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InDoubt {
    /// The prepared attempt.
    pub attempt: Attempt,
    /// All participants that write.
    pub writers: Vec<GroupId>,
    /// The keys that it has locked.
    pub keys: Vec<Bytes>,
    /// How long the current leader has waited for the outcome, in nanoseconds.
    pub waited_ns: u64,
    /// The number of inquiries that the current leader has sent.
    pub asked: u32,
}

/// The volatile state of the participant's leader.
#[derive(Clone, Debug)]
struct Leading {
    epoch: u64,
    locks: Locks,
    /// For each key, the number of proposed non-transactional commands that write it. They do not conflict
    /// with each other, since the log orders them. No key is both here and in `locks`.
    commands: BTreeMap<Bytes, usize>,
    reads: Reads,
    /// The proposed but unapplied record of each transaction. There is at most one.
    appending: BTreeMap<TransactionId, (Attempt, Appending)>,
    doubts: BTreeMap<TransactionId, Doubt>,
}

/// The reason why [`Participant::hold`] refused a non-transactional command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blocker {
    /// This transaction holds a conflicting lock. The command must wait until it finishes.
    Transaction(TransactionId),
    /// This replica has no lock table, because it is not the leader or its `Lead` record has not been
    /// applied. The command must not be proposed here.
    NotLeading,
}

/// A reservation that keeps transactions from locking the keys that a non-transactional command writes. It
/// lasts from [`Participant::hold`] until [`Participant::release`].
#[derive(PartialEq, Eq, Debug)]
#[must_use = "transactions are kept off until it is released"]
pub struct Hold {
    epoch: u64,
    keys: Vec<Bytes>,
}

/// One replica of a two-phase commit participant. Pass it all events with [`Participant::handle`].
#[derive(Clone, Debug)]
pub struct Participant {
    config: ParticipantConfig,
    table: ParticipantTable,
    /// The epoch that this replica was told to lead, until its `Lead` record is applied.
    nominated: Option<u64>,
    leading: Option<Leading>,
    counters: ParticipantCounters,
}

impl Participant {
    /// Creates a follower from the recovered `table`.
    ///
    /// # Panics
    /// If `config` is invalid; see [`ParticipantConfig::validate`].
    #[must_use]
    pub fn new(config: ParticipantConfig, table: ParticipantTable) -> Participant {
        assert!(config.validate().is_ok(), "the participant's configuration is valid");
        Participant {
            config,
            table,
            nominated: None,
            leading: None,
            counters: ParticipantCounters::default(),
        }
    }

    /// The replicated state.
    #[must_use]
    pub fn table(&self) -> &ParticipantTable {
        &self.table
    }

    /// Whether this replica is the leader and its `Lead` record has been applied.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.leading.is_some()
    }

    /// Event counts since this participant was created.
    #[must_use]
    pub fn counters(&self) -> ParticipantCounters {
        self.counters
    }

    /// Checks that a non-transactional command or read conflicts with no transaction's locks, and reserves
    /// the keys that it writes. Call it before proposing the command, and [`Participant::release`]
    /// afterwards. Without the reservation, a transaction could vote on state that the pending command
    /// changes before the prepare is logged.
    ///
    /// Holds do not survive a change of leader, so the log must deliver an earlier leader's commands before
    /// [`ParticipantBody::Lead`] or not at all, as Raft does. Only the log's limit on pending commands bounds
    /// the number of holds. O(locks log keys).
    ///
    /// # Errors
    /// [`Blocker`] if a transaction conflicts or this replica is not the leader. Nothing is reserved.
    pub fn hold(&mut self, locks: &[Lock]) -> Result<Hold, Blocker> {
        let leading = self.leading.as_mut().ok_or(Blocker::NotLeading)?;
        for lock in locks {
            if let Some(holder) = leading.locks.conflict(None, &lock.key, lock.mode) {
                return Err(Blocker::Transaction(holder));
            }
        }
        let written = locks.iter().filter(|lock| lock.mode == Mode::Exclusive);
        let keys: Vec<Bytes> = written.map(|lock| lock.key.clone()).collect();
        for key in &keys {
            *leading.commands.entry(key.clone()).or_default() += 1;
        }
        Ok(Hold { epoch: leading.epoch, keys })
    }

    /// Releases a hold, once its command has been applied here or is known never to enter the log. A hold
    /// from an earlier epoch is ignored.
    pub fn release(&mut self, hold: Hold) {
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.epoch == hold.epoch) else {
            return;
        };
        for key in hold.keys {
            let locked = leading.locks.conflict(None, &key, Mode::Exclusive);
            assert!(locked.is_none(), "no transaction locks a held key");
            let count = leading.commands.get_mut(&key).expect("a held key is counted");
            *count -= 1;
            if *count == 0 {
                leading.commands.remove(&key);
            }
        }
    }

    /// The number of keys that transactions have locked; 0 on a follower.
    #[must_use]
    pub fn locked_keys(&self) -> usize {
        self.leading.as_ref().map_or(0, |leading| leading.locks.len())
    }

    /// The prepared transactions that await their outcome, in order of transaction id; empty on a follower.
    pub fn in_doubt(&self, now_ns: u64) -> impl Iterator<Item = InDoubt> {
        let doubts = self.leading.iter().flat_map(|leading| leading.doubts.iter());
        doubts.map(move |(transaction, doubt)| {
            let prepared = self.table.prepared_of(*transaction).expect("in doubt implies prepared");
            InDoubt {
                attempt: prepared.attempt,
                writers: prepared.writers.clone(),
                keys: prepared.work.locks.iter().map(|lock| lock.key.clone()).collect(),
                waited_ns: now_ns.saturating_sub(doubt.since_ns),
                asked: doubt.asked,
            }
        })
    }

    /// Manually commits or aborts an in-doubt transaction whose coordinator will not return (a heuristic
    /// decision).
    ///
    /// This can violate atomicity, so the record is marked as manual and later contradictions are counted. If
    /// the coordinator is alive and undecided, it may report `NotApplied` for a transaction that was
    /// committed here.
    ///
    /// # Errors
    /// [`ResolveError`] if the transaction cannot be resolved on this replica. Nothing has changed.
    pub fn resolve(
        &mut self,
        transaction: TransactionId,
        commit: bool,
        out: &mut impl Outlet<ParticipantRecord>,
    ) -> Result<(), ResolveError> {
        let Some(leading) = &mut self.leading else { return Err(ResolveError::NotLeader) };
        if !leading.doubts.contains_key(&transaction) {
            return Err(ResolveError::NotInDoubt);
        }
        if leading.appending.contains_key(&transaction) {
            return Err(ResolveError::OutcomeOnItsWay);
        }
        let prepared = self.table.prepared_of(transaction).expect("in doubt implies prepared");
        let attempt = prepared.attempt;
        assert!(attempt.transaction == transaction, "the table is keyed by transaction");
        leading.append_finish(attempt, commit, true, out);
        Ok(())
    }

    /// The monotonic time at which [`Input::Tick`] is next needed; `None` if there is no deadline.
    #[must_use]
    pub fn next_tick_ns(&self) -> Option<u64> {
        let leading = self.leading.as_ref()?;
        let doubts = leading.doubts.values().map(|doubt| doubt.ask_at_ns);
        doubts.chain(leading.reads.next_tick_ns()).min()
    }

    /// Processes one input. Returns the record's result for [`Input::Applied`], and [`Effect::Void`]
    /// otherwise.
    pub fn handle(
        &mut self,
        input: Input<ParticipantRecord>,
        now_ns: u64,
        store: &mut impl Store,
        out: &mut impl Outlet<ParticipantRecord>,
    ) -> Effect {
        match input {
            Input::Lead { epoch } => self.nominate(epoch, out),
            Input::Follow => self.step_down(),
            Input::Applied(record) => return self.apply(record, now_ns, store, out),
            Input::Message { from, message } => self.on_message(from, message, now_ns, store, out),
            Input::Proven { epoch, token } => self.proven(epoch, token, out),
            Input::Tick => self.tick(now_ns, out),
        }
        Effect::Void
    }

    /// Proposes the `Lead` record for `epoch`, unless the log already has that epoch or a later one.
    fn nominate(&mut self, epoch: u64, out: &mut impl Outlet<ParticipantRecord>) {
        self.step_down();
        assert!(self.leading.is_none() && self.nominated.is_none(), "the previous leadership has ended");
        if epoch > self.table.epoch() {
            self.nominated = Some(epoch);
            out.append(ParticipantRecord { epoch, body: ParticipantBody::Lead });
        }
    }

    fn step_down(&mut self) {
        self.leading = None;
        self.nominated = None;
    }

    /// Dispatches a message. Followers drop all messages.
    fn on_message(
        &mut self,
        from: GroupId,
        message: Message,
        now_ns: u64,
        store: &impl Store,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        if self.leading.is_none() {
            return;
        }
        let Message { attempt, body } = message;
        match body {
            Body::Prepare { writers, work } => {
                self.on_prepare(from, attempt, writers, work, now_ns, store, out)
            }
            Body::Once { work } => self.on_once(from, attempt, work, now_ns, store, out),
            Body::Confirm { epoch, serial } => self.on_confirm(from, attempt, epoch, serial, out),
            Body::Commit => self.on_commit(from, attempt, out),
            Body::Abort => self.on_abort(attempt, out),
            Body::Inquire => self.on_inquire(from, attempt, out),
            Body::Outcome { commit } => self.on_outcome(from, attempt, commit, out),
            // Only coordinators handle these messages.
            Body::Vote { .. } | Body::Confirmed { .. } | Body::Applied { .. } | Body::Contradicted => {
                self.counters.stale += 1;
            }
        }
    }

    /// Applies a record to the table and store. A leader then completes the action that proposed it.
    fn apply(
        &mut self,
        record: ParticipantRecord,
        now_ns: u64,
        store: &mut impl Store,
        out: &mut impl Outlet<ParticipantRecord>,
    ) -> Effect {
        let of_own_epoch = self.leading.as_ref().is_some_and(|leading| leading.epoch == record.epoch);
        let transaction = match &record.body {
            ParticipantBody::Lead => None,
            ParticipantBody::Prepare { attempt, .. }
            | ParticipantBody::Finish { attempt, .. }
            | ParticipantBody::Once { attempt, .. }
            | ParticipantBody::Refuse { attempt } => Some(attempt.transaction),
        };
        let effect = self.table.apply(record, store);
        if let Effect::Led { epoch } = effect {
            self.begin(epoch, now_ns);
            return effect;
        }
        if let (Some(transaction), true) = (transaction, of_own_epoch) {
            let leading = self.leading.as_mut().expect("the record is of this leader's epoch");
            let (attempt, appending) =
                leading.appending.remove(&transaction).expect("this leader appended the record");
            self.applied(attempt, appending, &effect, now_ns, out);
        }
        effect
    }

    /// Handles a `Lead` record. If the epoch is this replica's, it becomes leader and restores the locks of
    /// all prepared transactions.
    fn begin(&mut self, epoch: u64, now_ns: u64) {
        self.leading = None;
        if self.nominated != Some(epoch) {
            // An earlier leader's `Lead` may be applied after this replica's nomination. Only a later one
            // cancels it.
            self.nominated = self.nominated.filter(|nominated| *nominated > epoch);
            return;
        }
        self.nominated = None;
        assert!(self.table.epoch() == epoch, "the table is in the new epoch");
        let mut locks = Locks::default();
        let mut doubts = BTreeMap::new();
        for prepared in self.table.prepared() {
            let transaction = prepared.attempt.transaction;
            let taken = locks.take(transaction, &prepared.work.locks);
            let sound = taken.is_ok() || planted(Plant::PreparedDataReadable);
            assert!(sound, "prepared transactions never conflict");
            // Inquire immediately, because it is unknown when an earlier leader last did.
            let before = doubts.insert(transaction, Doubt { since_ns: now_ns, ask_at_ns: now_ns, asked: 0 });
            assert!(before.is_none(), "a transaction is prepared once");
        }
        assert!(locks.holders() == doubts.len(), "initially only prepared transactions hold locks");
        let (reads, commands) = (Reads::default(), BTreeMap::new());
        self.leading = Some(Leading { epoch, locks, commands, reads, appending: BTreeMap::new(), doubts });
    }

    /// Updates the leader's locks and sends the reply once its own record has been applied, and is therefore
    /// durable.
    fn applied(
        &mut self,
        attempt: Attempt,
        appending: Appending,
        effect: &Effect,
        now_ns: u64,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        let leading = self.leading.as_mut().expect("only a leader waits for its records");
        let transaction = attempt.transaction;
        let coordinator = transaction.coordinator;
        match (appending, effect) {
            (Appending::Prepare { abort }, Effect::Prepared { .. }) => {
                let ask_at_ns = now_ns + ms(self.config.inquire_ms);
                let before =
                    leading.doubts.insert(transaction, Doubt { since_ns: now_ns, ask_at_ns, asked: 0 });
                assert!(before.is_none(), "a transaction is prepared once");
                self.counters.prepared += 1;
                if abort {
                    return leading.append_finish(attempt, false, false, out);
                }
                let vote = Body::Vote { epoch: leading.epoch, vote: Vote::Yes };
                out.send(coordinator, Message { attempt, body: vote });
            }
            (Appending::Finish, Effect::Finished { answer, .. }) => {
                let doubt = leading.doubts.remove(&transaction);
                assert!(doubt.is_some(), "the transaction was in doubt");
                leading.locks.release(transaction);
                match answer {
                    None => self.counters.aborted += 1,
                    Some(answer) => {
                        self.counters.committed += 1;
                        let body = Body::Applied { answer: Some(answer.clone()) };
                        out.send(coordinator, Message { attempt, body });
                    }
                }
            }
            (Appending::Once, Effect::Ran { answer, .. }) => {
                let known =
                    self.table.finished_of(transaction).is_some() || self.table.is_forgotten(transaction);
                assert!(known, "an executed transaction cannot run again");
                self.counters.ran_once += 1;
                leading.locks.release(transaction);
                let body = Body::Applied { answer: Some(answer.clone()) };
                out.send(coordinator, Message { attempt, body });
            }
            (Appending::Refuse { to, why }, Effect::Refused { .. }) => {
                assert!(
                    self.table.is_over(attempt) || planted(Plant::LateCommitAccepted),
                    "a refusal is permanent"
                );
                let epoch = leading.epoch;
                let body = match why {
                    Some(why) => Body::Vote { epoch, vote: Vote::No { why } },
                    None => Body::Outcome { commit: false },
                };
                out.send(to, Message { attempt, body });
            }
            (Appending::Early { is_decided }, _) => self.committed_early(attempt, is_decided, out),
            (_, Effect::Void) => self.on_void_record(transaction),
            (appending, effect) => {
                unreachable!("{appending:?} produced {effect:?}, but a transaction has one pending record")
            }
        }
    }

    /// Releases the locks of a transaction whose record had no effect. While it was pending, the transaction
    /// fell behind the history's watermark or the coordinator limit was reached. A retransmitted request is
    /// then refused.
    fn on_void_record(&mut self, transaction: TransactionId) {
        assert!(
            self.table.is_forgotten(transaction) || !self.table.has_room_for(transaction.coordinator),
            "the record was valid when it was appended"
        );
        self.leading.as_mut().expect("only a leader waits for its records").locks.release(transaction);
        self.counters.stale += 1;
    }

    /// Sends the inquiries that are due, and expires old read locks.
    fn tick(&mut self, now_ns: u64, out: &mut impl Outlet<ParticipantRecord>) {
        let Some(leading) = &mut self.leading else { return };
        let inquire_ns = ms(self.config.inquire_ms);
        let mut given_up = Vec::new();
        for (transaction, doubt) in &mut leading.doubts {
            if doubt.ask_at_ns > now_ns {
                continue;
            }
            let prepared = self.table.prepared_of(*transaction).expect("in doubt implies prepared");
            let attempt = prepared.attempt;
            doubt.ask_at_ns = now_ns + inquire_ns;
            doubt.asked = doubt.asked.saturating_add(1);
            assert!(doubt.ask_at_ns > now_ns, "the next inquiry is in the future");
            self.counters.inquiries += 1;
            out.send(transaction.coordinator, Message { attempt, body: Body::Inquire });
            if doubt.asked > 1 {
                // Cooperative termination: the coordinator did not answer, but another writer may know.
                for writer in prepared.writers.iter().filter(|writer| **writer != self.config.group) {
                    out.send(*writer, Message { attempt, body: Body::Inquire });
                }
            }
            if planted(Plant::LocksFreedOnTimeout) && doubt.asked > 2 {
                given_up.push(attempt);
            }
        }
        for attempt in given_up {
            leading.append_finish(attempt, false, false, out);
        }
        self.counters.reads_expired += leading.expire_reads(now_ns);
    }

    /// Panics if the leader's state is inconsistent with the table or exceeds its limits. O(1).
    pub fn assert_invariants(&self) {
        let Some(leading) = &self.leading else { return };
        assert!(leading.epoch == self.table.epoch(), "the leader is in the latest epoch");
        assert!(
            leading.doubts.len() == self.table.prepared_len(),
            "exactly the prepared transactions are in doubt"
        );
        leading.reads.assert_invariants(self.config.max_transactions);
        assert!(leading.appending.len() <= 2 * self.config.max_transactions, "pending records are bounded");
        let may_hold = leading.doubts.len() + leading.reads.holding_len() + leading.appending.len();
        assert!(leading.locks.holders() <= may_hold, "only active transactions hold locks");
    }
}

impl Leading {
    /// Proposes a `Finish` record, unless the transaction already has a pending record.
    fn append_finish(
        &mut self,
        attempt: Attempt,
        commit: bool,
        by_hand: bool,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        if let Some((_, pending)) = self.appending.get_mut(&attempt.transaction) {
            if let Appending::Early { is_decided } = pending {
                *is_decided |= commit;
            }
            return;
        }
        self.appending.insert(attempt.transaction, (attempt, Appending::Finish));
        let body = ParticipantBody::Finish { attempt, commit, by_hand };
        out.append(ParticipantRecord { epoch: self.epoch, body });
    }

    /// Proposes a `Refuse` record. Group `to` is notified once it is applied.
    fn append_refuse(
        &mut self,
        attempt: Attempt,
        to: GroupId,
        why: Option<Refusal>,
        out: &mut impl Outlet<ParticipantRecord>,
    ) {
        assert!(!self.appending.contains_key(&attempt.transaction), "one pending record per transaction");
        self.appending.insert(attempt.transaction, (attempt, Appending::Refuse { to, why }));
        out.append(ParticipantRecord { epoch: self.epoch, body: ParticipantBody::Refuse { attempt } });
    }
}

/// The reason why [`Participant::resolve`] failed. Nothing has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResolveError {
    /// This replica is not the leader.
    NotLeader,
    /// The transaction is not in doubt here.
    NotInDoubt,
    /// An outcome, from the protocol or from an operator, has already been proposed to the log.
    OutcomeOnItsWay,
}

impl core::fmt::Display for ResolveError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            ResolveError::NotLeader => "this replica is not the leader; nothing has changed",
            ResolveError::NotInDoubt => "the transaction is not in doubt here; nothing has changed",
            ResolveError::OutcomeOnItsWay => {
                "the transaction's outcome is already being logged; nothing has changed"
            }
        })
    }
}

impl core::error::Error for ResolveError {}
