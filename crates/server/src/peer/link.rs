//! The peers and their send queues. A message without a connection or without room is dropped and counted: the protocols
//! tolerate loss.

mod sending;

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;

use keypact_front::disk::Refusal;
use keypact_front::host::driver_figures::LinkFigures;
use keypact_node::{Member, PeerFrame, Traffic};
use keypact_protocol::{Incarnation, Lsn, NodeId};
use keypact_storage::PeerPosition;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::io_threads::Socket;
use crate::platform::sockets::Call;
use crate::settings::Limits;
use crate::tls::Session;
use crate::wire::compression::Compressor;
use crate::wire::{Cut, LinkId, frame};

/// A segment of a send queue takes no further message beyond this length, so that a long queue is never moved.
const SEGMENT_BYTES: usize = 1 << 20;
/// Replies to clients may queue up to this multiple of the limit, because nobody resends them.
const REPLY_FACTOR: usize = 16;
pub(crate) const CLASSES: [Traffic; 2] = [Traffic::Control, Traffic::Bulk];

pub(crate) struct Link {
    id: LinkId,
    pub(crate) socket: Socket<OwnedWriteHalf>,
    /// Where the peer's probes are recorded; `None` if it sends none.
    pub(crate) position: Option<PeerPosition>,
    /// Dropped with the connection, which wakes the dialler.
    pub(crate) on_close: Option<oneshot::Sender<()>>,
    /// `None` also if an I/O thread has the session.
    pub(crate) tls: Option<Session>,
    compressor: Option<Compressor>,
    /// What the peer was last told about this node's disk; `None` if it would not understand.
    pub(crate) told_refusal: Option<Refusal>,
    peer_refusal: Refusal,
    pub(crate) reader: Option<AbortHandle>,
    /// The task that waits while the socket is full.
    pub(crate) waiter: Option<AbortHandle>,
    /// Whether the peer sends and understands probes. Version 0.1.0 does not.
    has_probes: bool,
    /// Counted in ticks rather than read from the clock, so that a pause of this process is not held against the peer.
    pub(super) silent_ms: u64,
    /// For a bulk connection, the part of `silent_ms` in which the control connection was not silent.
    silent_alone_ms: u64,
    has_sent_since_tick: bool,
    /// Ticks since the socket last took anything of a queue that was not empty.
    blocked_ticks: u32,
    announced: Lsn,
    /// Complete segments, sent before `tail`.
    segments: VecDeque<Vec<u8>>,
    segment_bytes: usize,
    tail: Vec<u8>,
    /// Bytes already sent of the first segment, or else of `tail`.
    written: usize,
    is_full: bool,
}

struct Peer {
    id: NodeId,
    /// Empty if unknown.
    address: String,
    /// Distinguishes a node that left and returned.
    number: u64,
    has_dialler: bool,
    links: [Option<Link>; 2],
    is_touched: bool,
}

pub(crate) struct Links {
    me: NodeId,
    peers: Vec<Peer>,
    next_number: u64,
    own_refusal: Refusal,
    refusal: Refusal,
    frame_bytes: usize,
    queue_bytes: [usize; 2],
    /// The share of the memory budget for all queues together.
    pub(crate) budget_bytes: usize,
    /// How far this node's log is synced. Announced ahead of any message that may rest on it.
    pub(crate) synced: Lsn,
    /// Connections that need a task to wait for their full socket.
    pub(crate) newly_full: Vec<LinkId>,
    pub(crate) figures: LinkFigures,
}

fn index(traffic: Traffic) -> usize {
    match traffic {
        Traffic::Control => 0,
        Traffic::Bulk => 1,
    }
}

impl Links {
    pub(crate) fn new(me: NodeId, members: &[Member], limits: &Limits) -> Links {
        let mut links = Links {
            me,
            peers: Vec::new(),
            next_number: 0,
            own_refusal: Refusal::Nothing,
            refusal: Refusal::Nothing,
            frame_bytes: limits.frame_bytes,
            queue_bytes: [limits.control_bytes, limits.bulk_bytes],
            budget_bytes: usize::MAX,
            synced: Lsn::ZERO,
            newly_full: Vec::new(),
            figures: LinkFigures {
                cuts: Cut::ALL.map(|cut| (cut.name(), 0)).into(),
                ..LinkFigures::default()
            },
        };
        links.add(members);
        links
    }

