//! Carries large commands, replies and module messages between nodes without stalling the main thread.
//!
//! ```text
//! sender     a job encodes the frame  ->  one part per batch, while the link has room
//! receiver   parts are collected      ->  a job joins and decodes them
//! ```
//! On both sides the later frames of the same [`Flow`] wait, so they keep their order. All other frames overtake.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use keypact_data::once;
use keypact_protocol::NodeId;

use crate::api::job::JobId;
use crate::env::{Env, MS};
use crate::jobs::{Lane, Output, Owner};
use crate::timers::TimerKey;
use crate::wire::Frame;
use crate::wire::parts::{self, Flow, PART_BYTES, Part};
use crate::{SessionId, Traffic};

/// Cheaper frames are sent at once, whatever the turn has left.
const DIRECT_NS: u64 = 20_000;
/// A part waits while the link has this much to send, so that the link's other frames are neither delayed nor dropped,
const QUEUED_BYTES_MAX: usize = 2 * PART_BYTES;
/// but no longer than this, so that they cannot starve it.
const PART_WAIT_NS: u64 = 100 * MS;
/// The expected time to join and decode one byte.
const DECODE_NS_PER_BYTE: u64 = 3;
/// A resend that waits longer at its sender or its receiver is dropped, because the stored reply to its first copy could expire before it
/// runs. Its stream then times out, as for any lost frame. The sum must stay below half of the router's retention margin.
const RESEND_OUTGOING_NS: u64 = 5_000 * MS;
const RESEND_INCOMING_NS: u64 = 2_000 * MS;

type Key = (NodeId, Flow);

/// Each with the time after which it is dropped.
enum Outgoing {
    Small(Frame, u64),
    Encoding(JobId, u64),
    Encoded(Bytes, u64),
}

/// Each with the time at which it arrived.
enum Incoming {
    Decoding(JobId, u64),
    /// `None` if it was malformed.
    Decoded(Option<Frame>, u64),
}

