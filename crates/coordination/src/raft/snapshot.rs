//! Snapshot transfer to a peer that needs compacted entries (paper, section 7; thesis, chapter 5).
//!
//! ```text
//!  leader                            follower
//!  snapshot_out ─▶ host
//!  Read ◀───────── host
//!  Snapshot{chunk k} ──────────────▶ snapshot_in ─▶ host
//!                                    Taken ◀─────── host
//!      ◀── SnapshotReply{Next k+1} ─ at the end of a batch
//!                                    Installed ◀─── host, after the last chunk
//!      ◀── SnapshotReply{Installed} ─ once the Reset record is durable
//! ```
//! Chunks are sent in batches of [`BATCH`], and only the last of a batch is acknowledged. With a round trip per
//! chunk, a transfer could outlast the checkpoint that it reads, and would restart forever under steady
//! writes.

use alloc::collections::VecDeque;

use bytes::Bytes;
use keypact_log::{CheckpointMeta, ChunkRead, Outgoing, Position};
use keypact_protocol::{NodeId, Sink, SnapshotChunk, SnapshotInput, SnapshotRead};

use super::checkpoint::Checkpoint;
use super::{Body, Membership, Raft, Record, RoleState, SnapshotOutcome};

/// The number of chunks in a batch, 4 MiB in total. Chunk 0 is a batch of its own, so the peer responds
/// before the bulk of the data is sent.
const BATCH: u32 = 16;

