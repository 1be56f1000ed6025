//! The keys of a partition that has been dropped, freed in steps and in the order of their addresses.
//!
//! The table's order is unrelated to the addresses. In that order each key would miss the processor's caches, and nearly all of the
//! allocator's pages would become empty in the last steps, and so return to the system at once.
//!
//! Invariant: addresses decide only which keys a step frees, never how many steps there are.

use core::cmp::Reverse;
use core::fmt;
use std::collections::BinaryHeap;

use crate::Partition;
use crate::store::BUCKETS;
use crate::store::contents::Contents;
use crate::store::slot::Slot;

/// Sorting the buckets, and freeing the empty ones, each take this fraction of the steps that freeing the keys does.
const BUCKET_STEPS_DIVISOR: usize = 4;

/// A key table that nothing reads any more. Dropping it frees the rest at once.
pub struct RetiredTable {
    /// Its buckets move to `sorted`.
    contents: Contents,
    bytes: u64,
    /// Each has its lowest address last.
    sorted: Vec<Vec<Slot>>,
    /// The lowest address of each of those that is not empty, with its position.
    lowest: BinaryHeap<Reverse<(usize, usize)>>,
}

impl fmt::Debug for RetiredTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RetiredTable").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

fn address(slot: &Slot) -> usize {
    slot.key().as_ptr().addr()
}

impl RetiredTable {
    /// Takes the keys of a partition, which is then fit only to be dropped. O(1).
    pub fn take(partition: &mut Partition) -> RetiredTable {
        let contents = core::mem::take(&mut partition.store.contents);
        let bytes = contents.memory_bytes();
        RetiredTable { contents, bytes, sorted: Vec::new(), lowest: BinaryHeap::new() }
    }

    /// The memory that the keys had when they were taken, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.bytes
    }

    /// Frees about `bytes`, or spends a similar time on the buckets. Returns what is left, if anything is.
    #[must_use]
    pub fn free(mut self, bytes: u64) -> Option<RetiredTable> {
        let steps = usize::try_from(self.bytes / bytes.max(1)).unwrap_or(usize::MAX).max(1);
        let buckets = (BUCKETS * BUCKET_STEPS_DIVISOR).div_ceil(steps);
        if !self.contents.buckets.is_empty() {
            (0..buckets).for_each(|_| self.sort_bucket());
        } else if !self.lowest.is_empty() {
            (0..self.contents.len().div_ceil(steps)).for_each(|_| self.free_lowest());
        } else {
            self.sorted.truncate(self.sorted.len().saturating_sub(buckets));
        }
        (!self.sorted.is_empty()).then_some(self)
    }

    fn sort_bucket(&mut self) {
        let Some(bucket) = self.contents.buckets.pop() else { return };
        let mut slots = bucket.into_slots();
        slots.retain(|slot| !slot.is_vacant());
        slots.sort_by_cached_key(|slot| Reverse(address(slot)));
        self.lowest.extend(slots.last().map(|slot| Reverse((address(slot), self.sorted.len()))));
        self.sorted.push(slots);
    }

    fn free_lowest(&mut self) {
        let Some(Reverse((_, position))) = self.lowest.pop() else { return };
        let slots = &mut self.sorted[position];
        slots.pop();
        self.lowest.extend(slots.last().map(|slot| Reverse((address(slot), position))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_frees_its_share_of_the_keys_from_the_lowest_address_on() {
        let mut partition = Partition::new([0; 16]);
        for key in (0..4_000u32).map(u32::to_be_bytes) {
            partition.store.share_entry(&Slot::of_string(&key, b"value", None));
        }
        let mut all: Vec<usize> = partition.store.contents.iter().map(address).collect();
        all.sort_unstable();
        let mut table = RetiredTable::take(&mut partition);
        let bytes = table.memory_bytes() / 8;
        let mut counts = Vec::new();
        while let Some(rest) = table.free(bytes) {
            table = rest;
            let mut left: Vec<usize> =
                table.contents.iter().chain(table.sorted.iter().flatten()).map(address).collect();
            left.sort_unstable();
            assert!(all.ends_with(&left));
            counts.push(left.len());
        }
        assert_eq!(counts, [4_000, 4_000, 3_500, 3_000, 2_500, 2_000, 1_500, 1_000, 500, 0, 0]);
    }
}
