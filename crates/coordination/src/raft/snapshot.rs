//! Snapshots from a leader to a peer whose next entry is gone (paper, section 7; thesis, chapter 5).
//!
//! ```text
//!  leader                                        peer
//!  snapshot_out ─▶ parent                        parent ◀─ snapshot_in
//!  Read ◀───────── parent                        parent ─▶ Taken
//!     └── Snapshot{chunk k} ──────────────────────▶│   ──▶ the end of a run: SnapshotReply{Next k+1}
//!                                                last: parent ─▶ Installed ─▶ Reset record ─▶ SnapshotReply{Installed}
//! ```
//! Chunks travel in runs of [`RUN`], of which only the end is answered. Were each one answered, a round trip for each would take longer than
//! the next checkpoint does to take this one's place, and under steady writes the peer would begin again for ever.

use alloc::collections::VecDeque;

use bytes::Bytes;
use keypact_log::{CheckpointMeta, ChunkRead, Outgoing, Position};
use keypact_protocol::{NodeId, Sink, SnapshotChunk, SnapshotInput, SnapshotRead};

use super::checkpoint::Checkpoint;
use super::{Body, Membership, Raft, Record, SnapshotOutcome, State};

/// Chunks in a run, 4 MiB of them. Chunk 0 is one of its own, so that whoever has nothing of a snapshot says so before more of it comes.
const RUN: u32 = 16;

