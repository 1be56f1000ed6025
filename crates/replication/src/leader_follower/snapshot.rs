//! Checkpoints, and snapshot transfer to a follower that needs compacted entries or has diverged.
//!
//! ```text
//!  leader                                        follower
//!  snapshot_out ─▶ host                            host ◀─ snapshot_in
//!  Read ◀───────── host                            host ─▶ Taken
//!     └── Snapshot{chunk k} ──────────────────────▶│   ──▶ SnapshotReply{Next k+1}
//!                     last: Reset record, durable; host ─▶ Installed ──▶ SnapshotReply{Installed}
//! ```
//!
//! A snapshot can roll the state back: its index may be below the follower's applied index.

use bytes::Bytes;
use keypact_log::{CheckpointMeta, Outgoing, Position};
use keypact_protocol::{Lsn, NodeId, Sink, SnapshotChunk, SnapshotInput, SnapshotRead};

use super::epochs::Epochs;
use super::{Body, LeaderFollower, Record, SnapshotOutcome};
use crate::shared::snapshot::{Arrival, Transfer, should_send};

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct Incoming {
    /// The epoch whose leader sends it.
    epoch: u64,
    /// The end of the leader's log, according to the latest chunk.
    log_end: u64,
    transfer: Transfer,
    /// The last chunk, held back until the write-ahead log is durable up to this LSN, including any
    /// [`Record::Reset`].
    last: Option<(Lsn, SnapshotChunk)>,
}

impl Incoming {
    fn begun(epoch: u64, meta: Bytes, position: Position) -> Incoming {
        assert!(epoch > 0, "a snapshot comes from the leader of an epoch");
        Incoming { epoch, log_end: 0, transfer: Transfer::new(meta, position), last: None }
    }

    pub(super) fn is_installing(&self) -> bool {
        self.transfer.is_installing()
    }

    /// Whether all chunks have arrived, so that the snapshot replaces the log as soon as the disk allows.
    pub(super) fn is_complete(&self) -> bool {
        self.is_installing() || self.last.is_some()
    }
}

/// The position of a snapshot's last entry, or `None` if its metadata is invalid.
fn end_of(meta: &[u8]) -> Option<Position> {
    let (meta, epochs) = CheckpointMeta::decode_with(meta)?;
    Epochs::decode(&epochs).map(|_| meta.position)
}

impl LeaderFollower {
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

    /// Whether a checkpoint is due or requested, and the member is not diverged, writing one or receiving
    /// one.
    pub(super) fn wants_checkpoint(&self) -> bool {
        let grown = self.tail.len_bytes() > self.checkpoint_due_bytes();
        let busy = self.checkpoint_pending || self.incoming.is_some() || self.diverged;
        (grown || self.compact_wanted) && !busy
    }

    /// Asks the host for a wanted checkpoint once all delivered entries are durable.
    /// [`LeaderFollower::deliver`] ensures that this happens under load too.
    pub(super) fn flush_checkpoint(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        if !self.wants_checkpoint() || self.delivered > self.tail.durable_index() {
            return;
        }
        let awaited =
            !self.has_checkpoint && self.leading.as_ref().is_some_and(|leader| leader.has_pending_snapshot());
        if self.delivered == self.tail.base().index && !awaited {
            if core::mem::take(&mut self.compact_wanted) {
                self.shorten_log(out);
            }
            return;
        }
        // A new checkpoint restarts a snapshot transfer in progress, so postpone it while the log has
        // capacity.
        let room = self.tail.len_bytes() < self.config.tail_limit_bytes / 4 * 3;
        let patience_ns = self.distance.timeout_ns(self.config.resend_ns()) * 4;
        let is_sending =
            self.leading.as_ref().is_some_and(|leader| leader.sends_snapshot(now_ns, patience_ns));
        if room && self.tail.is_retained_or(is_sending) {
            return;
        }
        // If nothing was delivered, this checkpoints the empty state. Followers that share no entry with this
        // log are reset to it.
        let (position, stamp_ms) = self.tail.slot(self.delivered).map_or((Position::default(), 0), |slot| {
            let header = slot.entry.header();
            (Position { index: header.index, term: header.term }, header.stamp_ms)
        });
        assert!(position.index == self.delivered, "a checkpoint ends at the delivered index");
        self.compact_wanted = false;
        self.checkpoint_pending = true;
        self.counters.checkpoints += 1;
        let epochs = self.epochs.extended(&self.tail, position.index);
        assert!(
            position.index == 0 || epochs.at(position.index) == Some(position.term),
            "the epoch table covers the checkpoint"
        );
        out.checkpoint(CheckpointMeta { position, stamp_ms }.encode_with(&epochs.encode()));
    }

