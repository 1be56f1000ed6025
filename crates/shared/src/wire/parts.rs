//! A large frame travels as a sequence of parts, so that none exceeds the link's limit or takes long to copy.

use bytes::{Buf, Bytes};
use keypact_protocol::Wire;
use keypact_resp::Value;

use super::message::{ForwardReply, Resolution, take_head};
use super::{Conditions, FORWARD, FORWARD_IN_TERM, Frame, MODULE, PeerFrame, REPLY, Token, value};
use crate::ids::Module;

/// The payload of one part.
pub const PART_BYTES: usize = 1 << 20;
/// The largest reply that is forwarded.
const REPLY_BYTES_MAX: usize = 1 << 30;

/// Frames between two nodes that keep their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Flow {
    /// The forwarded commands of this session.
    Commands(u64),
    Replies(u64),
    Module(Module),
}

impl Flow {
    /// `None` for the frames that are never sent in parts.
    pub(crate) fn of(frame: &Frame) -> Option<Flow> {
        match frame {
            Frame::Forward { forward, .. } => Some(Flow::Commands(forward.session)),
            Frame::Reply { reply, .. } => Some(Flow::Replies(reply.session)),
            Frame::Module { module, .. } => Some(Flow::Module(*module)),
            _ => None,
        }
    }

    /// The same from the frame's first bytes.
    pub(crate) fn of_encoded(mut bytes: Bytes) -> Option<Flow> {
        // The heads of commands and replies both begin with the boot id and the session.
        match bytes.try_get_u8().ok()? {
            FORWARD => {
                take_head::<(u64, Conditions, u64, u64)>(&mut bytes).map(|head| Flow::Commands(head.3))
            }
            FORWARD_IN_TERM => {
                take_head::<(u64, u64, Conditions, u64, u64)>(&mut bytes).map(|head| Flow::Commands(head.4))
            }
            REPLY => {
                take_head::<(u64, Option<Token>, u64, u64)>(&mut bytes).map(|head| Flow::Replies(head.3))
            }
            MODULE => take_head(&mut bytes).map(Flow::Module),
            _ => return None,
        }
        .ok()
    }
}

#[derive(Clone, Debug)]
pub struct Part {
    pub(super) id: u64,
    pub(super) offset: usize,
    pub(super) total: usize,
    pub(super) bytes: Bytes,
}

impl Part {
    /// The part of an encoded frame that starts at `offset`. `id` distinguishes the frame from the sender's others.
    pub(crate) fn at(id: u64, frame: &Encoded, offset: usize) -> Part {
        let (piece, start) = match offset.checked_sub(frame.head.len()) {
            Some(start) => (&frame.shared, start),
            None => (&frame.head, offset),
        };
        Part {
            id,
            offset,
            total: frame.len(),
            bytes: piece.slice(start..piece.len().min(start + PART_BYTES)),
        }
    }

    /// The length of its frame.
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// A part of no frame. Every release counts it as progress, and otherwise ignores it.
    pub fn keepalive() -> Part {
        Part { id: 0, offset: u32::MAX as usize, total: 0, bytes: Bytes::new() }
    }

    /// The start of the frame, if this is its first part.
    pub(crate) fn first_bytes(&self) -> Option<Bytes> {
        (self.offset == 0).then(|| self.bytes.clone())
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }
}

/// The time to encode or decode a frame; `None` if it must go in parts. Takes bounded time.
#[inline]
pub(crate) fn single_frame_cost_ns(frame: &Frame) -> Option<u64> {
    let (elements, bytes) = match frame {
        Frame::Reply { reply, .. } if let Resolution::Value(value) = &reply.resolution => {
            value::measure(value)?
        }
        Frame::Forward { forward, .. } => {
            let arguments = forward.command.arguments();
            (arguments.len(), arguments.buffer.len())
        }
        Frame::Module { bytes, .. } => (0, bytes.len()),
        _ => (0, 0),
    };
    (elements <= value::ELEMENTS_MAX && bytes <= PART_BYTES).then(|| value::cost_ns(elements, bytes))
}

/// The bytes of a large frame.
pub(crate) struct Encoded {
    head: Bytes,
    /// The text of a reply that is one long string, which the store usually holds anyway.
    shared: Bytes,
}

impl Encoded {
    pub(crate) fn len(&self) -> usize {
        self.head.len() + self.shared.len()
    }
}

/// Encodes a large frame, and frees it. O(size).
pub(crate) fn encode(mut frame: Frame) -> Encoded {
    let mut shared = Bytes::new();
    let bytes = match &mut frame {
        Frame::Reply {
            reply: ForwardReply { resolution: Resolution::Value(Value::Bulk(text)), .. }, ..
        } if (PART_BYTES..REPLY_BYTES_MAX).contains(&text.len()) => {
            shared = core::mem::take(text);
            0
        }
        Frame::Reply { reply: ForwardReply { resolution: Resolution::Value(value), .. }, .. } => {
            let mut bytes = value::size(value);
            if bytes > REPLY_BYTES_MAX {
                let text = "the command ran, but its reply exceeds the 1 GiB that can be forwarded";
                *value = Value::error("ERR", text);
                bytes = text.len();
            }
            bytes
        }
        Frame::Forward { forward, .. } => forward.command.encoded_len(),
        Frame::Module { bytes, .. } => bytes.len(),
        _ => 0,
    };
    let mut encoded = Vec::with_capacity(bytes + 128);
    PeerFrame(frame).encode(&mut encoded);
    if !shared.is_empty() {
        let length = encoded.last_chunk_mut().filter(|length| **length == [0; 4]);
        *length.expect("an empty string ends with its length") = (shared.len() as u32).to_le_bytes();
    }
    Encoded { head: encoded.into(), shared }
}

/// Joins and decodes the parts of a frame. O(size).
pub(crate) fn decode(pieces: Vec<Bytes>) -> Option<Frame> {
    let mut joined = Vec::with_capacity(pieces.iter().map(Bytes::len).sum());
    pieces.into_iter().for_each(|piece| joined.extend_from_slice(&piece));
    PeerFrame::decode(joined.into()).ok().map(|frame| frame.0)
}

/// The frame being received from one peer. A frame with a missing part is lost, like any other.
#[derive(Debug, Default)]
pub(crate) struct Assembly {
    id: u64,
    length: usize,
    pieces: Vec<Bytes>,
}

impl Assembly {
    /// Adds a part, and returns all parts once the frame is complete.
    pub(crate) fn add(&mut self, part: Part) -> Option<Vec<Bytes>> {
        if part.offset == 0 {
            *self = Assembly { id: part.id, ..Assembly::default() };
        }
        let is_next = part.id == self.id && part.offset == self.length;
        let is_too_large = part.total > REPLY_BYTES_MAX + PART_BYTES;
        if !is_next || is_too_large || part.bytes.is_empty() {
            return None;
        }
        self.length += part.len();
        self.pieces.push(part.bytes);
        if self.length < part.total {
            return None;
        }
        let complete = core::mem::take(self);
        Some(complete.pieces)
    }
}
