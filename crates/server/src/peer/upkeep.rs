//! Reacts to changes of a link's state. A failure resets both connections to the peer, and queues the event that reports it to the node.

use std::fmt::Display;

use keypact_front::regions::is_remote;
use keypact_node::internal::Feature;
use keypact_node::{Event, Node};
use keypact_protocol::NodeId;

use super::link::{CLASSES, Links};
use crate::Options;
use crate::wire::LinkId;

impl Links {
    /// A peer's region may become known, and the cluster's version may rise, after it has connected.
    pub(crate) fn compress_between_regions(&mut self, node: &Node, options: &Options) {
        if options.region_compression && node.supports(Feature::Compression) {
            self.compress(|peer| is_remote(node, peer));
        }
    }

    /// Writes what the batched send has left, and resets the links on which that fails.
    pub(crate) fn write_queued(&mut self, inbox: &mut Vec<Event>) {
        for (id, error) in self.write() {
            self.fail(id, &error, inbox);
        }
    }

    /// Disconnects the link's peer, unless the link has already been reset.
    pub(crate) fn fail(&mut self, id: LinkId, reason: &dyn Display, inbox: &mut Vec<Event>) {
        if self.link(id).is_some() {
            self.disconnect(id.peer, &format_args!("{:?} connection: {reason}", id.traffic), inbox);
        }
    }

    pub(crate) fn disconnect(&mut self, peer: NodeId, reason: &dyn Display, inbox: &mut Vec<Event>) {
        if self.reset(peer) == CLASSES.len() {
            tracing::info!(%peer, "disconnected ({reason})");
        }
        inbox.push(Event::Unreachable(peer));
    }
}
