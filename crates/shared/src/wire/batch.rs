//! Small messages of any number of groups in one frame.
//!
//! ```text
//! kind u8 | (length u32 | frame)...
//! ```

use bytes::{Buf, Bytes};
use keypact_coordination::raft::Body;
use keypact_protocol::{DecodeError, Wire};

use super::forwarding::{decode_command_frame, decode_reply_frame};
use super::message::{PeerMessage, Resolution};
use super::{BATCH, FORWARD, FORWARD_IN_TERM, Frame, PeerFrame, REPLY, TIMED, value};

/// A larger message travels alone, which saves a copy.
const MESSAGE_BYTES_MAX: usize = 8 << 10;
/// A command or reply of this size is cheap to encode however many elements it has, so the turn need not be charged for it.
pub const SHORT_BYTES_MAX: usize = 2 << 10;
/// A batch takes no further message beyond either of these.
const BATCH_BYTES: usize = 128 << 10;
const MESSAGES_MAX: usize = 1_024;
const LENGTH_BYTES: usize = 4;

/// A batch at its sender, which encodes each message at once so that its buffers are released.
#[derive(Clone, Debug, Default)]
pub struct EncodedBatch {
    pub(super) bytes: Vec<u8>,
    pub(super) count: usize,
    pub(super) has_reply: bool,
}

impl EncodedBatch {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.count == MESSAGES_MAX || self.bytes.len() >= BATCH_BYTES
    }

    #[inline]
    pub(crate) fn push(&mut self, frame: &PeerFrame) {
        self.push_with(frame.is_reply(), |out| frame.encode(out));
    }

    /// Adds the frame that `encode` appends.
    #[inline(always)]
    pub fn push_with(&mut self, is_reply: bool, encode: impl FnOnce(&mut Vec<u8>)) {
        if self.is_empty() {
            self.bytes.reserve(MESSAGE_BYTES_MAX);
        }
        self.count += 1;
        self.has_reply |= is_reply;
        append(&mut self.bytes, encode);
    }

    /// For a driver that delivers frames without encoding them.
    pub fn into_frames(self) -> Vec<PeerFrame> {
        decode(self.bytes.into()).expect("a node can decode what a node encodes")
    }
}

/// Whether a frame is small, and of a kind that busy groups send many of.
#[inline]
pub fn may_join(frame: &Frame) -> bool {
    let bytes = match frame {
        Frame::Forward { forward, .. } => forward.command.arguments().buffer.len(),
        Frame::Reply { reply, .. } if let Resolution::Value(value) = &reply.resolution => value::size(value),
        Frame::Reply { .. } => 0,
        Frame::Replica { bytes, .. } => bytes.len(),
        Frame::Message(PeerMessage::Group { message, .. }) => match &message.body {
            Body::Append { entries, .. } => entries.iter().map(keypact_log::Entry::len_bytes).sum(),
            Body::Snapshot { .. } => return false,
            _ => 0,
        },
        _ => return false,
    };
    bytes <= MESSAGE_BYTES_MAX
}

#[inline(always)]
pub(super) fn append(out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let at = out.len();
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    encode(out);
    let length = u32::try_from(out.len() - at - LENGTH_BYTES).expect("only small frames join a batch");
    out[at..at + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
}

/// Removes the length before the next message, if that message is whole and cannot contain a batch.
#[inline]
fn take_length(bytes: &mut impl Buf) -> Result<usize, DecodeError> {
    let length = bytes.try_get_u32_le().map_or(0, |length| length as usize);
    let is_valid = (1..=bytes.remaining()).contains(&length) && !matches!(bytes.chunk()[0], BATCH | TIMED);
    is_valid.then_some(length).ok_or(DecodeError::new("a whole message in a batch"))
}

pub(super) fn decode(mut bytes: Bytes) -> Result<Vec<PeerFrame>, DecodeError> {
    let mut rest = &bytes[..];
    let mut count = 0;
    while !rest.is_empty() {
        let length = take_length(&mut rest)?;
        rest = &rest[length..];
        count += 1;
        if count > MESSAGES_MAX {
            return Err(DecodeError::new("fewer messages in a batch"));
        }
    }
    let mut frames = Vec::with_capacity(count);
    while !bytes.is_empty() {
        let length = take_length(&mut bytes)?;
        // The frequent kinds are decoded here, which saves moving them out of a result.
        match bytes[0] {
            kind @ (FORWARD | FORWARD_IN_TERM) => {
                bytes.advance(1);
                frames.push(PeerFrame(decode_command_frame(kind, bytes.split_to(length - 1))?))
            }
            REPLY => {
                bytes.advance(1);
                frames.push(PeerFrame(decode_reply_frame(bytes.split_to(length - 1))?))
            }
            _ => frames.push(PeerFrame::decode(bytes.split_to(length))?),
        }
    }
    Ok(frames)
}
