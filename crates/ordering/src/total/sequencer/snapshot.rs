//! Checkpoints, and snapshot transfer to a member that needs compacted entries.
//!
//! ```text
//!  sequencer                                     member
//!  snapshot_out ─▶ host                            host ◀─ snapshot_in
//!  Read ◀───────── host                            host ─▶ Taken
//!     └── Snapshot{chunk k} ──────────────────────▶│   ──▶ WantChunk{k + 1}
//!                     last: Reset record, durable; host ─▶ Installed ──▶ Accept
//! ```
//!
//! A checkpoint covers only committed entries, so a snapshot never rolls the state back. Once it has the last
//! chunk, a member ignores new entries, which it would otherwise acknowledge and then discard.

use bytes::Bytes;
use keypact_protocol::{Lsn, NodeId, Sink, SnapshotChunk, SnapshotInput, SnapshotRead, Wire};

use super::record::Meta;
use super::sequencing::Peer;
use super::{Body, Record, Sequencer, SequencerRole};

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct Incoming {
    from: NodeId,
    /// The encoded metadata, which identifies the snapshot.
    bytes: Bytes,
    meta: Meta,
    /// The number of the chunk expected next.
    next: u32,
    /// Whether the host is still storing a chunk.
    taking: bool,
    /// The last chunk, held back until the [`Record::Reset`] at this LSN is durable.
    last: Option<(Lsn, SnapshotChunk)>,
    /// Whether the host has the last chunk, and may replace its state at any moment.
    installing: bool,
}

impl Incoming {
    pub(super) fn is_installing(&self) -> bool {
        self.installing
    }

    /// Whether all chunks have arrived, so that the snapshot replaces the log as soon as the disk allows.
    pub(super) fn is_complete(&self) -> bool {
        self.installing || self.last.is_some()
    }
}

impl Sequencer {
    /// Whether a checkpoint is due or requested, and none is being written or received.
    pub(super) fn wants_checkpoint(&self) -> bool {
        let grown = self.log.bytes() > self.config.checkpoint_after_bytes;
        (grown || self.compact_wanted) && !self.checkpoint_pending && self.incoming.is_none()
    }

    /// Asks the host for a wanted checkpoint once all delivered entries are durable. [`Sequencer::deliver`]
    /// ensures that this happens under load too.
    pub(super) fn flush_checkpoint(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        if !self.wants_checkpoint() || self.delivered > self.log.durable() {
            return;
        }
        if self.delivered == self.log.base().position {
            if core::mem::take(&mut self.compact_wanted) {
                self.shorten_log(out);
            }
            return;
        }
        // A new checkpoint restarts a snapshot transfer in progress, so postpone it while the log has
        // capacity.
        let has_capacity = self.log.bytes() < self.config.log_limit_bytes / 4 * 3;
        let patience_ns = self.config.resend_ns() * 4;
        if has_capacity
            && matches!(&self.state, SequencerRole::Sequencing(sequencing) if sequencing.sends_snapshot(now_ns, patience_ns))
        {
            return;
        }
        let slot = self.log.slot(self.delivered).expect("delivered entries after the base are in the log");
        let meta = Meta { at: slot.entry.at, stamp_ms: slot.entry.stamp_ms };
        assert!(meta.at.position > self.log.base().position, "a checkpoint advances the base");
        assert!(self.delivered <= self.log.durable(), "a checkpoint covers only durable entries");
        self.compact_wanted = false;
        self.checkpoint_pending = true;
        self.counters.checkpoints += 1;
        out.checkpoint(meta.to_bytes());
    }

    pub(super) fn on_snapshot_input(&mut self, input: SnapshotInput, out: &mut impl Sink<Self>) {
        match input {
            SnapshotInput::Checkpointed { meta } => self.on_checkpointed(meta, out),
            SnapshotInput::Read { to, chunk } => self.on_chunk_read(to, chunk, out),
            SnapshotInput::ReadFailed { to } => {
                self.was_read(to, None, out);
            }
            SnapshotInput::Taken { chunk } => self.on_chunk_taken(chunk, out),
            SnapshotInput::Installed { meta } => self.on_installed(&meta, out),
            // No reply: the sequencer retries after its timeout.
            SnapshotInput::InstallFailed => self.incoming = None,
        }
    }

    fn on_checkpointed(&mut self, meta: Bytes, out: &mut impl Sink<Self>) {
        let meta = Meta::decode(meta).expect("the host returns the metadata unchanged");
        assert!(self.checkpoint_pending, "a checkpoint was requested");
        assert!(self.log.at(meta.at.position) == Some(meta.at), "committed entries are never replaced");
        self.checkpoint_pending = false;
        self.log.compact(meta.at.position);
        assert!(self.log.base() == meta.at, "the log continues from the checkpoint");
        self.shorten_log(out);
    }

    /// Handles a chunk read for `to`, or a failed read (`None`). Returns whether it is the chunk that the
    /// member needs now; if it is another, reads the right one.
    fn was_read(&mut self, to: NodeId, chunk: Option<u32>, out: &mut impl Sink<Self>) -> bool {
        self.reading.retain(|other| *other != to);
        let SequencerRole::Sequencing(sequencing) = &mut self.state else { return false };
        let Some(Peer { snapshot: Some((wanted, _)), .. }) = sequencing.peer(to) else { return false };
        match chunk {
            Some(chunk) if chunk == *wanted => return true,
            Some(_) => {
                let chunk = *wanted;
                self.read(to, chunk, out);
            }
            // The checkpoint was replaced. A later heartbeat restarts the transfer.
            None => *wanted = 0,
        }
        false
    }

