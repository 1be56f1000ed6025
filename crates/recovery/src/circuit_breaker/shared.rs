//! A breaker that threads share, and that reads the clock itself.

use core::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use super::breaker::{CircuitBreaker, Outcome, Permit, Rejected, State};
use super::config::{Config, ConfigError};
use crate::now::SECOND_NS;

/// No call goes through without the lock.
const ASK: u64 = u64::MAX;
/// With more successes known, they are counted anew.
const KNOWN_MAX: u32 = u32::MAX / 2;

/// A circuit breaker behind a lock, which most calls do without: closed, with a window of calls and nobody looking at durations, a successful call
/// takes one atomic addition, and only an error the lock; open, a rejected one takes an addition, too.
///
/// What is beside the lock is as the breaker said when it was last locked, and what was counted there goes into it when it is locked next. So it all
/// happens in some order, one after the other.
#[derive(Debug)]
pub struct SharedBreaker {
    inner: Mutex<Inner>,
    /// The generation whose calls go through unasked, or [`ASK`]. Written under the lock. Who reads an old one holds a permit of an earlier
    /// state, whose outcome counts for nothing.
    calm: AtomicU64,
    /// In the upper half the generation, counted from 1, whose successes decide nothing, and in the lower one how many there were. 0: there is no
    /// such generation, and each success is recorded under the lock.
    aside: AtomicU64,
    /// Before this nobody is let through; 0: to be asked.
    open_until_ns: AtomicU64,
    /// Rejections that the breaker does not know yet.
    rejected: AtomicU64,
    /// When it was made, as [`monotonic_ns`] has it.
    epoch_ns: u64,
}

#[derive(Debug)]
struct Inner {
    breaker: CircuitBreaker,
    /// So many of the successes in `aside` the breaker knows.
    known: u32,
}

/// The breaker under its lock. What stands beside the lock is set right before that is given back, also by a panic of who looked at the breaker.
struct Locked<'a> {
    shared: &'a SharedBreaker,
    inner: MutexGuard<'a, Inner>,
}

impl Drop for Locked<'_> {
    #[inline]
    fn drop(&mut self) {
        let (shared, inner) = (self.shared, &mut *self.inner);
        let steady = inner.breaker.steady_generation().map_or(0, |generation| generation + 1);
        if steady != shared.aside.load(Ordering::Relaxed) >> 32 || inner.known > KNOWN_MAX {
            shared.change_aside(inner);
        }
        shared.open_until_ns.store(inner.breaker.open_until_ns().unwrap_or(0), Ordering::Release);
        shared.calm.store(inner.breaker.calm_generation().unwrap_or(ASK), Ordering::Release);
    }
}

/// Why a call has no result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Called<E> {
    /// It was not made.
    Rejected(Rejected),
    /// It was made, and failed.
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

