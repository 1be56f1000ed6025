//! Plans the targets of each kind of relocation.

use keypact_catalog::{
    Blueprint, Catalog, DEFAULT, DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceDescriptor, Layout, Partitioning,
    Policy, Purpose, REPLICAS_MAX, Relocation, Span,
};
use keypact_partitioning::range::RangeKey;
use keypact_protocol::NodeId;

use crate::leader::Shared;
use crate::placement::DEFAULT_REPLICAS;

const NEEDS_DURABILITY: &str =
    "a split or merge needs DURABILITY always or everysec, or a restart would undo the copy";

fn spans_of(catalog: &Catalog, keyspace: &KeyspaceDescriptor) -> Vec<Span> {
    keyspace.groups.iter().filter_map(|id| catalog.group(*id)).map(|group| group.span.clone()).collect()
}

/// A whole keyspace's new groups.
fn place(
    catalog: &Catalog,
    shared: &Shared,
    (purpose, name): (Purpose, &str),
    mut policy: Policy,
    spans: Vec<Span>,
) -> Result<Blueprint, String> {
    policy.partitions = spans.len() as u32;
    let planner = shared.planner(catalog);
    // The first group of `default` grows with the cluster. Its successors must tolerate as many failures.
    if policy.replicas.is_none()
        && !policy.geography().places_replicas()
        && let Some(first) = catalog.group(DEFAULT)
        && catalog.topology().keyspace_named(name).is_some_and(|keyspace| keyspace.groups == [DEFAULT])
    {
        let count = first.staying().count().min(planner.capacity(&policy)).min(REPLICAS_MAX.into());
        policy.replicas = (count > DEFAULT_REPLICAS.max(usize::from(policy.acks))).then_some(count as u8);
    }
    let policy = planner.fit(policy)?;
    let layout = planner.layout(name, policy);
    shared.check_layout(&layout)?;
    Ok(Blueprint { purpose, keyspace: name.to_owned(), spans, layout })
}

/// A range keyspace keeps its boundaries, unless the policy has others or needs others.
pub(in crate::leader) fn alter(
    catalog: &Catalog,
    shared: &Shared,
    keyspace: &KeyspaceDescriptor,
    policy: Policy,
) -> Result<Blueprint, String> {
    let has_same_ranges = policy.partitioning == Partitioning::Range
        && policy.split_points.is_empty()
        && (policy.partitioning, policy.order, policy.partitions)
            == (keyspace.policy.partitioning, keyspace.policy.order, keyspace.policy.partitions);
    let spans = match has_same_ranges {
        true => spans_of(catalog, keyspace),
        false => Span::initial(&policy, keyspace.prefix().unwrap_or_default().as_bytes())?,
    };
    place(catalog, shared, (Purpose::Alter, &keyspace.name), policy, spans)
}

pub(in crate::leader) fn adopt(
    catalog: &Catalog,
    shared: &Shared,
    name: &str,
    policy: Policy,
) -> Result<Blueprint, String> {
    let prefix = format!("{name}:");
    let spans = Span::initial(&policy, prefix.as_bytes())?;
    place(catalog, shared, (Purpose::Adopt { prefix }, name), policy, spans)
}

/// `policy` is that of `default`, as it is applied.
pub(in crate::leader) fn give_back(
    catalog: &Catalog,
    shared: &Shared,
    keyspace: &KeyspaceDescriptor,
    policy: Policy,
) -> Result<Blueprint, String> {
    let default = catalog.keyspace(DEFAULT_KEYSPACE).expect("`default` cannot be dropped");
    place(catalog, shared, (Purpose::Return(keyspace.id), &default.name), policy, spans_of(catalog, default))
}

/// Has `node` lead the first partition, if the placement allows that.
pub(super) fn prefer_first_leader(layout: &mut Layout, node: NodeId) {
    // On a ring, a partition's number decides its nodes.
    let is_free = layout.policy.partitioning != Partitioning::Ring;
    if let Some(at) = layout.nodes.iter().position(|nodes| is_free && nodes.first() == Some(&node)) {
        layout.nodes.swap(0, at);
    } else if let Some(nodes) = layout.nodes.first_mut()
        && layout.policy.home().is_none()
        && let Some(at) = nodes.iter().position(|other| *other == node)
    {
        nodes.swap(0, at);
    }
}

/// One new range partition, on the nodes of `model`.
fn beside(
    catalog: &Catalog,
    shared: &Shared,
    purpose: Purpose,
    model: &GroupDescriptor,
    span: Span,
) -> Result<Blueprint, String> {
    if !model.policy.can_split() {
        return Err(NEEDS_DURABILITY.to_owned());
    }
    let mut nodes: Vec<NodeId> = model.staying().map(|placement| placement.node).collect();
    if matches!(purpose, Purpose::Split { .. }) && !nodes.is_empty() {
        // The two halves get different leaders.
        nodes = shared.planner(catalog).with_next_leader(&model.policy, nodes);
    }
    let layout = Layout { policy: model.policy.clone(), nodes: vec![nodes] };
    shared.check_layout(&layout)?;
    let keyspace = catalog.keyspace(model.keyspace).expect("every group has a keyspace").name.clone();
    Ok(Blueprint { purpose, keyspace, spans: vec![span], layout })
}

pub(in crate::leader) fn split(
    catalog: &Catalog,
    shared: &Shared,
    source: &GroupDescriptor,
    at: RangeKey,
    is_automatic: bool,
) -> Result<Blueprint, String> {
    let span = source.span.upper_part(&at).ok_or("the split point is not inside a range partition")?;
    beside(catalog, shared, Purpose::Split { source: source.id, at, is_automatic }, source, span)
}

pub(in crate::leader) fn merge(
    catalog: &Catalog,
    shared: &Shared,
    [first, second]: [&GroupDescriptor; 2],
    is_automatic: bool,
) -> Result<Blueprint, String> {
    let span = first.span.joined(&second.span).ok_or("only adjacent range partitions can be merged")?;
    beside(catalog, shared, Purpose::Merge { first: first.id, is_automatic }, first, span)
}

/// The nodes of a further attempt's targets: the same, unless one is drained or too many are down. `None` if no nodes would do.
pub(super) fn place_again(
    catalog: &Catalog,
    shared: &Shared,
    relocation: &Relocation,
) -> Option<Vec<Vec<NodeId>>> {
    let targets = relocation.targets.iter().filter_map(|id| catalog.group(*id));
    let nodes = targets.map(|target| target.staying().map(|placement| placement.node).collect());
    let mut layout = Layout { policy: relocation.policy.clone(), nodes: nodes.collect() };
    if shared.check_layout(&layout).is_err() || has_drained_target(catalog, relocation) {
        layout.policy.partitions = layout.nodes.len() as u32;
        layout = shared.planner(catalog).layout(&catalog.keyspace(relocation.keyspace)?.name, layout.policy);
    }
    shared.check_layout(&layout).ok().map(|()| layout.nodes)
}

/// Targets do not move before the switch, so only a restart takes them off a node.
pub(super) fn has_drained_target(catalog: &Catalog, relocation: &Relocation) -> bool {
    let targets = relocation.targets.iter().filter_map(|id| catalog.group(*id));
    targets
        .flat_map(|target| &target.replicas)
        .any(|placement| catalog.topology().is_draining(placement.node))
}
