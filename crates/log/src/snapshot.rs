//! Checkpoint metadata, and the sender's state in a snapshot transfer.
//!
//! The receiver acknowledges either every chunk or only the last of each batch ([`Outgoing::goes_on`]).

use bytes::Bytes;
use keypact_protocol::SnapshotChunk;
use serde::{Deserialize, Serialize};

use crate::Position;

/// The version byte of metadata without a group configuration.
const META_VERSION: u8 = 1;
/// The version byte of metadata with a group configuration.
const META_VERSION_MEMBERS: u8 = 2;
/// The largest valid index or term. Decoding rejects anything larger.
const COUNT_MAX: u64 = 1 << 62;

/// The log position and time that a checkpoint represents.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CheckpointMeta {
    /// The position of the last entry that the checkpoint includes.
    pub position: Position,
    /// The timestamp of the checkpoint's last entry, in Unix milliseconds.
    pub stamp_ms: u64,
}

/// The encoded form of [`CheckpointMeta`].
#[derive(Serialize, Deserialize)]
struct MetaFields {
    version: u8,
    index: u64,
    term: u64,
    stamp_ms: u64,
}

/// The encoded form of [`CheckpointMeta`] with a group configuration.
#[derive(Serialize, Deserialize)]
struct MemberFields<'a> {
    fields: MetaFields,
    members: &'a [u8],
}

impl CheckpointMeta {
    /// Encodes the metadata without a group configuration.
    ///
    /// # Panics
    /// If the index or term exceeds 2^62.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let Position { index, term } = self.position;
        assert!(index.max(term) <= COUNT_MAX, "index and term are at most 2^62");
        let fields = MetaFields { version: META_VERSION, index, term, stamp_ms: self.stamp_ms };
        postcard::to_vec(&fields).expect("encoding into a Vec cannot fail").into()
    }

    /// Encodes the metadata with `members`, the group's configuration at that position in the protocol's own
    /// encoding.
    ///
    /// # Panics
    /// If the index or term exceeds 2^62.
    #[must_use]
    pub fn encode_with(self, members: &[u8]) -> Bytes {
        let Position { index, term } = self.position;
        assert!(index.max(term) <= COUNT_MAX, "index and term are at most 2^62");
        let fields = MetaFields { version: META_VERSION_MEMBERS, index, term, stamp_ms: self.stamp_ms };
        postcard::to_vec(&MemberFields { fields, members }).expect("a Vec can grow").into()
    }

    /// Decodes the output of [`CheckpointMeta::encode`] or [`CheckpointMeta::encode_with`], ignoring any
    /// configuration. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(meta: &[u8]) -> Option<CheckpointMeta> {
        CheckpointMeta::decode_with(meta).map(|(meta, _)| meta)
    }

    /// Like [`CheckpointMeta::decode`], but also returns the encoded configuration, which is empty if none
    /// was stored.
    #[must_use]
    pub fn decode_with(meta: &[u8]) -> Option<(CheckpointMeta, Bytes)> {
        let (fields, members): (MetaFields, &[u8]) = match meta.first() {
            Some(&META_VERSION) => (postcard::from_bytes(meta).ok()?, &[]),
            Some(&META_VERSION_MEMBERS) => {
                let MemberFields { fields, members } = postcard::from_bytes(meta).ok()?;
                (fields, members)
            }
            _ => return None,
        };
        if fields.index.max(fields.term) > COUNT_MAX {
            return None;
        }
        let position = Position { index: fields.index, term: fields.term };
        let meta = CheckpointMeta { position, stamp_ms: fields.stamp_ms };
        Some((meta, Bytes::copy_from_slice(members)))
    }
}

/// The result of [`Outgoing::read`]: whether the sender sends the chunk, discards it, restarts the transfer
/// or needs a newer checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChunkRead {
    /// Send the chunk to the peer.
    Send,
    /// The checkpoint was replaced during the transfer. Discard the chunk and read chunk 0.
    Restart,
    /// The checkpoint ends before the required index, so a newer one must be written. [`Outgoing::overdue`]
    /// later retries chunk 0.
    TooOld,
    /// The chunk is not the one being waited for. Discard it.
    Ignored,
}

