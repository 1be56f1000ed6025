//! What the catalog says should exist, as far as health depends on it.

use keypact_catalog::{
    CATALOG, Catalog, CoreRow, DEFAULT, Feature, GroupDescriptor, Hosts, KeyspaceDescriptor, KeyspaceState,
    Location, MAJORITY_HOSTS, Placement, PlacementState, Replication, partition_name,
};
use keypact_controller::{saved_voters, survivors_needed, target_nodes, unmet_placements};
use keypact_coordination::raft::majority;
use keypact_protocol::NodeId;
use keypact_support::sorted::SortedSet;
use keypact_support::unknown_variant;
use keypact_support::wording::counted;
use serde::{Deserialize, Serialize};

use super::causes::numbered;
use super::{CrowdedHost, HostLayout};
use crate::{Member, Node};

/// What `REPLICAS auto` means in a cluster with enough nodes.
const AUTO_REPLICAS: usize = 3;

/// What a partition needs in order to take a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Quorum {
    /// Raft: a leader and a majority.
    Majority,
    /// Chain: one replica, with a lease from the catalog.
    Chain,
    /// Leader-follower: this many replicas, one of which has a lease from the catalog.
    Leased(usize),
    /// Gossip: this many replicas.
    Leaderless(usize),
    /// The catalog in etcd: any node can lead it, and none stores it.
    External,
}

impl Quorum {
    /// For a protocol as [`Replication::name`] or a replica's report names it.
    #[warn(clippy::wildcard_enum_match_arm)]
    pub fn of(replication: &str, acks: usize, replicas: usize) -> Quorum {
        match Replication::from_name(replication) {
            Some(Replication::Raft) => Quorum::Majority,
            Some(Replication::Chain) => Quorum::Chain,
            // A leader waits only for followers that exist.
            Some(Replication::LeaderFollower) => Quorum::Leased((acks + 1).min(replicas.max(1))),
            Some(Replication::Gossip) => Quorum::Leaderless(acks + 1),
            None => Quorum::External,
            _ => unknown_variant(),
        }
    }

    pub(crate) fn size(self, members: usize) -> usize {
        match self {
            Quorum::Majority => majority(members),
            Quorum::Leased(size) | Quorum::Leaderless(size) => size,
            Quorum::Chain | Quorum::External => 1,
        }
    }

