//! The keys that a standby lacks, because the target cannot hold their values.

use std::collections::BTreeMap;
use std::sync::Arc;

use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use crate::unsupported::Unsupported;

/// Every commit stores the list, so it holds only this many bytes of names.
const LISTED_BYTES_MAX: usize = 2 << 10;

/// The keys that did not fit the list, and that only their names reveal. The names are not escaped.
pub(super) type Overflow = Arc<BTreeMap<(u64, Vec<u8>), Unsupported>>;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Skipped {
    /// By database and escaped name. A key leaves the list when the source deletes or replaces it.
    listed: SortedMap<u64, SortedMap<String, Unsupported>>,
    /// What did not fit the list. Only a copy of all keys can tell that those are gone, unless they are in `overflow`.
    pub(super) unlisted: SortedSet<Unsupported>,
    #[serde(skip)]
    pub(super) overflow: Overflow,
    /// What the latest copy of the keyspaces without a feed has skipped.
    pub(super) without_feed: SortedSet<Unsupported>,
    /// The target's size limit when a key last exceeded it.
    pub(super) limit_bytes: usize,
}

impl Skipped {
    pub(super) fn has(&self, database: u64, key: &[u8]) -> bool {
        self.listed.get(&database).is_some_and(|keys| keys.contains_key(&key.escape_ascii().to_string()))
            || (!self.overflow.is_empty() && self.overflow.contains_key(&(database, key.to_vec())))
    }

    /// Whether an earlier process has skipped keys whose later changes this one could not recognize.
    pub(super) fn has_unknown_keys(&self) -> bool {
        self.overflow.is_empty() && self.unlisted.iter().any(|cause| cause.needs_name())
    }

    pub(super) fn insert(&mut self, database: u64, key: &[u8], cause: Unsupported) {
        let name = key.escape_ascii().to_string();
        // Each cause has its own share, so that many documents leave space for a large value.
        let alike = self.listed.values().flatten().filter(|(_, other)| **other == cause);
        let fits = !self.unlisted.contains(&cause)
            && alike.map(|(name, _)| name.len()).sum::<usize>() + name.len() <= LISTED_BYTES_MAX;
        if fits {
            self.listed.entry(database).or_default().insert(name, cause);
        } else {
            self.unlisted.insert(cause);
            if cause.needs_name() {
                Arc::make_mut(&mut self.overflow).insert((database, key.to_vec()), cause);
            }
        }
    }

    pub(super) fn remove(&mut self, database: u64, key: &[u8]) {
        if let Some(keys) = self.listed.get_mut(&database) {
            keys.remove(&key.escape_ascii().to_string());
        }
        if !self.overflow.is_empty() && self.has(database, key) {
            Arc::make_mut(&mut self.overflow).remove(&(database, key.to_vec()));
            self.forget_ended_causes();
        }
    }

    fn forget_ended_causes(&mut self) {
        self.unlisted
            .retain(|cause| !cause.needs_name() || self.overflow.values().any(|other| other == cause));
    }

    /// `is_flushed` may get escaped names, in which the prefix of a keyspace is unchanged.
    pub(super) fn flush(&mut self, database: u64, is_flushed: impl Fn(&[u8]) -> bool) {
        if let Some(keys) = self.listed.get_mut(&database) {
            keys.retain(|name, _| !is_flushed(name.as_bytes()));
        }
        if !self.overflow.is_empty() {
            Arc::make_mut(&mut self.overflow)
                .retain(|(other, key), _| *other != database || !is_flushed(key));
            self.forget_ended_causes();
        }
    }

    /// The causes in the keyspaces with a feed.
    pub(super) fn with_feed(&self) -> impl Iterator<Item = Unsupported> {
        self.listed.values().flat_map(SortedMap::values).chain(&self.unlisted).copied()
    }

    pub(super) fn causes(&self) -> SortedSet<Unsupported> {
        self.with_feed().chain(self.without_feed.iter().copied()).collect()
    }

    /// Why the copy is not complete, if it lacks more than the `allowed` types.
    pub(super) fn complaint(&self, allowed: &[Unsupported]) -> Option<String> {
        let causes = self.causes().into_iter().filter(|cause| !allowed.contains(cause));
        let parts: Vec<String> = causes.map(|cause| self.describe(cause)).collect();
        (!parts.is_empty() && !NodeBug::StandbyHidesSkipped.is_planted())
            .then(|| format!("the target is not a complete copy. {}", parts.join(". ")))
    }

    fn describe(&self, cause: Unsupported) -> String {
        let example = self.listed.iter().find_map(|(database, keys)| {
            let (name, _) = keys.iter().find(|(_, other)| **other == cause)?;
            Some(format!(", such as key \"{name}\" of database {database}"))
        });
        format!("It lacks {}{}: {}", cause.plural(), example.unwrap_or_default(), cause.remedy())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_large_values_is_known_until_the_process_ends() {
        let keys: Vec<String> = (0..1_000).map(|number| format!("key{number}")).collect();
        let mut skipped = Skipped::default();
        keys.iter().for_each(|key| skipped.insert(0, key.as_bytes(), Unsupported::TooLarge));
        assert!(keys.iter().all(|key| skipped.has(0, key.as_bytes())) && !skipped.has_unknown_keys());
        let restarted: Skipped = serde_json::from_slice(&serde_json::to_vec(&skipped).unwrap()).unwrap();
        assert!(restarted.has_unknown_keys());
        for key in &keys {
            assert!(skipped.complaint(&[]).is_some());
            skipped.remove(0, key.as_bytes());
        }
        assert_eq!(skipped.complaint(&[]), None);
    }

    #[test]
    fn a_copy_is_complete_again_only_if_all_skipped_keys_are_known_to_be_gone() {
        for (count, is_complete) in [(3, true), (1_000, false)] {
            let mut skipped = Skipped::default();
            for number in 0..count {
                skipped.insert(1, format!("key\n{number}").as_bytes(), Unsupported::Json);
            }
            let mut skipped: Skipped =
                serde_json::from_slice(&serde_json::to_vec(&skipped).unwrap()).unwrap();
            skipped.remove(1, b"key\n0");
            assert_eq!(
                [(1, b"key\n0"), (1, b"key\n1"), (0, b"key\n1")].map(|(at, key)| skipped.has(at, key)),
                [false, true, false]
            );
            assert!(skipped.complaint(&[Unsupported::Bloom]).is_some());
            assert_eq!(skipped.complaint(&[Unsupported::Json]), None);
            skipped.flush(1, |_| true);
            assert_eq!(skipped.complaint(&[]).is_none(), is_complete);
        }
    }
}