/// The sender's state in a snapshot transfer to one peer. It tracks which chunk to read, send or retransmit.
///
/// ```text
///  reading ── read ──▶ awaiting reply ── wanted, goes_on ──▶ reading the next chunk ...
///     ▲                      │
///     └────── overdue ───────┘
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outgoing {
    /// The snapshot's metadata and last index, known once chunk 0 has been read.
    begun: Option<(Bytes, u64)>,
    /// The chunk that is being read or awaits a reply.
    chunk: u32,
    /// When the chunk was sent or its read failed; `None` while the host is reading it.
    waiting_since_ns: Option<u64>,
    window: Option<Window>,
}

/// The chunks in flight, for a receiver that acknowledges each and buffers those that arrive early.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Window {
    /// The first chunk that is unacknowledged, and the first that is unsent.
    start: u32,
    end: u32,
    has_last: bool,
    /// An acknowledgement has arrived since the last check for a timeout.
    has_moved: bool,
    /// The chunk that was sent again at the last timeout.
    resent: Option<u32>,
}

#[doc(hidden)]
impl Outgoing {
    /// [`Outgoing::wanted`] with up to `size` chunks in flight. Call [`Outgoing::slide`] after sending each.
    pub fn acknowledged(&mut self, index: u64, chunk: u32, size: u32) -> Option<u32> {
        if self.index() != Some(index) || chunk == 0 || (size <= 1 && self.window.is_none()) {
            return self.wanted(index, chunk);
        }
        match self.window.as_mut().filter(|window| (window.start..=window.end).contains(&chunk)) {
            Some(window) => window.has_moved |= core::mem::replace(&mut window.start, chunk) < chunk,
            None => {
                self.window =
                    Some(Window { start: chunk, end: chunk, has_last: false, has_moved: true, resent: None })
            }
        }
        self.slide(size)
    }

    /// The next chunk to read, if none is being read and the window has room.
    pub fn slide(&mut self, size: u32) -> Option<u32> {
        let window = self.window.filter(|window| !window.has_last && window.end - window.start < size)?;
        assert!(self.has_begun(), "a restarted transfer has no window");
        self.waiting_since_ns.take()?;
        self.chunk = window.end;
        self.assert_invariants();
        Some(self.chunk)
    }
}

impl Default for Outgoing {
    fn default() -> Self {
        Outgoing::new()
    }
}

impl Outgoing {
    /// Starts a transfer. The caller must ask the host to read chunk 0.
    #[must_use]
    pub fn new() -> Outgoing {
        Outgoing { begun: None, chunk: 0, waiting_since_ns: None, window: None }
    }

    /// Whether chunk 0 has been sent since the transfer last started or restarted.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// The last log index in the snapshot being sent; `None` until chunk 0 has been sent.
    #[must_use]
    pub fn index(&self) -> Option<u64> {
        self.begun.as_ref().map(|(_, index)| *index)
    }

    /// Handles a chunk that the host has read, and returns what to do with it. The transfer restarts from
    /// chunk 0 if the checkpoint was replaced, and a checkpoint that ends before `needed_index` is not sent.
    ///
    /// # Panics
    /// If the expected chunk's metadata is not an encoded [`CheckpointMeta`].
    pub fn read(&mut self, chunk: &SnapshotChunk, needed_index: u64, now_ns: u64) -> ChunkRead {
        if self.waiting_since_ns.is_some() || chunk.chunk != self.chunk {
            return ChunkRead::Ignored;
        }
        if self.begun.as_ref().is_some_and(|(meta, _)| *meta != chunk.meta) {
            *self = Outgoing::new();
            return ChunkRead::Restart;
        }
        let meta = CheckpointMeta::decode(&chunk.meta).expect("the host returns valid metadata");
        if meta.position.index < needed_index {
            self.failed(now_ns);
            return ChunkRead::TooOld;
        }
        self.begun = Some((chunk.meta.clone(), meta.position.index));
        if let Some(window) = self.window.as_mut().filter(|window| window.end == chunk.chunk) {
            (window.end, window.has_last) = (chunk.chunk + 1, chunk.last);
        }
        self.waiting_since_ns = Some(now_ns);
        self.assert_invariants();
        ChunkRead::Send
    }

    /// Advances to the next chunk without waiting for a reply, and returns its number for the caller to read.
    /// Call it after sending a chunk that the peer does not acknowledge.
    ///
    /// # Panics
    /// If no chunk has been sent, or the host is still reading one.
    pub fn goes_on(&mut self) -> u32 {
        assert!(self.has_begun() && self.waiting_since_ns.is_some(), "a chunk was just sent");
        self.chunk += 1;
        self.waiting_since_ns = None;
        self.assert_invariants();
        self.chunk
    }

