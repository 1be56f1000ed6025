//! Delivers messages at most once, in one frame per peer and flush.
//!
//! A repeated `Lock` could renew a reservation that had ended, and a repeated `Commit` could get a second, different answer.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::jobs::Lane;
use keypact_support::sorted::{SortedMap, SortedSet};

use super::message::{AttemptId, Message, Response};
use super::tag;

/// Peer processes whose frames are tracked.
const PROCESSES_MAX: usize = 1_024;
/// A job encodes or decodes a larger frame. The peer's later frames wait for it, because a renewal must not overtake a call.
const INLINE_BYTES_MAX: usize = 1 << 20;

/// The sender's and the receiver's boot id, the frame's number, and its messages.
type Frame = ([u64; 3], Vec<Message>);

fn encode(frame: &Frame) -> Bytes {
    postcard::to_vec(frame).expect("a vector takes any length").into()
}

fn decode(bytes: &[u8]) -> Option<Frame> {
    postcard::from_bytes(bytes).ok()
}

/// The frames received from one process: the highest number, and a bit for it and for each of the 127 before it.
#[derive(Default)]
struct Window {
    highest: u64,
    seen: u128,
}

impl Window {
    fn admit(&mut self, number: u64) -> bool {
        let shifted = |bits: u128, by: u64| if by < 128 { bits << by } else { 0 };
        self.seen = shifted(self.seen, number.saturating_sub(self.highest));
        self.highest = self.highest.max(number);
        let bit = shifted(1, self.highest - number) & !self.seen;
        self.seen |= bit;
        bit != 0
    }
}

#[derive(Default)]
pub(super) struct Link {
    inbox: VecDeque<(NodeId, Message)>,
    unsent: SortedMap<NodeId, Vec<Message>>,
    sent: SortedMap<NodeId, u64>,
    /// The peers for which a job is encoding a frame.
    encoding: SortedSet<NodeId>,
    /// The peers of which a job is decoding a frame, each with the frames that came after it.
    decoding: SortedMap<NodeId, VecDeque<Bytes>>,
    /// By the sender's boot id, newest first.
    windows: VecDeque<((NodeId, u64), Window)>,
}

impl Link {
    pub(super) fn send(&mut self, cx: &Services<'_>, to: NodeId, message: Message) {
        if to == cx.id() {
            self.inbox.push_back((to, message))
        } else {
            self.unsent.entry(to).or_default().push(message)
        }
    }

    pub(super) fn respond(&mut self, cx: &Services<'_>, group: GroupId, id: AttemptId, response: Response) {
        self.send(cx, id.node, Message::Response(group, id, response));
    }

    pub(super) fn next_message(&mut self) -> Option<(NodeId, Message)> {
        self.inbox.pop_front()
    }

    pub(super) fn has_input(&self) -> bool {
        !self.inbox.is_empty()
    }

    pub(super) fn is_decoding(&self, from: NodeId) -> bool {
        self.decoding.contains_key(&from)
    }

    /// Tells each peer whose renewals wait behind an encoding job that a large frame is on its way.
    pub(super) fn report_progress(&self, cx: &mut Services<'_>) {
        self.encoding.iter().for_each(|to| cx.send_keepalive(*to));
    }

    pub(super) fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, bytes: Bytes) {
        if let Some(later) = self.decoding.get_mut(&from) {
            later.push_back(bytes);
        } else if bytes.len() > INLINE_BYTES_MAX {
            self.decoding.insert(from, VecDeque::new());
            cx.submit_job(tag::DECODING, Lane::Payloads, bytes.len() as u64, move || (from, decode(&bytes)));
        } else {
            self.accept(cx, from, decode(&bytes));
        }
    }

    pub(super) fn decoded(&mut self, cx: &mut Services<'_>, (from, frame): (NodeId, Option<Frame>)) {
        self.accept(cx, from, frame);
        let later = self.decoding.remove(&from).expect("a frame is decoded once");
        later.into_iter().for_each(|bytes| self.receive(cx, from, bytes));
    }

    fn accept(&mut self, cx: &Services<'_>, from: NodeId, frame: Option<Frame>) {
        let Some(([sender, receiver, number], messages)) = frame else { return };
        let at =
            self.windows.iter().position(|(process, _)| *process == (from, sender)).unwrap_or_else(|| {
                self.windows.truncate(PROCESSES_MAX - 1);
                self.windows.push_front(((from, sender), Window::default()));
                0
            });
        if receiver == cx.boot_id() && cx.peers().is_reachable(from) && self.windows[at].1.admit(number) {
            self.inbox.extend(messages.into_iter().map(|message| (from, message)));
        }
    }

    #[inline]
    pub(super) fn flush(&mut self, cx: &mut Services<'_>) {
        for (to, messages) in
            self.unsent.extract_if(.., |to, _| !self.encoding.contains(to)).collect::<Vec<_>>()
        {
            let Some(receiver) = cx.peers().boot_id(to) else { continue };
            let number = self.sent.entry(to).or_default();
            *number += 1;
            let bytes: usize = messages.iter().map(Message::payload_bytes).sum();
            let frame = ([cx.boot_id(), receiver, *number], messages);
            if bytes <= INLINE_BYTES_MAX {
                cx.send_in_parts(to, encode(&frame));
                continue;
            }
            self.encoding.insert(to);
            cx.submit_job(tag::ENCODING, Lane::Payloads, 2 * bytes as u64, move || (to, encode(&frame)));
            // This batch has started its jobs already.
            super::wake_by(cx, tag::RETRY, cx.now_ns());
        }
    }

    pub(super) fn encoded(&mut self, cx: &mut Services<'_>, (to, bytes): (NodeId, Bytes)) {
        assert!(self.encoding.remove(&to), "a frame is encoded once");
        cx.send_in_parts(to, bytes);
    }
}

/// The group's leader, if a message sent now would probably reach it.
pub(super) fn live_leader(cx: &Services<'_>, group: GroupId) -> Option<NodeId> {
    let peers = cx.peers();
    cx.leader_of(group)
        .filter(|node| *node == cx.id() || (peers.is_alive(*node) && peers.boot_id(*node).is_some()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_window_admits_each_recent_number_once() {
        let mut window = super::Window::default();
        let admitted = [1, 1, 3, 2, 2, 500, 3, 372, 373, 373].map(|number| window.admit(number));
        assert_eq!(admitted, [true, false, true, true, false, true, false, false, true, false]);
    }
}
