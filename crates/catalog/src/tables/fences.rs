//! Prefix fences for a `default` that cannot keep them in a log: leader-follower may lose the entry, and gossip has no log.
//!
//! Its replicas check commands against their node's catalog instead. Every running node has learned of a new keyspace before `default` is
//! searched for keys with the prefix.

use keypact_data::Command;
use keypact_support::sorted::SortedSet;

use crate::catalog::{Catalog, NAME_BYTES_MAX};
use crate::keyspaces::descriptor::{DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceState};

/// The prefixes under which a replica takes no commands.
#[derive(Debug, Default)]
pub struct Fences(SortedSet<Vec<u8>>);

impl Fences {
    pub fn of(catalog: &Catalog, group: &GroupDescriptor) -> Fences {
        Fences::claimed(catalog, group, &[KeyspaceState::Creating, KeyspaceState::Active])
    }

    /// The prefixes whose keys are served by other keyspaces. A creation may still fail.
    pub fn served_elsewhere(catalog: &Catalog, group: &GroupDescriptor) -> Fences {
        Fences::claimed(catalog, group, &[KeyspaceState::Active])
    }

    fn claimed(catalog: &Catalog, group: &GroupDescriptor, states: &[KeyspaceState]) -> Fences {
        if group.keyspace != DEFAULT_KEYSPACE || !group.policy.replication.is_tunable() {
            return Fences::default();
        }
        let claiming = catalog
            .topology()
            .keyspaces()
            .filter(|keyspace| states.contains(&keyspace.state) || keyspace.is_closed());
        Fences(claiming.filter_map(|keyspace| keyspace.prefix()).map(String::into_bytes).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn covers(&self, key: &[u8]) -> bool {
        let colon = key.iter().take(NAME_BYTES_MAX + 1).position(|byte| *byte == b':');
        colon.is_some_and(|colon| self.0.contains(&key[..=colon]))
    }

    #[inline]
    pub fn block(&self, command: &Command) -> bool {
        !self.0.is_empty() && self.covers_any_key(command)
    }

    #[inline(never)]
    fn covers_any_key(&self, command: &Command) -> bool {
        command.keys().any(|key| self.covers(key))
    }
}
