//! What a query takes from its node's [account](keypact_data::internal::account), and the means to end a query early.
//!
//! Nobody can estimate a query's memory from its text. So each step has an [`Account`], which it charges as it grows, and all steps of one
//! attempt at a node share a [`QueryMemory`]. If others hold what that lacks, all those steps fail with [`CONTENDED`], and the caller
//! runs them again later. That depends on other threads, so nothing replicated may depend on it.

use core::cell::Cell;
use core::sync::atomic::Ordering::Relaxed;
use core::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, PoisonError};

use keypact_data::internal::account::{Purpose, Reservation, Shortage};
use keypact_resp::ErrorReply;

use crate::words::Fallible;

const OUT_OF_MEMORY: ErrorReply = ErrorReply::fixed(
    "OOM",
    "the node's memory for queries is too small for this one; ask for fewer results or fields, or raise 'maxmemory'",
);
/// Others hold the memory, so the query must run again. Only a node of an earlier release passes this on to its client.
pub const CONTENDED: ErrorReply =
    ErrorReply::fixed("OOM", "other requests hold the node's memory; try again");
/// The reply to a query whose `TIMEOUT` has passed, as in Redis. Nobody reads the reply of one that is cancelled for another reason.
pub const TIMED_OUT: ErrorReply = ErrorReply::fixed("Timeout", "limit was reached");
/// An account covers at most this much more than it is charged with when it grows, and twice as much when it shrinks.
const STEP_BYTES: usize = 64 << 10;

#[expect(clippy::disallowed_types, reason = "the parts of a query run on several workers")]
type Lock<T> = std::sync::Mutex<T>;

#[derive(Debug)]
struct Charges {
    /// The sum over the accounts.
    bytes: usize,
    /// What the attempt was given before it began. The reservation does not fall below it.
    granted_bytes: usize,
    is_refused: bool,
}

/// The memory of one attempt of a query at one node.
#[derive(Debug)]
pub struct QueryMemory {
    reservation: Reservation,
    may_grow: bool,
    charges: Lock<Charges>,
    /// Once it is contended, what the next attempt needs at least. It is 0 until then.
    needed_bytes: AtomicUsize,
    working_steps: AtomicUsize,
}

impl QueryMemory {
    /// Unless `may_grow` is set, a query that is not small must do with what is reserved already.
    pub fn new(reservation: Reservation, may_grow: bool) -> Arc<QueryMemory> {
        let charges = Charges { bytes: 0, granted_bytes: reservation.bytes(), is_refused: false };
        Arc::new(QueryMemory {
            reservation,
            may_grow,
            charges: charges.into(),
            needed_bytes: 0.into(),
            working_steps: 0.into(),
        })
    }

    /// Opens an empty account.
    pub fn account(self: &Arc<Self>) -> Account {
        Account::backed_by(Backing::Shared { memory: Arc::clone(self), is_cancelled: Arc::default() })
    }

    /// What it holds of the node's account.
    pub fn bytes(&self) -> usize {
        self.reservation.bytes()
    }

