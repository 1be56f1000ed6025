//! Bounds the large replies that exist at a node at one time. A read that waits for memory holds only clones of its values.

use keypact_data::internal::account::{Account, Purpose, Reservation};

/// A read's estimated time includes building its reply, and nothing fills memory faster than a copy.
const COPIED_BYTES_PER_NS: u64 = 2;
/// A read with a smaller reply never waits.
const LARGE_BYTES: u64 = 1 << 20;
const REPLY_BYTES_MAX: u64 = 512 << 20;
const SHARE_BYTES_MIN: u64 = 4 << 20;

pub struct ReplyMemory {
    budget_bytes: Option<u64>,
    /// The replies that wait to be sent to peers.
    queued: Reservation,
    /// This node's clients have more unread replies than they may.
    is_congested: bool,
}

impl ReplyMemory {
    pub(super) fn new(account: &Account) -> ReplyMemory {
        ReplyMemory { budget_bytes: None, queued: account.open(Purpose::Replies), is_congested: false }
    }

    /// About the most memory that the reply to a read of this cost takes; 0 if that is little.
    pub fn expected_bytes(cost_ns: u64) -> usize {
        let bytes = cost_ns.saturating_mul(COPIED_BYTES_PER_NS).min(REPLY_BYTES_MAX);
        if bytes < LARGE_BYTES { 0 } else { bytes as usize }
    }

    #[inline]
    pub fn follow_budget(&mut self, budget_bytes: u64) {
        self.budget_bytes = Some(budget_bytes);
    }

    pub fn set_congested(&mut self, is_congested: bool) {
        self.is_congested = is_congested;
    }

    pub(crate) fn on_queued(&mut self, bytes: usize) {
        self.queued.set(self.queued.bytes() + bytes);
    }

    pub(crate) fn on_sent(&mut self, bytes: usize) {
        self.queued.set(self.queued.bytes() - bytes);
    }

    /// Whether a read of this cost may start beside others that are building replies of `running_bytes`.
    pub(super) fn admits(&self, cost_ns: u64, running_bytes: usize) -> bool {
        ReplyMemory::expected_bytes(cost_ns) == 0 || !self.is_full_with(self.queued.bytes() + running_bytes)
    }

    /// Whether no further reply should join replies of this size.
    pub(crate) fn is_full_with(&self, bytes: usize) -> bool {
        self.is_congested
            || self.budget_bytes.is_some_and(|budget| bytes as u64 >= (budget / 8).max(SHARE_BYTES_MIN))
    }
}
