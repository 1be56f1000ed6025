//! The part of the controller that runs only at the catalog's leader.
//!
//! A [`Leader`] is built once this node has applied an entry of its own term, and so knows everything that its predecessors committed. It
//! is discarded with the term: whatever must outlast it is in the catalog.

mod admin;
mod calls;
mod consumers;
mod coordinators;
mod cores;
mod distances;
mod fencing;
mod gateways;
mod keyspaces;
mod leases;
mod move_progress;
mod moves;
mod nodes;
mod operations;
mod ranges;
mod relocations;
mod roles;
mod shares;
mod subscribers;
mod swaps;
mod transfers;
mod upgrade;
mod version_2_splits;

use calls::{Call, Calls};
use keypact_catalog::{
    Catalog, CatalogCommand, DEFAULT, Feature, GroupDescriptor, Keyspace, Layout, Policy, Swap, Update,
};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_support::sorted::SortedMap;
use keypact_support::wording::counted;
use keyspaces::Keyspaces;
use move_progress::MoveProgress;
use moves::Mover;
use nodes::Nodes;
use operations::Operations;
use ranges::Ranges;
use relocations::Relocations;
use relocations::assessment::Headrooms;
use roles::Roles;
use subscribers::Subscribers;
use transfers::Transfers;
use version_2_splits::Splits;

use crate::controller::{MILLISECOND_NS, SECOND_NS, silence_limit_ns};
use crate::message::{Envelope, Heartbeat, Request};
use crate::placement::Planner;
use crate::relocation::headroom::Headroom;
use crate::relocation::progress::Board;
use crate::relocation::report::Report;

/// The pause before a failed step is repeated.
const RETRY_NS: u64 = 50 * MILLISECOND_NS;
/// How long a step waits for a node that sends heartbeats but does not follow. Safety never depends on such a wait.
const STRAGGLER_NS: u64 = 3 * SECOND_NS;

/// What all of the leader's tasks use.
struct Shared {
    calls: Calls,
    nodes: Nodes,
    roles: Roles,
    transfers: Transfers,
    board: Board,
    move_progress: MoveProgress,
    headrooms: Headrooms,
    leases: leases::Leases,
    /// Whether the leader of the first partition of `default` should stay where it is.
    keeps_default_leader: bool,
}

impl Shared {
    fn planner<'a>(&self, catalog: &'a Catalog) -> Planner<'a> {
        self.planner_without(catalog, &[])
    }

    fn planner_without<'a>(&self, catalog: &'a Catalog, excluded: &[NodeId]) -> Planner<'a> {
        let leader = self.nodes.sample(DEFAULT).map(|sample| sample.leader);
        Planner::new(catalog, &|node| self.nodes.is_alive(node), excluded).with_fixed_leader(leader)
    }

    fn check_writable(&self, policy: &Policy, nodes: &[NodeId]) -> Result<(), String> {
        let alive = nodes.iter().filter(|node| self.nodes.is_alive(**node)).count();
        let needed = policy.writable_replicas(nodes.len());
        let refusal = || {
            format!(
                "the keyspace needs {} to accept writes, but has {alive}",
                counted(needed, "running node")
            )
        };
        (alive >= needed).then_some(()).ok_or_else(refusal)
    }

    /// Refuses new groups that could not accept writes now.
    fn check_layout(&self, layout: &Layout) -> Result<(), String> {
        layout.nodes.iter().try_for_each(|nodes| self.check_writable(&layout.policy, nodes))
    }

    fn can_write(&self, group: &GroupDescriptor) -> bool {
        let nodes: Vec<NodeId> = group.staying().map(|placement| placement.node).collect();
        self.check_writable(&group.policy, &nodes).is_ok()
    }

    fn has_all_replicas(&self, group: &GroupDescriptor) -> bool {
        group.replicas.iter().all(|placement| self.nodes.is_alive(placement.node))
    }
}

pub(crate) struct Leader {
    term: u64,
    began_ns: u64,
    /// The catalog revision that the tasks have seen.
    revision: u64,
    /// The proposal that founds the cluster, or upgrades it from version 1.
    bootstrap: Vec<Call>,
    /// The proposal that raises a later version.
    upgrade: Vec<Call>,
    shared: Shared,
    subscribers: Subscribers,
    keyspaces: Keyspaces,
    mover: Mover,
    splits: Splits,
    ranges: Ranges,
    relocations: Relocations,
    swaps: swaps::Swaps,
    late_fences: fencing::LateFences,
    coordinators: coordinators::Coordinators,
    distances: distances::Distances,
    gateways: gateways::Gateways,
    surplus_cores: cores::SurplusCores,
    shares: shares::ShareAssignment,
    operations: Operations,
}

