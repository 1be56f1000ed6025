//! Tracks the keys that unapplied entries write: CRAQ's dirty objects. All other keys can be read locally.

use alloc::collections::BTreeMap;

use super::config::KeysOf;

/// The keys written by unapplied entries.
///
/// Its size is bounded by the number of keys that the in-memory log writes.
#[derive(Debug)]
pub(super) struct Unapplied {
    keys_of: KeysOf,
    /// Maps a key's hash to the index of the last unapplied entry that writes it.
    by_key: BTreeMap<u64, u64>,
    /// The index of the last unapplied entry that may write any key; 0 if there is none.
    all: u64,
}

impl Unapplied {
    pub(super) fn new(keys_of: KeysOf) -> Unapplied {
        Unapplied { keys_of, by_key: BTreeMap::new(), all: 0 }
    }

    /// Marks the keys of an appended entry as dirty, with one map operation per key.
    pub(super) fn add(&mut self, index: u64, command: &[u8]) {
        assert!(index > 0, "indexes start at 1");
        let mut marked = false;
        let by_key = &mut self.by_key;
        (self.keys_of)(command, &mut |key| {
            marked = true;
            let before = by_key.insert(key, index);
            assert!(before.is_none_or(|before| before <= index), "entries are added in order");
        });
        if !marked {
            self.all = self.all.max(index);
        }
    }

    /// Marks the keys of an applied entry as clean, unless a later entry also writes them.
    pub(super) fn applied(&mut self, index: u64, command: &[u8]) {
        let by_key = &mut self.by_key;
        (self.keys_of)(command, &mut |key| {
            if by_key.get(&key).is_some_and(|last| *last <= index) {
                by_key.remove(&key);
            }
        });
        if self.all <= index {
            self.all = 0;
        }
        assert!(self.all == 0 || self.all > index, "entries are applied in order");
    }

    /// Marks all keys as clean. The caller adds any unapplied entries again.
    pub(super) fn clear(&mut self) {
        *self = Unapplied::new(self.keys_of);
    }

    /// Whether an unapplied entry may write `key`, or any key at all if it is `None`.
    pub(super) fn may_write(&self, key: Option<u64>) -> bool {
        self.all > 0 || key.map_or(!self.by_key.is_empty(), |key| self.by_key.contains_key(&key))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all == 0 && self.by_key.is_empty()
    }
}
