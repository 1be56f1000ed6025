//! Polls other leaders for their partitions' sizes and key ages, and answers their polls.

use keypact_catalog::Eviction;
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::env::{Env, Shared};
use keypact_shared::resources::capacity;
use keypact_shared::resources::capacity::limits::Scope;
use keypact_shared::wire::capacity::{GroupUsage, Message};
use keypact_support::sorted::SortedMap;

use super::send;
use crate::groups::Groups;

const GROUPS_PER_MESSAGE: usize = 256;

/// The groups whose figures this node needs, and for each whether it needs a sample too.
fn needed(groups: &Groups, shared: &Shared) -> SortedMap<GroupId, bool> {
    let mut needed = SortedMap::new();
    if shared.disks.is_own_full() {
        needed.extend(groups.iter().filter(|each| each.core.is_bypassed()).map(|each| (each.group(), false)));
    }
    for (scope, limit) in shared.limits.iter() {
        match scope {
            Scope::Node if limit.is_near() => {
                needed.extend(
                    groups
                        .iter()
                        .filter(|each| each.evictions.evicts(shared))
                        .map(|each| (each.group(), true)),
                );
            }
            Scope::Node => {}
            Scope::Keyspace(id) => {
                let Some(keyspace) = shared.catalog.keyspace(id) else { continue };
                let wants_sample = limit.is_near() && shared.eviction_of(keyspace) != Eviction::NoEviction;
                for &group in &keyspace.groups {
                    if wants_sample || !groups.get(group).is_some_and(|replica| replica.core.is_current()) {
                        *needed.entry(group).or_default() |= wants_sample;
                    }
                }
            }
        }
    }
    needed.retain(|group, _| !groups.get(*group).is_some_and(|replica| replica.core.leads()));
    needed
}

/// Asks for the figures that this node needs, and forgets the others.
pub(super) fn poll(groups: &mut Groups, env: &mut Env<'_>) {
    if !groups.usage.is_poll_due(env.now_ns()) || !capacity::is_supported(&env.shared.catalog) {
        return;
    }
    let needed = needed(groups, env.shared);
    let Shared { catalog, peers, .. } = &*env.shared;
    groups.usage.begin_poll(&needed, env.context.now_ns);
    let mut asked: SortedMap<(NodeId, bool), Vec<u64>> = SortedMap::new();
    for (group, wants_cohorts) in needed {
        let leader = groups.get(group).and_then(|replica| replica.core.view().leader);
        let members = catalog.group(group).into_iter().flat_map(|descriptor| &descriptor.replicas);
        for node in members.map(|placement| placement.node) {
            if leader.is_none_or(|leader| leader == node) && peers.is_alive(node) {
                asked.entry((node, wants_cohorts)).or_default().push(group.0);
            }
        }
    }
    for ((node, wants_cohorts), groups) in asked {
        for chunk in groups.chunks(GROUPS_PER_MESSAGE) {
            send(node, Message::AskUsage { groups: chunk.to_vec(), wants_cohorts }, env);
        }
    }
}

pub(super) fn answer(to: NodeId, asked: &[u64], wants_cohorts: bool, groups: &mut Groups, env: &mut Env<'_>) {
    let mut reports = Vec::new();
    for &group in asked.iter().take(GROUPS_PER_MESSAGE) {
        let Some(replica) = groups.get_mut(GroupId(group)).filter(|replica| replica.core.leads()) else {
            continue;
        };
        let cohorts = wants_cohorts.then(|| match replica.evictions.can_evict(&replica.core, env) {
            true => replica
                .evictions
                .sample(&replica.core, env)
                .cohorts
                .iter()
                .map(|each| [each.bytes, each.age_ms, each.ttl_ms])
                .collect(),
            false => Vec::new(),
        });
        reports.push(GroupUsage { group, bytes: replica.core.memory_bytes(), cohorts });
    }
    if !reports.is_empty() {
        send(to, Message::Usage(reports), env);
    }
}