    fn read(&mut self, to: NodeId, chunk: u32, out: &mut impl Sink<Self>) {
        assert!(to != self.config.id, "a snapshot is read for a peer");
        if !self.reading.contains(&to) {
            self.reading.push(to);
            out.snapshot_out(SnapshotRead { to, chunk });
        }
    }

    fn on_chunk_read(&mut self, to: NodeId, chunk: SnapshotChunk, out: &mut impl Sink<Self>) {
        if self.was_read(to, Some(chunk.chunk), out) {
            self.counters.chunks_sent += 1;
            // Early: a readable checkpoint is durable, and covers only committed entries.
            out.send_early(to, self.message(Body::Snapshot { chunk }));
        }
    }

    pub(super) fn on_want_chunk(
        &mut self,
        from: NodeId,
        position: u64,
        chunk: u32,
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        let base = self.log.base().position;
        let SequencerRole::Sequencing(sequencing) = &mut self.state else { return };
        let Some(peer) = sequencing.peer(from) else { return };
        let Some((wanted, _)) = &mut peer.snapshot else { return };
        // An older checkpoint no longer exists, so restart with the current one.
        let chunk = if position == base { chunk } else { 0 };
        if *wanted != chunk {
            peer.snapshot = Some((chunk, now_ns.max(1)));
            self.read(from, chunk, out);
        }
    }

    pub(super) fn on_snapshot_chunk(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
        out: &mut impl Sink<Self>,
    ) {
        let Ok(meta) = Meta::decode(chunk.meta.clone()) else {
            self.counters.refused_contradictions += 1;
            return;
        };
        if self.is_installing() || self.checkpoint_pending || meta.at.epoch > self.hard.epoch {
            // No reply: the sequencer resends the chunk. With two checkpoints being written at once, it would
            // be unclear which is the latest.
            return;
        }
        if meta.at.position <= self.committed || self.log.at(meta.at.position) == Some(meta.at) {
            // The log already covers the snapshot, so the sequencer can continue from there.
            self.incoming = None;
            self.agreed = self.agreed.max(meta.at.position.min(self.log.last().position));
            self.commit_to(meta.at.position, out);
            return out.send(from, self.message(Body::Accept { held: self.agreed }));
        }
        if self.incoming.as_ref().is_none_or(|incoming| incoming.bytes != chunk.meta) {
            if chunk.chunk != 0 {
                return out
                    .send(from, self.message(Body::WantChunk { position: meta.at.position, chunk: 0 }));
            }
            let bytes = chunk.meta.clone();
            self.incoming =
                Some(Incoming { from, bytes, meta, next: 0, taking: false, last: None, installing: false });
        }
        let incoming = self.incoming.as_mut().expect("a transfer is in progress");
        incoming.from = from;
        assert!(!incoming.installing, "no chunk follows the last");
        if incoming.taking || incoming.last.is_some() {
            return;
        }
        if chunk.chunk != incoming.next {
            let body = Body::WantChunk { position: meta.at.position, chunk: incoming.next };
            return out.send(from, self.message(body));
        }
        if chunk.last {
            let lsn = self.append(Record::Reset { at: meta.at }, out);
            self.incoming.as_mut().expect("a transfer is in progress").last = Some((lsn, chunk));
        } else {
            incoming.taking = true;
            out.snapshot_in(chunk);
        }
    }

    /// Passes the last chunk to the host once the reset record is durable.
    pub(super) fn install_if_durable(&mut self, out: &mut impl Sink<Self>) {
        let durable = self.disk.durable;
        let Some(incoming) = &mut self.incoming else { return };
        if !incoming.installing && incoming.meta.at.position <= self.committed {
            // The log has caught up with the snapshot in the meantime.
            self.incoming = None;
            return;
        }
        if let Some((_, chunk)) = incoming.last.take_if(|(lsn, _)| *lsn <= durable) {
            assert!(!self.checkpoint_pending, "one checkpoint is written at a time");
            incoming.installing = true;
            out.snapshot_in(chunk);
        }
    }

    fn on_chunk_taken(&mut self, chunk: u32, out: &mut impl Sink<Self>) {
        let Some(incoming) = &mut self.incoming else { return };
        if incoming.taking && chunk == incoming.next {
            assert!(incoming.last.is_none() && !incoming.installing, "no chunk follows the last");
            incoming.taking = false;
            incoming.next += 1;
            let body = Body::WantChunk { position: incoming.meta.at.position, chunk: incoming.next };
            let to = incoming.from;
            out.send(to, self.message(body));
        }
    }

    fn on_installed(&mut self, bytes: &Bytes, out: &mut impl Sink<Self>) {
        let incoming = self.incoming.take().expect("only a received snapshot is installed");
        assert!(incoming.installing && incoming.bytes == *bytes, "only a complete snapshot is installed");
        let at = incoming.meta.at;
        assert!(at.position > self.delivered, "a snapshot never rolls the state back");
        assert!(at.position > self.agreed, "acknowledged entries are never discarded");
        self.counters.truncated += self.log.last().position.saturating_sub(at.position);
        self.log.reset(at, incoming.meta.stamp_ms);
        self.delivered = at.position;
        self.committed = at.position;
        assert!(self.log.last() == at, "the log ends at the snapshot");
        self.counters.snapshots_installed += 1;
        self.shorten_log(out);
        // The snapshot is committed, so it matches every later sequencer's log.
        self.agreed = at.position;
        if self.hard.sequencer == Some(incoming.from) {
            out.send(incoming.from, self.message(Body::Accept { held: self.agreed }));
        }
    }
}
