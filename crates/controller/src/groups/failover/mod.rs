//! Runs the leader-follower and chain controllers of `keypact_replication` at the catalog's leader.

mod chain;
mod leader_follower;
mod losses;
mod monitor;
pub(crate) mod voters;

use core::cmp::Reverse;

use bytes::Bytes;
use keypact_catalog::{GroupDescriptor, PlacementState, Replication};
use keypact_protocol::{DecodeError, NodeId, Wire};
use keypact_replication::control::{Decisions, Lease, Phase, Placement};
use keypact_router::replica::RENEW_MS;
use keypact_shared::peers::PATIENCE_ROUND_TRIPS;
use keypact_support::sorted::CompactSort;
use keypact_support::units::MS;

use super::{GroupContext, GroupController};

/// The lease among close nodes. Not configurable: a new catalog leader must know how long its predecessor's leases last.
pub(crate) const LEASE_NS: u64 = 4 * RENEW_MS * 1_000_000;
/// A manual failover that has not finished after this many leases is reported as failed.
const TRANSFER_LEASES: u64 = 6;

pub(crate) fn lease_ns_at(distance_ms: u64) -> u64 {
    LEASE_NS + PATIENCE_ROUND_TRIPS * distance_ms * MS
}

/// The round trip that a group's leases allow for. It never exceeds what the next catalog leader will assume.
fn distance_ms(cx: &GroupContext<'_>) -> u64 {
    let limit_ms = cx.peers.durable_distance_ms();
    if limit_ms == 0 {
        return 0;
    }
    let replicas_ms = cx.peers.farthest_ms(cx.descriptor.replicas.iter().map(|replica| replica.node));
    // Even orders for close replicas wait for up to two commits of the catalog.
    let voters_ms = cx.peers.farthest_ms(cx.peers.others().filter(|node| cx.catalog.is_voter(*node)));
    replicas_ms.max(voters_ms / 2).min(limit_ms)
}

/// The controller of a chain or leader-follower group, restored from `saved` if the group has run before. No earlier controller's
/// lease began after `granted_ns`.
pub(crate) fn new(
    cx: &mut GroupContext<'_>,
    saved: Option<&Bytes>,
    granted_ns: u64,
) -> Result<Box<dyn GroupController>, DecodeError> {
    // The longest that a predecessor may have granted. The monitor shortens later grants.
    let lease = Lease::new(lease_ns_at(cx.catalog.distances().longest_ms()), cx.config.drift_bound_ppm);
    // No renewal was heard since then. Going back further than a round trip would leave healthy replicas too little time.
    let granted_ns = granted_ns.max(cx.now_ns.saturating_sub(distance_ms(cx) * MS));
    if saved.is_none() && cx.descriptor.replicas.is_empty() {
        return Err(DecodeError::new("a group with a replica"));
    }
    let controller: Box<dyn monitor::Leasing> = if cx.descriptor.policy.replication == Replication::Chain {
        Box::new(chain::ChainController::new(lease, granted_ns, saved, cx)?)
    } else {
        Box::new(leader_follower::LeaderFollowerController::new(lease, granted_ns, saved, cx)?)
    };
    Ok(Box::new(monitor::Monitor::new(controller, granted_ns, cx)))
}

fn nodes(descriptor: &GroupDescriptor) -> Vec<NodeId> {
    descriptor.replicas.iter().map(|replica| replica.node).collect()
}

fn all_stay(mut members: impl Iterator<Item = NodeId>, descriptor: &GroupDescriptor) -> bool {
    members.all(|member| descriptor.staying().any(|placement| placement.node == member))
}

/// In order of preference as a successor: those in `HOME` come first, and impaired nodes last. Built indexes break ties.
fn placements(cx: &GroupContext<'_>) -> Vec<Placement> {
    let phase = |state| match state {
        PlacementState::Joining => Phase::Joining,
        PlacementState::Active => Phase::Active,
        PlacementState::Leaving => Phase::Leaving,
    };
    let mut replicas: Vec<_> = cx.descriptor.replicas.iter().collect();
    replicas.compact_sort_by_key(|replica| {
        let build = Reverse(cx.peers.builds.state(cx.descriptor, replica.node));
        (
            cx.peers.is_impaired(replica.node),
            cx.catalog.locations().is_outside_home(cx.descriptor, replica.node),
            build,
        )
    });
    replicas
        .into_iter()
        .map(|replica| Placement::new(replica.node, replica.generation.0, phase(replica.state)))
        .collect()
}

fn encoded(value: &impl Wire) -> Bytes {
    let mut bytes = Vec::with_capacity(48);
    value.encode(&mut bytes);
    bytes.into()
}

fn send_orders<M: Wire>(decisions: &Decisions<M>, cx: &mut GroupContext<'_>) {
    for (to, order) in &decisions.orders {
        cx.order(*to, encoded(order));
    }
}

fn node_list(nodes: impl Iterator<Item = NodeId>) -> String {
    nodes.map(|node| node.0.to_string()).collect::<Vec<_>>().join(", ")
}

/// Tracks the outcome of a manual failover.
#[derive(Debug)]
struct Transfer {
    from: Option<NodeId>,
    to: Option<NodeId>,
    deadline_ns: u64,
    overdue: bool,
}

impl Transfer {
    fn new(from: Option<NodeId>, to: Option<NodeId>, cx: &GroupContext<'_>) -> Transfer {
        Transfer {
            from,
            to,
            deadline_ns: cx.now_ns
                + TRANSFER_LEASES * lease_ns_at(distance_ms(cx))
                + cx.peers.delays.patience_ms() * MS,
            overdue: false,
        }
    }

    fn tick(&mut self, now_ns: u64) {
        self.overdue = now_ns >= self.deadline_ns;
    }

    fn result(&self, leader: Option<NodeId>) -> Option<Result<NodeId, String>> {
        match leader {
            Some(node) if self.to.map_or(leader != self.from, |to| to == node) => Some(Ok(node)),
            _ if !self.overdue => None,
            Some(node) => {
                Some(Err(format!("the new leader did not catch up in time; node {} leads", node.0)))
            }
            None => Some(Err(String::from("no replica took over in time"))),
        }
    }
}