    /// Records that the host could not read the chunk. The transfer restarts at chunk 0 once it is
    /// [overdue](Outgoing::overdue).
    pub fn failed(&mut self, now_ns: u64) {
        *self = Outgoing { waiting_since_ns: Some(now_ns), ..Outgoing::new() };
    }

    /// Handles the peer's request for `chunk` of the snapshot that ends at `index`. Returns the chunk to
    /// read, or `None` if the request is for another snapshot, repeats the current chunk (other than 0), or
    /// arrives during a read.
    ///
    /// The peer may ask for an earlier chunk than the last one sent, for example if it restarted and then
    /// received duplicates of the first chunks. A delayed reply looks the same, and only causes a
    /// retransmission.
    pub fn wanted(&mut self, index: u64, chunk: u32) -> Option<u32> {
        if self.index() != Some(index) || self.waiting_since_ns.is_none() || chunk == self.chunk && chunk > 0
        {
            return None;
        }
        if chunk == 0 {
            *self = Outgoing::new();
        }
        self.chunk = chunk;
        self.waiting_since_ns = None;
        self.assert_invariants();
        Some(chunk)
    }

    /// Returns the chunk to read again if more than `resend_ns` have passed since it was sent or its read
    /// failed. The caller must then request that read.
    pub fn overdue(&mut self, now_ns: u64, resend_ns: u64) -> Option<u32> {
        let since_ns = self.waiting_since_ns?;
        if self.window.as_mut().is_some_and(|window| core::mem::take(&mut window.has_moved)) {
            self.waiting_since_ns = Some(now_ns);
            return None;
        }
        if now_ns.saturating_sub(since_ns) <= resend_ns {
            return None;
        }
        if let Some(window) = &mut self.window {
            // The link may merely be slow, so all are sent again only once two chunks in a row have timed out.
            if window.resent.replace(window.start) == Some(window.start - 1) {
                (window.end, window.has_last) = (window.start, false);
            }
            self.chunk = window.start;
        }
        self.waiting_since_ns = None;
        self.assert_invariants();
        Some(self.chunk)
    }

