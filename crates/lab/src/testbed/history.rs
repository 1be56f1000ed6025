//! Statistics and checks over samples.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use keypact_simulator::{Placed, check_order};

use super::admin::number;
use super::client::Outcome;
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
        let latencies_ms: Vec<f64> = self.ok().0.iter().map(|sample| sample.latency_ms()).collect();
        percentile(&latencies_ms, share)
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

    /// The longest time within `window` without a success.
    pub(crate) fn longest_gap_ms(&self, window: &Range<u64>) -> f64 {
        let inside = self.success_times().into_iter().filter(|at_ns| window.contains(at_ns));
        let marks: Vec<u64> = [window.start].into_iter().chain(inside).chain([window.end]).collect();
        marks.windows(2).map(|pair| (pair[1] - pair[0]) as f64 / MS as f64).fold(0.0, f64::max)
    }

    /// For each `read` of a counter that one `write` client increments: how long its value had been outdated when the read began, in
    /// milliseconds. A fresh read counts as 0.
    pub(crate) fn read_ages_ms(&self) -> Vec<f64> {
        let writes = self.labelled("write").ok().0;
        let age = |read: &&Sample| {
            let seen = writes.partition_point(|write| number(&write.reply) <= number(&read.reply));
            let age_ns = match writes.get(seen) {
                Some(missed) => read.began_ns.saturating_sub(missed.ended_ns),
                None => 0,
            };
            age_ns as f64 / MS as f64
        };
        self.labelled("read").ok().0.iter().map(age).collect()
    }

    /// Whether increments of one counter (label `write`) and reads of it are linearizable. Each reply gives an operation's place in
    /// the order, which must respect real time. Places that no reply accounts for need an earlier increment with an unknown outcome.
    pub(crate) fn is_linearizable_counter(&self) -> bool {
        let place = |sample: &&Sample| Placed {
            position: number(&sample.reply),
            is_write: sample.label == "write",
            invoked_ns: sample.began_ns,
            returned_ns: sample.ended_ns,
            client: sample.node as u32,
        };
        let mut placed: Vec<Placed> = self.ok().0.iter().map(place).collect();
        let mut unknown = self.labelled("write").filter(&|sample| sample.outcome == Outcome::Unknown).0;
        unknown.sort_by_key(|sample| Reverse(sample.began_ns));
        let taken: BTreeSet<u64> =
            placed.iter().filter(|each| each.is_write).map(|each| each.position).collect();
        let last = placed.iter().map(|each| each.position).max().unwrap_or(0);
        for position in (1..=last).filter(|position| !taken.contains(position)) {
            let Some(earliest) = unknown.pop() else { return false };
            placed.push(Placed { position, returned_ns: u64::MAX, ..place(&earliest) });
        }
        check_order("counter", &mut placed).is_ok()
    }
}

pub(crate) fn stale_percent(ages_ms: &[f64]) -> f64 {
    100.0 * ages_ms.iter().filter(|age| **age > 0.0).count() as f64 / ages_ms.len() as f64
}
