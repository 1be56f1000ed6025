//! Gathers the messages of one turn into a frame for each node, and finds the group that has a log.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::Catalog;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::api::io::Traffic;
use keypact_shared::jobs::{Lane, Output};
use keypact_shared::peers::inquiry::Ids;
use keypact_support::sorted::SortedMap;

use super::message::{self, Envelope, Message};
use super::tag;

/// A frame ends before it exceeds this many messages.
const FRAME_MESSAGES_MAX: usize = 256;
/// Smaller payloads travel with the control messages, and larger ones in parts.
const CONTROL_BYTES_MAX: usize = 16 << 10;
const WHOLE_BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Link {
    outgoing: SortedMap<NodeId, Vec<Envelope>>,
    /// With their senders, which may be this node.
    pub(super) incoming: VecDeque<(NodeId, Envelope)>,
    /// A catalog revision, and its keepers.
    keepers: (u64, SortedMap<GroupId, GroupId>),
    ids: Ids,
}

fn payload_bytes((_, pieces): &Envelope) -> usize {
    pieces.iter().map(Bytes::len).sum()
}

impl Link {
    /// A number that this process has not used, nor with high probability any other.
    pub(super) fn next_number(&mut self, cx: &Services<'_>) -> u64 {
        cx.boot_id().wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(self.ids.allocate()) ^ (cx.id().0 << 56)
    }

    /// The group that has a group's log.
    pub(super) fn keeper(&mut self, catalog: &Catalog, log: GroupId) -> GroupId {
        if catalog.group(log).is_some() {
            return log;
        }
        if self.keepers.0 != catalog.revision() {
            self.keepers = (catalog.revision(), catalog.topology().log_keepers());
        }
        self.keepers.1.get(&log).copied().unwrap_or(log)
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message, payload: Vec<Bytes>) {
        self.outgoing.entry(to).or_default().push((message, payload));
    }

    pub(super) fn broadcast(&mut self, cx: &Services<'_>, message: &Message) {
        for member in cx.peers().roster().nodes() {
            self.send(member.node_id(), message.clone(), Vec::new());
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.outgoing.is_empty() && self.incoming.is_empty()
    }

    /// Returns whether the frame was well-formed.
    pub(super) fn receive(&mut self, from: NodeId, frame: &Bytes) -> bool {
        message::decode(frame).map(|all| self.incoming.extend(all.into_iter().map(|it| (from, it)))).is_some()
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>) {
        for (to, envelopes) in core::mem::take(&mut self.outgoing) {
            if to == cx.id() {
                self.incoming.extend(envelopes.into_iter().map(|envelope| (to, envelope)));
                continue;
            }
            let mut frame = Vec::new();
            let mut bytes = 0;
            for envelope in envelopes {
                let size = payload_bytes(&envelope);
                if !frame.is_empty() && (bytes + size > WHOLE_BYTES_MAX || frame.len() >= FRAME_MESSAGES_MAX)
                {
                    send_frame(cx, to, core::mem::take(&mut frame), core::mem::take(&mut bytes));
                }
                bytes += size;
                frame.push(envelope);
            }
            send_frame(cx, to, frame, bytes);
        }
    }
}

fn send_frame(cx: &mut Services<'_>, to: NodeId, envelopes: Vec<Envelope>, bytes: usize) {
    let cost_ns = bytes as u64 / 4;
    if bytes <= WHOLE_BYTES_MAX {
        let traffic = if bytes <= CONTROL_BYTES_MAX { Traffic::Control } else { Traffic::Bulk };
        cx.send(to, traffic, message::encode(&envelopes));
    } else if cx.jobs_mut().admit_inline(cost_ns) {
        send_large(cx, to, message::encode(&envelopes));
    } else {
        cx.submit_job(tag::ENCODING, Lane::Payloads, cost_ns, move || (to, message::encode(&envelopes)));
    }
}

fn send_large(cx: &mut Services<'_>, to: NodeId, frame: Bytes) {
    if cx.peers().boot_id(to).is_some() {
        cx.send_in_parts(to, frame);
    }
}

/// Sends the frame that a job has encoded.
pub(super) fn on_encoded(cx: &mut Services<'_>, output: Output) {
    let (to, frame): (NodeId, Bytes) = output.take();
    send_large(cx, to, frame);
}