impl Leader {
    pub(crate) fn new(cx: &Services<'_>, term: u64, elected_ns: u64, keeps_default_leader: bool) -> Leader {
        Leader {
            term,
            began_ns: cx.now_ns(),
            revision: 0,
            bootstrap: Vec::new(),
            upgrade: Vec::new(),
            shared: Shared {
                calls: Calls::new(term),
                nodes: Nodes::new(cx),
                roles: Roles::new(elected_ns),
                transfers: Transfers::default(),
                board: Board::default(),
                move_progress: MoveProgress::default(),
                headrooms: Headrooms::default(),
                leases: leases::Leases::new(cx),
                keeps_default_leader,
            },
            subscribers: Subscribers::default(),
            keyspaces: Keyspaces::default(),
            mover: Mover::default(),
            splits: Splits::default(),
            ranges: Ranges::default(),
            relocations: Relocations::default(),
            swaps: swaps::Swaps::default(),
            late_fences: fencing::LateFences::default(),
            coordinators: coordinators::Coordinators::default(),
            distances: distances::Distances::default(),
            gateways: gateways::Gateways::default(),
            surplus_cores: cores::SurplusCores::default(),
            shares: shares::ShareAssignment::default(),
            operations: Operations::default(),
        }
    }

    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    pub(crate) fn heartbeat(&mut self, cx: &Services<'_>, from: NodeId, heartbeat: Heartbeat) {
        self.shared.leases.report(from, heartbeat.catalog_index);
        if self.shared.nodes.location(from).is_none() && !cx.catalog().topology().is_gateway(from) {
            self.mover.check_again();
        }
        if self.shared.nodes.hear(cx, from, heartbeat) {
            self.shared.transfers.node_returned(cx, from);
        }
    }

    pub(crate) fn grant_lease(&mut self, cx: &Services<'_>, node: NodeId) {
        self.shared.leases.grant(cx, node);
    }

    pub(crate) fn reports(&mut self, cx: &mut Services<'_>, from: NodeId, reports: Vec<Envelope>) {
        self.follow_catalog(cx);
        for report in reports {
            self.shared.roles.report(cx, from, report);
        }
    }

    pub(crate) fn relocating(&mut self, cx: &mut Services<'_>, from: NodeId, reports: &[Report]) {
        self.follow_catalog(cx);
        self.shared.board.record(cx, reports);
        self.relocations.record(from, reports);
    }

    pub(crate) fn held_bytes(&mut self, from: NodeId, sizes: &[(u64, u64)]) {
        self.shared.move_progress.record(from, sizes);
    }

    pub(crate) fn round_trips(&mut self, from: NodeId, round_trips_ms: SortedMap<u64, u64>) {
        self.distances.report(from, round_trips_ms);
    }

    pub(crate) fn keep_default_leader(&mut self) {
        self.shared.keeps_default_leader = true;
    }

    pub(crate) fn headroom(&mut self, from: NodeId, asked_ns: u64, headroom: Headroom) {
        self.shared.headrooms.record(from, asked_ns, headroom);
    }

    pub(crate) fn request(&mut self, cx: &mut Services<'_>, from: NodeId, id: u64, request: Request) {
        self.operations.push(cx, from, id, request);
    }

    pub(crate) fn drained(&mut self, cx: &Services<'_>, from: NodeId, swap: Swap) {
        self.swaps.drained(cx, from, swap);
    }

    pub(crate) fn complete(&mut self, cx: &Services<'_>, tag: u64, value: Value) {
        self.shared.calls.complete(tag, value, cx.now_ns());
    }

    /// The periodic work. No lease of a predecessor lasts beyond `inherited_until_ns`.
    pub(crate) fn tick(&mut self, cx: &mut Services<'_>, inherited_until_ns: Option<u64>) {
        self.shared.calls.expire(cx.now_ns());
        if !cx.catalog().supports(Feature::Keyspaces) {
            return self.found_or_upgrade(cx);
        }
        self.follow_catalog(cx);
        let Shared { calls, nodes, roles, transfers, keeps_default_leader, .. } = &mut self.shared;
        if !calls.any_running(&mut self.upgrade) {
            self.upgrade.extend(upgrade::next_step(cx).map(|update| calls.propose(cx, &update.encode())));
        }
        nodes.expire(cx);
        self.distances.tick(cx, nodes, calls);
        self.gateways.tick(cx, calls);
        self.surplus_cores.tick(cx, nodes, calls);
        self.shares.tick(cx, calls);
        roles.tick(cx, calls, inherited_until_ns);
        transfers.tick(cx, nodes, roles, *keeps_default_leader);
        self.shared.move_progress.tick(cx, &self.shared.nodes);
        // A plan made now could overwrite one that an operator's request is committing.
        if !self.operations.is_changing_topology() {
            self.mover.tick(cx, &mut self.shared);
        }
    }

