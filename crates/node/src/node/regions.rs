//! What a server needs to know about regions.

use keypact_protocol::NodeId;

use super::Node;
use crate::catalog::Feature;

#[doc(hidden)]
impl Node {
    /// A member's region; empty if it has none, or has not reported it yet.
    #[must_use]
    pub fn region_of(&self, node: NodeId) -> &str {
        if node == self.id() { self.options().location.region() } else { self.catalog().region_of(node) }
    }

    /// Whether a member is an edge node.
    #[must_use]
    pub fn is_edge(&self, node: NodeId) -> bool {
        if node == self.id() { self.options().location.is_edge() } else { self.catalog().is_edge(node) }
    }

    /// The smoothed round trip from this node to a peer, once it has been measured.
    #[must_use]
    pub fn round_trip_ns(&self, peer: NodeId) -> Option<u64> {
        self.shared.peers.round_trip_ns(peer)
    }

    /// The round trip between two regions that placement relies on.
    #[must_use]
    pub fn region_round_trip_ms(&self, a: &str, b: &str) -> Option<u32> {
        self.catalog().region_round_trip_ms(a, b)
    }

    /// Whether all peers understand compressed frames.
    #[must_use]
    pub fn supports_compression(&self) -> bool {
        self.catalog().supports(Feature::Compression)
    }
}
