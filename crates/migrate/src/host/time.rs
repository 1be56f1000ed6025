//! The host's clocks.

use std::ops::{Add, Sub};
use std::time::Duration;

use super::{simulation, system};

/// The Unix time of this machine. Only an injected bug may use it: see [`crate::clock`].
pub(crate) fn wall_ms() -> u64 {
    simulation().map_or_else(system::wall_ms, |simulation| simulation.wall_ms())
}

/// A reading of the monotonic clock. Its methods are those of the standard library's type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Instant(Duration);

impl Instant {
    pub(crate) fn now() -> Instant {
        Instant(simulation().map_or_else(system::now, |simulation| simulation.now()))
    }

    pub(crate) fn elapsed(self) -> Duration {
        Instant::now() - self
    }

    pub(crate) fn checked_add(self, duration: Duration) -> Option<Instant> {
        self.0.checked_add(duration).map(Instant)
    }

    pub(crate) fn saturating_duration_since(self, earlier: Instant) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_add(duration))
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Instant) -> Duration {
        self.saturating_duration_since(earlier)
    }
}
