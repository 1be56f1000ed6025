//! The in-memory table of tickets and their answers. [`super::Once`] makes it durable.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::fmt;

use super::keys::Keys;
use super::record::{Answer, Base, Ended, Record};
use super::session::Session;
use super::slot::{Slot, SlotState};
use super::ticket::{Fingerprint, Ticket, Token};
use crate::plant::{Plant, planted};

/// The retention period and capacity limits of a [`Ledger`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Config {
    /// How long entries are kept, in milliseconds: a token from its timestamp, a key from the end of its
    /// operation, and a session from its last use.
    pub retention_ms: u64,
    /// The maximum number of stored answers for timestamped tokens; the oldest are evicted first. Tokens
    /// whose timestamp is still in the future are never evicted, which can exceed the limit by
    /// `in_flight_max`. Keys ([`Token::from_key`]) have a separate table of this size, which refuses new keys
    /// when full.
    pub answers_max: usize,
    /// The maximum number of operations that have begun and not ended.
    pub in_flight_max: usize,
    /// The maximum number of duplicates waiting for one operation.
    pub waiters_max: usize,
    /// How long a duplicate may wait for the original, in milliseconds.
    pub wait_max_ms: u64,
    /// How far a token's timestamp may be ahead of the ledger's time, in milliseconds.
    pub skew_max_ms: u64,
    /// The maximum number of sessions. Opening another evicts the least recently used idle one.
    pub sessions_max: usize,
    /// How far a session's sequence numbers may exceed the last acknowledged one. This also bounds the
    /// answers kept per session.
    pub session_window: u64,
}

impl Default for Config {
    /// One day of retention, 100,000 answers, 1,024 operations in flight, 16 waiters for 5 s each, one minute
    /// of skew, and 1,000 sessions with a window of 64.
    fn default() -> Self {
        Config {
            retention_ms: 24 * 3_600 * 1_000,
            answers_max: 100_000,
            in_flight_max: 1_024,
            waiters_max: 16,
            wait_max_ms: 5_000,
            skew_max_ms: 60_000,
            sessions_max: 1_000,
            session_window: 64,
        }
    }
}

/// What the caller must do with a request that [`Ledger::begin`] accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Begun {
    /// The ticket is new and now in flight. Execute the operation, then end or abandon it.
    New,
    /// The operation is already in flight, and the request was queued as a waiter. [`Ledger::end`],
    /// [`Ledger::abandon`], [`Ledger::lose`] or [`Ledger::give_up`] will return it.
    Waits,
    /// The operation has already finished. Reply with this stored answer.
    Done(Answer),
}

/// Why a ledger refused a request. This attempt was not executed, though an earlier one may have been.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Refused {
    /// The ticket was already used with a different fingerprint.
    Mismatch,
    /// The ticket's entry may have been evicted, so it is unknown whether the operation ran.
    Forgotten,
    /// The token's timestamp is too far ahead: by more than [`Config::skew_max_ms`], or by any amount while
    /// the table is full of such tokens. The timestamp determines eviction, so the token cannot be accepted.
    FromTheFuture,
    /// The operation is in flight and already has [`Config::waiters_max`] waiting duplicates.
    TooManyWait,
    /// A capacity limit was reached: too many operations are in flight, the key table is full, or every
    /// session is busy. Not applied.
    TooManyInFlight,
    /// An earlier attempt was interrupted ([`Ledger::lose`]), so it is unknown whether the operation took
    /// effect.
    Uncertain,
    /// No session with this number was ever opened.
    NoSuchSession,
    /// The session expired or was evicted, so it is unknown whether its operations ran.
    SessionForgotten,
    /// The store has failed. No operation can begin until it is reopened and recovered.
    Stopped,
    /// The sequence number is 0, or more than [`Config::session_window`] above the last acknowledged one. Not
    /// applied.
    OutOfWindow,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refused::Mismatch => "this token belongs to another operation; nothing was done",
            Refused::Forgotten => {
                "this token is too old to be remembered: it may have been applied or not; not run"
            }
            Refused::FromTheFuture => "this token's time is in the future: not run; set the client's clock, or use Token::from_key for a key without a timestamp",
            Refused::TooManyWait => {
                "too many wait for this operation already: it is in flight; ask again later"
            }
            Refused::TooManyInFlight => "too many operations are in flight or remembered: not applied; ask again later",
            Refused::Uncertain => {
                "an earlier attempt was interrupted: it may or may not have been applied; not run again"
            }
            Refused::Stopped => "the store has failed: not run now; recover it first",
            Refused::NoSuchSession => "there was never such a session: not applied; open one",
            Refused::SessionForgotten => {
                "this session was forgotten: its operations may have been applied or not; not run"
            }
            Refused::OutOfWindow => {
                "this number is outside the session's window: not applied; acknowledge first"
            }
        })
    }
}

