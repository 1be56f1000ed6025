//! What the server needs to know about relayed peer frames.

use keypact_protocol::NodeId;

use super::Node;
use crate::{NodeIo, PeerFrame, Traffic};

#[doc(hidden)]
impl Node {
    /// Sends a frame of the driver's own, through relays if the direct link has failed.
    pub fn send_to_peer(&self, to: NodeId, traffic: Traffic, frame: PeerFrame, io: &mut dyn NodeIo) {
        self.shared.peers.send(to, traffic, frame, io);
    }

    /// Each peer that is reached only through other nodes, with the first of them.
    #[must_use]
    pub fn relayed_peers(&self) -> Vec<(NodeId, NodeId)> {
        self.shared
            .peers
            .overlay()
            .relayed()
            .iter()
            .map(|(peer, relays)| (*peer, NodeId(relays[0])))
            .collect()
    }

    /// The frames that this node has passed on between others.
    #[must_use]
    pub fn relayed_frames(&self) -> u64 {
        self.shared.peers.relayed_frames()
    }
}
