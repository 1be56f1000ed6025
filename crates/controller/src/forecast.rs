//! Estimates when some work will end, from its recent progress.

use std::collections::VecDeque;

use keypact_support::units::MS;

const SECOND_NS: u64 = 1_000 * MS;
/// The rate is the mean over this long.
const WINDOW_NS: u64 = 10 * SECOND_NS;
/// Background work pauses once a second, so a shorter time gives no rate.
const SPAN_NS_MIN: u64 = SECOND_NS;
/// Samples are at least this far apart, which bounds their number.
const SAMPLE_NS_MIN: u64 = 200 * MS;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at_ns: u64,
    position: i128,
}

#[derive(Debug, Default)]
pub(crate) struct Forecast {
    samples: VecDeque<Sample>,
}

impl Forecast {
    /// Notes how far the work has come. Only differences matter: `position` rises by each byte that is done, and falls by each that is added.
    pub(crate) fn record(&mut self, position: i128, now_ns: u64) {
        if self.samples.back().is_some_and(|last| now_ns < last.at_ns + SAMPLE_NS_MIN) {
            return;
        }
        self.samples.retain(|sample| now_ns <= sample.at_ns + WINDOW_NS);
        // The time before the work began, or began again, says nothing about its rate.
        if self.samples.front().is_some_and(|first| position <= first.position) {
            self.samples.clear();
        }
        self.samples.push_back(Sample { at_ns: now_ns, position });
    }

    /// The seconds that `left_bytes` will take, rounded up. It is `None` until a rate is known, and if no bytes are known to be left.
    ///
    /// The rate is measured up to `now_ns`. So when progress or its reports stop, the estimate rises and then becomes `None`.
    pub(crate) fn remaining_seconds(&self, left_bytes: u64, now_ns: u64) -> Option<u64> {
        let first = self.samples.iter().find(|sample| now_ns <= sample.at_ns + WINDOW_NS)?;
        let done_bytes = u128::try_from(self.samples.back()?.position - first.position).ok()?;
        let span_ns = now_ns.saturating_sub(first.at_ns);
        if left_bytes == 0 || done_bytes == 0 || span_ns < SPAN_NS_MIN {
            return None;
        }
        let remaining_ns = u128::from(left_bytes) * u128::from(span_ns) / done_bytes;
        u64::try_from(remaining_ns.div_ceil(SECOND_NS.into())).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The estimate for 1,000 bytes at `now_s`, after one of these positions in each second.
    fn estimate(positions: &[i128], now_s: u64) -> Option<u64> {
        let mut forecast = Forecast::default();
        for (second, position) in (0..).zip(positions) {
            forecast.record(*position, second * SECOND_NS);
        }
        forecast.remaining_seconds(1_000, now_s * SECOND_NS)
    }

    #[test]
    fn the_estimate_follows_the_recent_rate() {
        let cases: [(&str, &[i128], u64, Option<u64>); 10] = [
            ("no report", &[], 0, None),
            ("one report", &[10], 5, None),
            ("a steady rate", &[0, 10, 20], 2, Some(100)),
            ("a late start", &[0, 0, 0, 10], 3, Some(100)),
            ("a stall", &[0, 10, 20, 20, 20], 4, Some(200)),
            ("a long stall", &[0, 10, 10, 10, 10, 10, 10, 10, 10, 10, 10, 10], 11, None),
            ("missing reports", &[0, 10, 20], 4, Some(200)),
            ("reports that have long been missing", &[0, 10, 20], 12, None),
            ("work that grows", &[0, -10, -20], 2, None),
            ("a new attempt", &[0, 500, 0, 10], 3, Some(100)),
        ];
        for (name, positions, now_s, expected) in cases {
            assert_eq!(estimate(positions, now_s), expected, "{name}");
        }
    }
}
