//! A partition's record of what each index has yet to learn: the keys that have changed, and how far the first scan has come.
//!
//! Noting a key too often does no harm, because an update has the key's entry as of the time at which it is taken. So the writes of a script
//! that is undone need no special case.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Partition;
use crate::search::definition::Definition;
use crate::spill::PinnedFiles;
use crate::store::slot::Slot;
use crate::store::{BUCKETS, Location};

/// The estimated times to index a key, a byte of text, and a value on disk.
const KEY_NS: u64 = 1_000;
const BYTE_NS: u64 = 40;
const DISK_NS: u64 = 100_000;

pub(super) enum Change {
    Written(Slot),
    /// The value is the same, but has left memory, returned, or moved to another file.
    Moved(Slot),
    Removed(Box<[u8]>),
}

/// Changes for an [`Index`](super::Index), with all that is needed to apply them.
#[derive(Default)]
pub struct Update {
    /// Whether the index must first be emptied.
    pub(super) is_reset: bool,
    pub(super) changes: Vec<Change>,
    pub(super) files: PinnedFiles,
    pub(super) cost_ns: u64,
    reads_disk: bool,
}

impl Update {
    /// The number of its keys.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && !self.is_reset
    }

    /// Whether only a job may apply it.
    pub fn reads_disk(&self) -> bool {
        self.reads_disk
    }

    fn push(&mut self, definition: &Definition, change: Change) {
        if let Change::Written(slot) = &change {
            let paths_ns: u64 =
                definition.fields.iter().map(|field| field.locator.cost_ns(slot.value_bytes())).sum();
            self.cost_ns += paths_ns + BYTE_NS * slot.value_bytes() + DISK_NS * u64::from(slot.is_cold());
            self.reads_disk |= slot.is_cold();
        }
        self.cost_ns += KEY_NS;
        self.changes.push(change);
    }
}

/// What an index has yet to be told.
#[derive(Clone, Copy)]
pub struct Backlog {
    /// The number of changed keys. A flush counts as one.
    pub noted: usize,
    /// While the first scan is unfinished, the share of the keys that it has passed.
    pub scanned: Option<f64>,
}

struct Tracker {
    definition: Arc<Definition>,
    /// Each key with whether it was written, and not only moved.
    noted: BTreeMap<Box<[u8]>, bool>,
    scan: Option<Location>,
    is_reset: bool,
}

/// By the ids of the definitions. A partition that replaces another has none, so its indexes start over.
#[derive(Default)]
pub(crate) struct Trackers(BTreeMap<u64, Tracker>);

impl Trackers {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn note(&mut self, key: &[u8], is_written: bool) {
        for tracker in self.0.values_mut().filter(|tracker| tracker.definition.covers(key)) {
            *tracker.noted.entry(key.into()).or_default() |= is_written;
        }
    }

    pub(crate) fn note_flush(&mut self) {
        self.0.values_mut().for_each(|tracker| (tracker.is_reset, tracker.scan) = (true, None));
    }
}

#[doc(hidden)]
impl Partition {
    /// What the index with this id has yet to be told.
    pub fn index_backlog(&self, id: u64) -> Backlog {
        self.store.trackers.0.get(&id).map_or(Backlog { noted: 1, scanned: Some(0.0) }, |tracker| Backlog {
            noted: tracker.noted.len() + usize::from(tracker.is_reset),
            scanned: tracker.scan.map(|at| f64::from(at.bucket) / BUCKETS as f64),
        })
    }

    /// Stops noting keys for an index.
    pub fn forget_index(&mut self, id: u64) {
        self.store.trackers.0.remove(&id);
    }

    /// Takes noted keys, and continues the first scan over up to `scanned_keys`. Each of the two ends once it is estimated to take `limit_ns`
    /// to apply. The first call for a definition begins its scan.
    pub fn take_index_update(
        &mut self,
        definition: &Arc<Definition>,
        scanned_keys: usize,
        limit_ns: u64,
    ) -> Update {
        assert!(!self.store.is_evaluating(), "an index must not see evaluated writes");
        let new = || Tracker {
            definition: Arc::clone(definition),
            noted: BTreeMap::new(),
            scan: Some(Location::of_rank(0)),
            is_reset: true,
        };
        let mut tracker = self.store.trackers.0.remove(&definition.id()).unwrap_or_else(new);
        let mut update = Update { is_reset: core::mem::take(&mut tracker.is_reset), ..Update::default() };
        while update.cost_ns < limit_ns
            && let Some((key, is_written)) = tracker.noted.pop_first()
        {
            let slot = self.store.find(&key).filter(|slot| slot.kind() == definition.kind).cloned();
            update.push(
                definition,
                slot.map_or(Change::Removed(key), if is_written { Change::Written } else { Change::Moved }),
            );
        }
        let (limit_ns, mut previous) = (update.cost_ns.saturating_add(limit_ns), None);
        for (count, (at, slot)) in
            tracker.scan.take().into_iter().flat_map(|start| self.store.contents.iter_from(start)).enumerate()
        {
            if previous.replace(at) != Some(at) && (count >= scanned_keys || update.cost_ns >= limit_ns) {
                tracker.scan = Some(at);
                break;
            } else if slot.kind() == definition.kind && definition.covers(slot.key()) {
                update.push(definition, Change::Written(slot.clone()));
            }
        }
        self.store.trackers.0.insert(definition.id(), tracker);
        if update.reads_disk {
            update.files = self.store.pin_files();
        }
        update
    }
}
