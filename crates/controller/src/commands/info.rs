//! Builds the replies of `KEYSPACE LIST` and `KEYSPACE INFO`. The fields that show a policy come from the table of options.

use keypact_catalog::{
    Catalog, DEFAULT_KEYSPACE, Effective, GroupDescriptor, KeyspaceDescriptor, KeyspaceState, OPTIONS,
    Placement, PlacementState, Policy, Replication, Scope, Span, quoted,
};
use keypact_partitioning::range::RangeKey;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::resources::capacity::spills::ResidencyFigures;

use super::reply::{integer, map, optional, text};
use crate::relocation::progress::Board;
use crate::relocation::status::{cancellation, keyspace_fields};
use crate::reports::survey::Statuses;

pub(crate) fn find_keyspace<'a>(catalog: &'a Catalog, name: &[u8]) -> Result<&'a KeyspaceDescriptor, String> {
    catalog.topology().user_keyspace(name).ok_or_else(|| match cancellation(catalog, name) {
        Some(last) => {
            format!("no such keyspace {}; its last change was cancelled: {}", quoted(name), last.reason)
        }
        None => format!("no such keyspace {}", quoted(name)),
    })
}

/// The policy, with the reads that `default` has until an operator chooses them.
pub(crate) fn stored_policy(cx: &Services<'_>, keyspace: &KeyspaceDescriptor) -> Policy {
    let mut policy = keyspace.policy.clone();
    if keyspace.id == DEFAULT_KEYSPACE {
        policy.reads = cx.catalog().topology().default_reads().unwrap_or(cx.options().config.reads.into());
    }
    policy
}

/// The policy as this node applies it, with the number of replicas that the least replicated partition has.
pub(crate) fn effective_policy(cx: &Services<'_>, keyspace: &KeyspaceDescriptor) -> (Policy, usize) {
    let mut policy = stored_policy(cx, keyspace);
    policy.eviction = cx.eviction_of(keyspace);
    let groups = keyspace.groups.iter().filter_map(|group| cx.catalog().group(*group));
    let replicas = groups.map(|group| group.staying().count()).min().unwrap_or(0);
    if policy.replication == Replication::LeaderFollower && replicas > 0 {
        // A leader waits only for followers that exist.
        policy.acks = usize::from(policy.acks).min(replicas - 1) as u8;
    }
    (policy, replicas)
}

fn summary(cx: &Services<'_>, board: &Board, keyspace: &KeyspaceDescriptor) -> Vec<(&'static str, Value)> {
    let (policy, replicas) = effective_policy(cx, keyspace);
    let is_adopting = keyspace.state == KeyspaceState::Adopting;
    let state = match keyspace.state {
        KeyspaceState::Creating => "creating",
        KeyspaceState::Active => "active",
        KeyspaceState::Dropping => "dropping",
        KeyspaceState::Adopting => "adopting",
    };
    let mut fields = vec![
        ("name", text(&keyspace.name)),
        ("state", text(state)),
        ("database", integer(cx.catalog().databases().number_of(keyspace))),
        ("prefix", keyspace.prefix().map_or(Value::Null, text)),
    ];
    let partitions = if is_adopting { policy.partitions as usize } else { keyspace.groups.len() };
    let effective = Effective { policy: &policy, partitions, replicas };
    let options = |is_regional: bool| {
        let chosen = OPTIONS.iter().filter(move |option| (option.scope == Scope::Regional) == is_regional);
        chosen.filter_map(|option| option.info_field(&effective))
    };
    fields.extend(options(false));
    fields.extend(keyspace_fields(cx, board, keyspace));
    fields.extend(options(true));
    fields
}

pub(crate) fn list(cx: &Services<'_>, board: &Board) -> Value {
    Value::Array(
        cx.catalog().topology().user_keyspaces().map(|keyspace| map(summary(cx, board, keyspace))).collect(),
    )
}

