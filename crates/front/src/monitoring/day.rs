//! One node's last day, at three resolutions. It holds at most 768 samples, and is lost when the process ends.

use std::collections::VecDeque;

use serde::Serialize;

use super::counts::{Count, Totals};
use super::sampler::Sample;

const SECOND_NS: u64 = 1_000_000_000;
/// The minutes that each tier covers, and the seconds of one of its samples.
const TIERS: [(u64, u64); 3] = [(60, 15), (6 * 60, 90), (24 * 60, 300)];

/// Rates are averages, percentiles cover all commands of a step, the lag is its largest, and the rest is as at its end.
struct Tier {
    minutes: u64,
    step_ns: u64,
    /// With the monotonic time of their end, oldest first.
    samples: VecDeque<(u64, Sample)>,
    /// The step that has not ended yet.
    totals: Totals,
    lag: u64,
}

pub(super) struct Day {
    tiers: [Tier; 3],
    latest: (u64, Sample),
}

/// Times are ages, so that the nodes' clocks need not agree.
#[derive(Serialize)]
pub(super) struct Past {
    step_ms: u64,
    samples: Vec<Aged>,
}

#[derive(Serialize)]
struct Aged {
    age_ms: u64,
    data: Sample,
}

impl Tier {
    fn current(&self, latest: &Sample) -> Sample {
        let mut sample = latest.clone().over(&self.totals);
        sample.lag = self.lag;
        sample
    }
}

impl Day {
    pub(super) fn new() -> Day {
        let tier = |(minutes, seconds): (u64, u64)| Tier {
            minutes,
            step_ns: seconds * SECOND_NS,
            samples: VecDeque::new(),
            totals: Totals::default(),
            lag: 0,
        };
        Day { tiers: TIERS.map(tier), latest: Default::default() }
    }

    pub(super) fn add(&mut self, now_ns: u64, sample: &Sample, totals: &Totals) {
        for tier in &mut self.tiers {
            tier.totals.add(totals);
            tier.lag = tier.lag.max(sample.lag);
            // A tick may come a little early.
            if tier.totals.ns + SECOND_NS / 2 < tier.step_ns {
                continue;
            }
            let capacity = tier.minutes * 60 * SECOND_NS / tier.step_ns;
            if tier.samples.len() as u64 == capacity {
                tier.samples.pop_front();
            }
            tier.samples.push_back((now_ns, tier.current(sample)));
            tier.totals = Totals::default();
            tier.lag = 0;
        }
        self.latest = (now_ns, sample.clone());
    }

    /// The finest tier that covers these minutes, or the longest. It ends with the step that is still running.
    pub(super) fn past(&self, minutes: u64, now_ns: u64) -> Past {
        let [.., longest] = &self.tiers;
        let tier = self.tiers.iter().find(|tier| tier.minutes >= minutes).unwrap_or(longest);
        let (latest_ns, latest) = &self.latest;
        let running = (tier.totals.ns > 0).then(|| (*latest_ns, tier.current(latest)));
        let aged =
            |(end_ns, data): (u64, Sample)| Aged { age_ms: now_ns.saturating_sub(end_ns) / 1_000_000, data };
        Past {
            step_ms: tier.step_ns / 1_000_000,
            samples: tier.samples.iter().cloned().chain(running).map(aged).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_days_leave_one_that_is_averaged_and_keeps_its_peaks() {
        let mut day = Day::new();
        let end = 2 * 86_400;
        for second in 1..=end {
            let mut totals = Totals { ns: SECOND_NS, commands: second % 2 * 200, ..Totals::default() };
            totals.latency_us.record(if second % 50 == 0 { 4_000 } else { 100 });
            let mut sample = Sample::default();
            sample.lag = if second == end - 1_000 { 77 } else { 0 };
            day.add(second * SECOND_NS, &sample, &totals);
        }
        assert_eq!(day.tiers.each_ref().map(|tier| tier.samples.len()), [240, 240, 288]);
        let past = serde_json::to_value(day.past(24 * 60, end * SECOND_NS)).unwrap();
        let samples = past["samples"].as_array().unwrap();
        assert_eq!((&samples[0]["age_ms"], &samples[287]["age_ms"]), (&86_100_000.into(), &0.into()));
        for data in samples.iter().map(|sample| &sample["data"]) {
            assert_eq!(data["commands_per_second"], 100);
            assert!(data["p50_us"].as_u64() <= Some(128) && data["p99_us"].as_u64() > Some(2_048), "{data}");
        }
        assert_eq!(samples.iter().filter(|sample| sample["data"]["lag"] == 77).count(), 1);
    }
}
