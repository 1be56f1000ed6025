//! Where the members are, and how far apart.

use std::time::Duration;

use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_node::{Member, Node};
use keypact_protocol::NodeId;
use serde::Serialize;

/// A member that has a region.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct NodeLocation {
    node: u64,
    region: String,
    edge: bool,
}

/// Between two regions, in either direction.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RoundTrip {
    from: String,
    to: String,
    ms: u64,
}

/// Whether this node and the peer are known to be in different regions.
pub fn is_remote(node: &Node, peer: NodeId) -> bool {
    let own = node.members().region_of(node.id());
    let other = node.members().region_of(peer);
    !own.is_empty() && !other.is_empty() && own != other
}

fn located(node: &Node) -> impl Iterator<Item = NodeId> {
    node.roster().nodes().iter().map(Member::node_id).filter(|id| !node.members().region_of(*id).is_empty())
}

pub(crate) fn locations(node: &Node) -> Vec<NodeLocation> {
    let location = |id: NodeId| NodeLocation {
        node: id.0,
        region: node.members().region_of(id).to_owned(),
        edge: node.members().is_edge(id),
    };
    located(node).map(location).collect()
}

/// The live peers whose round trip has been measured.
pub(crate) fn peer_round_trips(node: &Node) -> impl Iterator<Item = (NodeId, Duration)> {
    node.members().live_peers().filter_map(|peer| {
        let round_trip_ns = node.members().round_trip_ns(peer)?;
        Some((peer, Duration::from_nanos(round_trip_ns)))
    })
}

/// This node's own measurements, and the catalog's for other pairs. Of those, pairs of edge sites are left out: there can be thousands.
pub(crate) fn round_trips(node: &Node) -> Vec<RoundTrip> {
    let own = node.members().region_of(node.id());
    // The two names of a pair are in order, so that both directions share an entry.
    let mut pairs = SortedMap::new();
    for (peer, time) in peer_round_trips(node).filter(|(peer, _)| is_remote(node, *peer)) {
        let other = node.members().region_of(peer);
        let least_ms = pairs.entry((own.min(other), own.max(other))).or_insert(u64::MAX);
        *least_ms = (time.as_millis() as u64).min(*least_ms);
    }
    let all: SortedSet<&str> = located(node).map(|id| node.members().region_of(id)).collect();
    let voting: SortedSet<&str> = located(node)
        .filter(|id| !node.members().is_edge(*id))
        .map(|id| node.members().region_of(id))
        .collect();
    for a in voting {
        for &b in all.iter().filter(|b| **b != a) {
            if let Some(ms) = node.members().region_round_trip_ms(a, b) {
                pairs.entry((a.min(b), a.max(b))).or_insert(ms.into());
            }
        }
    }
    pairs
        .into_iter()
        .map(|((from, to), ms)| RoundTrip { from: from.to_owned(), to: to.to_owned(), ms })
        .collect()
}

/// The longest round trip to a live peer in another region; zero without regions.
pub(crate) fn longest_round_trip(node: &Node) -> Duration {
    let remote = peer_round_trips(node).filter(|(peer, _)| is_remote(node, *peer));
    remote.map(|(_, time)| time).max().unwrap_or_default()
}
