//! A ledger backed by a durable store.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::fmt;

use super::ledger::{Begun, Config, Ledger, Opened, Refused};
use super::record::{Answer, Base, Ended, Record};
use super::store::Store;
use super::ticket::{Fingerprint, Ticket};
use crate::plant::{Plant, planted};

/// Durable at-most-once execution: a [`Ledger`] whose answers are logged to a [`Store`] together with their
/// effects. `W` is the caller's handle for a waiting request.
///
/// An *effect* is the caller's encoding of a state change. The caller applies it once it is durable, and
/// again during recovery.
///
/// ```text
/// begin ─▶ New ─▶ (compute) ─▶ append(answer, effect) ─▶ sync ─▶ apply, then reply to caller and waiters
///      └─▶ Done(answer), Waits, Refused
/// ```
#[derive(Debug)]
pub struct Once<S, W> {
    ledger: Ledger<W>,
    store: S,
    /// The operations appended but not yet durable, in order of position.
    pending: VecDeque<(u64, Option<Ticket>, Answer)>,
    /// Set after a store failure, from which point nothing is begun or appended.
    stopped: bool,
}

/// An operation whose effect and answer are durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finished<W> {
    /// The operation's ticket, if it had one.
    pub ticket: Option<Ticket>,
    /// The answer to send to the client.
    pub answer: Answer,
    /// The waiting duplicates, which get the same answer.
    pub waiters: Vec<W>,
}

/// State that [`Once::recover`] passes to the caller, to be applied in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replayed<'a> {
    /// The caller's snapshot from the last [`Once::compact`].
    State(&'a [u8]),
    /// A non-empty effect that was logged after that snapshot, or since the start if there is none.
    Effect(&'a [u8]),
}

/// An error from a [`Once`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OnceError<E> {
    /// The store failed, and the data may or may not be stored. The `Once` has stopped; reopen the store and
    /// recover.
    Store(E),
    /// The store rejected the data, for example as too large, and is unchanged. A ticket stays in flight:
    /// append a smaller record or abandon it.
    Rejected(E),
    /// The store failed earlier. Nothing was done.
    Stopped,
    /// The ledger refused the request. Nothing was done.
    Refused(Refused),
}

impl<E: fmt::Display> fmt::Display for OnceError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OnceError::Store(error) => write!(f, "the data may or may not be stored: {error}"),
            OnceError::Rejected(error) => write!(f, "not stored, and nothing has changed: {error}"),
            OnceError::Stopped => f.write_str("nothing was done: the store failed earlier"),
            OnceError::Refused(refused) => refused.fmt(f),
        }
    }
}

impl<E: fmt::Debug + fmt::Display> core::error::Error for OnceError<E> {}

