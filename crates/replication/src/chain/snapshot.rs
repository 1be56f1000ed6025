//! Checkpoints, and snapshot transfer from the tail to a syncing member that needs compacted entries.
//!
//! ```text
//!  tail                                          syncing member
//!  snapshot_out ─▶ host                            host ◀─ snapshot_in
//!  Read ◀───────── host                            host ─▶ Taken
//!     └── Snapshot{chunk k} ──────────────────────▶│   ──▶ SnapshotReply{Next k+1}
//!                                            last: host ─▶ Installed ──▶ SnapshotReply{Installed}
//! ```
//!
//! A snapshot never rolls the state back. The snapshot and the matched part of the log are prefixes of one
//! history, and the snapshot is installed only if it is the longer one.

use bytes::Bytes;
use keypact_log::{CheckpointMeta, Outgoing, Position};
use keypact_protocol::{NodeId, Sink, SnapshotChunk, SnapshotInput, SnapshotRead};

use super::{Body, Chain, MemberState, SnapshotOutcome};
use crate::shared::snapshot::{Arrival, Transfer, should_send};

impl Chain {
    /// Reports the size of the host's state, so that large states are checkpointed less often. A checkpoint
    /// is due when the in-memory log exceeds the smaller of `bytes` and a quarter of `tail_limit_bytes`, but
    /// never below `checkpoint_after_bytes`.
    #[doc(alias = "set_state_bytes")]
    pub fn weigh_state(&mut self, bytes: u64) {
        self.state_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    }

    /// The size of the in-memory log, in bytes, above which a checkpoint is due.
    #[must_use]
    pub fn checkpoint_due_bytes(&self) -> usize {
        self.config.checkpoint_after_bytes.max(self.state_bytes.min(self.config.tail_limit_bytes / 4))
    }

    /// Asks the host for a checkpoint if one is due or was requested.
    pub(super) fn flush_checkpoint(&mut self, out: &mut impl Sink<Self>) {
        let grown = self.tail.len_bytes() > self.checkpoint_due_bytes();
        if !(grown || self.compact_wanted) || self.checkpoint_pending || self.incoming.is_some() {
            return;
        }
        if self.delivered == self.tail.base().index {
            if core::mem::take(&mut self.compact_wanted) {
                self.shorten_log(out);
            }
            return;
        }
        // A new checkpoint restarts a snapshot transfer in progress, so postpone it while the log has
        // capacity.
        let room = self.tail.len_bytes() < self.config.tail_limit_bytes / 4 * 3;
        let sends = |outgoing: &Option<Outgoing>| outgoing.as_ref().is_some_and(Outgoing::has_begun);
        let is_sending = self.successor.as_ref().is_some_and(|successor| sends(&successor.outgoing));
        if room && self.tail.is_retained_or(is_sending) {
            return;
        }
        let slot = self.tail.slot(self.delivered).expect("delivered entries after the base are in the log");
        let header = slot.entry.header();
        let position = Position { index: header.index, term: header.term };
        assert!(position.index == self.delivered, "a checkpoint ends at the delivered index");
        self.compact_wanted = false;
        self.checkpoint_pending = true;
        self.counters.checkpoints += 1;
        out.checkpoint(CheckpointMeta { position, stamp_ms: header.stamp_ms }.encode());
    }

    pub(super) fn on_snapshot_input(&mut self, input: SnapshotInput, now_ns: u64, out: &mut impl Sink<Self>) {
        match input {
            SnapshotInput::Checkpointed { meta } => self.on_checkpointed(&meta, out),
            SnapshotInput::Read { to, chunk } => self.on_chunk_read(to, chunk, now_ns, out),
            SnapshotInput::ReadFailed { to } => {
                if let Some(outgoing) = self.outgoing_mut(to) {
                    outgoing.failed(now_ns);
                    self.compact_wanted = true;
                }
            }
            SnapshotInput::Taken { chunk } => self.on_chunk_taken(chunk, out),
            SnapshotInput::Installed { meta } => self.on_installed(&meta, out),
            // No reply, so that the tail retries after its timeout and not immediately.
            SnapshotInput::InstallFailed => self.incoming = None,
        }
    }

