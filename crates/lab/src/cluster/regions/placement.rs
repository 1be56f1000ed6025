//! Checks where copies, votes and leaders are: at every change of the catalog, and once the cluster has settled.

use std::collections::{BTreeMap, BTreeSet};

use keypact_node::internal::GroupLayout;
use keypact_node::{CATALOG, Node, Policy, Replication};
use keypact_protocol::{GroupId, NodeId};
use keypact_simulator::{Counters, Observer, Violation};

use super::geography::Geography;
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;
use crate::node::driver::READER_SNAPSHOT;

fn allows(policy: &Policy, region: &str) -> bool {
    policy.regions().is_empty() || policy.regions().iter().any(|allowed| allowed == region)
}

fn copies<'a>(layout: &'a GroupLayout<'_>) -> impl Iterator<Item = NodeId> + use<'a> {
    layout.members.iter().chain(&layout.readers).copied()
}

fn violation(property: &'static str, node: NodeId, layout: &GroupLayout<'_>) -> Violation {
    let GroupLayout { group, policy, members, readers, .. } = layout;
    Violation::new(
        property,
        format!("at {node}: {group} ({policy}) has members {members:?} and readers {readers:?}"),
    )
}

/// What must hold at each node in the end. The simulator then compares all copies, readers included.
pub(in crate::cluster) fn check_settled(process: &ClusterProcess) -> Result<(), Violation> {
    let node = process.node();
    let id = node.id();
    let location = &node.options().location;
    if location.region().is_empty() {
        return Ok(());
    }
    let reports: Vec<_> = process.data_replicas().collect();
    for layout in node.catalog().topology().group_layouts() {
        let policy = layout.policy;
        let is_placed = copies(&layout).any(|copy| copy == id);
        let report = reports.iter().find(|report| report.group == layout.group.0);
        let has_leader = policy.replication != Replication::Gossip;
        let leads = has_leader && report.is_some_and(|report| report.leader == Some(id.0));
        let has_data = is_placed || report.is_some_and(|report| report.keys > 0);
        let has_copy = |region: &String| copies(&layout).any(|copy| node.members().region_of(copy) == region);
        let checks = [
            ("copies-within-regions", !has_data || allows(policy, location.region())),
            ("copies-run", !is_placed || report.is_some()),
            ("readers-are-placed", policy.readers().iter().all(has_copy)),
            ("edge-has-no-vote", !(has_leader && location.is_edge() && layout.members.contains(&id))),
            ("leader-at-home", !leads || policy.home().is_none_or(|home| home == location.region())),
        ];
        if let Some((property, _)) = checks.into_iter().find(|(_, holds)| !holds) {
            return Err(violation(property, id, &layout));
        }
    }
    let groups = reports.iter().map(|report| GroupId(report.group)).chain([CATALOG]);
    for (group, raft) in groups.filter_map(|group| Some((group, node.raft(group)?))) {
        let members = raft.membership().members();
        if raft.leader() == Some(id) && members.iter().any(|member| node.members().is_edge(member.id)) {
            return Err(Violation::new("edge-has-no-vote", format!("{group} has the members {members:?}")));
        }
    }
    Ok(())
}

/// Follows the newest catalog of any node.
#[derive(Debug)]
pub(crate) struct PlacementWatch {
    geography: Geography,
    index: u64,
    /// The nodes that each keyspace may use. One that an `ALTER` excludes stays until it has no copy and nothing moves.
    allowed: BTreeMap<u32, BTreeSet<NodeId>>,
    /// The keyspaces and nodes of copies that an `ALTER` has excluded.
    excluded: BTreeSet<(u32, NodeId)>,
    /// The edge nodes that are known as such, and have since been seen without a vote in any data group.
    voteless: BTreeSet<NodeId>,
    counters: Counters,
}

impl PlacementWatch {
    pub(super) fn new(geography: Geography) -> PlacementWatch {
        PlacementWatch {
            geography,
            index: 0,
            allowed: BTreeMap::new(),
            excluded: BTreeSet::new(),
            voteless: BTreeSet::new(),
            counters: Counters::default(),
        }
    }

    fn check_regions(&mut self, layouts: &[GroupLayout<'_>], is_moving: bool) -> Result<(), Violation> {
        let mut in_use: BTreeMap<u32, BTreeSet<NodeId>> = BTreeMap::new();
        for layout in layouts {
            let is_allowed = |node: &NodeId| allows(layout.policy, self.geography.location(*node).region());
            let allowed = self.allowed.entry(layout.keyspace).or_default();
            allowed.extend(self.geography.nodes().filter(is_allowed));
            if let Some(node) = copies(layout).find(|node| !allowed.contains(node)) {
                return Err(violation("copies-within-regions", node, layout));
            }
            self.excluded
                .extend(copies(layout).filter(|node| !is_allowed(node)).map(|node| (layout.keyspace, node)));
            in_use
                .entry(layout.keyspace)
                .or_default()
                .extend(self.geography.nodes().filter(is_allowed).chain(copies(layout)));
        }
        if !is_moving {
            self.allowed = in_use;
        }
        Ok(())
    }

    fn check_edges(
        &mut self,
        node: &Node,
        layouts: &[GroupLayout<'_>],
        is_moving: bool,
    ) -> Result<(), Violation> {
        // A node knows its own location before the catalog does.
        for edge in
            self.geography.nodes().filter(|other| *other != node.id() && node.members().is_edge(*other))
        {
            let mut voting = layouts.iter().filter(|layout| layout.policy.replication != Replication::Gossip);
            match voting.find(|layout| layout.members.contains(&edge)) {
                Some(layout) if self.voteless.contains(&edge) => {
                    return Err(violation("edge-has-no-vote", edge, layout));
                }
                None if !is_moving => {
                    self.voteless.insert(edge);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl Observer<ClusterProcess> for PlacementWatch {
    fn stepped(
        &mut self,
        _: u64,
        _: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let node = process.node();
        if node.catalog().applied_index() <= self.index {
            return Ok(());
        }
        self.index = node.catalog().applied_index();
        let layouts: Vec<_> = node.catalog().topology().group_layouts().collect();
        let is_moving = node.catalog().topology().has_moves()
            || node.catalog().topology().relocation_states().next().is_some();
        self.check_regions(&layouts, is_moving)?;
        self.check_edges(node, &layouts, is_moving)
    }

    fn ended(&mut self, _: NodeId, process: &ClusterProcess) {
        let readers = process.data_replicas().filter(|report| report.role == "reader");
        self.counters.add("read-at-reader", readers.map(|report| report.operations).sum());
        self.counters.add(READER_SNAPSHOT, process.logged(READER_SNAPSHOT));
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.counters);
        counters.add("copy-left-excluded-region", self.excluded.len() as u64);
    }
}
