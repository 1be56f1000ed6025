//! Deciding when and where to split a range.

use alloc::vec::Vec;

use crate::range::RangeKey;
use crate::slice::Slice;

/// The size and load thresholds above which a slice should split.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SplitPolicy {
    /// The largest size that needs no split, in bytes. Default: 64 MiB.
    pub bytes_max: u64,
    /// The highest request rate that needs no split, per second. Default: 5,000.
    pub requests_per_s_max: u64,
    /// The limit to pass to [`LoadSample::new`]. Default: 256.
    pub samples_max: usize,
}

impl Default for SplitPolicy {
    fn default() -> SplitPolicy {
        SplitPolicy { bytes_max: 64 << 20, requests_per_s_max: 5_000, samples_max: 256 }
    }
}

/// Why a slice should split.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitReason {
    /// The slice's size exceeds [`SplitPolicy::bytes_max`].
    Size,
    /// The slice's request rate exceeds [`SplitPolicy::requests_per_s_max`].
    Load,
}

impl SplitPolicy {
    /// Returns why a slice of this size and request rate should split, or `None` if it is within both
    /// thresholds. Size takes precedence, because load may be transient.
    #[must_use]
    pub fn reason(&self, bytes: u64, requests_per_s: u64) -> Option<SplitReason> {
        match () {
            () if bytes > self.bytes_max => Some(SplitReason::Size),
            () if requests_per_s > self.requests_per_s_max => Some(SplitReason::Load),
            () => None,
        }
    }
}

/// Returns the key that divides `slice` most evenly by size; it becomes the first key of the upper half.
/// `keys` yields the slice's keys in order, each with its size in bytes.
///
/// Returns `None` if no key has any bytes before it, as with fewer than two keys. O(keys).
///
/// # Panics
/// If a key is outside `slice`.
#[must_use]
pub fn split_by_size<'a>(
    slice: &Slice<RangeKey>,
    keys: impl Iterator<Item = (&'a RangeKey, u64)> + Clone,
) -> Option<RangeKey> {
    let total: u128 = keys.clone().map(|(_, bytes)| u128::from(bytes)).sum();
    let mut before: u128 = 0;
    let mut best: Option<(u128, &RangeKey)> = None;
    for (key, bytes) in keys {
        assert!(slice.contains(key), "a key outside the slice can't split it");
        let uneven = total.abs_diff(2 * before);
        // The lower half must not be empty.
        if before > 0 && best.is_none_or(|(least, _)| uneven < least) {
            best = Some((uneven, key));
        }
        before += u128::from(bytes);
    }
    assert!(before == total, "both passes see the same keys");
    best.map(|(_, key)| key.clone())
}

/// A bounded, evenly spaced sample of the keys requested from a slice, used to find the median of its load.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadSample {
    kept: Vec<RangeKey>,
    limit: usize,
    /// One request in every `stride` is sampled.
    stride: u64,
    requests: u64,
}

impl LoadSample {
    /// Creates an empty sample of at most `limit` keys.
    ///
    /// # Panics
    /// If `limit` is below 4, too few to estimate a median.
    #[must_use]
    pub fn new(limit: usize) -> LoadSample {
        assert!(limit >= 4, "a median needs samples");
        LoadSample { kept: Vec::new(), limit, stride: 1, requests: 0 }
    }

    /// Counts a request, calling `key` only if it is sampled. When the sample is full, every second key is
    /// dropped and the sampling rate is halved.
    pub fn request(&mut self, key: impl FnOnce() -> RangeKey) {
        if self.requests.is_multiple_of(self.stride) {
            if self.kept.len() == self.limit {
                let mut at = 0;
                self.kept.retain(|_| {
                    at += 1;
                    at % 2 == 1
                });
                self.stride = self.stride.saturating_mul(2);
            }
            if self.requests.is_multiple_of(self.stride) {
                self.kept.push(key());
            }
        }
        self.requests += 1;
        assert!(self.kept.len() <= self.limit, "the sample is bounded");
    }

    /// Returns the number of requests, sampled or not, since creation or the last [`LoadSample::restart`].
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.requests
    }

    /// Clears the sample and the request count, to start a new measurement period.
    pub fn restart(&mut self) {
        *self = LoadSample::new(self.limit);
    }

    /// Returns the key that divides the sampled requests within `slice` most evenly; it becomes the first key
    /// of the upper half.
    ///
    /// Returns `None` with fewer than four samples, or if one half would keep at least three quarters of the
    /// load. Such a split would only relocate a hot key.
    #[must_use]
    pub fn split_point(&self, slice: &Slice<RangeKey>) -> Option<RangeKey> {
        let mut keys: Vec<&RangeKey> = self.kept.iter().filter(|key| slice.contains(key)).collect();
        if keys.len() < 4 {
            return None;
        }
        keys.sort_unstable();
        let middle = keys[keys.len() / 2];
        // All requests for a key go to one half, so split either just before or just after the median key.
        let before = keys.partition_point(|key| *key < middle);
        let through = keys.partition_point(|key| *key <= middle);
        let (at, left) = if keys.len().abs_diff(2 * before) <= keys.len().abs_diff(2 * through) {
            (Some(middle), before)
        } else {
            (keys.get(through).copied(), through)
        };
        let most = left.max(keys.len() - left);
        assert!(
            most <= keys.len() && 2 * most >= keys.len(),
            "the larger half has at least half of the samples"
        );
        if 4 * most >= 3 * keys.len() {
            return None;
        }
        assert!(at.is_none_or(|at| at > slice.low()), "the lower half is not empty");
        at.cloned()
    }
}
