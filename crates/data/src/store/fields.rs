//! Removing the expired fields of hashes.
//!
//! No result depends on when this happens, since commands treat an expired field as missing.

use std::panic::resume_unwind;

use super::slot::{Paged, Slot};
use super::{FIELDS_PER_KEY, Location, Store};
use crate::containers::join;
use crate::containment::injected;
use crate::disk::ReadFailed;
use crate::events::Class;
use crate::store::feed::effects::Edit;
use crate::store::feed::{Cause, Operation};
use crate::values::Kind;
use crate::values::collection::Collection;

impl Store {
    /// The earliest deadline of a field that may be removed. None may during a split, whose cursor counts fields.
    #[inline]
    pub(crate) fn next_field_deadline(&self) -> Option<u64> {
        self.contents.field_deadlines.first().filter(|_| !self.scope.splitting && !self.is_expiry_paused())
    }

    /// Removes up to `limit` fields that have expired. Each hash counts as at least [`FIELDS_PER_KEY`], and one that
    /// has no other fields as no more.
    pub(super) fn remove_expired_fields(&mut self, mut limit: usize) {
        let now_ms = self.now_ms;
        while limit > 0
            && !self.scope.splitting
            && let Some((deadline, at)) = self.contents.field_deadlines.first_until(now_ms)
        {
            let slot = self.contents.with_first_field_deadline(deadline, at);
            let (key, is_visible) = (join(&[slot.key()]), slot.is_visible(now_ms));
            if self.transactions.pins(&key) {
                return;
            }
            let removed = match is_visible {
                _ if self.scope.is_leftover(&key) => {
                    self.discard(at, &key);
                    1
                }
                true => match self.or_give_up(&key, |store| store.load_and_expire_fields(at, &key, limit)) {
                    Some(Ok(removed)) => removed,
                    Some(Err(_)) => return,
                    None => 1,
                },
                false => {
                    self.expire_key(at, &key);
                    1
                }
            };
            limit = limit.saturating_sub(removed.max(FIELDS_PER_KEY));
        }
    }

    /// Removes up to `limit` expired fields of one hash, and returns their number.
    fn load_and_expire_fields(
        &mut self,
        at: Location,
        key: &[u8],
        limit: usize,
    ) -> Result<usize, ReadFailed> {
        let now_ms = self.now_ms;
        self.load_key(key)?;
        Ok(self.expiring(at, key, |store| {
            store.record_expiry(key, |edit| {
                edit.add_many(Operation::DeleteFields, edit.after.expired_fields(now_ms).take(limit))
            });
            store.expire_fields(at, key, |hash| hash.remove_expired(now_ms, limit))
        }))
    }

    /// About how much of `limit` [`Store::remove_expired_fields`] would use at `at_ms`.
    pub(super) fn due_fields(&self, at_ms: u64, limit: usize) -> usize {
        let mut count = 0;
        for (deadline, at) in self.contents.field_deadlines.iter() {
            if deadline > at_ms || count >= limit || self.next_field_deadline().is_none() {
                break;
            }
            let slot = self.contents.with_first_field_deadline(deadline, at);
            let hash = Some(slot)
                .filter(|slot| slot.is_visible(at_ms) && !slot.is_cold())
                .and_then(Slot::expiring_hash);
            count += hash.map_or(0, |hash| hash.expired_count(at_ms)).max(FIELDS_PER_KEY);
        }
        count.min(limit)
    }

    /// Removes those of `fields` that have expired, so that a write finds them missing.
    #[inline]
    pub(crate) fn remove_if_expired<'f>(&mut self, key: &[u8], fields: impl Iterator<Item = &'f [u8]>) {
        let now_ms = self.now_ms;
        if self.contents.field_deadlines.first_until(now_ms).is_none() {
            return;
        }
        let at = self.locate(key);
        let hash = self.visible(at, key, now_ms).and_then(Slot::expiring_hash);
        let Some(hash) = hash.filter(|hash| hash.expired_count(now_ms) > 0) else { return };
        let expired: Vec<&[u8]> = fields.filter(|field| hash.has_expired(field, now_ms)).collect();
        if !expired.is_empty() {
            self.record_expiry(key, |edit| edit.add(Operation::DeleteFields, &expired));
            self.expire_fields(at, key, |hash| {
                expired.iter().filter(|field| hash.delete_field(field)).count()
            });
        }
    }

    /// Records the expired fields that are about to be removed.
    fn record_expiry(&mut self, key: &[u8], describe: impl FnOnce(&mut Edit<'_>)) {
        self.with_cause(Cause::Expired, |store| store.record_edit(key, Kind::Hash, describe));
    }

    /// Lets `remove` take expired fields from a hash that has others, and returns how many it took. This is not an access.
    /// It does not end watches either: a registration ends by itself at the first deadline that follows it.
    fn expire_fields(
        &mut self,
        at: Location,
        key: &[u8],
        remove: impl FnOnce(&mut Collection<'static>) -> usize,
    ) -> usize {
        self.edit(|store| store.remove_and_report_fields(at, key, remove))
    }

    fn remove_and_report_fields(
        &mut self,
        at: Location,
        key: &[u8],
        remove: impl FnOnce(&mut Collection<'static>) -> usize,
    ) -> usize {
        if self.must_save(at, key) {
            self.save(at, key, self.contents.find(at, key).cloned());
        }
        let removed = self.contents.modify(at, key, |slot| {
            let Some(Paged::Collection(hash)) = slot.paged_mut() else { return 0 };
            let count = remove(hash);
            hash.take_changed();
            slot.compact();
            count
        });
        let count = removed.unwrap_or_else(|panic| resume_unwind(panic)).unwrap_or(0);
        self.record_for_copy(at, key, true);
        if self.expires_plainly(at) {
            self.mark_expired_plainly(key);
            return count;
        }
        let watches = core::mem::take(&mut self.watches);
        self.mark_changed(key, None);
        self.watches = watches;
        self.report_expired_fields(key, count);
        count
    }

    fn report_expired_fields(&mut self, key: &[u8], count: usize) {
        injected::panic_on_key(key, injected::IN_EXPIRY);
        let evaluated = self.journal.last_mut().map(|frame| &mut frame.tally.expired_fields);
        *evaluated.unwrap_or(&mut self.local.expired_fields) += count as u64;
        self.notify(Class::Hash, "hexpired", key);
    }

    /// Counts and announces the removal of an entry that had expired, by its own deadline or by its last field's.
    pub(super) fn report_expired(&mut self, old: &Slot) {
        injected::panic_on_key(old.key(), injected::IN_EXPIRY);
        if old.deadline().is_some_and(|deadline| deadline <= self.now_ms) {
            *self.journal.last_mut().map_or(&mut self.local.expired, |frame| &mut frame.tally.expired) += 1;
            self.notify(Class::Expired, "expired", old.key());
        } else {
            self.report_expired_fields(old.key(), old.item_count());
            self.notify(Class::Generic, "del", old.key());
        }
    }
}
