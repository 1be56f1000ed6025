//! Keeps the indexes that have work apart from the idle ones, so that a batch costs nothing for an index that it does not concern.
//!
//! Invariant: an idle indexer is built, has no queries, tasks or job, and does not change until it is woken.

use keypact_data::Partition;
use keypact_support::sorted::{SortedMap, SortedSet};

use super::indexer::Indexer;

/// The memory of one or more indexes.
#[derive(Clone, Copy, Default)]
pub(crate) struct IndexMemory {
    pub(crate) bytes: u64,
    /// The part that belongs to existing keys, and is freed with them.
    pub(crate) evictable_bytes: u64,
    /// The part that belongs to removed keys, and that the next updates will free.
    pub(crate) releasing_bytes: u64,
}

impl IndexMemory {
    fn combine(self, other: IndexMemory, operation: fn(u64, u64) -> u64) -> IndexMemory {
        IndexMemory {
            bytes: operation(self.bytes, other.bytes),
            evictable_bytes: operation(self.evictable_bytes, other.evictable_bytes),
            releasing_bytes: operation(self.releasing_bytes, other.releasing_bytes),
        }
    }
}

#[derive(Default)]
pub(super) struct Activity {
    busy: SortedSet<u64>,
    idle_memory: IndexMemory,
    /// The size of the partition when the idle indexes were last known to have all its keys.
    data_bytes: u64,
}

impl Activity {
    /// The ids of the indexes that may have work.
    pub(super) fn busy(&self) -> &SortedSet<u64> {
        &self.busy
    }

    /// Call this before an indexer is given any work.
    pub(super) fn wake(&mut self, id: u64, indexers: &mut SortedMap<u64, Indexer>) {
        if let Some(indexer) = indexers.get_mut(&id)
            && self.busy.insert(id)
        {
            self.idle_memory = self.idle_memory.combine(indexer.memory(), u64::strict_sub);
            indexer.resume(self.data_bytes);
        }
    }

    /// Also follows any change in the set of indexers.
    pub(super) fn wake_all(&mut self, indexers: &mut SortedMap<u64, Indexer>) {
        let idle = indexers.iter_mut().filter(|(id, _)| !self.busy.contains(id));
        idle.for_each(|(_, indexer)| indexer.resume(self.data_bytes));
        self.busy = indexers.keys().copied().collect();
        self.idle_memory = IndexMemory::default();
    }

    /// Wakes the indexes for which the partition has noted keys.
    pub(super) fn follow(&mut self, partition: &mut Partition, indexers: &mut SortedMap<u64, Indexer>) {
        match partition.trackers().take_woken() {
            Some(ids) => ids.into_iter().for_each(|id| self.wake(id, indexers)),
            None => self.wake_all(indexers),
        }
        self.data_bytes = partition.memory_bytes();
    }

    /// Visits the busy indexers. `work` returns whether one has become idle.
    pub(super) fn run(
        &mut self,
        indexers: &mut SortedMap<u64, Indexer>,
        mut work: impl FnMut(&mut Indexer) -> bool,
    ) {
        self.busy.retain(|id| {
            let indexer = indexers.get_mut(id).expect("a busy indexer exists");
            let is_idle = work(indexer);
            if is_idle {
                self.idle_memory = self.idle_memory.combine(indexer.memory(), u64::strict_add);
            }
            !is_idle
        });
    }

    /// The memory of all indexes.
    pub(super) fn memory(&self, indexers: &SortedMap<u64, Indexer>) -> IndexMemory {
        self.busy.iter().fold(self.idle_memory, |sum, id| sum.combine(indexers[id].memory(), u64::strict_add))
    }
}
