//! Looks up a group's keyspace in the catalog: the name that messages use for it, and the eviction policy that applies on this node.

use keypact_catalog::{Eviction, KeyspaceDescriptor, Replication};
use keypact_protocol::GroupId;

use super::Shared;

impl Shared {
    /// The name of the group's keyspace, or `catalog`.
    pub fn keyspace_name(&self, group: GroupId) -> &str {
        let keyspace = self.catalog.group(group).and_then(|group| self.catalog.keyspace(group.keyspace));
        match (keyspace, group) {
            (Some(keyspace), _) => &keyspace.name,
            (None, keypact_catalog::CATALOG) => "catalog",
            (None, keypact_catalog::DEFAULT) => "default",
            (None, _) => "(dropped)",
        }
    }

    /// The group's number in its keyspace, and how many partitions that has. A split's target has none until keys are routed to it.
    pub fn partition_number(&self, group: GroupId) -> Option<(usize, usize)> {
        let groups = &self.catalog.keyspace(self.catalog.group(group)?.keyspace)?.groups;
        // The ids ascend unless partitions were split.
        let number =
            groups.binary_search(&group).ok().or_else(|| groups.iter().position(|id| *id == group))?;
        Some((number, groups.len()))
    }

    /// How messages name a group, such as `orders/5`.
    pub fn partition_name(&self, group: GroupId) -> String {
        let keyspace = self.keyspace_name(group);
        match self.partition_number(group) {
            Some((number, count)) => keypact_catalog::partition_name(keyspace, number, count),
            None if self.catalog.group(group).is_some() => {
                format!("{keyspace}/{}", self.unrouted_copy(group).unwrap_or("new"))
            }
            None => keyspace.to_owned(),
        }
    }

    /// `new` for a relocation's target before the switch, and `old` for a retired source.
    pub fn unrouted_copy(&self, group: GroupId) -> Option<&'static str> {
        let relocations = self.catalog.topology().relocations();
        relocations.is_filling(group).then_some("new").or(relocations.has_retired(group).then_some("old"))
    }

    /// The keyspace's own `EVICTION`, or else this node's `maxmemory_policy`. A restore is never undone by the latter.
    pub fn eviction_of(&self, keyspace: &KeyspaceDescriptor) -> Eviction {
        let restoring = self.catalog.routes().restoring();
        let is_restoring = restoring.is_cluster || restoring.keyspace == Some(keyspace.id);
        match keyspace.policy.chosen_eviction() {
            // A gossip value is restored by many commands. An eviction between two would leave a part of it.
            _ if is_restoring && keyspace.policy.replication == Replication::Gossip => Eviction::NoEviction,
            None if !is_restoring => self.configured_eviction(keyspace),
            chosen => chosen.unwrap_or(Eviction::NoEviction),
        }
    }

    /// The policy that applies unless a restore is in progress.
    pub fn configured_eviction(&self, keyspace: &KeyspaceDescriptor) -> Eviction {
        match keyspace.policy.replication {
            _ if keyspace.is_system() => Eviction::NoEviction,
            _ if keyspace.policy.is_on_disk() => keyspace.policy.eviction,
            Replication::Gossip => keyspace.policy.eviction,
            _ => keyspace.policy.chosen_eviction().unwrap_or(self.options.maxmemory_policy),
        }
    }

    pub fn eviction_of_group(&self, group: GroupId) -> Eviction {
        let keyspace = self.keyspace_of_group(group).filter(|_| self.unrouted_copy(group).is_none());
        keyspace.map_or(Eviction::NoEviction, |keyspace| self.eviction_of(keyspace))
    }

    pub fn keyspace_of_group(&self, group: GroupId) -> Option<&KeyspaceDescriptor> {
        self.catalog.keyspace(self.catalog.group(group)?.keyspace)
    }
}
