//! Point-in-time snapshots, encoded in bounded steps while writes continue.
//!
//! Version 1 has only string records. A partition writes it until it applies its first version 2 entry. Version 3 is a
//! [linked checkpoint](linked).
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

mod chunks;
pub(crate) mod expand;
pub(crate) mod linked;
pub(crate) mod records;
pub(crate) mod scrub;
pub(crate) mod sections;

use std::collections::VecDeque;

use bytes::{BufMut, Bytes};

use crate::disk::{LinkedFiles, SpillArea};
use crate::limits::Limits;
use crate::store::Store;
use crate::store::contents::Contents;
use crate::store::garbage::Garbage;
use crate::store::spill::read_ahead::is_large;
use chunks::Chunker;
use linked::LinkWriter;
use records::{Record, Records, SECTION};
use sections::SharedSection;

/// No chunk is longer, in bytes.
pub const MAX_CHUNK_BYTES: usize = 256 * 1024;
/// "KPS" and the version.
pub(crate) const MAGIC_1: u32 = u32::from_le_bytes(*b"KPS\x01");
pub(crate) const MAGIC_2: u32 = u32::from_le_bytes(*b"KPS\x02");
pub(crate) const MAGIC_3: u32 = u32::from_le_bytes(*b"KPS\x03");
pub(crate) const CHUNK_HEADER_BYTES: usize = 17;
pub(crate) const CHECKSUM_BYTES: usize = 8;
pub(crate) const META_BYTES: usize = 44;
pub(crate) const END: u8 = 0;
/// That byte, and the sum of the hashes.
pub(crate) const END_BYTES: usize = 9;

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
    /// The number of entries when the snapshot began.
    entries: usize,
    /// The size of the data at that time, with that of the sections.
    total_bytes: u64,
    /// The part of it that was on disk.
    cold_bytes: i64,
    /// The size of the sections that are encoded.
    section_bytes: u64,
    /// The sections that have yet to be encoded. They precede the entries.
    sections: VecDeque<SharedSection>,
    output: Chunker,
    /// The key and the size of a large value that is in the output, which shares it with its entry.
    large_piece: Option<(Vec<u8>, u64)>,
}

impl Snapshot {
    pub(crate) fn new(meta: SnapshotMeta, store: &Store) -> Snapshot {
        let entries = store.contents.len();
        let mut output = Chunker::new(if store.changed_index.is_some() { MAGIC_2 } else { MAGIC_1 });
        let piece = &mut output.open;
        piece.put_u64_le(meta.applied_index);
        piece.put_u64_le(meta.applied_stamp_ms);
        piece.extend_from_slice(&meta.hash_key);
        piece.put_u32_le(meta.limits.max_value_bytes);
        piece.put_u64_le(entries as u64);
        assert!(piece.len() == META_BYTES, "the head has a fixed length");
        if let Some(changed_index) = store.changed_index {
            sections::encode(store, changed_index, piece);
        }
        let sections = sections::shared(store);
        let shared_bytes: u64 = sections.iter().map(|section| section.value.len_bytes()).sum();
        Snapshot {
            records: Records::default(),
            entries,
            total_bytes: shared_bytes + store.contents.entries_bytes(),
            cold_bytes: store.contents.residency.cold_bytes,
            section_bytes: 0,
            sections,
            output,
            large_piece: None,
        }
    }

    /// Makes it a linked checkpoint. Nothing must have been encoded yet.
    pub(crate) fn link(&mut self, area: SpillArea) {
        assert!(self.output.sequence() == 0 && self.records.entries == 0, "all chunks have one version");
        self.output.magic = MAGIC_3;
        self.total_bytes = self.total_bytes.saturating_sub_signed(self.cold_bytes);
        self.records.links = Some(LinkWriter::new(area));
    }

    /// The files that it refers to, if it is a linked checkpoint.
    pub(crate) fn into_linked_files(self) -> Option<LinkedFiles> {
        self.records.links.map(|links| links.files)
    }

    /// Whether the last chunk is out.
    pub(crate) fn is_finished(&self) -> bool {
        self.output.is_finished()
    }

    /// How many of its entries are encoded, and how many there are.
    pub(crate) fn progress(&self) -> (u64, u64) {
        assert!(self.records.entries <= self.entries, "no more is encoded than there was at the beginning");
        (self.records.entries as u64, self.entries as u64)
    }

    /// How much of the size of the data is in chunks, and that size. A large string is encoded at once, but leaves chunk by chunk.
    pub(crate) fn progress_bytes(&self) -> (u64, u64) {
        let encoded_bytes = self.section_bytes + self.records.encoded_bytes();
        let sent_bytes = encoded_bytes.saturating_sub(self.output.len_bytes() as u64);
        (sent_bytes.min(self.total_bytes), self.total_bytes)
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
        assert!(self.fill(max_bytes, true, live, garbage), "the values on disk were read ahead");
        self.output.take_chunk(max_bytes)
    }

    /// Encodes enough for a chunk. Returns false if it must wait for values from disk first, or for a job.
    pub(crate) fn fill(
        &mut self,
        max_bytes: usize,
        is_in_job: bool,
        live: &Contents,
        garbage: &mut Garbage,
    ) -> bool {
        while self.output.wants_more(max_bytes) {
            if self.large_piece.is_some() {
                self.release_large_value();
            }
            if let Some(SharedSection { number, key, value }) = self.sections.front() {
                let Some(value) = (if is_in_job { value.read() } else { value.resident() }) else {
                    return false;
                };
                self.output
                    .push_record(Record { tag: SECTION, key, value: &value, number: *number }, value.clone());
                self.section_bytes += value.len() as u64;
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
        self.output.unshare();
        self.large_piece = None;
        self.records.walk.cold.set_paused(false);
    }

    fn encode_next(&mut self, live: &Contents, garbage: &mut Garbage) {
        if self.records.is_finished() {
            assert!(self.records.entries == self.entries, "as many entries as there were at the beginning");
            return self.output.end(self.records.hash_sum);
        }
        self.records.step(live, garbage, &mut |record, shared| {
            let Some(value) = shared else { return record.encode(&mut self.output.open) };
            if is_large(value.len() as u64) {
                self.large_piece = Some((record.key.to_vec(), value.len() as u64));
            }
            self.output.push_record(record, value);
        });
        if self.large_piece.is_some() {
            self.records.walk.cold.set_paused(true);
        }
    }
}
