//! A partition's record of what each index has yet to learn: the keys that have changed, and how far the first scan has come.
//!
//! Noting a key too often does no harm, because an update has the key's entry as of the time at which it is taken. So the writes of a script
//! that is undone need no special case.

use std::collections::BTreeMap;

use super::{BUCKETS, Location};

/// What an index has yet to be told.
#[derive(Clone, Copy)]
pub struct Backlog {
    /// The number of changed keys. A flush counts as one.
    pub noted: usize,
    /// While the first scan is unfinished, the share of the keys that it has passed.
    pub scanned: Option<f64>,
}

pub(crate) struct Tracker {
    prefixes: Vec<Vec<u8>>,
    /// Each key with whether it was written, and not only moved.
    pub(crate) noted: BTreeMap<Box<[u8]>, bool>,
    pub(crate) scan: Option<Location>,
    pub(crate) is_reset: bool,
}

impl Tracker {
    pub(crate) fn new(prefixes: Vec<Vec<u8>>) -> Tracker {
        Tracker { prefixes, noted: BTreeMap::new(), scan: Some(Location::of_rank(0)), is_reset: true }
    }

    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}

/// By the ids of the definitions. A partition that replaces another has none, so its indexes start over.
#[derive(Default)]
pub struct Trackers(pub(crate) BTreeMap<u64, Tracker>);

impl Trackers {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn note(&mut self, key: &[u8], is_written: bool) {
        for tracker in self.0.values_mut().filter(|tracker| tracker.covers(key)) {
            *tracker.noted.entry(key.into()).or_default() |= is_written;
        }
    }

    pub(crate) fn note_flush(&mut self) {
        self.0.values_mut().for_each(|tracker| (tracker.is_reset, tracker.scan) = (true, None));
    }

    /// What the index with this id has yet to be told.
    pub fn backlog(&self, id: u64) -> Backlog {
        self.0.get(&id).map_or(Backlog { noted: 1, scanned: Some(0.0) }, |tracker| Backlog {
            noted: tracker.noted.len() + usize::from(tracker.is_reset),
            scanned: tracker.scan.map(|at| f64::from(at.bucket) / BUCKETS as f64),
        })
    }

    /// Stops noting keys for an index.
    pub fn forget(&mut self, id: u64) {
        self.0.remove(&id);
    }
}
