//! The messages between replicas, and between a replica and the catalog.
//!
//! Integers are encoded as varints and versions as spans. Deltas keep their own encoding.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{DotContext, HybridStamp, ReplicaId, varint};
use keypact_protocol::{DecodeError, GroupId, Incarnation, Wire};

use super::View;
use super::config::{DELTAS_MAX, FORGETS_MAX, PARTS_MAX};
use super::view::{end, put_bytes, take_bool, take_byte, take_bytes};

/// A gossip message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The group that the message belongs to.
    pub group: GroupId,
    /// The number of the sender's view. Deltas are accepted only from the same view.
    pub view: u64,
    /// The type and content of the message.
    pub body: Body,
}

/// Whether the receiver of a digest should reply with its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ask {
    /// Do not reply: this digest is itself a reply.
    No,
    /// Reply if the digest has events that the receiver lacks.
    Back,
    /// Always reply: the sender is waiting for acknowledgements, or for a version to catch up with.
    Always,
}

/// The type and content of a [`Message`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// The sender's version. It also acknowledges the writes that it includes.
    Digest {
        /// The events that the sender has durably applied.
        version: DotContext,
        /// Whether the sender is serving, so that a joining replica may use `version` as its target.
        serving: bool,
        /// Whether the receiver should reply with its own digest.
        ask: Ask,
    },
    /// Independent deltas, which may be applied one by one in any order.
    Deltas {
        /// The sender's hybrid clock.
        stamp: HybridStamp,
        /// The encoded deltas.
        deltas: Vec<Bytes>,
        /// Whether to reply with a digest, because more deltas are pending or the sender awaits an
        /// acknowledgement.
        answer: bool,
    },
    /// One part of a transfer: a large delta with everything that the receiver's digest lacked. The parts of
    /// a transfer are applied atomically.
    Part {
        /// The sender's hybrid clock.
        stamp: HybridStamp,
        /// The sender's ID for the transfer.
        transfer: u64,
        /// The number of this part, from 0.
        index: u32,
        /// The total number of parts. A streamed transfer sends `index + 2` until its last part.
        count: u32,
        /// The encoded part.
        delta: Bytes,
    },
    /// Requests a part of a transfer. A request for part 0 restarts the transfer.
    Next {
        /// The ID of the transfer.
        transfer: u64,
        /// The number of the requested part.
        index: u32,
    },
    /// A newer view, sent by the catalog or a peer to a replica that has an older one.
    View(View),
    /// Replica to catalog: a periodic status report, which also serves as a heartbeat.
    Report {
        /// The incarnation of the sender's data directory.
        folder: Incarnation,
        /// The sender's replica ID, or `None` if it is not in its view.
        replica: Option<ReplicaId>,
        /// Whether the sender has caught up and serves.
        serving: bool,
        /// The events that the sender has durably applied.
        version: DotContext,
        /// Retired replica IDs that are in the sender's version, but have no live dot in its state.
        spent: Vec<ReplicaId>,
    },
}

const DIGEST: u8 = 0;
const DELTAS: u8 = 1;
const PART: u8 = 2;
const NEXT: u8 = 3;
const VIEW: u8 = 4;
const REPORT: u8 = 5;