    fn on_checkpointed(&mut self, meta: &Bytes, out: &mut impl Sink<Self>) {
        let meta = CheckpointMeta::decode(meta).expect("the host returns the metadata unchanged");
        assert!(self.checkpoint_pending, "a checkpoint was requested");
        assert!(meta.position.index <= self.delivered, "a checkpoint covers only delivered entries");
        self.checkpoint_pending = false;
        if meta.position.index > self.tail.base().index {
            self.tail.compact(meta.position.index);
            assert!(self.tail.base() == meta.position, "delivered entries are never replaced");
        }
        self.shorten_log(out);
    }

    fn outgoing_mut(&mut self, to: NodeId) -> Option<&mut Outgoing> {
        self.successor.as_mut().filter(|successor| successor.id == to)?.outgoing.as_mut()
    }

    fn on_chunk_read(&mut self, to: NodeId, chunk: SnapshotChunk, now_ns: u64, out: &mut impl Sink<Self>) {
        // The snapshot is useful only if it extends beyond the successor's log.
        let needed = self.successor.as_ref().map_or(0, |successor| successor.received() + 1);
        let Some(outgoing) = self.outgoing_mut(to) else { return };
        if !should_send(outgoing.read(&chunk, needed, now_ns), to, &mut self.compact_wanted, out) {
            return;
        }
        let window = self.distance.chunks();
        if let Some(chunk) = self.outgoing_mut(to).and_then(|outgoing| outgoing.slide(window)) {
            out.snapshot_out(SnapshotRead { to, chunk });
        }
        self.counters.snapshot_chunks_sent += 1;
        // Early: a readable checkpoint is durable, and covers only committed entries.
        out.send_early(to, self.message(Body::Snapshot(chunk)));
    }

    /// Rereads the current snapshot chunk, to resend it, if its reply is overdue.
    pub(super) fn resend_snapshot(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let resend_ns = self.distance.timeout_ns(self.config.resend_ns());
        let Some(successor) = &mut self.successor else { return };
        let to = successor.id;
        if let Some(chunk) = successor.outgoing.as_mut().and_then(|sent| sent.overdue(now_ns, resend_ns)) {
            out.snapshot_out(SnapshotRead { to, chunk });
        }
    }

    pub(super) fn on_snapshot_reply(
        &mut self,
        index: u64,
        outcome: SnapshotOutcome,
        out: &mut impl Sink<Self>,
    ) {
        let last_index = self.tail.last().index;
        let Some(successor) = &mut self.successor else { return };
        let to = successor.id;
        let Some(outgoing) = &mut successor.outgoing else { return };
        match outcome {
            SnapshotOutcome::Next { chunk } => {
                if let Some(chunk) = outgoing.acknowledged(index, chunk, self.distance.chunks()) {
                    out.snapshot_out(SnapshotRead { to, chunk });
                }
            }
            SnapshotOutcome::Installed if outgoing.index() != Some(index) => {}
            SnapshotOutcome::Installed => {
                assert!(index <= last_index, "a checkpoint does not exceed the log");
                successor.installed(index);
                self.counters.snapshots_sent += 1;
                self.advance_commit(out);
            }
        }
    }

