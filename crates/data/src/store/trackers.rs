//! A partition's record of what each index has yet to learn: the keys that have changed, and how far the first scan has come.
//!
//! Noting a key too often does no harm, because an update has the key's entry as of the time at which it is taken. So the writes of a script
//! that is undone need no special case.

use core::ops::Bound;
use std::collections::{BTreeMap, BTreeSet};

use super::{BUCKETS, Location};
use crate::containers::tree;
use crate::sort::CompactSort;

/// What an index has yet to be told.
#[derive(Clone, Copy)]
pub struct Backlog {
    /// The number of changed keys. A flush counts as one.
    pub noted: usize,
    /// The number of keys that were removed since the first scan began, including those that updates have taken.
    pub removals: u64,
    /// While the first scan is unfinished, the share of the keys that it has passed.
    pub scanned: Option<f64>,
}

/// What has last happened to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Note {
    /// Only the place of its value has changed.
    Moved,
    Written,
    Removed,
}

pub(crate) struct Tracker {
    prefixes: Vec<Vec<u8>>,
    /// Each key follows its first bytes as a number, which decides most comparisons.
    noted: BTreeMap<(u128, Box<[u8]>), Note>,
    /// The number of removals so far, without those that a write has undone before they were taken.
    removals: u64,
    pub(crate) taken_removals: u64,
    /// What defragmentation has copied since the last update. The index keeps the originals until then.
    pub(crate) copied_bytes: usize,
    pub(crate) scan: Option<Location>,
    pub(crate) is_reset: bool,
}

impl Tracker {
    fn new(prefixes: &[Vec<u8>]) -> Tracker {
        let mut prefixes = prefixes.to_vec();
        prefixes.compact_sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        Tracker {
            prefixes,
            noted: BTreeMap::new(),
            removals: 0,
            taken_removals: 0,
            copied_bytes: 0,
            scan: Some(Location::of_rank(0)),
            is_reset: true,
        }
    }

    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        let after = self.prefixes.partition_point(|prefix| prefix[..] <= *key);
        self.prefixes[..after].last().is_some_and(|prefix| key.starts_with(prefix))
    }

    fn note(&mut self, key: &[u8], note: Note) {
        let last = self.noted.entry((tree::prefix(key), key.into())).or_insert(Note::Moved);
        if note != Note::Moved {
            self.removals += u64::from(note == Note::Removed);
            self.removals -= u64::from(*last == Note::Removed);
            *last = note;
        }
    }

    /// Takes the least noted key.
    pub(crate) fn pop(&mut self) -> Option<(Box<[u8]>, Note)> {
        let ((_, key), note) = self.noted.pop_first()?;
        self.taken_removals += u64::from(note == Note::Removed);
        Some((key, note))
    }
}

/// The ids of the indexes that have each prefix.
#[derive(Default)]
struct Prefixes(BTreeMap<Vec<u8>, Vec<u64>>);

impl Prefixes {
    /// Visits the indexes that cover a key, without a look at each of the others.
    fn each_covering(&self, mut key: &[u8], mut visit: impl FnMut(u64)) {
        // Any other prefix of the key is also a prefix of the greatest entry that is not above the key.
        while let Some((prefix, ids)) =
            self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
        {
            let mut common = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
            if common == prefix.len() {
                ids.iter().copied().for_each(&mut visit);
                let Some(shorter) = common.checked_sub(1) else { return };
                common = shorter;
            }
            key = &key[..common];
        }
    }
}

/// A partition that replaces another has none, so its indexes start over.
#[derive(Default)]
pub struct Trackers {
    /// By the ids of the definitions.
    by_id: BTreeMap<u64, Tracker>,
    prefixes: Prefixes,
    woken: BTreeSet<u64>,
    has_reported: bool,
}

