//! Undoes an edit, so that a transaction that meets a limit applies nothing.

use std::mem::take;

use super::Edit;
use crate::convergent::Store;

/// The store before an edit. It shares all pages that the edit does not change.
pub(in crate::convergent) struct Savepoint {
    store: Store,
    unpublished_events: usize,
}

impl Edit<'_> {
    /// Must precede the edit's first change. O(1).
    pub(in crate::convergent) fn savepoint(&mut self) -> Savepoint {
        assert!(self.events.is_empty() && self.removed.is_empty(), "the edit has changed nothing yet");
        // These logs would be copied, and it does no harm if they name keys that have not changed.
        let changed_keys = take(&mut self.store.items.changed_keys);
        let ready_keys = take(&mut self.store.items.ready_keys);
        let store = self.store.clone();
        self.store.items.changed_keys = changed_keys;
        self.store.items.ready_keys = ready_keys;
        Savepoint { store, unpublished_events: self.store.events.len() }
    }

    /// Returns the store to the savepoint, and empties the delta. No peer has seen its dots, so they can be used again.
    pub(in crate::convergent) fn roll_back(&mut self, savepoint: Savepoint) {
        let mut earlier = savepoint.store;
        earlier.items.changed_keys = take(&mut self.store.items.changed_keys);
        earlier.items.ready_keys = take(&mut self.store.items.ready_keys);
        earlier.events = take(&mut self.store.events);
        earlier.events.truncate(savepoint.unpublished_events);
        earlier.discarded = take(&mut self.store.discarded);
        *self.store = earlier;
        self.events = Default::default();
        self.added.clear();
        self.removed.clear();
        self.written_bytes = 0;
        self.reset_bytes = 0;
        self.removed_bytes = 0;
    }
}
