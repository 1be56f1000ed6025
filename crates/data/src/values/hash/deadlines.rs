//! The deadlines of a hash's fields are kept in the collection's index, which other hashes leave empty:
//!
//! ```text
//! key                        value
//! 0, deadline, hash, field               in the order of expiry
//! 1, hash, field             deadline
//! ```
//! Only a paged collection has an index, so the first deadline pages a hash. A field is gone at its deadline, whether or not
//! it has been removed, and so is the hash once all its fields are.

use crate::containers::tree::Tree;
use crate::containers::{Joined, join, packed, tail, u64_at};
use crate::values::Kind;
use crate::values::collection::map::{HASH_BYTES, hashed};
use crate::values::collection::{Collection, Items};

/// The latest Unix time in milliseconds that Redis accepts for a field.
pub(crate) const MAX_FIELD_DEADLINE_MS: u64 = (1 << 46) - 1;

const BY_DEADLINE: u8 = 0;
const BY_FIELD: u8 = 1;
/// Where the item's key starts in a `BY_DEADLINE` key.
const ITEM_OFFSET: usize = 9;
/// Added to stored deadlines, so that [`shift_deadlines`] keeps their order even if it moves them below zero.
const BIAS: u64 = 1 << 63;

fn encode(deadline_ms: u64) -> [u8; 8] {
    deadline_ms.saturating_add(BIAS).to_be_bytes()
}

fn decode(bytes: &[u8]) -> u64 {
    u64_at(bytes, 0).saturating_sub(BIAS)
}

fn by_field(item_key: &[u8]) -> Joined {
    join(&[&[BY_FIELD], item_key])
}

/// Packed items of an index, with `delta_ms` added to every deadline.
pub(crate) fn shift_deadlines(items: &[u8], delta_ms: i64) -> Vec<u8> {
    let shifted = |bytes: &[u8]| u64_at(bytes, 0).wrapping_add_signed(delta_ms).to_be_bytes();
    let mut out = Vec::with_capacity(items.len());
    for (key, value) in packed::Reader(items) {
        if key.first() == Some(&BY_DEADLINE) {
            let key = join(&[&[BY_DEADLINE], &shifted(tail(key, 1)), tail(key, ITEM_OFFSET)]);
            packed::push(&mut out, (&key, value));
        } else {
            packed::push(&mut out, (key, &shifted(value)));
        }
    }
    out
}

