//! The keys of a shard that could not be copied, and so make the import incomplete.
//!
//! Invariant: a listed key has been deleted at the target, and no command that uses it is replayed. Each such command leads to another
//! copy instead, and the first that succeeds ends the listing. The stored state has the [retried](LeftOut::retried) keys among the
//! dirty ones, so the next run tries them again.

use std::collections::BTreeMap;

use keypact_node::internal::sorted::SortedSet;

use super::task::Key;
use crate::unsupported::Unsupported;

/// A source may have millions of keys of a type that Keypact lacks. Beyond this many keys, only the type is remembered.
const TYPED_KEYS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct LeftOut {
    keys: BTreeMap<Key, Unsupported>,
    /// How many of those keys have each cause.
    counts: BTreeMap<Unsupported, usize>,
    /// The types of the keys that are not listed. Only a full copy can tell that those are gone.
    pub(super) unlisted: SortedSet<Unsupported>,
}

impl LeftOut {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.keys()
    }

    /// The keys that another try could copy. One of a type that Keypact cannot read never is, and its user may have rebuilt it.
    pub(super) fn retried(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter().filter(|(_, cause)| cause.needs_name()).map(|(key, _)| key)
    }

    pub(super) fn contains(&self, database: u64, key: &[u8]) -> bool {
        !self.keys.is_empty() && self.keys.contains_key(&(database, key.to_vec()))
    }

    pub(super) fn causes(&self) -> impl Iterator<Item = Unsupported> {
        let listed = self.counts.iter().filter(|(_, count)| **count > 0).map(|(cause, _)| cause);
        listed.chain(&self.unlisted).copied()
    }

    /// The first key with this cause.
    pub(super) fn example(&self, cause: Unsupported) -> Option<&Key> {
        self.keys.iter().find(|(_, other)| **other == cause).map(|(key, _)| key)
    }

    pub(super) fn insert(&mut self, key: Key, cause: Unsupported) {
        // Keypact has the other types, so only the key's keyspace has refused them.
        let cause = match cause {
            Unsupported::Bloom | Unsupported::Other | Unsupported::TooLarge => cause,
            _ => Unsupported::Refused,
        };
        self.remove(&key);
        let count = self.counts.entry(cause).or_default();
        if cause.needs_name() || *count < TYPED_KEYS_MAX {
            *count += 1;
            self.keys.insert(key, cause);
        } else {
            self.unlisted.insert(cause);
        }
    }

    /// Returns whether the key was listed.
    pub(super) fn remove(&mut self, key: &Key) -> bool {
        let cause = self.keys.remove(key);
        cause.and_then(|cause| self.counts.get_mut(&cause)).map(|count| *count -= 1).is_some()
    }

    pub(super) fn swap(&mut self, first: u64, second: u64) {
        for ((database, key), cause) in std::mem::take(&mut self.keys) {
            let is_swapped = [first, second].contains(&database);
            self.keys.insert((if is_swapped { first + second - database } else { database }, key), cause);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_ends_with_its_last_key_unless_some_are_unlisted() {
        let keys: Vec<Key> = (0..=TYPED_KEYS_MAX).map(|number| (0, number.to_string().into())).collect();
        for (cause, remains) in [(Unsupported::TooLarge, false), (Unsupported::Bloom, true)] {
            let mut left_out = LeftOut::default();
            keys.iter().chain(&keys).for_each(|key| left_out.insert(key.clone(), cause));
            left_out.swap(0, 3);
            assert!(left_out.contains(3, b"0") && !left_out.contains(0, b"0"));
            left_out.swap(3, 0);
            keys[1..].iter().for_each(|key| _ = left_out.remove(key));
            assert_eq!(left_out.example(cause), Some(&keys[0]));
            assert!(left_out.remove(&keys[0]));
            assert_eq!(left_out.causes().any(|other| other == cause), remains);
        }
    }
}
