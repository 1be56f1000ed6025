//! Queues the moves that keep partitions replicated, starts queued moves within a throttle, and ends those that are complete.
//!
//! A move is a change of a group's members, made by its own protocol while it serves. Queue and progress are in the catalog, so a new
//! leader continues them.

use keypact_catalog::{
    Catalog, Change, DEFAULT, Feature, GroupDescriptor, Location, Member, Partitioning, Placement,
    PlacementState, Replication,
};
use keypact_partitioning::placement::Throttle;
use keypact_protocol::{GroupId, NodeId, Wire};
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::resources::budgets::move_bytes_per_second;
use keypact_support::sorted::{CompactSort, SortedMap, SortedSet};

use super::Shared;
use super::calls::Call;
use crate::controller::{MILLISECOND_NS, SECOND_NS};
use crate::placement::{Moves, target_nodes};

/// The most replicas that are added at a time, in the cluster and on one node.
const MOVES_MAX: usize = 32;
const MOVES_PER_NODE_MAX: usize = 8;
/// A move that takes this much longer than its size explains no longer holds up others.
const STALLED_NS: u64 = 30 * SECOND_NS;
/// The most moves in one catalog entry.
const MOVES_PER_ENTRY: usize = 512;

/// The catalog entries that queue these moves.
pub(super) fn queue(moves: &Moves) -> Vec<Change> {
    moves.chunks(MOVES_PER_ENTRY).map(|moves| Change::Plan(moves.to_vec())).collect()
}

#[derive(Debug, Default)]
pub(super) struct Mover {
    /// When each running move was first seen.
    running: SortedMap<GroupId, u64>,
    /// Groups whose move was started, and whose leadership is to follow once it has ended.
    started: SortedSet<GroupId>,
    calls: Vec<Call>,
    /// The catalog index at which nothing needed repair.
    checked_index: u64,
    /// The time that the moves started so far still need at the configured rate, as of `repaid_ns`.
    debt_ns: u64,
    repaid_ns: u64,
}

impl Mover {
    pub(super) fn follow_catalog(&mut self, cx: &Services<'_>) {
        self.running.retain(|group, _| cx.catalog().group(*group).is_some_and(GroupDescriptor::is_moving));
        for group in cx.catalog().groups().filter(|group| group.is_moving()) {
            self.running.entry(group.id).or_insert(cx.now_ns());
            self.started.insert(group.id);
        }
    }

    pub(super) fn check_again(&mut self) {
        self.checked_index = 0;
    }

