//! The parts of the message and record encodings that both protocols share.
//!
//! A message is a postcard header followed by a raw payload: encoded entries, or a snapshot's metadata and
//! one chunk. A record is a kind byte followed by its fields.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Entry, Position};
use keypact_protocol::{DecodeError, SnapshotChunk};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum size of one snapshot chunk's content, in bytes.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// The maximum size of a snapshot's metadata, in bytes.
pub const META_BYTES_MAX: usize = 1024;
/// The largest epoch, index or time that decoding accepts. No group reaches it, and the bound keeps later
/// additions from overflowing.
pub(crate) const COUNT_MAX: u64 = 1 << 62;
/// The kind byte of a record that holds a log entry.
pub(crate) const ENTRY: u8 = 0;

/// Appends a message header to `out`.
pub(crate) fn put_header(header: &impl Serialize, out: &mut Vec<u8>) {
    postcard::to_extend(header, out).expect("a vector can grow");
}

/// Splits a message into its header and its payload. `expected` names the header in the error.
pub(crate) fn take_header<H: DeserializeOwned>(
    bytes: &Bytes,
    expected: &'static str,
) -> Result<(H, Bytes), DecodeError> {
    let (header, rest) = postcard::take_from_bytes(bytes).map_err(|_| DecodeError::new(expected))?;
    Ok((header, bytes.slice(bytes.len() - rest.len()..)))
}

/// Rejects a message whose largest epoch, index or time exceeds [`COUNT_MAX`].
pub(crate) fn check_count(largest: u64) -> Result<(), DecodeError> {
    if largest > COUNT_MAX {
        return Err(DecodeError::new("an epoch, index or time below 2^62"));
    }
    Ok(())
}

/// Appends the encoded entries to `out`, without separators.
pub(crate) fn put_entries(entries: &[Entry], out: &mut Vec<u8>) {
    for entry in entries {
        out.extend_from_slice(entry.bytes());
    }
}

/// Decodes all of `rest` as entries. Checks what the protocols rely on: indexes are consecutive from `prev`,
/// and epochs neither decrease nor exceed `epoch`.
pub(crate) fn take_entries(prev: Position, epoch: u64, rest: &mut Bytes) -> Result<Vec<Entry>, DecodeError> {
    let mut entries = Vec::new();
    let mut before = prev;
    while !rest.is_empty() {
        let entry = Entry::take(rest)?;
        if entry.index() != before.index + 1 {
            return Err(DecodeError::new("entries without gaps"));
        }
        if entry.term() < before.term || entry.term() > epoch {
            return Err(DecodeError::new("entries with ordered epochs, none in the future"));
        }
        before = Position { index: entry.index(), term: entry.term() };
        entries.push(entry);
    }
    assert!(before.index == prev.index + entries.len() as u64, "decoded entries are consecutive");
    Ok(entries)
}

/// The length of the chunk's metadata, as a header stores it.
pub(crate) fn meta_len(chunk: &SnapshotChunk) -> u32 {
    u32::try_from(chunk.meta.len()).expect("snapshot metadata is far smaller than 4 GiB")
}

/// Appends the chunk's metadata and content to `out`.
pub(crate) fn put_chunk(chunk: &SnapshotChunk, out: &mut Vec<u8>) {
    assert!(chunk.meta.len() <= META_BYTES_MAX, "snapshot metadata is within its limit");
    assert!(chunk.bytes.len() <= CHUNK_BYTES_MAX, "the host keeps chunks within their limit");
    out.extend_from_slice(&chunk.meta);
    out.extend_from_slice(&chunk.bytes);
}

/// Decodes all of `rest` as `meta_len` bytes of metadata followed by the content of chunk number `chunk`.
pub(crate) fn take_chunk(
    meta_len: u32,
    chunk: u32,
    last: bool,
    rest: &mut Bytes,
) -> Result<SnapshotChunk, DecodeError> {
    let meta_len = meta_len as usize;
    if meta_len > META_BYTES_MAX || meta_len > rest.len() {
        return Err(DecodeError::new("snapshot metadata within its limit"));
    }
    let meta = rest.split_to(meta_len);
    if rest.len() > CHUNK_BYTES_MAX {
        return Err(DecodeError::new("a snapshot chunk of at most 256 KiB"));
    }
    let bytes = core::mem::take(rest);
    assert!(rest.is_empty() && meta.len() <= META_BYTES_MAX, "a chunk uses the whole payload");
    Ok(SnapshotChunk { meta, chunk, bytes, last })
}

/// Appends an [`ENTRY`] record, including its kind byte.
pub(crate) fn put_entry_record(entry: &Entry, out: &mut Vec<u8>) {
    out.push(ENTRY);
    out.extend_from_slice(entry.bytes());
}

/// Decodes what follows the kind byte of an [`ENTRY`] record.
pub(crate) fn take_entry_record(mut bytes: Bytes) -> Result<Entry, DecodeError> {
    let entry = Entry::take(&mut bytes)?;
    if !bytes.is_empty() {
        return Err(DecodeError::new("the end of an entry record"));
    }
    Ok(entry)
}

/// Reads the little-endian `u64` at offset `at`.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    assert!(at + 8 <= bytes.len(), "the caller checked the record's length");
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
