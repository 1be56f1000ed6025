//! A histogram with power-of-two buckets.

use serde::{Deserialize, Serialize};

const BUCKETS: usize = 28;

/// Bucket `i` counts the values above 2^(i-1) up to and including 2^i; the last one also all larger values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Log2 {
    counts: [u64; BUCKETS],
    sum: u64,
}

impl Log2 {
    #[inline]
    pub fn record(&mut self, value: u64) {
        let bucket = (u64::BITS - value.saturating_sub(1).leading_zeros()) as usize;
        self.counts[bucket.min(BUCKETS - 1)] += 1;
        self.sum = self.sum.saturating_add(value);
    }

    pub(crate) fn add(&mut self, other: &Log2) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count += more;
        }
        self.sum = self.sum.saturating_add(other.sum);
    }

    /// The number of values in each bucket, by its index.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (u8, u64)> {
        (0..).zip(self.counts)
    }

    /// Adds values to a bucket, but not to the sum.
    pub(crate) fn add_to_bucket(&mut self, bucket: u8, count: u64) {
        self.counts[usize::from(bucket).min(BUCKETS - 1)] += count;
    }

    /// What was recorded since an earlier copy.
    pub(crate) fn since(&self, before: &Log2) -> Log2 {
        let counts = std::array::from_fn(|bucket| self.counts[bucket].saturating_sub(before.counts[bucket]));
        Log2 { counts, sum: self.sum.saturating_sub(before.sum) }
    }

    pub fn sum(&self) -> u64 {
        self.sum
    }

    /// Interpolated within its bucket. `None` if nothing was recorded.
    pub fn percentile(&self, percent: u64) -> Option<u64> {
        let mut rank = (self.count() * percent).div_ceil(100).max(1);
        for (bucket, count) in self.counts.into_iter().enumerate() {
            if rank <= count {
                let half = (1u64 << bucket) / 2;
                return Some(half + half.saturating_mul(rank) / count);
            }
            rank -= count;
        }
        None
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Sum, count, and each bucket's upper bound and count, with values multiplied by `unit`.
    pub(crate) fn buckets(&self, unit: f64) -> (f64, u64, Vec<(f64, u64)>) {
        let bounds = (0..BUCKETS - 1).map(|bucket| (1u64 << bucket) as f64 * unit).chain([f64::INFINITY]);
        (self.sum as f64 * unit, self.count(), bounds.zip(self.counts).collect())
    }

    /// The upper bound of each non-empty bucket, with the number of values up to it.
    pub(crate) fn cumulative(&self) -> impl Iterator<Item = (u64, u64)> {
        self.counts.iter().enumerate().filter(|(_, count)| **count > 0).scan(0, |seen, (bucket, count)| {
            *seen += count;
            Some((1 << bucket, *seen))
        })
    }

    /// The upper bound of the bucket that holds a quantile; 0 if nothing was recorded.
    pub fn quantile_bound(&self, permille: u64) -> u64 {
        let rank = (self.count() * permille).div_ceil(1_000);
        self.cumulative().find(|(_, seen)| *seen >= rank).map_or(0, |(bound, _)| bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_lies_within_its_bucket() {
        let mut histogram = Log2::default();
        assert_eq!(histogram.percentile(50), None);
        (0..100).for_each(|at| histogram.record(if at < 90 { 100 } else { 1_000 }));
        assert_eq!([45, 90, 95].map(|percent| histogram.percentile(percent)), [96, 128, 768].map(Some));
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let mut histogram = Log2::default();
        [0, 1, 2, 3, 4, 5, 4_096, 4_097].into_iter().for_each(|value| histogram.record(value));
        assert_eq!(
            histogram.cumulative().collect::<Vec<_>>(),
            [(1, 2), (2, 3), (4, 5), (8, 6), (4_096, 7), (8_192, 8)]
        );
        assert_eq!(histogram.quantile_bound(500), 4);
        histogram.record(u64::MAX);
        assert_eq!(histogram.buckets(1.0).2.last(), Some(&(f64::INFINITY, 1)));
    }
}
