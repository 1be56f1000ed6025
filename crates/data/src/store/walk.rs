//! A point-in-time view of all entries, read bucket by bucket while writes continue.
//!
//! The first write to a key in an unread bucket saves the key's old entry. The extra memory is bounded by the
//! writes during the walk. Copying whole buckets would not be: random writes reach every bucket within milliseconds.

use std::sync::Arc;

use hashbrown::HashTable;

use super::contents::Contents;
use super::garbage::Garbage;
use super::slot::Slot;
use super::{BUCKETS, Location};
use crate::store::spill::read_ahead::ReadAhead;
use crate::values::Kind;

/// What a saved entry takes besides its key and value.
const ENTRY_BYTES: u64 = 64;

/// The earliest state of each changed key: a slot, and whether the key existed.
#[derive(Default)]
pub(super) struct Saved {
    table: HashTable<(Slot, bool)>,
    /// About the memory that it takes.
    bytes: u64,
}

/// The table takes the position from the low bits and a control byte from the high ones.
fn spread(tag: u32) -> u64 {
    u64::from(tag) << 32 | u64::from(tag)
}

impl Saved {
    pub(super) fn contains(&self, tag: u32, key: &[u8]) -> bool {
        self.table.find(spread(tag), |(slot, _)| slot.tag() == tag && slot.key() == key).is_some()
    }

    pub(super) fn insert(&mut self, tag: u32, key: &[u8], old: Option<Slot>) {
        let existed = old.is_some();
        let slot = old.unwrap_or_else(|| Slot::inline(key, Kind::String, &[]).with_tag(tag));
        self.bytes += ENTRY_BYTES
            + match slot.small_bytes() {
                Some((payload_bytes, _)) => payload_bytes,
                None if slot.is_cold() => key.len() as u64,
                None => slot.payload_bytes() - slot.sealed_bytes(),
            };
        self.table.insert_unique(spread(tag), (slot, existed), |(slot, _)| spread(slot.tag()));
    }

    pub(super) fn tags(&self) -> impl ExactSizeIterator<Item = u32> {
        self.table.iter().map(|(slot, _)| slot.tag())
    }

    pub(super) fn into_entries(self) -> impl Iterator<Item = (Slot, bool)> {
        self.table.into_iter()
    }
}

#[derive(Default)]
pub(crate) struct Walk {
    next_bucket: usize,
    /// By bucket; allocated by the first write.
    saved: Vec<Saved>,
    /// The contents at the first flush since the walk began. Later writes do not concern it.
    flushed: Option<Arc<Contents>>,
    /// The values on disk that the walk has passed, if its owner needs them.
    pub(crate) cold: ReadAhead,
}

impl Walk {
    pub(crate) fn is_finished(&self) -> bool {
        self.next_bucket == BUCKETS
    }

    /// The size of the entries that it keeps for its point in time, and of those that it has read ahead from disk.
    pub(crate) fn old_value_bytes(&self) -> u64 {
        let resident = |it: &Contents| it.memory_bytes().saturating_sub_signed(it.residency.saved_bytes);
        let saved_bytes: u64 = self.saved.iter().map(|saved| saved.bytes).sum();
        saved_bytes + self.flushed.as_deref().map_or(0, resident) + self.cold.ready_bytes()
    }

    /// Where to save the old entry of `key`, if this walk needs it.
    pub(super) fn wants(&mut self, at: Location, key: &[u8]) -> Option<&mut Saved> {
        if self.flushed.is_some() || usize::from(at.bucket) < self.next_bucket {
            return None;
        }
        self.saved.resize_with(BUCKETS, Saved::default);
        Some(&mut self.saved[usize::from(at.bucket)]).filter(|saved| !saved.contains(at.tag, key))
    }

    pub(super) fn keep_flushed(&mut self, contents: &Arc<Contents>) {
        if !self.is_finished() {
            self.flushed.get_or_insert_with(|| contents.clone());
        }
    }

    /// Passes the next bucket's original entries to `visit`, in no particular order.
    pub(crate) fn step(&mut self, live: &Contents, garbage: &mut Garbage, visit: &mut dyn FnMut(Vec<&Slot>)) {
        assert!(!self.is_finished(), "a bucket is left");
        let bucket = self.flushed.as_deref().unwrap_or(live).bucket(self.next_bucket);
        let saved = self.saved.get_mut(self.next_bucket).filter(|saved| !saved.table.is_empty());
        if bucket.len() > 0 || saved.is_some() {
            let saved = saved.map(core::mem::take).unwrap_or_default();
            let unchanged = bucket.iter_from(0).filter(|slot| !saved.contains(slot.tag(), slot.key()));
            visit(
                unchanged
                    .chain(saved.table.iter().filter_map(|(slot, existed)| existed.then_some(slot)))
                    .collect(),
            );
            saved.into_entries().for_each(|(slot, _)| garbage.add_slot(slot));
        }
        self.next_bucket += 1;
        if self.is_finished() {
            self.release(garbage);
        }
    }

    /// Whether its owner should take another step, and not wait for values from disk.
    pub(crate) fn can_step(&self) -> bool {
        !self.is_finished() && !self.cold.is_full()
    }

    /// Ends the walk and hands what it kept alive to `garbage`.
    pub(crate) fn release(&mut self, garbage: &mut Garbage) {
        self.next_bucket = BUCKETS;
        self.saved.drain(..).flat_map(Saved::into_entries).for_each(|(slot, _)| garbage.add_slot(slot));
        if let Some(contents) = self.flushed.take() {
            garbage.add_contents(contents);
        }
    }
}
