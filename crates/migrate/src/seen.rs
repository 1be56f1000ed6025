//! A compact set of keys, such as those that a copy in place has written.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

/// Holds 128 bits of each key's hash. With 64, a collision would be likely enough to keep a deleted key.
#[derive(Default)]
pub(super) struct Seen {
    hashes: HashSet<[u64; 2]>,
    hashers: [RandomState; 2],
}

impl Seen {
    fn hash(&self, database: u64, key: &[u8]) -> [u64; 2] {
        self.hashers.each_ref().map(|hasher| hasher.hash_one((database, key)))
    }

    /// Returns whether the key is new.
    pub(super) fn insert(&mut self, database: u64, key: &[u8]) -> bool {
        self.hashes.insert(self.hash(database, key))
    }

    pub(super) fn contains(&self, database: u64, key: &[u8]) -> bool {
        self.hashes.contains(&self.hash(database, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_new_once_in_each_database() {
        let mut seen = Seen::default();
        assert_eq!(
            [(0, b"a"), (0, b"a"), (1, b"a")].map(|(at, key)| seen.insert(at, key)),
            [true, false, true]
        );
        assert_eq!(
            [(1, b"a"), (2, b"a"), (0, b"b")].map(|(at, key)| seen.contains(at, key)),
            [true, false, false]
        );
    }
}
