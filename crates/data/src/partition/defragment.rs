//! Moves every entry into new allocations, so that the allocator can return sparsely used pages to the system.
//!
//! An allocator fills the gaps of one page before it turns to the next. The copies of one pass therefore lie close together, and the pages
//! that received none are empty at its end.

use crate::Partition;
use crate::store::BUCKETS;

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
    /// Copies about `bytes`. Returns `None` at the end of the pass.
    pub fn step(mut self, partition: &mut Partition, bytes: usize) -> Option<Defragmentation> {
        let mut spent = 0;
        while self.bucket < BUCKETS {
            for slot in partition.store.contents.buckets[self.bucket].iter_mut_from(self.tag) {
                if core::mem::replace(&mut self.tag, slot.tag()) != slot.tag() {
                    self.ranks = [0; 2];
                    if spent >= bytes {
                        return Some(self);
                    }
                }
                let trees = slot.unshared_collection().and_then(|collection| collection.trees_mut());
                for (which, tree) in trees.into_iter().flatten().enumerate() {
                    while let Some((next, copied)) = tree.reallocate_leaf(self.ranks[which]) {
                        (self.ranks[which], spent) = (next, spent + copied + ALLOCATION_WORK);
                        if spent >= bytes {
                            return Some(self);
                        }
                    }
                }
                spent += slot.reallocate() + ALLOCATION_WORK;
            }
            self = Defragmentation { bucket: self.bucket + 1, ..Defragmentation::default() };
        }
        None
    }
}
