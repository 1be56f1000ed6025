//! Binary encoding of messages and records.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;

/// A value with a binary encoding for the network or the disk.
pub trait Wire: Sized {
    /// Appends the encoding to `out`, leaving its existing contents unchanged.
    fn encode(&self, out: &mut Vec<u8>);

    /// Decodes a value from exactly the bytes that [`Wire::encode`] wrote. Payloads share the buffer instead
    /// of being copied.
    ///
    /// # Errors
    /// [`DecodeError`] for anything that [`Wire::encode`] could not have written; never panics.
    fn decode(bytes: Bytes) -> Result<Self, DecodeError>;

    /// Returns the encoding prefixed with its length as a little-endian `u32`, for use in a file or stream.
    /// The frame has no checksum.
    ///
    /// # Panics
    /// If the encoding is 4 GiB or longer.
    fn framed(&self) -> Vec<u8> {
        let mut out = Vec::from([0; 4]);
        self.encode(&mut out);
        assert!(out[..4] == [0; 4], "encode only appends");
        let length = u32::try_from(out.len() - 4).expect("a frame is smaller than 4 GiB");
        out[..4].copy_from_slice(&length.to_le_bytes());
        out
    }

    /// Removes the first frame written by [`Wire::framed`] from `rest` and decodes it. Returns `None` and
    /// leaves `rest` unchanged if it holds no complete frame, as at the end of the input or after a torn
    /// write.
    ///
    /// ```
    /// use keypact_protocol::{Wire, bytes::Bytes};
    ///
    /// # struct Word(Bytes);
    /// # impl Wire for Word {
    /// #     fn encode(&self, out: &mut Vec<u8>) {
    /// #         out.extend_from_slice(&self.0);
    /// #     }
    /// #     fn decode(bytes: Bytes) -> Result<Word, keypact_protocol::DecodeError> {
    /// #         Ok(Word(bytes))
    /// #     }
    /// # }
    /// let file = [Word("one".into()).framed(), Word("two".into()).framed()].concat();
    /// let mut rest = Bytes::from(file).slice(..13); // One byte is missing.
    /// assert_eq!(Word::take_framed(&mut rest)?.map(|word| word.0), Some("one".into()));
    /// assert!(Word::take_framed(&mut rest)?.is_none());
    /// assert_eq!(rest.len(), 6);
    /// # Ok::<(), keypact_protocol::DecodeError>(())
    /// ```
    ///
    /// # Errors
    /// [`DecodeError`] if the frame's contents are invalid. The frame is still removed from `rest`.
    fn take_framed(rest: &mut Bytes) -> Result<Option<Self>, DecodeError> {
        let Some(length) = rest.first_chunk().map(|length| u32::from_le_bytes(*length) as usize) else {
            return Ok(None);
        };
        if rest.len() - 4 < length {
            return Ok(None);
        }
        let frame = rest.split_to(4 + length);
        Self::decode(frame.slice(4..)).map(Some)
    }
}

/// The input is not a valid encoding: it is truncated, corrupt or in an unknown format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DecodeError {
    /// A description of what the decoder expected.
    pub what: &'static str,
}

impl DecodeError {
    /// Creates an error from a description of what the decoder expected.
    #[must_use]
    pub const fn new(what: &'static str) -> DecodeError {
        DecodeError { what }
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "can't decode {}", self.what)
    }
}

impl core::error::Error for DecodeError {}
