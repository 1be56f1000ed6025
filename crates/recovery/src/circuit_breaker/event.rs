//! Events that a breaker emits for logging and monitoring.

use super::breaker::State;
use super::window::Rates;

/// The cause of a breaker's state change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Why {
    /// The error rate stayed at or above its threshold for the configured duration.
    Errors,
    /// The slow-call rate stayed at or above its threshold for the configured duration.
    Slowness,
    /// A call arrived after the cool-down, so the breaker became half-open.
    CooledDown,
    /// The probes' rates were below both thresholds, so the breaker closed.
    ProbesSucceeded,
    /// The probes' error rate or slow-call rate reached its threshold, so the breaker reopened.
    ProbesFailed,
    /// A probe did not finish within the probe timeout, so the breaker reopened.
    ProbesTimedOut,
    /// The caller used [`force_open`](super::CircuitBreaker::force_open) or
    /// [`reset`](super::CircuitBreaker::reset).
    Told,
}

/// A state change or threshold crossing, from
/// [`CircuitBreaker::take_event`](super::CircuitBreaker::take_event). Individual calls appear only in
/// [`Counts`](super::Counts).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// A rate reached its threshold; the breaker opens if it stays there for the configured duration. Not
    /// emitted if that duration is 0.
    AboveThreshold {
        /// The time of the crossing, in nanoseconds.
        at_ns: u64,
        /// The window's counts at that time.
        rates: Rates,
    },
    /// All rates fell below their thresholds before the breaker opened.
    BelowThreshold {
        /// The time at which the drop was noticed, in nanoseconds.
        at_ns: u64,
        /// The window's counts after the drop.
        rates: Rates,
    },
    /// The breaker changed state, or was forced into a state.
    Changed {
        /// The previous state.
        from: State,
        /// The new state.
        to: State,
        /// The cause of the change.
        why: Why,
        /// The time of the change, in nanoseconds.
        at_ns: u64,
        /// The counts of the window or the probes just before the change; all zero after a cool-down.
        rates: Rates,
    },
}
