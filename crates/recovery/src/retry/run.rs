//! The blocking retry loop, and the error type that it shares with the async one.

use core::fmt;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use super::{Failure, GiveUp, Policy};

/// An operation failed and will not be retried.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GaveUp<E> {
    /// The last uncertain error if there was one, since that attempt may have been applied; otherwise the
    /// last error.
    pub error: E,
    /// Why no further attempt was made.
    pub why: GiveUp,
    /// The number of retries made, not counting the first attempt.
    pub retries: u32,
}

impl<E: fmt::Display> fmt::Display for GaveUp<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (after {} retries: {})", self.error, self.retries, self.why)
    }
}

impl<E: fmt::Debug + fmt::Display> core::error::Error for GaveUp<E> {
    fn source(&self) -> Option<&(dyn core::error::Error + 'static)> {
        Some(&self.why)
    }
}

/// Chooses [`GaveUp::error`] between the latest error and an earlier uncertain one.
pub(crate) fn reported<E>(uncertain: Option<E>, latest: E, failure: Failure) -> E {
    uncertain.filter(|_| failure != Failure::Uncertain).unwrap_or(latest)
}

impl Policy {
    /// Runs an idempotent operation, retrying every error and sleeping in between.
    ///
    /// ```
    /// let directory = keypact_recovery::retry::Policy::default().retry(std::env::current_dir)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`GaveUp`] once the retries or the deadline are used up.
    pub fn retry<T, E>(&self, operation: impl FnMut() -> Result<T, E>) -> Result<T, GaveUp<E>> {
        self.retry_with(true, operation, |_| Failure::Uncertain)
    }

    /// Like [`Policy::retry`], for an operation that may not be idempotent. `classify` maps each error to a
    /// [`Failure`]. Uncertain failures are retried only if `token` says that the operation has an idempotency
    /// token.
    ///
    /// # Errors
    /// [`GaveUp`] if a failure is not retryable, or the retries or the deadline are used up.
    pub fn retry_with<T, E>(
        &self,
        token: bool,
        mut operation: impl FnMut() -> Result<T, E>,
        classify: impl Fn(&E) -> Failure,
    ) -> Result<T, GaveUp<E>> {
        let (start, mut state, mut uncertain) = (Instant::now(), self.begin(token, 0), None);
        loop {
            let error = match operation() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let (failure, now_ns) = (classify(&error), start.elapsed().as_nanos() as u64);
            let error = reported(uncertain.take(), error, failure);
            match state.failed(failure, None, now_ns, RandomState::new().hash_one(now_ns)) {
                Ok(wait_ns) => std::thread::sleep(Duration::from_nanos(wait_ns)),
                Err(why) => return Err(GaveUp { error, why, retries: state.retries() }),
            }
            uncertain = state.is_uncertain().then_some(error);
        }
    }
}
