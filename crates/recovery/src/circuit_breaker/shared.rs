//! A thread-safe circuit breaker that reads the monotonic clock itself.

use core::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use super::breaker::{CircuitBreaker, Outcome, Permit, Rejected, State};
use super::config::{Config, ConfigError};
use crate::now::SECOND_NS;

/// The value of `admitting` when no permit may be issued without the lock.
const NEEDS_LOCK: u64 = u64::MAX;
/// The batch counter restarts above this value, so that it cannot overflow.
const BATCH_MAX: u32 = u32::MAX / 2;

/// A thread-safe [`CircuitBreaker`] that reads the monotonic clock itself.
///
/// Most calls avoid its mutex. While it is closed, with a count window and no slow-call tracking, a success
/// costs one atomic update and only errors take the lock. While it is open, a rejection also costs one atomic
/// update.
///
/// The atomics publish the breaker's state as of the last unlock, and their counts are applied at the next
/// lock. The behaviour is therefore that of some serial order of the calls.
#[derive(Debug)]
pub struct SharedBreaker {
    inner: Mutex<Inner>,
    /// The generation whose calls are admitted without the lock, or [`NEEDS_LOCK`]. Written under the lock. A
    /// stale read yields a permit of an earlier generation, whose outcome is disregarded.
    admitting: AtomicU64,
    /// Successes counted without the lock: the steady generation plus 1 in the upper 32 bits, and the count
    /// in the lower 32. If 0, no generation is steady and every success takes the lock.
    batch: AtomicU64,
    /// The end of the cool-down while the breaker is open, and otherwise 0.
    open_until_ns: AtomicU64,
    /// Lock-free rejections not yet added to the breaker's counts.
    rejected: AtomicU64,
    /// The creation time according to [`monotonic_ns`].
    epoch_ns: u64,
}

#[derive(Debug)]
struct Inner {
    breaker: CircuitBreaker,
    /// How many of the successes in `batch` the breaker has already recorded.
    recorded: u32,
}

/// A lock guard that publishes the breaker's state to the atomics just before unlocking, even during a panic.
struct Locked<'a> {
    shared: &'a SharedBreaker,
    inner: MutexGuard<'a, Inner>,
}

impl Drop for Locked<'_> {
    #[inline]
    fn drop(&mut self) {
        let (shared, inner) = (self.shared, &mut *self.inner);
        let steady = inner.breaker.steady_generation().map_or(0, |generation| generation + 1);
        if steady != shared.batch.load(Ordering::Relaxed) >> 32 || inner.recorded > BATCH_MAX {
            shared.restart_batch(inner);
        }
        shared.open_until_ns.store(inner.breaker.open_until_ns().unwrap_or(0), Ordering::Release);
        shared.admitting.store(inner.breaker.admitting_generation().unwrap_or(NEEDS_LOCK), Ordering::Release);
    }
}

/// The error of a call made through a circuit breaker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Called<E> {
    /// The breaker rejected the call, so it was not made.
    Rejected(Rejected),
    /// The call was made and returned this error.
    Failed(E),
}

impl<E: fmt::Display> fmt::Display for Called<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Called::Rejected(rejected) => rejected.fmt(f),
            Called::Failed(error) => error.fmt(f),
        }
    }
}

impl<E: fmt::Debug + fmt::Display> core::error::Error for Called<E> {
    fn source(&self) -> Option<&(dyn core::error::Error + 'static)> {
        if let Called::Rejected(reason) = self { Some(reason) } else { None }
    }
}

/// Permission for one call through a [`SharedBreaker`]. Dropping it without [`record`](Self::record) counts
/// the call as ignored.
#[derive(Debug)]
#[must_use = "the call's outcome has to be recorded"]
pub struct SharedPermit<B: AsRef<SharedBreaker>> {
    breaker: B,
    permit: Option<Permit>,
}

impl AsRef<SharedBreaker> for SharedBreaker {
    fn as_ref(&self) -> &SharedBreaker {
        self
    }
}

