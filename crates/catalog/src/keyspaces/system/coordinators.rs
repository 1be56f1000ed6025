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
        let away =
            group.staying().filter(|placement| catalog.locations().region_of(placement.node) != home).count();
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
        // The coordinators of one home are adjacent in the map's order.
        for (&(a, a_replicas), &(b, b_replicas)) in unmixed.iter().zip(unmixed.iter().skip(1)) {
            if let Some(mixed) = a.join(b) {
                let replicas = needed.entry(mixed).or_default();
                *replicas = a_replicas.max(b_replicas).max(*replicas);
            }
        }
        needed
    }

    /// How many the cluster has.
    pub fn count(catalog: &Catalog) -> usize {
        catalog.topology().keyspaces().filter(|keyspace| keyspace.name.starts_with(PREFIX)).count()
    }

    /// The keyspace of the coordinator with this name.
    pub fn find<'c>(catalog: &'c Catalog, name: &[u8]) -> Option<&'c KeyspaceDescriptor> {
        catalog.topology().keyspace_named(str::from_utf8(name).ok().filter(|name| name.starts_with(PREFIX))?)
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

/// The coordinator for a transaction among these groups. `None` if [`System::Transactions`] must be created first.
pub fn group_for(catalog: &Catalog, participants: impl Iterator<Item = GroupId>) -> Option<GroupId> {
    regional_group_for(catalog, participants)
        .or_else(|| catalog.topology().system_groups(System::Transactions).first().copied())
}

fn regional_group_for(catalog: &Catalog, participants: impl Iterator<Item = GroupId>) -> Option<GroupId> {
    let mut each = participants.map(|group| RegionalCoordinator::of(catalog, catalog.group(group)?));
    let first = each.next()??;
    let common = each.try_fold(first, |common, next| common.join(next?))?;
    let keyspace = catalog.topology().keyspace_named(&common.name())?;
    keyspace.groups.first().copied().filter(|_| keyspace.state == KeyspaceState::Active)
}

/// Whether the participants may commit while the coordinator logs its decision. After a failover the coordinator then needs every
/// participant, so they must survive what it does: the loss of a region, or of any minority of its nodes.
///
/// Across keyspaces it needs the catalog too. `has_external_catalog`: that can fail independently of the nodes.
pub fn commits_early(catalog: &Catalog, participants: &[GroupId], has_external_catalog: bool) -> bool {
    if !catalog.supports(Feature::EarlyCommits) {
        return false;
    }
    let coordinator = group_for(catalog, participants.iter().copied());
    let Some(coordinator) = coordinator.and_then(|group| catalog.group(group)) else { return false };
    let name = catalog.keyspace(coordinator.keyspace).map_or("", |keyspace| &keyspace.name);
    let all_survive_a_region = name.ends_with(Class::Region.suffix());
    if all_survive_a_region {
        return true;
    }
    let all = |test: &dyn Fn(&GroupDescriptor) -> bool| {
        participants.iter().all(|id| catalog.group(*id).is_some_and(test))
    };
    let all_use_raft = all(&|group| group.policy.replication == Replication::Raft);
    let needs_catalog = catalog.topology().spans_keyspaces(participants) || !all_use_raft;
    let survives_catalog = has_external_catalog || name != System::Transactions.name();
    if needs_catalog && survives_catalog {
        return false;
    }
    all(&|group| fails_alike(group, coordinator))
}

/// Whether a participant is on exactly the coordinator's nodes, and survives the loss of any minority of them.
fn fails_alike(group: &GroupDescriptor, coordinator: &GroupDescriptor) -> bool {
    let policy = &group.policy;
    let count = coordinator.replicas.len();
    let waits_for_majority =
        policy.replication != Replication::LeaderFollower || usize::from(policy.acks) == count / 2;
    let shared_nodes = group.staying().filter(|replica| coordinator.placement(replica.node).is_some());
    policy.supports_transactions()
        && waits_for_majority
        && group.replicas.len() == count
        && shared_nodes.count() == count
}
