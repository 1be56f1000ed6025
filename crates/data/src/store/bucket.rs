//! An ordered hash table with linear probing.
//!
//! A tag's home position rises with the tag, and collisions are kept sorted by tag and key. The table is therefore
//! in `SCAN` order, and its size need not be a power of two, which keeps it between 2/3 and 5/6 full as it grows.
//!
//! Snapshots, relocations and `SCAN` deliver keys in that order too. They crowd one end of a table that is still too small
//! for them, so neither a search nor an insertion may take time in proportion to a run of occupied slots.

use super::slot::Slot;

/// Smaller tables double; larger ones grow to the allocator's next size class.
const DOUBLE_BELOW: usize = 32;
const MIN_HOMES: usize = 5;
/// Room for collisions beyond the last home.
const SPARE_SLOTS: usize = 12;
/// A probe that has passed this many slots continues by exponential search.
const LINEAR_PROBES: usize = 24;
/// A table that is over 2/5 full grows rather than shift more slots. Random keys hardly ever form such a run.
const MAX_SHIFT: usize = 512;

#[derive(Default)]
pub(crate) struct Bucket {
    /// There is no vacancy between an entry and its home. Collisions at the end extend the vector.
    slots: Vec<Slot>,
    homes: u32,
    len: u32,
}

/// The most homes that take no more memory than `homes` do. Allocators round a size up to one of four classes per doubling.
fn fill_size_class(homes: usize) -> usize {
    let bytes = (homes + SPARE_SLOTS) * size_of::<Slot>();
    bytes.next_multiple_of(1 << (bytes.ilog2() - 2)) / size_of::<Slot>() - SPARE_SLOTS
}

impl Bucket {
    pub(crate) fn len(&self) -> usize {
        self.len as usize
    }

    #[inline]
    fn home(&self, tag: u32) -> usize {
        ((u64::from(tag) * u64::from(self.homes)) >> 32) as usize
    }

    /// The first position from the home of `tag` that does not hold a lower tag.
    #[inline(always)]
    fn probe(&self, tag: u32) -> usize {
        let home = self.home(tag);
        let mut index = home;
        while self.slots.get(index).is_some_and(|slot| slot.tag() < tag) {
            index += 1;
            if index == home + LINEAR_PROBES {
                return self.gallop(index, tag);
            }
        }
        index
    }

    /// Exponential search from `start`, which is at or after the home of `tag`. From there on, no lower tag follows a vacancy.
    #[cold]
    fn gallop(&self, mut start: usize, tag: u32) -> usize {
        let mut step = LINEAR_PROBES;
        while self.slots.get(start + step).is_some_and(|slot| slot.tag() < tag) {
            (start, step) = (start + step, step * 4);
        }
        start + self.slots[start..self.slots.len().min(start + step)].partition_point(|slot| slot.tag() < tag)
    }

    /// The position of a key, or where it would be inserted.
    #[inline(always)]
    fn search(&self, tag: u32, key: &[u8]) -> Result<usize, usize> {
        let mut index = self.probe(tag);
        while let Some(slot) = self.slots.get(index).filter(|slot| slot.tag() == tag && !slot.is_vacant()) {
            match slot.key().cmp(key) {
                core::cmp::Ordering::Less => index += 1,
                core::cmp::Ordering::Equal => return Ok(index),
                core::cmp::Ordering::Greater => break,
            }
        }
        Err(index)
    }

    #[inline]
    pub(super) fn find(&self, tag: u32, key: &[u8]) -> Option<&Slot> {
        self.search(tag, key).ok().map(|index| &self.slots[index])
    }

    #[inline]
    pub(super) fn find_mut(&mut self, tag: u32, key: &[u8]) -> Option<&mut Slot> {
        self.search(tag, key).ok().map(|index| &mut self.slots[index])
    }

    /// Reads the first slots of a probe without branching on them, so that several cache misses overlap.
    #[inline]
    pub(super) fn prefetch(&self, tag: u32) -> u32 {
        let tag_at = |offset| self.slots.get(self.home(tag) + offset).map_or(0, Slot::tag);
        tag_at(0) ^ tag_at(4)
    }

    /// The first entry with this tag.
    #[inline]
    pub(super) fn first_with(&self, tag: u32) -> Option<&Slot> {
        self.slots.get(self.probe(tag)).filter(|slot| slot.tag() == tag && !slot.is_vacant())
    }

    /// The entries from `tag` on, by tag and key.
    pub(crate) fn iter_from(&self, tag: u32) -> impl Iterator<Item = &Slot> {
        self.slots[self.probe(tag)..].iter().filter(|slot| !slot.is_vacant())
    }

    /// The same for changes that keep each entry's key.
    pub(crate) fn iter_mut_from(&mut self, tag: u32) -> impl Iterator<Item = &mut Slot> {
        let start = self.probe(tag);
        self.slots[start..].iter_mut().filter(|slot| !slot.is_vacant())
    }

    /// Gives an empty table the size that it would have with `len` entries.
    pub(super) fn reserve(&mut self, len: usize) {
        let homes = len * 6 / 5 + 1;
        if self.len == 0 && homes > DOUBLE_BELOW.max(self.homes as usize) {
            self.resize(fill_size_class(homes));
        }
    }

