//! Which keyspace owns a key, in a backup or in a cluster.

use keypact_backup::Keyspace;
use keypact_node::internal::sorted::{CompactSort, SortedMap};
use keypact_node::{Policy, Replication};

use super::keyspaces::DEFAULT;

pub fn has_feed(keyspace: &Keyspace) -> bool {
    keyspace.policy.parse::<Policy>().is_ok_and(|policy| policy.feed_bytes() > 0)
}

pub(super) fn uses_gossip(keyspace: &Keyspace) -> bool {
    keyspace.policy.parse::<Policy>().is_ok_and(|policy| policy.replication == Replication::Gossip)
}

pub fn names_without_feed(keyspaces: &[Keyspace]) -> Vec<String> {
    let mut names: Vec<String> =
        keyspaces.iter().filter(|each| !has_feed(each)).map(|each| each.name.clone()).collect();
    names.compact_sort();
    names
}

pub fn find<'a>(keyspaces: &'a [Keyspace], name: &str) -> Option<&'a Keyspace> {
    keyspaces.iter().find(|keyspace| keyspace.name == name)
}

pub struct Layout {
    databases: SortedMap<String, u8>,
    /// The keyspaces that own a whole database, or with `default` the rest of one.
    owners: SortedMap<u8, String>,
}

impl Layout {
    pub fn new(keyspaces: &[Keyspace]) -> Layout {
        let shared = find(keyspaces, DEFAULT).map(|default| default.database);
        let owners = keyspaces.iter().filter(|each| each.name == DEFAULT || Some(each.database) != shared);
        Layout {
            databases: keyspaces.iter().map(|each| (each.name.clone(), each.database)).collect(),
            owners: owners.map(|each| (each.database, each.name.clone())).collect(),
        }
    }

    pub fn database(&self, name: &str) -> Option<u8> {
        self.databases.get(name).copied()
    }

    /// Whether the keyspace exists, and owns the keys that start with its name.
    pub fn has_prefix(&self, name: &str) -> bool {
        self.database(name).and_then(|database| self.owners.get(&database)).is_some_and(|owner| owner != name)
    }

    /// The owner, if it is one of `names`.
    pub(super) fn owner_among(&self, names: &[String], database: u8, key: &[u8]) -> Option<&str> {
        self.owner(database, key).filter(|owner| names.iter().any(|name| name == owner))
    }

    pub fn owner(&self, database: u8, key: &[u8]) -> Option<&str> {
        let prefix =
            key.iter().position(|byte| *byte == b':').and_then(|end| str::from_utf8(&key[..end]).ok());
        let named = prefix.and_then(|prefix| self.databases.get_key_value(prefix));
        let named = named.filter(|(_, other)| **other == database).map(|(name, _)| name);
        named.or(self.owners.get(&database)).map(String::as_str)
    }
}
