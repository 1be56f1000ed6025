//! An encoding for forwarded and stored replies. Unlike RESP3, it keeps every distinction of [`Value`] at any depth.
//!
//! A value is a tag byte and its content. Lengths and counts are little-endian `u32`.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::{Buf, BufMut, Bytes};

use crate::{Bulks, Value};

/// Deeper than any reply, and shallow enough for the stack.
const DEPTH_MAX: usize = 512;

/// An upper bound on the encoded length.
#[inline]
pub fn size(value: &Value) -> usize {
    9 + match value {
        Value::Simple(text) => text.len(),
        Value::Status(text) | Value::Bulk(text) | Value::BigNumber(text) | Value::Verbatim { text, .. } => {
            text.len()
        }
        Value::Error(error) => error.code.len() + error.message.len(),
        Value::Bulks(bulks) => bulks.text().len(),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => size_of_items(items),
        Value::Map(pairs) => size_of_pairs(pairs),
        Value::Integer(_) | Value::Double(_) | Value::Boolean(_) | Value::Null | Value::NullArray => 0,
    }
}

#[inline(never)]
fn size_of_items(items: &[Value]) -> usize {
    items.iter().map(size).sum()
}

#[inline(never)]
fn size_of_pairs(pairs: &[(Value, Value)]) -> usize {
    pairs.iter().map(|(key, value)| size(key) + size(value)).sum()
}

/// Appends the encoding to `out`.
///
/// # Panics
/// If a string has 4 GiB or more.
pub fn encode(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Simple("OK") => out.push(b'k'),
        Value::Simple(text) => put_text(b"+", text.as_bytes(), out),
        Value::Status(text) => put_text(b"+", text, out),
        Value::Bulk(text) => put_text(b"$", text, out),
        Value::BigNumber(text) => put_text(b"(", text, out),
        Value::Verbatim { format: [a, b, c], text } => put_text(&[b'=', *a, *b, *c], text, out),
        Value::Error(error) => {
            put_text(b"-", error.code.as_bytes(), out);
            put_text(b"", error.message.as_bytes(), out);
        }
        Value::Integer(number) => {
            out.push(b':');
            out.put_i64_le(*number);
        }
        Value::Double(number) => {
            out.push(b',');
            out.put_f64_le(*number);
        }
        Value::Boolean(truth) => out.push(if *truth { b't' } else { b'f' }),
        Value::Null => out.push(b'_'),
        Value::NullArray => out.push(b'n'),
        Value::Array(items) => put_items(b"*", items, out),
        Value::Set(items) => put_items(b"~", items, out),
        Value::Push(items) => put_items(b">", items, out),
        Value::Bulks(bulks) => {
            put_count(b"b", bulks.len(), out);
            put_text(b"", bulks.text(), out);
        }
        Value::Map(pairs) => {
            put_count(b"%", pairs.len(), out);
            for (key, value) in pairs {
                encode(key, out);
                encode(value, out);
            }
        }
    }
}

/// Appends the encoding of a [`Value::Bulk`] with this text.
#[doc(hidden)]
pub fn encode_bulk(text: &[u8], out: &mut Vec<u8>) {
    put_text(b"$", text, out);
}

#[inline(always)]
fn put_count(tag: &[u8], count: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(tag);
    out.put_u32_le(u32::try_from(count).expect("a string has less than 4 GiB"));
}

#[inline(always)]
fn put_text(tag: &[u8], text: &[u8], out: &mut Vec<u8>) {
    put_count(tag, text.len(), out);
    out.extend_from_slice(text);
}

fn put_items(tag: &[u8], items: &[Value], out: &mut Vec<u8>) {
    put_count(tag, items.len(), out);
    items.iter().for_each(|item| encode(item, out));
}

/// `None` unless `bytes` are exactly one value.
pub fn decode(mut bytes: Bytes) -> Option<Value> {
    // The two most common replies need no second reference to the buffer.
    match bytes[..] {
        [b'k'] => Some(Value::ok()),
        [b'$', a, b, c, d, ref text @ ..] if u32::from_le_bytes([a, b, c, d]) as usize == text.len() => {
            bytes.advance(5);
            Some(Value::Bulk(bytes))
        }
        _ => take(&mut bytes, DEPTH_MAX).filter(|_| bytes.is_empty()),
    }
}

fn take(bytes: &mut Bytes, depth: usize) -> Option<Value> {
    let depth = depth.checked_sub(1)?;
    let tag = bytes.try_get_u8().ok()?;
    if !b"*~>%".contains(&tag) {
        return take_scalar(tag, bytes);
    }
    let count = u64::from(bytes.try_get_u32_le().ok()?);
    let mut items = Vec::new();
    for _ in 0..if tag == b'%' { 2 * count } else { count } {
        items.push(take(bytes, depth)?);
    }
    Some(match tag {
        b'*' => Value::Array(items),
        b'~' => Value::Set(items),
        b'>' => Value::Push(items),
        _ => {
            let mut items = items.into_iter();
            Value::Map(core::iter::from_fn(|| items.next().zip(items.next())).collect())
        }
    })
}

fn take_scalar(tag: u8, bytes: &mut Bytes) -> Option<Value> {
    let take_string = |bytes: &mut Bytes| String::from_utf8(take_text(bytes)?.to_vec()).ok();
    Some(match tag {
        b'k' => Value::ok(),
        b'+' => Value::Status(take_text(bytes)?),
        b'$' => Value::Bulk(take_text(bytes)?),
        b'(' => Value::BigNumber(take_text(bytes)?),
        b'=' => {
            let mut format = [0; 3];
            bytes.try_copy_to_slice(&mut format).ok()?;
            Value::Verbatim { format, text: take_text(bytes)? }
        }
        b'-' => Value::error(take_string(bytes)?, take_string(bytes)?),
        b':' => Value::Integer(bytes.try_get_i64_le().ok()?),
        b',' => Value::Double(bytes.try_get_f64_le().ok()?),
        b't' | b'f' => Value::Boolean(tag == b't'),
        b'_' => Value::Null,
        b'n' => Value::NullArray,
        b'b' => {
            let (count, text) = (bytes.try_get_u32_le().ok()? as usize, take_text(bytes)?);
            // The shortest bulk string takes six bytes.
            let is_plausible = count <= text.len() / 6 && (count == 0) == text.is_empty();
            is_plausible.then(|| Value::Bulks(Bulks::of_text(count, &text)))?
        }
        _ => return None,
    })
}

fn take_text(bytes: &mut Bytes) -> Option<Bytes> {
    let length = bytes.try_get_u32_le().ok()? as usize;
    (length <= bytes.len()).then(|| bytes.split_to(length))
}