    /// Adds members and updates their addresses.
    pub(crate) fn add(&mut self, members: &[Member]) {
        for member in members {
            // What still runs at a member's former address is not that member.
            if let Some(peer) = self.entry(member.node_id()).filter(|peer| peer.address != member.peer) {
                peer.address.clone_from(&member.peer);
                peer.links = [None, None];
            }
        }
    }

    /// Lets removed nodes connect whose votes are still needed. Their addresses may be unknown.
    pub(crate) fn expect(&mut self, needed: &[(NodeId, Incarnation)]) {
        for (id, _) in needed {
            self.entry(*id);
        }
    }

    /// Forgets removed nodes, unless they are needed, or are connected and can learn of their removal.
    pub(crate) fn keep(&mut self, members: &[Member], needed: &[(NodeId, Incarnation)]) {
        let is_needed = |id: NodeId| needed.iter().any(|(other, _)| *other == id);
        let is_member = |id: NodeId| members.iter().any(|member| member.node_id() == id);
        self.peers.retain(|peer| {
            peer.links.iter().any(Option::is_some) || is_member(peer.id) || is_needed(peer.id)
        });
    }

    fn entry(&mut self, id: NodeId) -> Option<&mut Peer> {
        if id != self.me && self.peer(id).is_none() {
            self.next_number += 1;
            let (address, number) = (String::new(), self.next_number);
            self.peers.push(Peer {
                id,
                address,
                number,
                has_dialler: false,
                links: [None, None],
                is_touched: false,
            });
        }
        self.peer(id)
    }

