//! Rate limiting for background writes.

const NANOSECONDS_PER_SECOND: u128 = 1_000_000_000;

/// A limit on bytes per second. The caller supplies the time and does the waiting.
///
/// [`RateLimit::permit`] returns the delay before each write. Unused capacity accumulates up to one burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    bytes_per_second: u64,
    burst_ns: u64,
    /// The time at which all permitted bytes will have been written at this rate, in nanoseconds.
    busy_until_ns: u64,
}

impl RateLimit {
    /// Creates a limit of `bytes_per_second` on average, with bursts of up to `burst_bytes`.
    ///
    /// # Panics
    /// If `bytes_per_second` is 0.
    #[must_use]
    pub fn new(bytes_per_second: u64, burst_bytes: u64) -> Self {
        assert!(bytes_per_second > 0, "the rate is positive");
        let burst_ns = duration_ns(burst_bytes, bytes_per_second);
        Self { bytes_per_second, burst_ns, busy_until_ns: 0 }
    }

    /// Charges `bytes` against the limit, and returns how many nanoseconds to wait before writing them.
    /// `now_ns` is monotonic time. O(1).
    pub fn permit(&mut self, now_ns: u64, bytes: u64) -> u64 {
        let start = self.busy_until_ns.max(now_ns);
        self.busy_until_ns = start.saturating_add(duration_ns(bytes, self.bytes_per_second));
        let wait = start.saturating_sub(now_ns).saturating_sub(self.burst_ns);
        assert!(wait <= start, "the wait is at most the backlog");
        wait
    }
}

fn duration_ns(bytes: u64, bytes_per_second: u64) -> u64 {
    let ns = u128::from(bytes) * NANOSECONDS_PER_SECOND / u128::from(bytes_per_second);
    u64::try_from(ns).unwrap_or(u64::MAX)
}
