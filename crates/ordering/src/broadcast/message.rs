//! The messages between members.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Wire};

use super::config::{MEMBERS_MAX, STREAMS_MAX};
use crate::clock::{COUNTER_MAX, Dot, ReplicaId, VectorClock, varint};
use crate::envelope::{Envelope, expect_end};

/// The membership of a group. Each change must get a higher number, and no number may be used twice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    /// The view's number. The first view has number 0.
    pub number: u64,
    /// The members, in ascending order.
    pub members: Vec<NodeId>,
}

impl View {
    /// View `number` with `members`, which may be in any order.
    ///
    /// # Panics
    /// If [`View::is_sound`] rejects the members.
    #[must_use]
    pub fn new(number: u64, mut members: Vec<NodeId>) -> View {
        assert!(View::is_sound(&members), "a view has 1 to 256 distinct nonzero members");
        members.sort_unstable();
        View { number, members }
    }

    /// Whether `members` is a valid membership: 1 to [`MEMBERS_MAX`] distinct nodes, none with ID 0.
    #[must_use]
    pub fn is_sound(members: &[NodeId]) -> bool {
        let distinct = (0..members.len()).all(|at| !members[..at].contains(&members[at]));
        (1..=MEMBERS_MAX).contains(&members.len()) && distinct && !members.contains(&super::CATALOG)
    }

    /// Whether `node` is a member. O(log members).
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.members.binary_search(&node).is_ok()
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        varint::put(self.number, out);
        varint::put(self.members.len() as u64, out);
        for member in &self.members {
            varint::put(member.0, out);
        }
    }

    pub(super) fn take(bytes: &mut Bytes) -> Result<View, DecodeError> {
        let number = varint::take(bytes)?;
        let count = varint::take_count(bytes, 1)?;
        if count > MEMBERS_MAX {
            return Err(DecodeError::new("a view of at most 256 members"));
        }
        let members: Result<Vec<NodeId>, _> = (0..count).map(|_| varint::take(bytes).map(NodeId)).collect();
        let members = members?;
        if !members.is_sorted() || !View::is_sound(&members) {
            return Err(DecodeError::new("a view's members, ascending"));
        }
        Ok(View { number, members })
    }
}

/// A message of the broadcast protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Carries broadcast messages, either new or requested. The sender holds all of them durably.
    Data {
        /// The messages, in order within each stream.
        envelopes: Vec<Envelope>,
    },
    /// Reports which messages the sender holds, so that peers can request what they lack and discard what all
    /// have. Sent periodically.
    Status {
        /// The number of the sender's view.
        view: u64,
        /// The prefix of each stream that the sender has durably delivered or skipped.
        holds: VectorClock,
    },
    /// Requests a range of missing messages from one stream.
    Want {
        /// The stream.
        replica: ReplicaId,
        /// The sequence number of the first requested message.
        first: u64,
        /// The sequence number of the last requested message, at least `first`.
        last: u64,
    },
    /// A new member asks an existing one for a starting clock.
    Join,
    /// The reply to [`Body::Join`].
    Welcome {
        /// The sender's durable clock. The new member treats all of it as delivered.
        holds: VectorClock,
    },
    /// The reply to a [`Body::Want`] that the sender cannot serve. If no member has the message, the
    /// requester skips ahead.
    Gone {
        /// The stream of the requested message.
        replica: ReplicaId,
        /// The sequence number of the requested message.
        counter: u64,
        /// The sender's durable clock.
        holds: VectorClock,
    },
    /// Announces a view. The catalog sends it, and members forward it to peers that have an older one.
    View(View),
}

impl Wire for Body {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Body::Data { envelopes } => {
                out.push(0);
                for envelope in envelopes {
                    envelope.encode(out);
                }
            }
            Body::Status { view, holds } => {
                out.push(1);
                varint::put(*view, out);
                holds.encode(out);
            }
            Body::Want { replica, first, last } => {
                assert!((1..=*last).contains(first), "the range is not empty");
                out.push(2);
                varint::put(replica.0, out);
                varint::put(*first, out);
                varint::put(*last, out);
            }
            Body::Join => out.push(3),
            Body::Welcome { holds } => {
                out.push(4);
                holds.encode(out);
            }
            Body::View(view) => {
                out.push(5);
                view.put(out);
            }
            Body::Gone { replica, counter, holds } => {
                out.push(6);
                Dot::new(*replica, *counter).put(out);
                holds.encode(out);
            }
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Body, DecodeError> {
        if bytes.is_empty() {
            return Err(DecodeError::new("a kind of broadcast message"));
        }
        let kind = bytes.split_to(1)[0];
        let body = match kind {
            0 => {
                let mut envelopes = Vec::new();
                while !bytes.is_empty() {
                    envelopes.push(Envelope::take(&mut bytes)?);
                }
                Body::Data { envelopes }
            }
            1 => Body::Status { view: varint::take(&mut bytes)?, holds: take_clock(&mut bytes)? },
            2 => {
                let replica = ReplicaId(varint::take(&mut bytes)?);
                let (first, last) = (varint::take(&mut bytes)?, varint::take(&mut bytes)?);
                if first == 0 || first > last || last > COUNTER_MAX {
                    return Err(DecodeError::new("a non-empty range of messages"));
                }
                Body::Want { replica, first, last }
            }
            3 => Body::Join,
            4 => Body::Welcome { holds: take_clock(&mut bytes)? },
            5 => Body::View(View::take(&mut bytes)?),
            6 => {
                let Dot { replica, counter } = Dot::take(&mut bytes)?;
                Body::Gone { replica, counter, holds: take_clock(&mut bytes)? }
            }
            _ => return Err(DecodeError::new("a kind of broadcast message")),
        };
        expect_end(&bytes)?;
        Ok(body)
    }
}

/// Decodes a clock of streams, enforcing the limits on their number and counters.
pub(super) fn take_clock(bytes: &mut Bytes) -> Result<VectorClock, DecodeError> {
    VectorClock::take_of_events(bytes, STREAMS_MAX)
}
