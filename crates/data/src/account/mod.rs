//! The one account from which a node's requests take their memory.
//!
//! Each user of memory holds a [`Reservation`], which is returned when it is dropped. A job begins with what it is known to need, and
//! its [meter] grows the reservation as it works. If that fails, the job changes nothing and reports a [`Shortage`].
//!
//! Invariant: no job waits for memory while holding some. What is held between jobs delays a waiter only for a limited time.
//!
//! Invariant: a shortage depends on other threads, so it never decides the result of a logged entry.

pub mod meter;

use core::sync::atomic::AtomicUsize;
use core::sync::atomic::Ordering::Relaxed;
use std::sync::Arc;

/// The most that a request may take without a reservation.
const SMALL_BYTES_MAX: usize = 256 << 10;

/// What a reservation is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Purpose {
    /// A read, with its values from disk and its reply.
    Reads,
    /// The evaluation of a script, a transaction or a large write at the leader.
    Evaluations,
    /// Committed entries that are being applied.
    Entries,
    /// Values that are read from disk before their commands run.
    Loads,
    /// Queries of search indexes, and the replaced documents that they keep.
    Queries,
    /// Replies that wait for a peer, or for those of other partitions.
    Replies,
    /// The values that transactions across partitions carry from one round to the next.
    Transactions,
    /// Values that are being written to spill files.
    Spills,
    /// Values that checkpoints, backups and scans read from spill files.
    ReadAhead,
}

impl Purpose {
    /// Every purpose, in the order of their numbers.
    pub const ALL: [Purpose; 9] = [
        Purpose::Reads,
        Purpose::Evaluations,
        Purpose::Entries,
        Purpose::Loads,
        Purpose::Queries,
        Purpose::Replies,
        Purpose::Transactions,
        Purpose::Spills,
        Purpose::ReadAhead,
    ];

    /// Its name in figures and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Purpose::Reads => "reads",
            Purpose::Evaluations => "evaluations",
            Purpose::Entries => "entries",
            Purpose::Loads => "loads",
            Purpose::Queries => "queries",
            Purpose::Replies => "replies",
            Purpose::Transactions => "transactions",
            Purpose::Spills => "spills",
            Purpose::ReadAhead => "read_ahead",
        }
    }
}

/// Why a reservation cannot grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortage {
    /// The request would not fit even alone, so it is refused.
    TooLarge,
    /// Others hold the memory, so the request is undone and waits.
    Contended {
        /// The size that the reservation should have had.
        needed_bytes: usize,
    },
}

#[derive(Debug)]
struct Totals {
    used_bytes: AtomicUsize,
    used_bytes_by_purpose: [AtomicUsize; Purpose::ALL.len()],
    request_bytes_max: AtomicUsize,
    capacity_bytes: AtomicUsize,
    refusals: AtomicUsize,
}

/// A node's account. Clones refer to the same one, and the default has no limit.
#[derive(Clone, Debug)]
pub struct Account(Arc<Totals>);

impl Default for Account {
    fn default() -> Account {
        Account(Arc::new(Totals {
            used_bytes: 0.into(),
            used_bytes_by_purpose: Default::default(),
            request_bytes_max: usize::MAX.into(),
            capacity_bytes: usize::MAX.into(),
            refusals: 0.into(),
        }))
    }
}

impl Account {
    /// Sets what one request may take when it is alone, and what all may take together now. Running requests follow both.
    pub fn set_limits(&self, request_bytes_max: usize, capacity_bytes: usize) {
        self.0.request_bytes_max.store(request_bytes_max, Relaxed);
        self.0.capacity_bytes.store(capacity_bytes, Relaxed);
    }

    /// What one request may take when it is alone.
    pub fn request_bytes_max(&self) -> usize {
        self.0.request_bytes_max.load(Relaxed)
    }

    /// What all requests may take together now.
    pub fn capacity_bytes(&self) -> usize {
        self.0.capacity_bytes.load(Relaxed)
    }

    /// What a request may take without a reservation, so that small commands never wait for large ones.
    pub fn small_bytes(&self) -> usize {
        (self.request_bytes_max() / 64).min(SMALL_BYTES_MAX)
    }

    /// The sum of all reservations.
    pub fn used_bytes(&self) -> usize {
        self.0.used_bytes.load(Relaxed)
    }

    /// The sum of the reservations for one purpose.
    pub fn used_bytes_for(&self, purpose: Purpose) -> usize {
        self.0.used_bytes_by_purpose[purpose as usize].load(Relaxed)
    }

    /// The part of the capacity that nobody has reserved.
    pub fn free_bytes(&self) -> usize {
        self.capacity_bytes().saturating_sub(self.used_bytes())
    }

    /// Notes that a request was refused because it does not fit alone.
    pub fn count_refusal(&self) {
        self.0.refusals.fetch_add(1, Relaxed);
    }

    /// How many requests were refused.
    pub fn refusals(&self) -> u64 {
        self.0.refusals.load(Relaxed) as u64
    }

    /// Opens an empty reservation.
    pub fn open(&self, purpose: Purpose) -> Reservation {
        Reservation { account: self.clone(), purpose, bytes: 0.into() }
    }

    /// Counts memory that cannot be refused. Others wait while it exceeds the capacity.
    pub fn occupy(&self, purpose: Purpose, bytes: usize) -> Reservation {
        let reservation = self.open(purpose);
        reservation.set(bytes);
        reservation
    }
}

/// A part of the account, which is returned when this is dropped. One thread at a time changes it, and any may read its size.
#[derive(Debug)]
pub struct Reservation {
    account: Account,
    purpose: Purpose,
    bytes: AtomicUsize,
}

impl Reservation {
    /// The account that it is a part of.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// What it is for.
    pub fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// Its size.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Raises its size to at least `bytes`.
    ///
    /// # Errors
    /// If the account lacks the memory. Nothing has changed then.
    pub fn grow_to(&self, bytes: usize) -> Result<(), Shortage> {
        let Some(added_bytes @ 1..) = bytes.checked_sub(self.bytes()) else { return Ok(()) };
        if bytes > self.account.request_bytes_max() {
            return Err(Shortage::TooLarge);
        }
        let capacity_bytes = self.account.capacity_bytes();
        let grow = |used: usize| used.checked_add(added_bytes).filter(|total| *total <= capacity_bytes);
        let totals = &*self.account.0;
        if totals.used_bytes.try_update(Relaxed, Relaxed, grow).is_err() {
            return Err(Shortage::Contended { needed_bytes: bytes });
        }
        totals.used_bytes_by_purpose[self.purpose as usize].fetch_add(added_bytes, Relaxed);
        self.bytes.store(bytes, Relaxed);
        Ok(())
    }

    /// Sets its size, whatever the account has left.
    pub fn set(&self, bytes: usize) {
        // A sum wraps back if the difference is negative.
        let difference = bytes.wrapping_sub(self.bytes.swap(bytes, Relaxed));
        let totals = &*self.account.0;
        totals.used_bytes.fetch_add(difference, Relaxed);
        totals.used_bytes_by_purpose[self.purpose as usize].fetch_add(difference, Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes() > 0 {
            self.set(0);
        }
    }
}