impl<B: AsRef<SharedBreaker>> SharedPermit<B> {
    /// Records the call's outcome with the breaker.
    #[inline]
    pub fn record(mut self, outcome: Outcome) {
        if let Some(permit) = self.permit.take() {
            self.breaker.as_ref().end(permit, outcome);
        }
    }
}

impl<B: AsRef<SharedBreaker>> Drop for SharedPermit<B> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            self.breaker.as_ref().end(permit, Outcome::Ignored);
        }
    }
}

impl SharedBreaker {
    /// Creates a closed breaker.
    ///
    /// # Errors
    /// [`ConfigError`] if `config` is invalid.
    pub fn new(config: Config) -> Result<SharedBreaker, ConfigError> {
        let breaker = CircuitBreaker::new(config)?;
        let shared = SharedBreaker {
            inner: Mutex::new(Inner { breaker, recorded: 0 }),
            admitting: AtomicU64::new(NEEDS_LOCK),
            batch: AtomicU64::new(0),
            open_until_ns: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            epoch_ns: monotonic_ns(),
        };
        shared.locked(|_| ());
        Ok(shared)
    }

    /// Runs `operation` if the breaker admits it, and records the result. Every `Err` counts as an error; use
    /// [`SharedBreaker::admit`] to classify results yourself.
    ///
    /// # Errors
    /// [`Called::Rejected`] if the operation was not run; [`Called::Failed`] with its error.
    #[inline]
    pub fn call<T, E>(&self, operation: impl FnOnce() -> Result<T, E>) -> Result<T, Called<E>> {
        let permit = self.begin().map_err(Called::Rejected)?;
        let guard = SharedPermit { breaker: self, permit: Some(permit) };
        match operation() {
            Ok(value) => {
                guard.record(Outcome::Success);
                Ok(value)
            }
            Err(error) => {
                guard.record(Outcome::Error);
                Err(Called::Failed(error))
            }
        }
    }

    /// Requests permission to make a call, as [`CircuitBreaker::admit`] does.
    ///
    /// # Errors
    /// [`Rejected`] if the call must not be made.
    pub fn admit(&self) -> Result<SharedPermit<&SharedBreaker>, Rejected> {
        Ok(SharedPermit { breaker: self, permit: Some(self.begin()?) })
    }

    /// Whether the breaker is open and its cool-down has not ended.
    #[must_use]
    pub fn is_open(&self) -> bool {
        let until_ns = self.open_until_ns.load(Ordering::Acquire);
        until_ns > 0 && self.now_ns() < until_ns
    }

    #[inline]
    fn begin(&self) -> Result<Permit, Rejected> {
        let admitting = self.admitting.load(Ordering::Acquire);
        if admitting != NEEDS_LOCK {
            return Ok(Permit::closed(admitting));
        }
        self.begin_slow()
    }

    #[inline]
    fn begin_slow(&self) -> Result<Permit, Rejected> {
        let until_ns = self.open_until_ns.load(Ordering::Acquire);
        if until_ns > 0 {
            let now_ns = self.now_ns();
            if now_ns < until_ns {
                self.rejected.fetch_add(1, Ordering::Relaxed);
                return Err(Rejected { state: State::Open, retry_after_ns: until_ns - now_ns });
            }
        }
        self.admit_locked()
    }

    /// Admits a call under the lock. Not inlined, to keep the lock-free paths short.
    #[inline(never)]
    fn admit_locked(&self) -> Result<Permit, Rejected> {
        self.locked(|breaker| {
            let result = breaker.admit(|| self.now_ns());
            assert!(result.is_err() || breaker.state() != State::Open, "an open breaker admits no call");
            result
        })
    }

    #[inline]
    fn end(&self, permit: Permit, outcome: Outcome) {
        if outcome != Outcome::Success || !self.try_batch(&permit) {
            self.record(permit, outcome);
        }
    }

    /// Records an outcome under the lock. Not inlined, to keep the lock-free paths short.
    #[inline(never)]
    fn record(&self, permit: Permit, outcome: Outcome) {
        let mut inner = self.lock();
        let stays = inner.breaker.record_unchanged(permit, outcome, || self.now_ns());
        if !stays || self.batch.load(Ordering::Relaxed) == 0 || inner.recorded > BATCH_MAX {
            drop(Locked { shared: self, inner });
        }
        // Otherwise the published state is still current.
    }

