//! Deleted data that is freed a little at a time.

use std::collections::btree_map;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use super::contents::Contents;
use super::slot::{Paged, Slot};
use crate::containers::tree::Tree;

/// Smaller collections are freed at once.
pub(crate) const MIN_DEFERRED_BYTES: usize = 64 * 1024;

/// Each step frees something, and may yield a slot that is freed in turn. The other bounds are those of a partition.
pub(crate) trait Parts:
    Iterator<Item = Option<Slot>> + Send + Sync + UnwindSafe + RefUnwindSafe
{
}

impl<T: Iterator<Item = Option<Slot>> + Send + Sync + UnwindSafe + RefUnwindSafe> Parts for T {}

#[derive(Default)]
pub(crate) struct Garbage {
    trees: Vec<Tree>,
    slots: Vec<Vec<Slot>>,
    deadlines: Vec<btree_map::IntoIter<(u64, u64), u32>>,
    others: Vec<Box<dyn Parts>>,
}

impl Garbage {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.trees.is_empty() && self.slots.is_empty() && self.deadlines.is_empty() && self.others.is_empty()
    }

    #[inline]
    pub(crate) fn add_slot(&mut self, slot: Slot) {
        if let Some(Paged::Collection(mut collection)) = slot.into_paged()
            && collection.memory_bytes() >= MIN_DEFERRED_BYTES
        {
            self.trees.extend(collection.trees_mut().into_iter().flatten().map(core::mem::take));
        }
    }

    /// Like [`Garbage::add_slot`], but also defers the pages of a string, since no cost estimate covers a clone.
    pub(crate) fn add_clone(&mut self, slot: Slot) {
        if !matches!(slot.paged(), Some(Paged::Text(_))) {
            self.add_slot(slot);
        } else if let Some(Paged::Text(text)) = slot.into_paged() {
            self.add_each(text.into_pages().into_iter().map(|_| None));
        }
    }

    pub(crate) fn add_tree(&mut self, tree: Tree) {
        self.trees.push(tree);
    }

    pub(crate) fn add_each(&mut self, parts: impl Parts + 'static) {
        self.others.push(Box::new(parts));
    }

    pub(crate) fn add_buffers(&mut self, buffers: Vec<crate::disk::Block>) {
        if !buffers.is_empty() {
            self.add_each(buffers.into_iter().map(|_| None));
        }
    }

    /// Takes flushed contents, unless a walk still reads them: the last walk hands them in.
    pub(super) fn add_contents(&mut self, contents: Arc<Contents>) {
        let Some(contents) = Arc::into_inner(contents).filter(|contents| contents.len() > 0) else { return };
        let used = contents.buckets.into_iter().filter(|bucket| bucket.len() > 0);
        self.slots.extend(used.map(super::bucket::Bucket::into_slots));
        self.deadlines.extend([contents.deadlines.into_entries(), contents.field_deadlines.into_entries()]);
        self.trees.push(contents.ordered);
    }

    pub(super) fn append(&mut self, mut other: Garbage) {
        self.trees.append(&mut other.trees);
        self.slots.append(&mut other.slots);
        self.others.append(&mut other.others);
        self.deadlines.append(&mut other.deadlines);
    }

    /// Frees up to `limit` entries or pages; returns whether more are left.
    pub(crate) fn free(&mut self, limit: usize) -> bool {
        for _ in 0..limit {
            if let Some(tree) = self.trees.pop() {
                tree.free_root(&mut self.trees);
            } else if let Some(slots) = self.slots.last_mut() {
                match core::iter::from_fn(|| slots.pop()).find(|slot| !slot.is_vacant()) {
                    Some(slot) => self.add_slot(slot),
                    None => drop(self.slots.pop()),
                }
            } else if let Some(parts) = self.others.last_mut() {
                match parts.next() {
                    Some(slot) => slot.into_iter().for_each(|slot| self.add_clone(slot)),
                    None => drop(self.others.pop()),
                }
            } else if self.deadlines.is_empty() {
                break;
            } else {
                self.deadlines.pop_if(|deadlines| deadlines.nth(3).is_none());
            }
        }
        !self.is_empty()
    }
}
