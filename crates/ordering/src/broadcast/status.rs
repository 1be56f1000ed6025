//! Read-only access to a member's state.

use keypact_protocol::NodeId;

use super::{Broadcast, Jump, Order, View};
use crate::clock::{Dot, ReplicaId, VectorClock};

/// Counts of events since the member started, for metrics and test coverage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Messages delivered, including this member's own.
    pub delivered: u64,
    /// Local broadcasts refused.
    pub refused: u64,
    /// Received messages that were already delivered or buffered.
    pub duplicates: u64,
    /// Messages buffered because an earlier message of their stream was missing.
    pub held_back_for_gap: u64,
    /// Messages buffered because a dependency in another stream was missing.
    pub held_back_for_others: u64,
    /// Buffered messages that were later delivered.
    pub released: u64,
    /// Received messages dropped because the hold-back buffer or the store of retained messages was full.
    pub dropped_full: u64,
    /// Messages ignored because a later incarnation of their sender had already been delivered.
    pub refused_older_incarnation: u64,
    /// Requests sent for missing messages.
    pub asked: u64,
    /// Messages sent in answer to requests.
    pub repaired: u64,
    /// Requests that this member could not serve, and answered with `Gone`.
    pub gone: u64,
    /// Join requests answered.
    pub welcomed: u64,
    /// Times that this member skipped ahead to another member's clock, including on joining.
    pub jumps: u64,
    /// Views adopted.
    pub views: u64,
    /// Views ignored because they differ from the current view but have the same number.
    pub refused_views: u64,
    /// Messages ignored because they would exceed the stream limit ([`super::TooManyStreams`]).
    pub refused_streams: u64,
    /// Messages ignored because the sender or this member is not in the view.
    pub refused_strangers: u64,
    /// Checkpoints requested from the host.
    pub checkpoints: u64,
}

impl<O: Order> Broadcast<O> {
    /// The ID of this member's stream, which appears in the dots of its messages.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.me
    }

    /// The prefix of each stream that this member has delivered or skipped.
    #[must_use]
    pub fn delivered(&self) -> &VectorClock {
        &self.delivered
    }

    /// The index of the latest delivery: the number of messages delivered here, including before restarts.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The latest view that this member knows.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Whether this member has a starting clock: it is an initial member, or another has welcomed it.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        self.joined
    }

    /// The most recent time that this member skipped ahead, if any. A restart forgets a jump whose record was
    /// dropped from the log.
    #[must_use]
    pub fn last_jump(&self) -> Option<&Jump> {
        self.jump.as_ref()
    }

    /// The number of received messages that are buffered until their dependencies are delivered.
    #[must_use]
    pub fn held_back(&self) -> usize {
        self.held_back.len()
    }

    /// The number of delivered messages retained for peers that may lack them.
    #[must_use]
    pub fn kept(&self) -> usize {
        self.store.len()
    }

    /// Whether the message `dot` is retained for peers.
    #[must_use]
    pub fn keeps(&self, dot: Dot) -> bool {
        self.store.get(dot).is_some()
    }

    /// The messages that the peer `member` is known to hold, or `None` if nothing is known about it.
    #[must_use]
    pub fn known_of(&self, member: NodeId) -> Option<&VectorClock> {
        self.peers.get(&member)
    }

    /// Counts of events since the member started.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}
