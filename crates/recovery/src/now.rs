//! Time supplied by the caller, either as a number or lazily as a closure.

/// Nanoseconds in a microsecond.
pub const MICROSECOND_NS: u64 = 1_000;
/// Nanoseconds in a millisecond.
pub const MILLISECOND_NS: u64 = 1_000_000;
/// Nanoseconds in a second.
pub const SECOND_NS: u64 = 1_000_000_000;

/// A source of the current monotonic time, in nanoseconds since any fixed origin. Pass a `u64`, or a closure
/// that is called at most once and only if the time is needed.
///
/// Most calls through a closed breaker need no time, and reading a clock would dominate their cost.
pub trait Now {
    /// Returns the current time in nanoseconds.
    fn now_ns(self) -> u64;
}

impl Now for u64 {
    #[inline]
    fn now_ns(self) -> u64 {
        self
    }
}

impl<F: FnOnce() -> u64> Now for F {
    #[inline]
    fn now_ns(self) -> u64 {
        self()
    }
}
