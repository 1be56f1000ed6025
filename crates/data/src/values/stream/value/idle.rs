//! The idle list holds a group's pending entries in the order of their last delivery, for `XREADGROUP CLAIM`.
//!
//! A group gets this list when it first needs it, so that the others do not pay for it.
//!
//! ```text
//! i <group>               the group has the list
//! t <group> time number   a pending entry's id; the number orders the deliveries of one millisecond
//! u <group> id            its time and number
//! ```

use core::ops::Range;

use super::index::{take, update};
use super::{Collection, Group, Id, NO_CONSUMER, Pending, join, u128_at};
use crate::containers::Item;
use crate::sort::CompactSort;

/// Whether an item of a collection's index marks a group as having the list. No other type has items without a value there.
pub(crate) fn is_list_marker((key, value): Item<'_>) -> bool {
    key.first() == Some(&b'i') && value.is_empty()
}

/// A tag, a group, and a place or an id.
const KEY_BYTES: usize = 1 + 8 + 16;

fn place_of(pending: &Pending, number: u64) -> u128 {
    u128::from(pending.delivered_ms) << 64 | u128::from(number)
}

/// An item of the list: its key, followed by its value.
fn list_item(tag: u8, group: Group, key: u128, value: u128) -> [u8; KEY_BYTES + 16] {
    let mut item = [tag; KEY_BYTES + 16];
    item[1..9].copy_from_slice(&group.number.to_be_bytes());
    item[9..KEY_BYTES].copy_from_slice(&key.to_be_bytes());
    item[KEY_BYTES..].copy_from_slice(&value.to_be_bytes());
    item
}

impl Collection<'_> {
    pub(crate) fn has_idle_list(&self, group: Group) -> bool {
        self.index.get(&group.key(b'i', &[])).is_some()
    }

    fn pending_by_time(&self, group: Group) -> Vec<Pending> {
        let ranks = self.pending_ranks(group, None, 0, Id::MAX);
        let decode = |(key, value)| Pending::decode(u128_at(key, 9), value);
        let mut all: Vec<_> = self.index.range(ranks).map(decode).collect();
        all.compact_sort_by_key(|pending| pending.delivered_ms);
        all
    }

    /// The first call takes O(N log N) time for a group with N pending entries.
    pub(crate) fn ensure_idle_list(&mut self, group: Group) {
        if self.has_idle_list(group) {
            return;
        }
        self.put_metadata(&group.key(b'i', &[]), &[]);
        let all = self.pending_by_time(group);
        if all.is_empty() {
            return;
        }
        let numbers = self.take_numbers(all.len())..;
        let mut places: Vec<_> = all
            .iter()
            .zip(numbers)
            .map(|(pending, number)| (pending.id, place_of(pending, number)))
            .collect();
        let mut list = Vec::with_capacity(2 * places.len());
        list.extend(places.iter().map(|&(id, place)| list_item(b't', group, place, id)));
        places.sort_unstable();
        list.extend(places.iter().map(|&(id, place)| list_item(b'u', group, id, place)));
        let items = list.iter().map(|item| item.split_at(KEY_BYTES));
        // Unless another group has a list, these keys follow all others.
        if self.index.search(b"t").0 == self.index.len() {
            self.index.extend(items, false);
        } else {
            self.index.edit_sorted(items.map(|(key, value)| (join(&[key]), Some(value))), |_, _| {});
        }
    }

    /// Makes an entry pending without a consumer. The list remembers the order of releases.
    pub(crate) fn release(&mut self, group: Group, id: Id, deliveries: u64) {
        self.release_if(group, id, |_| Some(deliveries));
    }

    /// Passes an entry's delivery count to `decide`, or `None` if it is not pending, and releases it with the count that this
    /// returns, if any. Returns whether it did.
    pub(crate) fn release_if(
        &mut self,
        group: Group,
        id: Id,
        decide: impl FnOnce(Option<u64>) -> Option<u64>,
    ) -> bool {
        let (rank, old) = self.search_pending(group, id);
        let Some(deliveries) = decide(old.map(|old| old.deliveries)) else { return false };
        let pending = Pending { id, delivered_ms: 0, deliveries, consumer: NO_CONSUMER };
        if self.has_idle_list(group) {
            self.put_pending_at(group, (rank, old), pending);
        } else {
            // Building the list changes the ranks.
            self.ensure_idle_list(group);
            self.put_pending(group, pending);
        }
        self.relist(group, &pending);
        true
    }

    /// Moves each entry behind all others of its delivery time.
    pub(super) fn note_deliveries(&mut self, group: Group, entries: &[Pending]) {
        if !entries.is_empty() && self.has_idle_list(group) {
            entries.iter().for_each(|pending| self.relist(group, pending));
        }
    }

    fn relist(&mut self, group: Group, pending: &Pending) {
        let (id, place) = (pending.id.to_be_bytes(), place_of(pending, self.next_number()).to_be_bytes());
        let mut listed = None;
        update(&mut self.index, &group.key(b'u', &id), |old| {
            listed = old.map(|old| group.key(b't', old));
            place
        });
        if let Some(listed) = listed {
            self.index.delete(&listed);
        }
        self.put_metadata(&group.key(b't', &place), &[&id]);
    }

    /// Takes entries off the list, because they are no longer pending or no longer in the stream.
    pub(crate) fn forget_deliveries(&mut self, group: Group, ids: &[Id]) {
        if self.has_idle_list(group) {
            ids.iter().for_each(|id| self.unlist(group, *id));
        }
    }

    fn unlist(&mut self, group: Group, id: Id) {
        let key = group.key(b'u', &id.to_be_bytes());
        if let Some(listed) = take(&mut self.index, &key, |place| group.key(b't', place)) {
            self.index.delete(&listed);
            self.changed = true;
        }
    }

    fn idle_ranks(&self, group: Group, until_ms: u64) -> Range<usize> {
        let last = join(&[&until_ms.to_be_bytes(), &u64::MAX.to_be_bytes()]);
        self.index.between(&group.key(b't', &[]), &group.key(b't', &last))
    }

    /// Counts the entries that were last delivered at or before `until_ms`, in O(log N) time. Without the list, it counts
    /// all pending ones.
    pub(crate) fn idle_count(&self, group: Group, until_ms: u64) -> usize {
        match self.has_idle_list(group) {
            true => self.idle_ranks(group, until_ms).len(),
            false => self.pending_count(group, None),
        }
    }

    /// The ids of the entries that were last delivered at or before `until_ms`, the longest idle first.
    pub(crate) fn idle_ids(&self, group: Group, until_ms: u64) -> impl Iterator<Item = Id> {
        let unlisted = if self.has_idle_list(group) { Vec::new() } else { self.pending_by_time(group) };
        let unlisted = unlisted.into_iter().take_while(move |pending| pending.delivered_ms <= until_ms);
        let listed = self.index.range(self.idle_ranks(group, until_ms)).map(|(_, id)| u128_at(id, 0));
        listed.chain(unlisted.map(|pending| pending.id))
    }

    pub(crate) fn assert_idle_lists(&self) {
        let listed = self.index.with_prefix(b"u");
        assert!(listed.len() == self.index.with_prefix(b"t").len(), "a listed entry has one place");
        for (key, _) in self.index.range(listed) {
            assert!(self.index.get(&join(&[b"p", &key[1..]])).is_some(), "a listed entry is pending");
        }
    }
}
