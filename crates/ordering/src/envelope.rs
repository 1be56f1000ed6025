//! A broadcast message, with its identity and causal dependencies.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Wire};

use crate::clock::{Dot, VectorClock, varint};

/// The maximum number of streams that a member tracks, or that a message depends on.
pub(crate) const STREAMS_LIMIT: usize = 4_096;

/// A broadcast message as it is sent, stored and delivered. The `command` of every delivery is an encoded
/// envelope; read it with [`Wire::decode`].
#[derive(Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The message's identity: its sender's stream, and its sequence number in that stream, counted from 1.
    pub dot: Dot,
    /// The message's causal dependencies: what its sender had delivered from other streams. Empty unless the
    /// order is causal.
    pub after: VectorClock,
    /// The application's payload, exactly as it was proposed.
    pub body: Bytes,
}

impl Envelope {
    /// The length of the encoding, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let name = varint::len(self.dot.replica.0) + varint::len(self.dot.counter);
        name + self.after.encoded_len() + varint::len(self.body.len() as u64) + self.body.len()
    }

    /// Decodes an envelope from the front of `bytes` and advances past it. The body is not copied.
    ///
    /// # Errors
    /// Fails if the encoding is invalid, or if the message depends on more than 4,096 streams.
    pub fn take(bytes: &mut Bytes) -> Result<Envelope, DecodeError> {
        let dot = Dot::take(bytes)?;
        let after = VectorClock::take_of_events(bytes, STREAMS_LIMIT)?;
        if after.get(dot.replica) > 0 {
            return Err(DecodeError::new("an envelope that depends only on other streams"));
        }
        let body = take_bytes(bytes)?;
        Ok(Envelope { dot, after, body })
    }

    /// Encodes the envelope as the `command` of a delivery.
    #[must_use]
    pub fn to_command(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.encoded_len());
        self.encode(&mut out);
        assert!(out.len() == self.encoded_len(), "the computed length is exact");
        Bytes::from(out)
    }
}

impl Wire for Envelope {
    fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.after.get(self.dot.replica) == 0, "dependencies exclude the sender's stream");
        self.dot.put(out);
        self.after.encode(out);
        put_bytes(&self.body, out);
    }

    fn decode(mut bytes: Bytes) -> Result<Envelope, DecodeError> {
        let envelope = Envelope::take(&mut bytes)?;
        expect_end(&bytes)?;
        Ok(envelope)
    }
}

impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.dot)?;
        if !self.after.is_empty() {
            write!(f, " after {}", self.after)?;
        }
        write!(f, " {:?}", self.body)
    }
}

/// Appends `bytes` with a varint length prefix.
pub(crate) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    varint::put(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Decodes the output of [`put_bytes`] without copying.
pub(crate) fn take_bytes(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    let len = varint::take_count(bytes, 1)?;
    Ok(bytes.split_to(len))
}

/// Checks that no bytes remain after a value.
pub(crate) fn expect_end(bytes: &Bytes) -> Result<(), DecodeError> {
    if bytes.is_empty() { Ok(()) } else { Err(DecodeError::new("the end of the input")) }
}
