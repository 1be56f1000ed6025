//! Binary encoding of the keys and values stored in CRDTs.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{Dot, HybridStamp, ReplicaId, varint};
use keypact_protocol::DecodeError;

/// The maximum nesting depth of maps. Decoders reject deeper input, so that no message can overflow the
/// stack.
pub const NESTING_MAX: u32 = 16;

/// A cursor over encoded input, which also limits the nesting depth.
#[derive(Debug)]
pub struct Reader {
    pub(crate) bytes: Bytes,
    nesting_left: u32,
}

impl Reader {
    /// Creates a reader at the start of `bytes`.
    #[must_use]
    pub fn new(bytes: Bytes) -> Reader {
        Reader { bytes, nesting_left: NESTING_MAX }
    }

    /// Checks that all input has been consumed.
    ///
    /// # Errors
    /// [`DecodeError`] if any bytes remain.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.bytes.is_empty() { Ok(()) } else { Err(DecodeError::new("the end of the input")) }
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// [`DecodeError`] at the end of the input.
    pub fn byte(&mut self) -> Result<u8, DecodeError> {
        if self.bytes.is_empty() {
            return Err(DecodeError::new("one more byte"));
        }
        let byte = self.bytes.split_to(1);
        assert!(byte.len() == 1, "one byte was read");
        Ok(byte[0])
    }

    /// Reads the length of a list whose items take at least `item_bytes_min` bytes each.
    ///
    /// # Errors
    /// [`DecodeError`] if the length is malformed, or the remaining input is too short for that many items.
    pub fn count(&mut self, item_bytes_min: usize) -> Result<usize, DecodeError> {
        let count = varint::take_count(&mut self.bytes, item_bytes_min)?;
        assert!(count * item_bytes_min <= self.bytes.len(), "the items fit in the input");
        Ok(count)
    }

    /// Calls `read` one nesting level deeper.
    ///
    /// # Errors
    /// The error of `read`, or [`DecodeError`] if the depth would exceed [`NESTING_MAX`].
    pub fn nested<T>(
        &mut self,
        read: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        self.nesting_left = self.nesting_left.checked_sub(1).ok_or(DecodeError::new("deeper nesting"))?;
        let value = read(self);
        self.nesting_left += 1;
        assert!(self.nesting_left <= NESTING_MAX, "nesting is balanced");
        value
    }
}

/// A key or value with a canonical binary encoding: equal values must have equal bytes.
pub trait Codec: Sized {
    /// Appends the value's encoding to `out`.
    fn put(&self, out: &mut Vec<u8>);

    /// Decodes the output of [`Codec::put`] from the start of `input`, and advances past it.
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    fn take(input: &mut Reader) -> Result<Self, DecodeError>;

    /// The number of bytes that [`Codec::put`] writes.
    fn encoded_len(&self) -> usize;
}

impl Codec for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        varint::put(*self, out);
    }

    fn take(input: &mut Reader) -> Result<u64, DecodeError> {
        varint::take(&mut input.bytes)
    }

    fn encoded_len(&self) -> usize {
        varint::len(*self)
    }
}

/// A zigzag varint, so that small values of either sign are short: 0, -1, 1, -2 become 0, 1, 2, 3.
impl Codec for i64 {
    fn put(&self, out: &mut Vec<u8>) {
        varint::put(zigzag(*self), out);
    }

    fn take(input: &mut Reader) -> Result<i64, DecodeError> {
        let folded = varint::take(&mut input.bytes)?;
        let value = (folded >> 1) as i64 ^ -((folded & 1) as i64);
        assert!(zigzag(value) == folded, "zigzag decoding is the inverse");
        Ok(value)
    }

    fn encoded_len(&self) -> usize {
        varint::len(zigzag(*self))
    }
}

/// Encodes narrower integers like the 64-bit integer of the same sign.
macro_rules! widened_codec {
    ($wide:ty: $($narrow:ty),+) => {$(
        impl Codec for $narrow {
            fn put(&self, out: &mut Vec<u8>) {
                <$wide>::from(*self).put(out);
            }

            fn take(input: &mut Reader) -> Result<$narrow, DecodeError> {
                <$wide>::take(input)?.try_into().map_err(|_| DecodeError::new("an integer in its type's range"))
            }

            fn encoded_len(&self) -> usize {
                <$wide>::from(*self).encoded_len()
            }
        }
    )+};
}

widened_codec!(u64: u8, u16, u32);
widened_codec!(i64: i8, i16, i32);

impl Codec for char {
    fn put(&self, out: &mut Vec<u8>) {
        u32::from(*self).put(out);
    }

    fn take(input: &mut Reader) -> Result<char, DecodeError> {
        char::from_u32(u32::take(input)?).ok_or(DecodeError::new("a Unicode scalar value"))
    }

    fn encoded_len(&self) -> usize {
        u32::from(*self).encoded_len()
    }
}

/// Maps signed to unsigned integers so that small magnitudes stay small.
const fn zigzag(value: i64) -> u64 {
    (value << 1 ^ value >> 63) as u64
}

/// The length followed by the bytes. The decoded value shares the input's buffer.
impl Codec for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        varint::put(self.len() as u64, out);
        out.extend_from_slice(self);
    }

    fn take(input: &mut Reader) -> Result<Bytes, DecodeError> {
        let len = input.count(1)?;
        let bytes = input.bytes.split_to(len);
        assert!(bytes.len() == len, "the length fits in the input");
        Ok(bytes)
    }

    fn encoded_len(&self) -> usize {
        varint::len(self.len() as u64) + self.len()
    }
}

impl Codec for String {
    fn put(&self, out: &mut Vec<u8>) {
        varint::put(self.len() as u64, out);
        out.extend_from_slice(self.as_bytes());
    }

    fn take(input: &mut Reader) -> Result<String, DecodeError> {
        let bytes = Bytes::take(input)?;
        String::from_utf8(bytes.into()).map_err(|_| DecodeError::new("text in UTF-8"))
    }

    fn encoded_len(&self) -> usize {
        varint::len(self.len() as u64) + self.len()
    }
}

impl Codec for Dot {
    fn put(&self, out: &mut Vec<u8>) {
        Dot::put(*self, out);
    }

    fn take(input: &mut Reader) -> Result<Dot, DecodeError> {
        Dot::take(&mut input.bytes)
    }

    fn encoded_len(&self) -> usize {
        varint::len(self.replica.0) + varint::len(self.counter)
    }
}

impl Codec for ReplicaId {
    fn put(&self, out: &mut Vec<u8>) {
        varint::put(self.0, out);
    }

    fn take(input: &mut Reader) -> Result<ReplicaId, DecodeError> {
        varint::take(&mut input.bytes).map(ReplicaId)
    }

    fn encoded_len(&self) -> usize {
        varint::len(self.0)
    }
}

impl Codec for HybridStamp {
    fn put(&self, out: &mut Vec<u8>) {
        HybridStamp::put(*self, out);
    }

    fn take(input: &mut Reader) -> Result<HybridStamp, DecodeError> {
        HybridStamp::take(&mut input.bytes)
    }

    fn encoded_len(&self) -> usize {
        varint::len(self.wall_ms) + varint::len(u64::from(self.count))
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(input: &mut Reader) -> Result<(A, B), DecodeError> {
        Ok((A::take(input)?, B::take(input)?))
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len() + self.1.encoded_len()
    }
}
