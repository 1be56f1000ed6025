//! Transfers large commands, replies and module messages between nodes without stalling the main thread.
//!
//! ```text
//! sender     a job encodes the frame  ->  one part per batch, while the link has capacity
//! receiver   parts are collected      ->  a job joins and decodes them
//! ```
//! On both sides the later frames of the same [`Flow`] wait, so they keep their order. All other frames overtake.

mod flow_control;

use std::collections::VecDeque;

use bytes::Bytes;
use flow_control::{Arrivals, Window};
use keypact_catalog::Catalog;
use keypact_data::once;
use keypact_protocol::NodeId;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use crate::api::io::{NodeIo, Traffic};
use crate::api::job::JobId;
use crate::ids::SessionId;
use crate::jobs::{Jobs, Lane, Output, Owner};
use crate::peers::Peers;
use crate::timers::{TimerKey, Timers};
use crate::transport::outbox::Outbox;
use crate::wire::message::{ForwardReply, Resolution};
use crate::wire::parts::{self, Encoded, Flow, PART_BYTES, Part};
use crate::wire::{Frame, PeerFrame, value};

/// Cheaper frames are sent at once, whatever the turn has left.
const DIRECT_NS: u64 = 20_000;
/// A part waits while the link has this much to send, so that the link's other frames are neither delayed nor dropped.
const QUEUED_BYTES_MAX: usize = 2 * PART_BYTES;
/// A part waits no longer than this, so that the other frames cannot starve it.
const PART_WAIT_NS: u64 = 100 * MS;
/// The expected time to join and decode one byte.
const DECODE_NS_PER_BYTE: u64 = 3;
/// A resend that waits longer at its sender or its receiver is dropped, because the stored reply to its first copy could expire before it
/// runs. Its stream then times out, as for any lost frame. The sum must stay below half of the router's retention margin.
const RESEND_OUTGOING_NS: u64 = 5_000 * MS;
const RESEND_INCOMING_NS: u64 = 2_000 * MS;

type Key = (NodeId, Flow);

/// The number is the time after which the frame is dropped.
enum Outgoing {
    Small(Frame, u64),
    /// A reply that waits for its [`Window`].
    Unencoded(Frame),
    Encoding(JobId, u64),
    Encoded(Encoded, u64),
}

/// Each variant has the time at which the frame arrived.
#[expect(clippy::large_enum_variant, reason = "most queued frames are decoded")]
enum Incoming {
    Decoding(JobId, u64),
    /// `None` if it was malformed.
    Decoded(Option<Frame>, u64),
}

fn is_resend(frame: &Frame) -> bool {
    matches!(frame, Frame::Forward { forward, .. } if once::is_resend(&forward.command))
}

/// Whether the main thread may encode the frame in one piece. If so, the turn is charged for it.
#[inline]
pub(crate) fn is_small(frame: &Frame, jobs: &mut Jobs) -> bool {
    parts::single_frame_cost_ns(frame).is_some_and(|ns| ns <= DIRECT_NS || jobs.admit_inline(ns))
}

/// The frames that are ready for one peer. It assembles one at a time.
#[derive(Default)]
struct Transfer {
    /// The flows whose first frame is encoded. The first of them is being sent.
    flows: VecDeque<Flow>,
    offset: usize,
    id: u64,
    sent_ns: u64,
}

/// Invariant: no queue is empty, and none begins with a frame that could be passed on.
#[derive(Default)]
pub struct LargeFrames {
    outgoing: SortedMap<Key, VecDeque<Outgoing>>,
    transfers: SortedMap<NodeId, Transfer>,
    incoming: SortedMap<Key, VecDeque<Incoming>>,
    /// The flow of the last frame that each peer began to send, and when a part last came.
    arriving: SortedMap<NodeId, (Flow, u64)>,
    windows: SortedMap<NodeId, Window>,
    arrivals: Arrivals,
    /// How many frames were begun.
    count: u64,
}

/// What transfers use of the rest of the node during one event.
pub struct Link<'a> {
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) peers: &'a mut Peers,
    pub(crate) catalog: &'a Catalog,
    pub(crate) jobs: &'a mut Jobs,
    pub(crate) timers: &'a mut Timers,
    pub(crate) io: &'a mut dyn NodeIo,
    pub(crate) boot_id: u64,
    pub(crate) now_ns: u64,
}

