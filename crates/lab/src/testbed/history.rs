//! Statistics and checks over samples.

use std::ops::Range;

use super::admin::number;
use super::{MS, SECOND, Sample};

/// The nearest-rank percentile; NaN of no values, so that no comparison with it holds.
pub(crate) fn percentile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (share * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
}

pub(crate) fn median(values: &[f64]) -> f64 {
    percentile(values, 0.5)
}

/// A selection of samples.
pub(crate) struct History<'a>(pub(crate) Vec<&'a Sample>);

impl<'a> History<'a> {
    pub(crate) fn of(samples: &'a [Sample]) -> History<'a> {
        History(samples.iter().collect())
    }

    pub(crate) fn filter(&self, keep: &dyn Fn(&Sample) -> bool) -> History<'a> {
        History(self.0.iter().copied().filter(|sample| keep(sample)).collect())
    }

    pub(crate) fn labelled(&self, label: &str) -> History<'a> {
        self.filter(&|sample| sample.label == label)
    }

    pub(crate) fn ok(&self) -> History<'a> {
        self.filter(&Sample::is_ok)
    }

    pub(crate) fn begun_in(&self, window: &Range<u64>) -> History<'a> {
        self.filter(&|sample| window.contains(&sample.began_ns))
    }

    pub(crate) fn count(&self) -> f64 {
        self.0.len() as f64
    }

    pub(crate) fn ok_percent(&self) -> f64 {
        100.0 * self.ok().count() / self.count()
    }

    /// A percentile of the latency of successful requests.
    pub(crate) fn latency_ms(&self, share: f64) -> f64 {
        percentile(&self.ok().0.iter().map(|sample| sample.latency_ms()).collect::<Vec<_>>(), share)
    }

    /// When requests succeeded, in ascending order.
    pub(crate) fn success_times(&self) -> Vec<u64> {
        let mut times: Vec<u64> = self.ok().0.iter().map(|sample| sample.ended_ns).collect();
        times.sort_unstable();
        times
    }

    pub(crate) fn per_second(&self, window: &Range<u64>) -> f64 {
        let done = self.ok().filter(&|sample| window.contains(&sample.ended_ns));
        done.count() * SECOND as f64 / (window.end - window.start) as f64
    }

    /// For each `read` of a counter that one `write` client increments from 0: how long its value had been outdated when the read
    /// began, in milliseconds. A fresh read counts as 0.
    pub(crate) fn read_ages_ms(&self) -> Vec<f64> {
        let acknowledged = self.labelled("write").success_times();
        let age = |read: &&Sample| {
            let outdated_ns = acknowledged.get(number(&read.reply) as usize);
            outdated_ns.map_or(0, |at_ns| read.began_ns.saturating_sub(*at_ns)) as f64 / MS as f64
        };
        self.labelled("read").ok().0.iter().map(age).collect()
    }
}

pub(crate) fn stale_percent(ages_ms: &[f64]) -> f64 {
    100.0 * ages_ms.iter().filter(|age| **age > 0.0).count() as f64 / ages_ms.len() as f64
}
