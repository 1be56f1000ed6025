//! Estimates the round trip to one peer from probes.
//!
//! Load and stalls only ever add delay, and do so erratically. The estimate is therefore the minimum of the recent samples, and it rises
//! only while they agree with each other.

use std::collections::VecDeque;

use keypact_support::units::MS;

/// The configured timeouts cover shorter round trips.
const DISTANT_MS: u64 = 25;
/// Timeouts follow round trips up to this.
const DISTANCE_MS_MAX: u64 = 600;
/// The samples needed for an estimate, for one that the catalog may record, and the most that are kept.
const SAMPLES_MIN: usize = 3;
const SAMPLES_SETTLED: usize = 8;
const SAMPLES_MAX: usize = 16;
/// Echoes that arrive within this time were held up together, and count as one sample.
const BURST_NS: u64 = 50 * MS;

/// The round trip that timeouts must allow for: 0 between nodes that are close.
pub fn distance_ms(round_trip_ms: u64) -> u64 {
    if round_trip_ms < DISTANT_MS { 0 } else { round_trip_ms.min(DISTANCE_MS_MAX) }
}

#[derive(Debug, Default)]
pub(super) struct RoundTrip {
    samples_ns: VecDeque<u64>,
    sampled_ns: u64,
    estimate_ns: Option<u64>,
}

impl RoundTrip {
    pub(super) fn estimate_ns(&self) -> Option<u64> {
        self.estimate_ns
    }

    pub(super) fn distance_ms(&self) -> u64 {
        distance_ms(self.estimate_ns.unwrap_or(0) / MS)
    }

    pub(super) fn is_settled(&self) -> bool {
        self.estimate_ns.is_some() && self.samples_ns.len() >= SAMPLES_SETTLED
    }

    pub(super) fn record(&mut self, sample_ns: u64, now_ns: u64) {
        if let Some(last_ns) = self.samples_ns.back_mut().filter(|_| now_ns < self.sampled_ns + BURST_NS) {
            *last_ns = sample_ns.min(*last_ns);
        } else {
            if self.samples_ns.len() == SAMPLES_MAX {
                self.samples_ns.pop_front();
            }
            self.samples_ns.push_back(sample_ns);
            self.sampled_ns = now_ns;
        }
        let least_ns = self.samples_ns.iter().copied().fold(sample_ns, u64::min);
        let agreeing = self.samples_ns.iter().filter(|each_ns| **each_ns / 2 <= least_ns).count();
        let is_credible =
            least_ns < DISTANT_MS * MS || agreeing >= SAMPLES_MIN.max(self.samples_ns.len() / 2);
        let is_news = match self.estimate_ns {
            None => is_credible,
            Some(known_ns) => {
                least_ns < known_ns - known_ns / 16 || (is_credible && least_ns > known_ns + known_ns / 8)
            }
        };
        if is_news {
            self.estimate_ns = Some(least_ns);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_steady_delay_counts_as_distance() {
        let after_one_fast = |samples_ms: &[u64], times| [vec![1], samples_ms.repeat(times)].concat();
        let cases = [
            ("a long link with a lost packet", vec![84, 400, 80, 95], 100, 80),
            ("a stall at the start", vec![390, 290, 190, 90], 0, 0),
            ("fifteen slow seconds", after_one_fast(&[200], 15), 1_000, 0),
            ("lasting overload", after_one_fast(&[40, 300, 120, 900], 50), 1_000, 0),
            ("a longer route", after_one_fast(&[200], 16), 1_000, 200),
            ("a shorter route", vec![200, 200, 200, 2], 1_000, 0),
        ];
        for (name, samples_ms, interval_ms, expected_ms) in cases {
            let mut round_trip = RoundTrip::default();
            for (at, sample_ms) in (0..).zip(samples_ms) {
                round_trip.record(sample_ms * MS, at * interval_ms * MS);
            }
            assert_eq!(round_trip.distance_ms(), expected_ms, "{name}");
        }
    }
}
