//! The retry policy and the per-operation decision.

use core::fmt;

use super::backoff::{Jitter, wait_ns};
use super::budget::Budget;
use crate::plant::{Plant, planted};
use crate::{MILLISECOND_NS, Now};

/// The class of a failed attempt, which determines whether a retry is safe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Failure {
    /// The attempt certainly had no effect, as with a refused connection or an overload rejection. Always
    /// safe to retry.
    NotApplied,
    /// The attempt may have taken effect, as with a timeout or a connection lost after sending. Retried only
    /// if the operation has an idempotency token.
    Uncertain,
    /// A retry would fail too, as with invalid arguments or missing permission. Never retried.
    Permanent,
}

/// Why an operation will not be retried.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum GiveUp {
    /// The failure is permanent.
    Permanent,
    /// The attempt may have taken effect, and without an idempotency token a retry could apply it twice.
    UncertainWithoutToken,
    /// [`Policy::retries_max`] retries have been made.
    Retries,
    /// The next attempt would start after the deadline.
    Deadline,
    /// The shared retry [`Budget`] is exhausted.
    Budget,
}

impl fmt::Display for GiveUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            GiveUp::Permanent => "it would fail again",
            GiveUp::UncertainWithoutToken => "it may have been applied, and carries no token",
            GiveUp::Retries => "no retries are left",
            GiveUp::Deadline => "the next try would come after the deadline",
            GiveUp::Budget => "the retry budget is empty",
        })
    }
}

impl core::error::Error for GiveUp {}

/// The backoff schedule and limits for retrying an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Policy {
    /// The delay before the first retry, before jitter, in nanoseconds. It doubles with each retry.
    pub base_ns: u64,
    /// The cap on the delay, in nanoseconds. Only [`Jitter::Added`] can exceed it.
    pub max_ns: u64,
    /// How the delay is randomized.
    pub jitter: Jitter,
    /// The maximum number of retries, not counting the first attempt.
    pub retries_max: u32,
    /// The latest start of a retry, in nanoseconds after the first attempt began. `None` means no deadline.
    pub deadline_ns: Option<u64>,
}

impl Default for Policy {
    /// A delay of 100 ms that doubles up to 10 s, plus up to 100 ms of jitter; five retries; no deadline.
    fn default() -> Self {
        Policy {
            base_ns: 100 * MILLISECOND_NS,
            max_ns: 10_000 * MILLISECOND_NS,
            jitter: Jitter::Added { jitter_ns: 100 * MILLISECOND_NS },
            retries_max: 5,
            deadline_ns: None,
        }
    }
}

/// Why a [`Policy`] is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PolicyError {
    /// `max_ns` is less than `base_ns`.
    MaxBelowBase,
}

impl fmt::Display for PolicyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PolicyError::MaxBelowBase => f.write_str("the longest wait is shorter than the first"),
        }
    }
}

impl core::error::Error for PolicyError {}

impl Policy {
    /// Validates a policy, such as one from user input. An unchecked policy is still safe to use.
    ///
    /// # Errors
    /// [`PolicyError::MaxBelowBase`] if `max_ns` is less than `base_ns`.
    pub fn check(&self) -> Result<(), PolicyError> {
        if self.max_ns < self.base_ns { Err(PolicyError::MaxBelowBase) } else { Ok(()) }
    }

    /// Returns the retry state of an operation whose first attempt starts at `now`. `token` says whether the
    /// operation has an idempotency token, or is otherwise safe to repeat.
    ///
    /// `now` is evaluated only if the policy has a deadline.
    #[inline]
    pub fn begin(&self, token: bool, now: impl Now) -> Retry {
        let until_ns = match self.deadline_ns {
            None => u64::MAX,
            Some(deadline_ns) => now.now_ns().saturating_add(deadline_ns),
        };
        Retry { policy: *self, token, uncertain: false, retries: 0, previous_ns: self.base_ns, until_ns }
    }
}

/// The retry state of one operation, from [`Policy::begin`].
#[derive(Clone, Debug)]
pub struct Retry {
    policy: Policy,
    token: bool,
    uncertain: bool,
    retries: u32,
    /// The previous delay, for decorrelated jitter.
    previous_ns: u64,
    /// The absolute deadline, or `u64::MAX` if there is none.
    until_ns: u64,
}

impl Retry {
    /// Reports a failed attempt, and returns the delay before the next one in nanoseconds. A granted retry is
    /// withdrawn from `budget`, if given. Pass 64 fresh bits as `random` on each call.
    ///
    /// `now` is evaluated only if there is a deadline or a budget.
    ///
    /// # Errors
    /// [`GiveUp`] if the operation must not be retried. No retry is then counted or withdrawn.
    pub fn failed(
        &mut self,
        failure: Failure,
        budget: Option<&mut Budget>,
        now: impl Now,
        random: u64,
    ) -> Result<u64, GiveUp> {
        self.uncertain |= failure == Failure::Uncertain;
        match failure {
            Failure::Permanent => return Err(GiveUp::Permanent),
            Failure::Uncertain if !self.token && !planted(Plant::UncertainWithoutToken) => {
                return Err(GiveUp::UncertainWithoutToken);
            }
            Failure::Uncertain | Failure::NotApplied => {}
        }
        let Policy { base_ns, max_ns, jitter, retries_max, deadline_ns } = self.policy;
        if self.retries >= retries_max {
            return Err(GiveUp::Retries);
        }
        let wait_ns = wait_ns(jitter, base_ns, max_ns, self.retries, self.previous_ns, random);
        if deadline_ns.is_some() || budget.is_some() {
            let now_ns = now.now_ns();
            if now_ns.saturating_add(wait_ns) > self.until_ns {
                return Err(GiveUp::Deadline);
            }
            // Check the budget last, so that only a granted retry is withdrawn.
            if budget.is_some_and(|budget| !budget.withdraw(now_ns)) {
                return Err(GiveUp::Budget);
            }
        }
        let jitter_ns = if let Jitter::Added { jitter_ns } = jitter { jitter_ns } else { 0 };
        assert!(wait_ns <= max_ns.saturating_add(jitter_ns), "the longest wait is max + jitter");
        assert!(failure != Failure::Permanent, "a permanent failure is not retried");
        self.retries += 1;
        self.previous_ns = wait_ns;
        assert!(self.retries <= retries_max, "never more retries than allowed");
        Ok(wait_ns)
    }

    /// Returns whether any failed attempt was [`Failure::Uncertain`]. A later definite failure does not reset
    /// this.
    #[must_use]
    pub fn is_uncertain(&self) -> bool {
        self.uncertain
    }

    /// Returns the number of retries granted so far.
    #[must_use]
    pub fn retries(&self) -> u32 {
        self.retries
    }
}
