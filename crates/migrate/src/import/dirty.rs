//! The keys that may differ from the source's, and wait for a fresh copy.

use std::collections::{BTreeMap, BTreeSet};

use super::batch::{Entry, is_key_by_key, keys, written_keys};
use super::layout::Layout;
use super::task::{Key, Task};

/// Each key has the offset up to which it was known to be right.
#[derive(Clone, Default)]
pub(super) struct Dirty {
    /// Commands are replayed on these, so a copy must be written at its exact place in the stream.
    ordered: BTreeMap<Key, u64>,
    /// In keyspaces without transactions. They are only ever copied.
    unordered: BTreeMap<Key, u64>,
    /// They passed their state to another key, which could pass it back. They stay dirty until both are copied together.
    retained: BTreeSet<Key>,
    /// How many keys have each offset.
    offsets: BTreeMap<u64, usize>,
    /// The offset at which the next batch starts.
    committed: u64,
}

impl Dirty {
    pub(super) fn len(&self) -> usize {
        self.ordered.len() + self.unordered.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Key> {
        self.ordered().chain(self.unordered())
    }

    pub(super) fn ordered(&self) -> impl Iterator<Item = &Key> {
        self.ordered.keys()
    }

    pub(super) fn unordered(&self) -> impl Iterator<Item = &Key> {
        self.unordered.keys()
    }

    /// The offset up to which the target has every write, unless no key is dirty.
    pub(super) fn complete_up_to(&self) -> Option<u64> {
        self.offsets.keys().next().copied()
    }

    pub(super) fn advance(&mut self, committed: u64) {
        self.committed = committed;
    }

    /// Returns whether the key was clean.
    pub(super) fn mark(&mut self, layout: &Layout, key: Key) -> bool {
        let is_ordered = layout.is_transactional(key.0, &key.1);
        let keys = if is_ordered { &mut self.ordered } else { &mut self.unordered };
        let was_clean = !keys.contains_key(&key);
        if was_clean {
            keys.insert(key, self.committed);
            *self.offsets.entry(self.committed).or_default() += 1;
        }
        was_clean
    }

    /// All keys must be transactional.
    pub(super) fn swap(&mut self, first: u64, second: u64) {
        assert!(self.unordered.is_empty(), "a swap would change their keyspaces");
        let swap = |(database, key): Key| {
            (if [first, second].contains(&database) { first + second - database } else { database }, key)
        };
        self.ordered =
            std::mem::take(&mut self.ordered).into_iter().map(|(key, offset)| (swap(key), offset)).collect();
        self.retained = std::mem::take(&mut self.retained).into_iter().map(swap).collect();
    }

    /// For a copy that was written at its place in the stream.
    pub(super) fn mark_copied(&mut self, key: &Key) {
        if !self.retained.remove(key)
            && let Some(offset) = self.ordered.remove(key)
        {
            self.release(offset);
        }
    }

    pub(super) fn mark_unordered_copied(&mut self, key: &Key) {
        if let Some(offset) = self.unordered.remove(key) {
            self.release(offset);
        }
    }

    fn release(&mut self, offset: u64) {
        let count = self.offsets.get_mut(&offset).expect("each dirty key is counted");
        *count -= 1;
        if *count == 0 {
            self.offsets.remove(&offset);
        }
    }

    /// Marks what an entry wrote, if it failed or may have read a dirty key.
    pub(super) fn account(&mut self, task: &Task, layout: &Layout, entry: &Entry, has_failed: bool) {
        match entry {
            Entry::Probe(key) if has_failed => _ = self.mark(layout, key.clone()),
            Entry::Skip(keys) => keys
                .iter()
                .filter(|key| task.follows(key.0))
                .for_each(|key| _ = self.mark(layout, key.clone())),
            _ => {}
        }
        let Some((database, command)) = entry.replayed().filter(|_| has_failed || !self.ordered.is_empty())
        else {
            return;
        };
        let is_dirty =
            |(database, key, _): (u64, &[u8], bool)| self.ordered.contains_key(&(database, key.to_vec()));
        let spreads = !is_key_by_key(command)
            && keys(database, command).nth(1).is_some()
            && keys(database, command).any(is_dirty);
        if has_failed || spreads {
            let (was_dirty, is_new): (Vec<Key>, Vec<Key>) =
                written_keys(database, command).partition(|key| !self.mark(layout, key.clone()));
            if spreads && !is_new.is_empty() {
                self.retained.extend(was_dirty);
            }
        }
    }
}
