//! The clock by which this node's leases run out (`docs/decisions/0147-leases-follow-both-clocks.md`).
//!
//! The monotonic clock can stand still while a virtual machine is paused. The wall clock then gets ahead of it, and what it has gained
//! counts as *missed* time. *Lease time* is the monotonic time plus all missed time, so it runs as fast as the faster of the two clocks.
//!
//! A request for a lease carries lease time, so an answer to a request from before a pause is as old as that pause. A node that waits
//! for another's lease to end uses the monotonic clock, so no step of its wall clock shortens the wait.

use keypact_protocol::Context;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

/// The wall clock is read in whole milliseconds.
const RESOLUTION_NS: i128 = MS as i128;
/// One step counts for at most a day, so that a clock that keeps jumping by years cannot exhaust the range of a time.
const STEP_NS_MAX: i128 = 24 * 3_600_000 * RESOLUTION_NS;
/// Leases are renewed often enough to lose less than this.
const HARMLESS_NS: u64 = 100 * MS;

#[derive(Debug)]
pub struct LeaseClock {
    /// The wall clock may lead the monotonic clock by this much without any further time having been missed.
    lead_limit_ns: i128,
    missed_ns: u64,
    is_renewal_due: bool,
}

#[inline]
fn lead_ns(own: Context) -> i128 {
    i128::from(own.wall_ms) * RESOLUTION_NS - i128::from(own.now_ns)
}

impl LeaseClock {
    pub(crate) fn new() -> LeaseClock {
        LeaseClock { lead_limit_ns: i128::MAX, missed_ns: 0, is_renewal_due: false }
    }

    /// Converts the present monotonic time to lease time.
    #[inline]
    pub fn lease_time_ns(&self, now_ns: u64) -> u64 {
        now_ns + self.missed_ns
    }

    /// When the monotonic clock reaches this lease time, unless it misses more.
    pub fn monotonic_ns(&self, lease_time_ns: u64) -> u64 {
        lease_time_ns.saturating_sub(self.missed_ns)
    }

    /// The missed time that this reading of the node's own clocks shows, and that is not counted yet.
    #[inline]
    pub fn uncounted_ns(&self, own: Context) -> u64 {
        let lead_ns = lead_ns(own);
        if lead_ns <= self.lead_limit_ns || NodeBug::LeasesMissPause.is_planted() {
            return 0;
        }
        (lead_ns - self.lead_limit_ns + RESOLUTION_NS).min(STEP_NS_MAX) as u64
    }

    /// Counts that time, and returns it.
    #[inline]
    pub fn observe(&mut self, own: Context) -> u64 {
        let missed_ns = self.uncounted_ns(own);
        if missed_ns == 0 {
            // A clock that was set back must not hide a later pause.
            self.lead_limit_ns = self.lead_limit_ns.min(lead_ns(own) + 2 * RESOLUTION_NS);
        } else {
            self.lead_limit_ns = lead_ns(own) + RESOLUTION_NS;
            self.missed_ns += missed_ns;
            self.is_renewal_due |= missed_ns >= HARMLESS_NS;
        }
        missed_ns
    }

    /// Whether so much time was missed since the last call that leases could end before their next renewal.
    pub fn take_renewal(&mut self) -> bool {
        core::mem::take(&mut self.is_renewal_due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The missed time after these readings of the monotonic clock in microseconds and the wall clock in milliseconds.
    fn missed_ms(readings: impl IntoIterator<Item = (u64, u64)>) -> u64 {
        let mut clock = LeaseClock::new();
        for (now_us, wall_ms) in readings {
            clock.observe(Context { now_ns: now_us * 1_000, wall_ms });
        }
        clock.lease_time_ns(0) / MS
    }

    #[test]
    fn the_rounding_of_the_wall_clock_is_no_pause() {
        assert_eq!(missed_ms((999..100_000).step_by(37).map(|now_us| (now_us, now_us / 1_000))), 0);
    }

    #[test]
    fn short_pauses_add_up() {
        // The first 2 ms could be rounding.
        assert_eq!(missed_ms((0..=300).map(|step| (step * 1_000, step * 2))), 298);
    }

    #[test]
    fn a_step_back_returns_no_time_and_hides_no_pause() {
        assert_eq!(missed_ms([(0, 9_000), (0, 10_000), (0, 1_000)]), 999);
        assert_eq!(missed_ms([(0, 9_000), (0, 1_000), (0, 2_000)]), 999);
    }

    #[test]
    fn a_step_counts_for_at_most_a_day() {
        assert_eq!(missed_ms([(0, 0), (0, u64::MAX)]), 24 * 3_600_000);
    }
}
