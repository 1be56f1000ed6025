//! This module holds the data structures from which values and indexes are built.
//!
//! Every collection is a sequence of byte pairs: packed next to its key while small, and in a copy-on-write
//! [`tree::Tree`] once large. Snapshots, memory accounting and freeing therefore need no code per type.

pub(crate) mod packed;
pub(crate) mod text;
pub(crate) mod tree;

use core::cmp::Ordering;

use smallvec::SmallVec;

/// A key and a value inside a collection.
pub type Item<'a> = (&'a [u8], &'a [u8]);

/// A composite tree key or value, on the stack while short.
pub type Joined = SmallVec<[u8; JOINED_BYTES]>;
const JOINED_BYTES: usize = 96;

/// It is always inlined, so that parts of a fixed size need no call of `memcpy`.
#[inline(always)]
pub fn join(parts: &[&[u8]]) -> Joined {
    let (mut buffer, mut len) = ([0; JOINED_BYTES], 0);
    for part in parts {
        let Some(place) = buffer[len..].get_mut(..part.len()) else { return join_long(parts) };
        place.copy_from_slice(part);
        len += part.len();
    }
    Joined::from_buf_and_len(buffer, len)
}

#[inline(never)]
fn join_long(parts: &[&[u8]]) -> Joined {
    Joined::from_vec(parts.concat())
}

/// Compares in byte order. The first eight bytes, or the first byte of a short key, mostly decide, which saves a call of `memcmp`.
#[inline(always)]
pub(crate) fn compare(a: &[u8], b: &[u8]) -> Ordering {
    match (a.first_chunk(), b.first_chunk()) {
        (Some(x), Some(y)) if x != y => u64::from_be_bytes(*x).cmp(&u64::from_be_bytes(*y)),
        (Some(_), Some(_)) => a.cmp(b),
        _ => match (a.first(), b.first()) {
            (Some(x), Some(y)) if x != y => x.cmp(y),
            _ => a.cmp(b),
        },
    }
}

/// Tests for equality in a scan. Names of one length mostly differ in their last byte, which saves a call of `memcmp`.
#[inline]
pub(crate) fn is_same(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.last() == b.last() && a == b
}

/// The bytes from `offset` on. Like the readers below it tolerates short input, which a snapshot could supply.
#[inline]
pub(crate) fn tail(bytes: &[u8], offset: usize) -> &[u8] {
    bytes.get(offset..).unwrap_or_default()
}

/// The big-endian number at `offset`, or 0 if the bytes end earlier.
#[inline]
pub fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    tail(bytes, offset).first_chunk().map_or(0, |chunk| u64::from_be_bytes(*chunk))
}

pub(crate) fn u128_at(bytes: &[u8], offset: usize) -> u128 {
    tail(bytes, offset).first_chunk().map_or(0, |chunk| u128::from_be_bytes(*chunk))
}