    /// How many of its voters a partition needs to replace any leader, and to take writes again.
    pub(crate) fn survivors(self, voters: usize) -> usize {
        match self {
            Quorum::Leased(size) => survivors_needed(voters, size.saturating_sub(1)),
            _ => self.size(voters),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartitionLayout {
    pub group: u64,
    pub quorum: Quorum,
    /// How many replicas it should have.
    pub wanted: usize,
    pub active: Vec<u64>,
    /// Nodes that are receiving its data.
    pub joining: Vec<u64>,
    /// Nodes whose replicas serve until the joining ones have caught up.
    pub leaving: Vec<u64>,
    /// During a move, the nodes that a failover would count. Empty if only the group itself knows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<u64>,
    /// Edge nodes that have a gossip replica or a reader besides those.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub edges: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crowded: Option<CrowdedHost>,
}

impl PartitionLayout {
    /// The nodes that hold its data.
    pub(super) fn holders(&self) -> impl Iterator<Item = u64> + Clone {
        self.active.iter().chain(&self.leaving).copied()
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyspaceLayout {
    pub name: String,
    /// Its `REPLICAS`, or what `auto` would mean if no node were drained. 0 for the catalog.
    pub replicas: usize,
    /// A partition's number is its position here.
    pub partitions: Vec<PartitionLayout>,
    /// Why the nodes do not meet its regional options.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmet: Option<String>,
    /// Its `MAXSTALENESS`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u64>,
}

impl KeyspaceLayout {
    pub fn partition_name(&self, partition: usize) -> String {
        partition_name(&self.name, partition, self.partitions.len())
    }

    /// The partition's number; the catalog has none.
    pub fn number(&self, partition: usize) -> Option<u32> {
        (self.partitions[partition].group != CATALOG.0).then_some(partition as u32)
    }
}

/// Where a node runs. A name that is not set is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Site {
    pub node: u64,
    pub region: String,
    pub zone: String,
    /// Where clients reach it. Empty if the layout comes from an earlier release.
    #[serde(default)]
    pub address: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Layout {
    /// Of two layouts, the one with the higher revision is newer.
    pub revision: u64,
    /// The members other than gateways, whose state is no part of the cluster's health.
    pub nodes: Vec<u64>,
    pub drained: Vec<u64>,
    /// Nodes that may be away. A partition lists their replicas only if it has no others.
    #[serde(default)]
    pub edges: Vec<u64>,
    /// Empty if the layout comes from an earlier release.
    #[serde(default)]
    pub sites: Vec<Site>,
    /// The hosts of `nodes`. Empty if the layout comes from an earlier release.
    #[serde(default)]
    pub hosts: Vec<HostLayout>,
    /// Those of `nodes` that are cores of a service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cores: Vec<CoreRow>,
    /// Whether partitions continue without replicas whose disks are full.
    pub tolerates_full_disks: bool,
    /// The catalog, then the active keyspaces.
    pub keyspaces: Vec<KeyspaceLayout>,
}

impl Layout {
    /// Each partition with its keyspace and its position there.
    pub fn partitions(&self) -> impl Iterator<Item = (&KeyspaceLayout, usize, &PartitionLayout)> {
        self.keyspaces.iter().flat_map(|keyspace| {
            keyspace.partitions.iter().enumerate().map(move |(at, partition)| (keyspace, at, partition))
        })
    }

    /// These nodes, and all other cores of their services.
    pub fn with_siblings(&self, nodes: &[u64]) -> Vec<u64> {
        let named = || self.cores.iter().filter(|row| nodes.contains(&row.node));
        let is_sibling = |row: &&CoreRow| {
            !nodes.contains(&row.node) && named().any(|it| it.core.shared_address == row.core.shared_address)
        };
        nodes.iter().copied().chain(self.cores.iter().filter(is_sibling).map(|row| row.node)).collect()
    }

    /// The number of services that these nodes belong to.
    pub fn count_services(&self, nodes: impl Iterator<Item = u64>) -> usize {
        let lowest_id = |node: u64| self.with_siblings(&[node]).into_iter().min();
        nodes.map(lowest_id).collect::<SortedSet<_>>().len()
    }

    /// A warning for each keyspace that could not keep its replicas if `nodes` were drained or removed, or else one if too few hosts
    /// would remain.
    pub fn warnings_without(&self, nodes: &[u64]) -> Vec<String> {
        if !nodes.iter().any(|node| self.nodes.contains(node)) {
            return Vec::new();
        }
        let lost = numbered(nodes);
        let takes_replicas = |id: &u64| !self.drained.contains(id) && !self.edges.contains(id);
        let remains = |id: &u64| takes_replicas(id) && !nodes.contains(id);
        let remaining = self.count_services(self.nodes.iter().copied().filter(remains));
        let short = self.keyspaces.iter().filter(|keyspace| keyspace.replicas > remaining);
        let warning = |KeyspaceLayout { name, replicas, .. }: &KeyspaceLayout| {
            let replicas = counted(*replicas, "replica");
            format!(
                "without {lost}, keyspace {name} keeps only {remaining} of its {replicas} and \
                 tolerates fewer failures; add a node"
            )
        };
        let mut warnings: Vec<String> = short.map(warning).collect();
        let hosts_with = |counts: &dyn Fn(&u64) -> bool| {
            self.hosts.iter().filter(|it| it.nodes.iter().any(counts)).count()
        };
        if warnings.is_empty()
            && hosts_with(&takes_replicas) >= MAJORITY_HOSTS
            && hosts_with(&remains) < MAJORITY_HOSTS
        {
            warnings.push(format!(
                "without {lost}, too few hosts remain to survive the loss of one; add a node on another host"
            ));
        }
        warnings
    }

    /// The layout by a node's catalog. O(partitions).
    #[must_use]
    pub fn of(node: &Node) -> Layout {
        let catalog = node.catalog();
        let ids = || node.members().data_nodes().map(|member| member.node_id());
        let nodes: Vec<u64> = ids().map(|id| id.0).collect();
        let drained: Vec<u64> =
            ids().filter(|id| catalog.topology().is_draining(*id)).map(|id| id.0).collect();
        let edges: Vec<u64> = ids().filter(|id| catalog.locations().is_edge(*id)).map(|id| id.0).collect();
        let hosts = catalog.hosts();
        let founding = |name: &str, group: u64, quorum: Quorum| {
            let is_member = |id: &_| quorum == Quorum::External || catalog.is_voter(*id);
            let voters: Vec<NodeId> = ids().filter(is_member).collect();
            let crowded = CrowdedHost::among_voters(&hosts, &voters).filter(|_| quorum != Quorum::External);
            let active: Vec<u64> = voters.iter().map(|id| id.0).collect();
            let wanted = if quorum == Quorum::External { 0 } else { active.len() };
            let [joining, leaving, voters, edges] = Default::default();
            let partition =
                PartitionLayout { group, quorum, wanted, active, joining, leaving, voters, edges, crowded };
            KeyspaceLayout {
                name: name.to_owned(),
                replicas: 0,
                partitions: vec![partition],
                unmet: None,
                max_staleness_ms: None,
            }
        };
        let quorum = if node.options().external_catalog { Quorum::External } else { Quorum::Majority };
        let mut keyspaces = vec![founding("catalog", CATALOG.0, quorum)];
        // Before cluster version 2 the catalog describes no groups.
        if catalog.groups().len() == 0 && node.raft(DEFAULT).is_some() {
            keyspaces.push(founding("default", DEFAULT.0, Quorum::Majority));
        }
        let unmet = unmet_placements(catalog);
        let describe = |keyspace: &KeyspaceDescriptor| {
            let replicas = |drained: &[u64]| {
                let nodes = eligible_nodes(node, keyspace, drained);
                let automatic = AUTO_REPLICAS.min(nodes).max(usize::from(keyspace.policy.acks) + 1);
                let wanted = keyspace.policy.replicas.map_or(automatic, usize::from);
                // Edge nodes may make up the number.
                let has_edges = keyspace.policy.replication == Replication::Gossip && !edges.is_empty();
                if has_edges { wanted.min(nodes) } else { wanted }
            };
            let groups = keyspace.groups.iter().filter_map(|group| catalog.group(*group));
            let wanted = replicas(&drained);
            KeyspaceLayout {
                name: keyspace.name.clone(),
                replicas: replicas(&[]),
                partitions: groups
                    .map(|group| {
                        partition(catalog, group, wanted, &edges, crowded_host(catalog, &hosts, group))
                    })
                    .collect(),
                unmet: unmet.get(&keyspace.id).cloned(),
                max_staleness_ms: keyspace.policy.max_staleness_ms(),
            }
        };
        let active =
            catalog.topology().keyspaces().filter(|keyspace| keyspace.state == KeyspaceState::Active);
        keyspaces.extend(active.map(describe));
        Layout {
            revision: catalog.revision(),
            nodes,
            drained,
            edges,
            sites: node.members().data_nodes().map(|member| site(node, member)).collect(),
            hosts: host_layouts(catalog),
            cores: catalog.locations().core_rows(),
            tolerates_full_disks: catalog.supports(Feature::CapacityReports),
            keyspaces,
        }
    }
}

fn site(node: &Node, member: &Member) -> Site {
    let members = node.members();
    let id = member.node_id();
    Site {
        node: id.0,
        region: members.region_of(id).to_owned(),
        zone: members.zone_of(id).to_owned(),
        address: member.resp.clone(),
    }
}

fn eligible_nodes(node: &Node, keyspace: &KeyspaceDescriptor, drained: &[u64]) -> usize {
    let unknown = Location::default();
    let members = node.members().data_nodes().filter(|member| !drained.contains(&member.id));
    let location = |node_id: NodeId| node.catalog().locations().get(node_id).unwrap_or(&unknown);
    node.catalog()
        .locations()
        .count_services(members.filter(|it| keyspace.policy.admits_member(location(it.node_id()))))
}

fn host_layouts(catalog: &Catalog) -> Vec<HostLayout> {
    let hosts = Hosts::new(catalog.data_nodes().map(|it| (it, catalog.locations().get(it.node_id()))));
    hosts.all().iter().map(|host| HostLayout::new(host.name, &host.nodes)).collect()
}

fn crowded_host(catalog: &Catalog, hosts: &Hosts<'_>, group: &GroupDescriptor) -> Option<CrowdedHost> {
    let is_member = |node: &NodeId| !catalog.locations().is_edge(*node);
    let holders = group.replicas.iter().filter(|placement| placement.state != PlacementState::Joining);
    let holders: Vec<NodeId> = holders.map(|placement| placement.node).filter(is_member).collect();
    let planned: Vec<NodeId> = target_nodes(catalog, group).into_iter().filter(is_member).collect();
    CrowdedHost::find(hosts, &group.policy, &holders, &planned)
}

fn partition(
    catalog: &Catalog,
    group: &GroupDescriptor,
    replicas: usize,
    edges: &[u64],
    crowded: Option<CrowdedHost>,
) -> PartitionLayout {
    let has_only_edges = group.replicas.iter().all(|placement| edges.contains(&placement.node.0));
    let counts = |placement: &&Placement| has_only_edges || !edges.contains(&placement.node.0);
    let nodes = |state: PlacementState| {
        let placements = group.replicas.iter().filter(counts).filter(|placement| placement.state == state);
        placements.map(|placement| placement.node.0).collect()
    };
    let staying = group.staying().filter(counts).count();
    let others = group.replicas.iter().filter(|placement| !counts(placement)).chain(&group.readers);
    let voters = if group.is_moving() { saved_voters(catalog, group) } else { None };
    PartitionLayout {
        group: group.id.0,
        quorum: Quorum::of(group.policy.replication.name(), group.policy.acks.into(), staying),
        wanted: replicas.max(staying),
        active: nodes(PlacementState::Active),
        joining: nodes(PlacementState::Joining),
        leaving: nodes(PlacementState::Leaving),
        voters: voters.into_iter().flatten().map(|node| node.0).collect(),
        edges: others.map(|copy| copy.node.0).filter(|node| edges.contains(node)).collect(),
        crowded,
    }
}