/// The totals are null if no replica of some partition answered.
pub(crate) fn info(
    cx: &Services<'_>,
    board: &Board,
    keyspace: &KeyspaceDescriptor,
    statuses: &Statuses,
) -> Value {
    let freshest = || keyspace.groups.iter().map(|group| statuses.freshest(*group));
    let groups = keyspace.groups.iter().filter_map(|group| cx.catalog().group(*group));
    let mut fields = summary(cx, board, keyspace);
    fields.push(("keys", optional(freshest().map(|status| Some(status?.keys)).sum())));
    fields.push(("bytes", optional(freshest().map(|status| Some(status?.bytes)).sum())));
    if keyspace.policy.is_on_disk() {
        let sum: Option<ResidencyFigures> =
            keyspace.groups.iter().map(|group| statuses.residency(*group)).sum();
        fields.extend([
            ("resident_bytes", optional(sum.map(|sum| sum.resident_bytes))),
            ("cold_keys", optional(sum.map(|sum| sum.cold_keys))),
            ("hit_rate", sum.and_then(|sum| sum.hit_rate()).map_or(Value::Null, Value::Double)),
            ("miss_latency_us", optional(sum.and_then(|sum| sum.miss_latency_us()))),
        ]);
    }
    fields.push((
        "layout",
        Value::Array(
            groups
                .enumerate()
                .map(|(index, group)| partition(cx.catalog(), index, group, statuses))
                .collect(),
        ),
    ));
    map(fields)
}

fn partition(catalog: &Catalog, index: usize, group: &GroupDescriptor, statuses: &Statuses) -> Value {
    let (start, end) = match &group.span {
        Span::Slots { start, end } => (integer(*start), integer(*end)),
        Span::Range { start, end } => (bound(start), end.as_ref().map_or(Value::Null, bound)),
    };
    let freshest = statuses.freshest(group.id);
    let leader = statuses.leader(group.id).filter(|_| group.policy.replication != Replication::Gossip);
    map(vec![
        ("partition", integer(index)),
        ("group", integer(group.id.0)),
        ("start", start),
        ("end", end),
        ("leader", optional(leader.map(|node| node.0))),
        ("term", optional(freshest.map(|status| status.term))),
        ("keys", optional(freshest.map(|status| status.keys))),
        ("bytes", optional(freshest.map(|status| status.bytes))),
        (
            "replicas",
            Value::Array(
                group.copies().map(|placement| replica(catalog, group, placement, statuses)).collect(),
            ),
        ),
    ])
}

fn bound(key: &RangeKey) -> Value {
    match key.bytes() {
        [] => key.number().map_or(Value::Null, Value::Integer),
        bytes => text(bytes),
    }
}

fn replica(catalog: &Catalog, group: &GroupDescriptor, placement: &Placement, statuses: &Statuses) -> Value {
    let status = statuses.replica(group.id, placement.node);
    let lag = match group.policy.replication {
        Replication::Gossip => statuses.missing_events(group.id, placement.node),
        _ => status
            .zip(statuses.freshest(group.id))
            .map(|(own, best)| best.applied.saturating_sub(own.applied)),
    };
    let state = match placement.state {
        PlacementState::Joining => "joining",
        PlacementState::Active => "active",
        PlacementState::Leaving => "leaving",
    };
    let is_chain = group.policy.replication == Replication::Chain;
    let (role, position) = match status {
        None => ("unreachable", None),
        // A member that was away still reports its old place. The chain may have dropped it, and then it cannot replace another member.
        Some(status) if is_chain && statuses.is_outdated(group.id, status) => ("waiting", None),
        Some(status) => (&*status.role, status.chain_position),
    };
    map(vec![
        ("node", integer(placement.node.0)),
        ("role", text(role)),
        ("state", text(state)),
        ("lag", optional(lag)),
        ("staleness_ms", optional(status.and_then(|status| status.staleness_ms))),
        ("keys", optional(status.map(|status| status.keys))),
        ("position", optional(position)),
        ("region", text(catalog.locations().region_of(placement.node))),
        ("reader", Value::Boolean(group.reader(placement.node).is_some())),
    ])
}