    pub(super) fn on_snapshot_chunk(&mut self, chunk: SnapshotChunk, out: &mut impl Sink<Self>) {
        let Some(CheckpointMeta { position, .. }) = CheckpointMeta::decode(&chunk.meta) else {
            self.counters.refused_contradictions += 1;
            return;
        };
        if self.is_installing() || self.checkpoint_pending || self.state != MemberState::Syncing {
            // No reply: the tail resends the chunk. With two checkpoints being written at once, it would be
            // unclear which is the latest.
            return;
        }
        if self.skips_snapshot(position.index, out) {
            return;
        }
        if self.incoming.as_ref().is_none_or(|incoming| !incoming.includes(&chunk)) {
            if chunk.chunk != 0 {
                return self.answer_chunk(position.index, 0, out);
            }
            self.incoming = Some(Transfer::new(chunk.meta.clone(), position));
        }
        let incoming = self.incoming.as_mut().expect("a transfer is in progress");
        match incoming.classify(&chunk) {
            Arrival::Expected => incoming.store(chunk, out),
            Arrival::Request(next) => self.answer_chunk(position.index, next, out),
            Arrival::Ignored => {}
        }
    }

    /// If the matched log already covers a snapshot that ends at `index`, reports it as installed, abandons
    /// the transfer and returns true.
    ///
    /// Delayed entries can extend the log to and beyond the snapshot. The tail counts them as soon as they
    /// are acknowledged, so installing the snapshot could discard committed entries.
    fn skips_snapshot(&mut self, index: u64, out: &mut impl Sink<Self>) -> bool {
        assert!(self.commit <= self.agreed, "committed entries are matched");
        if index > self.agreed {
            return false;
        }
        self.incoming = None;
        // A checkpoint covers only committed entries.
        self.commit_to(index, out);
        self.answer_installed(index, out);
        true
    }

    fn answer_chunk(&self, index: u64, chunk: u32, out: &mut impl Sink<Self>) {
        self.answer_snapshot(index, SnapshotOutcome::Next { chunk }, out);
    }

    fn answer_installed(&self, index: u64, out: &mut impl Sink<Self>) {
        assert!(index <= self.commit, "an installed snapshot is committed");
        self.answer_snapshot(index, SnapshotOutcome::Installed, out);
    }

    fn answer_snapshot(&self, index: u64, outcome: SnapshotOutcome, out: &mut impl Sink<Self>) {
        if let Some(predecessor) = self.predecessor {
            out.send(predecessor, self.message(Body::SnapshotReply { index, outcome }));
        }
    }

    fn on_chunk_taken(&mut self, chunk: u32, out: &mut impl Sink<Self>) {
        let Some(incoming) = &mut self.incoming else { return };
        let Some((index, next)) = incoming.stored(chunk) else { return };
        let early = incoming.take_early();
        if !self.skips_snapshot(index, out) {
            self.answer_chunk(index, next, out);
            if let Some(chunk) = early {
                self.on_snapshot_chunk(chunk, out);
            }
        }
    }

    /// Abandons a partly received snapshot that the log now covers. Its next chunk may never arrive, and an
    /// open transfer prevents this member from writing its own checkpoints.
    pub(super) fn drop_obsolete_transfer(&mut self) {
        self.incoming.take_if(|incoming| incoming.is_obsolete(self.agreed));
    }

    fn on_installed(&mut self, meta: &Bytes, out: &mut impl Sink<Self>) {
        let incoming = self.incoming.take().expect("only a received snapshot is installed");
        incoming.finish(meta);
        let meta = CheckpointMeta::decode(meta).expect("the metadata was validated on arrival");
        let Position { index, .. } = meta.position;
        assert!(index > self.commit, "a snapshot never rolls the state back");
        assert!(index > self.agreed, "a snapshot extends the matched log");
        self.counters.truncated_entries += self.tail.last().index.saturating_sub(index);
        self.counters.snapshots_installed += 1;
        self.tail.reset(meta.position, meta.stamp_ms);
        self.unapplied.clear();
        self.delivered = index;
        self.commit = index;
        // Even if the epoch changed meanwhile, the snapshot is a prefix of the committed history.
        self.agreed = index;
        self.ack_due = true;
        self.shorten_log(out);
        self.answer_installed(index, out);
    }
}
