//! The key table with the indexes and totals derived from it.

use core::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use keypact_partitioning::range::KeyOrder;

use super::bucket::Bucket;
use super::deadlines::Deadlines;
use super::residency::{Residency, spillable_bytes};
use super::scope::{position, prefix_of};
use super::slot::{Paged, Slot};
use super::{BUCKETS, Location};
use crate::containers::tree::Tree;
use crate::disk::area::SPILL_BYTES_MIN;
use crate::entry::relocation::suitability::may_exceed_gossip;

/// What an entry counts besides its key and value. A small one takes about 30 bytes, but this decides where a logged eviction stops, so
/// it must equal the releases' figure.
const ENTRY_BYTES: u64 = 96;
/// What a deadline takes in its index.
const DEADLINE_BYTES: u64 = 32;
const PREFIX_CLASSES: usize = 256;
/// Copying a smaller string or element takes too little time to be worth an estimate.
pub(crate) const LARGE_ELEMENT_BYTES: usize = 256 * 1024;

/// What a panic unwinds with.
pub(super) type Payload = Box<dyn Any + Send>;

pub(crate) struct Contents {
    pub(crate) buckets: Vec<Bucket>,
    pub(crate) deadlines: Deadlines,
    /// The earliest field deadline of each hash that has one.
    pub(crate) field_deadlines: Deadlines,
    /// In a range partition, the position of every key.
    pub(crate) ordered: Tree,
    /// Key counts by a hash of the keyspace prefix. They let a fence skip the scan for nearly every unused prefix.
    prefix_counts: Vec<u64>,
    len: usize,
    payload_bytes: u64,
    key_bytes: u64,
    large_element_bytes: u64,
    may_exceed_gossip: usize,
    pub(crate) residency: Residency,
}

/// What one entry adds to [`Contents::memory_bytes`], apart from the ordered index.
pub(crate) fn entry_bytes(slot: &Slot) -> u64 {
    let deadlines = u64::from(slot.deadline().is_some()) + u64::from(slot.first_field_deadline().is_some());
    slot.payload_bytes() + ENTRY_BYTES + deadlines * DEADLINE_BYTES
}

/// The size of a string, or of a collection's largest item, if that is large; otherwise 0.
#[inline]
fn large_element_bytes(slot: &Slot) -> u64 {
    let bytes = match slot.paged() {
        Some(Paged::Collection(collection)) => collection.largest_item_bytes(),
        _ if slot.is_stub() => 0,
        _ => slot.text().len(),
    };
    if bytes < LARGE_ELEMENT_BYTES { 0 } else { bytes as u64 }
}

/// Whether copying the string, or one of the items, takes too long for the main thread.
pub(crate) fn is_huge(slot: &Slot) -> bool {
    large_element_bytes(slot) > crate::limits::PLAIN_VALUE_BYTES as u64
}

/// What one entry contributes to the totals and indexes. The default is that of no entry.
#[derive(Default)]
struct Contribution {
    payload_bytes: u64,
    large_element_bytes: u64,
    may_exceed_gossip: bool,
    deadline: Option<u64>,
    field_deadline: Option<u64>,
    spillable_bytes: u64,
}

impl Contribution {
    /// Also adds a stub or runs to `residency`, or removes them. Those are rare, so that is cheaper than returning their figures for every entry.
    #[inline(always)]
    fn of(slot: &Slot, is_added: bool, residency: &mut Residency) -> Contribution {
        match slot.small_bytes() {
            Some((payload_bytes, spillable_bytes)) => Contribution {
                payload_bytes,
                spillable_bytes,
                deadline: slot.deadline(),
                ..Contribution::default()
            },
            None => Contribution::of_large(slot, is_added, residency),
        }
    }

    fn of_large(slot: &Slot, is_added: bool, residency: &mut Residency) -> Contribution {
        residency.count_bookkeeping(slot, is_added);
        if slot.is_stub() || slot.has_runs() {
            Contribution::of_stub(slot, is_added, residency)
        } else {
            Contribution::measure(slot)
        }
    }