/// Whether this chunk is the last of its batch, which the receiver acknowledges.
fn ends_batch(chunk: &SnapshotChunk) -> bool {
    chunk.last || chunk.chunk.is_multiple_of(BATCH)
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct Incoming {
    meta: Bytes,
    position: Position,
    /// The number of the chunk that the host is storing, or will store next.
    next: u32,
    /// The host has not yet confirmed the chunk passed to it.
    storing: bool,
    /// Received chunks that have not been passed to the host, in order.
    waiting: VecDeque<SnapshotChunk>,
    /// The last chunk of a batch has arrived, possibly after a gap. The reply is sent once the host has
    /// stored all buffered chunks.
    reply_due: bool,
    /// The final chunk was passed to the host, so its state may be replaced at any moment.
    installing: bool,
}

impl Incoming {
    pub(super) fn is_installing(&self) -> bool {
        self.installing
    }
}

impl Raft {
    /// Dispatches the host's response to a checkpoint or snapshot effect.
    pub(super) fn on_snapshot_input(&mut self, input: SnapshotInput, now_ns: u64, out: &mut impl Sink<Raft>) {
        match input {
            SnapshotInput::Checkpointed { meta } => self.on_checkpointed(&meta, now_ns, out),
            SnapshotInput::Read { to, chunk } => self.on_chunk_read(to, chunk, now_ns, out),
            SnapshotInput::ReadFailed { to } => self.on_chunk_read_failed(to, now_ns),
            SnapshotInput::Taken { chunk } => self.on_chunk_taken(chunk, out),
            SnapshotInput::Installed { meta } => self.on_installed(&meta, now_ns, out),
            // Do not reply, so that the leader retries after a timeout instead of immediately.
            SnapshotInput::InstallFailed => self.incoming = None,
        }
    }

    fn outgoing_mut(&mut self, to: NodeId) -> Option<&mut Outgoing> {
        let RoleState::Leader(leader) = &mut self.state else { return None };
        leader.peer_mut(to)?.outgoing.as_mut()
    }

    /// Sends a chunk that the host has read, and requests the next unless the batch is complete.
    fn on_chunk_read(&mut self, to: NodeId, chunk: SnapshotChunk, now_ns: u64, out: &mut impl Sink<Raft>) {
        let Some(outgoing) = self.outgoing_mut(to) else { return };
        match outgoing.read(&chunk, 0, now_ns) {
            ChunkRead::Send => {}
            ChunkRead::Restart => return out.snapshot_out(SnapshotRead { to, chunk: 0 }),
            ChunkRead::TooOld | ChunkRead::Ignored => return,
        }
        if !ends_batch(&chunk) {
            let chunk = outgoing.goes_on();
            out.snapshot_out(SnapshotRead { to, chunk });
        }
        self.counters.snapshot_chunks_sent += 1;
        let message = self.message(Body::Snapshot { chunk });
        // Early: a readable checkpoint is durable and contains only committed entries.
        out.send_early(to, message);
    }

    /// Restarts the transfer to `to` after the retransmission timeout.
    fn on_chunk_read_failed(&mut self, to: NodeId, now_ns: u64) {
        if let Some(outgoing) = self.outgoing_mut(to) {
            outgoing.failed(now_ns);
        }
    }

    /// Called at each heartbeat. Rereads the chunks whose acknowledgement is overdue, in order to retransmit
    /// them.
    pub(super) fn resend_snapshots(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let resend_ns = self.resend_ns();
        // A live peer's last contact may be its reply to the previous heartbeat.
        let window_ns = resend_ns.max(2 * self.config.heartbeat_ns());
        let RoleState::Leader(leader) = &mut self.state else { return };
        for peer in &mut leader.peers {
            let to = peer.id();
            // Do not retransmit to an unresponsive peer.
            if now_ns.saturating_sub(peer.heard_ns()) > window_ns {
                continue;
            }
            if let Some(chunk) =
                peer.outgoing.as_mut().and_then(|outgoing| outgoing.overdue(now_ns, resend_ns))
            {
                out.snapshot_out(SnapshotRead { to, chunk });
            }
        }
    }

    /// Handles a peer's snapshot reply by reading the chunk that it wants, or by resuming appends once it is
    /// installed.
    pub(super) fn on_snapshot_reply(
        &mut self,
        from: NodeId,
        index: u64,
        outcome: SnapshotOutcome,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        let last_index = self.tail.last().index;
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(peer) = leader.peer_mut(from) else { return };
        peer.heard(0, 0, now_ns);
        peer.acknowledged();
        let Some(outgoing) = &mut peer.outgoing else { return };
        match outcome {
            SnapshotOutcome::Next { chunk } => {
                if let Some(chunk) = outgoing.wanted(index, chunk) {
                    out.snapshot_out(SnapshotRead { to: from, chunk });
                }
            }
            SnapshotOutcome::Installed if outgoing.index() != Some(index) => {}
            SnapshotOutcome::Installed => {
                assert!(index <= last_index, "the checkpoint is within the log");
                peer.snapshot_installed(index);
                self.counters.snapshots_sent += 1;
                self.advance_commit(out);
            }
        }
    }

    /// Receives a snapshot chunk from the leader, and buffers it for the host if it is the next in order.
    pub(super) fn on_snapshot_chunk(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
        out: &mut impl Sink<Raft>,
    ) {
        let decoded = CheckpointMeta::decode_with(&chunk.meta)
            .filter(|(_, members)| members.is_empty() || Membership::decode(members).is_ok());
        let Some((meta, _)) = decoded else {
            self.counters.refused_contradictions += 1;
            return;
        };
        let position = meta.position;
        if self.diverges_at(from, position) {
            return;
        }
        self.lag.progressed();
        if self.is_installing() || self.checkpoint.is_pending() {
            // Drop the chunk; the leader retransmits it. With two concurrent checkpoint writers, it would be
            // unclear which checkpoint is the newest.
            return;
        }
        if self.skip_if_covered(position, from, out) {
            return;
        }
        let ends_batch = ends_batch(&chunk);
        let known = self.incoming.as_ref().is_some_and(|incoming| incoming.meta == chunk.meta);
        if !known {
            if chunk.chunk != 0 {
                if ends_batch {
                    self.answer_snapshot(from, position.index, SnapshotOutcome::Next { chunk: 0 }, out);
                }
                return;
            }
            let (meta, waiting) = (chunk.meta.clone(), VecDeque::new());
            self.incoming = Some(Incoming {
                meta,
                position,
                next: 0,
                storing: false,
                waiting,
                reply_due: false,
                installing: false,
            });
        }
        let incoming = self.incoming.as_mut().expect("a transfer is in progress");
        assert!(!incoming.installing, "nothing follows the last chunk");
        incoming.reply_due |= ends_batch;
        let here = u32::from(incoming.storing) + incoming.waiting.len() as u32;
        if chunk.chunk == incoming.next + here && here < BATCH {
            incoming.waiting.push_back(chunk);
        }
        assert!(incoming.waiting.len() <= BATCH as usize, "at most one batch is buffered");
        self.take_chunk(from, out);
    }

    /// If the log already contains the snapshot's last entry, commits up to it, cancels the transfer and
    /// replies `Installed`. Returns whether it did.
    fn skip_if_covered(&mut self, position: Position, from: NodeId, out: &mut impl Sink<Raft>) -> bool {
        let held = position.index <= self.commit || self.tail.term_at(position.index) == Some(position.term);
        if held {
            self.incoming = None;
            self.commit_to(position.index);
            self.answer_snapshot(from, position.index, SnapshotOutcome::Installed, out);
        }
        held
    }

    fn answer_snapshot(&self, to: NodeId, index: u64, outcome: SnapshotOutcome, out: &mut impl Sink<Raft>) {
        let reply = self.message(Body::SnapshotReply { index, outcome });
        out.send(to, reply);
    }

    /// Passes the next buffered chunk to an idle host, or acknowledges the batch if none is left.
    fn take_chunk(&mut self, from: NodeId, out: &mut impl Sink<Raft>) {
        let Some(incoming) = self.incoming.as_mut().filter(|incoming| !incoming.storing) else { return };
        let (position, next) = (incoming.position, incoming.next);
        if let Some(chunk) = incoming.waiting.pop_front() {
            assert!(chunk.chunk == next, "chunks are taken in order");
            incoming.storing = true;
            incoming.installing = chunk.last;
            out.snapshot_in(chunk);
        } else if core::mem::take(&mut incoming.reply_due) {
            assert!(next > 0, "the first chunk has been stored");
            self.answer_snapshot(from, position.index, SnapshotOutcome::Next { chunk: next }, out);
        }
    }

    /// Continues the transfer after the host has stored a chunk.
    fn on_chunk_taken(&mut self, chunk: u32, out: &mut impl Sink<Raft>) {
        let Some(incoming) = &mut self.incoming else { return };
        if !incoming.storing || chunk != incoming.next || incoming.installing {
            return;
        }
        incoming.storing = false;
        incoming.next += 1;
        let position = incoming.position;
        // There is no leader to reply to. The next leader starts a new transfer.
        let Some(leader) = self.leader else { return };
        // The entries may have arrived while chunks were buffered. The snapshot must not replace them.
        if !self.skip_if_covered(position, leader, out) {
            self.take_chunk(leader, out);
        }
    }

    /// Resets the log and configuration to an installed snapshot, and acknowledges it to the leader.
    fn on_installed(&mut self, meta: &Bytes, now_ns: u64, out: &mut impl Sink<Raft>) {
        let incoming = self.incoming.take().expect("a snapshot was being received");
        assert!(incoming.installing && incoming.meta == *meta, "the snapshot is complete");
        let decoded = CheckpointMeta::decode_with(meta);
        let (meta, members) = decoded.expect("the metadata was validated with the first chunk");
        let position = meta.position;
        assert!(position.index > self.delivered, "nothing is delivered while a snapshot is installed");
        // A log with the snapshot's last entry must keep the entries after it (paper, figure 13, step 6).
        // Such a log never installs the snapshot.
        assert!(self.tail.term_at(position.index) != Some(position.term), "the log lacks the snapshot's end");
        self.append(Record::Reset { position, stamp_ms: meta.stamp_ms }, now_ns, out);
        self.tail.reset(position, meta.stamp_ms);
        self.checkpoint = Checkpoint::of(position.index);
        self.install_memberships(position.index, &members);
        self.delivered = position.index;
        self.commit = self.commit.max(position.index);
        assert!(self.commit <= self.tail.last().index, "the commit index is within the log");
        self.counters.snapshots_installed += 1;
        if self.hard.term < position.term {
            // Message terms rule this out, but the current term must never be lower than the log's.
            self.set_hard(position.term, None, now_ns, out);
        }
        self.shorten_log(now_ns, out);
        if let Some(leader) = self.leader {
            self.answer_snapshot(leader, position.index, SnapshotOutcome::Installed, out);
        }
        self.deliver(out);
    }

    /// Abandons a partly received snapshot after a change of leader or term, unless the host is already
    /// installing it.
    pub(super) fn forget_incoming(&mut self) {
        if !self.is_installing() {
            self.incoming = None;
        }
    }

    /// Abandons a partly received snapshot once the commit index has reached its last entry.
    pub(super) fn drop_incoming_if_passed(&mut self) {
        let commit = self.commit;
        if self
            .incoming
            .as_ref()
            .is_some_and(|incoming| !incoming.installing && incoming.position.index <= commit)
        {
            self.incoming = None;
        }
    }
}
