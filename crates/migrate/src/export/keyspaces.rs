//! The source's keyspaces as the target reflects them, and the keys that each owns.

use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use crate::feeds::Keyspace;

const DEFAULT: &str = "default";

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) database: u64,
    /// Otherwise it is copied periodically.
    pub(super) has_feed: bool,
}

/// By name. A keyspace that is created later joins with its first change, since an earlier flush of `default` covers its prefix.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Keyspaces(SortedMap<String, Entry>);

impl Keyspaces {
    pub(super) fn new(all: Vec<Keyspace>, only_database: Option<u64>) -> Keyspaces {
        let wanted = all.into_iter().filter(|row| only_database.is_none_or(|only| only == row.database));
        let entry = |row: &Keyspace| Entry { database: row.database, has_feed: row.has_feed() };
        Keyspaces(wanted.map(|row| (row.name.clone(), entry(&row))).collect())
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<Entry> {
        self.0.get(std::str::from_utf8(name).ok()?).copied()
    }

    pub(super) fn join(&mut self, name: &[u8], database: u64) {
        self.0.insert(String::from_utf8_lossy(name).into_owned(), Entry { database, has_feed: true });
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, Entry)> {
        self.0.iter().map(|(name, entry)| (name.as_str(), *entry))
    }

    pub(super) fn names(&self, has_feed: bool) -> Vec<&str> {
        self.iter().filter(|(_, entry)| entry.has_feed == has_feed).map(|(name, _)| name).collect()
    }

    /// The argument of `FEED` commands.
    pub(super) fn selection(&self, only_database: Option<u64>) -> String {
        only_database.map_or("*".to_owned(), |_| self.names(true).join(","))
    }

    fn default_in(&self, database: u64) -> Option<&Entry> {
        self.0.get(DEFAULT).filter(|entry| entry.database == database)
    }

    /// What all of a keyspace's keys begin with.
    pub(super) fn prefix(&self, name: &str, database: u64) -> String {
        if name != DEFAULT && self.default_in(database).is_some() {
            format!("{name}:")
        } else {
            String::new()
        }
    }

    pub(super) fn owner(&self, database: u64, key: &[u8]) -> Option<(&str, Entry)> {
        let Some(default) = self.default_in(database) else {
            return self.iter().find(|(_, entry)| entry.database == database);
        };
        let prefix =
            key.iter().position(|byte| *byte == b':').and_then(|at| std::str::from_utf8(&key[..at]).ok());
        match prefix.and_then(|name| self.0.get_key_value(name)) {
            Some((name, entry)) if entry.database == database => Some((name, *entry)),
            _ => Some((DEFAULT, *default)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn lacks_feed(&self, database: u64, key: &[u8]) -> bool {
        self.owner(database, key).is_some_and(|(_, entry)| !entry.has_feed)
    }

    /// Databases and glob patterns that cover the keyspaces without a feed. Names have no special characters of patterns.
    pub(super) fn patterns_without_feed(&self) -> SortedSet<(u64, String)> {
        let without_feed = self.iter().filter(|(_, entry)| !entry.has_feed);
        without_feed.map(|(name, entry)| (entry.database, self.prefix(name, entry.database) + "*")).collect()
    }

    /// How `current` differs in a way that the feed does not cover. `can_join` if the feed includes new keyspaces.
    pub(super) fn uncovered_change(&self, current: &Keyspaces, can_join: bool) -> Option<String> {
        let changed = self.iter().find_map(|(name, known)| match current.0.get(name) {
            None => Some(format!("keyspace {name} was dropped or moved to another database")),
            Some(now) if now.database != known.database && !NodeBug::StandbyMissesSwap.is_planted() => {
                Some(format!("SWAPDB has moved keyspace {name} to database {}", now.database))
            }
            Some(now) if now.has_feed != known.has_feed => Some(format!(
                "the feed of keyspace {name} was turned {}",
                if now.has_feed { "on" } else { "off" }
            )),
            Some(_) => None,
        });
        // Only the feed of `default` would tell if a new keyspace has adopted keys.
        let joins = |new: &Entry| {
            can_join && new.has_feed && self.default_in(new.database).is_none_or(|old| old.has_feed)
        };
        let added = current.iter().find(|(name, entry)| !self.0.contains_key(*name) && !joins(entry));
        changed.or(added.map(|(name, _)| format!("keyspace {name} is new")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `name@database`, with a leading `-` for a keyspace without a feed.
    fn parse(text: &str) -> Keyspaces {
        let row = |word: &str| {
            let (name, database) = word.trim_start_matches('-').split_once('@').unwrap();
            let feed_bytes = u64::from(!word.starts_with('-'));
            Keyspace { name: name.to_owned(), database: database.parse().unwrap(), feed_bytes, id: None }
        };
        Keyspaces::new(text.split(' ').map(row).collect(), None)
    }

    #[test]
    fn prefixes_count_only_in_the_database_of_default() {
        let keyspaces = parse("default@1 cart@1 jobs@0");
        for (database, key, owner) in [
            (1, "cart:1", Some("cart")),
            (1, "cart", Some("default")),
            (1, "carts:1", Some("default")),
            (1, "jobs:1", Some("default")),
            (0, "cart:1", Some("jobs")),
            (2, "cart:1", None),
        ] {
            assert_eq!(keyspaces.owner(database, key.as_bytes()).map(|(name, _)| name), owner, "{key}");
        }
    }

    #[test]
    fn only_a_new_keyspace_with_a_feed_needs_no_copy() {
        for (known, current, can_join, needs_copy) in [
            ("default@0 -cart@0", "default@0 -cart@0", true, false),
            ("default@0", "default@0 cart@0", true, false),
            ("default@0", "default@0 cart@0", false, true),
            ("default@0", "default@0 -cart@0", true, true),
            ("-default@0 a@0", "-default@0 a@0 cart@0", true, true),
            ("-default@0 a@0", "-default@0 a@0 db3@3", true, false),
            ("default@0 -cart@0", "default@0", true, true),
            ("default@0 -cart@0", "default@0 cart@0", true, true),
            ("default@0", "default@3", true, true),
        ] {
            let change = parse(known).uncovered_change(&parse(current), can_join);
            assert_eq!(change.is_some(), needs_copy, "{known} to {current}");
        }
    }
}
