//! What holds in a replica between batches. Each component checks its own state; this file checks how they agree.
//!
//! The protocol is not checked here, because its host does that at every flush.

use super::Replica;
use crate::CATALOG;

impl Replica {
    /// O(the requests, the waiters and the partition's keys).
    pub(crate) fn assert_invariants(&self) {
        assert!(
            self.partition.exists() == (self.group != CATALOG && self.adapter.own_state().is_none()),
            "every replica has a partition, except those of the catalog and of gossip"
        );
        assert!(
            self.descriptor.as_ref().is_none_or(|descriptor| descriptor.id == self.group),
            "a replica follows the descriptor of its own group"
        );
        assert!(self.reload.is_none() || !self.leads(), "a replica without valid data takes no writes");
        self.output.assert_invariants(self.partition.applied_index());
        self.requests.assert_invariants(self.listings.values().copied().chain(self.reads_at_work.tickets()));
        self.locks.assert_invariants();
        self.hold.assert_invariants();
        self.waiters.assert_invariants();
        self.partition.assert_invariants();
        if let Some(store) = self.adapter().convergent_store() {
            store.assert_invariants();
        }
    }
}
