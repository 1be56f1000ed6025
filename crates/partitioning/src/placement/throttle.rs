//! Concurrency and bandwidth limits for executing a plan.

/// Concurrency and bandwidth limits for an [`Executor`](super::Executor). A limit of 0 is treated as 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Throttle {
    /// The maximum number of steps in flight. Default: 4.
    pub steps_max: usize,
    /// The maximum number of steps in flight in which one node sends or receives. Default: 1.
    pub steps_per_node_max: usize,
    /// The average copy rate over all nodes, in bytes per second. Default: 50 MiB/s.
    pub bytes_per_s: u64,
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle { steps_max: 4, steps_per_node_max: 1, bytes_per_s: 50 << 20 }
    }
}

impl Throttle {
    /// Returns the time needed to copy `bytes` at the configured rate, in milliseconds, rounded down.
    #[must_use]
    pub fn least_ms(&self, bytes: u64) -> u64 {
        let ms = u128::from(bytes) * 1_000 / u128::from(self.bytes_per_s.max(1));
        u64::try_from(ms).unwrap_or(u64::MAX)
    }
}

/// A rate limiter that charges for a step's bytes when it starts, and delays the next step until that time
/// has elapsed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Debt {
    paid_at_ms: u64,
}

impl Debt {
    /// Returns whether a step may start at `now_ms`.
    pub(super) fn is_paid(&self, now_ms: u64) -> bool {
        self.paid_at_ms <= now_ms
    }

    /// Returns the earliest time at which a step may start.
    pub(super) fn paid_at_ms(&self) -> u64 {
        self.paid_at_ms
    }

    /// Charges for a transfer of `bytes` that starts at `now_ms`.
    pub(super) fn charge(&mut self, throttle: &Throttle, bytes: u64, now_ms: u64) {
        assert!(self.is_paid(now_ms), "no step starts before the rate limit allows it");
        self.paid_at_ms = now_ms.saturating_add(throttle.least_ms(bytes));
    }
}
