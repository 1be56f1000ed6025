//! Point-in-time snapshots, encoded in bounded steps while writes continue.
//!
//! Version 1 has only string records. A partition writes it until it applies its first version 2 entry.
//!
//! ```text
//! chunk   0  checksum u64   XXH3-64 of all that follows
//!         8  magic    u32
//!        12  sequence u32   from 0
//!        16  last     u8    1 in the last chunk
//!        17  a piece of the stream
//! stream     applied index u64, applied stamp u64, hash key [u8; 16], max_value_bytes u32, entries u64
//!            sections (version 2), then the records of every entry
//!            0 u8, sum of the entry records' hashes u64
//! ```
//! All numbers are little-endian. Pieces are cut anywhere, so chunks are short however long values are.

pub(crate) mod records;
pub(crate) mod sections;

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::limits::Limits;
use crate::store::Store;
use crate::store::contents::Contents;
use crate::store::garbage::Garbage;
use crate::store::spill::read_ahead::is_large;
use records::{Record, Records, SECTION};
use sections::SharedSection;

/// No chunk is longer, in bytes.
pub const MAX_CHUNK_BYTES: usize = 256 * 1024;
/// Shorter chunks are not asked for.
const MIN_CHUNK_BYTES: usize = 64;
/// "KPS" and the version.
pub(crate) const MAGIC_1: u32 = u32::from_le_bytes(*b"KPS\x01");
pub(crate) const MAGIC_2: u32 = u32::from_le_bytes(*b"KPS\x02");
pub(crate) const CHUNK_HEADER_BYTES: usize = 17;
pub(crate) const CHECKSUM_BYTES: usize = 8;
pub(crate) const META_BYTES: usize = 44;
pub(crate) const END: u8 = 0;

/// What state a snapshot has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    /// The last entry in it.
    pub applied_index: u64,
    /// That entry's stamp, Unix milliseconds.
    pub applied_stamp_ms: u64,
    /// The partition's hash key.
    pub hash_key: [u8; 16],
    /// The partition's limits.
    pub limits: Limits,
}

pub(crate) struct Snapshot {
    pub(crate) records: Records,
    magic: u32,
    /// The number of entries when the snapshot began.
    entries: usize,
    /// The sections that have yet to be encoded. They precede the entries.
    sections: VecDeque<SharedSection>,
    /// Encoded, not yet in a chunk.
    pieces: VecDeque<Bytes>,
    pieces_bytes: usize,
    piece: BytesMut,
    /// The key and the size of a large value that is among the pieces, which share it with its entry.
    large_piece: Option<(Vec<u8>, u64)>,
    sequence: u32,
    ended: bool,
}

impl Snapshot {
    pub(crate) fn new(meta: SnapshotMeta, store: &Store) -> Snapshot {
        let entries = store.contents.len();
        let mut piece = BytesMut::with_capacity(META_BYTES);
        piece.put_u64_le(meta.applied_index);
        piece.put_u64_le(meta.applied_stamp_ms);
        piece.extend_from_slice(&meta.hash_key);
        piece.put_u32_le(meta.limits.max_value_bytes);
        piece.put_u64_le(entries as u64);
        assert!(piece.len() == META_BYTES, "the head has a fixed length");
        if let Some(changed_index) = store.changed_index {
            sections::encode(store, changed_index, &mut piece);
        }
        Snapshot {
            records: Records::default(),
            magic: if store.changed_index.is_some() { MAGIC_2 } else { MAGIC_1 },
            entries,
            sections: sections::shared(store),
            pieces_bytes: 0,
            pieces: VecDeque::new(),
            piece,
            large_piece: None,
            sequence: 0,
            ended: false,
        }
    }

    /// Whether the last chunk is out.
    pub(crate) fn is_finished(&self) -> bool {
        self.ended && self.unsent_bytes() == 0
    }

    /// How many of its entries are encoded, and how many there are.
    pub(crate) fn progress(&self) -> (u64, u64) {
        assert!(self.records.entries <= self.entries, "no more is encoded than there was at the beginning");
        (self.records.entries as u64, self.entries as u64)
    }

    /// Whether it can give no chunk until values arrive from disk. None are read while it still has chunks of a large value to give.
    pub(crate) fn awaits_disk(&self) -> bool {
        self.large_piece.is_none() && self.records.awaits_disk()
    }

