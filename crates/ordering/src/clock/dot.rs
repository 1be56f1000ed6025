//! Dots, which identify events, and the replica IDs that they contain.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Incarnation, NodeId, Plant, planted};

use super::varint;

/// The identity under which a replica numbers its events. An ID must never use one counter value for two
/// different events, so a replica that loses its state needs a new ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ReplicaId(pub u64);

/// The number of low bits that hold the incarnation in [`ReplicaId::of_life`].
const INCARNATION_BITS: u32 = 16;

impl ReplicaId {
    /// The ID of `node` in one incarnation of its data directory: `node * 2^16 + incarnation`. Returns `None`
    /// if the node ID needs more than 48 bits or the incarnation more than 16.
    #[must_use]
    #[doc(alias = "from_incarnation")]
    pub fn of_life(node: NodeId, incarnation: Incarnation) -> Option<ReplicaId> {
        let fits = node.0 >> (64 - INCARNATION_BITS) == 0 && incarnation.0 >> INCARNATION_BITS == 0;
        if planted(Plant::ReplicaIdReused) {
            return fits.then_some(ReplicaId(node.0 << INCARNATION_BITS));
        }
        let replica = ReplicaId(node.0 << INCARNATION_BITS | incarnation.0);
        assert!(!fits || replica.life() == (node, incarnation), "each incarnation has its own ID");
        fits.then_some(replica)
    }

    /// The node and incarnation in this ID: the inverse of [`ReplicaId::of_life`].
    #[must_use]
    pub fn life(self) -> (NodeId, Incarnation) {
        (NodeId(self.0 >> INCARNATION_BITS), Incarnation(self.0 & ((1 << INCARNATION_BITS) - 1)))
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.life() {
            (NodeId(0), Incarnation(number)) => write!(f, "{number}"),
            (NodeId(node), Incarnation(life)) => write!(f, "{node}/{life}"),
        }
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The largest event counter that decoders accept, 2^63 - 1. No replica gets that far, and one that is sent
/// such a counter, by a bug or an attacker, can still continue without overflow.
pub const COUNTER_MAX: u64 = u64::MAX >> 1;

/// The identity of one event: a replica and its sequence number there.
///
/// Dots sort by replica and then by counter. That order is not causal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The replica that created the event.
    pub replica: ReplicaId,
    /// The event's sequence number at that replica, from 1.
    pub counter: u64,
}

impl Dot {
    /// The dot of event number `counter` at `replica`.
    ///
    /// # Panics
    /// If `counter` is 0.
    #[must_use]
    pub const fn new(replica: ReplicaId, counter: u64) -> Dot {
        assert!(counter > 0, "counters start at 1");
        Dot { replica, counter }
    }

    /// Appends the dot's encoding, 2 to 20 bytes, to `out`.
    pub fn put(self, out: &mut Vec<u8>) {
        assert!(self.counter > 0, "counters start at 1");
        varint::put(self.replica.0, out);
        varint::put(self.counter, out);
    }

    /// Decodes a dot from the front of `bytes` and advances past it.
    ///
    /// # Errors
    /// Fails if the encoding is invalid, or the counter is 0 or exceeds [`COUNTER_MAX`].
    pub fn take(bytes: &mut Bytes) -> Result<Dot, DecodeError> {
        let replica = ReplicaId(varint::take(bytes)?);
        match varint::take(bytes)? {
            0 => Err(DecodeError::new("a dot's counter above 0")),
            counter if counter > COUNTER_MAX => Err(DecodeError::new("a dot's counter below 2^63")),
            counter => Ok(Dot { replica, counter }),
        }
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.replica, self.counter)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