    /// As a function of its own, it lets the compiler remove all tests for a stub or for runs from the other case.
    #[cold]
    #[inline(never)]
    fn of_stub(slot: &Slot, is_added: bool, residency: &mut Residency) -> Contribution {
        residency.count_stub(slot, is_added);
        residency.count_runs(slot, is_added);
        Contribution::measure(slot)
    }

    #[inline(always)]
    fn measure(slot: &Slot) -> Contribution {
        Contribution {
            spillable_bytes: spillable_bytes(slot),
            payload_bytes: slot.payload_bytes(),
            large_element_bytes: large_element_bytes(slot),
            may_exceed_gossip: may_exceed_gossip(slot),
            deadline: slot.deadline(),
            field_deadline: slot.first_field_deadline(),
        }
    }
}

fn prefix_class(key: &[u8]) -> Option<usize> {
    prefix_of(key).map(|prefix| xxhash_rust::xxh3::xxh3_64(prefix) as usize % PREFIX_CLASSES)
}

impl Default for Contents {
    fn default() -> Contents {
        Contents {
            buckets: (0..BUCKETS).map(|_| Bucket::default()).collect(),
            deadlines: Deadlines::default(),
            field_deadlines: Deadlines::default(),
            ordered: Tree::default(),
            prefix_counts: vec![0; PREFIX_CLASSES],
            len: 0,
            payload_bytes: 0,
            key_bytes: 0,
            large_element_bytes: 0,
            may_exceed_gossip: 0,
            residency: Residency::of([], SPILL_BYTES_MIN),
        }
    }
}

