//! Adds up the costs of a command's parts, without estimating all of them once the command is known to be long.

use super::LONG_NS;

/// Once the sum is long, so many further parts show whether that is due to a single one.
const FURTHER_PARTS: u32 = 4;

/// The costs of the first parts of a command.
#[derive(Default)]
pub(super) struct Sample {
    parts: u32,
    /// The parts that were added to a long sum.
    further_parts: u32,
    total_ns: f64,
    costliest_ns: f64,
}

impl Sample {
    #[inline]
    pub(super) fn add(&mut self, ns: f64) {
        self.parts += 1;
        self.further_parts += u32::from(self.total_ns >= LONG_NS);
        self.total_ns += ns;
        self.costliest_ns = self.costliest_ns.max(ns);
    }

    /// The cost of the `left` remaining parts, or `None` if the next one should be added first.
    ///
    /// The costliest part is left out. It is often the reason why the sum is long, and then says nothing about the others.
    #[inline]
    pub(super) fn extrapolate(&self, left: usize) -> Option<f64> {
        (self.further_parts >= FURTHER_PARTS)
            .then(|| (self.total_ns - self.costliest_ns) / f64::from(self.parts - 1) * left as f64)
    }
}

/// The sum of `costs`, which is extrapolated once it is long.
#[inline]
pub(crate) fn sum(mut costs: impl Iterator<Item = f64>) -> f64 {
    let mut sample = Sample::default();
    while let Some(ns) = costs.next() {
        sample.add(ns);
        if let Some(rest_ns) = sample.extrapolate(costs.size_hint().0) {
            return sample.total_ns + rest_ns;
        }
    }
    sample.total_ns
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
        assert_eq!((total_ns as u64, estimated), (10_000_000_000, 1 + FURTHER_PARTS));
    }
}
