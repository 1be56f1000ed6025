//! The streams that wait for the same thing.

use keypact_protocol::GroupId;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Origin, Resume};
use keypact_support::table::Table;

/// A set that keeps the order of arrival.
#[derive(Default)]
pub(crate) struct Origins {
    ordered: Vec<Origin>,
    members: Table<Origin, ()>,
}

impl Origins {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.ordered.is_empty()
    }

    pub(crate) fn insert(&mut self, origin: Origin) {
        if self.members.insert(origin, ()).is_none() {
            self.ordered.push(origin);
        }
    }

    /// Resumes the streams in order, and forgets them.
    pub(crate) fn resume(&mut self, group: GroupId, env: &mut Env<'_>) {
        let origins = core::mem::take(self).ordered;
        env.shared.resumes.extend(origins.into_iter().map(|origin| Resume::Stream(group, origin)));
    }

    pub(crate) fn assert_invariants(&self) {
        assert!(
            self.ordered.len() == self.members.len()
                && self.ordered.iter().all(|origin| self.members.contains_key(origin)),
            "each waiting stream is listed once"
        );
    }
}