    pub(super) fn on_snapshot_input(&mut self, input: SnapshotInput, now_ns: u64, out: &mut impl Sink<Self>) {
        match input {
            SnapshotInput::Checkpointed { meta } => self.on_checkpointed(&meta, out),
            SnapshotInput::Read { to, chunk } => self.on_chunk_read(to, chunk, now_ns, out),
            // There is no checkpoint yet, so request one for this follower.
            SnapshotInput::ReadFailed { to } => self.await_checkpoint(to, now_ns),
            SnapshotInput::Taken { chunk } => self.on_chunk_taken(chunk, out),
            SnapshotInput::Installed { meta } => self.on_installed(&meta, out),
            // No reply, so that the leader retries after its timeout and not immediately.
            SnapshotInput::InstallFailed => self.incoming = None,
        }
    }

    fn on_checkpointed(&mut self, meta: &Bytes, out: &mut impl Sink<Self>) {
        let meta = CheckpointMeta::decode(meta).expect("the host returns the metadata unchanged");
        assert!(self.checkpoint_pending, "a checkpoint was requested");
        assert!(meta.position.index <= self.delivered, "a checkpoint covers only delivered entries");
        (self.checkpoint_pending, self.has_checkpoint) = (false, true);
        self.epochs = self.epochs.extended(&self.tail, meta.position.index);
        self.tail.compact(meta.position.index);
        assert!(self.tail.base() == meta.position, "delivered entries are not replaced meanwhile");
        self.shorten_log(out);
    }

    /// Requests a checkpoint for follower `to`. Its first chunk is read again after the resend timeout.
    fn await_checkpoint(&mut self, to: NodeId, now_ns: u64) {
        if let Some(outgoing) = self.outgoing_mut(to) {
            outgoing.failed(now_ns);
            self.compact_wanted = true;
        }
    }

    fn outgoing_mut(&mut self, to: NodeId) -> Option<&mut Outgoing> {
        self.leading.as_mut()?.peer_mut(to)?.outgoing.as_mut()
    }

    fn on_chunk_read(&mut self, to: NodeId, chunk: SnapshotChunk, now_ns: u64, out: &mut impl Sink<Self>) {
        let Some(peer) = self.leading.as_mut().and_then(|leader| leader.peer_mut(to)) else { return };
        // A diverged follower replaces its log with the snapshot. The snapshot must therefore cover the
        // entries that it acknowledged, which may have been committed on that basis.
        let needed_index = peer.matched();
        let Some(outgoing) = &mut peer.outgoing else { return };
        if !should_send(outgoing.read(&chunk, needed_index, now_ns), to, &mut self.compact_wanted, out) {
            return;
        }
        let window = self.distance.chunks();
        if let Some(chunk) = self.outgoing_mut(to).and_then(|outgoing| outgoing.slide(window)) {
            out.snapshot_out(SnapshotRead { to, chunk });
        }
        self.counters.snapshot_chunks_sent += 1;
        // Early: a readable checkpoint is durable, and covers only committed entries.
        let log_end = self.tail.last().index;
        out.send_early(to, self.message(Body::Snapshot { log_end, chunk }));
    }