impl Collection<'_> {
    /// The number of fields that have a deadline. An index that a split or a restore has not loaded whole counts as none, so
    /// that expiry leaves the hash alone until then.
    #[inline]
    pub(crate) fn deadline_count(&self) -> usize {
        if self.index.is_empty() || self.kind() != Kind::Hash {
            return 0;
        }
        let count = self.index.len() / 2;
        if self.index.at(count).is_some_and(|(key, _)| key.first() == Some(&BY_FIELD)) { count } else { 0 }
    }

    /// The deadline with `rank` others before it.
    pub(crate) fn nth_deadline(&self, rank: usize) -> Option<u64> {
        let (key, _) = self.index.at(rank).filter(|_| rank < self.deadline_count())?;
        Some(decode(tail(key, 1)))
    }

    /// The first deadline after `at_ms`.
    pub(crate) fn deadline_after(&self, at_ms: u64) -> Option<u64> {
        self.nth_deadline(self.expired_count(at_ms))
    }

    /// When the last field expires, if all do.
    pub(crate) fn last_field_deadline(&self) -> Option<u64> {
        self.nth_deadline(self.len().checked_sub(1).filter(|_| self.index.len() >= 2 * self.len())?)
    }

    /// The number of fields that have expired at `at_ms` but are not yet removed. Counting takes O(log n) time.
    #[inline]
    pub(crate) fn expired_count(&self, at_ms: u64) -> usize {
        match self.deadline_count() {
            0 => 0,
            count => {
                self.index.search(&join(&[&[BY_DEADLINE], &encode(at_ms.saturating_add(1))])).0.min(count)
            }
        }
    }

    /// The fields that have expired at `at_ms` but are not yet removed, the earliest first.
    pub(crate) fn expired_fields(&self, at_ms: u64) -> impl Iterator<Item = &[u8]> {
        self.index.range(0..self.expired_count(at_ms)).map(|(key, _)| tail(key, ITEM_OFFSET + HASH_BYTES))
    }

    /// The fields that expire after `at_ms`, with their deadlines, the earliest first.
    pub(crate) fn expiring_after(&self, at_ms: u64) -> impl Iterator<Item = (&[u8], u64)> {
        let entries = self.index.range(self.expired_count(at_ms)..self.deadline_count());
        entries.map(|(key, _)| (tail(key, ITEM_OFFSET + HASH_BYTES), decode(tail(key, 1))))
    }

    /// The collection must be a hash.
    #[inline]
    pub(crate) fn field_deadline(&self, field: &[u8]) -> Option<u64> {
        if self.index.is_empty() { None } else { self.index.get(&by_field(&hashed(field))).map(decode) }
    }

    #[inline]
    pub(crate) fn has_expired(&self, field: &[u8], at_ms: u64) -> bool {
        self.field_deadline(field).is_some_and(|deadline_ms| deadline_ms <= at_ms)
    }

    /// The value of a hash's field, unless it has expired at `at_ms`.
    #[inline]
    pub(crate) fn live_field(&self, field: &[u8], at_ms: u64) -> Option<&[u8]> {
        self.field(field).filter(|_| !self.has_expired(field, at_ms))
    }

    /// Sets when a field of a hash expires, in stamp time. The field must exist.
    pub(crate) fn set_field_deadline(&mut self, field: &[u8], deadline_ms: u64) {
        assert!(self.kind() == Kind::Hash, "only the fields of a hash expire");
        self.page();
        if self.deadline_count() == 0 {
            // A restore that failed may have left a part of an index.
            self.index = Tree::default();
        }
        self.persist_field(field);
        let (item_key, deadline) = (hashed(field), encode(deadline_ms));
        self.index.put(&join(&[&[BY_DEADLINE], &deadline, &item_key]), &[]);
        self.index.put(&by_field(&item_key), &deadline);
        self.changed = true;
    }

    /// Removes a field's deadline; returns whether it had one. This must precede the removal of the field.
    #[inline]
    pub(crate) fn persist_field(&mut self, field: &[u8]) -> bool {
        if self.index.is_empty() {
            return false;
        }
        let item_key = hashed(field);
        let (rank, Some(deadline)) = self.index.search(&by_field(&item_key)) else { return false };
        let by_deadline = join(&[&[BY_DEADLINE], deadline, &item_key]);
        self.index.remove(rank..rank + 1);
        self.index.delete(&by_deadline);
        self.changed = true;
        true
    }

    #[inline]
    pub(crate) fn persist_fields<'f>(&mut self, fields: impl Iterator<Item = &'f [u8]>) {
        if !self.index.is_empty() {
            fields.for_each(|field| _ = self.persist_field(field));
        }
    }

    /// Removes a field with its deadline; returns whether it existed.
    pub(crate) fn delete_field(&mut self, field: &[u8]) -> bool {
        self.persist_field(field);
        self.remove_field(field)
    }

    /// Removes up to `limit` fields that have expired at `at_ms`, the earliest first. Returns how many.
    pub(crate) fn remove_expired(&mut self, at_ms: u64, limit: usize) -> usize {
        let count = self.expired_count(at_ms).min(limit);
        let (1.., Items::Paged(items)) = (count, &mut self.items) else { return 0 };
        let before = self.index.clone();
        let mut keys: Vec<&[u8]> = before.range(0..count).map(|(key, _)| tail(key, ITEM_OFFSET)).collect();
        keys.sort_unstable();
        keys.dedup();
        items.edit_sorted(keys.iter().map(|key| (join(&[key]), None::<&[u8]>)), |_, _| {});
        self.index.remove(0..count);
        self.index.edit_sorted(keys.iter().map(|key| (by_field(key), None::<&[u8]>)), |_, _| {});
        count
    }

    /// The collection as a reader at `at_ms` sees it. The time grows with the number of expired fields.
    #[inline]
    pub fn without_expired(mut self, at_ms: u64) -> Self {
        self.remove_expired(at_ms, usize::MAX);
        self
    }

    pub(crate) fn assert_deadlines(&self) {
        assert!(self.index.len() == 2 * self.deadline_count(), "a deadline is indexed twice");
        for (key, _) in self.index.range(0..self.deadline_count()) {
            let field = tail(key, ITEM_OFFSET + HASH_BYTES);
            assert!(self.field(field).is_some(), "a deadline has a field");
            assert!(
                self.field_deadline(field) == Some(decode(tail(key, 1))),
                "both halves of the index agree"
            );
        }
    }
}