impl<S: Store, W> Once<S, W> {
    /// Builds a `Once` from `store` and the `records` it contains, passing the snapshot and each effect to
    /// `apply` in log order. For a new store, pass no records.
    ///
    /// # Panics
    /// If `config` is invalid, as in [`Ledger::new`].
    pub fn recover(
        config: Config,
        store: S,
        records: impl IntoIterator<Item = Record>,
        mut apply: impl FnMut(Replayed<'_>),
    ) -> Once<S, W> {
        let mut ledger = Ledger::new(config);
        for record in records {
            ledger.replay(&record);
            match &record {
                Record::Effect { effect, .. } if !effect.is_empty() => apply(Replayed::Effect(effect)),
                Record::Base(Base { state, .. }) => apply(Replayed::State(state)),
                Record::Effect { .. } | Record::Opened { .. } | Record::Session { .. } => {}
            }
        }
        ledger.recovered();
        Once { ledger, store, pending: VecDeque::new(), stopped: false }
    }

    /// Tells the caller whether to execute a request, wait, or reply with a stored answer; see
    /// [`Ledger::begin`].
    ///
    /// # Errors
    /// [`Refused`]. After a store failure always [`Refused::Stopped`], because a new result could not be
    /// stored and the ledger may be ahead of the store.
    pub fn begin(
        &mut self,
        ticket: Ticket,
        fingerprint: Fingerprint,
        waiter: W,
        now_ms: u64,
    ) -> Result<Begun, Refused> {
        if self.stopped {
            return Err(Refused::Stopped);
        }
        self.ledger.begin(ticket, fingerprint, waiter, now_ms)
    }

    /// Appends an operation's `effect` and `answer` as one record, and returns the record's position.
    /// `ticket` is `None` for an operation without deduplication. Do not reply before [`Once::sync`] or
    /// [`Once::durable`] returns the operation.
    ///
    /// # Errors
    /// [`OnceError`] if the store rejects the record, fails, or failed earlier.
    ///
    /// # Panics
    /// If the ticket was not begun.
    pub fn append(
        &mut self,
        ticket: Option<Ticket>,
        answer: Answer,
        effect: Vec<u8>,
    ) -> Result<u64, OnceError<S::Error>> {
        let ended = ticket.map(|ticket| self.ended(ticket, answer.clone()));
        assert!(ended.is_some() == ticket.is_some(), "an answer is recorded exactly when there is a ticket");
        let ended = if planted(Plant::ResultAfterEffect) { None } else { ended };
        let position = self.store(&Record::Effect { ended, effect })?;
        let last = self.pending.back().map_or(0, |pending| pending.0);
        assert!(position > last, "positions grow");
        self.pending.push_back((position, ticket, answer));
        assert!(!self.stopped, "a failed store accepts no record");
        Ok(position)
    }

    fn ended(&self, ticket: Ticket, answer: Answer) -> Ended {
        let fingerprint = self.ledger.fingerprint(ticket).expect("an appended ticket was begun");
        Ended { ticket, fingerprint, answer, at_ms: self.ledger.now_ms() }
    }

    /// Classifies a store error, and stops unless the store is intact.
    fn failed(&mut self, error: S::Error) -> OnceError<S::Error> {
        if S::is_intact(&error) {
            return OnceError::Rejected(error);
        }
        self.stopped = true;
        OnceError::Store(error)
    }

    fn store(&mut self, record: &Record) -> Result<u64, OnceError<S::Error>> {
        if self.stopped {
            return Err(OnceError::Stopped);
        }
        self.store.append(record).map_err(|error| self.failed(error))
    }

    /// Reports that the store is durable through position `upto`, for stores that sync asynchronously. Ends
    /// the operations up to there and returns them in log order, for the caller to apply and answer.
    ///
    /// # Errors
    /// Never fails, except with an injected bug.
    pub fn durable(&mut self, upto: u64) -> Result<Vec<Finished<W>>, OnceError<S::Error>> {
        let mut finished = Vec::new();
        while self.pending.front().is_some_and(|pending| pending.0 <= upto) {
            let (_, ticket, answer) = self.pending.pop_front().expect("the queue is not empty");
            if planted(Plant::ResultAfterEffect)
                && let Some(ticket) = ticket
            {
                let ended = Some(self.ended(ticket, answer.clone()));
                self.store(&Record::Effect { ended, effect: Vec::new() })?;
            }
            let waiters = ticket.map_or_else(Vec::new, |ticket| self.ledger.end(ticket, answer.clone()));
            finished.push(Finished { ticket, answer, waiters });
        }
        assert!(
            self.pending.len() <= self.ledger.in_flight()
                || self.pending.iter().any(|pending| pending.1.is_none()),
            "a ticket is in flight until its end is durable"
        );
        assert!(
            self.pending.front().is_none_or(|pending| pending.0 > upto),
            "all durable operations have ended"
        );
        Ok(finished)
    }

    /// Syncs the store and returns the operations that became durable, as [`Once::durable`] does.
    ///
    /// # Errors
    /// [`OnceError`] if the store fails or failed earlier.
    pub fn sync(&mut self) -> Result<Vec<Finished<W>>, OnceError<S::Error>> {
        if self.stopped {
            return Err(OnceError::Stopped);
        }
        match self.store.sync() {
            Ok(upto) => self.durable(upto),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Calls [`Once::append`] and then [`Once::sync`]. Intended for stores that sync synchronously.
    ///
    /// # Errors
    /// [`OnceError`] from either step.
    pub fn commit(
        &mut self,
        ticket: Option<Ticket>,
        answer: Answer,
        effect: Vec<u8>,
    ) -> Result<Vec<Finished<W>>, OnceError<S::Error>> {
        self.append(ticket, answer, effect)?;
        self.sync()
    }

    /// Opens a session and logs it. Returns `(session, position)`. Give the session number to the client only
    /// once that position is durable.
    ///
    /// # Errors
    /// [`OnceError::Refused`] if no session can be evicted. Any store error stops the `Once`.
    pub fn open(&mut self, now_ms: u64) -> Result<(u64, u64), OnceError<S::Error>> {
        if self.stopped {
            return Err(OnceError::Stopped);
        }
        let Opened { session, dropped } = self.ledger.open(now_ms).map_err(OnceError::Refused)?;
        let stored = self.store(&Record::Opened { session, at_ms: self.ledger.now_ms(), dropped });
        // On failure the ledger has a session, and possibly evictions, that the log lacks.
        self.stopped |= stored.is_err();
        let position = stored?;
        Ok((session, position))
    }

    /// Atomically replaces the log with the caller's snapshot `state` and the ledger's sessions and answers.
    ///
    /// # Errors
    /// [`OnceError`]. After [`OnceError::Rejected`], such as for a state above `RECORD_BYTES_MAX` in a
    /// `FileStore`, the old log remains in use and keeps growing.
    ///
    /// # Panics
    /// If an appended operation is not yet durable, since `state` cannot include its effect.
    pub fn compact(&mut self, state: Vec<u8>) -> Result<(), OnceError<S::Error>> {
        assert!(self.pending.is_empty(), "all appended operations must be durable before compaction");
        if self.stopped {
            return Err(OnceError::Stopped);
        }
        let records: Vec<Record> = self.ledger.records(state).collect();
        assert!(matches!(records.first(), Some(Record::Base(_))), "a log begins with its base");
        self.store.replace(&mut records.into_iter()).map_err(|error| self.failed(error))
    }

    /// Returns the ledger.
    #[must_use]
    pub fn ledger(&self) -> &Ledger<W> {
        &self.ledger
    }

    /// Returns the ledger mutably, to abandon operations, time out waiters, or acknowledge answers.
    pub fn ledger_mut(&mut self) -> &mut Ledger<W> {
        &mut self.ledger
    }

    /// Returns the store.
    #[must_use]
    pub fn store_ref(&self) -> &S {
        &self.store
    }

    /// Returns the store mutably, for a driver that performs its I/O.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }
}