    /// Rereads, in order to resend them, the snapshot chunks whose replies are overdue.
    pub(super) fn resend_snapshots(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let resend_ns = self.distance.timeout_ns(self.config.resend_ns());
        let Some(leader) = &mut self.leading else { return };
        for peer in leader.peers_mut() {
            if let Some(chunk) =
                peer.outgoing.as_mut().and_then(|outgoing| outgoing.overdue(now_ns, resend_ns))
            {
                out.snapshot_out(SnapshotRead { to: peer.id, chunk });
            }
        }
    }

    pub(super) fn on_snapshot_reply(
        &mut self,
        from: NodeId,
        index: u64,
        outcome: SnapshotOutcome,
        out: &mut impl Sink<Self>,
    ) {
        let last_index = self.tail.last().index;
        let Some(peer) = self.leading.as_mut().and_then(|leader| leader.peer_mut(from)) else { return };
        let Some(outgoing) = &mut peer.outgoing else { return };
        match outcome {
            SnapshotOutcome::Next { chunk } => {
                if let Some(chunk) = outgoing.acknowledged(index, chunk, self.distance.chunks()) {
                    out.snapshot_out(SnapshotRead { to: from, chunk });
                }
            }
            _ if outgoing.index() != Some(index) => {}
            SnapshotOutcome::Ahead { base } if base > last_index => self.counters.refused_contradictions += 1,
            SnapshotOutcome::Ahead { base } => {
                peer.outgoing = None;
                peer.probe_from(base.max(peer.matched()) + 1);
            }
            SnapshotOutcome::Installed => {
                assert!(index <= last_index, "a checkpoint does not exceed the log");
                peer.installed(index);
                self.counters.snapshots_sent += 1;
                self.advance_commit(out);
            }
        }
    }

    pub(super) fn on_snapshot_chunk(
        &mut self,
        from: NodeId,
        log_end: u64,
        chunk: SnapshotChunk,
        out: &mut impl Sink<Self>,
    ) {
        let Some(position) = end_of(&chunk.meta) else {
            self.counters.refused_contradictions += 1;
            return;
        };
        if self.is_installing() || self.checkpoint_pending {
            // No reply: the leader resends the chunk. With two checkpoints being written at once, it would be
            // unclear which is the latest.
            return;
        }
        let held = self.tail.term_at(position.index) == Some(position.term);
        if !self.diverged && (position.index <= self.agreed || held) {
            // The log already covers the snapshot, by log matching. That does not help a diverged member,
            // whose applied state must be replaced.
            self.incoming = None;
            self.agreed = self.agreed.max(position.index);
            self.commit_to(position.index, out);
            let outcome = SnapshotOutcome::Installed;
            return out.send(from, self.message(Body::SnapshotReply { index: position.index, outcome }));
        }
        let base = self.tail.base().index;
        if !self.diverged && position.index < base && base <= log_end {
            // The leader underestimates this member's progress. Rolling back could lose acknowledged entries
            // that have no other copy, so compare the logs at the end of this member's checkpoint.
            let outcome = SnapshotOutcome::Ahead { base };
            return out.send(from, self.message(Body::SnapshotReply { index: position.index, outcome }));
        }
        if position.index < self.agreed {
            // The snapshot would discard entries that this member acknowledged. No reply: the leader makes a
            // newer one once it receives the acknowledgement.
            self.incoming = None;
            return;
        }
        if !self.may_discard_suffix(self.agreed, out) {
            // No reply until the catalog has recorded the loss. The leader resends the chunk.
            return;
        }
        if self.incoming.as_ref().is_none_or(|incoming| !incoming.transfer.includes(&chunk)) {
            if chunk.chunk != 0 {
                return self.answer_chunk(from, position.index, 0, out);
            }
            self.incoming = Some(Incoming::begun(self.hard.epoch, chunk.meta.clone(), position));
        }
        let incoming = self.incoming.as_mut().expect("a transfer is in progress");
        incoming.log_end = log_end;
        if incoming.last.is_some() {
            return;
        }
        match incoming.transfer.classify(&chunk) {
            Arrival::Expected if chunk.last => {
                // If the log holds the snapshot's last entry, the later entries really follow it, as after a
                // local checkpoint. Discarding them is unnecessary, and would be wrong if the transfer is
                // abandoned and this member continues with its log (see `Record::Reset`).
                let held = held || self.is_provisionally_compacted(position);
                let lsn =
                    if held { self.disk.last_append } else { self.append(Record::Reset { position }, out) };
                self.incoming.as_mut().expect("a transfer is in progress").last = Some((lsn, chunk));
                self.install_if_durable(out);
            }
            Arrival::Expected => incoming.transfer.store(chunk, out),
            Arrival::Request(next) => self.answer_chunk(from, position.index, next, out),
            Arrival::Ignored => {}
        }
    }