    /// Counts a success without the lock, and returns whether it did. This requires a permit of the current
    /// generation, and a closed breaker whose state no number of successes can change.
    #[inline]
    fn try_batch(&self, permit: &Permit) -> bool {
        let mut batch = self.batch.load(Ordering::Relaxed);
        while batch >> 32 == permit.generation() + 1 && batch as u32 != u32::MAX {
            // Relaxed ordering suffices, because the counter publishes no other data.
            match self.batch.compare_exchange_weak(batch, batch + 1, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return true,
                Err(newer) => batch = newer,
            }
        }
        false
    }

    /// Runs `act` under the lock, then publishes the resulting state.
    #[inline]
    fn locked<R>(&self, act: impl FnOnce(&mut CircuitBreaker) -> R) -> R {
        let mut locked = Locked { shared: self, inner: self.lock() };
        act(&mut locked.inner.breaker)
    }

    /// Takes the lock and applies the counts that accumulated in the atomics.
    #[inline]
    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Poisoning is harmless: no method leaves the breaker partially updated.
        let mut inner = self.inner.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let Inner { breaker, recorded } = &mut *inner;
        let successes = self.batch.load(Ordering::Relaxed) as u32;
        breaker.add_successes(successes - *recorded);
        *recorded = successes;
        if self.open_until_ns.load(Ordering::Relaxed) != 0 {
            breaker.add_rejected(self.rejected.swap(0, Ordering::Relaxed));
        }
        inner
    }

    /// Records the pending lock-free successes and resets their counter. Lock-free counting stays on only if
    /// no number of successes can change the breaker's state. Called when that condition or the generation
    /// changes, or the counter grows too large.
    #[inline(never)]
    fn restart_batch(&self, Inner { breaker, recorded }: &mut Inner) {
        let batch = self.batch.swap(0, Ordering::Relaxed);
        // These successes arrived while the lock was held, so they are ordered after the locked operation.
        for _ in *recorded..batch as u32 {
            breaker.record(Permit::closed((batch >> 32) - 1), Outcome::Success, || self.now_ns());
        }
        *recorded = 0;
        let steady = breaker.steady_generation().filter(|generation| *generation < u64::from(u32::MAX));
        self.batch.store(steady.map_or(0, |generation| (generation + 1) << 32), Ordering::Relaxed);
    }

    /// Returns the nanoseconds since the breaker was created.
    #[inline]
    fn now_ns(&self) -> u64 {
        monotonic_ns().saturating_sub(self.epoch_ns)
    }

    /// Calls `look` under the lock with the inner breaker and the current time on its clock, in nanoseconds.
    /// Use this to read statistics, take events, or force a state.
    pub fn with<R>(&self, look: impl FnOnce(&mut CircuitBreaker, u64) -> R) -> R {
        self.locked(|breaker| look(breaker, self.now_ns()))
    }
}

/// Returns the monotonic clock in nanoseconds. It is read directly, because converting an `Instant` makes a
/// rejection a third slower.
#[cfg(unix)]
#[inline]
fn monotonic_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec as u64 * SECOND_NS + time.tv_nsec as u64
}

#[cfg(not(unix))]
fn monotonic_ns() -> u64 {
    static EPOCH: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    let elapsed = EPOCH.elapsed();
    elapsed.as_secs() * SECOND_NS + u64::from(elapsed.subsec_nanos())
}

impl<B: AsRef<SharedBreaker> + Clone> SharedPermit<B> {
    /// Requests a permit that owns a clone of the handle `breaker`, such as an `Arc`, so that it can move
    /// into a future.
    ///
    /// # Errors
    /// [`Rejected`] if the call must not be made.
    pub fn of(breaker: &B) -> Result<SharedPermit<B>, Rejected> {
        let permit = breaker.as_ref().begin()?;
        Ok(SharedPermit { breaker: breaker.clone(), permit: Some(permit) })
    }
}
