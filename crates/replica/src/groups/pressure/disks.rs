//! Has replicas leave their groups while this node's disk is full, and rejoin them afterwards.

use keypact_catalog::{CATALOG, Feature, PlacementState};
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::env::{Env, Shared};
use keypact_shared::resources::capacity;
use keypact_shared::resources::capacity::disks::{FullPeer, LedGroups, Reserve};
use keypact_shared::wire::capacity::{DiskSpace, Message};
use keypact_support::sorted::SortedSet;
use keypact_support::units::MS;

use super::send;
use crate::groups::Groups;
use crate::protocols::adapter::Step;
use crate::replica::Replica;

/// A peer counts as having space once it has not reported a full disk for this many election timeouts.
const REPORT_LASTS_TIMEOUTS: u64 = 5;
/// A full node catches up with a group that has become a ninth and this much smaller than its own replica.
const SHRUNK_BYTES: u64 = 16 << 10;
const SHRUNK_GROUPS_MAX: usize = 1_024;

/// Tells a peer that has just connected, before it starts to send what this node has missed.
pub fn greet_with_capacity(peer: NodeId, env: &mut Env<'_>) {
    if env.shared.disks.is_own_full() && capacity::is_supported(&env.shared.catalog) {
        send(peer, report(env.shared), env);
    }
}

fn report(shared: &Shared) -> Message {
    let shrunk_groups = shared.disks.shrunk_groups.iter().map(|group| group.0).collect();
    let space = shared.disks.own;
    if shared.catalog.supports(Feature::FreeSpaceReports) {
        let Reserve { available_bytes, is_overgrown } = shared.disks.own_reserve();
        Message::MeasuredDisk { space, shrunk_groups, available_bytes, is_overgrown }
    } else {
        Message::Disk { space, shrunk_groups }
    }
}

pub(super) fn on_report(
    from: NodeId,
    space: DiskSpace,
    reserve: Reserve,
    shrunk: Vec<u64>,
    groups: &mut Groups,
    env: &mut Env<'_>,
) {
    if reserve.is_overgrown {
        env.shared.disks.overgrown_peers.insert(from, env.context.now_ns);
    } else {
        env.shared.disks.overgrown_peers.remove(&from);
    }
    let known = env.shared.disks.peers.remove(&from).map(|peer| peer.shrunk_groups).unwrap_or_default();
    if space == DiskSpace::Ample {
        return;
    }
    let shrunk_groups: SortedSet<GroupId> = shrunk.into_iter().take(SHRUNK_GROUPS_MAX).map(GroupId).collect();
    for &group in shrunk_groups.difference(&known) {
        // A snapshot holds what is left. The log also holds what was deleted, which may not fit at the peer.
        if let Some(replica) = groups.activate(group, env.shared) {
            replica.step(Step::Compact, env);
        }
    }
    env.shared.disks.peers.insert(
        from,
        FullPeer {
            space,
            available_bytes: reserve.available_bytes,
            shrunk_groups,
            reported_ns: env.context.now_ns,
        },
    );
}

/// Expires the peers' reports, repeats this node's, and has its replicas leave or rejoin their groups. O(1) while all have space.
pub(super) fn tick(groups: &mut Groups, env: &mut Env<'_>) {
    let now_ns = env.now_ns();
    let lasts_ns = REPORT_LASTS_TIMEOUTS * env.config().election_timeout_ms * MS;
    follow_growth(groups, env);
    let disks = &mut env.shared.disks;
    disks.peers.retain(|_, peer| now_ns < peer.reported_ns + lasts_ns);
    disks.overgrown_peers.retain(|_, reported_ns| now_ns < *reported_ns + lasts_ns);
    if !capacity::is_supported(&env.shared.catalog) {
        return;
    }
    let was_full = core::mem::replace(&mut disks.announced, disks.own) != DiskSpace::Ample;
    let is_full = disks.is_own_full();
    let has_bypassed_replicas = disks.has_bypassed_replicas;
    let is_overgrown =
        disks.own_reserve().is_overgrown && env.shared.catalog.supports(Feature::FreeSpaceReports);
    let was_overgrown = core::mem::replace(&mut disks.has_announced_overgrowth, is_overgrown);
    if is_full || was_full || is_overgrown || was_overgrown {
        env.shared.disks.shrunk_groups = shrunk_groups(groups, env.shared);
        let alive: Vec<NodeId> =
            env.shared.peers.others().filter(|peer| env.shared.peers.is_alive(*peer)).collect();
        alive.into_iter().for_each(|peer| send(peer, report(env.shared), env));
    }
    if is_full || has_bypassed_replicas {
        groups.for_each(env, &|_| true, &mut follow_disk);
        env.shared.disks.has_bypassed_replicas = groups.iter().any(|replica| replica.core.is_bypassed());
    }
}

/// Measures how far the writes that full disks admit have grown the data.
fn follow_growth(groups: &Groups, env: &mut Env<'_>) {
    let mut led = LedGroups { groups: Vec::new(), data_bytes: 0, available_bytes: u64::MAX };
    if env.shared.disks.is_any_full() {
        for replica in groups.iter().filter(|replica| replica.core.leads()) {
            let Some(credit) = env.shared.disk_credit(replica.group()) else { continue };
            led.groups.push(replica.group());
            led.data_bytes += replica.core.memory_bytes();
            led.available_bytes = led.available_bytes.min(credit.available_bytes);
        }
    }
    let segment_bytes = env.shared.options.log_segment_bytes;
    env.shared.disks.follow_growth(led, segment_bytes, env.context.now_ns);
    let stored_bytes = env.shared.stored_bytes();
    env.shared.disks.settle_debt(stored_bytes);
}

fn shrunk_groups(groups: &Groups, shared: &Shared) -> SortedSet<GroupId> {
    let has_shrunk = |replica: &&Replica| {
        let Some(bytes) = groups.usage.bytes(replica.group()) else { return false };
        // A snapshot that has begun to arrive already takes some of the space.
        let fits =
            bytes < shared.disks.available_bytes || shared.disks.shrunk_groups.contains(&replica.group());
        fits && bytes.saturating_add(bytes / 8 + SHRUNK_BYTES) < replica.core.memory_bytes()
    };
    let bypassed = groups.iter().filter(|replica| replica.core.is_bypassed());
    bypassed.filter(has_shrunk).map(Replica::group).take(SHRUNK_GROUPS_MAX).collect()
}

fn follow_disk(replica: &mut Replica, env: &mut Env<'_>) {
    let group = replica.group();
    let shared = &*env.shared;
    if group == CATALOG {
        // The node keeps following the catalog, which is small and which it needs for routing.
        if shared.disks.is_own_full() && replica.core.leads() {
            let successors: Vec<NodeId> =
                shared.peers.others().filter(|peer| shared.can_store(*peer)).collect();
            replica.transfer_leadership(&successors, env);
        }
    } else if let Some(descriptor) = shared.catalog.group(group).filter(|_| shared.bypasses(group, env.id()))
    {
        let established = descriptor.replicas.iter().filter(|each| each.state != PlacementState::Joining);
        let substitutes: Vec<NodeId> =
            established.map(|placement| placement.node).filter(|node| shared.can_store(*node)).collect();
        replica.bypass(&substitutes, shared.disks.shrunk_groups.contains(&group), env);
    } else if replica.core.is_bypassed() && !shared.is_leaving {
        replica.rejoin(env);
    }
}
