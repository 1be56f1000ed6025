//! Which replicas of gossip sources a relocation needs. Any of them may have writes that the others lack.

use keypact_catalog::{
    Blueprint, Catalog, Feature, GroupDescriptor, Policy, Purpose, Relocation, Replication,
};
use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::SortedSet;

use crate::groups::gossip::IDENTITIES_MAX;
use crate::leader::Shared;

fn gossip<'a>(catalog: &'a Catalog, ids: &'a [GroupId]) -> impl Iterator<Item = &'a GroupDescriptor> {
    ids.iter().filter_map(|id| catalog.group(*id)).filter(|group| group.keeps_own_state())
}

/// The edges that could hand their writes over after the switch. `targets` are the nodes of each target.
fn deferrable(
    catalog: &Catalog,
    (purpose, policy): (&Purpose, &Policy),
    sources: &[GroupId],
    targets: &[Vec<NodeId>],
) -> Vec<NodeId> {
    let nodes =
        || gossip(catalog, sources).flat_map(|source| &source.replicas).map(|placement| placement.node);
    // A target inherits the writers of its sources, and must still be able to admit replicas.
    let is_possible = *purpose == Purpose::Alter
        && policy.replication == Replication::Gossip
        && catalog.supports(Feature::GossipRelays)
        && nodes().count() <= targets.len() * IDENTITIES_MAX / 4;
    let edges: SortedSet<NodeId> =
        nodes().filter(|node| is_possible && catalog.locations().is_edge(*node)).collect();
    edges.into_iter().filter(|edge| targets.iter().all(|nodes| nodes.contains(edge))).collect()
}

pub(super) fn deferrable_in(catalog: &Catalog, relocation: &Relocation) -> Vec<NodeId> {
    let nodes = |target: &GroupDescriptor| target.staying().map(|placement| placement.node).collect();
    let targets: Vec<_> = gossip(catalog, &relocation.targets).map(nodes).collect();
    deferrable(catalog, (&relocation.purpose, &relocation.policy), &relocation.sources, &targets)
}

/// The nodes, other than the `deferred` ones, whose writes a fence could not collect now.
pub(super) fn missing<'a>(
    catalog: &'a Catalog,
    shared: &'a Shared,
    sources: &'a [GroupId],
    deferred: &'a [NodeId],
) -> impl Iterator<Item = NodeId> {
    gossip(catalog, sources).flat_map(move |source| {
        let owing = catalog.topology().relocations().edges_owing_to(source.id);
        let needed =
            source.replicas.iter().map(|placement| placement.node).filter(|node| !deferred.contains(node));
        needed.filter(move |node| !shared.nodes.is_alive(*node) || owing.contains(node))
    })
}

pub(super) fn describe_missing(catalog: &Catalog, node: NodeId) -> String {
    let id = node.0;
    if !catalog.locations().is_edge(node) {
        return format!("node {id} is down, and may have gossip writes that no other has");
    }
    format!(
        "edge node {id} is offline or still merging, and this change could not merge its writes later; try again when it is \
         connected, or discard those writes with `keypact node remove {id}`"
    )
}

/// Why the sources cannot be fenced now.
pub(super) fn obstacle(
    catalog: &Catalog,
    shared: &Shared,
    sources: &[GroupId],
    deferred: &[NodeId],
) -> Option<String> {
    match missing(catalog, shared, sources, deferred).next() {
        Some(node) => Some(describe_missing(catalog, node)),
        None => gossip(catalog, sources)
            .any(GroupDescriptor::is_moving)
            .then(|| "a gossip replica is moving".to_owned()),
    }
}

/// Why a relocation could not switch if it began now.
pub(super) fn refusal(
    catalog: &Catalog,
    shared: &Shared,
    blueprint: &Blueprint,
    sources: &[GroupId],
) -> Option<String> {
    let Blueprint { purpose, layout, .. } = blueprint;
    obstacle(
        catalog,
        shared,
        sources,
        &deferrable(catalog, (purpose, &layout.policy), sources, &layout.nodes),
    )
}