    /// Whether the log on disk still continues from `position`, although recovery has compacted that entry.
    fn is_provisionally_compacted(&self, position: Position) -> bool {
        self.provisional.end == self.tail.base().index
            && self.provisional.contains(&position.index)
            && self.epochs.at(position.index).unwrap_or(0) == position.term
    }

    /// Passes the last chunk to the host once the records that precede it are durable.
    pub(super) fn install_if_durable(&mut self, out: &mut impl Sink<Self>) {
        let durable = self.disk.durable;
        let Some(incoming) = &mut self.incoming else { return };
        if let Some((_, chunk)) = incoming.last.take_if(|(lsn, _)| *lsn <= durable) {
            assert!(!self.checkpoint_pending, "one checkpoint is written at a time");
            incoming.transfer.store(chunk, out);
        }
    }

    fn answer_chunk(&self, to: NodeId, index: u64, chunk: u32, out: &mut impl Sink<Self>) {
        let outcome = SnapshotOutcome::Next { chunk };
        out.send(to, self.message(Body::SnapshotReply { index, outcome }));
    }

    fn on_chunk_taken(&mut self, chunk: u32, out: &mut impl Sink<Self>) {
        let Some(incoming) = &mut self.incoming else { return };
        let Some((index, next)) = incoming.transfer.stored(chunk) else { return };
        let early = incoming.transfer.take_early().filter(|_| incoming.epoch == self.hard.epoch);
        let log_end = incoming.log_end;
        if let Some(leader) = self.leader {
            self.answer_chunk(leader, index, next, out);
            if let Some(chunk) = early {
                self.on_snapshot_chunk(leader, log_end, chunk, out);
            }
        }
    }

    /// Abandons a partly received snapshot that the log now covers. The leader sends no more of it, and an
    /// open transfer would block this member's own checkpoints until its log is full.
    pub(super) fn drop_obsolete_transfer(&mut self) {
        let agreed = if self.diverged { 0 } else { self.agreed };
        self.incoming.take_if(|incoming| !incoming.is_complete() && incoming.transfer.is_obsolete(agreed));
    }

    fn on_installed(&mut self, meta: &Bytes, out: &mut impl Sink<Self>) {
        let incoming = self.incoming.take().expect("only a received snapshot is installed");
        incoming.transfer.finish(meta);
        let (meta, epochs) =
            CheckpointMeta::decode_with(meta).expect("the metadata was validated on arrival");
        let Position { index, .. } = meta.position;
        if index < self.delivered {
            self.counters.taken_back += self.delivered - index;
            self.fresh_ns = 0;
        }
        self.epochs = Epochs::decode(&epochs).expect("the table was validated on arrival");
        self.counters.truncated_entries += self.tail.last().index.saturating_sub(index);
        self.tail.reset(meta.position, meta.stamp_ms);
        self.delivered = index;
        self.commit = index;
        (self.diverged, self.has_checkpoint) = (false, true);
        self.counters.snapshots_installed += 1;
        self.shorten_log(out);
        // If the epoch changed meanwhile, nothing is known about the new leader's log.
        let same_epoch = incoming.epoch == self.hard.epoch;
        self.agreed = if same_epoch { index } else { 0 };
        if let Some(leader) = self.leader.filter(|_| same_epoch) {
            let outcome = SnapshotOutcome::Installed;
            out.send(leader, self.message(Body::SnapshotReply { index, outcome }));
        }
    }
}
