//! Modulo hashing, a baseline for comparison with slots and the ring.

use core::num::NonZeroU32;

use xxhash_rust::xxh3::xxh3_64;

/// Assigns a key to node `hash(key) % n`. Growing from n to n + 1 nodes moves n / (n + 1) of the keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Modulo {
    nodes: NonZeroU32,
}

impl Modulo {
    /// Creates a partitioner over `nodes` nodes.
    #[must_use]
    pub fn new(nodes: NonZeroU32) -> Modulo {
        Modulo { nodes }
    }

    /// Returns the index in `0..nodes` of the node that owns `key`. O(key length).
    #[must_use]
    #[inline]
    pub fn index(&self, key: &[u8]) -> u32 {
        let index = xxh3_64(key) % u64::from(self.nodes.get());
        debug_assert!(index < u64::from(self.nodes.get()), "a remainder is below the divisor");
        index as u32
    }
}