fn is_resend(frame: &Frame) -> bool {
    matches!(frame, Frame::Forward { forward, .. } if once::is_resend(&forward.command))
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
pub(crate) struct LargeFrames {
    outgoing: BTreeMap<Key, VecDeque<Outgoing>>,
    transfers: BTreeMap<NodeId, Transfer>,
    incoming: BTreeMap<Key, VecDeque<Incoming>>,
    /// The flow of the last frame that each peer began to send, and when a part last came.
    arriving: BTreeMap<NodeId, (Flow, u64)>,
    /// How many frames were begun.
    count: u64,
}

/// Sends a command, reply or module message of any size. The receiver must accept this kind of frame in parts.
#[inline]
pub(crate) fn send(to: NodeId, frame: Frame, env: &mut Env<'_>) {
    let cost_ns = parts::single_frame_cost_ns(&frame);
    let is_small = cost_ns.is_some_and(|ns| ns <= DIRECT_NS || env.shared.jobs.admit_inline(ns));
    match is_small && env.shared.large_frames.outgoing.is_empty() {
        true => env.send(to, Traffic::Bulk, frame),
        false => enqueue(to, frame, is_small, env),
    }
}

fn enqueue(to: NodeId, frame: Frame, is_small: bool, env: &mut Env<'_>) {
    let key = (to, Flow::of(&frame).expect("only frames with a flow can be large"));
    let expires_ns = if is_resend(&frame) { env.now_ns() + RESEND_OUTGOING_NS } else { u64::MAX };
    let shared = &mut *env.shared;
    if is_small {
        return match shared.large_frames.outgoing.get_mut(&key) {
            Some(queue) => queue.push_back(Outgoing::Small(frame, expires_ns)),
            None => env.send(to, Traffic::Bulk, frame),
        };
    }
    let cost_ns = parts::single_frame_cost_ns(&frame).unwrap_or(10 * MS);
    let job =
        shared.jobs.submit(Owner::FrameEncoder, Lane::Payloads, cost_ns, move || (key, parts::encode(frame)));
    shared.large_frames.outgoing.entry(key).or_default().push_back(Outgoing::Encoding(job, expires_ns));
    // This batch may have started its jobs already.
    shared.timers.set(TimerKey::LargeFrames, env.context.now_ns);
}

pub(crate) fn on_encoded(job: JobId, output: Output, env: &mut Env<'_>) {
    let ((to, flow), bytes): (Key, Bytes) = output.take();
    let LargeFrames { outgoing, transfers, .. } = &mut env.shared.large_frames;
    let queue = outgoing.get_mut(&(to, flow)).expect("a frame stays queued until it is sent");
    let found = queue.iter().enumerate().find_map(|(at, frame)| match frame {
        Outgoing::Encoding(id, expires_ns) if *id == job => Some((at, *expires_ns)),
        _ => None,
    });
    let (at, expires_ns) = found.expect("a frame is encoded once");
    queue[at] = Outgoing::Encoded(bytes, expires_ns);
    if at == 0 {
        transfers.entry(to).or_default().flows.push_back(flow);
    }
}

/// Sends each peer its next part. Called once per batch.
#[inline]
pub(crate) fn flush(env: &mut Env<'_>) {
    if !env.shared.large_frames.transfers.is_empty() {
        send_parts(env);
    }
}

fn send_parts(env: &mut Env<'_>) {
    let now_ns = env.now_ns();
    for (to, mut transfer) in core::mem::take(&mut env.shared.large_frames.transfers) {
        let next_hop = env.shared.peers.overlay().relayed().get(&to).map_or(to, |relays| NodeId(relays[0]));
        let has_room = env.io.queued_bytes(next_hop) < QUEUED_BYTES_MAX;
        let mut left = if has_room || now_ns >= transfer.sent_ns + PART_WAIT_NS { PART_BYTES } else { 0 };
        while left > 0 && !transfer.flows.is_empty() {
            left = left.saturating_sub(send_part(to, &mut transfer, env));
        }
        if !transfer.flows.is_empty() {
            env.shared.timers.set_no_later(TimerKey::LargeFrames, now_ns + if has_room { 0 } else { MS });
            env.shared.large_frames.transfers.insert(to, transfer);
        }
    }
}

/// Returns the part's length.
fn send_part(to: NodeId, transfer: &mut Transfer, env: &mut Env<'_>) -> usize {
    let (key, frames) = ((to, transfer.flows[0]), &mut env.shared.large_frames);
    let mut queue = frames.outgoing.remove(&key).expect("a flow that is being sent has frames");
    let Some(Outgoing::Encoded(bytes, expires_ns)) = queue.front() else {
        unreachable!("its first frame is encoded")
    };
    if transfer.offset == 0 {
        frames.count += 1;
        transfer.id = env.shared.boot_id.wrapping_add(frames.count);
    }
    let part = Part::at(transfer.id, bytes, transfer.offset);
    let length = part.len();
    (transfer.offset, transfer.sent_ns) = (transfer.offset + length, env.now_ns());
    let is_expired = env.now_ns() > *expires_ns;
    if !is_expired {
        env.send(to, Traffic::Bulk, Frame::Part(part));
    }
    if is_expired || transfer.offset == bytes.len() {
        transfer.offset = 0;
        transfer.flows.pop_front();
        queue.pop_front();
        while let Some(Outgoing::Small(frame, expires_ns)) =
            queue.pop_front_if(|next| matches!(next, Outgoing::Small(..)))
        {
            if env.now_ns() <= expires_ns {
                env.send(to, Traffic::Bulk, frame);
            }
        }
        if matches!(queue.front(), Some(Outgoing::Encoded(..))) {
            transfer.flows.push_back(key.1);
        }
    }
    if !queue.is_empty() {
        env.shared.large_frames.outgoing.insert(key, queue);
    }
    length
}

/// Takes a part. The frame comes from [`on_decoded`].
pub(crate) fn receive_part(from: NodeId, part: Part, env: &mut Env<'_>) {
    let shared = &mut *env.shared;
    let arriving = &mut shared.large_frames.arriving;
    if let Some(flow) = part.first_bytes().and_then(Flow::of_encoded) {
        arriving.insert(from, (flow, env.context.now_ns));
    } else if let Some((_, at_ns)) = arriving.get_mut(&from).filter(|_| part.len() > 0) {
        *at_ns = env.context.now_ns;
    }
    let Some(pieces) = shared.peers.assemble(from, part, env.context.now_ns) else { return };
    let Some(flow) = Flow::of_encoded(pieces[0].clone()) else { return };
    let cost_ns = DECODE_NS_PER_BYTE * pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
    let work = move || ((from, flow), parts::decode(pieces));
    let job = shared.jobs.submit(Owner::FrameDecoder, Lane::Payloads, cost_ns, work);
    let decoding = Incoming::Decoding(job, env.context.now_ns);
    shared.large_frames.incoming.entry((from, flow)).or_default().push_back(decoding);
}

impl LargeFrames {
    /// When a large command of a local session, or a reply to it, last made progress on its way to or from `peer`.
    pub(crate) fn progress_ns(&self, peer: NodeId, SessionId(session): SessionId, now_ns: u64) -> u64 {
        let (commands, replies) = (Flow::Commands(session), Flow::Replies(session));
        if self.outgoing.contains_key(&(peer, commands)) || self.incoming.contains_key(&(peer, replies)) {
            return now_ns;
        }
        self.arriving.get(&peer).filter(|(flow, _)| *flow == replies).map_or(0, |(_, at_ns)| *at_ns)
    }

    /// Whether a reply to the session of `peer` is queued here. Such a queue drains, at one part per [`PART_WAIT_NS`] or faster.
    pub(crate) fn holds_reply(&self, peer: NodeId, SessionId(session): SessionId) -> bool {
        self.outgoing.contains_key(&(peer, Flow::Replies(session)))
    }

    /// Returns a received frame, unless it must wait for a large one.
    #[inline]
    pub(crate) fn pass(&mut self, from: NodeId, frame: Frame, now_ns: u64) -> Option<Frame> {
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
    pub(crate) fn is_decoding(&self) -> bool {
        !self.incoming.is_empty()
    }

    /// Returns the sender, and its frames that no longer wait.
    pub(crate) fn on_decoded(&mut self, job: JobId, output: Output, now_ns: u64) -> (NodeId, Vec<Frame>) {
        let (key, frame): (Key, Option<Frame>) = output.take();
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
            ready
                .extend(frame.filter(|frame| now_ns <= arrived_ns + RESEND_INCOMING_NS || !is_resend(frame)));
        }
        if queue.is_empty() {
            self.incoming.remove(&key);
        }
        (key.0, ready)
    }
}

/// Keeps the timeouts of forwarded commands from expiring, here and at the peers, while their frames are held up here.
pub(crate) fn report_progress(env: &mut Env<'_>) {
    let LargeFrames { outgoing, incoming, .. } = &env.shared.large_frames;
    let peers: BTreeSet<NodeId> = outgoing.keys().chain(incoming.keys()).map(|(peer, _)| *peer).collect();
    for peer in peers {
        env.shared.peers.note_transfer(peer, env.context.now_ns);
        env.send(peer, Traffic::Bulk, Frame::Part(Part::keepalive()));
    }
}
