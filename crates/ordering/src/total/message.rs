//! The items stored in the log, and the messages between members.

use alloc::vec::Vec;
use core::fmt::Debug;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Wire};

use super::config::stream_of;
use crate::clock::{COUNTER_MAX, varint};
use crate::envelope::{expect_end, put_bytes, take_bytes};

/// The maximum number of bytes that an item's encoding adds to a message's payload.
pub const ITEM_BYTES_MAX: usize = 1 + 4 * varint::BYTES_MAX;

/// The command that a sender proposes to the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Item {
    /// Opens a session for a sender's process. From here on, messages of the node's earlier sessions are
    /// ignored.
    Open {
        /// The sender.
        node: NodeId,
        /// The new session's ID, a random nonzero number.
        session: u64,
        /// The session that the sender believes to be open, or 0 for none. The item takes effect only if that
        /// is right, so that a delayed one cannot close a newer session.
        after: u64,
    },
    /// A broadcast message.
    Message {
        /// The sender.
        node: NodeId,
        /// The session in which it was sent.
        session: u64,
        /// The message's sequence number, counted from 1 across all sessions of the sender.
        counter: u64,
        /// The application's payload.
        body: Bytes,
    },
}

impl Wire for Item {
    fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        match self {
            Item::Open { node, session, after } => {
                out.push(0);
                [node.0, *session, *after].into_iter().for_each(|number| varint::put(number, out));
                assert!(out.len() - start <= ITEM_BYTES_MAX, "the item's overhead is bounded");
            }
            Item::Message { node, session, counter, body } => {
                out.push(1);
                [node.0, *session, *counter].into_iter().for_each(|number| varint::put(number, out));
                put_bytes(body, out);
                assert!(out.len() - start <= ITEM_BYTES_MAX + body.len(), "the item's overhead is bounded");
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Item, DecodeError> {
        let kind = varint::take(&mut bytes)?;
        let node = take_sender(&mut bytes)?;
        let session = varint::take(&mut bytes)?;
        if session == 0 {
            return Err(DecodeError::new("a session above 0"));
        }
        let item = match kind {
            0 => Item::Open { node, session, after: varint::take(&mut bytes)? },
            1 => {
                let counter = varint::take(&mut bytes)?;
                if counter == 0 || counter > COUNTER_MAX {
                    return Err(DecodeError::new("a sequence number from 1 to 2^63 - 1"));
                }
                Item::Message { node, session, counter, body: take_bytes(&mut bytes)? }
            }
            _ => return Err(DecodeError::new("a kind of item")),
        };
        expect_end(&bytes)?;
        Ok(item)
    }
}

/// Decodes a node ID that is valid for a sender.
pub(super) fn take_sender(bytes: &mut Bytes) -> Result<NodeId, DecodeError> {
    let node = NodeId(varint::take(bytes)?);
    stream_of(node).map(|_| node).ok_or(DecodeError::new("a nonzero node ID of at most 48 bits"))
}

/// A message between members. `M` is the message type of the underlying log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message<M> {
    /// A message of the underlying log.
    Log(M),
    /// Sender to the log's leader: asks it to propose these items, in order.
    Submit {
        /// Encoded [`Item`]s.
        items: Vec<Bytes>,
    },
}

impl<M: Wire> Wire for Message<M> {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Message::Log(message) => {
                out.push(0);
                message.encode(out);
            }
            Message::Submit { items } => {
                out.push(1);
                varint::put(items.len() as u64, out);
                items.iter().for_each(|item| put_bytes(item, out));
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Message<M>, DecodeError> {
        match varint::take(&mut bytes)? {
            0 => Ok(Message::Log(M::decode(bytes)?)),
            1 => {
                let count = varint::take_count(&mut bytes, 2)?;
                let items = (0..count).map(|_| take_bytes(&mut bytes)).collect::<Result<Vec<_>, _>>()?;
                expect_end(&bytes)?;
                if items.iter().any(Bytes::is_empty) {
                    return Err(DecodeError::new("non-empty items"));
                }
                Ok(Message::Submit { items })
            }
            _ => Err(DecodeError::new("a kind of total order message")),
        }
    }
}
