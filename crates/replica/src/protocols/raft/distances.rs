//! Tells Raft how far apart a group's members are, and ranks them as candidates.

use keypact_catalog::Catalog;
use keypact_coordination::raft::{Distances, Raft};
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::env::Shared;

/// What a preferred candidate gets besides the round trip to it: time to store its vote.
const HEAD_START_MS: u64 = 40;

pub(super) fn of(group: GroupId, raft: &Raft, shared: &Shared) -> Distances {
    let catalog = &shared.catalog;
    let peers = &shared.peers;
    let own = raft.config().id;
    let members = raft.membership().members();
    let descriptor = catalog.group(group);
    let mut distances = Distances::default();
    distances.round_trip_ms = peers.farthest_ms(members.iter().map(|member| member.id));
    distances.durable_round_trip_ms = peers.durable_distance_ms();

    let is_away = |node| descriptor.is_some_and(|group| catalog.locations().is_outside_home(group, node));
    if distances.round_trip_ms == 0 && !members.iter().any(|member| is_away(member.id)) {
        return distances;
    }
    let voters: Vec<NodeId> =
        members.iter().filter(|member| member.seat.votes()).map(|member| member.id).collect();
    // Only the catalog's contents count, so that all members arrive at the same order.
    let rank = |node| {
        let position =
            descriptor.and_then(|group| group.staying().position(|placement| placement.node == node));
        (is_away(node), quorum_round_trip_ms(catalog, node, &voters), position.unwrap_or(usize::MAX), node)
    };
    let own_rank = rank(own);
    let preferred = voters.iter().copied().filter(|node| rank(*node) < own_rank);
    distances.preferred =
        Some(preferred.map(|node| (node, HEAD_START_MS + peers.distance_ms(node))).collect());
    distances
}

/// How long a commit would take with this leader.
fn quorum_round_trip_ms(catalog: &Catalog, leader: NodeId, voters: &[NodeId]) -> Option<u32> {
    let round_trip_ms = |voter: &NodeId| {
        catalog
            .distances()
            .round_trip_ms(catalog.locations().region_of(leader), catalog.locations().region_of(*voter))
            .unwrap_or(u32::MAX)
    };
    let mut round_trips_ms: Vec<u32> = voters.iter().map(round_trip_ms).collect();
    round_trips_ms.sort_unstable();
    round_trips_ms.get(voters.len() / 2).copied()
}
