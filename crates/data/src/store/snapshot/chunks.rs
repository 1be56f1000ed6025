//! Cuts the stream of a snapshot into chunks.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::records::Record;
use super::{CHECKSUM_BYTES, CHUNK_HEADER_BYTES, END, MAX_CHUNK_BYTES};

/// Shorter chunks are not asked for.
const MIN_CHUNK_BYTES: usize = 64;

/// The part of a stream that is encoded, and not yet in a chunk.
#[derive(Clone)]
pub(super) struct Chunker {
    pub(super) magic: u32,
    pieces: VecDeque<Bytes>,
    pieces_bytes: usize,
    /// The end of the stream so far, which follows `pieces`.
    pub(super) open: BytesMut,
    sequence: u32,
    has_ended: bool,
}

impl Chunker {
    pub(super) fn new(magic: u32) -> Chunker {
        Chunker {
            magic,
            pieces: VecDeque::new(),
            pieces_bytes: 0,
            open: BytesMut::new(),
            sequence: 0,
            has_ended: false,
        }
    }

    /// The number of the next chunk.
    pub(super) fn sequence(&self) -> u32 {
        self.sequence
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.pieces_bytes + self.open.len()
    }

    /// Whether more must be added before a chunk of this size is taken.
    pub(super) fn wants_more(&self, max_bytes: usize) -> bool {
        !self.has_ended && self.len_bytes() < max_bytes.min(MAX_CHUNK_BYTES) - CHUNK_HEADER_BYTES
    }

    /// Whether the last chunk is out.
    pub(super) fn is_finished(&self) -> bool {
        self.has_ended && self.len_bytes() == 0
    }

    /// Adds bytes without copying them.
    pub(super) fn push_shared(&mut self, bytes: Bytes) {
        self.close_open();
        self.pieces_bytes += bytes.len();
        self.pieces.push_back(bytes);
    }

    /// Adds a record whose value is `value`, without copying that.
    pub(super) fn push_record(&mut self, record: Record<'_>, value: Bytes) {
        record.encode_without_value(&mut self.open);
        self.push_shared(value);
    }

    /// Copies the shared bytes, so that their buffers can be freed.
    pub(super) fn unshare(&mut self) {
        for piece in &mut self.pieces {
            *piece = Bytes::copy_from_slice(piece);
        }
    }

    pub(super) fn end(&mut self, hash_sum: u64) {
        self.open.put_u8(END);
        self.open.put_u64_le(hash_sum);
        self.has_ended = true;
    }

    pub(super) fn take_chunk(&mut self, max_bytes: usize) -> Bytes {
        assert!(max_bytes >= MIN_CHUNK_BYTES, "a chunk has room for its header and some data");
        assert!(!self.is_finished(), "no chunk follows the last");
        let length = self.len_bytes().min(max_bytes.min(MAX_CHUNK_BYTES) - CHUNK_HEADER_BYTES);
        let is_last = self.has_ended && length == self.len_bytes();
        let mut chunk = BytesMut::with_capacity(CHUNK_HEADER_BYTES + length);
        chunk.put_u64_le(0);
        chunk.put_u32_le(self.magic);
        chunk.put_u32_le(self.sequence);
        chunk.put_u8(u8::from(is_last));
        self.close_open();
        while chunk.len() < CHUNK_HEADER_BYTES + length {
            let missing = CHUNK_HEADER_BYTES + length - chunk.len();
            let piece = self.pieces.front_mut().expect("the length counts the pieces");
            let part = piece.split_to(piece.len().min(missing));
            self.pieces_bytes -= part.len();
            chunk.extend_from_slice(&part);
            if piece.is_empty() {
                self.pieces.pop_front();
            }
        }
        let checksum = xxh3_64(&chunk[CHECKSUM_BYTES..]);
        chunk[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
        self.sequence = self.sequence.checked_add(1).expect("no snapshot has 2^32 chunks");
        chunk.freeze()
    }

    fn close_open(&mut self) {
        if !self.open.is_empty() {
            let piece = self.open.split().freeze();
            self.pieces_bytes += piece.len();
            self.pieces.push_back(piece);
        }
    }
}
