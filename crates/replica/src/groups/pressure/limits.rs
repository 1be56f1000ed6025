//! Adds up the size of each keyspace that has a memory limit.

use keypact_catalog::{KeyspaceDescriptor, Purpose};
use keypact_protocol::GroupId;
use keypact_shared::env::{Env, Shared};
use keypact_shared::resources::capacity;
use keypact_shared::resources::capacity::usage::Usage;

use crate::groups::Groups;

/// The partitions whose sizes add up to the keyspace's. During a split the moving keys exist twice, and count at the source.
pub(super) fn counted_groups<'a>(
    keyspace: &'a KeyspaceDescriptor,
    shared: &Shared,
) -> impl Iterator<Item = GroupId> + use<'a> {
    let topology = shared.catalog.topology();
    let splits = topology.relocations().iter().filter(|each| matches!(each.purpose, Purpose::Split { .. }));
    let copies: Vec<GroupId> =
        splits.map(|split| split.targets[0]).chain(topology.split().map(|split| split.target)).collect();
    keyspace.groups.iter().copied().filter(move |group| !copies.contains(group))
}

/// The size of a partition that has no current replica here. Without reports, it is taken to use an equal share of the limit.
pub(super) fn remote_bytes(
    group: GroupId,
    keyspace: &KeyspaceDescriptor,
    usage: &Usage,
    shared: &Shared,
) -> u64 {
    match capacity::is_supported(&shared.catalog) {
        true => usage.bytes(group).unwrap_or(0),
        false => keyspace.policy.max_memory / keyspace.groups.len() as u64,
    }
}

/// Adds up each limited keyspace anew. Between recounts, local replicas report their changes through `Limits::account`.
pub(super) fn recount_if_due(groups: &mut Groups, env: &mut Env<'_>) {
    let shared = &mut *env.shared;
    if !core::mem::take(&mut shared.limits.is_recount_due) {
        return;
    }
    let mut previous = core::mem::take(&mut shared.limits.keyspaces);
    if !previous.is_empty() {
        groups.unordered_mut().for_each(|replica| _ = replica.evictions.count_towards(None));
    }
    for keyspace in shared.catalog.topology().user_keyspaces().filter(|each| each.policy.max_memory > 0) {
        if keyspace.groups.iter().all(|group| groups.get(*group).is_none()) {
            continue;
        }
        let mut used_bytes = 0_u64;
        for group in counted_groups(keyspace, shared) {
            used_bytes = used_bytes.saturating_add(
                match groups.get_mut(group).filter(|each| each.core.is_current()) {
                    Some(replica) => replica.evictions.count_towards(Some(keyspace.id)),
                    None => remote_bytes(group, keyspace, &groups.usage, shared),
                },
            );
        }
        let mut limit = previous.remove(&keyspace.id).unwrap_or_default();
        limit.observe(used_bytes);
        limit.set(keyspace.policy.max_memory, keyspace.policy.max_memory);
        shared.limits.keyspaces.insert(keyspace.id, limit);
    }
    shared.limits.set_maxmemory(shared.options.maxmemory_bytes, shared.counted_memory());
}
