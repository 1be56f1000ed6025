//! Access to the components of a partition, for Keypact's own crates.

use super::Partition;
use crate::command::cost::Estimates;
use crate::entry::relocation::source::Source;
use crate::entry::relocation::target::Target;
use crate::key_log::ChangedKeys;
use crate::store::feed::Feed;
use crate::store::spill::{Spiller, Storage};
use crate::store::trackers::Trackers;
use crate::store::walks::{Walker, Walks};

#[doc(hidden)]
impl Partition {
    /// The change feed.
    #[inline(always)]
    pub fn feed(&self) -> &Feed {
        &self.store.feed
    }

    /// The change feed, for changes to its local state.
    #[inline(always)]
    pub fn feed_mut(&mut self) -> &mut Feed {
        &mut self.store.feed
    }

    /// The state as the source of a relocation.
    #[inline(always)]
    pub fn source(&self) -> &Source {
        &self.store.scope.source
    }

    /// The state as the target of a relocation.
    #[inline(always)]
    pub fn target(&self) -> &Target {
        &self.store.target
    }

    /// The passes over the keys that are in progress.
    #[inline(always)]
    pub fn walks(&self) -> &Walks {
        &self.store.walks
    }

    /// Begins, advances and ends those passes.
    #[inline(always)]
    pub fn walker(&mut self) -> Walker<'_> {
        Walker { store: &mut self.store }
    }

    /// How much is stored, and what is on disk.
    #[inline(always)]
    pub fn storage(&self) -> Storage<'_> {
        self.store.storage()
    }

    /// Moves values to disk and back.
    #[inline(always)]
    pub fn spiller(&mut self) -> Spiller<'_> {
        Spiller { store: &mut self.store }
    }

    /// What commands would take, given the current state.
    #[inline(always)]
    pub fn estimates(&self) -> Estimates<'_> {
        Estimates { store: &self.store }
    }

    /// What the local search indexes have yet to learn.
    pub fn trackers(&mut self) -> &mut Trackers {
        &mut self.store.trackers
    }

    /// The log of changed keys. A change's cause is the index of its entry; expiry has none.
    pub fn changed_keys(&mut self) -> &mut ChangedKeys {
        &mut self.store.local.changed_keys
    }
}