impl core::error::Error for Refused {}

/// The result of [`Ledger::open`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Opened {
    /// The new session's number.
    pub session: u64,
    /// The sessions evicted since the previous open, including any evicted for this one. Persist them in
    /// [`Record::Opened`].
    pub dropped: Vec<u64>,
}

/// A ledger's statistics since it was created. They are not persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Requests that began a new operation.
    pub new: u64,
    /// Requests answered with a stored answer.
    pub repeated: u64,
    /// Duplicates that were queued to wait for an operation in flight.
    pub waited: u64,
    /// Waiters that timed out in [`Ledger::give_up`].
    pub waited_in_vain: u64,
    /// Requests refused with [`Refused::Mismatch`].
    pub mismatched: u64,
    /// Requests refused with [`Refused::Forgotten`] or [`Refused::SessionForgotten`].
    pub forgotten: u64,
    /// Answers of free tickets evicted by age or count.
    pub dropped: u64,
    /// Sessions that expired or were evicted.
    pub sessions_dropped: u64,
}

/// An in-memory deduplication table for one service or partition: the state and answer of each ticket. `W` is
/// the caller's handle for a waiting request.
///
/// Times are Unix milliseconds, such as a log's timestamps; the ledger's time never decreases. It is
/// deterministic, so replicas that make the same calls hold the same ledger.
#[derive(Clone, Debug)]
pub struct Ledger<W> {
    config: Config,
    tokens: BTreeMap<Token, Slot<W>>,
    keys: Keys<W>,
    /// The eviction watermark: a token up to this one that is not in `tokens` may have been evicted.
    forgotten: Option<Token>,
    /// The number of entries in `tokens` that have ended.
    done: usize,
    in_flight: usize,
    sessions: BTreeMap<u64, Session<W>>,
    next_session: u64,
    /// The ids of the sessions evicted since a session was last opened. The next `open` returns them, so that
    /// its record can list them. Bounded by the number of sessions at the last `open`.
    dropped: Vec<u64>,
    now_ms: u64,
    counts: Counts,
}

/// The maximum number of sessions, so that one record can list them all.
const SESSIONS_MAX: usize = 1 << 20;

impl<W> Ledger<W> {
    /// Creates an empty ledger.
    ///
    /// # Panics
    /// If `answers_max`, `in_flight_max`, `sessions_max` or `session_window` is 0, or `sessions_max` exceeds
    /// 2^20.
    #[must_use]
    pub fn new(config: Config) -> Ledger<W> {
        let capacity = config.answers_max.min(config.in_flight_max).min(config.sessions_max);
        assert!(capacity > 0 && config.session_window > 0, "the ledger's capacity limits must be at least 1");
        assert!(config.sessions_max <= SESSIONS_MAX, "sessions_max must be at most 2^20");
        Ledger {
            config,
            tokens: BTreeMap::new(),
            keys: Keys::new(),
            forgotten: None,
            done: 0,
            in_flight: 0,
            sessions: BTreeMap::new(),
            next_session: 1,
            dropped: Vec::new(),
            now_ms: 0,
            counts: Counts::default(),
        }
    }