impl Trackers {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// The tracker of an index. The first call creates it.
    pub(crate) fn of(&mut self, id: u64, prefixes: &[Vec<u8>]) -> &mut Tracker {
        self.by_id.entry(id).or_insert_with(|| {
            let tracker = Tracker::new(prefixes);
            for prefix in &tracker.prefixes {
                self.prefixes.0.entry(prefix.clone()).or_default().push(id);
            }
            tracker
        })
    }

    #[inline]
    pub(crate) fn note(&mut self, key: &[u8], note: Note) {
        if !self.is_empty() {
            self.note_with_copy(key, note, 0);
        }
    }

    /// Has the indexes read a key again.
    pub fn repeat(&mut self, key: &[u8]) {
        self.note(key, Note::Written);
    }

    /// Also counts the bytes that defragmentation has copied.
    pub(crate) fn note_with_copy(&mut self, key: &[u8], note: Note, copied_bytes: usize) {
        self.prefixes.each_covering(key, |id| {
            let tracker = self.by_id.get_mut(&id).expect("a prefix is listed as long as its tracker");
            if tracker.noted.is_empty() {
                self.woken.insert(id);
            }
            tracker.note(key, note);
            tracker.copied_bytes += copied_bytes;
        });
    }

    pub(crate) fn note_flush(&mut self) {
        self.by_id.values_mut().for_each(|tracker| (tracker.is_reset, tracker.scan) = (true, None));
        self.woken.extend(self.by_id.keys());
    }

    /// The number of indexes whose prefixes cover a key.
    pub(crate) fn count_covering(&self, key: &[u8]) -> usize {
        let mut count = 0;
        self.prefixes.each_covering(key, |_| count += 1);
        count
    }

    /// The memory that defragmentation has doubled until the next updates.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.by_id.values().map(|tracker| tracker.copied_bytes).sum()
    }

    /// The indexes whose backlog has ceased to be empty since the last call. The first call returns `None`, which stands for all.
    pub fn take_woken(&mut self) -> Option<BTreeSet<u64>> {
        let woken = core::mem::take(&mut self.woken);
        core::mem::replace(&mut self.has_reported, true).then_some(woken)
    }

    /// What the index with this id has yet to be told.
    pub fn backlog(&self, id: u64) -> Backlog {
        self.by_id.get(&id).map_or(Backlog { noted: 1, removals: 0, scanned: Some(0.0) }, |tracker| Backlog {
            noted: tracker.noted.len() + usize::from(tracker.is_reset),
            removals: tracker.removals,
            scanned: tracker.scan.map(|at| f64::from(at.bucket) / BUCKETS as f64),
        })
    }

    /// Stops noting keys for an index.
    pub fn forget(&mut self, id: u64) {
        for prefix in self.by_id.remove(&id).into_iter().flat_map(|tracker| tracker.prefixes) {
            let mut ids = self.prefixes.0.remove(&prefix).unwrap_or_default();
            ids.retain(|other| *other != id);
            self.prefixes.0.extend((!ids.is_empty()).then_some((prefix, ids)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::local::Counter;

    #[test]
    fn a_write_wakes_exactly_the_indexes_that_cover_its_key() {
        let random = Counter::default();
        let word = || (0..random.draw(6)).map(|_| b"ab\0"[random.draw(3)]).collect::<Vec<u8>>();
        for _ in 0..300 {
            let mut trackers = Trackers::default();
            let indexes: Vec<_> = (0..8).map(|id| (id, [word(), word()])).collect();
            let key = word();
            let mut expected = BTreeSet::new();
            for (id, prefixes) in &indexes {
                let covers = prefixes.iter().any(|prefix| key.starts_with(prefix));
                assert_eq!(trackers.of(*id, prefixes).covers(&key), covers);
                expected.extend(covers.then_some(*id));
            }
            trackers.forget(0);
            expected.remove(&0);
            assert_eq!(trackers.take_woken(), None);
            trackers.note(&key, Note::Written);
            assert_eq!(trackers.count_covering(&key), expected.len());
            assert_eq!(trackers.take_woken(), Some(expected));
        }
    }
}