    /// Continues every task that the events of this batch may have unblocked.
    pub(crate) fn advance(&mut self, cx: &mut Services<'_>) {
        if !cx.catalog().supports(Feature::Keyspaces) {
            return;
        }
        self.follow_catalog(cx);
        if !cx.options().external_catalog {
            self.subscribers.advance(cx, self.term, &self.shared.nodes);
        }
        self.keyspaces.advance(cx, &mut self.shared);
        self.splits.advance(cx, &mut self.shared);
        self.ranges.advance(cx, &mut self.shared);
        self.relocations.advance(cx, &mut self.shared);
        self.swaps.advance(cx, &mut self.shared);
        self.late_fences.advance(cx, &mut self.shared.calls);
        self.coordinators.advance(cx, &mut self.shared);
        self.operations.advance(cx, &mut self.shared, (&self.keyspaces, &self.relocations));
        self.shared.roles.flush(cx, &mut self.shared.calls);
    }

    fn follow_catalog(&mut self, cx: &mut Services<'_>) {
        if self.revision == cx.catalog().revision() {
            return;
        }
        self.revision = cx.catalog().revision();
        self.shared.nodes.forget_dropped_groups(cx);
        self.shared.roles.follow_catalog(cx);
        self.keyspaces.follow_catalog(cx);
        self.relocations.follow_catalog(cx);
        self.shared.board.forget_ended(cx);
        self.shared.move_progress.follow_catalog(cx.catalog());
        self.mover.follow_catalog(cx);
        self.mover.restore_leaders(cx, &mut self.shared);
        if !self.bootstrap.is_empty() {
            self.bootstrap = Vec::new();
            self.shared.transfers.cluster_founded(cx);
            self.shares.cluster_founded(cx);
        }
    }

    fn found_or_upgrade(&mut self, cx: &mut Services<'_>) {
        if self.shared.calls.any_running(&mut self.bootstrap) {
            return;
        }
        let entry = if cx.catalog().is_founded() {
            upgrade::next_step(cx).map(|update| update.encode())
        } else {
            self.first_entry(cx)
        };
        self.bootstrap.extend(entry.map(|entry| self.shared.calls.propose(cx, &entry)));
    }

    /// `None` while it is worth waiting for more nodes to report their locations.
    fn first_entry(&self, cx: &Services<'_>) -> Option<bytes::Bytes> {
        let options = cx.options();
        let config = &cx.options().config;
        let cluster = config.cluster.clone();
        let nodes = config.members.clone();
        let reads = config.reads.name().to_owned();
        if !Feature::Keyspaces.is_in(options.format) {
            let default =
                Keyspace { name: "default".to_owned(), replication: "raft".to_owned(), partitions: 1, reads };
            return Some(CatalogCommand::Found { cluster, nodes, keyspaces: vec![default] }.encode().into());
        }
        let mut default = None;
        if let Some(policy) = &options.default_policy {
            let members: Vec<_> =
                nodes.iter().map(|member| (member, self.shared.nodes.location(member.node_id()))).collect();
            if members.iter().any(|(_, location)| location.is_none())
                && cx.now_ns() < self.began_ns + silence_limit_ns(cx)
            {
                return None;
            }
            // A policy that needs more nodes gets its remaining replicas when they join.
            let mut policy = policy.clone().for_cluster(nodes.len()).unwrap_or_else(|_| policy.clone());
            // A release has made the data directories, so the other founders may still run it.
            if !Feature::Quotas.is_in(options.format) {
                policy.set_rate(0);
            }
            let layout = Planner::with_members(cx.catalog(), &members, &|_| true).layout("default", policy);
            // No node of its regions has started yet.
            default = Some(Some(layout).filter(|layout| layout.nodes.iter().all(|nodes| !nodes.is_empty()))?);
        }
        let update = match Feature::StoredVersion.is_in(options.format) {
            true => Update::FoundAt { version: options.format, cluster, nodes, reads, default },
            false => Update::Found { cluster, nodes, reads, default },
        };
        Some(update.encode())
    }
}
