//! Turns a [linked checkpoint](super::linked) into the snapshot that a peer gets, by reading the values that it refers to.
//!
//! Other records are copied as they are. Stubs are set aside until there are many, and their values are then read in the order of their
//! positions. A long string is read in pieces, but any other value that has left memory whole is read whole.
//!
//! Invariant: one checkpoint and one size of chunks always give the same chunks, so a transfer can repeat any of them.

use core::cmp::Reverse;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use xxhash_rust::xxh3::Xxh3;

use super::chunks::Chunker;
use super::linked::{ITEM_RUNS, STUB};
use super::records::{HEADER_BYTES, INDEX, ITEMS, Record, STRING, emit_record};
use super::{CHUNK_HEADER_BYTES, END, END_BYTES, MAGIC_2, MAX_CHUNK_BYTES, META_BYTES};
use crate::containers::tree::runs::links::{Piece, split_list};
use crate::disk::ReadFailed;
use crate::disk::linked::LinkedFiles;
use crate::store::slot::Slot;
use crate::store::spill::{Load, StringReader};
use crate::values::Kind;

/// The values are read once this many stubs wait, or their keys have this size.
const STUBS_MAX: usize = 4_096;
const KEY_BYTES_MAX: usize = 1 << 20;
/// About this much is read at a time.
const READ_BYTES: usize = MAX_CHUNK_BYTES;

/// Why a checkpoint cannot be expanded.
#[derive(Debug)]
pub enum ExpandError<E> {
    /// A chunk of the checkpoint cannot be read.
    Checkpoint(E),
    /// The checkpoint's chunks are no snapshot.
    Malformed,
    /// The value of this key cannot be read from its spill file.
    Unreadable(Bytes),
}

/// The replica learns of the damage from its note, which needs the key too.
fn unreadable<E>(failure: ReadFailed, key: &Bytes) -> ExpandError<E> {
    failure.of_key(key);
    ExpandError::Unreadable(key.clone())
}

/// Gives a chunk of the checkpoint by its number, or `None` if there is no such chunk.
pub type ChunkSource<'a, E> = dyn FnMut(u32) -> Result<Option<Bytes>, E> + 'a;

/// The stream of the checkpoint.
#[derive(Clone, Default)]
struct Input {
    bytes: BytesMut,
    next_chunk: u32,
}

impl Input {
    /// Reads until it has `count` bytes.
    fn fill<E>(&mut self, count: usize, source: &mut ChunkSource<'_, E>) -> Result<(), ExpandError<E>> {
        while self.bytes.len() < count {
            let chunk = source(self.next_chunk).map_err(ExpandError::Checkpoint)?;
            let data = chunk.as_ref().and_then(|chunk| chunk.get(CHUNK_HEADER_BYTES..));
            self.bytes.extend_from_slice(data.ok_or(ExpandError::Malformed)?);
            self.next_chunk += 1;
        }
        Ok(())
    }
}

/// What is left of the record that is being expanded.
#[derive(Clone)]
enum Phase {
    BetweenRecords,
    /// So many bytes of the input are to be copied.
    Copying(usize),
    Runs {
        tag: u8,
        key: Bytes,
        rank: u64,
        pieces: Bytes,
    },
    /// The stubs are being read. The next one is last.
    Stubs,
    /// Among those, the values of one read, with the offset of the next record in the last.
    Values(Vec<Slot>, usize),
    /// Or a string that is read in pieces, with the hash of its record so far.
    LongString(Box<(Bytes, StringReader, Xxh3)>),
}

/// Produces the chunks in order. A clone continues from the same place.
#[derive(Clone)]
pub struct Expander {
    files: Arc<LinkedFiles>,
    chunk_bytes: usize,
    input: Input,
    output: Chunker,
    phase: Phase,
    stubs: Vec<Slot>,
    key_bytes: usize,
    /// The hashes of the records that it has made, less those of the links that they replace.
    hash_change: u64,
}

impl Expander {
    /// `files` are those of the checkpoint. No chunk is longer than `chunk_bytes`.
    #[must_use]
    pub fn new(files: Arc<LinkedFiles>, chunk_bytes: usize) -> Expander {
        Expander {
            files,
            chunk_bytes,
            input: Input::default(),
            output: Chunker::new(MAGIC_2),
            phase: Phase::Copying(META_BYTES),
            stubs: Vec::new(),
            key_bytes: 0,
            hash_change: 0,
        }
    }

