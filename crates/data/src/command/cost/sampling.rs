//! Adds up the costs of a command's parts, without estimating all of them once the command is known to be long.

use super::LONG_NS;

/// Once the sum is long even without its costliest part, so many further parts show how common costly ones are.
const FURTHER_PARTS: u32 = 4;

/// The costs of the first parts of a command.
///
/// The costliest part is kept apart, because one part says nothing about the others: they may all be cheap, or every tenth may be like it.
#[derive(Default)]
pub(super) struct Sample {
    parts: u32,
    /// The parts that were added once `others_ns` was long.
    further_parts: u32,
    costliest_ns: f64,
    others_ns: f64,
}

impl Sample {
    #[inline]
    pub(super) fn add(&mut self, ns: f64) {
        self.parts += 1;
        self.further_parts += u32::from(self.others_ns >= LONG_NS);
        self.others_ns += self.costliest_ns.min(ns);
        self.costliest_ns = self.costliest_ns.max(ns);
    }

    /// The cost of the `left` remaining parts, or `None` if the next one should be added first.
    #[inline]
    pub(super) fn extrapolate(&self, left: usize) -> Option<f64> {
        (self.further_parts >= FURTHER_PARTS)
            .then(|| self.others_ns / f64::from(self.parts - 1) * left as f64)
    }

    #[inline]
    fn total_ns(&self) -> f64 {
        self.costliest_ns + self.others_ns
    }
}

/// The sum of `costs`, which is extrapolated once it is long.
#[inline]
pub(crate) fn sum(mut costs: impl Iterator<Item = f64>) -> f64 {
    let mut sample = Sample::default();
    while let Some(ns) = costs.next() {
        sample.add(ns);
        if let Some(rest_ns) = sample.extrapolate(costs.size_hint().0) {
            return sample.total_ns() + rest_ns;
        }
    }
    sample.total_ns()
}

#[cfg(test)]
mod tests {
    use core::iter::{once, repeat_n};

    use super::*;

    #[test]
    fn one_costly_part_counts_once_wherever_it_is() {
        for before in [0, 1, 3, 50, 100] {
            let costs =
                repeat_n(1_000.0, before).chain(once(40.0 * LONG_NS)).chain(repeat_n(1_000.0, 100 - before));
            assert_eq!(sum(costs) as u64, 400_100_000, "after {before} parts");
        }
    }

    #[test]
    fn equal_parts_are_extrapolated_from_a_few() {
        let mut estimated = 0;
        let total_ns = sum(repeat_n(LONG_NS, 1_000).inspect(|_| estimated += 1));
        assert_eq!((total_ns as u64, estimated), (10_000_000_000, 2 + FURTHER_PARTS));
    }

    #[test]
    fn costly_parts_that_recur_count_however_many_cheap_ones_lie_between() {
        for period in [2, 5, 20, 100] {
            let costs = (0..100 * period).map(|at| if at % period == 0 { LONG_NS } else { 1_000.0 });
            let share = sum(costs) / (100.0 * LONG_NS);
            assert!((0.5..2.0).contains(&share), "{share} of the cost with a period of {period}");
        }
    }
}
