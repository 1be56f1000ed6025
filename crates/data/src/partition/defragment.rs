//! Moves every entry into new allocations, so that the allocator can return sparsely used pages to the system.
//!
//! An allocator fills the gaps of one page before it turns to the next. The copies of one pass therefore lie close together, and the pages
//! that received none are empty at its end.
//!
//! A shared entry stays where it is, since a copy would free nothing. Search indexes are the exception: they are told of the copy, and then
//! release the original.

use crate::Partition;
use crate::store::BUCKETS;
use crate::store::slot::Slot;
use crate::store::trackers::Note;
use crate::values::Kind;

/// The time that one allocation takes besides its bytes, as bytes.
const ALLOCATION_WORK: usize = 512;

/// How far a pass over a partition has come. The default is its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Defragmentation {
    bucket: usize,
    tag: u32,
    /// Within a paged collection, the next rank of its items and of its index.
    ranks: [usize; 2],
}

impl Defragmentation {
    /// Copies about `bytes`, or nothing while the indexes have yet to take that much. Returns `None` at the end of the pass.
    pub fn step(mut self, partition: &mut Partition, bytes: usize) -> Option<Defragmentation> {
        let store = &mut partition.store;
        if store.trackers.copied_bytes() >= bytes {
            return Some(self);
        }
        let mut spent = 0;
        while self.bucket < BUCKETS {
            for slot in store.contents.buckets[self.bucket].iter_mut_from(self.tag) {
                if core::mem::replace(&mut self.tag, slot.tag()) != slot.tag() {
                    self.ranks = [0; 2];
                    if spent >= bytes {
                        return Some(self);
                    }
                }
                let may_be_indexed =
                    !store.trackers.is_empty() && matches!(slot.kind(), Kind::Hash | Kind::Json);
                let indexes = if may_be_indexed { store.trackers.count_covering(slot.key()) } else { 0 };
                let (copied, is_complete) = self.copy(slot, indexes, bytes.saturating_sub(spent));
                if indexes > 0 {
                    store.trackers.note_with_copy(slot.key(), Note::Moved, copied);
                }
                spent += copied + indexes * ALLOCATION_WORK;
                if !is_complete {
                    return Some(self);
                }
            }
            self = Defragmentation { bucket: self.bucket + 1, ..Defragmentation::default() };
        }
        None
    }

    /// Copies up to about `bytes` of an entry that so many indexes may share. Returns the work, and whether it has reached the entry's end.
    fn copy(&mut self, slot: &mut Slot, indexes: usize, bytes: usize) -> (usize, bool) {
        let mut spent = slot.reallocate(indexes) + ALLOCATION_WORK;
        let trees = slot.unshared_collection().and_then(|collection| collection.trees_mut());
        for (tree, rank) in trees.into_iter().flatten().zip(&mut self.ranks) {
            while let Some((next, copied)) = tree.reallocate_leaf(*rank, indexes > 0) {
                *rank = next;
                spent += copied + ALLOCATION_WORK;
                if spent >= bytes {
                    return (spent, false);
                }
            }
        }
        (spent, true)
    }
}
