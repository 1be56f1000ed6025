//! The reply to `DRYRUN`: what a change copies, whether it fits, and how the contract changes.

use keypact_catalog::{
    Blueprint, DEFAULT_KEYSPACE, KeyspaceDescriptor, Policy, Purpose, Replication, index_coverage,
};
use keypact_resp::Value;
use keypact_router::Services;

use super::assessment::{Estimate, Need};
use crate::commands::guarantees::Difference;
use crate::commands::info::{effective_policy, stored_policy};
use crate::commands::reply::{integer, map, optional, text};
use crate::placement::DEFAULT_REPLICAS;

pub(super) fn of_relocation(
    cx: &Services<'_>,
    blueprint: &Blueprint,
    subject: &str,
    mut estimate: Estimate,
) -> Value {
    let Blueprint { purpose, layout, spans, .. } = blueprint;
    let named = cx.catalog().topology().user_keyspace(subject.as_bytes());
    let current = named.or(cx.catalog().keyspace(DEFAULT_KEYSPACE)).expect("`default` cannot be dropped");
    match purpose {
        Purpose::Adopt { .. } => estimate.notes.extend([
            "In a large partition, the keys with the prefix are counted from a sample.".to_owned(),
            "Scripts and blocking commands can no longer use these keys together with those of 'default'."
                .to_owned(),
        ]),
        Purpose::Return(_) => estimate
            .notes
            .push("All keys of 'default' are copied too, and are included in the figures.".to_owned()),
        Purpose::Alter | Purpose::Split { .. } | Purpose::Merge { .. } => {}
    }
    estimate.refusal = estimate.refusal.or(super::commands::check_indexes(cx, subject, &layout.policy).err());
    if layout.policy.replication != Replication::Gossip {
        estimate.notes.extend(index_note(cx, subject));
    }
    let replicas = layout.nodes.iter().map(Vec::len).min().unwrap_or(0);
    reply(cx, (subject, purpose.name()), current, (&layout.policy, replicas), (estimate, spans.len()))
}

fn index_note(cx: &Services<'_>, keyspace: &str) -> Option<String> {
    const NAMED_MAX: usize = 8;
    let indexes = cx.known_indexes().all();
    let mut names = indexes
        .filter(|(database, index)| {
            index_coverage::covers(cx.catalog(), *database, index, keyspace.as_bytes())
        })
        .map(|(_, index)| keypact_catalog::quoted(index.name()));
    let named = names.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    let others = if names.next().is_some() { " and others" } else { "" };
    (!named.is_empty()).then(|| {
        format!("Each new replica also builds its search indexes in memory; see FT.INFO of {named}{others}.")
    })
}

/// A change that takes effect in the existing partitions. `nodes` can hold replicas.
pub(in crate::leader) fn in_place(
    cx: &Services<'_>,
    keyspace: &KeyspaceDescriptor,
    policy: &Policy,
    nodes: usize,
) -> Value {
    let mut estimate = Estimate::default();
    let (_, current) = effective_policy(cx, keyspace);
    let replicas = match policy.replicas {
        _ if policy.replicas == keyspace.policy.replicas => current,
        Some(replicas) => usize::from(replicas),
        None => DEFAULT_REPLICAS.max(usize::from(policy.acks) + 1).min(nodes),
    };
    if replicas > current {
        estimate
            .notes
            .push("Each new replica receives its partition by a move; see KEYSPACE MOVES.".to_owned());
        estimate.notes.extend(index_note(cx, &keyspace.name));
    }
    if policy.is_on_disk() && !keyspace.policy.is_on_disk() {
        estimate.notes.push("Values leave memory only as a node nears its limit. Their files take up to a third more than their size.".to_owned());
    }
    reply(cx, (&keyspace.name, "alter"), keyspace, (policy, replicas), (estimate, 0))
}

fn reply(
    cx: &Services<'_>,
    (name, kind): (&str, &str),
    current: &KeyspaceDescriptor,
    (policy, replicas): (&Policy, usize),
    (estimate, new_partitions): (Estimate, usize),
) -> Value {
    let before = effective_policy(cx, current);
    let mut after = policy.clone();
    after.eviction = match policy.replication {
        _ if policy.is_on_disk() => policy.eviction,
        Replication::Gossip => policy.eviction,
        _ => policy.chosen_eviction().unwrap_or(cx.options().maxmemory_policy),
    };
    let mut fields = vec![
        ("keyspace", text(name)),
        ("kind", text(kind)),
        ("current_policy", text(stored_policy(cx, current).to_string())),
        ("policy", text(policy.to_string())),
        ("partitions", integer(estimate.sources)),
        ("new_partitions", integer(new_partitions)),
        ("keys", integer(estimate.keys)),
        ("bytes", integer(estimate.bytes)),
        ("memory_needed_bytes", integer(estimate.needs.iter().map(|need| need.bytes).max().unwrap_or(0))),
        ("nodes", Value::Array(estimate.needs.iter().map(node).collect())),
        ("possible", Value::Boolean(estimate.refusal.is_none())),
        ("refusal", estimate.refusal.map_or(Value::Null, text)),
    ];
    fields.extend(Difference { before: (&before.0, before.1), after: (&after, replicas) }.fields());
    fields.push(("notes", Value::Array(estimate.notes.into_iter().map(text).collect())));
    map(fields)
}

fn node(need: &Need) -> Value {
    map(vec![
        ("node", integer(need.node.0)),
        ("needed_bytes", integer(need.bytes)),
        ("used_bytes", optional(need.headroom.map(|headroom| headroom.used_bytes))),
        ("limit_bytes", optional(need.headroom.and_then(|headroom| headroom.limit_bytes))),
        ("free_disk_bytes", optional(need.headroom.and_then(|headroom| headroom.disk_bytes))),
        ("fits", need.headroom.map_or(Value::Null, |_| Value::Boolean(need.shortage().is_none()))),
    ])
}
