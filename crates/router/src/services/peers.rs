//! The cluster's members, their liveness, and messages to them.

use bytes::Bytes;
use keypact_catalog::Feature;
use keypact_protocol::NodeId;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::notices::Notice;
use keypact_shared::peers::Peers;
use keypact_shared::peers::builds::Builds;
use keypact_shared::wire::Frame;
use keypact_shared::wire::parts::Part;

use super::Services;

impl Services<'_> {
    #[inline]
    pub fn peers(&self) -> &Peers {
        &self.env.shared.peers
    }

    pub fn builds_mut(&mut self) -> &mut Builds {
        &mut self.env.shared.peers.builds
    }

    /// Whether this node knows that it is no longer a member of the cluster.
    pub fn is_removed(&self) -> bool {
        self.env.shared.is_removed()
    }

    /// The bytes that wait to be sent to the peer.
    pub fn queued_bytes(&self, peer: NodeId) -> usize {
        self.env.io.queued_bytes(peer)
    }

    /// Sends to the same module on a node, which may be this one. The message is dropped unless the peer is known to understand version 2.
    pub fn send(&mut self, to: NodeId, traffic: Traffic, bytes: Bytes) {
        if to == self.id() {
            self.env.notify(self.module, Notice::Message { from: to, bytes });
        } else if self.catalog().supports(Feature::PeerFrames) || self.env.shared.peers.boot_id(to).is_some()
        {
            self.env.send(to, traffic, Frame::Module { module: self.module, bytes });
        }
    }

    /// Sends a message of any size to the same module on a peer whose boot id is known.
    pub fn send_in_parts(&mut self, to: NodeId, bytes: Bytes) {
        self.env.send_large(to, Frame::Module { module: self.module, bytes });
    }

    /// Tells a peer whose boot id is known that a large message for it is being prepared.
    pub fn send_keepalive(&mut self, to: NodeId) {
        self.env.send(to, Traffic::Bulk, Frame::Part(Part::keepalive()));
    }
}