impl Wire for Message {
    fn encode(&self, out: &mut Vec<u8>) {
        varint::put(self.group.0, out);
        varint::put(self.view, out);
        match &self.body {
            Body::Digest { version, serving, ask } => {
                out.push(DIGEST);
                let ask = match ask {
                    Ask::No => 0,
                    Ask::Back => 1,
                    Ask::Always => 2,
                };
                out.push(ask << 1 | u8::from(*serving));
                version.encode(out);
            }
            Body::Deltas { stamp, deltas, answer } => {
                assert!(deltas.len() <= DELTAS_MAX, "a message holds a bounded number of deltas");
                out.push(DELTAS);
                stamp.put(out);
                out.push(u8::from(*answer));
                varint::put(deltas.len() as u64, out);
                deltas.iter().for_each(|delta| put_bytes(delta, out));
            }
            Body::Part { stamp, transfer, index, count, delta } => {
                assert!(index < count && *count <= PARTS_MAX, "the part number is in range");
                out.push(PART);
                stamp.put(out);
                varint::put(*transfer, out);
                varint::put(u64::from(*index), out);
                varint::put(u64::from(*count), out);
                put_bytes(delta, out);
            }
            Body::Next { transfer, index } => {
                assert!(*index < PARTS_MAX, "the part number is in range");
                out.push(NEXT);
                varint::put(*transfer, out);
                varint::put(u64::from(*index), out);
            }
            Body::View(view) => {
                out.push(VIEW);
                view.put(out);
            }
            Body::Report { folder, replica, serving, version, spent } => {
                assert!(spent.len() <= FORGETS_MAX, "spent replica IDs are bounded");
                out.push(REPORT);
                varint::put(folder.0, out);
                out.push(u8::from(*serving) << 1 | u8::from(replica.is_some()));
                replica.iter().for_each(|replica| varint::put(replica.0, out));
                varint::put(spent.len() as u64, out);
                spent.iter().for_each(|replica| varint::put(replica.0, out));
                version.encode(out);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Message, DecodeError> {
        let group = GroupId(varint::take(&mut bytes)?);
        let view = varint::take(&mut bytes)?;
        let body = match take_byte(&mut bytes)? {
            DIGEST => take_digest(&mut bytes)?,
            DELTAS => take_deltas(&mut bytes)?,
            PART => take_part(&mut bytes)?,
            NEXT => Body::Next { transfer: varint::take(&mut bytes)?, index: take_u32(&mut bytes)? },
            VIEW => Body::View(View::take(&mut bytes)?),
            REPORT => take_report(&mut bytes)?,
            _ => return Err(DecodeError::new("a gossip message's kind")),
        };
        end(&bytes)?;
        Ok(Message { group, view, body })
    }
}

fn take_u32(bytes: &mut Bytes) -> Result<u32, DecodeError> {
    u32::try_from(varint::take(bytes)?).map_err(|_| DecodeError::new("a number below 2^32"))
}

fn take_digest(bytes: &mut Bytes) -> Result<Body, DecodeError> {
    let flags = take_byte(bytes)?;
    let ask = match flags >> 1 {
        0 => Ask::No,
        1 => Ask::Back,
        2 => Ask::Always,
        _ => return Err(DecodeError::new("a digest's reply flag")),
    };
    Ok(Body::Digest { version: DotContext::take(bytes)?, serving: flags & 1 != 0, ask })
}

fn take_deltas(bytes: &mut Bytes) -> Result<Body, DecodeError> {
    let stamp = HybridStamp::take(bytes)?;
    let answer = take_bool(bytes)?;
    let count = varint::take_count(bytes, 1)?;
    if count > DELTAS_MAX {
        return Err(DecodeError::new("at most 4,096 deltas"));
    }
    let mut deltas = Vec::with_capacity(count);
    for _ in 0..count {
        deltas.push(take_bytes(bytes)?);
    }
    assert!(deltas.len() == count, "every element was decoded");
    Ok(Body::Deltas { stamp, deltas, answer })
}

fn take_part(bytes: &mut Bytes) -> Result<Body, DecodeError> {
    let stamp = HybridStamp::take(bytes)?;
    let transfer = varint::take(bytes)?;
    let (index, count) = (take_u32(bytes)?, take_u32(bytes)?);
    if index >= count || count > PARTS_MAX {
        return Err(DecodeError::new("a part number in range"));
    }
    assert!(count > 0, "a transfer has a part");
    Ok(Body::Part { stamp, transfer, index, count, delta: take_bytes(bytes)? })
}

fn take_report(bytes: &mut Bytes) -> Result<Body, DecodeError> {
    let folder = Incarnation(varint::take(bytes)?);
    let flags = take_byte(bytes)?;
    if flags > 3 {
        return Err(DecodeError::new("a report's flags"));
    }
    let replica = if flags & 1 != 0 { Some(ReplicaId(varint::take(bytes)?)) } else { None };
    let count = varint::take_count(bytes, 1)?;
    if count > FORGETS_MAX {
        return Err(DecodeError::new("at most 4,096 spent identities"));
    }
    let mut spent = Vec::with_capacity(count);
    for _ in 0..count {
        spent.push(ReplicaId(varint::take(bytes)?));
    }
    assert!(spent.len() == count, "every element was decoded");
    Ok(Body::Report { folder, replica, serving: flags & 2 != 0, version: DotContext::take(bytes)?, spent })
}
