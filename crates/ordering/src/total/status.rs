//! Read-only access to a member's state.

use keypact_protocol::NodeId;

use super::{ReplicatedLog, Total};

/// Counts of events since the member started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Broadcast messages delivered, from all senders.
    pub delivered: u64,
    /// Committed requests to open this process's session that left it open.
    pub sessions_opened: u64,
    /// Committed requests to open this process's session that were rejected, usually because they named an
    /// outdated one.
    pub sessions_refused: u64,
    /// Items that this member submitted to the leader, including resubmissions.
    pub submitted: u64,
    /// Items that this member, as the leader, proposed to the log.
    pub proposed: u64,
    /// Submitted messages that the leader dropped because they were already proposed or delivered, or their
    /// session was not open.
    pub again: u64,
    /// Submitted messages that reached the leader before an earlier one of their sender.
    pub early: u64,
    /// Submissions ignored because this member was not the leader.
    pub misdirected: u64,
    /// Local broadcasts refused because they were too large or the window was full.
    pub refused: u64,
    /// Committed items skipped because their message was already delivered.
    pub duplicates: u64,
    /// Committed items skipped because an earlier message of their sender was missing.
    pub gaps: u64,
    /// Committed items skipped because their session was not open.
    pub closed: u64,
    /// The subset of `closed` from this process's own session. It stays 0 unless two processes use the same
    /// node ID.
    pub usurped: u64,
    /// Log entries and submitted items that were not valid items.
    pub malformed: u64,
    /// Submissions ignored because they came from a non-member.
    pub refused_strangers: u64,
    /// Local broadcasts answered as uncertain because a snapshot skipped their delivery.
    pub passed_over: u64,
}

impl<L: ReplicatedLog> Total<L> {
    /// The underlying replicated log.
    #[must_use]
    pub fn log(&self) -> &L::Core {
        &self.core
    }

    /// The number of messages from `node`, across all its sessions, that this member has delivered or
    /// received in a snapshot.
    #[must_use]
    pub fn delivered_of(&self, node: NodeId) -> u64 {
        self.ordering.sessions.get(node).map_or(0, |session| session.count)
    }

    /// The number of this member's broadcasts that are not yet delivered.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.ordering.sender.waiting()
    }

    /// Counts of events since the member started.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.ordering.counters
    }
}
