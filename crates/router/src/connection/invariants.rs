//! What holds in a connection between batches.

use keypact_shared::ids::SessionId;

use super::Connection;
use crate::stream::Stream;

impl Connection {
    /// `last_generation` is the last that the router has given to any stream.
    pub(crate) fn assert_invariants(&self, session: SessionId, last_generation: u64) {
        assert!(self.queue.session == session, "a connection is registered under its session");
        assert!(
            !self.is_idle() || !self.queue.publishing.is_empty() || self.queue.milestones.are_all_answered(),
            "an idle connection has reached its milestones"
        );
        let groups = &self.streams.groups;
        assert!(groups.is_sorted_by(|a, b| a < b), "a connection has one stream per group, in order");
        assert!(
            self.streams.iter().map(Stream::group).eq(groups.iter().copied()),
            "the index of the streams names their groups"
        );
        self.streams.iter().for_each(|stream| stream.assert_invariants(last_generation));
        self.queue.assert_invariants(self.streams.iter().flat_map(Stream::headers), self.next_order);
    }
}