    fn peer(&mut self, id: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.id == id)
    }

    pub(crate) fn link(&mut self, id: LinkId) -> Option<&mut Link> {
        self.peer(id.peer)?.links[index(id.traffic)].as_mut().filter(|link| link.id == id)
    }

    /// Peers with an id above `above` that need a dialling task, each with its number.
    pub(crate) fn take_undialled(&mut self, above: NodeId) -> Vec<(NodeId, u64)> {
        let known = self.peers.iter_mut().filter(|peer| peer.id > above && !peer.address.is_empty());
        known
            .filter_map(|peer| {
                (!std::mem::replace(&mut peer.has_dialler, true)).then_some((peer.id, peer.number))
            })
            .collect()
    }

    pub(crate) fn address(&mut self, peer: NodeId, number: u64) -> Option<String> {
        self.peer(peer).filter(|peer| peer.number == number).map(|peer| peer.address.clone())
    }

    pub(crate) fn has(&self, peer: NodeId, traffic: Traffic) -> bool {
        self.peers.iter().any(|other| other.id == peer && other.links[index(traffic)].is_some())
    }

    /// Bytes in all send queues.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.peers.iter().flat_map(|peer| peer.links.iter().flatten()).map(Link::queued_bytes).sum()
    }

    pub(crate) fn queued_bulk_bytes(&self, to: NodeId) -> usize {
        let peer = self.peers.iter().find(|peer| peer.id == to);
        peer.and_then(|peer| peer.links[index(Traffic::Bulk)].as_ref()).map_or(0, Link::queued_bytes)
    }

    /// Peers to which both connections are up.
    pub(crate) fn connected(&self) -> usize {
        self.peers.iter().filter(|peer| peer.links.iter().all(Option::is_some)).count()
    }

    /// Takes a new connection; `None` if the peer is unknown.
    pub(crate) fn connect(
        &mut self,
        peer: NodeId,
        traffic: Traffic,
        socket: Socket<OwnedWriteHalf>,
        has_probes: bool,
    ) -> Option<LinkId> {
        self.next_number += 1;
        let id = LinkId { peer, traffic, number: self.next_number };
        self.peer(peer)?.links[index(traffic)] = Some(Link {
            id,
            socket,
            position: None,
            on_close: None,
            tls: None,
            compressor: None,
            told_refusal: None,
            peer_refusal: Refusal::Nothing,
            reader: None,
            waiter: None,
            has_probes,
            silent_ms: 0,
            silent_alone_ms: 0,
            has_sent_since_tick: false,
            blocked_ticks: 0,
            announced: Lsn::ZERO,
            segments: VecDeque::new(),
            segment_bytes: 0,
            tail: Vec::new(),
            written: 0,
            is_full: false,
        });
        self.figures.connects += 1;
        Some(id)
    }

    /// Closes both connections to a peer. Returns how many were open.
    pub(super) fn reset(&mut self, peer: NodeId) -> usize {
        let closed = self.peer(peer).map_or(0, |peer| peer.links.iter_mut().filter_map(Option::take).count());
        self.figures.disconnects += closed as u64;
        closed
    }

    /// The strictest refusal that the disk of this node or of a connected peer calls for.
    #[inline]
    pub(crate) fn refusal(&self) -> Refusal {
        self.refusal
    }

    pub(crate) fn set_own_refusal(&mut self, refusal: Refusal) {
        self.own_refusal = refusal;
        self.share_disk_state();
    }

    pub(super) fn set_peer_refusal(&mut self, id: LinkId, refusal: Refusal) {
        if let Some(link) = self.link(id) {
            link.peer_refusal = refusal;
        }
        match refusal > Refusal::Nothing {
            true => tracing::warn!(peer = %id.peer, "a peer's disk is nearly full"),
            false => tracing::info!(peer = %id.peer, "a peer has disk space again"),
        }
        self.share_disk_state();
    }

    /// Tells the peers that do not know this node's state, and sums up theirs.
    fn share_disk_state(&mut self) {
        self.refusal = self.own_refusal;
        for peer in &mut self.peers {
            let Some(link) = &mut peer.links[index(Traffic::Control)] else { continue };
            self.refusal = self.refusal.max(link.peer_refusal);
            if link.told_refusal.is_some_and(|told| told != self.own_refusal) {
                link.told_refusal = Some(self.own_refusal);
                frame::encode_disk_full(self.own_refusal, &mut link.tail);
                peer.is_touched = true;
            }
        }
    }

    /// Probes idle connections, and returns those that have been silent for `limit_ms`.
    pub(crate) fn tick(&mut self, elapsed_ms: u64, limit_ms: u64) -> Vec<LinkId> {
        self.share_disk_state();
        let mut silent = Vec::new();
        for peer in &mut self.peers {
            if let [Some(control), Some(bulk)] = &mut peer.links {
                let added_ms = if control.silent_ms == 0 && bulk.has_probes { elapsed_ms } else { 0 };
                bulk.silent_alone_ms = if bulk.silent_ms == 0 { 0 } else { bulk.silent_alone_ms + added_ms };
            }
            for link in peer.links.iter_mut().flatten() {
                if !std::mem::take(&mut link.has_sent_since_tick) && link.queued_bytes() == 0 {
                    link.tail = Vec::new();
                    link.tls.iter_mut().for_each(Session::shrink);
                    link.probe(self.synced);
                    peer.is_touched = true;
                }
                if link.has_probes && link.silent_ms >= limit_ms {
                    silent.push(link.id);
                }
                link.silent_ms += elapsed_ms;
                link.blocked_ticks = link.blocked_ticks.saturating_add(link.is_full.into());
            }
        }
        silent
    }

    /// For each peer, how long its bulk connection alone had been silent at the last tick, in milliseconds.
    pub(crate) fn bulk_silences(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let silence_ms =
            |peer: &Peer| peer.links[index(Traffic::Bulk)].as_ref().map_or(0, |it| it.silent_alone_ms);
        self.peers.iter().map(move |peer| (peer.id, silence_ms(peer)))
    }

    /// From now on, compresses what is sent on the present connections to these peers.
    pub(super) fn compress(&mut self, is_chosen: impl Fn(NodeId) -> bool) {
        for peer in self.peers.iter_mut().filter(|peer| is_chosen(peer.id)) {
            for link in peer.links.iter_mut().flatten().filter(|link| link.compressor.is_none()) {
                frame::encode_compressed(&mut link.tail);
                link.compressor = Some(Compressor::after(link.queued_bytes()));
                peer.is_touched = true;
            }
        }
    }

    /// Queues a message.
    pub(crate) fn send(&mut self, to: NodeId, traffic: Traffic, message: &PeerFrame) {
        let (figures, share_bytes) = (&mut self.figures, self.budget_bytes / self.peers.len().max(1));
        let (peer, count) =
            (self.peers.iter_mut().find(|peer| peer.id == to), message.message_count() as u64);
        let Some((Some(link), is_touched)) =
            peer.map(|peer| (&mut peer.links[index(traffic)], &mut peer.is_touched))
        else {
            figures.dropped_unconnected += count;
            return;
        };
        let factor = if message.is_reply() { REPLY_FACTOR } else { 1 };
        // A peer that reads may borrow from the others' shares: what is dropped would have to be sent again.
        let budget_bytes =
            if link.blocked_ticks > 1 { share_bytes } else { self.budget_bytes.saturating_mul(4) };
        if link.queued_bytes() >= self.queue_bytes[index(traffic)].min(budget_bytes).saturating_mul(factor) {
            figures.dropped_full += count;
            return;
        }
        if link.announced < self.synced {
            link.probe(self.synced);
        }
        *is_touched = true;
        let Some(bytes) = frame::encode_message(message, self.frame_bytes, &mut link.tail) else {
            figures.dropped_long += 1;
            return tracing::warn!(peer = %to, "dropped a message that is longer than frame_bytes");
        };
        if link.tail.len() >= SEGMENT_BYTES {
            link.segment_bytes += link.tail.len();
            link.segments.push_back(std::mem::take(&mut link.tail));
        }
        link.has_sent_since_tick = true;
        figures.messages_out += count;
        figures.frames_out += 1;
        figures.bytes_out += bytes as u64;
    }

    /// One send for each connection with output.
    pub(crate) fn sends(&mut self) -> impl Iterator<Item = Call<'_>> {
        let links = self
            .peers
            .iter_mut()
            .filter(|peer| peer.is_touched)
            .flat_map(|peer| peer.links.iter_mut().flatten());
        links.filter_map(|link| {
            link.encode();
            Some(Call::Send((**link.socket.on_main()?).as_ref().as_fd(), link.unsent()?))
        })
    }

    /// Takes the results of [`Links::sends`], and gives I/O threads the output of their connections.
    pub(crate) fn complete_sends(&mut self, results: &mut dyn Iterator<Item = usize>) {
        let touched = self.peers.iter_mut().filter(|peer| peer.is_touched);
        for link in
            touched.flat_map(|peer| peer.links.iter_mut().flatten()).filter(|link| link.unsent().is_some())
        {
            let bytes = match link.socket.on_main() {
                Some(_) => results.next().expect("each send has a result"),
                None => link.try_write().unwrap_or(0),
            };
            link.advance(bytes);
        }
    }

    /// Writes what the batched send has left. Returns the connections that failed.
    pub(super) fn write(&mut self) -> Vec<(LinkId, io::Error)> {
        let mut failed = Vec::new();
        for peer in self.peers.iter_mut().filter(|peer| peer.is_touched) {
            peer.is_touched = false;
            for link in peer.links.iter_mut().flatten() {
                match link.write() {
                    Ok(()) => peer.is_touched |= link.unsent().is_some(),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        link.is_full = true;
                        self.newly_full.push(link.id);
                    }
                    Err(error) => failed.push((link.id, error)),
                }
                if let Some(compressor) = &mut link.compressor {
                    let (input, output) = std::mem::take(&mut compressor.totals);
                    self.figures.compression_input_bytes += input;
                    self.figures.compression_output_bytes += output;
                }
            }
        }
        failed
    }

    /// Whether another batch is needed to write more.
    pub(crate) fn has_work(&self) -> bool {
        self.peers.iter().any(|peer| peer.is_touched)
    }

    pub(crate) fn mark_writable(&mut self, id: LinkId) {
        if let Some(link) = self.link(id) {
            (link.is_full, link.blocked_ticks) = (false, 0);
        }
        if let Some(peer) = self.peer(id.peer) {
            peer.is_touched = true;
        }
    }

    /// Counts a refused connection, and logs the first ten for each reason and ever fewer after them.
    pub(crate) fn cut(&mut self, who: &str, cut: Cut, error: Option<&io::Error>) {
        let at = Cut::ALL.iter().position(|other| *other == cut).expect("ALL is complete");
        self.figures.cuts[at].1 += 1;
        let count = self.figures.cuts[at].1;
        if count <= 10 || count.is_power_of_two() {
            let error = error.map(tracing::field::display);
            tracing::warn!(
                peer = who,
                reason = cut.name(),
                error,
                count,
                "rejected a peer connection: {cut}"
            );
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // These tasks share the socket.
        [&self.reader, &self.waiter].into_iter().flatten().for_each(AbortHandle::abort);
    }
}

#[cfg(test)]
mod tests;