    fn assert_invariants(&self) {
        assert!(self.chunk == 0 || self.begun.is_some(), "a transfer starts with chunk 0");
        assert!(
            self.window.is_none_or(|it| (1..=it.end).contains(&it.start)),
            "a window opens after chunk 0"
        );
        if let Some((meta, index)) = &self.begun {
            assert!(!meta.is_empty(), "a started transfer has metadata");
            assert!(*index <= COUNT_MAX, "the snapshot's index is valid");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta(index: u64) -> Bytes {
        CheckpointMeta { position: Position { index, term: 2 }, stamp_ms: 7 }.encode()
    }

    fn chunk(index: u64, chunk: u32) -> SnapshotChunk {
        SnapshotChunk { meta: meta(index), chunk, bytes: Bytes::new(), last: false }
    }

    #[test]
    fn a_lost_window_is_sent_again_after_two_timeouts() {
        let mut outgoing = Outgoing::new();
        let send_from = |outgoing: &mut Outgoing, mut next: Option<u32>| {
            let mut sent = alloc::vec::Vec::new();
            while let Some(number) = next {
                assert_eq!(outgoing.read(&chunk(9, number), 0, 0), ChunkRead::Send);
                sent.push(number);
                next = outgoing.slide(4);
            }
            sent
        };
        assert_eq!(send_from(&mut outgoing, Some(0)), [0]);
        for (wanted, sent, resent) in [(1, &[1, 2, 3, 4][..], &[1][..]), (2, &[5], &[2, 3, 4, 5])] {
            let next = outgoing.acknowledged(9, wanted, 4);
            assert_eq!(send_from(&mut outgoing, next), sent);
            assert_eq!(outgoing.overdue(20, 10), None, "an acknowledgement restarts the timeout");
            let next = outgoing.overdue(40, 10);
            assert_eq!(send_from(&mut outgoing, next), resent);
        }
    }

    #[test]
    fn metadata_round_trips_and_invalid_bytes_are_rejected() {
        let position = Position { index: 9, term: 2 };
        assert_eq!(CheckpointMeta::decode(&meta(9)), Some(CheckpointMeta { position, stamp_ms: 7 }));
        let huge = MetaFields { version: META_VERSION, index: COUNT_MAX + 1, term: 2, stamp_ms: 7 };
        assert_eq!(CheckpointMeta::decode(&postcard::to_vec(&huge).expect("a Vec can grow")), None);
        let with = CheckpointMeta { position, stamp_ms: 7 }.encode_with(b"who");
        let known = Some((CheckpointMeta { position, stamp_ms: 7 }, Bytes::from_static(b"who")));
        assert_eq!(CheckpointMeta::decode_with(&with), known);
        assert_eq!(CheckpointMeta::decode_with(&meta(9)).map(|(_, members)| members), Some(Bytes::new()));
        for bytes in
            [&b""[..], b"\x02\x09\x02\x07", b"\x03\x09\x02\x07", b"\x01\x09", &with[..with.len() - 1]]
        {
            assert_eq!(CheckpointMeta::decode(bytes), None);
        }
    }

    #[test]
    fn chunks_are_sent_in_order_and_retransmitted() {
        let mut outgoing = Outgoing::new();
        assert_eq!(outgoing.read(&chunk(9, 1), 0, 5), ChunkRead::Ignored);
        assert_eq!(outgoing.read(&chunk(9, 0), 0, 5), ChunkRead::Send);
        assert_eq!(outgoing.read(&chunk(9, 0), 0, 5), ChunkRead::Ignored);
        assert_eq!((outgoing.overdue(15, 10), outgoing.overdue(16, 10)), (None, Some(0)));
        assert_eq!(outgoing.read(&chunk(9, 0), 0, 16), ChunkRead::Send);
        assert_eq!((outgoing.wanted(8, 1), outgoing.wanted(9, 1)), (None, Some(1)));
        assert_eq!(outgoing.wanted(9, 2), None);
        assert_eq!(outgoing.read(&chunk(9, 1), 0, 17), ChunkRead::Send);
        assert_eq!(outgoing.wanted(9, 1), None);
    }

    #[test]
    fn a_batch_is_acknowledged_once_and_resumes_at_the_requested_chunk() {
        let mut outgoing = Outgoing::new();
        for at in 0..3 {
            assert_eq!(outgoing.read(&chunk(9, at), 0, 1), ChunkRead::Send);
            assert_eq!(outgoing.goes_on(), at + 1);
            assert_eq!(outgoing.wanted(9, at + 1), None, "that chunk is being read");
        }
        assert_eq!(outgoing.read(&chunk(9, 3), 0, 1), ChunkRead::Send);
        assert_eq!(outgoing.overdue(20, 10), Some(3));
        assert_eq!(outgoing.read(&chunk(9, 3), 0, 20), ChunkRead::Send);
        assert_eq!(outgoing.wanted(9, 2), Some(2), "chunk 2 was lost");
    }

    /// The sender is at chunk 3, while the restarted receiver has accepted delayed duplicates of chunks 0
    /// and 1. Guards against a livelock in which the receiver asks for chunk 2 and always gets chunk 3.
    #[test]
    fn the_transfer_rewinds_for_a_restarted_receiver() {
        let mut outgoing = Outgoing::new();
        for at in 0..3 {
            assert_eq!(outgoing.read(&chunk(9, at), 0, 1), ChunkRead::Send);
            assert_eq!(outgoing.wanted(9, at + 1), Some(at + 1));
        }
        assert_eq!(outgoing.read(&chunk(9, 3), 0, 2), ChunkRead::Send);
        assert_eq!(outgoing.wanted(9, 2), Some(2));
        assert_eq!(outgoing.read(&chunk(9, 2), 0, 3), ChunkRead::Send);
        assert_eq!(outgoing.wanted(9, 0), Some(0));
        assert!(!outgoing.has_begun());
    }

    #[test]
    fn a_checkpoint_that_was_replaced_or_is_too_old_is_not_sent() {
        let mut outgoing = Outgoing::new();
        assert_eq!(outgoing.read(&chunk(9, 0), 10, 1), ChunkRead::TooOld);
        assert_eq!((outgoing.has_begun(), outgoing.overdue(5, 10)), (false, None));
        assert_eq!(outgoing.overdue(12, 10), Some(0));
        assert_eq!(outgoing.read(&chunk(11, 0), 10, 13), ChunkRead::Send);
        assert_eq!(outgoing.wanted(11, 1), Some(1));
        assert_eq!(outgoing.read(&chunk(20, 1), 10, 14), ChunkRead::Restart);
        assert_eq!(outgoing.read(&chunk(20, 0), 10, 15), ChunkRead::Send);
    }
}
