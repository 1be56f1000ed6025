//! The simulator's only source of randomness: seeded ChaCha8. All draws use integers, so that debug and
//! release builds agree exactly.

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// A seeded, deterministic random number generator. Probabilities are in parts per million.
#[derive(Clone, Debug)]
pub struct Random {
    generator: ChaCha8Rng,
}

impl Random {
    /// Creates a generator. Equal seeds produce equal sequences.
    #[must_use]
    pub fn new(seed: u64) -> Random {
        Random { generator: ChaCha8Rng::seed_from_u64(seed) }
    }

    /// Returns 64 random bits.
    #[inline]
    pub fn bits(&mut self) -> u64 {
        self.generator.next_u64()
    }

    /// Returns a uniformly random number in `0..bound`.
    ///
    /// # Panics
    /// If `bound` is 0.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must be positive");
        // Multiply-shift has a bias of at most bound / 2^64, which is negligible here.
        ((u128::from(self.bits()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns a uniformly random number in `low..=high`.
    ///
    /// # Panics
    /// If `high < low`.
    #[inline]
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "low must not exceed high");
        low + self.below(high - low + 1)
    }

    /// Returns `true` with a probability of `ppm` parts per million. If `ppm` is 0, the generator does not
    /// advance.
    #[inline]
    pub fn chance(&mut self, ppm: u32) -> bool {
        ppm > 0 && self.below(1_000_000) < u64::from(ppm)
    }

    /// Returns a uniformly random index in `0..len`. Panics if `len` is 0.
    #[inline]
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns a uniformly random element of `from`.
    ///
    /// # Panics
    /// If `from` is empty.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.index(from.len())]
    }

    /// Shuffles `items` uniformly, in place.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.index(last + 1));
        }
    }

    /// Returns an independent generator seeded from this one, so that later draws from either do not affect
    /// the other.
    pub fn fork(&mut self) -> Random {
        Random::new(self.bits())
    }
}