    /// The size of the large values that stay in memory only until they are in chunks.
    pub(crate) fn pending_bytes(&self, store: &Store) -> u64 {
        let is_unshared =
            |key: &[u8]| store.find(key).is_none_or(|live| live.is_cold() || live.paged().is_some());
        let piece = self.large_piece.as_ref().filter(|(key, _)| is_unshared(key));
        self.records.pending_bytes(store) + piece.map_or(0, |(_, bytes)| *bytes)
    }

    pub(crate) fn next_chunk(&mut self, max_bytes: usize, live: &Contents, garbage: &mut Garbage) -> Bytes {
        assert!(max_bytes >= MIN_CHUNK_BYTES, "a chunk has room for its header and some data");
        assert!(!self.is_finished(), "a finished snapshot is dropped");
        let max_data_bytes = max_bytes.min(MAX_CHUNK_BYTES) - CHUNK_HEADER_BYTES;
        assert!(self.fill(max_bytes, true, live, garbage), "the values on disk were read ahead");
        let length = max_data_bytes.min(self.unsent_bytes());
        let last = self.ended && length == self.unsent_bytes();
        let mut chunk = BytesMut::with_capacity(CHUNK_HEADER_BYTES + length);
        chunk.put_u64_le(0);
        chunk.put_u32_le(self.magic);
        chunk.put_u32_le(self.sequence);
        chunk.put_u8(u8::from(last));
        self.close_piece();
        while chunk.len() < CHUNK_HEADER_BYTES + length {
            let missing = CHUNK_HEADER_BYTES + length - chunk.len();
            let piece = self.pieces.front_mut().expect("unsent_bytes counts the pieces");
            let part = piece.split_to(piece.len().min(missing));
            self.pieces_bytes -= part.len();
            chunk.extend_from_slice(&part);
            if piece.is_empty() {
                self.pieces.pop_front();
            }
        }
        let checksum = xxh3_64(&chunk[CHECKSUM_BYTES..]);
        chunk[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
        self.sequence = self.sequence.checked_add(1).expect("2^32 chunks are more than memory holds");
        chunk.freeze()
    }

    /// Encodes enough for a chunk. Returns false if it must wait for values from disk first, or for a job.
    pub(crate) fn fill(
        &mut self,
        max_bytes: usize,
        is_in_job: bool,
        live: &Contents,
        garbage: &mut Garbage,
    ) -> bool {
        while self.unsent_bytes() < max_bytes.min(MAX_CHUNK_BYTES) - CHUNK_HEADER_BYTES && !self.ended {
            if self.large_piece.is_some() {
                self.release_large_value();
            }
            if let Some(SharedSection { number, key, value }) = self.sections.front() {
                let Some(value) = (if is_in_job { value.read() } else { value.resident() }) else {
                    return false;
                };
                Record { tag: SECTION, key, value: &value, number: *number }
                    .encode_without_value(&mut self.piece);
                self.close_piece();
                self.pieces_bytes += value.len();
                self.pieces.push_back(value);
                self.sections.pop_front();
                continue;
            }
            if self.records.awaits_disk() || (!is_in_job && self.records.next_huge_key().is_some()) {
                return false;
            }
            self.encode_next(live, garbage);
        }
        true
    }

    /// Copies the short rest of a large value. That rest would keep all of it in memory while its chunk waits for the next value from disk.
    fn release_large_value(&mut self) {
        for piece in &mut self.pieces {
            *piece = Bytes::copy_from_slice(piece);
        }
        self.large_piece = None;
        self.records.walk.cold.set_paused(false);
    }

    fn unsent_bytes(&self) -> usize {
        self.pieces_bytes + self.piece.len()
    }

    fn encode_next(&mut self, live: &Contents, garbage: &mut Garbage) {
        if self.records.is_finished() {
            assert!(self.records.entries == self.entries, "as many entries as there were at the beginning");
            self.piece.put_u8(END);
            self.piece.put_u64_le(self.records.hash_sum);
            self.ended = true;
            return;
        }
        self.records.step(live, garbage, &mut |record, shared| {
            let Some(value) = shared else { return record.encode(&mut self.piece) };
            if is_large(value.len() as u64) {
                self.large_piece = Some((record.key.to_vec(), value.len() as u64));
            }
            record.encode_without_value(&mut self.piece);
            self.pieces_bytes += self.piece.len() + value.len();
            self.pieces.extend([self.piece.split().freeze(), value]);
        });
        if self.large_piece.is_some() {
            self.records.walk.cold.set_paused(true);
        }
    }

    fn close_piece(&mut self) {
        if !self.piece.is_empty() {
            let piece = self.piece.split().freeze();
            self.pieces_bytes += piece.len();
            self.pieces.push_back(piece);
        }
    }
}
