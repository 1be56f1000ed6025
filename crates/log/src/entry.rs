//! A log entry and its encoding.
//!
//! ```text
//! offset  0  length   u32   bytes after this field
//!         4  checksum u64   XXH3-64 of the bytes after this field
//!        12  term     u64   or epoch
//!        20  index    u64
//!        28  stamp    u64   Unix milliseconds
//!        36  seed     u64
//!        44  kind     u8
//!        45  command        length - 41 bytes
//! ```
//! All numbers are little-endian.

use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Draft, HEADROOM_BYTES};
use xxhash_rust::xxh3::xxh3_64;

const CHECKSUM_AT: usize = 4;
const TERM_AT: usize = 12;
const INDEX_AT: usize = 20;
const STAMP_AT: usize = 28;
const SEED_AT: usize = 36;
const KIND_AT: usize = 44;

/// The type of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Kind {
    /// A command for the host's state machine.
    Command = 0,
    /// An empty entry. A new leader appends one in order to commit the entries of earlier terms.
    Noop = 1,
    /// A group configuration, which takes effect from this entry on.
    Membership = 2,
}

impl Kind {
    fn from_byte(byte: u8) -> Result<Kind, DecodeError> {
        match byte {
            0 => Ok(Kind::Command),
            1 => Ok(Kind::Noop),
            2 => Ok(Kind::Membership),
            _ => Err(DecodeError::new("entry kind")),
        }
    }
}

/// The metadata that precedes an entry's command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryHeader {
    /// The term (Raft) or epoch (leader-follower, chain) in which the entry was created.
    pub term: u64,
    /// The entry's index in the group's log, starting at 1.
    pub index: u64,
    /// The entry's timestamp in Unix milliseconds. It never decreases along the log.
    pub stamp_ms: u64,
    /// A random seed, so that randomized commands give the same result on every replica.
    pub seed: u64,
    /// The type of the entry.
    pub kind: Kind,
}

/// An immutable log entry: its encoded bytes and decoded header. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    header: EntryHeader,
    bytes: Bytes,
}

impl Entry {
    /// Creates an entry by writing `header` and a checksum into the draft's reserved bytes. O(command
    /// length).
    #[must_use]
    pub fn seal(draft: Draft, header: EntryHeader) -> Entry {
        let bytes = draft.seal(|all| {
            let length = u32::try_from(all.len() - 4).expect("commands are bounded far below 4 GiB");
            all[..4].copy_from_slice(&length.to_le_bytes());
            all[TERM_AT..INDEX_AT].copy_from_slice(&header.term.to_le_bytes());
            all[INDEX_AT..STAMP_AT].copy_from_slice(&header.index.to_le_bytes());
            all[STAMP_AT..SEED_AT].copy_from_slice(&header.stamp_ms.to_le_bytes());
            all[SEED_AT..KIND_AT].copy_from_slice(&header.seed.to_le_bytes());
            all[KIND_AT] = header.kind as u8;
            let checksum = checksum_of(&all[TERM_AT..]);
            all[CHECKSUM_AT..TERM_AT].copy_from_slice(&checksum.to_le_bytes());
        });
        Entry { header, bytes }
    }

    /// Removes the first entry from `bytes` and verifies its checksum. O(entry length).
    ///
    /// # Errors
    /// [`DecodeError`] if the entry is truncated, corrupt or of an unknown kind. `bytes` is then unchanged.
    pub fn take(bytes: &mut Bytes) -> Result<Entry, DecodeError> {
        if bytes.len() < HEADROOM_BYTES {
            return Err(DecodeError::new("a complete entry header"));
        }
        let length = u32_at(bytes, 0) as usize;
        if length < HEADROOM_BYTES - 4 || bytes.len() - 4 < length {
            return Err(DecodeError::new("a complete entry"));
        }
        if checksum_of(&bytes[TERM_AT..4 + length]) != u64_at(bytes, CHECKSUM_AT) {
            return Err(DecodeError::new("an entry with a valid checksum"));
        }
        let header = EntryHeader {
            term: u64_at(bytes, TERM_AT),
            index: u64_at(bytes, INDEX_AT),
            stamp_ms: u64_at(bytes, STAMP_AT),
            seed: u64_at(bytes, SEED_AT),
            kind: Kind::from_byte(bytes[KIND_AT])?,
        };
        Ok(Entry { header, bytes: bytes.split_to(4 + length) })
    }

    /// Takes a copy of this entry's bytes off the front of `copies`, and releases the original.
    pub(crate) fn move_to(&mut self, copies: &mut Bytes) {
        let copy = copies.split_to(self.bytes.len());
        assert!(copy[..TERM_AT] == self.bytes[..TERM_AT], "the copies are in the order of their entries");
        self.bytes = copy;
    }

    /// The entry's decoded header: its term, index, timestamp, seed and kind.
    #[must_use]
    #[inline]
    pub fn header(&self) -> &EntryHeader {
        &self.header
    }

    /// The term or epoch in which the entry was created.
    #[must_use]
    #[inline]
    pub fn term(&self) -> u64 {
        self.header.term
    }

    /// The entry's index in the group's log.
    #[must_use]
    #[inline]
    pub fn index(&self) -> u64 {
        self.header.index
    }

    /// The encoded entry, header included, as it is sent and stored.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Splits the encoded entry into `(prefix, payload, checksum)`, where `checksum` is the unseeded XXH3-64
    /// of `payload`. A log or transport that uses the same hash can reuse it instead of hashing the payload
    /// again. O(1).
    #[must_use]
    #[inline]
    pub fn hashed(&self) -> (&[u8], &[u8], u64) {
        let (head, payload) = self.bytes.split_at(TERM_AT);
        (head, payload, u64_at(head, CHECKSUM_AT))
    }

    /// The command, sharing the entry's bytes.
    #[must_use]
    #[inline]
    pub fn command(&self) -> Bytes {
        self.bytes.slice(HEADROOM_BYTES..)
    }

    /// The encoded length in bytes, including the header.
    #[must_use]
    #[inline]
    pub fn len_bytes(&self) -> usize {
        self.bytes.len()
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.header.kind {
            Kind::Command => "",
            Kind::Noop => " noop",
            Kind::Membership => " membership",
        };
        write!(f, "{}@{}{}", self.header.index, self.header.term, what)?;
        if self.header.kind == Kind::Command {
            write!(f, " {:?}", self.bytes.slice(HEADROOM_BYTES..))?;
        }
        Ok(())
    }
}

/// The XXH3 hash of an entry's bytes.
#[inline(always)]
fn checksum_of(bytes: &[u8]) -> u64 {
    #[cfg(feature = "simd")]
    if bytes.len() > 512 {
        return checksum_of_long(bytes);
    }
    xxh3_64(bytes)
}

/// `xxhash_rust` uses only the vector instructions that every processor of the target has.
#[cfg(feature = "simd")]
#[inline(never)]
fn checksum_of_long(bytes: &[u8]) -> u64 {
    twox_hash::XxHash3_64::oneshot(bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

#[inline]
fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(all(test, feature = "simd"))]
mod tests {
    use super::*;

    #[test]
    fn both_implementations_give_the_same_checksum() {
        let bytes: alloc::vec::Vec<u8> = (0..70_000u32).map(|at| ((at * 7_919) >> 5) as u8).collect();
        for end in (1..4_200).chain([65_537, 70_000]) {
            assert_eq!(checksum_of(&bytes[1..end]), xxh3_64(&bytes[1..end]), "{end}");
        }
    }
}