    /// Looks up a request's ticket and tells the caller whether to execute it, wait, or reply with a stored
    /// answer. `waiter` is kept only if the result is [`Begun::Waits`]. Also advances the ledger's time to
    /// `now_ms`, evicting expired answers. O(log n).
    ///
    /// # Errors
    /// [`Refused`] if the request must not be executed. The ticket's state is unchanged.
    pub fn begin(
        &mut self,
        ticket: Ticket,
        fingerprint: Fingerprint,
        waiter: W,
        now_ms: u64,
    ) -> Result<Begun, Refused> {
        self.advance(now_ms);
        let begun = match ticket {
            Ticket::Free(token) if token.is_key() => self.begin_key(token, fingerprint, waiter),
            Ticket::Free(token) => self.begin_free(token, fingerprint, waiter),
            Ticket::Sequenced { session, sequence } => {
                self.begin_sequenced(session, sequence, fingerprint, waiter)
            }
        };
        match &begun {
            Ok(Begun::New) => {
                self.in_flight += 1;
                self.counts.new += 1;
                assert!(self.in_flight <= self.config.in_flight_max, "operations in flight are bounded");
            }
            Ok(Begun::Done(_)) => self.counts.repeated += 1,
            Ok(Begun::Waits) => self.counts.waited += 1,
            Err(Refused::Mismatch) => self.counts.mismatched += 1,
            Err(Refused::Forgotten | Refused::SessionForgotten) => self.counts.forgotten += 1,
            Err(_) => {}
        }
        begun
    }

    fn begin_key(&mut self, token: Token, fingerprint: Fingerprint, waiter: W) -> Result<Begun, Refused> {
        if let Some(slot) = self.keys.slots.get_mut(&token) {
            let until_ms = self.now_ms.saturating_add(self.config.wait_max_ms);
            return slot.on_duplicate(fingerprint, waiter, until_ms, self.config.waiters_max);
        }
        self.check_in_flight_limit()?;
        if self.keys.slots.len() >= self.config.answers_max {
            return Err(Refused::TooManyInFlight);
        }
        self.keys.slots.insert(token, Slot::in_flight(fingerprint));
        Ok(Begun::New)
    }

    fn begin_free(&mut self, token: Token, fingerprint: Fingerprint, waiter: W) -> Result<Begun, Refused> {
        let until_ms = self.now_ms.saturating_add(self.config.wait_max_ms);
        if let Some(slot) = self.tokens.get_mut(&token) {
            let was_done = slot.has_ended();
            let begun = slot.on_duplicate(fingerprint, waiter, until_ms, self.config.waiters_max);
            // Only an injected bug restarts a finished operation.
            self.done -= usize::from(was_done && begun == Ok(Begun::New));
            return begun;
        }
        if self.is_forgotten(token) && !planted(Plant::ForgottenTakenForNew) {
            return Err(Refused::Forgotten);
        }
        let is_ahead = token.issued_ms() > self.now_ms;
        let is_far = token.issued_ms() > self.now_ms.saturating_add(self.config.skew_max_ms);
        if is_far || (is_ahead && self.is_full() && self.droppable().is_none()) {
            return Err(Refused::FromTheFuture);
        }
        self.check_in_flight_limit()?;
        self.tokens.insert(token, Slot::in_flight(fingerprint));
        Ok(Begun::New)
    }

    fn begin_sequenced(
        &mut self,
        session: u64,
        sequence: u64,
        fingerprint: Fingerprint,
        waiter: W,
    ) -> Result<Begun, Refused> {
        let until_ms = self.now_ms.saturating_add(self.config.wait_max_ms);
        let capacity = self.check_in_flight_limit();
        let now_ms = self.now_ms;
        let Some(known) = self.sessions.get_mut(&session) else {
            let opened = session > 0 && session < self.next_session;
            return Err(if opened { Refused::SessionForgotten } else { Refused::NoSuchSession });
        };
        if let Some(slot) = known.slots.get_mut(&sequence) {
            let begun = slot.on_duplicate(fingerprint, waiter, until_ms, self.config.waiters_max)?;
            known.used_ms = now_ms;
            return Ok(begun);
        }
        if sequence <= known.floor && sequence > 0 {
            return Err(Refused::Forgotten);
        }
        if sequence == 0 || sequence - known.floor > self.config.session_window {
            return Err(Refused::OutOfWindow);
        }
        capacity?;
        known.used_ms = now_ms;
        known.slots.insert(sequence, Slot::in_flight(fingerprint));
        Ok(Begun::New)
    }

