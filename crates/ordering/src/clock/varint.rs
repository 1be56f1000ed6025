//! Variable-length integers (unsigned LEB128): seven bits per byte, least significant first, with the top bit
//! set on all bytes but the last.
//!
//! The encoding is canonical. Trailing zero bytes are rejected, so equal values always have equal bytes.

use alloc::vec::Vec;

use bytes::{Buf, Bytes};
use keypact_protocol::DecodeError;

/// The maximum length of an encoded `u64`, in bytes.
pub const BYTES_MAX: usize = 10;

/// Appends the encoding of `value`, 1 to [`BYTES_MAX`] bytes, to `out`.
pub fn put(mut value: u64, out: &mut Vec<u8>) {
    let end = out.len() + len(value);
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
    assert!(out.len() == end, "the computed length is exact");
}

/// The number of bytes that [`put`] writes for `value`.
#[must_use]
pub const fn len(value: u64) -> usize {
    let bits = 64 - (value | 1).leading_zeros() as usize;
    let bytes = bits.div_ceil(7);
    assert!(bytes >= 1 && bytes <= BYTES_MAX, "a u64 takes 1 to 10 bytes");
    bytes
}

/// Decodes an integer from the front of `bytes` and advances past it.
///
/// # Errors
/// Fails if the input is truncated, the value exceeds `u64::MAX`, or the encoding is not the shortest.
/// `bytes` is then unchanged.
pub fn take(bytes: &mut Bytes) -> Result<u64, DecodeError> {
    let mut value = 0_u64;
    for (at, &byte) in bytes.iter().enumerate() {
        if at >= BYTES_MAX || (at == BYTES_MAX - 1 && byte > 1) {
            return Err(DecodeError::new("an integer below 2^64"));
        }
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            if byte == 0 && at > 0 {
                return Err(DecodeError::new("an integer in its shortest encoding"));
            }
            bytes.advance(at + 1);
            assert!(len(value) == at + 1, "the encoding is canonical");
            return Ok(value);
        }
    }
    Err(DecodeError::new("a complete integer"))
}

/// Decodes the length of a list whose items take at least `item_bytes_min` bytes each. A length that the
/// remaining input cannot hold is rejected, so the result is safe to allocate for.
///
/// # Errors
/// Fails like [`take`], or if the length is too large.
///
/// # Panics
/// If `item_bytes_min` is 0.
pub fn take_count(bytes: &mut Bytes, item_bytes_min: usize) -> Result<usize, DecodeError> {
    assert!(item_bytes_min > 0, "an item takes at least one byte");
    let count = take(bytes)?;
    match usize::try_from(count) {
        Ok(count) if count <= bytes.len() / item_bytes_min => Ok(count),
        _ => Err(DecodeError::new("a length that fits the remaining input")),
    }
}
