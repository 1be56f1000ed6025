//! Key orders for range partitioning.

use alloc::vec::Vec;
use core::cmp::Ordering;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::DecodeError;

use crate::codec;
use crate::slice::Position;

/// The sort order of keys in a range-partitioned keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyOrder {
    /// Lexicographic order of the key's bytes.
    Bytes,
    /// Numeric order of the signed 64-bit decimal integer after the key's last `:`, so `user:9` precedes
    /// `user:10`. Ties are broken by the whole key's bytes. Keys without such an integer sort first, by
    /// bytes.
    Integer,
}

impl KeyOrder {
    /// Returns the position of `key` in this order. Copies the key.
    #[must_use]
    pub fn position(self, key: &[u8]) -> RangeKey {
        RangeKey { number: self.number(key), bytes: key.to_vec() }
    }

    /// Returns the integer by which `key` sorts, or `None` if it has none or the order is
    /// [`KeyOrder::Bytes`].
    #[must_use]
    #[inline]
    pub fn number(self, key: &[u8]) -> Option<i64> {
        match self {
            KeyOrder::Bytes => None,
            KeyOrder::Integer => trailing_integer(key),
        }
    }

    /// Parses a user-supplied split point. `text` is a key or, under [`KeyOrder::Integer`], may be a bare
    /// integer, which sorts before all keys with that integer.
    #[must_use]
    pub fn split_point(self, text: &[u8]) -> RangeKey {
        match self {
            KeyOrder::Bytes => RangeKey { number: None, bytes: text.to_vec() },
            KeyOrder::Integer => match integer(text) {
                Some(number) => RangeKey { number: Some(number), bytes: Vec::new() },
                None => self.position(text),
            },
        }
    }
}

/// Parses the integer after the last `:`. Returns `None` if there is none or it overflows.
fn trailing_integer(key: &[u8]) -> Option<i64> {
    let colon = key.iter().rposition(|byte| *byte == b':')?;
    integer(&key[colon + 1..])
}

/// Parses `-?[0-9]+` as an `i64`. Leading zeros are allowed; `+` and whitespace are not.
fn integer(text: &[u8]) -> Option<i64> {
    let (digits, is_negative) = match text.split_first()? {
        (b'-', digits) => (digits, true),
        _ => (text, false),
    };
    if digits.is_empty() {
        return None;
    }
    let mut number: i64 = 0;
    for byte in digits {
        let digit = byte.checked_sub(b'0').filter(|digit| *digit <= 9)?;
        // Accumulate negatively, so that `i64::MIN` does not overflow.
        number = number.checked_mul(10)?.checked_sub(i64::from(digit))?;
    }
    if is_negative { Some(number) } else { number.checked_neg() }
}

/// The position of a key or split point in a [`KeyOrder`]. Compares by integer, then by bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RangeKey {
    /// The primary sort key. `None` precedes every integer.
    number: Option<i64>,
    /// The secondary sort key.
    bytes: Vec<u8>,
}

impl RangeKey {
    pub(super) fn smallest() -> RangeKey {
        RangeKey { number: None, bytes: Vec::new() }
    }

    /// Returns the integer by which this position sorts, if it has one.
    #[must_use]
    pub fn number(&self) -> Option<i64> {
        self.number
    }

    /// Returns the key's bytes. They are empty for a split point given as a bare integer.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns whether `self` is at most the position `(number, bytes)`, which a lookup thus need not
    /// allocate.
    #[inline]
    pub(super) fn is_at_or_before(&self, number: Option<i64>, bytes: &[u8]) -> bool {
        match self.number.cmp(&number) {
            Ordering::Less => true,
            Ordering::Greater => false,
            Ordering::Equal => self.bytes.as_slice() <= bytes,
        }
    }
}

impl Position for RangeKey {
    fn first() -> RangeKey {
        RangeKey::smallest()
    }

    /// Appends a zero byte, which gives the immediate successor. Never `None`: there is no greatest key.
    fn next(&self) -> Option<RangeKey> {
        let mut bytes = self.bytes.clone();
        bytes.push(0);
        Some(RangeKey { number: self.number, bytes })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.number.is_some()));
        if let Some(number) = self.number {
            out.extend_from_slice(&number.to_le_bytes());
        }
        // `codec::push_len` is unsuitable: a key may be longer than the list limit.
        let len = u32::try_from(self.bytes.len()).expect("a key is below 4 GiB");
        out.extend_from_slice(&len.to_le_bytes());
        out.extend_from_slice(&self.bytes);
    }

    fn decode(bytes: &mut Bytes) -> Result<RangeKey, DecodeError> {
        let number = match codec::byte(bytes)? {
            0 => None,
            1 => Some(codec::u64(bytes)?.cast_signed()),
            _ => return Err(DecodeError::new("a flag for the key's number")),
        };
        let len = codec::u32(bytes)? as usize;
        if len > bytes.len() {
            return Err(DecodeError::new("a key of the declared length"));
        }
        Ok(RangeKey { number, bytes: bytes.split_to(len).to_vec() })
    }
}

impl fmt::Debug for RangeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.number, self.bytes.is_empty()) {
            (None, true) => f.write_str("start"),
            (Some(number), true) => write!(f, "#{number}"),
            (_, false) => write!(f, "{}", self.bytes.escape_ascii()),
        }
    }
}
