//! Packed items lie back to back in one buffer. Each consists of the key's length, the value's length, the key and the
//! value. Both lengths are in LEB128, so a length below 128 takes one byte.
//!
//! ```text
//! ("ab", "c"), ("d", "")   is packed as   02 01 'a' 'b' 'c' 01 00 'd'
//! ```

use core::ops::Range;

use super::{Item, is_same};

/// A length has at most 35 bits.
const MAX_LENGTH_BYTES: usize = 5;

/// Iterates over packed items; stops at the first malformed one.
#[derive(Clone)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Iterator for Reader<'a> {
    type Item = Item<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Item<'a>> {
        let (key_len, value_len, rest) = match self.0 {
            [key @ 0..0x80, value @ 0..0x80, rest @ ..] => (usize::from(*key), usize::from(*value), rest),
            [] => return None,
            long => read_lengths(long)?,
        };
        let (item, rest) = rest.split_at_checked(key_len.checked_add(value_len)?)?;
        self.0 = rest;
        Some(item.split_at(key_len))
    }
}

/// The key of the item that starts at `start`, which must be well-formed.
#[inline(always)]
pub(super) fn key_at(bytes: &[u8], start: usize) -> &[u8] {
    let (value_len, key_len) = (bytes[start + 1], bytes[start]);
    if (key_len | value_len) < 0x80 {
        return &bytes[start + 2..start + 2 + usize::from(key_len)];
    }
    let (key_len, _, rest) = read_lengths(&bytes[start..]).expect("an item starts here");
    &rest[..key_len]
}

/// The number of items, or `None` if the bytes are malformed.
pub(crate) fn count(bytes: &[u8]) -> Option<usize> {
    let mut reader = Reader(bytes);
    let count = reader.by_ref().count();
    reader.0.is_empty().then_some(count)
}

/// The bytes that the item with this key takes, and its value.
#[inline]
pub(crate) fn find<'a>(bytes: &'a [u8], key: &[u8]) -> Option<(Range<usize>, &'a [u8])> {
    // The item cannot start at `limit` or later. Slices of that one length let the loop check a single bound.
    let limit = bytes.len().checked_sub(key.len() + 1)?;
    let shifted = |offset: usize| &bytes[offset..][..limit];
    // Most items are ruled out by the key's last two bytes. Where a short key has no such byte, its length takes that place.
    let probe = |from_end: usize| {
        key.len().checked_sub(from_end).map_or((0, key.len() as u8), |index| (2 + index, key[index]))
    };
    let ((last_offset, last), (previous_offset, previous)) = (probe(1), probe(2));
    let (key_lens, value_lens) = (shifted(0), shifted(1));
    let (last_bytes, previous_bytes) = (shifted(last_offset), shifted(previous_offset));
    let mut start = 0;
    while start < limit {
        let (key_len, value_len) = (usize::from(key_lens[start]), usize::from(value_lens[start]));
        if (key_len | value_len) < 0x80 && (last_bytes[start] != last || previous_bytes[start] != previous) {
            start += 2 + key_len + value_len;
            continue;
        }
        let mut reader = Reader(&bytes[start..]);
        let (other, value) = reader.next()?;
        let end = bytes.len() - reader.0.len();
        if is_same(other, key) {
            return Some((start..end, value));
        }
        start = end;
    }
    None
}

/// The bytes that the first `items` items take.
pub(crate) fn offset(bytes: &[u8], items: usize) -> usize {
    let mut reader = Reader(bytes);
    reader.by_ref().take(items).for_each(drop);
    bytes.len() - reader.0.len()
}

#[inline]
pub(crate) fn size((key, value): Item<'_>) -> usize {
    if (key.len() | value.len()) < 0x80 {
        return 2 + key.len() + value.len();
    }
    let with_length = |len: usize| len + 1 + (len | 1).ilog2() as usize / 7;
    with_length(key.len()) + with_length(value.len())
}

/// It is always inlined, so that a key or value of a fixed size needs neither a test nor a call of `memcpy`.
#[inline(always)]
pub fn push(out: &mut Vec<u8>, (key, value): Item<'_>) {
    if (key.len() | value.len()) < 0x80 && 2 + key.len() + value.len() <= out.capacity() - out.len() {
        out.extend_from_slice(&[key.len() as u8, value.len() as u8]);
    } else {
        push_lengths(out, key.len(), value.len());
    }
    out.extend_from_slice(key);
    if !value.is_empty() {
        out.extend_from_slice(value);
    }
}

/// Also reserves the whole item, so that the buffer grows only once.
#[inline(never)]
fn push_lengths(out: &mut Vec<u8>, key_len: usize, value_len: usize) {
    let mut lengths = [0; 2 * MAX_LENGTH_BYTES];
    let used = lengths.len() - write_length(write_length(&mut lengths, key_len), value_len).len();
    out.reserve(used + key_len + value_len);
    out.extend_from_slice(&lengths[..used]);
}

/// Replaces a byte range with an item, or removes it.
#[inline]
pub(crate) fn splice(out: &mut Vec<u8>, range: Range<usize>, item: Option<Item<'_>>) {
    let (old_len, added) = (out.len(), item.map_or(0, size));
    if range.end == old_len {
        out.truncate(range.start);
        return item.into_iter().for_each(|item| push(out, item));
    }
    let new_len = old_len - range.len() + added;
    if new_len != old_len {
        out.resize(new_len.max(old_len), 0);
        out.copy_within(range.end..old_len, range.start + added);
        out.truncate(new_len);
    }
    if let Some(item) = item {
        write(&mut out[range.start..][..added], item);
    }
}

/// Fills `place`, which has the item's [`size`].
#[inline(always)]
pub(super) fn write(place: &mut [u8], (key, value): Item<'_>) {
    let rest = match place {
        [key_len, value_len, rest @ ..] if (key.len() | value.len()) < 0x80 => {
            (*key_len, *value_len) = (key.len() as u8, value.len() as u8);
            rest
        }
        long => write_length(write_length(long, key.len()), value.len()),
    };
    let (key_out, value_out) = rest.split_at_mut(key.len());
    key_out.copy_from_slice(key);
    if !value.is_empty() {
        value_out.copy_from_slice(value);
    }
}

/// The lengths of a key and its value, and the bytes after them.
#[inline(never)]
fn read_lengths(bytes: &[u8]) -> Option<(usize, usize, &[u8])> {
    let (key_len, rest) = read_length(bytes)?;
    let (value_len, rest) = read_length(rest)?;
    Some((key_len, value_len, rest))
}

#[inline]
fn read_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    match bytes {
        [short @ 0..0x80, rest @ ..] => return Some((usize::from(*short), rest)),
        [low, high @ 0..0x80, rest @ ..] => {
            return Some((usize::from(*high) << 7 | usize::from(low & 0x7f), rest));
        }
        _ => {}
    }
    let last = bytes.iter().take(MAX_LENGTH_BYTES).position(|byte| *byte < 0x80)?;
    let length = bytes[..=last].iter().rev().fold(0, |length, byte| length << 7 | usize::from(byte & 0x7f));
    Some((length, &bytes[last + 1..]))
}

#[inline]
fn write_length(out: &mut [u8], mut length: usize) -> &mut [u8] {
    let mut at = 0;
    while length >= 0x80 {
        out[at] = length as u8 | 0x80;
        length >>= 7;
        at += 1;
    }
    out[at] = length as u8;
    &mut out[at + 1..]
}
