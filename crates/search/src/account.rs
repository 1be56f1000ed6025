//! The memory that a node's queries share, and the means to end a query early.
//!
//! Nobody can estimate a query's memory from its text. So each job has an [`Account`], which it charges as it grows, and which fails once
//! the share is spent or the query is cancelled. That depends on other threads, so nothing replicated may depend on it.

use core::cell::{Cell, RefCell};
use core::sync::atomic::Ordering::Relaxed;
use core::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::Arc;

use keypact_resp::ErrorReply;

use crate::words::Fallible;

const OUT_OF_MEMORY: ErrorReply = ErrorReply::fixed(
    "OOM",
    "the node's memory for queries is spent; ask for fewer results or fields, or raise 'maxmemory'",
);
/// The reply to a query whose `TIMEOUT` has passed, as in Redis. Nobody reads the reply of one that is cancelled for another reason.
pub const TIMED_OUT: ErrorReply = ErrorReply::fixed("Timeout", "limit was reached");
/// A larger account leaves the last eighth of the share to the small ones.
const SMALL_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct Share {
    used_bytes: AtomicUsize,
    limit_bytes: AtomicUsize,
}

/// The queries' share of a node's memory. Clones refer to the same share, and the default has no limit.
#[derive(Clone, Debug)]
pub struct QueryMemory(Arc<Share>);

impl Default for QueryMemory {
    fn default() -> QueryMemory {
        QueryMemory(Arc::new(Share { used_bytes: 0.into(), limit_bytes: usize::MAX.into() }))
    }
}

impl QueryMemory {
    /// The limit applies to running queries too.
    pub fn set_limit(&self, bytes: usize) {
        self.0.limit_bytes.store(bytes, Relaxed);
    }

    /// What all queries hold.
    pub fn used_bytes(&self) -> usize {
        self.0.used_bytes.load(Relaxed)
    }

    /// Opens an empty account.
    pub fn account(&self) -> Account {
        Account { bytes: 0.into(), reservation: self.occupy(0).into(), is_cancelled: Arc::default() }
    }

    /// Counts memory that cannot be refused. If it exceeds the limit, queries fail until enough of it is free.
    pub(crate) fn occupy(&self, bytes: usize) -> Reservation {
        self.0.used_bytes.fetch_add(bytes, Relaxed);
        Reservation { memory: self.clone(), bytes }
    }
}

/// A part of the share, which is returned when this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    memory: QueryMemory,
    bytes: usize,
}

impl Reservation {
    fn resize(&mut self, bytes: usize) -> Fallible<()> {
        let share = &*self.memory.0;
        let limit = share.limit_bytes.load(Relaxed);
        let limit = if bytes > SMALL_BYTES { limit - limit / 8 } else { limit };
        let resized = |used: usize| {
            (used - self.bytes).checked_add(bytes).filter(|total| bytes <= self.bytes || *total <= limit)
        };
        share.used_bytes.fetch_update(Relaxed, Relaxed, resized).map_err(|_| OUT_OF_MEMORY)?;
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.0.used_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

/// The memory that one step of a query holds. Code with temporary values notes [`Account::bytes`] before them, and sets it afterwards.
#[derive(Debug)]
pub struct Account {
    bytes: Cell<usize>,
    /// It is a little ahead of `bytes`, so that most charges write nothing that threads share.
    reservation: RefCell<Reservation>,
    is_cancelled: Arc<AtomicBool>,
}

impl Account {
    /// What it is charged with.
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Charges more. A failure changes nothing.
    #[inline]
    pub fn add(&self, bytes: usize) -> Fallible<()> {
        self.set(self.bytes().saturating_add(bytes))
    }

    /// Replaces the charge. A failure changes nothing.
    #[inline]
    pub(crate) fn set(&self, bytes: usize) -> Fallible<()> {
        self.check()?;
        let mut reservation = self.reservation.borrow_mut();
        if bytes > reservation.bytes || reservation.bytes - bytes > SMALL_BYTES / 8 {
            reservation.resize(bytes.saturating_add((bytes / 4).min(SMALL_BYTES / 16)))?;
        }
        self.bytes.set(bytes);
        Ok(())
    }

    /// Fails if the query must end.
    #[inline]
    pub(crate) fn check(&self) -> Fallible<()> {
        let memory = &self.reservation.borrow().memory;
        if self.is_cancelled.load(Relaxed) {
            Err(TIMED_OUT)
        } else if memory.used_bytes() > memory.0.limit_bytes.load(Relaxed) {
            Err(OUT_OF_MEMORY)
        } else {
            Ok(())
        }
    }

    /// Takes memory from the share for something that outlives the query.
    pub(crate) fn reserve(&self, bytes: usize) -> Fallible<Reservation> {
        let mut reservation = self.reservation.borrow().memory.occupy(0);
        reservation.resize(bytes).map(|()| reservation)
    }

    /// Opens an empty account that is cancelled together with this one.
    pub fn sibling(&self) -> Account {
        let reservation = self.reservation.borrow().memory.occupy(0).into();
        Account { bytes: 0.into(), reservation, is_cancelled: Arc::clone(&self.is_cancelled) }
    }

    /// Returns a guard that cancels the account when it is dropped.
    pub fn cancel_guard(&self) -> CancelGuard {
        CancelGuard(Arc::clone(&self.is_cancelled))
    }
}

/// The command that waits for a query holds this. Once it is dropped, the query's work ends at its next charge.
#[derive(Debug)]
pub struct CancelGuard(Arc<AtomicBool>);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