    /// If it is contended, what the next attempt needs at least.
    pub fn needed_bytes(&self) -> Option<usize> {
        Some(self.needed_bytes.load(Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Whether a thread is running one of its steps.
    pub fn is_working(&self) -> bool {
        self.working_steps.load(Relaxed) > 0
    }

    /// Ends all its steps, because the next attempt needs so much. Returns the error that they get.
    pub fn contend(&self, needed_bytes: usize) -> ErrorReply {
        self.needed_bytes.fetch_max(needed_bytes.max(1), Relaxed);
        CONTENDED
    }

    /// Returns the part of the grant that no account uses.
    pub fn release_grant(&self) {
        let mut charges = self.charges.lock().unwrap_or_else(PoisonError::into_inner);
        charges.granted_bytes = 0;
        self.reservation.set(charges.bytes);
    }

    /// Replaces the share of one account. A failure leaves it as it was.
    fn resize(&self, old_bytes: usize, new_bytes: usize) -> Fallible<()> {
        let mut charges = self.charges.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = (charges.bytes - old_bytes).saturating_add(new_bytes);
        let node = self.reservation.account();
        // What the accounts cover in advance must not make a small query wait.
        let is_small = bytes <= node.small_bytes().saturating_add(node.small_bytes() / 4);
        let outcome = if is_small || bytes <= self.reservation.bytes() {
            self.reservation.set(bytes.max(charges.granted_bytes));
            Ok(())
        } else if self.may_grow || bytes > node.request_bytes_max() {
            self.reservation.grow_to(bytes)
        } else {
            Err(Shortage::Contended { needed_bytes: bytes })
        };
        match outcome {
            Ok(()) => charges.bytes = bytes,
            Err(Shortage::Contended { needed_bytes }) => return Err(self.contend(needed_bytes)),
            Err(Shortage::TooLarge) => return Err(self.refuse(&mut charges)),
        }
        Ok(())
    }

    fn refuse(&self, charges: &mut Charges) -> ErrorReply {
        if !charges.is_refused {
            self.reservation.account().count_refusal();
        }
        charges.is_refused = true;
        OUT_OF_MEMORY
    }

    /// Whether queries hold more than they can have reserved. The old documents that clones of indexes keep cannot be refused.
    fn is_overdrawn(&self) -> bool {
        let node = self.reservation.account();
        let limit = node.capacity_bytes().max(node.request_bytes_max());
        node.used_bytes_for(Purpose::Queries) > limit.saturating_add(limit / 16)
    }

    /// Ends a query that may be keeping such documents. Each attempt asks for more, so that the last one runs alone.
    #[cold]
    fn give_way(&self) -> ErrorReply {
        let mut charges = self.charges.lock().unwrap_or_else(PoisonError::into_inner);
        let node = self.reservation.account();
        if charges.granted_bytes >= node.request_bytes_max() {
            return self.refuse(&mut charges);
        }
        self.contend(self.bytes().max(node.small_bytes()))
    }
}

#[derive(Clone, Debug)]
enum Backing {
    /// A limit of its own, on which all replicas and releases agree.
    Private {
        limit_bytes: usize,
    },
    Shared {
        memory: Arc<QueryMemory>,
        is_cancelled: Arc<AtomicBool>,
    },
}

/// The memory that one step of a query holds. Code with temporary values notes [`Account::bytes`] before them, and sets it afterwards.
#[derive(Debug)]
pub struct Account {
    bytes: Cell<usize>,
    /// It is a little ahead of `bytes`, so that most charges write nothing that threads share.
    covered_bytes: Cell<usize>,
    /// Whether the step reads a clone of an index.
    keeps_documents: Cell<bool>,
    backing: Backing,
}

impl Account {
    fn backed_by(backing: Backing) -> Account {
        Account { bytes: 0.into(), covered_bytes: 0.into(), keeps_documents: false.into(), backing }
    }

    /// An account that no other thread affects.
    pub fn private(limit_bytes: usize) -> Account {
        Account::backed_by(Backing::Private { limit_bytes })
    }

    /// What it is a part of, unless it is private.
    pub fn memory(&self) -> Option<&Arc<QueryMemory>> {
        if let Backing::Shared { memory, .. } = &self.backing { Some(memory) } else { None }
    }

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
        let covered_bytes = self.covered_bytes.get();
        if bytes > covered_bytes || covered_bytes - bytes > 2 * STEP_BYTES {
            self.cover(bytes.saturating_add((bytes / 4).min(STEP_BYTES)))?;
        }
        self.bytes.set(bytes);
        Ok(())
    }

    fn cover(&self, bytes: usize) -> Fallible<()> {
        match &self.backing {
            Backing::Shared { memory, .. } => memory.resize(self.covered_bytes.get(), bytes)?,
            Backing::Private { limit_bytes } => {
                // Earlier releases draw the line here, and it decides which documents an index has.
                let margin_bytes = if bytes > 1 << 20 { limit_bytes / 8 } else { 0 };
                if bytes > self.covered_bytes.get() && bytes > limit_bytes - margin_bytes {
                    return Err(OUT_OF_MEMORY);
                }
            }
        }
        self.covered_bytes.set(bytes);
        Ok(())
    }

    /// Fails if the query must end.
    #[inline]
    pub(crate) fn check(&self) -> Fallible<()> {
        let Backing::Shared { memory, is_cancelled } = &self.backing else { return Ok(()) };
        if memory.needed_bytes().is_some() {
            Err(CONTENDED)
        } else if is_cancelled.load(Relaxed) {
            Err(TIMED_OUT)
        } else if self.keeps_documents.get() && memory.is_overdrawn() {
            Err(memory.give_way())
        } else {
            Ok(())
        }
    }

    /// Notes that the step reads a clone of an index, which keeps the documents that are replaced meanwhile.
    pub(crate) fn keep_documents(&self) {
        self.keeps_documents.set(true);
    }

    /// Returns a guard during whose lifetime the query [is working](QueryMemory::is_working).
    pub(crate) fn working(&self) -> Working {
        let memory = self.memory().cloned();
        if let Some(memory) = &memory {
            memory.working_steps.fetch_add(1, Relaxed);
        }
        Working(memory)
    }

    /// Opens an empty account that is cancelled together with this one.
    pub fn sibling(&self) -> Account {
        Account::backed_by(self.backing.clone())
    }

    /// Returns a guard that cancels the account when it is dropped.
    pub fn cancel_guard(&self) -> CancelGuard {
        match &self.backing {
            Backing::Shared { is_cancelled, .. } => CancelGuard(Arc::clone(is_cancelled)),
            Backing::Private { .. } => CancelGuard(Arc::default()),
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        if self.covered_bytes.get() > 0 {
            self.cover(0).expect("an account can always shrink");
        }
    }
}

pub(crate) struct Working(Option<Arc<QueryMemory>>);

impl Drop for Working {
    fn drop(&mut self) {
        if let Some(memory) = &self.0 {
            memory.working_steps.fetch_sub(1, Relaxed);
        }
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
