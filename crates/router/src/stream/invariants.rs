//! What holds in a stream between batches.

use super::Stream;
use crate::connection::queue::Header;

impl Stream {
    /// All of its commands, wherever they are.
    pub(crate) fn headers(&self) -> impl Iterator<Item = &Header> {
        let requests = self.sent.iter().map(|sent| &sent.request).chain(&self.waiting);
        self.local.iter().chain(requests.map(|request| &request.header))
    }

    /// `last_generation` is the last that the router has given to any stream.
    pub(crate) fn assert_invariants(&self, last_generation: u64) {
        assert!(self.sent.is_empty() || self.local.is_empty(), "commands are in flight at one node only");
        assert!(
            self.kept.iter().all(|kept| self.local.iter().any(|header| header.order == kept.header.order)),
            "only commands at the local replica have a copy"
        );
        let Some(route) = self.route else {
            return assert!(self.sent.is_empty(), "forwarded commands have a route");
        };
        assert!(route.generation <= last_generation, "a new generation is later than all that were used");
        let places = self.sent.iter().map(|sent| sent.place).chain([route.next_place]);
        assert!(places.is_sorted_by(|a, b| a < b), "forwarded commands have distinct places, in order");
        assert!(
            self.sent.iter().all(|sent| sent.request.header.is_write || !sent.is_resendable),
            "only writes have envelopes or replies in the log"
        );
    }
}
