//! The sampled part of a profile: which requests to look at, the most frequent names, and the sizes of values.

use std::hash::{BuildHasher, Hasher};

use foldhash::fast::FixedState;
use keypact_node::internal::sorted::{CompactSort, SortedMap};
use serde::{Deserialize, Serialize};

/// Longer keys are tracked, and shown, by this many of their first bytes.
pub(super) const KEY_BYTES_MAX: usize = 512;
/// After this many samples within a second, a sampler takes half as many.
const SAMPLES_PER_INTERVAL: u32 = 128;

#[inline]
pub(super) fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let mut hasher = FixedState::with_seed(seed).build_hasher();
    hasher.write(bytes);
    hasher.finish()
}

/// Takes every request while there are few, and about 100 a second however many there are.
#[derive(Clone, Debug)]
pub(super) struct Sampler {
    /// The mean distance between samples. The distances are random, so that no periodic workload hides between them.
    interval: u32,
    countdown: u32,
    /// Since the last tick or change of the interval.
    taken: u32,
    draws: u64,
}

impl Default for Sampler {
    fn default() -> Sampler {
        Sampler { interval: 1, countdown: 1, taken: 0, draws: 0 }
    }
}

impl Sampler {
    /// If this request is a sample, the number of requests that it stands for.
    #[inline]
    pub(super) fn next(&mut self) -> Option<u64> {
        self.countdown -= 1;
        if self.countdown == 0 { Some(self.take()) } else { None }
    }

    /// Passes over a request unless it is due to be a sample. Returns whether it did.
    #[inline(always)]
    pub(super) fn skip(&mut self) -> bool {
        let skips = self.countdown > 1;
        self.countdown -= u32::from(skips);
        skips
    }

    #[cold]
    fn take(&mut self) -> u64 {
        let weight = self.interval;
        self.taken += 1;
        if self.taken == SAMPLES_PER_INTERVAL {
            self.interval = (2 * weight).min(1 << 20);
            self.taken = SAMPLES_PER_INTERVAL / 4;
        }
        self.draw();
        weight.into()
    }

    fn draw(&mut self) {
        self.draws += 1;
        self.countdown = 1 + random_below(self.draws, u64::from(2 * self.interval - 1)) as u32;
    }

    pub(super) fn tick(&mut self) {
        let taken = std::mem::take(&mut self.taken);
        if taken < SAMPLES_PER_INTERVAL / 4 && self.interval > 1 {
            self.interval /= 2;
            self.draw();
        }
    }
}

/// The `draw`th of a fixed sequence of pseudorandom numbers.
pub(super) fn random_below(draw: u64, bound: u64) -> u64 {
    foldhash::quality::FixedState::with_seed(0).hash_one(draw) % bound
}

#[derive(Clone, Debug)]
pub(super) struct Counter {
    pub(super) name: Vec<u8>,
    /// Since the name got the counter, so never too high.
    pub(super) weight: u64,
    pub(super) samples: u32,
}

#[derive(Clone, Debug)]
struct Rank {
    /// Of the counter's name.
    hash: u64,
    /// The counter's weight plus that of the counters which it replaced.
    weight: u64,
}

/// The heaviest names of a stream, by the Space-Saving algorithm of Metwally, Agrawal and El Abbadi. Every name with more than one
/// `CAPACITY`th of the total weight has a counter.
#[derive(Clone, Default, Debug)]
pub(super) struct Heaviest<const CAPACITY: usize> {
    /// One for each counter. They are apart from the counters, so that a search reads little memory.
    ranks: Vec<Rank>,
    counters: Vec<Counter>,
}

impl<const CAPACITY: usize> Heaviest<CAPACITY> {
    /// O(`CAPACITY`).
    pub(super) fn add(&mut self, name: &[u8], weight: u64) -> &mut Counter {
        let name = &name[..name.len().min(KEY_BYTES_MAX)];
        let hash = hash(0, name);
        let known =
            (0..self.ranks.len()).find(|at| self.ranks[*at].hash == hash && self.counters[*at].name == name);
        let at = known.unwrap_or_else(|| self.replace_lightest(hash, name));
        self.ranks[at].weight = self.ranks[at].weight.saturating_add(weight);
        let counter = &mut self.counters[at];
        counter.weight = counter.weight.saturating_add(weight);
        counter.samples = counter.samples.saturating_add(1);
        counter
    }

    fn replace_lightest(&mut self, hash: u64, name: &[u8]) -> usize {
        if self.ranks.len() < CAPACITY {
            self.ranks.push(Rank { hash, weight: 0 });
            self.counters.push(Counter { name: name.to_vec(), weight: 0, samples: 0 });
            return self.ranks.len() - 1;
        }
        let at = (0..CAPACITY).min_by_key(|at| self.ranks[*at].weight).expect("the capacity is not 0");
        let counter = &mut self.counters[at];
        name.clone_into(&mut counter.name);
        self.ranks[at].hash = hash;
        counter.weight = 0;
        counter.samples = 0;
        at
    }

    pub(super) fn counters(&self) -> &[Counter] {
        &self.counters
    }

    pub(super) fn halve(&mut self) {
        for rank in &mut self.ranks {
            rank.weight /= 2;
        }
        for counter in &mut self.counters {
            counter.weight /= 2;
            counter.samples = counter.samples.div_ceil(2);
        }
    }
}

/// The `count` heaviest, in descending order, with the weights of equal names added up.
pub(super) fn heaviest<'a>(
    names: impl Iterator<Item = (&'a [u8], u64)>,
    count: usize,
) -> Vec<(Vec<u8>, u64)> {
    let mut sums = SortedMap::<&[u8], u64>::new();
    for (name, weight) in names {
        *sums.entry(name).or_default() += weight;
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.compact_sort_by_key(|(_, weight)| std::cmp::Reverse(*weight));
    sums.into_iter().take(count).map(|(name, weight)| (name.to_vec(), weight)).collect()
}

/// A histogram with four buckets for each power of two.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Sizes {
    pub(super) samples: u64,
    /// By their lower bounds: the weight, and the largest size seen.
    buckets: SortedMap<u64, (u64, u64)>,
}

impl Sizes {
    pub(super) fn record(&mut self, bytes: u64, weight: u64) {
        let shift = bytes.max(1).ilog2().saturating_sub(2);
        self.samples += 1;
        self.add_to_bucket(bytes >> shift << shift, (weight, bytes));
    }

    fn add_to_bucket(&mut self, bound: u64, (weight, largest): (u64, u64)) {
        let (own_weight, own_largest) = self.buckets.entry(bound).or_default();
        *own_weight += weight;
        *own_largest = largest.max(*own_largest);
    }

    pub(super) fn add(&mut self, other: &Sizes) {
        self.samples += other.samples;
        for (bound, bucket) in &other.buckets {
            self.add_to_bucket(*bound, *bucket);
        }
    }

    /// At most a quarter too high. 0 without samples.
    pub(super) fn percentile(&self, percent: u64) -> u64 {
        let total: u64 = self.buckets.values().map(|(weight, _)| weight).sum();
        let rank = (total * percent).div_ceil(100);
        let mut seen = 0;
        for (weight, largest) in self.buckets.values() {
            seen += weight;
            if seen >= rank {
                return *largest;
            }
        }
        0
    }

    pub(super) fn halve(&mut self) {
        self.buckets.retain(|_, (weight, _)| {
            *weight /= 2;
            *weight > 0
        });
        self.samples = if self.buckets.is_empty() { 0 } else { self.samples.div_ceil(2) };
    }
}
