//! The relocations' rows in `KEYSPACE MOVES`.

use keypact_catalog::{Purpose, Relocation};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_support::sorted::SortedSet;

use crate::commands::reply::{integer, map, node_ids, text};
use crate::leader::Shared;
use crate::relocation::status::{ChangeStatus, ClusterView, only_lingers};

pub(in crate::leader) fn rows(cx: &Services<'_>, shared: &Shared) -> Vec<Value> {
    let relocations = cx.catalog().topology().relocations().iter();
    relocations
        .filter(|each| !only_lingers(ClusterView::of(cx), each))
        .map(|each| row(cx, shared, each))
        .collect()
}

/// Begins with the fields of a replica's move, which programs that know no relocations read.
fn row(cx: &Services<'_>, shared: &Shared, relocation: &Relocation) -> Value {
    let catalog = cx.catalog();
    let nodes = |groups: &[GroupId]| -> SortedSet<NodeId> {
        let groups = groups.iter().filter_map(|id| catalog.group(*id));
        groups.flat_map(|group| &group.replicas).map(|placement| placement.node).collect()
    };
    let before = nodes(&relocation.sources);
    let after = nodes(&relocation.targets);
    let added = after.difference(&before).copied().filter(|_| !relocation.is_switched());
    // A drain must wait for the change, since the node's replicas may belong to no partition yet, or any more.
    let removed = before.union(&after).copied().filter(|node| {
        catalog.topology().is_draining(*node) || !(relocation.purpose.keeps_sources() || after.contains(node))
    });
    let first = if relocation.is_switched() { relocation.targets[0] } else { relocation.sources[0] };
    let is_partial = matches!(relocation.purpose, Purpose::Split { .. } | Purpose::Merge { .. });
    let keyspace = catalog.keyspace(relocation.keyspace).filter(|_| is_partial);
    let partition = keyspace.and_then(|keyspace| keyspace.groups.iter().position(|group| *group == first));
    let mut status = ChangeStatus::new(ClusterView::of(cx), &shared.board, relocation);
    status.obstacle = super::obstacle(cx, shared, relocation).or(status.obstacle);
    status.remaining_seconds.take_if(|_| status.obstacle.is_some());
    let mut fields = vec![
        ("keyspace", text(&relocation.subject)),
        ("partition", integer(partition.unwrap_or(0))),
        ("add", node_ids(added)),
        ("remove", node_ids(removed)),
        ("leader", Value::Null),
        ("bytes", integer(remaining_bytes(shared, relocation))),
        ("state", text(if status.obstacle.is_some() { "blocked" } else { "running" })),
    ];
    fields.extend(status.fields());
    map(fields)
}

/// An estimate of what is left to copy.
fn remaining_bytes(shared: &Shared, relocation: &Relocation) -> u64 {
    if relocation.is_switched() {
        return 0;
    }
    let total = shared.board.total(relocation);
    let whole = || relocation.sources.iter().map(|source| shared.nodes.bytes(*source)).sum();
    total.unvisited_bytes().unwrap_or_else(whole).saturating_add(total.backlog_bytes)
}