    fn check_in_flight_limit(&self) -> Result<(), Refused> {
        if self.in_flight < self.config.in_flight_max { Ok(()) } else { Err(Refused::TooManyInFlight) }
    }

    fn is_forgotten(&self, token: Token) -> bool {
        let expired = token.issued_ms().saturating_add(self.config.retention_ms) < self.now_ms;
        expired || self.forgotten.is_some_and(|upto| token <= upto)
    }

    /// Stores the `answer` of an operation in flight, and returns its waiters, which get the same answer.
    /// Call this once the effect and the answer are durable.
    ///
    /// # Panics
    /// If the ticket is not in flight.
    pub fn end(&mut self, ticket: Ticket, answer: Answer) -> Vec<W> {
        self.finish(ticket, SlotState::Done(answer))
    }

    /// Marks an operation in flight as having an unknown outcome, for example because its task was cancelled.
    /// It stops counting as in flight, and its ticket gets [`Refused::Uncertain`] for as long as an answer
    /// would be kept, so it cannot run twice. Returns its waiters, which get the same error.
    ///
    /// Do not use this with [`super::Once`], whose store determines the outcome.
    ///
    /// # Panics
    /// If the ticket is not in flight.
    pub fn lose(&mut self, ticket: Ticket) -> Vec<W> {
        self.finish(ticket, SlotState::Lost)
    }

    fn finish(&mut self, ticket: Ticket, state: SlotState<W>) -> Vec<W> {
        let slot = self.slot_mut(ticket).expect("the ticket was begun");
        let waiters = slot.end(state);
        assert!(self.in_flight > 0, "a finished operation was in flight");
        self.in_flight -= 1;
        match ticket {
            Ticket::Free(token) if token.is_key() => self.keys.end(token, self.now_ms),
            Ticket::Free(_) => {
                self.done += 1;
                self.drop_old();
            }
            Ticket::Sequenced { .. } => {}
        }
        waiters
    }

    /// Removes an operation in flight that had no effect and never will, so that its ticket counts as new
    /// again. Returns its waiters, which should be told that it was not applied.
    ///
    /// # Panics
    /// If the ticket is not in flight.
    pub fn abandon(&mut self, ticket: Ticket) -> Vec<W> {
        let slot = match ticket {
            Ticket::Free(token) if token.is_key() => self.keys.slots.remove(&token),
            Ticket::Free(token) => self.tokens.remove(&token),
            Ticket::Sequenced { session, sequence } => {
                self.sessions.get_mut(&session).and_then(|session| session.slots.remove(&sequence))
            }
        };
        let Some(Slot { state: SlotState::InFlight { waiters }, .. }) = slot else {
            panic!("an abandoned ticket must be in flight");
        };
        assert!(self.in_flight > 0, "an abandoned operation was counted as in flight");
        self.in_flight -= 1;
        waiters.into_iter().map(|(waiter, _)| waiter).collect()
    }

    /// Removes and returns the waiters that have waited for [`Config::wait_max_ms`]; tell them that the
    /// operation is still in flight. Also evicts expired answers. Scans all tickets if any operation is in
    /// flight.
    pub fn give_up(&mut self, now_ms: u64) -> Vec<W> {
        self.advance(now_ms);
        let mut given_up = Vec::new();
        if self.in_flight > 0 {
            let sequenced = self.sessions.values_mut().flat_map(|session| session.slots.values_mut());
            for slot in self.tokens.values_mut().chain(self.keys.slots.values_mut()).chain(sequenced) {
                slot.give_up(now_ms, &mut given_up);
            }
        }
        self.counts.waited_in_vain += given_up.len() as u64;
        assert!(self.now_ms >= now_ms, "the ledger's time has advanced");
        given_up
    }

