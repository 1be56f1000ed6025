//! The stream limit: no clock that a member keeps, for itself or a peer, exceeds [`STREAMS_MAX`] entries.

use core::fmt;

use keypact_protocol::NodeId;

use super::{Broadcast, Order, STREAMS_MAX};
use crate::clock::{ReplicaId, VectorClock};
use crate::envelope::Envelope;

/// Merging a received clock would exceed [`STREAMS_MAX`] streams. The local clock is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooManyStreams;

impl fmt::Display for TooManyStreams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "more than {STREAMS_MAX} streams; the clock is unchanged")
    }
}

impl core::error::Error for TooManyStreams {}

/// Checks that the union of two clocks is within the limit. It counts exactly only if the sum of their
/// lengths exceeds the limit, which is rare.
pub(super) fn check_union(clock: &VectorClock, other: &VectorClock) -> Result<(), TooManyStreams> {
    let fits = clock.len() + other.len() <= STREAMS_MAX || clock.merged_len(other) <= STREAMS_MAX;
    if fits { Ok(()) } else { Err(TooManyStreams) }
}

impl<O: Order> Broadcast<O> {
    /// Whether the stream is already tracked, or can be added within the limit.
    pub(super) fn has_stream(&self, replica: ReplicaId) -> bool {
        self.delivered.get(replica) > 0 || self.delivered.len() < STREAMS_MAX
    }

    /// Records that `member` holds the messages in `holds`. A member's own clock is within the limit and only
    /// grows, so a correct peer is never refused.
    pub(super) fn note_held(&mut self, member: NodeId, holds: &VectorClock) -> Result<(), TooManyStreams> {
        let known = self.peers.entry(member).or_default();
        check_union(known, holds)?;
        known.merge(holds);
        assert!(known.len() <= STREAMS_MAX, "a peer's clock is bounded");
        Ok(())
    }

    /// Records that `member` holds a message, and therefore its dependencies too.
    pub(super) fn note_sent(&mut self, member: NodeId, envelope: &Envelope) -> Result<(), TooManyStreams> {
        assert!(envelope.after.get(envelope.dot.replica) == 0, "dependencies exclude the sender's stream");
        let known = self.peers.entry(member).or_default();
        let own = usize::from(known.get(envelope.dot.replica) == 0);
        let bound = known.len() + envelope.after.len() + own;
        if bound > STREAMS_MAX && known.merged_len(&envelope.after) + own > STREAMS_MAX {
            return Err(TooManyStreams);
        }
        known.observe(envelope.dot);
        known.merge(&envelope.after);
        Ok(())
    }

    pub(super) fn count_refused(&mut self, done: Result<(), TooManyStreams>) {
        self.counters.refused_streams += u64::from(done.is_err());
    }
}
