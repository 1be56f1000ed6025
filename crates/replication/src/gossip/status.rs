//! Read-only access to a replica's state.

use keypact_ordering::clock::{DotContext, ReplicaId};
use keypact_protocol::NodeId;

use super::change::Replicated;
use super::{Config, Gossip, View};

/// Counts of events since the replica started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Commands executed by this replica.
    pub writes: u64,
    /// Messages that pushed new local writes to a peer.
    pub pushed: u64,
    /// Anti-entropy rounds started.
    pub rounds: u64,
    /// Round timer expiries at the idle interval.
    pub idle_rounds: u64,
    /// Digests sent.
    pub digests: u64,
    /// Cached deltas sent in answer to digests.
    pub deltas_sent: u64,
    /// Deltas received from peers and applied, not counting transfers.
    pub deltas_applied: u64,
    /// Deltas received whose events were already applied.
    pub redundant: u64,
    /// Answers to digests that were truncated to fit one message.
    pub cut_to_budget: u64,
    /// Outgoing transfers started.
    pub transfers_begun: u64,
    /// Outgoing transfers that needed more than one part.
    pub transfers_in_parts: u64,
    /// Outgoing transfers that ended because the peer's digest showed that it had caught up.
    pub transfers_ended: u64,
    /// Incoming or outgoing transfers abandoned after a timeout, or because a streamed one had to restart.
    pub transfers_given_up: u64,
    /// Transfer parts sent, including retransmissions.
    pub parts_sent: u64,
    /// Incoming transfers completed and applied.
    pub transfers_joined: u64,
    /// Held writes that were released with enough acknowledgements from peers.
    pub acknowledged: u64,
    /// Writes answered as uncertain, because their acknowledgements timed out or the replica's ID changed.
    pub uncertain: u64,
    /// Views entered.
    pub views: u64,
    /// Times that the replica cleared its state to rejoin under a new replica ID.
    pub reentered: u64,
    /// Local events discarded on rejoining that no peer was known to have: an upper bound on the writes lost.
    pub unspread: u64,
    /// Times that the replica caught up after joining, and began to serve.
    pub caught_up: u64,
    /// Retired replica IDs whose dots were dropped from the causal context.
    pub forgotten: u64,
    /// Checkpoints requested from the host.
    pub checkpoints: u64,
    /// Peer timestamps ignored because they were too far ahead of the local wall clock.
    pub stamps_refused: u64,
    /// Messages ignored because they belong to another group.
    pub refused_group: u64,
    /// Messages ignored because they belong to an older or newer view.
    pub refused_stale: u64,
    /// Messages ignored because the sender or this replica is not in the view, or because they were meant for
    /// the catalog.
    pub refused_strangers: u64,
    /// Views ignored because they differ from the current view but have the same number.
    pub refused_views: u64,
    /// Requests refused because the replica was not serving or, for writes, was draining.
    pub refused_not_serving: u64,
    /// Session reads refused because this replica had not yet applied the session's write.
    pub refused_not_seen: u64,
    /// Transfers, deltas and views postponed because the transfer limit or `held_max` was reached.
    pub refused_full: u64,
    /// Transfers refused because they exceeded `transfer_bytes_max` or [`PARTS_MAX`](super::PARTS_MAX).
    pub refused_too_large: u64,
    /// Deltas that could not be decoded.
    pub refused_undecodable: u64,
}

impl<L: Replicated> Gossip<L> {
    /// This replica's configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The latest view that this replica knows.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The replica ID used for this replica's events, or `None` while it is not in the view.
    #[must_use]
    pub fn replica(&self) -> Option<ReplicaId> {
        self.row().map(|row| row.replica)
    }

    /// Whether this replica answers requests: it is in the view, and is an initial member or has caught up
    /// with a serving member.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.serving
    }

    /// Whether this replica is draining: it refuses writes, and leaves once other members have all its
    /// events.
    #[must_use]
    pub fn drains(&self) -> bool {
        self.row().is_some_and(|row| row.draining)
    }

    /// The current state, including writes that are not yet durable or acknowledged.
    #[must_use]
    pub fn state(&self) -> &L {
        &self.state
    }

    /// The set of events applied to the state. A client's session token is also a version: the events that it
    /// has read or written.
    #[must_use]
    pub fn version(&self) -> &DotContext {
        &self.version
    }

    /// The wall time of the latest timestamp that this replica has issued or accepted. It survives a restart.
    #[doc(hidden)]
    #[must_use]
    pub fn last_stamp_ms(&self) -> u64 {
        self.clock.last().wall_ms
    }

    /// Whether a session that has observed the events in `token` can read here without seeing older data.
    /// Each event must be applied here, or have been applied by every member before its dot was forgotten.
    /// O(spans).
    #[must_use]
    pub fn has_seen(&self, token: &DotContext) -> bool {
        // A joining replica lacks the effects of forgotten events until it has caught up.
        self.version.contains_all(token)
            || (self.serving && self.view.has_forgotten(&token.difference(&self.version)))
    }

    /// The events that a peer has reported as durable in the current view. Tracked only for [`Replicated::STREAMED`] states.
    #[must_use]
    pub fn peer_version(&self, peer: NodeId) -> Option<&DotContext> {
        self.progress.peer(peer)
    }

    /// The index of the last logged change. Indexes are local to this replica.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The number of changes held back because they, or an earlier change, await acknowledgements.
    #[must_use]
    pub fn held_len(&self) -> usize {
        self.held.len()
    }

    /// The number of transfers in progress, incoming and outgoing.
    #[must_use]
    pub fn transfers_len(&self) -> usize {
        self.streams.len() + self.outgoing.len() + usize::from(self.incoming.is_some())
    }

    /// Counts of events since the replica started.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}