    /// Removes the waiters of `ticket` for which `is_gone` returns `true`, such as disconnected clients.
    /// O(waiters).
    pub fn forget_waiters(&mut self, ticket: Ticket, is_gone: impl FnMut(&W) -> bool) {
        if let Some(slot) = self.slot_mut(ticket) {
            slot.forget_waiters(is_gone);
        }
    }

    /// Advances the ledger's time, if `now_ms` is later, and evicts expired answers.
    fn advance(&mut self, now_ms: u64) {
        if now_ms > self.now_ms {
            self.now_ms = now_ms;
            self.drop_old();
        }
    }

    fn drop_old(&mut self) {
        self.counts.dropped += self.keys.expire(self.now_ms.saturating_sub(self.config.retention_ms));
        while let Some(token) = self.droppable() {
            let expired = token.issued_ms().saturating_add(self.config.retention_ms) < self.now_ms;
            if !expired && self.done <= self.config.answers_max {
                break;
            }
            self.tokens.remove(&token);
            self.done -= 1;
            self.counts.dropped += 1;
            self.forgotten = self.forgotten.max(Some(token));
        }
        let is_bounded = self.done <= self.config.answers_max || self.droppable().is_none();
        assert!(is_bounded, "answers are bounded, except for tokens from the future");
        assert!(self.done <= self.tokens.len(), "each answer has its token");
    }

    fn is_full(&self) -> bool {
        self.done >= self.config.answers_max
    }

    /// Returns the oldest ended token, unless its timestamp is in the future. Evicting such a token would
    /// move the watermark ahead of the clock and refuse every client whose clock is correct.
    fn droppable(&self) -> Option<Token> {
        if self.done == 0 {
            return None;
        }
        // Skip tokens in flight, which are few and never evicted.
        let (token, _) =
            self.tokens.iter().find(|(_, slot)| slot.has_ended()).expect("an ended token exists");
        (token.issued_ms() <= self.now_ms).then_some(*token)
    }

    fn slot_mut(&mut self, ticket: Ticket) -> Option<&mut Slot<W>> {
        match ticket {
            Ticket::Free(token) if token.is_key() => self.keys.slots.get_mut(&token),
            Ticket::Free(token) => self.tokens.get_mut(&token),
            Ticket::Sequenced { session, sequence } => {
                self.sessions.get_mut(&session)?.slots.get_mut(&sequence)
            }
        }
    }

    /// Opens a session, which its client may use once [`Record::Opened`] is durable. At the limit, evicts the
    /// least recently used session that has nothing in flight. O(log sessions), or O(sessions) with an
    /// eviction.
    ///
    /// # Errors
    /// [`Refused::TooManyInFlight`] if the limit is reached and every session has an operation in flight.
    pub fn open(&mut self, now_ms: u64) -> Result<Opened, Refused> {
        self.advance(now_ms);
        if self.sessions.len() >= self.config.sessions_max {
            self.drop_session()?;
        }
        let session = self.next_session;
        self.next_session += 1;
        let before = self.sessions.insert(session, Session::new(0, self.now_ms));
        assert!(before.is_none(), "session numbers are never reused");
        assert!(self.sessions.len() <= self.config.sessions_max, "sessions are bounded");
        Ok(Opened { session, dropped: core::mem::take(&mut self.dropped) })
    }

    fn drop_session(&mut self) -> Result<(), Refused> {
        let idle = self.sessions.iter().filter(|(_, session)| !session.has_in_flight());
        let oldest = idle.min_by_key(|(_, session)| session.used_ms).map(|(number, _)| *number);
        let number = oldest.ok_or(Refused::TooManyInFlight)?;
        let dropped = self.sessions.remove(&number);
        assert!(
            dropped.is_some_and(|session| !session.has_in_flight()),
            "a session with an operation in flight is not evicted"
        );
        self.note_dropped(number);
        Ok(())
    }

    fn note_dropped(&mut self, session: u64) {
        assert!(!self.sessions.contains_key(&session), "an evicted session was removed");
        self.dropped.push(session);
        assert!(self.dropped.len() <= SESSIONS_MAX, "evicted sessions are bounded");
        self.counts.sessions_dropped += 1;
    }

