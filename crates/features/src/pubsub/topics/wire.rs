//! What nodes send each other about topics, and the encoding of a batch of messages.

use bytes::{Buf, BufMut, Bytes};
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_router::replica::Order;
use keypact_shared::api::io::Traffic;
use serde::{Deserialize, Serialize};

use super::definitions;

/// The first byte of every frame. No other message of the session module begins with it.
pub(super) const MARK: u8 = 0x7f;

/// New variants go at the end.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Frame {
    /// Carries a message of the broadcast protocol.
    Broadcast(Order),
    /// Batches of the recipient that were delivered, with each message's number of receivers.
    Receipts(Vec<(Order, u64, Vec<u32>)>),
    /// Asks for the total order's next records, as soon as there are any.
    Poll { after: u64 },
    /// Carries the records that follow `after`, each as a part.
    Records { after: u64 },
    /// The record that follows `after` is no longer retained.
    Trimmed { after: u64, last: u64 },
    /// Names the node that answers polls soonest.
    Redirect { leader: u64 },
    /// Asks for a `State`.
    Probe,
    /// Whether the sender has stored its definitions and follows the total order's log.
    State { is_ready: bool },
}

impl Frame {
    /// Every frame also names the revision of its sender's definitions.
    pub(super) fn encode(&self, cx: &Services<'_>) -> Vec<u8> {
        postcard::to_vec(&(MARK, definitions::revision(cx.catalog()), self))
            .expect("encoding into memory cannot fail")
    }

    pub(super) fn send(&self, cx: &mut Services<'_>, to: NodeId) {
        cx.send(to, Traffic::Bulk, self.encode(cx).into());
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<(u64, Frame, Bytes)> {
        let ((revision, frame), payload) = postcard::take_from_bytes(bytes.get(1..)?).ok()?;
        // Copied, because a retained message would keep the whole receive buffer alive.
        Some((revision, frame, Bytes::copy_from_slice(payload)))
    }
}

pub(super) fn put_part(out: &mut Vec<u8>, part: &[u8]) {
    out.put_u32(u32::try_from(part.len()).expect("messages are limited"));
    out.extend_from_slice(part);
}

pub(super) fn take_part(bytes: &mut Bytes) -> Option<Bytes> {
    let length = bytes.try_get_u32().ok()? as usize;
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

/// Messages that one node published together: its id, the batch's id, then each channel and payload as parts.
pub(super) struct Batch {
    pub(super) origin: NodeId,
    pub(super) id: u64,
    parts: Bytes,
}

impl Batch {
    pub(super) fn header(origin: NodeId, id: u64) -> Vec<u8> {
        [origin.0, id].map(u64::to_be_bytes).concat()
    }

    pub(super) fn decode(mut bytes: Bytes) -> Option<Batch> {
        Some(Batch { origin: NodeId(bytes.try_get_u64().ok()?), id: bytes.try_get_u64().ok()?, parts: bytes })
    }

    /// The next channel and payload.
    pub(super) fn next_message(&mut self) -> Option<(Bytes, Bytes)> {
        Some((take_part(&mut self.parts)?, take_part(&mut self.parts)?))
    }
}
