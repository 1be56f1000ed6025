//! Removing the keys that have expired, and the way past one whose removal panics.
//!
//! Such a key can be given a *plain expiry*, which leaves out the statistics, the events and most other work that only concerns one replica.
//!
//! Invariant: a plain expiry leaves the same replicated state as any other. So replicas need not agree on the keys that have one.

use keypact_protocol::Bug;

use super::feed::{Cause, Operation};
use super::trackers::Note;
use super::{FIELDS_PER_KEY, Location, Store};
use crate::containers::join;
use crate::disk::damage::SHOWN_KEY_BYTES;
use crate::key_log::Extent;

/// The key whose expiry has panicked.
pub(crate) struct FailedExpiry {
    pub(crate) at: Location,
    /// A long key is cut one byte after what is shown.
    pub(crate) key: Vec<u8>,
}

impl Store {
    /// Removes up to `limit` entries that have expired at `stamp_ms`, by deadline, location and key, and some expired fields.
    #[inline]
    pub(crate) fn remove_expired(&mut self, stamp_ms: u64, limit: usize) {
        self.now_ms = stamp_ms;
        if !self.watches.0.is_empty()
            || self.contents.deadlines.len() + self.contents.field_deadlines.len() > 0
        {
            self.remove_due(stamp_ms, limit);
        }
    }

    #[inline(never)]
    fn remove_due(&mut self, stamp_ms: u64, limit: usize) {
        self.changed |= self.watches.remove_one_expired(stamp_ms);
        if self.is_expiry_paused() {
            return;
        }
        if self.contents.field_deadlines.len() > 0 {
            self.remove_expired_fields(limit * FIELDS_PER_KEY);
        }
        for _ in 0..limit {
            let Some((deadline, at)) = self.contents.deadlines.first_until(stamp_ms) else { return };
            let key = join(&[self.contents.expiring(deadline, at).key()]);
            if self.scope.is_leftover(&key) {
                self.discard(at, &key);
            } else if self.transactions.pins(&key) && !Bug::ExpiryIgnoresLocks.is_planted() {
                return;
            } else {
                self.expire_key(at, &key);
            }
        }
    }

    /// Runs a step of a key's expiry, and notes the key if that panics.
    #[inline]
    pub(super) fn expiring<T>(&mut self, at: Location, key: &[u8], step: impl FnOnce(&mut Store) -> T) -> T {
        let note = |store: &mut Store| {
            let key = key.iter().copied().take(SHOWN_KEY_BYTES + 1).collect();
            store.local.failed_expiry = Some(Box::new(FailedExpiry { at, key }));
        };
        self.noting_panic(note, step)
    }

    pub(super) fn expires_plainly(&self, at: Location) -> bool {
        self.local.plain_expiries.contains(&at.rank())
    }

    /// Removes an entry that has expired.
    pub(super) fn expire_key(&mut self, at: Location, key: &[u8]) {
        self.expiring(at, key, |store| match store.expires_plainly(at) {
            true => store.remove_plainly(at, key, Cause::Expired),
            false => _ = store.replace(at, key, None),
        });
    }

    /// Removes a victim of eviction, and returns whether it was visible. A panic here has the same remedy as one in an expiry.
    pub(crate) fn evict_key(&mut self, key: &[u8]) -> bool {
        let at = self.locate(key);
        self.expiring(at, key, |store| {
            if !store.expires_plainly(at) {
                return store.replace(at, key, None);
            }
            let Some(slot) = store.contents.find(at, key) else { return false };
            let is_visible = slot.is_visible(store.now_ms);
            store.remove_plainly(at, key, if is_visible { Cause::Evicted } else { Cause::Expired });
            is_visible
        })
    }

    #[cold]
    fn remove_plainly(&mut self, at: Location, key: &[u8], cause: Cause) {
        let old = self.contents.swap(at, key, None, self.scope.order);
        self.with_cause(cause, |store| store.record(|_, out| _ = out.add(Operation::Delete, key)));
        self.watches.invalidate(key);
        self.mark_expired_plainly(key);
        self.record_for_copy(at, key, false);
        self.save(at, key, old);
    }

    /// Keeps the indexes, the clients' caches and the blocked clients right, without looking at the value.
    #[cold]
    pub(super) fn mark_expired_plainly(&mut self, key: &[u8]) {
        self.changed = true;
        self.local.changes += 1;
        self.trackers.note(key, Note::Removed);
        self.local.changed_keys.widen(Extent::Unknown);
        self.local.all_ready = self.local.tracks_ready;
    }
}