    /// Evicts sessions that have nothing in flight and were unused for longer than the retention period. Call
    /// this periodically. O(sessions).
    pub fn drop_idle_sessions(&mut self, now_ms: u64) {
        self.advance(now_ms);
        let (now_ms, retention_ms) = (self.now_ms, self.config.retention_ms);
        let is_idle = |session: &mut Session<W>| {
            session.used_ms.saturating_add(retention_ms) < now_ms && !session.has_in_flight()
        };
        let idle: Vec<u64> =
            self.sessions.extract_if(.., |_, session| is_idle(session)).map(|(number, _)| number).collect();
        idle.into_iter().for_each(|session| self.note_dropped(session));
    }

    /// Records that the client has received the answers of `session` up to and including sequence number
    /// `through`, and frees them. The acknowledgement stops short of the first operation in flight, and
    /// advances by at most one window.
    ///
    /// # Errors
    /// [`Refused::NoSuchSession`] or [`Refused::SessionForgotten`].
    pub fn acknowledge(&mut self, session: u64, through: u64) -> Result<(), Refused> {
        let opened = session > 0 && session < self.next_session;
        let refused = if opened { Refused::SessionForgotten } else { Refused::NoSuchSession };
        let window = self.config.session_window;
        let known = self.sessions.get_mut(&session).ok_or(refused)?;
        // The client cannot have answers beyond the window.
        let floor = known.floor;
        known.acknowledge(through.min(known.floor + window));
        assert!((floor..=floor + window).contains(&known.floor), "the floor rises by at most one window");
        Ok(())
    }

    /// Applies a stored record during recovery. Call [`Ledger::recovered`] after the last one.
    ///
    /// # Panics
    /// If an operation is in flight.
    pub fn replay(&mut self, record: &Record) {
        assert!(self.in_flight == 0, "recovery precedes new operations");
        match record {
            Record::Effect { ended: Some(ended), .. } => self.replay_ended(ended),
            Record::Effect { ended: None, .. } => {}
            Record::Opened { session, at_ms, dropped } => {
                self.advance(*at_ms);
                dropped.iter().for_each(|session| drop(self.sessions.remove(session)));
                self.replay_session(*session, Session::new(0, *at_ms));
            }
            Record::Base(Base { forgotten, next_session, now_ms, .. }) => {
                self.forgotten = self.forgotten.max(*forgotten);
                self.next_session = self.next_session.max(*next_session);
                self.advance(*now_ms);
            }
            Record::Session { session, floor, used_ms } => {
                self.replay_session(*session, Session::new(*floor, *used_ms));
            }
        }
    }

    fn replay_session(&mut self, number: u64, session: Session<W>) {
        self.next_session = self.next_session.max(number.saturating_add(1));
        self.sessions.insert(number, session);
    }

    /// Completes recovery. If `sessions_max` was lowered since the records were written, evicts the least
    /// recently used sessions, at O(sessions) each; other evictions are already in the records.
    ///
    /// # Panics
    /// If an operation is in flight.
    pub fn recovered(&mut self) {
        assert!(self.in_flight == 0, "recovery precedes new operations");
        while self.sessions.len() > self.config.sessions_max {
            self.drop_session().expect("nothing is in flight");
        }
        self.assert_invariants();
    }

    fn replay_ended(&mut self, ended: &Ended) {
        let slot = Slot { fingerprint: ended.fingerprint, state: SlotState::Done(ended.answer.clone()) };
        self.advance(ended.at_ms);
        match ended.ticket {
            Ticket::Free(token) if token.is_key() => {
                self.keys.slots.insert(token, slot);
                self.keys.end(token, ended.at_ms);
            }
            Ticket::Free(token) => {
                self.done += usize::from(self.tokens.insert(token, slot).is_none());
                self.drop_old();
            }
            Ticket::Sequenced { session, sequence } => {
                // A session that was evicted before the crash is not restored.
                if let Some(session) = self.sessions.get_mut(&session)
                    && sequence > session.floor
                {
                    session.used_ms = session.used_ms.max(ended.at_ms);
                    session.slots.insert(sequence, slot);
                    // Acknowledgements are not logged; the window is what bounds a session.
                    let through = sequence.saturating_sub(self.config.session_window);
                    session.acknowledge(through);
                }
            }
        }
    }