    /// The number of the next chunk.
    pub fn next_number(&self) -> u32 {
        self.output.sequence()
    }

    /// Whether the last chunk is out.
    pub fn is_finished(&self) -> bool {
        self.output.is_finished()
    }

    /// Returns the next chunk, which must exist. It blocks.
    ///
    /// # Errors
    /// [`ExpandError`], after which the expander must not be used.
    pub fn next_chunk<E>(&mut self, source: &mut ChunkSource<'_, E>) -> Result<Bytes, ExpandError<E>> {
        while self.output.wants_more(self.chunk_bytes) {
            self.phase = match core::mem::replace(&mut self.phase, Phase::BetweenRecords) {
                Phase::BetweenRecords => self.begin_record(source)?,
                Phase::Copying(bytes) => self.copy(bytes, source)?,
                Phase::Runs { tag, key, rank, pieces } => self.read_runs(tag, key, rank, pieces)?,
                Phase::Stubs => self.read_stubs()?,
                Phase::Values(values, offset) => self.emit_value(values, offset),
                Phase::LongString(string) => self.read_piece(string)?,
            };
        }
        Ok(self.output.take_chunk(self.chunk_bytes))
    }

    fn begin_record<E>(&mut self, source: &mut ChunkSource<'_, E>) -> Result<Phase, ExpandError<E>> {
        self.input.fill(1, source)?;
        let head = Record { tag: self.input.bytes[0], key: &[], value: &[], number: 0 };
        // A loader expects the records of one entry to follow each other.
        let is_between_entries = !head.is_continuation() && !head.has_runs();
        let has_many = self.stubs.len() >= STUBS_MAX || self.key_bytes >= KEY_BYTES_MAX;
        if (has_many && is_between_entries) || (head.tag == END && !self.stubs.is_empty()) {
            self.stubs.sort_by_cached_key(|stub| Reverse(stub.position()));
            self.key_bytes = 0;
            return Ok(Phase::Stubs);
        }
        if head.tag == END {
            self.input.fill(END_BYTES, source)?;
            let stored_sum = (&self.input.bytes[1..]).get_u64_le();
            self.output.end(stored_sum.wrapping_add(self.hash_change));
            return Ok(Phase::BetweenRecords);
        }
        self.input.fill(HEADER_BYTES, source)?;
        let length = Record::needed_bytes(&self.input.bytes);
        if !head.is_link() {
            return Ok(Phase::Copying(length));
        }
        self.input.fill(length, source)?;
        let bytes = self.input.bytes.split_to(length).freeze();
        self.take_link(&bytes).ok_or(ExpandError::Malformed)
    }

    fn take_link(&mut self, bytes: &Bytes) -> Option<Phase> {
        let record = Record::parse(bytes)?;
        self.hash_change = self.hash_change.wrapping_sub(record.hash());
        if record.tag == STUB {
            let stub = record.to_cold_slot()?;
            self.files.get(stub.position()?.file)?;
            self.key_bytes += record.key.len();
            self.stubs.push(stub);
            return Some(Phase::BetweenRecords);
        }
        let (_, pieces) = split_list(record.value)?;
        Some(Phase::Runs {
            tag: if record.tag == ITEM_RUNS { ITEMS } else { INDEX },
            key: bytes.slice_ref(record.key),
            rank: record.number,
            pieces: bytes.slice_ref(pieces),
        })
    }

    fn copy<E>(&mut self, bytes: usize, source: &mut ChunkSource<'_, E>) -> Result<Phase, ExpandError<E>> {
        self.input.fill(1, source)?;
        let length = bytes.min(self.input.bytes.len());
        self.output.open.extend_from_slice(&self.input.bytes[..length]);
        self.input.bytes.advance(length);
        Ok(if length < bytes { Phase::Copying(bytes - length) } else { Phase::BetweenRecords })
    }

    fn emit(&mut self, record: Record<'_>) {
        self.hash_change = self.hash_change.wrapping_add(record.hash());
        record.encode(&mut self.output.open);
    }

