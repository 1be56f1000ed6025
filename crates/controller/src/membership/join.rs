//! Admits a node that starts with an empty data directory. The driver has checked its join token.
//!
//! Invariant: no two directories get the same id and incarnation. The entry that admits a node records the random ticket of the process
//! that asked, and only that process is told that it was admitted.

use keypact_catalog::{Catalog, Feature, GroupDescriptor, Member, PlacementState, Replication};
use keypact_ordering::clock::ReplicaId;
use keypact_protocol::NodeId;
use keypact_router::Services;

use super::members::{admission, check_addresses};
use crate::controller::{Controller, SECOND_NS};
use crate::message::Message;

/// A refusal ends the joining process, so it needs a catalog that was current at most this long ago.
const CONFIRMED_WITHIN_NS: u64 = SECOND_NS;

/// How far a node is with joining. It asks again until it is admitted or refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JoinProgress {
    /// The catalog lists it as this member.
    Admitted(Member),
    /// It is to ask again as this member.
    Offered(Member),
    /// It must wait, for this reason.
    Waiting(String),
    /// It cannot join, for this reason. Nothing has changed.
    Refused(String),
}

impl Controller {
    pub fn join(
        &mut self,
        cx: &mut Services<'_>,
        member: &Member,
        ticket: u128,
        is_gateway: bool,
    ) -> JoinProgress {
        if let Some(admitted) = cx.catalog().joined_with(ticket) {
            return JoinProgress::Admitted(admitted.clone());
        }
        let Some(leader) = self.uplink.leader() else {
            return JoinProgress::Waiting("the catalog has no leader".to_owned());
        };
        let confirmed_ns = cx.leases().catalog_confirmed_ns();
        match obstacle(cx, member, is_gateway) {
            Some(JoinProgress::Refused(reason))
                if confirmed_ns.is_none_or(|at_ns| at_ns + CONFIRMED_WITHIN_NS < cx.now_ns()) =>
            {
                self.confirm_catalog(cx);
                JoinProgress::Waiting(reason)
            }
            Some(progress) => progress,
            None => {
                let request = match is_gateway {
                    true => Message::JoinGateway { member: member.clone(), ticket },
                    false => Message::Join { member: member.clone(), ticket },
                };
                request.send(cx, leader.node);
                JoinProgress::Waiting(format!("the catalog is admitting it as node {}", member.id))
            }
        }
    }
}

/// `None` if exactly this member can be admitted now.
pub(crate) fn obstacle(cx: &Services<'_>, member: &Member, is_gateway: bool) -> Option<JoinProgress> {
    if !cx.catalog().supports(Feature::Joining) {
        return Some(JoinProgress::Waiting("the cluster is not at version 2 yet".to_owned()));
    }
    let roster = cx.catalog().roster();
    let replaced = roster.nodes().iter().find(|known| known.resp == member.resp).map(Member::node_id);
    if let Some(progress) = is_gateway.then(|| gateway_obstacle(cx.catalog(), member, replaced)).flatten() {
        return Some(progress);
    }
    // The peers' roster can name a node whose admission was lost, and keeps that node's addresses under its id.
    let others = cx.peers().roster().nodes().iter().filter(|known| known.resp != member.resp);
    let ids = roster.nodes().iter().chain(others).map(|known| known.id);
    let ids = ids.chain(roster.gone().iter().map(|(id, _)| *id));
    let reused = replaced.or_else(|| vacant_gateway_id(cx.catalog()).filter(|_| is_gateway));
    let id = reused.unwrap_or(NodeId(ids.max().unwrap_or(0).wrapping_add(1)));
    let offer = Member { id: id.0, incarnation: roster.next_life(id).0, ..member.clone() };
    if id == cx.id() || cx.peers().is_reachable(id) {
        return Some(JoinProgress::Waiting(format!("node {} is still running at {}", id.0, member.resp)));
    }
    let checked =
        if replaced.is_some() { check_addresses(roster, &offer) } else { admission(cx, &offer).map(drop) };
    if let Err(refusal) = checked {
        return Some(JoinProgress::Refused(refusal.to_string()));
    }
    if let Some(group) = dependent_group(cx.catalog(), id) {
        let keyspace = cx.catalog().keyspace(group.keyspace).map_or("", |keyspace| &keyspace.name);
        let reason = format!(
            "{} is the address of node {}, and keyspace '{keyspace}' cannot be rebuilt without that node's data; start it on its own \
             data directory, drop the keyspace, or see `keypact recover`",
            member.resp, id.0
        );
        // A new replica may have caught up before the catalog records it.
        return Some(if group.is_moving() {
            JoinProgress::Waiting(reason)
        } else {
            JoinProgress::Refused(reason)
        });
    }
    (offer != *member).then_some(JoinProgress::Offered(offer))
}

/// What keeps a gateway out, but no other node. `replaced` is the member that has its address.
fn gateway_obstacle(catalog: &Catalog, member: &Member, replaced: Option<NodeId>) -> Option<JoinProgress> {
    let waiting = |reason: String| Some(JoinProgress::Waiting(reason));
    match replaced {
        _ if !catalog.supports(Feature::Gateways) => waiting(format!(
            "a gateway needs cluster version {}: upgrade all nodes first",
            Feature::Gateways.version()
        )),
        Some(node) if !catalog.topology().is_gateway(node) => Some(JoinProgress::Refused(format!(
            "{} is the address of node {}, which is not a gateway; choose another address, or remove that node",
            member.resp, node.0
        ))),
        Some(node) if !has_incarnations_left(catalog, node) => {
            waiting(format!("the previous gateway at {} has yet to be removed", member.resp))
        }
        // Absent gateways may be about to be removed.
        None if catalog.nodes().len() >= catalog.cluster_version().nodes_max() => waiting(format!(
            "a cluster has at most {} nodes, including gateways",
            catalog.cluster_version().nodes_max()
        )),
        _ => None,
    }
}

/// The id of a removed gateway. A roster remembers only a limited number of removed ids, which gateways would soon use up.
fn vacant_gateway_id(catalog: &Catalog) -> Option<NodeId> {
    catalog.roster().gone().iter().map(|(id, _)| NodeId(*id)).find(|id| {
        catalog.topology().is_gateway(*id)
            && catalog.roster().node(*id).is_none()
            && has_incarnations_left(catalog, *id)
    })
}

/// Topics number their senders by id and incarnation, with few bits for the latter.
fn has_incarnations_left(catalog: &Catalog, node: NodeId) -> bool {
    ReplicaId::of_life(node, catalog.roster().next_life(node)).is_some()
}

/// A group that would be lost with the node's directory. That may only be unmounted, and replacing it makes it useless.
fn dependent_group(catalog: &Catalog, node: NodeId) -> Option<&GroupDescriptor> {
    catalog.groups().filter(|group| !catalog.topology().relocations().has_retired(group.id)).find(|group| {
        let holders = || group.replicas.iter().filter(|placement| placement.state != PlacementState::Joining);
        // One of two Raft voters is no majority.
        let needed = if group.policy.replication == Replication::Raft { 2 } else { 1 };
        holders().any(|placement| placement.node == node) && holders().count() <= needed
    })
}
