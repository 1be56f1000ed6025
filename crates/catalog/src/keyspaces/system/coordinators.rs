//! Which group coordinates a transaction. Partitions with one home use a coordinator there, and all others the cluster's.
//!
//! A coordinator logs only the ids of transactions and groups, so `REGIONS` does not restrict its placement.

use keypact_protocol::GroupId;
use keypact_support::sorted::SortedMap;

use super::System;
use crate::catalog::Catalog;
use crate::keyspaces::descriptor::{GroupDescriptor, KeyspaceDescriptor, KeyspaceState};
use crate::policy::{Policy, Replication, Survive};
use crate::version::Feature;

const PREFIX: &str = "$transactions@";

/// What the participants of a coordinator survive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Class {
    /// All of their voters are in the home region.
    Zone,
    /// All of them survive the loss of a region.
    Region,
    /// Some may survive it, so the coordinator must too.
    Mixed,
}

impl Class {
    fn suffix(self) -> &'static str {
        match self {
            Class::Zone => ".zone",
            Class::Region => ".region",
            Class::Mixed => ".mixed",
        }
    }
}

/// Names a system keyspace with one group, which coordinates transactions among partitions with one home.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RegionalCoordinator<'a> {
    home: &'a str,
    class: Class,
}

impl<'a> RegionalCoordinator<'a> {
    fn of(catalog: &Catalog, group: &'a GroupDescriptor) -> Option<RegionalCoordinator<'a>> {
        let home = match group.policy.regions() {
            [only] => only.as_str(),
            _ => group.policy.home()?,
        };
        let voters = group.staying().count();
        let away = group.staying().filter(|placement| catalog.region_of(placement.node) != home).count();
        let class = match group.policy.survive() {
            Some(Survive::Zone) => Class::Zone,
            None if away == 0 => Class::Zone,
            None if 2 * away <= voters => Class::Mixed,
            // Such a partition can lose the only record of an early commit.
            _ if !group.policy.supports_transactions() => Class::Mixed,
            _ => Class::Region,
        };
        Some(RegionalCoordinator { home, class })
    }

    /// The coordinator for the participants of both; `None` if their homes differ.
    fn join(self, other: RegionalCoordinator<'_>) -> Option<RegionalCoordinator<'a>> {
        let class = if self.class == other.class { self.class } else { Class::Mixed };
        (self.home == other.home).then_some(RegionalCoordinator { class, ..self })
    }

    /// Those that the users' partitions need, each with the highest `REPLICAS` among them. O(groups).
    pub fn needed(catalog: &'a Catalog) -> SortedMap<RegionalCoordinator<'a>, Option<u8>> {
        let takes_part = |group: &&GroupDescriptor| {
            group.policy.replication != Replication::Gossip
                && catalog.keyspace(group.keyspace).is_some_and(|keyspace| !keyspace.is_system())
        };
        let mut needed = SortedMap::new();
        for group in catalog.groups().filter(takes_part) {
            if let Some(coordinator) = RegionalCoordinator::of(catalog, group) {
                let replicas = needed.entry(coordinator).or_default();
                *replicas = group.policy.replicas.max(*replicas);
            }
        }
        let unmixed: Vec<_> = needed.clone().into_iter().collect();
        for (a, b) in unmixed.iter().zip(unmixed.iter().skip(1)) {
            if let Some(mixed) = a.0.join(b.0) {
                let replicas = needed.entry(mixed).or_default();
                *replicas = a.1.max(b.1).max(*replicas);
            }
        }
        needed
    }

    /// How many the cluster has.
    pub fn count(catalog: &Catalog) -> usize {
        catalog.topology.keyspaces().filter(|keyspace| keyspace.name.starts_with(PREFIX)).count()
    }

    /// The keyspace of the coordinator with this name.
    pub fn find<'c>(catalog: &'c Catalog, name: &[u8]) -> Option<&'c KeyspaceDescriptor> {
        catalog.topology.keyspace_named(str::from_utf8(name).ok().filter(|name| name.starts_with(PREFIX))?)
    }

    pub fn name(self) -> String {
        [PREFIX, self.home, self.class.suffix()].concat()
    }

    pub fn policy(self) -> Policy {
        let mut policy = Policy::default();
        let geography = policy.geography_mut();
        geography.home = Some(self.home.to_owned());
        geography.survive = Some(if self.class == Class::Zone { Survive::Zone } else { Survive::Region });
        policy
    }
}

impl Catalog {
    /// Whether any member has a region, and all support work that stays within one. O(nodes).
    #[doc(hidden)]
    pub fn has_regional_work(&self) -> bool {
        self.supports(Feature::RegionalWork)
            && self.nodes().iter().any(|member| !self.region_of(member.node_id()).is_empty())
    }

    /// The coordinator for a transaction among these groups. `None` if [`System::Transactions`] must be created first.
    #[doc(hidden)]
    pub fn coordinator_for(&self, participants: impl Iterator<Item = GroupId>) -> Option<GroupId> {
        self.regional_coordinator_for(participants)
            .or_else(|| self.system_groups(System::Transactions).first().copied())
    }

    /// Whether the participants may commit while the coordinator logs its decision. After a failover the coordinator then needs every
    /// participant, so they must survive what it does: the loss of a region, or of any minority of its nodes.
    ///
    /// Across keyspaces it needs the catalog too. `has_external_catalog`: that can fail independently of the nodes.
    #[doc(hidden)]
    pub fn commits_early(&self, participants: &[GroupId], has_external_catalog: bool) -> bool {
        let coordinator =
            self.coordinator_for(participants.iter().copied()).and_then(|group| self.group(group));
        let Some(coordinator) = coordinator.filter(|_| self.supports(Feature::EarlyCommits)) else {
            return false;
        };
        let name = self.keyspace(coordinator.keyspace).map_or("", |keyspace| &keyspace.name);
        let fails_alike = |group: &GroupDescriptor| {
            let policy = &group.policy;
            let count = coordinator.replicas.len();
            policy.supports_transactions()
                && (policy.replication != Replication::LeaderFollower
                    || usize::from(policy.acks) == count / 2)
                && group.replicas.len() == count
                && group.staying().filter(|replica| coordinator.placement(replica.node).is_some()).count()
                    == count
        };
        let is_raft = |group: &GroupDescriptor| group.policy.replication == Replication::Raft;
        let all = |test: &dyn Fn(&GroupDescriptor) -> bool| {
            participants.iter().all(|id| self.group(*id).is_some_and(test))
        };
        let needs_catalog = self.spans_keyspaces(participants) || !all(&is_raft);
        let survives_catalog = has_external_catalog || name != System::Transactions.name();
        name.ends_with(Class::Region.suffix()) || (all(&fails_alike) && !(needs_catalog && survives_catalog))
    }

    #[doc(hidden)]
    pub fn spans_keyspaces(&self, groups: &[GroupId]) -> bool {
        let keyspace = |group: GroupId| self.group(group).map(|group| group.keyspace);
        groups.windows(2).any(|pair| keyspace(pair[0]) != keyspace(pair[1]))
    }

    fn regional_coordinator_for(&self, participants: impl Iterator<Item = GroupId>) -> Option<GroupId> {
        let mut each = participants.map(|group| RegionalCoordinator::of(self, self.group(group)?));
        let first = each.next()??;
        let common = each.try_fold(first, |common, next| common.join(next?))?;
        let keyspace = self.topology.keyspace_named(&common.name())?;
        keyspace.groups.first().copied().filter(|_| keyspace.state == KeyspaceState::Active)
    }
}