    /// Emits one record. It has one piece, or as many as make it longer than the key that it repeats.
    fn read_runs<E>(
        &mut self,
        tag: u8,
        key: Bytes,
        rank: u64,
        pieces: Bytes,
    ) -> Result<Phase, ExpandError<E>> {
        if pieces.is_empty() {
            return Ok(Phase::BetweenRecords);
        }
        let mut rest = &pieces[..];
        let mut items = Vec::new();
        let mut count = 0;
        while !rest.is_empty() && items.len() <= key.len() {
            count += match Piece::take(&mut rest).ok_or(ExpandError::Malformed)? {
                Piece::Run(link) => {
                    let file = self.files.get(link.file).ok_or(ExpandError::Malformed)?;
                    link.read_items(file, &mut items).map_err(|failure| unreadable(failure, &key))?;
                    link.items
                }
                Piece::Items(packed, count) => {
                    items.extend_from_slice(packed);
                    count
                }
            };
        }
        self.emit(Record { tag, key: &key, value: &items, number: rank });
        Ok(Phase::Runs { tag, key, rank: rank + count as u64, pieces: pieces.slice_ref(rest) })
    }

    fn read_stubs<E>(&mut self) -> Result<Phase, ExpandError<E>> {
        let is_long = |stub: &Slot| stub.kind() == Kind::String && stub.value_bytes() > READ_BYTES as u64;
        if let Some(stub) = self.stubs.pop_if(|stub| is_long(stub)) {
            return Ok(self.begin_long_string(&stub));
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < READ_BYTES as u64
            && let Some(stub) = self.stubs.pop_if(|stub| !is_long(stub))
        {
            bytes += stub.value_bytes();
            batch.push(stub);
        }
        if batch.is_empty() {
            return Ok(Phase::BetweenRecords);
        }
        let mut values = self.read_values(batch)?;
        values.reverse();
        Ok(Phase::Values(values, 0))
    }

    fn emit_value(&mut self, mut values: Vec<Slot>, offset: usize) -> Phase {
        let Some(value) = values.last() else { return Phase::Stubs };
        let next = emit_record(value, offset, &mut |record| self.emit(record));
        if next.is_none() {
            values.pop();
        }
        Phase::Values(values, next.unwrap_or(0))
    }

    fn read_values<E>(&self, stubs: Vec<Slot>) -> Result<Vec<Slot>, ExpandError<E>> {
        let read = |stubs: &[Slot]| Load::new(stubs.iter().cloned(), |id| self.files.get(id)).read();
        if let Ok(loaded) = read(&stubs) {
            return Ok(loaded.values.into_iter().map(|(_, value)| value).collect());
        }
        // The values are read one by one, to find the key at fault.
        let read_one = |stub: &Slot| match read(core::slice::from_ref(stub)) {
            Ok(mut loaded) => Ok(loaded.values.remove(0).1),
            Err(_) => Err(ExpandError::Unreadable(Bytes::copy_from_slice(stub.key()))),
        };
        let mut values =
            stubs.iter().map(|stub| Ok((stub.position(), read_one(stub)?))).collect::<Result<Vec<_>, _>>()?;
        values.sort_by_key(|(at, _)| *at);
        Ok(values.into_iter().map(|(_, value)| value).collect())
    }

    fn begin_long_string(&mut self, stub: &Slot) -> Phase {
        let at = stub.position().expect("the value is on disk");
        let file = self.files.get(at.file).expect("the file was checked with the link");
        let reader = StringReader::new(at, Arc::clone(file));
        let record =
            Record { tag: STRING, key: stub.key(), value: &[], number: stub.deadline().unwrap_or(0) };
        record.encode_head(reader.left_bytes(), &mut self.output.open);
        let hash = Xxh3::with_seed(record.hash_seed());
        Phase::LongString(Box::new((Bytes::copy_from_slice(stub.key()), reader, hash)))
    }

    /// The last piece is checked before it is passed on, so no peer completes a damaged string.
    fn read_piece<E>(
        &mut self,
        mut string: Box<(Bytes, StringReader, Xxh3)>,
    ) -> Result<Phase, ExpandError<E>> {
        let (key, reader, hash) = &mut *string;
        let piece = reader.read(READ_BYTES).map_err(|failure| unreadable(failure, key))?;
        hash.update(&piece);
        self.output.push_shared(piece);
        if reader.left_bytes() > 0 {
            return Ok(Phase::LongString(string));
        }
        self.hash_change = self.hash_change.wrapping_add(hash.digest());
        Ok(Phase::Stubs)
    }
}
