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
use crate::spill::read_ahead::ReadAhead;
use crate::values::Kind;

/// The earliest state of each changed key: a slot, and whether the key existed.
#[derive(Default)]
pub(super) struct Saved(HashTable<(Slot, bool)>);

/// The table takes the position from the low bits and a control byte from the high ones.
fn spread(tag: u32) -> u64 {
    u64::from(tag) << 32 | u64::from(tag)
}

impl Saved {
    pub(super) fn contains(&self, tag: u32, key: &[u8]) -> bool {
        self.0.find(spread(tag), |(slot, _)| slot.tag() == tag && slot.key() == key).is_some()
    }

    pub(super) fn insert(&mut self, tag: u32, key: &[u8], old: Option<Slot>) {
        let existed = old.is_some();
        let slot = old.unwrap_or_else(|| Slot::inline(key, Kind::String, &[]).with_tag(tag));
        self.0.insert_unique(spread(tag), (slot, existed), |(slot, _)| spread(slot.tag()));
    }

    pub(super) fn tags(&self) -> impl ExactSizeIterator<Item = u32> {
        self.0.iter().map(|(slot, _)| slot.tag())
    }

    pub(super) fn into_entries(self) -> impl Iterator<Item = (Slot, bool)> {
        self.0.into_iter()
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
        let saved = self.saved.get_mut(self.next_bucket).filter(|saved| !saved.0.is_empty());
        if bucket.len() > 0 || saved.is_some() {
            let saved = saved.map(core::mem::take).unwrap_or_default();
            let unchanged = bucket.iter_from(0).filter(|slot| !saved.contains(slot.tag(), slot.key()));
            visit(
                unchanged
                    .chain(saved.0.iter().filter_map(|(slot, existed)| existed.then_some(slot)))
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
