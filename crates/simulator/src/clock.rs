//! A node's monotonic and wall clocks, as functions of true time.

use keypact_protocol::Context;

const MILLION: i128 = 1_000_000;

/// A node's simulated clocks: a monotonic clock that may drift, and a wall clock that may be skewed and may
/// jump. The monotonic clock never goes backwards.
#[derive(Clone, Debug)]
pub struct Clock {
    /// The true time at which the current drift began. `shown_ns` is the monotonic reading at that time.
    since_ns: u64,
    shown_ns: u64,
    drift_ppm: i64,
    /// The correct wall time at true time 0, in Unix milliseconds.
    wall_start_ms: u64,
    wall_skew_ms: i64,
}

impl Clock {
    /// Creates clocks without drift or skew. At true time 0 the monotonic clock reads `shown_ns`, and the
    /// wall clock `wall_start_ms` Unix milliseconds.
    #[must_use]
    pub fn new(shown_ns: u64, wall_start_ms: u64) -> Clock {
        Clock { since_ns: 0, shown_ns, drift_ppm: 0, wall_start_ms, wall_skew_ms: 0 }
    }

    /// Returns both clocks' readings at true time `now_ns`, as a process sees them.
    #[must_use]
    #[inline]
    pub fn sample(&self, now_ns: u64) -> Context {
        let wall = self.wall_start_ms + now_ns / 1_000_000;
        Context { now_ns: self.local_ns(now_ns), wall_ms: wall.saturating_add_signed(self.wall_skew_ms) }
    }

    /// Returns the monotonic clock's reading at true time `now_ns`.
    ///
    /// # Panics
    /// If `now_ns` is before [`Clock::since_ns`].
    #[must_use]
    #[inline]
    pub fn local_ns(&self, now_ns: u64) -> u64 {
        assert!(now_ns >= self.since_ns, "a clock is not read before its last change of rate");
        let passed = now_ns - self.since_ns;
        if self.drift_ppm == 0 {
            return self.shown_ns + passed;
        }
        let gained = (i128::from(passed) * i128::from(self.drift_ppm)).div_euclid(MILLION);
        self.shown_ns + passed.saturating_add_signed(gained as i64)
    }

    /// Returns the true time of the last [`Clock::drift`], or 0. The clock cannot be read at an earlier time.
    #[must_use]
    pub fn since_ns(&self) -> u64 {
        self.since_ns
    }

    /// Returns the earliest true time, at or after `now_ns`, at which the monotonic clock reads at least
    /// `local_ns`.
    #[must_use]
    pub fn true_ns(&self, local_ns: u64, now_ns: u64) -> u64 {
        if local_ns <= self.local_ns(now_ns) {
            return now_ns;
        }
        let ahead = i128::from(local_ns - self.shown_ns);
        let rate = MILLION + i128::from(self.drift_ppm);
        let passed = (ahead * MILLION + rate - 1) / rate;
        let at_ns = self.since_ns.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX / 2)).max(now_ns);
        assert!(self.local_ns(at_ns) >= local_ns, "a wake-up is never early");
        at_ns
    }

    /// Makes the monotonic clock run fast by `ppm` parts per million from true time `now_ns`, or slow if
    /// `ppm` is negative.
    ///
    /// # Panics
    /// If the magnitude of `ppm` is 1,000,000 or more.
    pub fn drift(&mut self, now_ns: u64, ppm: i64) {
        assert!(ppm.abs() < 1_000_000, "the drift must be below 1,000,000 ppm");
        self.shown_ns = self.local_ns(now_ns);
        self.since_ns = now_ns;
        self.drift_ppm = ppm;
    }

    /// Sets the wall clock's offset from the correct time, in milliseconds. The clock jumps immediately.
    pub fn skew_wall(&mut self, skew_ms: i64) {
        self.wall_skew_ms = skew_ms;
    }

    /// Returns the wall clock's offset from the correct time, in milliseconds; positive is ahead.
    #[must_use]
    pub fn wall_skew_ms(&self) -> i64 {
        self.wall_skew_ms
    }

    /// Returns the monotonic clock's rate error in parts per million; positive is fast.
    #[must_use]
    pub fn drift_ppm(&self) -> i64 {
        self.drift_ppm
    }
}