    /// Hands the groups whose moves have ended to their preferred leaders.
    pub(super) fn restore_leaders(&mut self, cx: &Services<'_>, shared: &mut Shared) {
        let has_ended = |group: &GroupId| {
            !self.running.contains_key(group) && !cx.catalog().topology().plan().contains_key(group)
        };
        for group in self.started.extract_if(.., has_ended) {
            shared.transfers.restore(cx, &shared.nodes, group);
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        // Until the last changes are applied, the catalog would lead to the same decisions again.
        if shared.calls.any_running(&mut self.calls) {
            return;
        }
        // Repairs are planned from the locations, and moves start from the plan, so each waits for the one before.
        let mut changes = new_locations(cx.catalog(), shared);
        if changes.is_empty() && self.checked_index != cx.catalog().applied_index() {
            changes = repairs(cx.catalog(), shared, cx.id());
        }
        if changes.is_empty() {
            self.checked_index = cx.catalog().applied_index();
            changes = self.finish(cx, shared);
            changes.extend(self.start(cx, shared));
        }
        self.calls.extend(changes.into_iter().map(|change| shared.calls.change(cx, change)));
    }

    fn finish(&self, cx: &Services<'_>, shared: &Shared) -> Vec<Change> {
        let running = self.running.keys().filter_map(|group| cx.catalog().group(*group));
        let running = running.filter(|group| awaited_holder(cx, shared, group).is_none());
        running.filter_map(|group| ending_of(group, cx.catalog(), shared)).take(MOVES_MAX).collect()
    }

    /// Reduces the debt by the time that has passed, or by more while moves may exceed the configured rate.
    fn repay(&mut self, cx: &mut Services<'_>) {
        let load = cx.client_latency().cluster_load();
        let speedup = move_bytes_per_second(cx.options(), load) / cx.options().move_bytes_per_second;
        let elapsed_ns = cx.now_ns() - self.repaid_ns;
        self.debt_ns = self.debt_ns.saturating_sub(elapsed_ns.saturating_mul(speedup));
        self.repaid_ns = cx.now_ns();
    }

    fn start(&mut self, cx: &mut Services<'_>, shared: &Shared) -> Option<Change> {
        self.repay(cx);
        let catalog = cx.catalog();
        let now_ns = cx.now_ns();
        let throttle = Throttle {
            steps_max: MOVES_MAX,
            steps_per_node_max: MOVES_PER_NODE_MAX,
            bytes_per_s: cx.options().move_bytes_per_second,
        };
        let copy_ns =
            |group: GroupId| throttle.least_ms(shared.nodes.bytes(group)).saturating_mul(MILLISECOND_NS);
        let progressing = self
            .running
            .iter()
            .filter(|(group, since_ns)| now_ns - **since_ns < copy_ns(**group).saturating_add(STALLED_NS));
        let placements = progressing
            .filter_map(|(group, _)| catalog.group(*group))
            .filter(|group| {
                awaited_holder(cx, shared, group).is_none() || ending_of(group, catalog, shared).is_none()
            })
            .flat_map(|group| &group.replicas);
        let mut receivers: Vec<NodeId> = placements
            .filter(|placement| placement.state == PlacementState::Joining)
            .map(|placement| placement.node)
            .collect();
        let mut starting = Moves::new();
        for (id, nodes) in catalog.topology().plan() {
            if starting.len().max(receivers.len()) >= MOVES_MAX {
                break;
            }
            let Some(group) = catalog.group(*id) else { continue };
            let added: Vec<NodeId> =
                nodes.iter().copied().filter(|node| group.placement(*node).is_none()).collect();
            // A node that was just admitted gets its seat in group 2 before it has started, as it does in the catalog. No move
            // waits for an edge to join.
            let can_receive = |node: &NodeId| {
                (shared.nodes.is_alive(*node) || *id == DEFAULT || catalog.locations().is_edge(*node))
                    && receivers.iter().filter(|receiver| *receiver == node).count() < MOVES_PER_NODE_MAX
                    && self.debt_ns <= SECOND_NS / 10
            };
            if added.iter().all(can_receive) {
                self.debt_ns = self.debt_ns.saturating_add(copy_ns(*id).saturating_mul(added.len() as u64));
                receivers.extend(added);
                starting.push((*id, nodes.clone()));
            }
        }
        for (group, nodes) in &starting {
            let nodes: Vec<u64> = nodes.iter().map(|node| node.0).collect();
            cx.log(LogLevel::Info, "move", Some(*group), format!("moving to nodes {nodes:?}"));
            self.started.insert(*group);
        }
        (!starting.is_empty())
            .then(|| Change::StartMoves(starting.into_iter().map(|(group, _)| group).collect()))
    }
}

/// The backup or scan for which a move keeps the replica that it would drop. A repair waits for neither.
fn awaited_holder(cx: &Services<'_>, shared: &Shared, group: &GroupDescriptor) -> Option<&'static str> {
    let holder = cx.holds().holder_of(cx.catalog(), group, cx.now_ns())?;
    let is_sound = |placement: &Placement| {
        let has_same_disk =
            |it: &Member| it.node_id() == placement.node && it.incarnation == placement.incarnation.0;
        (shared.nodes.is_alive(placement.node) || cx.catalog().locations().is_edge(placement.node))
            && cx.peers().roster().nodes().iter().any(has_same_disk)
    };
    (group.staying().count() < group.replicas.len() && group.replicas.iter().all(is_sound)).then_some(holder)
}

/// Why a move that has copied its data does not end.
pub(super) fn obstacle(cx: &Services<'_>, shared: &Shared, group: &GroupDescriptor) -> Option<String> {
    let holder =
        awaited_holder(cx, shared, group).filter(|_| ending_of(group, cx.catalog(), shared).is_some())?;
    Some(format!("{holder} is running, and may read the old replica"))
}

/// The entry that ends a move, or as much of it as can end.
fn ending_of(group: &GroupDescriptor, catalog: &Catalog, shared: &Shared) -> Option<Change> {
    let is_complete = match group.policy.replication {
        Replication::Raft => {
            let sample = shared.nodes.sample(group.id);
            sample.is_some_and(|sample| sample.status.settled_version == Some(group.version))
        }
        _ => group.staying().next().is_some() && shared.roles.is_settled(group),
    };
    if is_complete {
        return Some(Change::FinishMove(group.id, group.version));
    }
    // A replica that is out of its group cannot return and only grows staler. It need not wait for a new node that has gone down.
    let is_down = |placement: &Placement| {
        placement.state == PlacementState::Joining && !shared.nodes.is_alive(placement.node)
    };
    let drops = group.staying().count() < group.replicas.len()
        && group.replicas.iter().any(is_down)
        && catalog.supports(Feature::EarlyDrops)
        && shared.roles.has_removed_leaving(group);
    drops.then_some(Change::DropLeaving(group.id, group.version))
}

/// Whether placement must wait until the catalog knows where the running nodes are. A distant node's first report takes a while.
pub(super) fn awaits_locations(cx: &Services<'_>, shared: &Shared) -> bool {
    let catalog = cx.catalog();
    let nodes = &shared.nodes;
    let is_unreported = |node: NodeId| {
        nodes.is_alive(node) && nodes.location(node).or(catalog.locations().get(node)).is_none()
    };
    !new_locations(catalog, shared).is_empty()
        || (catalog.locations().has_regions()
            && catalog.data_nodes().any(|member| is_unreported(member.node_id())))
}

/// Records the locations that nodes report.
fn new_locations(catalog: &Catalog, shared: &Shared) -> Vec<Change> {
    let unset = Location::default();
    let reported = catalog
        .nodes()
        .iter()
        .filter_map(|member| Some((member.node_id(), shared.nodes.location(member.node_id())?)));
    let changed =
        reported.filter(|(node, location)| catalog.locations().get(*node).unwrap_or(&unset) != *location);
    changed.map(|(node, location)| Change::Locate(node, location.clone())).collect()
}

fn repairs(catalog: &Catalog, shared: &Shared, leader: NodeId) -> Vec<Change> {
    let mut planner = shared.planner(catalog);
    if catalog.topology().keyspaces().any(|keyspace| keyspace.policy.partitioning == Partitioning::Ring) {
        let mut ring = Vec::new();
        planner.ring().encode(&mut ring);
        if ring != *catalog.topology().ring() {
            return vec![Change::Ring(ring.into())];
        }
    }
    let mut changes = queue(&planner.repair());
    if changes.is_empty() {
        changes.extend(
            planner.place_readers().chunks(MOVES_PER_ENTRY).map(|groups| Change::Readers(groups.to_vec())),
        );
    }
    let members = || catalog.data_nodes().map(|member| member.node_id());
    let unlocated = || {
        members().filter(|node| {
            shared.nodes.location(*node).is_none() && catalog.locations().region_of(*node).is_empty()
        })
    };
    // A node that is down or never starts must not keep the voters in one region, or on one host.
    let spreads_voters = catalog.locations().has_regions() || catalog.votes_by_hosts();
    let may_skip = |node: NodeId| spreads_voters && !shared.nodes.is_alive(node);
    if changes.is_empty() && unlocated().all(may_skip) {
        let mut voters: Vec<NodeId> = members().filter(|node| catalog.is_voter(*node)).collect();
        // Of equal voters the last are replaced, and replacing the leader would interrupt requests.
        voters.compact_sort_by_key(|node| *node != leader);
        changes.extend(planner.place_voters(&voters).map(Change::Voters));
        let founded =
            catalog.group(DEFAULT).filter(|group| group.version == 1 && unlocated().next().is_none());
        let separated = founded.and_then(|group| {
            let nodes = target_nodes(catalog, group);
            planner.separate(&nodes, nodes.len(), group.policy.clone())
        });
        changes.extend(separated.map(|nodes| Change::Plan(vec![(DEFAULT, nodes)])));
    }
    changes
}