impl Contents {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.entries_bytes() + self.ordered.memory_bytes() as u64
    }

    /// The sum of [`entry_bytes`] over all entries.
    #[inline]
    pub(crate) fn entries_bytes(&self) -> u64 {
        let deadlines = self.deadlines.len() + self.field_deadlines.len();
        self.payload_bytes + self.len as u64 * ENTRY_BYTES + deadlines as u64 * DEADLINE_BYTES
    }

    /// The total length of the keys.
    pub(crate) fn key_bytes(&self) -> u64 {
        self.key_bytes
    }

    /// The sum of each value's largest element, among those of at least [`LARGE_ELEMENT_BYTES`].
    #[inline]
    pub(crate) fn large_element_bytes(&self) -> u64 {
        self.large_element_bytes
    }

    /// The number of entries that a gossip keyspace may be unable to hold.
    pub(crate) fn may_exceed_gossip(&self) -> usize {
        self.may_exceed_gossip
    }

    #[inline]
    pub(crate) fn bucket(&self, index: usize) -> &Bucket {
        &self.buckets[index]
    }

    /// Prepares for keys that arrive bucket by bucket. An empty one is sized like the one before, which saves growing it step by step.
    #[inline]
    pub(crate) fn reserve_like_previous(&mut self, at: Location) {
        if let [.., previous, bucket] = &mut self.buckets[..=usize::from(at.bucket)] {
            bucket.reserve(previous.len());
        }
    }

    /// The entry of `key`, expired or not.
    #[inline]
    pub(crate) fn find(&self, at: Location, key: &[u8]) -> Option<&Slot> {
        self.buckets[usize::from(at.bucket)].find(at.tag, key)
    }

    /// The entries from `start` on, by location and key.
    pub(crate) fn iter_from(&self, start: Location) -> impl Iterator<Item = (Location, &Slot)> {
        let buckets = self.buckets.iter().enumerate().skip(start.bucket.into());
        buckets.filter(|(_, table)| table.len() > 0).flat_map(move |(index, table)| {
            let bucket = index as u16;
            let slots = table.iter_from(if bucket == start.bucket { start.tag } else { 0 });
            slots.map(move |slot| (Location { bucket, tag: slot.tag() }, slot))
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.buckets.iter().filter(|bucket| bucket.len() > 0).flat_map(|bucket| bucket.iter_from(0))
    }

    /// The entry that the deadline index names; the least key if several match.
    pub(super) fn expiring(&self, deadline: u64, at: Location) -> &Slot {
        let mut slots = self.bucket(at.bucket.into()).iter_from(at.tag);
        slots.find(|slot| slot.deadline() == Some(deadline)).expect("the index names an entry")
    }

    /// The same for the index of field deadlines.
    pub(crate) fn with_first_field_deadline(&self, deadline: u64, at: Location) -> &Slot {
        let mut slots = self.bucket(at.bucket.into()).iter_from(at.tag);
        slots.find(|slot| slot.first_field_deadline() == Some(deadline)).expect("the index names an entry")
    }

    /// The number of keys that are gone at `at_ms` but not yet removed. It looks at `limit` places of each index.
    pub(crate) fn count_expired(&self, at_ms: u64, limit: usize) -> usize {
        let due = self.field_deadlines.iter().take_while(|(deadline, _)| *deadline <= at_ms).take(limit);
        let hashes = due.flat_map(|(deadline, at)| {
            let slots = self.bucket(at.bucket.into()).iter_from(at.tag);
            slots
                .take_while(move |slot| slot.tag() == at.tag)
                .filter(move |slot| slot.first_field_deadline() == Some(deadline))
        });
        let emptied =
            hashes.filter(|slot| !slot.is_visible(at_ms) && slot.deadline().is_none_or(|own| own > at_ms));
        self.deadlines.count_until(at_ms, limit) + emptied.count()
    }

    /// The same as [`Contents::count_expired`] among the keys that `counts` accepts, which takes a lookup for each.
    pub(crate) fn count_expired_among(
        &self,
        at_ms: u64,
        limit: usize,
        counts: &dyn Fn(&[u8]) -> bool,
    ) -> usize {
        let count = |index: &Deadlines, is_indexed: &dyn Fn(&Slot, u64) -> bool| -> usize {
            let due = index.iter().take_while(|(deadline, _)| *deadline <= at_ms).take(limit);
            let gone = |(deadline, at): (u64, Location)| {
                let slots =
                    self.bucket(at.bucket.into()).iter_from(at.tag).take_while(|slot| slot.tag() == at.tag);
                slots
                    .filter(|slot| {
                        is_indexed(slot, deadline) && !slot.is_visible(at_ms) && counts(slot.key())
                    })
                    .count()
            };
            due.map(gone).sum()
        };
        count(&self.deadlines, &|slot, deadline| slot.deadline() == Some(deadline))
            + count(&self.field_deadlines, &|slot, deadline| {
                slot.first_field_deadline() == Some(deadline) && slot.deadline().is_none_or(|own| own > at_ms)
            })
    }

    /// False if no key starts with `prefix`. O(1).
    pub(crate) fn may_have_prefix(&self, prefix: &[u8]) -> bool {
        prefix_class(prefix).is_none_or(|class| self.prefix_counts[class] > 0)
    }

    pub(crate) fn has_prefix(&self, prefix: &[u8], at_ms: u64) -> bool {
        self.may_have_prefix(prefix)
            && self.iter().any(|slot| slot.key().starts_with(prefix) && slot.is_visible(at_ms))
    }

    /// Inserts, replaces or removes the entry of `key`, and returns the old one.
    pub(super) fn swap(
        &mut self,
        at: Location,
        key: &[u8],
        new: Option<Slot>,
        order: Option<KeyOrder>,
    ) -> Option<Slot> {
        let bucket = &mut self.buckets[usize::from(at.bucket)];
        let (exists, after, old) = match new {
            None => (false, Contribution::default(), Some(bucket.remove(at.tag, key)?)),
            Some(slot) => (
                true,
                Contribution::of(&slot, true, &mut self.residency),
                bucket.insert(slot.with_tag(at.tag)),
            ),
        };
        let before = old.as_ref().map(|old| Contribution::of(old, false, &mut self.residency));
        self.account(at, &before.unwrap_or_default(), &after);
        if exists != old.is_some() {
            self.len = if exists { self.len + 1 } else { self.len - 1 };
            let key_bytes = key.len() as u64;
            self.key_bytes = if exists { self.key_bytes + key_bytes } else { self.key_bytes - key_bytes };
            if let Some(count) = prefix_class(key).map(|class| &mut self.prefix_counts[class]) {
                *count = if exists { *count + 1 } else { *count - 1 };
            }
            match order {
                Some(order) if exists => self.ordered.put(&position(order, key), &[]),
                Some(order) => assert!(self.ordered.delete(&position(order, key)), "every key is indexed"),
                None => {}
            }
        }
        old
    }

    /// Changes an entry in place; `None` if there is none. If `change` panics, the caller must resume that panic.
    #[inline]
    pub(super) fn modify<T>(
        &mut self,
        at: Location,
        key: &[u8],
        change: impl FnOnce(&mut Slot) -> T,
    ) -> Result<Option<T>, Payload> {
        let Some(slot) = self.buckets[usize::from(at.bucket)].find_mut(at.tag, key) else { return Ok(None) };
        let before = Contribution::of(slot, false, &mut self.residency);
        let result = catch_unwind(AssertUnwindSafe(|| change(slot)));
        if result.is_err() {
            // The value may be broken. An empty one keeps the totals right, so that an evaluation can restore the old value.
            *slot = Slot::inline(key, crate::values::Kind::String, &[]).with_tag(at.tag);
        }
        let after = Contribution::of(slot, true, &mut self.residency);
        self.account(at, &before, &after);
        result.map(Some)
    }

    /// Updates the totals and the deadlines after a change of the entry at `at`.
    #[inline(always)]
    fn account(&mut self, at: Location, before: &Contribution, after: &Contribution) {
        self.payload_bytes = self.payload_bytes + after.payload_bytes - before.payload_bytes;
        self.large_element_bytes =
            self.large_element_bytes + after.large_element_bytes - before.large_element_bytes;
        self.may_exceed_gossip = self.may_exceed_gossip + usize::from(after.may_exceed_gossip)
            - usize::from(before.may_exceed_gossip);
        self.residency.replace_spillable(before.spillable_bytes, after.spillable_bytes);
        self.deadlines.replace(before.deadline, after.deadline, at);
        self.field_deadlines.replace(before.field_deadline, after.field_deadline, at);
    }

    /// Compares the totals with `entries`, which are all entries of the table.
    pub(super) fn assert_totals(&self, entries: &[&Slot]) {
        let slots = || entries.iter().copied();
        assert!(entries.len() == self.len, "len is the number of entries");
        assert!(
            slots().map(Slot::payload_bytes).sum::<u64>() == self.payload_bytes,
            "payload_bytes is the sum"
        );
        assert!(
            slots().filter_map(Slot::deadline).count() == self.deadlines.len(),
            "no deadline is left over"
        );
        assert!(
            slots().filter_map(Slot::first_field_deadline).count() == self.field_deadlines.len(),
            "no field deadline is left over"
        );
        let sum = |size: fn(&Slot) -> u64| slots().map(size).sum::<u64>();
        assert!(sum(|slot| slot.key().len() as u64) == self.key_bytes, "key_bytes is the sum");
        assert!(sum(large_element_bytes) == self.large_element_bytes, "large_element_bytes is the sum");
        assert!(
            sum(|slot| may_exceed_gossip(slot).into()) == self.may_exceed_gossip as u64,
            "unsuitable entries are counted"
        );
        assert!(
            Residency::of(slots(), self.residency.spill_bytes_min) == self.residency,
            "the stubs and the spillable values are counted"
        );
        let prefixed = slots().filter_map(|slot| prefix_of(slot.key())).count();
        assert!(self.prefix_counts.iter().sum::<u64>() == prefixed as u64, "every prefix is counted");
    }
}
