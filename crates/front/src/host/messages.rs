//! The messages that the front ends of two nodes exchange, for the console, health, Sentinel and commands that cover all nodes.
//!
//! They travel inside the node's frames, but the node does not read them. A message is its kind followed by a body, whose type belongs to
//! the component that sends it. `dispatch/routing.rs` gives each to that component when it arrives.

use bytes::Bytes;
use keypact_node::internal::Feature;
use keypact_node::internal::sorted::SortedSet;
use keypact_node::{PeerFrame, Traffic};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::Host;

/// A longer observation takes the bulk connection, so that it delays no vote.
const CONTROL_BYTES_MAX: usize = 32 << 10;

/// Why a message cannot be decoded.
pub(crate) type Malformed = postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>;

/// Variants are encoded by position: only append.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum MessageKind {
    Poll,
    History,
    HistoryWithResources,
    Observation,
    Announcement,
    Clients,
    Redirects,
    Profiles,
    HistoryWithCaches,
    Reports,
    /// Some of the tenants that the sender's clients have used in the last second.
    Tenants,
    /// An observation as JSON. Its positional form leaves out empty lists, and so cannot tell its last ones apart.
    NamedObservation,
    Claims,
    HistoryWithMemory,
    /// Between the cores of one service, and for relayed commands.
    Cores,
    /// The numbers of keys, for `INFO`.
    Census,
    /// The clients of stalled partitions, and what fills the memory of a core.
    Culprits,
}

impl MessageKind {
    fn encode(self, body: &impl Serialize) -> Bytes {
        postcard::to_vec(&(self, body)).expect("a vector takes any length").into()
    }

    fn traffic(self, bytes: usize) -> Traffic {
        match self {
            Self::Announcement | Self::Tenants | Self::Culprits => Traffic::Control,
            // The bulk connection may be busy with the write that a claim is for.
            Self::Claims => Traffic::Control,
            // The bulk connection may be busy with the very snapshot that the observation is about.
            Self::Observation | Self::NamedObservation if bytes <= CONTROL_BYTES_MAX => Traffic::Control,
            Self::Census if bytes <= CONTROL_BYTES_MAX => Traffic::Control,
            _ => Traffic::Bulk,
        }
    }
}

impl Host {
    pub(crate) fn send(&mut self, to: NodeId, kind: MessageKind, body: &impl Serialize) {
        let bytes = kind.encode(body);
        let traffic = kind.traffic(bytes.len());
        self.node.members().send_to_peer(to, traffic, PeerFrame::for_driver(bytes), &mut self.world);
    }

    /// For a message that may overtake others of its kind. If it is short, it does not wait behind bulk traffic.
    pub(crate) fn send_promptly(&mut self, to: NodeId, kind: MessageKind, body: &impl Serialize) {
        let bytes = kind.encode(body);
        let traffic = if bytes.len() <= CONTROL_BYTES_MAX { Traffic::Control } else { Traffic::Bulk };
        self.node.members().send_to_peer(to, traffic, PeerFrame::for_driver(bytes), &mut self.world);
    }

    /// The live peers, or none unless the cluster supports `feature`.
    pub(crate) fn peers_supporting(&self, feature: Feature) -> SortedSet<NodeId> {
        if !self.node.supports(feature) {
            return SortedSet::new();
        }
        self.node.members().live_peers().collect()
    }

    /// Sends to all live peers.
    pub(crate) fn broadcast(&mut self, kind: MessageKind, body: &impl Serialize) {
        let bytes = kind.encode(body);
        for peer in self.node.members().live_peers() {
            let frame = PeerFrame::for_driver(bytes.clone());
            self.node.members().send_to_peer(peer, kind.traffic(bytes.len()), frame, &mut self.world);
        }
    }
}