impl Link<'_> {
    fn encode(&mut self, key: Key, frame: Frame) -> JobId {
        let cost_ns = parts::single_frame_cost_ns(&frame).unwrap_or(10 * MS);
        // This batch may have started its jobs already.
        self.timers.set(TimerKey::LargeFrames, self.now_ns);
        self.jobs.submit(Owner::FrameEncoder, Lane::Payloads, cost_ns, move || (key, parts::encode(frame)))
    }

    #[inline]
    fn send(&mut self, to: NodeId, frame: Frame) {
        self.outbox.send(to, Traffic::Bulk, PeerFrame(frame), self.catalog, self.peers, self.io);
    }
}

impl LargeFrames {
    /// Whether no frame waits to be sent, so that a small one cannot overtake any.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.outgoing.is_empty()
    }

    /// Sends a frame behind the earlier ones of its flow. `is_small` is the answer of [`is_small`].
    pub(crate) fn enqueue(&mut self, to: NodeId, frame: Frame, is_small: bool, link: &mut Link<'_>) {
        let key = (to, Flow::of(&frame).expect("only frames with a flow can be large"));
        let expires_ns = if is_resend(&frame) { link.now_ns + RESEND_OUTGOING_NS } else { u64::MAX };
        if is_small {
            return match self.outgoing.get_mut(&key) {
                Some(queue) => queue.push_back(Outgoing::Small(frame, expires_ns)),
                None => link.send(to, frame),
            };
        }
        let queue = self.outgoing.entry(key).or_default();
        if let Frame::Reply { reply: ForwardReply { resolution: Resolution::Value(reply), .. }, .. } = &frame
        {
            let bytes = value::memory_bytes(reply);
            queue.push_back(Outgoing::Unencoded(frame));
            link.jobs.replies.on_queued(bytes);
            self.windows.entry(to).or_default().push(key.1, bytes);
            self.release_replies(link);
        } else {
            let job = link.encode(key, frame);
            queue.push_back(Outgoing::Encoding(job, expires_ns));
        }
    }

    /// A peer asks for no new large reply for so long.
    pub fn pause(&mut self, peer: NodeId, for_ms: u32, now_ns: u64) {
        self.windows.entry(peer).or_default().pause(for_ms, now_ns);
    }

    /// Starts encoding the replies that fit their peers' windows.
    fn release_replies(&mut self, link: &mut Link<'_>) {
        for (to, window) in &mut self.windows {
            while let Some(flow) = window.release(link) {
                let queue =
                    self.outgoing.get_mut(&(*to, flow)).expect("a frame stays queued until it is sent");
                let at = queue.iter().take_while(|frame| !matches!(frame, Outgoing::Unencoded(_))).count();
                let Some(Outgoing::Unencoded(frame)) = queue.remove(at) else {
                    unreachable!("a reply is released once")
                };
                let job = link.encode((*to, flow), frame);
                queue.insert(at, Outgoing::Encoding(job, u64::MAX));
            }
        }
        self.windows.retain(|_, window| !window.is_idle(link.now_ns));
    }

    pub fn on_encoded(&mut self, job: JobId, output: Output) {
        let ((to, flow), bytes): (Key, Encoded) = output.take();
        let LargeFrames { outgoing, transfers, .. } = self;
        let queue = outgoing.get_mut(&(to, flow)).expect("a frame stays queued until it is sent");
        let found = queue.iter().enumerate().find_map(|(at, frame)| match frame {
            Outgoing::Encoding(id, expires_ns) if *id == job => Some((at, *expires_ns)),
            _ => None,
        });
        let (at, expires_ns) = found.expect("a frame is encoded once");
        queue[at] = Outgoing::Encoded(bytes, expires_ns);
        // Otherwise the flow gets its turn when the frames before this one have been sent.
        if at == 0 {
            transfers.entry(to).or_default().flows.push_back(flow);
        }
    }

    /// Sends each peer its next part. It is called once per batch.
    #[inline]
    pub fn flush(&mut self, link: &mut Link<'_>) {
        if !self.transfers.is_empty() {
            self.send_parts(link);
        }
        if !self.windows.is_empty() {
            self.release_replies(link);
        }
        if !self.arrivals.is_idle() {
            self.arrivals.review(link);
        }
    }

    fn send_parts(&mut self, link: &mut Link<'_>) {
        let now_ns = link.now_ns;
        for (to, mut transfer) in core::mem::take(&mut self.transfers) {
            let next_hop = link.peers.overlay().relayed().get(&to).map_or(to, |relays| NodeId(relays[0]));
            let has_capacity = link.io.queued_bytes(next_hop) < QUEUED_BYTES_MAX;
            let is_overdue = now_ns >= transfer.sent_ns + PART_WAIT_NS;
            let mut left_bytes = if has_capacity || is_overdue { PART_BYTES } else { 0 };
            while left_bytes > 0 && !transfer.flows.is_empty() {
                let sent_bytes = self.send_part(to, &mut transfer, link);
                left_bytes = left_bytes.saturating_sub(sent_bytes);
            }
            if !transfer.flows.is_empty() {
                let pause_ns = if has_capacity { 0 } else { MS };
                link.timers.set_no_later(TimerKey::LargeFrames, now_ns + pause_ns);
                self.transfers.insert(to, transfer);
            }
        }
    }

    /// Returns the part's length.
    fn send_part(&mut self, to: NodeId, transfer: &mut Transfer, link: &mut Link<'_>) -> usize {
        let key = (to, transfer.flows[0]);
        let mut queue = self.outgoing.remove(&key).expect("a flow that is being sent has frames");
        let Some(Outgoing::Encoded(bytes, expires_ns)) = queue.front() else {
            unreachable!("its first frame is encoded")
        };
        if transfer.offset == 0 {
            self.count += 1;
            transfer.id = link.boot_id.wrapping_add(self.count);
        }
        let part = Part::at(transfer.id, bytes, transfer.offset);
        let length = part.len();
        transfer.offset += length;
        transfer.sent_ns = link.now_ns;
        let is_expired = link.now_ns > *expires_ns;
        if !is_expired {
            link.send(to, Frame::Part(part));
        }
        if is_expired || transfer.offset == bytes.len() {
            self.finish_frame(to, &mut queue, transfer, link);
        }
        if !queue.is_empty() {
            self.outgoing.insert(key, queue);
        }
        length
    }

    /// Removes the large frame that was being sent, and sends the small ones that have waited for it. If another large one is ready, its
    /// flow goes behind the peer's other flows.
    fn finish_frame(
        &mut self,
        to: NodeId,
        queue: &mut VecDeque<Outgoing>,
        transfer: &mut Transfer,
        link: &mut Link<'_>,
    ) {
        transfer.offset = 0;
        let flow = transfer.flows.pop_front().expect("its first flow was being sent");
        queue.pop_front();
        if let Some(bytes) = self.windows.get_mut(&to).and_then(|window| window.finish(flow)) {
            link.jobs.replies.on_sent(bytes);
            // Reads may have waited for that memory.
            link.timers.set(TimerKey::LargeFrames, link.now_ns);
        }
        while let Some(Outgoing::Small(frame, expires_ns)) =
            queue.pop_front_if(|next| matches!(next, Outgoing::Small(..)))
        {
            if link.now_ns <= expires_ns {
                link.send(to, frame);
            }
        }
        if matches!(queue.front(), Some(Outgoing::Encoded(..))) {
            transfer.flows.push_back(flow);
        }
        debug_assert!(
            !matches!(queue.front(), Some(Outgoing::Small(..))),
            "a small frame waits only behind a large one"
        );
    }

    /// Takes a part. The frame comes from [`LargeFrames::on_decoded`].
    pub fn receive_part(&mut self, from: NodeId, part: Part, link: &mut Link<'_>) {
        let arriving = &mut self.arriving;
        if let Some(flow) = part.first_bytes().and_then(Flow::of_encoded) {
            arriving.insert(from, (flow, link.now_ns));
        } else if let Some((_, at_ns)) = arriving.get_mut(&from).filter(|_| part.len() > 0) {
            *at_ns = link.now_ns;
        }
        if part.len() > 0 && matches!(arriving.get(&from), Some((Flow::Replies(_), _))) {
            self.arrivals.on_part(from, part.total().min(u32::MAX as usize), link.now_ns);
        }
        let Some(pieces) = link.peers.assemble(from, part, link.now_ns) else { return };
        let Some(flow) = Flow::of_encoded(pieces[0].clone()) else { return };
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        if matches!(flow, Flow::Replies(_)) {
            self.arrivals.on_complete(from, bytes);
        }
        let cost_ns = DECODE_NS_PER_BYTE * bytes as u64;
        let work = move || ((from, flow), bytes, parts::decode(pieces));
        let job = link.jobs.submit(Owner::FrameDecoder, Lane::Payloads, cost_ns, work);
        let decoding = Incoming::Decoding(job, link.now_ns);
        self.incoming.entry((from, flow)).or_default().push_back(decoding);
    }

    /// Keeps the timeouts of forwarded commands from expiring, here and at the peers, while their frames are held up here.
    pub fn report_progress(&self, link: &mut Link<'_>) {
        let LargeFrames { outgoing, incoming, .. } = self;
        let peers: SortedSet<NodeId> =
            outgoing.keys().chain(incoming.keys()).map(|(peer, _)| *peer).collect();
        for peer in peers {
            link.peers.note_transfer(peer, link.now_ns);
            link.send(peer, Frame::Part(Part::keepalive()));
        }
    }

    /// When a large command of a local session, or a reply to it, last made progress on its way to or from `peer`.
    pub fn progress_ns(&self, peer: NodeId, SessionId(session): SessionId, now_ns: u64) -> u64 {
        let commands = Flow::Commands(session);
        let replies = Flow::Replies(session);
        if self.outgoing.contains_key(&(peer, commands)) || self.incoming.contains_key(&(peer, replies)) {
            return now_ns;
        }
        self.arriving.get(&peer).filter(|(flow, _)| *flow == replies).map_or(0, |(_, at_ns)| *at_ns)
    }

    /// Whether a reply to the session of `peer` is queued here. Unless the peer pauses it, it drains at one part per [`PART_WAIT_NS`] or faster.
    pub fn holds_reply(&self, peer: NodeId, SessionId(session): SessionId) -> bool {
        self.outgoing.contains_key(&(peer, Flow::Replies(session)))
    }

    /// Returns a received frame, unless it must wait for a large one.
    #[inline]
    pub fn pass(&mut self, from: NodeId, frame: Frame, now_ns: u64) -> Option<Frame> {
        if !self.incoming.is_empty()
            && let Some(queue) = Flow::of(&frame).and_then(|flow| self.incoming.get_mut(&(from, flow)))
        {
            queue.push_back(Incoming::Decoded(Some(frame), now_ns));
            return None;
        }
        Some(frame)
    }

    /// Whether [`LargeFrames::pass`] may keep a frame.
    #[inline]
    pub fn is_decoding(&self) -> bool {
        !self.incoming.is_empty()
    }

    /// Returns the sender, and its frames that no longer wait.
    pub fn on_decoded(&mut self, job: JobId, output: Output, now_ns: u64) -> (NodeId, Vec<Frame>) {
        let (key, bytes, frame): (Key, usize, Option<Frame>) = output.take();
        if matches!(key.1, Flow::Replies(_)) {
            self.arrivals.on_decoded(bytes);
        }
        let queue = self.incoming.get_mut(&key).expect("a frame stays queued until it is decoded");
        let found = queue.iter().enumerate().find_map(|(at, frame)| match frame {
            Incoming::Decoding(id, arrived_ns) if *id == job => Some((at, *arrived_ns)),
            _ => None,
        });
        let (at, arrived_ns) = found.expect("a frame is decoded once");
        queue[at] = Incoming::Decoded(frame, arrived_ns);
        let mut ready = Vec::new();
        while let Some(Incoming::Decoded(frame, arrived_ns)) =
            queue.pop_front_if(|next| matches!(next, Incoming::Decoded(..)))
        {
            let Some(frame) = frame else { continue };
            let is_expired = now_ns > arrived_ns + RESEND_INCOMING_NS && is_resend(&frame);
            if !is_expired {
                ready.push(frame);
            }
        }
        if queue.is_empty() {
            self.incoming.remove(&key);
        }
        (key.0, ready)
    }
}