/// Whether the peer answers this chunk. Both sides count alike.
fn ends_run(chunk: &SnapshotChunk) -> bool {
    chunk.last || chunk.chunk.is_multiple_of(RUN)
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct Incoming {
    meta: Bytes,
    position: Position,
    /// The chunk that the parent takes, or will take next.
    next: u32,
    /// The parent has not yet taken the chunk given to it.
    taking: bool,
    /// Those that follow it and are here, in order.
    waiting: VecDeque<SnapshotChunk>,
    /// The end of a run came, with or without what is before it. It is answered once the parent has taken what is here.
    asked: bool,
    /// The last chunk was given to the parent, so its state may be replaced at any moment.
    installing: bool,
}

impl Incoming {
    pub(super) fn is_installing(&self) -> bool {
        self.installing
    }
}

impl Raft {
    pub(super) fn on_snapshot_input(&mut self, input: SnapshotInput, now_ns: u64, out: &mut impl Sink<Raft>) {
        match input {
            SnapshotInput::Checkpointed { meta } => self.on_checkpointed(&meta, now_ns, out),
            SnapshotInput::Read { to, chunk } => self.on_chunk_read(to, chunk, now_ns, out),
            SnapshotInput::ReadFailed { to } => self.on_chunk_read_failed(to, now_ns),
            SnapshotInput::Taken { chunk } => self.on_chunk_taken(chunk, out),
            SnapshotInput::Installed { meta } => self.on_installed(&meta, now_ns, out),
            // No answer to the leader: it tries again after a while, not at once.
            SnapshotInput::InstallFailed => self.incoming = None,
        }
    }

    fn outgoing_mut(&mut self, to: NodeId) -> Option<&mut Outgoing> {
        let State::Leader(leader) = &mut self.state else { return None };
        leader.peer_mut(to)?.outgoing.as_mut()
    }

    fn on_chunk_read(&mut self, to: NodeId, chunk: SnapshotChunk, now_ns: u64, out: &mut impl Sink<Raft>) {
        let Some(outgoing) = self.outgoing_mut(to) else { return };
        match outgoing.read(&chunk, 0, now_ns) {
            ChunkRead::Send => {}
            ChunkRead::Restart => return out.snapshot_out(SnapshotRead { to, chunk: 0 }),
            ChunkRead::TooOld | ChunkRead::Ignored => return,
        }
        if !ends_run(&chunk) {
            let chunk = outgoing.goes_on();
            out.snapshot_out(SnapshotRead { to, chunk });
        }
        self.counters.snapshot_chunks_sent += 1;
        let message = self.message(Body::Snapshot { chunk });
        // Early: a checkpoint that can be read is durable, and holds only what a majority has.
        out.send_early(to, message);
    }

    fn on_chunk_read_failed(&mut self, to: NodeId, now_ns: u64) {
        if let Some(outgoing) = self.outgoing_mut(to) {
            outgoing.failed(now_ns);
        }
    }

    /// Reads again what has been unanswered for long, at each heartbeat.
    pub(super) fn resend_snapshots(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let resend_ns = self.config.resend_ns();
        // One that lives was last heard when it answered the heartbeat before.
        let patience_ns = resend_ns.max(2 * self.config.heartbeat_ns());
        let State::Leader(leader) = &mut self.state else { return };
        for peer in &mut leader.peers {
            let to = peer.id();
            // A peer that is not heard of gets nothing.
            if now_ns.saturating_sub(peer.heard_ns()) > patience_ns {
                continue;
            }
            if let Some(chunk) =
                peer.outgoing.as_mut().and_then(|outgoing| outgoing.overdue(now_ns, resend_ns))
            {
                out.snapshot_out(SnapshotRead { to, chunk });
            }
        }
    }

    pub(super) fn on_snapshot_reply(
        &mut self,
        from: NodeId,
        index: u64,
        outcome: SnapshotOutcome,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        let last_index = self.tail.last().index;
        let State::Leader(leader) = &mut self.state else { return };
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
                assert!(index <= last_index, "our own checkpoint is not past our log");
                peer.snapshot_installed(index);
                self.counters.snapshots_sent += 1;
                self.advance_commit(out);
            }
        }
    }

    pub(super) fn on_snapshot_chunk(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
        out: &mut impl Sink<Raft>,
    ) {
        let understood = CheckpointMeta::decode_with(&chunk.meta)
            .filter(|(_, members)| members.is_empty() || Membership::decode(members).is_ok());
        let Some((meta, _)) = understood else {
            self.counters.refused_contradictions += 1;
            return;
        };
        let position = meta.position;
        if self.diverges_at(from, position) {
            return;
        }
        self.lag.progressed();
        if self.is_installing() || self.checkpoint.is_pending() {
            // Not answered: the leader sends it again. Two writers of checkpoints at once would leave open which is the newest.
            return;
        }
        if self.has_all_of(position, from, out) {
            return;
        }
        let ends_run = ends_run(&chunk);
        let known = self.incoming.as_ref().is_some_and(|incoming| incoming.meta == chunk.meta);
        if !known {
            if chunk.chunk != 0 {
                if ends_run {
                    self.answer_snapshot(from, position.index, SnapshotOutcome::Next { chunk: 0 }, out);
                }
                return;
            }
            let (meta, waiting) = (chunk.meta.clone(), VecDeque::new());
            self.incoming = Some(Incoming {
                meta,
                position,
                next: 0,
                taking: false,
                waiting,
                asked: false,
                installing: false,
            });
        }
        let incoming = self.incoming.as_mut().expect("just looked at or set");
        assert!(!incoming.installing, "nothing follows the last chunk");
        incoming.asked |= ends_run;
        let here = u32::from(incoming.taking) + incoming.waiting.len() as u32;
        if chunk.chunk == incoming.next + here && here < RUN {
            incoming.waiting.push_back(chunk);
        }
        assert!(incoming.waiting.len() <= RUN as usize, "no more than a run waits");
        self.take_chunk(from, out);
    }

    /// Whether the log holds all that is in a snapshot, which is then known to be committed; if so, that is answered.
    fn has_all_of(&mut self, position: Position, from: NodeId, out: &mut impl Sink<Raft>) -> bool {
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

    /// Gives the parent the next chunk that is here, or answers the end of the run.
    fn take_chunk(&mut self, from: NodeId, out: &mut impl Sink<Raft>) {
        let Some(incoming) = self.incoming.as_mut().filter(|incoming| !incoming.taking) else { return };
        let (position, next) = (incoming.position, incoming.next);
        if let Some(chunk) = incoming.waiting.pop_front() {
            assert!(chunk.chunk == next, "chunks are taken in order");
            incoming.taking = true;
            incoming.installing = chunk.last;
            out.snapshot_in(chunk);
        } else if core::mem::take(&mut incoming.asked) {
            assert!(next > 0, "a snapshot is known by its first chunk, which was taken");
            self.answer_snapshot(from, position.index, SnapshotOutcome::Next { chunk: next }, out);
        }
    }

    fn on_chunk_taken(&mut self, chunk: u32, out: &mut impl Sink<Raft>) {
        let Some(incoming) = &mut self.incoming else { return };
        if !incoming.taking || chunk != incoming.next || incoming.installing {
            return;
        }
        incoming.taking = false;
        incoming.next += 1;
        let position = incoming.position;
        // Without a leader there is nobody to answer, and whoever is heard next begins anew.
        let Some(leader) = self.leader else { return };
        // The entries may have come while chunks waited; then nothing may take their place.
        if !self.has_all_of(position, leader, out) {
            self.take_chunk(leader, out);
        }
    }

    fn on_installed(&mut self, meta: &Bytes, now_ns: u64, out: &mut impl Sink<Raft>) {
        let incoming = self.incoming.take().expect("only what was given can be installed");
        assert!(incoming.installing && incoming.meta == *meta, "and only whole");
        let understood = CheckpointMeta::decode_with(meta);
        let (meta, members) = understood.expect("it was understood when its first chunk came");
        let position = meta.position;
        assert!(position.index > self.delivered, "nothing is delivered while a snapshot is installed");
        // A log that has the snapshot's last entry would keep what follows it (paper, figure 13, step 6). Such a log takes no snapshot.
        assert!(self.tail.term_at(position.index) != Some(position.term), "the log lacks what was installed");
        self.append(Record::Reset { position, stamp_ms: meta.stamp_ms }, now_ns, out);
        self.tail.reset(position, meta.stamp_ms);
        self.checkpoint = Checkpoint::of(position.index);
        self.take_memberships(position.index, &members);
        self.delivered = position.index;
        self.commit = self.commit.max(position.index);
        assert!(self.commit <= self.tail.last().index, "what was committed before is in the log");
        self.counters.snapshots_installed += 1;
        if self.hard.term < position.term {
            // Impossible by the messages' terms; but the term must never be below the log's.
            self.set_hard(position.term, None, now_ns, out);
        }
        self.shorten_log(now_ns, out);
        if let Some(leader) = self.leader {
            self.answer_snapshot(leader, position.index, SnapshotOutcome::Installed, out);
        }
        self.deliver(out);
    }

    /// Another leader, another term: what was received is of no use, unless the parent is already putting it in place.
    pub(super) fn forget_incoming(&mut self) {
        if !self.is_installing() {
            self.incoming = None;
        }
    }

    /// The log overtook the snapshot that is being received.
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