    /// Returns the records of a compacted log: a [`Record::Base`] with the caller's `state`, then all
    /// sessions, then all stored answers. Operations in flight or of unknown outcome are omitted.
    pub fn records(&self, state: Vec<u8>) -> impl Iterator<Item = Record> {
        let (forgotten, next_session, now_ms) = (self.forgotten, self.next_session, self.now_ms);
        let base = Record::Base(Base { forgotten, next_session, now_ms, state });
        let sessions = self.sessions.iter().map(|(number, session)| Record::Session {
            session: *number,
            floor: session.floor,
            used_ms: session.used_ms,
        });
        let free = self.tokens.iter().map(move |(token, slot)| (Ticket::Free(*token), slot, now_ms));
        let sequenced = self.sessions.iter().flat_map(|(number, session)| {
            let (session_number, used_ms) = (*number, session.used_ms);
            session.slots.iter().map(move |(sequence, slot)| {
                (Ticket::Sequenced { session: session_number, sequence: *sequence }, slot, used_ms)
            })
        });
        let keys = self.keys.ended().map(|(token, slot, at_ms)| (Ticket::Free(token), slot, at_ms));
        let ended = free.chain(keys).chain(sequenced).filter_map(|(ticket, slot, at_ms)| match &slot.state {
            SlotState::InFlight { .. } | SlotState::Lost => None,
            SlotState::Done(answer) => {
                let (fingerprint, answer) = (slot.fingerprint, answer.clone());
                Some(Record::Effect {
                    ended: Some(Ended { ticket, fingerprint, answer, at_ms }),
                    effect: Vec::new(),
                })
            }
        });
        core::iter::once(base).chain(sessions).chain(ended)
    }

    /// Returns the fingerprint with which `ticket` began, or `None` if the ledger has no entry for it.
    #[must_use]
    pub fn fingerprint(&self, ticket: Ticket) -> Option<Fingerprint> {
        match ticket {
            Ticket::Free(token) if token.is_key() => self.keys.slots.get(&token).map(|slot| slot.fingerprint),
            Ticket::Free(token) => self.tokens.get(&token).map(|slot| slot.fingerprint),
            Ticket::Sequenced { session, sequence } => {
                self.sessions.get(&session)?.slots.get(&sequence).map(|slot| slot.fingerprint)
            }
        }
    }

    /// Returns the latest time that the ledger has seen, in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the number of ended free tickets that are retained, both tokens and keys. Sessions' answers
    /// are not counted.
    #[must_use]
    pub fn answers(&self) -> usize {
        self.done + self.keys.ended().len()
    }

    /// Returns the number of operations that have begun and not ended.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the statistics since this ledger was created.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Checks the ledger's counters and limits. O(tickets).
    ///
    /// # Panics
    /// If an invariant is violated, which indicates a bug.
    pub fn assert_invariants(&self) {
        let done = self.tokens.values().filter(|slot| slot.has_ended()).count();
        assert!(done == self.done, "answers are counted");
        assert!(self.tokens.len() <= done + self.in_flight, "a token is done or in flight");
        assert!(done <= self.config.answers_max || self.droppable().is_none(), "answers are bounded");
        let sequenced = self.sessions.values().flat_map(|session| session.slots.values());
        let in_flight = self
            .tokens
            .values()
            .chain(self.keys.slots.values())
            .chain(sequenced)
            .filter(|slot| !slot.has_ended())
            .count();
        assert!(in_flight == self.in_flight, "the count of operations in flight is exact");
        assert!(in_flight <= self.config.in_flight_max, "operations in flight are bounded");
        assert!(self.sessions.len() <= self.config.sessions_max, "sessions are bounded");
        for (number, session) in &self.sessions {
            assert!(*number < self.next_session, "a session was opened");
            let last = session.slots.keys().next_back().copied().unwrap_or(0);
            assert!(last.saturating_sub(session.floor) <= self.config.session_window, "windows are bounded");
        }
    }
}
