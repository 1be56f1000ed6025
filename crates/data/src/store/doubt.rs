//! What a store notes about a panic, so that its replica knows what can still be trusted.
//!
//! The undo log reverts a command that panics between the store's edits. An edit that is itself interrupted may have dropped the old
//! value or updated half of the totals, and so may an undo. The store is then *in doubt*, and its replica must reload it.
//!
//! The notes are made while the stack unwinds, so an edit that ends normally executes no instruction for them.

use super::Store;
use crate::containment::contain;

/// Calls `note` when it is dropped.
struct Unfinished<'a, F: FnMut(&mut Store)> {
    store: &'a mut Store,
    note: F,
}

impl<F: FnMut(&mut Store)> Drop for Unfinished<'_, F> {
    fn drop(&mut self) {
        (self.note)(self.store);
    }
}

impl Store {
    /// Runs `work`, and then `note` if that panics. `note` must not panic, because that would abort the process.
    #[inline(always)]
    pub(super) fn noting_panic<T>(
        &mut self,
        note: impl FnMut(&mut Store),
        work: impl FnOnce(&mut Store) -> T,
    ) -> T {
        let unfinished = Unfinished { store: self, note };
        let result = work(unfinished.store);
        core::mem::forget(unfinished);
        result
    }

    /// Runs steps that leave the store consistent only if all of them end.
    #[inline(always)]
    pub(super) fn edit<T>(&mut self, steps: impl FnOnce(&mut Store) -> T) -> T {
        self.noting_panic(|store| store.is_in_doubt = true, steps)
    }

    /// Runs a part of an evaluation that nothing could revert, unless the store is in doubt. A panic leaves it in doubt.
    #[inline]
    pub(crate) fn attempt(&mut self, work: impl FnOnce(&mut Store)) {
        if !self.is_in_doubt && contain(|| work(self)).is_err() {
            self.is_in_doubt = true;
        }
    }
}