    /// Returns the entry that the key had.
    pub(super) fn insert(&mut self, slot: Slot) -> Option<Slot> {
        let index = match self.search(slot.tag(), slot.key()) {
            Ok(index) => return Some(core::mem::replace(&mut self.slots[index], slot)),
            Err(index) => index,
        };
        let homes = self.homes as usize;
        let vacancy =
            self.slots[index..].iter().position(Slot::is_vacant).map_or(self.slots.len(), |run| index + run);
        if (self.len() + 1) * 6 > homes * 5 || (vacancy - index > MAX_SHIFT && self.len() * 5 > homes * 2) {
            self.resize(if homes < DOUBLE_BELOW {
                MIN_HOMES.max(homes * 2)
            } else {
                fill_size_class(homes + homes / 8)
            });
            return self.insert(slot);
        }
        self.place(vacancy, slot);
        if vacancy > index {
            self.slots[index..=vacancy].rotate_right(1);
        }
        self.len += 1;
        None
    }

    pub(super) fn remove(&mut self, tag: u32, key: &[u8]) -> Option<Slot> {
        let index = self.search(tag, key).ok()?;
        let old = core::mem::replace(&mut self.slots[index], Slot::vacant());
        let mut end = index + 1;
        while self.slots.get(end).is_some_and(|slot| !slot.is_vacant() && self.home(slot.tag()) < end) {
            end += 1;
        }
        self.slots[index..end].rotate_left(1);
        self.len -= 1;
        if self.homes as usize > MIN_HOMES.max(self.len() * 4) {
            self.resize(MIN_HOMES.max(self.len() * 2));
        }
        Some(old)
    }

    #[inline]
    fn place(&mut self, index: usize, slot: Slot) {
        if index < self.slots.len() {
            self.slots[index] = slot;
        } else {
            self.push(slot);
        }
    }

    #[inline]
    fn push(&mut self, slot: Slot) {
        if self.slots.len() == self.slots.capacity() {
            self.slots.reserve_exact(8);
        }
        self.slots.push(slot);
    }

    #[inline(never)]
    fn resize(&mut self, homes: usize) {
        let old =
            core::mem::replace(&mut self.slots, Vec::with_capacity(homes + (homes * 3 / 5).min(SPARE_SLOTS)));
        self.homes = u32::try_from(homes).expect("a bucket has fewer than 2^32 slots");
        for slot in old.into_iter().filter(|slot| !slot.is_vacant()) {
            for _ in self.slots.len()..self.home(slot.tag()) {
                self.slots.push(Slot::vacant());
            }
            self.push(slot);
        }
        self.slots.resize_with(self.slots.len().max(homes), Slot::vacant);
    }

    /// All slots, vacant ones included.
    pub(crate) fn into_slots(self) -> Vec<Slot> {
        self.slots
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::Kind;

    const KEYS: u32 = 5_000;

    /// The ascending tags of one of several sources.
    fn tags(source: u32) -> impl Iterator<Item = u32> {
        (0..KEYS).map(move |rank| rank * (u32::MAX / KEYS) + 2 * source)
    }

    #[test]
    fn a_growing_table_fills_each_size_class() {
        let sizes = core::iter::successors(Some(1_000), |homes| Some(fill_size_class(homes + homes / 8)));
        for (homes, kib) in sizes.skip(1).zip([20, 24, 28, 32, 40, 48, 56, 64]) {
            assert_eq!(homes + SPARE_SLOTS, (kib << 10) / size_of::<Slot>());
        }
    }

    #[test]
    fn a_reserved_table_takes_its_keys_without_growing() {
        let mut bucket = Bucket::default();
        bucket.reserve(KEYS as usize);
        let homes = bucket.homes;
        for tag in tags(0) {
            bucket.insert(Slot::inline(&tag.to_be_bytes(), Kind::String, &[]).with_tag(tag));
        }
        assert!(bucket.homes == homes && homes < KEYS * 3 / 2, "{homes} and {}", bucket.homes);
        assert!(tags(0).all(|tag| bucket.first_with(tag).is_some()));
    }

    #[test]
    fn keys_that_arrive_in_order_are_found_and_shift_few_others() {
        let mut bucket = Bucket::default();
        for (source, tag) in (0..3).flat_map(|source| tags(source).map(move |tag| (source, tag))) {
            let key = tag.to_be_bytes();
            assert!(bucket.first_with(tag).is_none());
            assert!(bucket.insert(Slot::inline(&key, Kind::String, &[]).with_tag(tag)).is_none());
            let behind = &bucket.slots[bucket.search(tag, &key).unwrap() + 1..];
            let shifted = behind.iter().take_while(|slot| !slot.is_vacant()).count();
            // The insertion may have joined two runs.
            assert!(shifted <= MAX_SHIFT + 8, "{shifted} slots in pass {source}");
            let earlier = tags(source).nth((tag / (u32::MAX / KEYS) / 2) as usize).unwrap();
            assert!(bucket.first_with(earlier).is_some() && bucket.first_with(earlier + 1).is_none());
        }
        assert!(bucket.iter_from(0).map(Slot::tag).is_sorted());
        assert!(bucket.len() == 3 * KEYS as usize && bucket.slots.len() < 2 * bucket.len());
    }
}