/// A permit that gives itself back: dropped without an outcome, the call counts as ignored.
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
    /// The call has ended so.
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
    /// A closed breaker.
    ///
    /// # Errors
    /// [`ConfigError`] if no breaker can have these settings.
    pub fn new(config: Config) -> Result<SharedBreaker, ConfigError> {
        let breaker = CircuitBreaker::new(config)?;
        let shared = SharedBreaker {
            inner: Mutex::new(Inner { breaker, known: 0 }),
            calm: AtomicU64::new(ASK),
            aside: AtomicU64::new(0),
            open_until_ns: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            epoch_ns: monotonic_ns(),
        };
        shared.locked(|_| ());
        Ok(shared)
    }

    /// Makes a call if it may be made. Every `Err` counts as an error; to tell them apart use [`SharedBreaker::admit`].
    ///
    /// # Errors
    /// [`Called`].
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

    /// May a call be made now?
    ///
    /// # Errors
    /// [`Rejected`]: it must not be made.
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
        let calm = self.calm.load(Ordering::Acquire);
        if calm != ASK {
            return Ok(Permit::closed(calm));
        }
        self.begin_otherwise()
    }

    #[inline]
    fn begin_otherwise(&self) -> Result<Permit, Rejected> {
        let until_ns = self.open_until_ns.load(Ordering::Acquire);
        if until_ns > 0 {
            let now_ns = self.now_ns();
            if now_ns < until_ns {
                self.rejected.fetch_add(1, Ordering::Relaxed);
                return Err(Rejected { state: State::Open, retry_after_ns: until_ns - now_ns });
            }
        }
        self.ask()
    }

    /// Apart, so that the ways without the lock stay short.
    #[inline(never)]
    fn ask(&self) -> Result<Permit, Rejected> {
        self.locked(|breaker| {
            let result = breaker.admit(|| self.now_ns());
            assert!(result.is_err() || breaker.state() != State::Open, "an open breaker lets nobody through");
            result
        })
    }

    #[inline]
    fn end(&self, permit: Permit, outcome: Outcome) {
        if outcome != Outcome::Success || !self.set_aside(&permit) {
            self.record(permit, outcome);
        }
    }

    /// Apart, as [`SharedBreaker::ask`] is.
    #[inline(never)]
    fn record(&self, permit: Permit, outcome: Outcome) {
        let mut inner = self.lock();
        let stays = inner.breaker.stays_after(permit, outcome, || self.now_ns());
        if !stays || self.aside.load(Ordering::Relaxed) == 0 || inner.known > KNOWN_MAX {
            drop(Locked { shared: self, inner });
        }
        // Else all that stands beside the lock is right.
    }

    /// Counts a success beside the lock, if successes of its generation decide nothing now.
    #[inline]
    fn set_aside(&self, permit: &Permit) -> bool {
        let mut aside = self.aside.load(Ordering::Relaxed);
        while aside >> 32 == permit.generation() + 1 && aside as u32 != u32::MAX {
            // Nothing else is handed over with it.
            match self.aside.compare_exchange_weak(aside, aside + 1, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return true,
                Err(newer) => aside = newer,
            }
        }
        false
    }

    /// Does something with the breaker.
    #[inline]
    fn locked<R>(&self, act: impl FnOnce(&mut CircuitBreaker) -> R) -> R {
        let mut locked = Locked { shared: self, inner: self.lock() };
        act(&mut locked.inner.breaker)
    }

    /// The breaker, which first gets what was counted beside it.
    #[inline]
    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Holds also after a panic elsewhere: no method leaves the breaker half-changed.
        let mut inner = self.inner.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let Inner { breaker, known } = &mut *inner;
        let successes = self.aside.load(Ordering::Relaxed) as u32;
        breaker.add_successes(successes - *known);
        *known = successes;
        if self.open_until_ns.load(Ordering::Relaxed) != 0 {
            breaker.add_rejected(self.rejected.swap(0, Ordering::Relaxed));
        }
        inner
    }

    /// Successes decide something now, or do no more, or their number gets too large.
    #[inline(never)]
    fn change_aside(&self, Inner { breaker, known }: &mut Inner) {
        let aside = self.aside.swap(0, Ordering::Relaxed);
        // These came while the lock was held: after what was done under it.
        for _ in *known..aside as u32 {
            breaker.record(Permit::closed((aside >> 32) - 1), Outcome::Success, || self.now_ns());
        }
        *known = 0;
        let steady = breaker.steady_generation().filter(|generation| *generation < u64::from(u32::MAX));
        self.aside.store(steady.map_or(0, |generation| (generation + 1) << 32), Ordering::Relaxed);
    }

    /// Nanoseconds since the breaker was made.
    #[inline]
    fn now_ns(&self) -> u64 {
        monotonic_ns().saturating_sub(self.epoch_ns)
    }

    /// Looks at it, takes its events, forces it.
    pub fn with<R>(&self, look: impl FnOnce(&mut CircuitBreaker, u64) -> R) -> R {
        self.locked(|breaker| look(breaker, self.now_ns()))
    }
}

/// Nanoseconds since some moment in the past. Straight from the system: with an `Instant`, which has to be made a number, a rejection takes a third
/// longer.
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
    /// A permit that owns its way to the breaker, as futures need.
    ///
    /// # Errors
    /// [`Rejected`]: the call must not be made.
    pub fn of(breaker: &B) -> Result<SharedPermit<B>, Rejected> {
        let permit = breaker.as_ref().begin()?;
        Ok(SharedPermit { breaker: breaker.clone(), permit: Some(permit) })
    }
}
