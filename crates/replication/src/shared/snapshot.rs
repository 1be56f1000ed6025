//! Snapshot transfer: the receiver requests each chunk once its host has stored the previous one. A distant
//! sender runs ahead of those requests. When a snapshot may be installed is left to each protocol.

use alloc::collections::BTreeMap;

use bytes::Bytes;
use keypact_log::{ChunkRead, Position};
use keypact_protocol::{NodeId, Protocol, Sink, SnapshotChunk, SnapshotRead};

/// The most chunks in flight to a distant member: 8 MiB.
pub(crate) const WINDOW_CHUNKS: u32 = 32;

/// The receiver's progress through one snapshot.
#[derive(Debug)]
pub(crate) struct Transfer {
    /// The snapshot's metadata, which identifies it.
    meta: Bytes,
    /// The last entry that the snapshot covers.
    position: Position,
    /// The number of the chunk expected next.
    next: u32,
    stage: Stage,
    /// Chunks that arrived before their turn, by number.
    early: BTreeMap<u32, SnapshotChunk>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Waiting for the sender's next chunk.
    Receiving,
    /// Waiting for the host to store a chunk.
    Storing,
    /// The host has the last chunk, and may replace its state at any moment.
    Installing,
}

/// What a receiver does with a chunk of the snapshot in progress.
pub(crate) enum Arrival {
    /// Accept it: it is the next chunk.
    Expected,
    /// Drop it, and request this chunk instead.
    Request(u32),
    /// Drop it without a reply.
    Ignored,
}

impl Transfer {
    /// Starts receiving the snapshot that has this metadata and ends at `position`.
    pub(crate) fn new(meta: Bytes, position: Position) -> Transfer {
        assert!(!meta.is_empty(), "a snapshot is identified by its metadata");
        Transfer { meta, position, next: 0, stage: Stage::Receiving, early: BTreeMap::new() }
    }

    /// Whether `chunk` belongs to this snapshot.
    pub(crate) fn includes(&self, chunk: &SnapshotChunk) -> bool {
        self.meta == chunk.meta
    }

    /// Whether the host has the last chunk, and may replace its state at any moment.
    pub(crate) fn is_installing(&self) -> bool {
        self.stage == Stage::Installing
    }

    /// Whether the transfer can be dropped: the host is not working on a chunk, and a log that matches the
    /// sender's up to `agreed` already covers the snapshot.
    pub(crate) fn is_obsolete(&self, agreed: u64) -> bool {
        self.stage == Stage::Receiving && self.position.index <= agreed
    }

    /// Decides what to do with a chunk of this snapshot.
    pub(crate) fn classify(&mut self, chunk: &SnapshotChunk) -> Arrival {
        assert!(self.includes(chunk), "the chunk belongs to this snapshot");
        if (1..WINDOW_CHUNKS).contains(&chunk.chunk.saturating_sub(self.next)) {
            self.early.insert(chunk.chunk, chunk.clone());
        }
        assert!(self.early.len() <= WINDOW_CHUNKS as usize, "at most one window is buffered");
        match self.stage {
            Stage::Receiving if chunk.chunk == self.next => Arrival::Expected,
            // A request for chunk 0 would only make the sender start over.
            Stage::Receiving if self.next > 0 => Arrival::Request(self.next),
            _ => Arrival::Ignored,
        }
    }

    /// Passes the expected chunk to the host.
    pub(crate) fn store<P: Protocol>(&mut self, chunk: SnapshotChunk, out: &mut impl Sink<P>) {
        assert!(self.stage == Stage::Receiving, "the host stores one chunk at a time");
        assert!(chunk.chunk == self.next, "chunks are stored in order");
        self.stage = if chunk.last { Stage::Installing } else { Stage::Storing };
        out.snapshot_in(chunk);
    }

    /// Notes that the host stored `chunk`. Returns the snapshot's last index and the chunk to request next,
    /// or `None` if that chunk was not being stored.
    pub(crate) fn stored(&mut self, chunk: u32) -> Option<(u64, u32)> {
        if self.stage != Stage::Storing || chunk != self.next {
            return None;
        }
        self.stage = Stage::Receiving;
        self.next += 1;
        Some((self.position.index, self.next))
    }

    /// The next chunk, if it arrived early. The protocol handles it as if it arrived now.
    pub(crate) fn take_early(&mut self) -> Option<SnapshotChunk> {
        self.early.remove(&self.next)
    }

    /// Ends the transfer, after the host reported that it installed the snapshot with this metadata.
    pub(crate) fn finish(self, meta: &Bytes) {
        assert!(self.is_installing(), "only a complete snapshot is installed");
        assert!(self.meta == *meta, "the host installed the snapshot that it was given");
    }
}

/// Acts on the sender's verdict about a chunk that it read for `to`, and returns whether to send the chunk.
/// Restarts from chunk 0 if the checkpoint changed, and sets `compact_wanted` if it is too old for the receiver.
pub(crate) fn should_send<P: Protocol>(
    read: ChunkRead,
    to: NodeId,
    compact_wanted: &mut bool,
    out: &mut impl Sink<P>,
) -> bool {
    match read {
        ChunkRead::Send => return true,
        ChunkRead::Restart => out.snapshot_out(SnapshotRead { to, chunk: 0 }),
        ChunkRead::TooOld => *compact_wanted = true,
        ChunkRead::Ignored => {}
    }
    false
}
