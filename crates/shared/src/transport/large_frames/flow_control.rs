//! Keeps large replies from piling up between the node that builds them and the node of their clients.
//!
//! The clients' node may know nothing about a reply before it arrives. So while it is short of memory, it pauses its peers. Their replies
//! then wait unencoded, which in turn holds back their further [reads](crate::jobs::ReplyMemory). A pause expires unless it is renewed, so
//! a lost signal only costs time.

use std::collections::VecDeque;

use keypact_catalog::Feature;
use keypact_protocol::NodeId;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::Link;
use crate::api::io::Traffic;
use crate::timers::TimerKey;
use crate::wire::parts::Flow;
use crate::wire::{Frame, PeerFrame, Signal};

/// No further reply to a peer is encoded while this much is being encoded or sent.
const WINDOW_BYTES: usize = 16 << 20;
const PAUSE_MS: u32 = 2_000;
const RENEWAL_NS: u64 = 250 * MS;
/// A reply of which no part has come for this long is lost.
const SILENCE_NS: u64 = 2_000 * MS;

/// The large replies for one peer.
#[derive(Default)]
pub(super) struct Window {
    /// The flow and size of each reply that is not being encoded yet, oldest first.
    waiting: VecDeque<(Flow, usize)>,
    /// The same for those that are being encoded or sent.
    released: Vec<(Flow, usize)>,
    paused_until_ns: u64,
}

impl Window {
    pub(super) fn push(&mut self, flow: Flow, bytes: usize) {
        self.waiting.push_back((flow, bytes));
    }

    pub(super) fn pause(&mut self, for_ms: u32, now_ns: u64) {
        self.paused_until_ns = now_ns + u64::from(for_ms.min(PAUSE_MS)) * MS;
    }

    /// The flow whose next reply is to be encoded now.
    pub(super) fn release(&mut self, link: &mut Link<'_>) -> Option<Flow> {
        if link.now_ns < self.paused_until_ns {
            link.timers.set_no_later(TimerKey::LargeFrames, self.paused_until_ns);
            return None;
        }
        let released_bytes: usize = self.released.iter().map(|(_, bytes)| bytes).sum();
        let next = self.waiting.pop_front_if(|_| released_bytes < WINDOW_BYTES)?;
        self.released.push(next);
        Some(next.0)
    }

    /// Ends the first large frame of a flow. Returns its size if it was a reply.
    pub(super) fn finish(&mut self, flow: Flow) -> Option<usize> {
        let at = self.released.iter().position(|(other, _)| *other == flow)?;
        Some(self.released.remove(at).1)
    }

    pub(super) fn is_idle(&self, now_ns: u64) -> bool {
        self.waiting.is_empty() && self.released.is_empty() && now_ns >= self.paused_until_ns
    }
}

/// The large replies that this node receives.
#[derive(Default)]
pub(super) struct Arrivals {
    /// The peers that have recently sent one, or are paused.
    senders: SortedMap<NodeId, Sender>,
    decoding_bytes: usize,
    was_full: bool,
}

#[derive(Default)]
struct Sender {
    /// The size of its incomplete reply.
    arriving_bytes: usize,
    received_ns: u64,
    /// When it was last asked to pause, unless it may send.
    paused_ns: Option<u64>,
}

impl Arrivals {
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.senders.is_empty()
    }

    /// A part of a reply of this size has come.
    pub(super) fn on_part(&mut self, from: NodeId, bytes: usize, now_ns: u64) {
        let sender = self.senders.entry(from).or_default();
        sender.arriving_bytes = bytes;
        sender.received_ns = now_ns;
    }

    pub(super) fn on_complete(&mut self, from: NodeId, bytes: usize) {
        self.senders.entry(from).or_default().arriving_bytes = 0;
        self.decoding_bytes += bytes;
    }

    pub(super) fn on_decoded(&mut self, bytes: usize) {
        self.decoding_bytes -= bytes;
    }

    /// Pauses or resumes the senders.
    pub(super) fn review(&mut self, link: &mut Link<'_>) {
        let now_ns = link.now_ns;
        let is_recent = |sender: &Sender| now_ns < sender.received_ns + SILENCE_NS;
        self.senders.retain(|_, sender| is_recent(sender) || sender.paused_ns.is_some());
        if !link.catalog.supports(Feature::FlowControl) {
            return;
        }
        let arriving = self.senders.values().filter(|sender| is_recent(sender));
        let arriving_bytes: usize = arriving.map(|sender| sender.arriving_bytes).sum();
        let is_full = link.jobs.replies.is_full_with(arriving_bytes + self.decoding_bytes);
        let has_drained = self.was_full && !is_full;
        self.was_full = is_full;
        if has_drained {
            // The driver has yet to count the replies of this batch.
            return link.timers.set_no_later(TimerKey::LargeFrames, now_ns);
        }
        for (peer, sender) in &mut self.senders {
            let for_ms = match sender.paused_ns {
                Some(_) if !is_full => 0,
                Some(at_ns) if now_ns >= at_ns + RENEWAL_NS => PAUSE_MS,
                None if is_full => PAUSE_MS,
                _ => continue,
            };
            sender.paused_ns = is_full.then_some(now_ns);
            let frame = PeerFrame(Frame::Signal(Signal::PauseReplies { for_ms }));
            link.outbox.send(*peer, Traffic::Control, frame, link.catalog, link.peers, link.io);
        }
        if is_full {
            link.timers.set_no_later(TimerKey::LargeFrames, now_ns + RENEWAL_NS);
        }
    }
}
