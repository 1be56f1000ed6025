//! FIFO broadcast: every member delivers each sender's messages in the order in which they were sent.
//!
//! It has the guarantees of [`crate::broadcast`]: no duplicates, no invented messages, and eventually the
//! same messages on every member. In addition, message n + 1 of a stream is delivered only after message n.
//! Messages from different senders may interleave differently on each member.
//!
//! A *stream* is the messages of one node in one incarnation of its data directory. They are numbered from 1
//! without gaps. The numbering survives crashes, because a message is durable at its sender before it is
//! sent. A member delivers the next message of a stream, drops duplicates, and buffers messages after a gap
//! while it requests the missing ones. A node that loses its disk returns with the next incarnation. That is
//! a new stream, which is delivered after everything that members are known to hold of the old one.
//!
//! See Hadzilacos & Toueg (1994). A single TCP connection gives the same order, but can lose or duplicate
//! messages in flight when it reconnects.
//!
//! [`crate::broadcast`] implements the protocol. This module only supplies the delivery condition.

use crate::broadcast::{Broadcast, Order};
use crate::clock::{Dot, ReplicaId, VectorClock};

/// One member of a FIFO broadcast group.
pub type Fifo = Broadcast<FifoOrder>;

/// The FIFO delivery condition: a message depends only on the previous message of its own stream.
#[derive(Clone, Copy, Debug)]
pub struct FifoOrder;

impl Order for FifoOrder {
    fn context(_me: ReplicaId, _delivered: &VectorClock) -> VectorClock {
        VectorClock::new()
    }

    fn is_ready(_after: &VectorClock, _covered: impl Fn(Dot) -> bool) -> bool {
        true
    }
}
