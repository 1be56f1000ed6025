//! Large replies travel as a sequence of parts, so that no frame exceeds the link's limit.

use bytes::{Bytes, BytesMut};
use keypact_protocol::Wire;

use super::{Frame, PeerFrame};

/// The payload of one part.
pub(crate) const PART_BYTES: usize = 1 << 20;
/// The largest reply that is forwarded.
pub(crate) const REPLY_BYTES_MAX: usize = 1 << 30;

#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(super) id: u64,
    pub(super) offset: usize,
    pub(super) total: usize,
    pub(super) bytes: Bytes,
}

/// Splits a frame of about `size_hint` bytes. `id` distinguishes it from the sender's other split frames.
pub(crate) fn split(frame: &PeerFrame, size_hint: usize, id: u64) -> impl Iterator<Item = Frame> + use<> {
    let mut encoded = Vec::with_capacity(size_hint + 128);
    frame.encode(&mut encoded);
    let (total, encoded) = (encoded.len(), Bytes::from(encoded));
    (0..total).step_by(PART_BYTES).map(move |offset| {
        Frame::Part(Part { id, offset, total, bytes: encoded.slice(offset..total.min(offset + PART_BYTES)) })
    })
}

/// The reply being received from one peer. A reply with a missing part is lost, like any other frame.
#[derive(Debug, Default)]
pub(crate) struct Assembly {
    id: u64,
    buffer: BytesMut,
}

impl Assembly {
    /// Adds a part, and returns the frame once it is complete.
    pub(crate) fn add(&mut self, part: &Part) -> Option<Frame> {
        if part.offset == 0 {
            *self = Assembly { id: part.id, buffer: BytesMut::new() };
        }
        if part.id != self.id || part.offset != self.buffer.len() || part.total > REPLY_BYTES_MAX + PART_BYTES
        {
            return None;
        }
        self.buffer.extend_from_slice(&part.bytes);
        if self.buffer.len() < part.total {
            return None;
        }
        let PeerFrame(frame) = PeerFrame::decode(core::mem::take(&mut self.buffer).freeze()).ok()?;
        matches!(frame, Frame::Reply { .. } | Frame::Module { .. }).then_some(frame)
    }
}
