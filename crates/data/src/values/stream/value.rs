//! A stream is a collection whose items are the entries. The index holds the rest, under these keys:
//!
//! ```text
//! h                        last id, greatest deleted id, entries added
//! g name                   a group: last delivered id, entries read
//! c <group> name           a consumer: when it was last seen and, since cluster version 3, last active
//! p <group> id             a pending entry: delivery time, delivery count, consumer number
//! o <group> <consumer> id  the same entry, listed under its consumer
//! n <group> <consumer>     a consumer's name
//! s                        the last number given to a group or consumer
//! ```
//! `<group>` and `<consumer>` are numbers, so that a long name is not repeated for every pending entry. [`idle`] and
//! [`producers`] add further keys.

pub(crate) mod idle;
mod index;
pub(crate) mod producers;
#[cfg(test)]
mod tests;

use core::ops::Range;

use crate::containers::tree::MIN_BULK_ITEMS;
use crate::containers::tree::runs::{Position, access};
use crate::containers::{Joined, join, tail, u64_at, u128_at};
use crate::values::collection::Collection;
use index::{few_with_prefix, remove_with_prefix, take, update};

/// An id has the milliseconds in its high half and the sequence number in its low half.
pub(crate) type Id = u128;

pub(crate) fn id_text(id: Id) -> String {
    [itoa::Buffer::new().format((id >> 64) as u64), "-", itoa::Buffer::new().format(id as u64)].concat()
}

/// Packed items of an index, with `delta_ms` added to every stamp. Clients use times before February 1970 to mean "long
/// ago". Those stay as they are, which keeps the order of the idle lists.
pub(crate) fn shift_times(items: &[u8], delta_ms: i64) -> Vec<u8> {
    const LONG_AGO_MS: u64 = 1 << 32;
    let shift = |bytes: &mut [u8], offset: usize| {
        if let Some(time) = bytes.get_mut(offset..).and_then(<[u8]>::first_chunk_mut)
            && let at_ms @ LONG_AGO_MS.. = u64::from_be_bytes(*time)
        {
            *time = at_ms.saturating_add_signed(delta_ms).max(LONG_AGO_MS).to_be_bytes();
        }
    };
    let mut out = Vec::with_capacity(items.len());
    for (key, value) in crate::containers::packed::Reader(items) {
        let (mut key, mut value) = (join(&[key]), join(&[value]));
        match key.first() {
            Some(b'c') => [8, 16].into_iter().for_each(|offset| shift(&mut value, offset)),
            Some(b'p' | b'u') => shift(&mut value, 0),
            Some(b't') => shift(&mut key, 9),
            _ => {}
        }
        crate::containers::packed::push(&mut out, (&key, &value));
    }
    out
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Header {
    pub(crate) last: Id,
    pub(crate) max_deleted: Id,
    pub(crate) added: u64,
}

#[derive(Clone, Copy)]
pub(crate) struct Group {
    pub(crate) number: u64,
    pub(crate) last: Id,
    /// Entries read since the stream was created, if known.
    pub(crate) read: Option<u64>,
}

#[derive(Clone, Copy)]
pub(crate) struct Consumer {
    pub(crate) number: u64,
    pub(crate) seen_ms: u64,
    /// When an entry was last delivered to it or claimed by it.
    pub(crate) active_ms: Option<u64>,
}

/// The consumer number of a pending entry that `XNACK` has released. Its delivery time is 0.
pub(crate) const NO_CONSUMER: u64 = 0;

/// An entry that was delivered and is not yet acknowledged.
#[derive(Clone, Copy)]
pub(crate) struct Pending {
    pub(crate) id: Id,
    pub(crate) delivered_ms: u64,
    pub(crate) deliveries: u64,
    pub(crate) consumer: u64,
}

impl Group {
    fn decode(value: &[u8]) -> Group {
        Group { number: u64_at(value, 0), last: u128_at(value, 8), read: u64_at(value, 24).checked_sub(1) }
    }

    fn key(self, tag: u8, rest: &[u8]) -> Joined {
        join(&[&[tag], &self.number.to_be_bytes(), rest])
    }

    /// The key of a pending entry in the group's list, or in a consumer's.
    fn pending_key(self, consumer: Option<u64>, id: Id) -> Joined {
        let (group, id) = (self.number.to_be_bytes(), id.to_be_bytes());
        match consumer {
            None => join(&[b"p", &group, &id]),
            Some(consumer) => join(&[b"o", &group, &consumer.to_be_bytes(), &id]),
        }
    }
}

impl Pending {
    pub(crate) fn decode(id: Id, value: &[u8]) -> Pending {
        Pending {
            id,
            delivered_ms: u64_at(value, 0),
            deliveries: u64_at(value, 8),
            consumer: u64_at(value, 16),
        }
    }

    fn encode(self) -> [u8; 24] {
        let parts = [self.delivered_ms, self.deliveries, self.consumer].map(u64::to_be_bytes);
        parts.as_flattened().try_into().expect("three numbers")
    }
}

/// What the header and the first entry tell about positions in a stream.
struct Extent {
    header: Header,
    first: Id,
    len: usize,
    /// Whether to count as Redis 8 does, which knows more positions than 7.0 and avoids some wrong ones.
    revised: bool,
}

impl Extent {
    /// Whether `XDEL` may have left a gap at or after `id`.
    fn has_gap_from(&self, id: Id) -> bool {
        self.len > 0 && self.header.max_deleted != 0 && self.header.max_deleted >= id.max(self.first)
    }

    /// Whether the entry that a group reads next is the next that was added.
    fn continues(&self, group: Group, next: Id) -> bool {
        match self.revised {
            true => group.last >= self.first && !self.has_gap_from(group.last),
            false => !self.has_gap_from(next),
        }
    }

    /// How many entries were ever added up to `id`, where the header is enough to tell.
    fn added_until(&self, id: Id) -> Option<u64> {
        let Extent { header, first, len, revised } = *self;
        if revised && len > 0 && id != 0 && id < header.max_deleted {
            return None;
        }
        if header.added == 0 || id == header.last || (len == 0 && id < header.last) {
            return Some(header.added);
        }
        let trimmed = header.added.saturating_sub(len as u64);
        (id <= first && !self.has_gap_from(0)).then(|| trimmed + u64::from(id == first))
    }
}

impl Consumer {
    fn decode(value: &[u8]) -> Consumer {
        let seen_ms = u64_at(value, 8);
        let active_ms = if value.len() > 16 { u64_at(value, 16).checked_sub(1) } else { Some(seen_ms) };
        Consumer { number: u64_at(value, 0), seen_ms, active_ms }
    }
}

impl Collection<'_> {
    fn put_metadata(&mut self, key: &[u8], parts: &[&[u8]]) {
        self.changed = true;
        self.index.put(key, &join(parts));
    }

    pub(crate) fn header(&self) -> Header {
        let value = self.index.get(b"h").unwrap_or_default();
        Header { last: u128_at(value, 0), max_deleted: u128_at(value, 16), added: u64_at(value, 32) }
    }

    pub(crate) fn set_header(&mut self, Header { last, max_deleted, added }: Header) {
        self.put_metadata(b"h", &[&last.to_be_bytes(), &max_deleted.to_be_bytes(), &added.to_be_bytes()]);
    }

    /// Where an entry is. Unlike its fields, that is mostly known without the disk.
    fn locate(&self, id: Id) -> Position {
        self.trees().map_or(Err(0), |[entries, _]| entries.locate(id))
    }

    /// The rank of an entry, if it exists.
    pub(crate) fn entry_rank(&self, id: Id) -> Option<usize> {
        self.locate(id).ok()
    }

    /// The number of entries with a smaller id.
    pub(crate) fn count_before(&self, id: Id) -> usize {
        self.locate(id).unwrap_or_else(|rank| rank)
    }

    /// The number of entries with this id or a smaller one.
    pub(crate) fn count_through(&self, id: Id) -> usize {
        self.locate(id).map_or_else(|rank| rank, |rank| rank + 1)
    }

    /// The ranks of the entries from `first` to `last`, both included.
    pub(crate) fn entry_ranks(&self, first: Id, last: Id) -> Range<usize> {
        let start = self.count_before(first);
        start..start.max(self.count_through(last))
    }

    pub(crate) fn ranks_after(&self, id: Id) -> Range<usize> {
        self.count_through(id)..self.len()
    }

    /// The id of the entry with this rank.
    pub(crate) fn id_at(&self, rank: usize) -> Option<Id> {
        self.trees().and_then(|[entries, _]| entries.key_at(rank))
    }

    /// The ids of the entries with these ranks.
    pub(crate) fn ids(&self, ranks: Range<usize>) -> impl Iterator<Item = Id> {
        self.trees().map(|[entries, _]| entries.keys(ranks)).into_iter().flatten()
    }

    /// Finds where entries are. It is quickest for ascending ids.
    pub(crate) fn entry_locator(&self) -> impl FnMut(Id) -> Position {
        let mut locator = self.trees().map(|[entries, _]| entries.locator());
        move |id| locator.as_mut().map_or(Err(0), |locate| locate(id))
    }

    /// Tells whether entries exist, without their fields. It is quickest for ascending ids.
    pub(crate) fn entry_tester(&self) -> impl FnMut(Id) -> bool {
        let has_runs = self.has_runs();
        let mut locate = self.entry_locator();
        let mut cursor = self.trees().map(|[entries, _]| entries.cursor());
        move |id| match &mut cursor {
            Some(cursor) if !has_runs => cursor.get(&id.to_be_bytes()).is_some(),
            _ => locate(id).is_ok(),
        }
    }

    /// Ids with their packed fields.
    pub(crate) fn entries(&self, ranks: Range<usize>, reverse: bool) -> impl Iterator<Item = (Id, &[u8])> {
        self.range(ranks, reverse).map(|(id, fields)| (u128_at(id, 0), fields))
    }

    /// Looks up the fields of entries. It is quickest for ascending ids.
    pub(crate) fn entry_finder<'s>(&'s self) -> impl FnMut(Id) -> Option<&'s [u8]> {
        let mut cursor = self.trees().map(|[entries, _]| entries.cursor());
        // The search for a missing entry would read a run for nothing.
        let mut locator = self.has_runs().then(|| self.entry_locator());
        move |id| {
            let is_missing = locator.as_mut().is_some_and(|locate| locate(id).is_err());
            if is_missing { None } else { cursor.as_mut()?.get(&id.to_be_bytes()) }
        }
    }

    /// Looks up a group's pending entries. It is quickest for ascending ids.
    pub(crate) fn pending_finder(&self, group: Group) -> impl FnMut(Id) -> Option<Pending> {
        let mut cursor = self.index.cursor();
        move |id| cursor.get(&group.pending_key(None, id)).map(|value| Pending::decode(id, value))
    }

    /// The id of the first entry; 0 if there is none.
    pub(crate) fn first_id(&self) -> Id {
        self.trees().and_then(|[entries, _]| entries.first_prefix()).unwrap_or(0)
    }

    /// Whether some entry has a greater id. It never needs the disk.
    pub(crate) fn has_entry_after(&self, id: Id) -> bool {
        self.trees().and_then(|[entries, _]| entries.last_prefix()).is_some_and(|last| last > id)
    }

    /// The number of entries with a greater id. It never needs the disk, and so may count the other entries of a run too.
    pub(crate) fn count_after(&self, id: Id) -> usize {
        match self.has_runs() {
            false => self.ranks_after(id).len(),
            true if !self.has_entry_after(id) => 0,
            true => access::estimate(|| self.ranks_after(id).len()).unwrap_or(0).max(1),
        }
    }

    /// A number that no group or consumer of this stream has had.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.take_numbers(1)
    }

    /// The first of `count` consecutive such numbers.
    fn take_numbers(&mut self, count: usize) -> u64 {
        let mut last = 0;
        update(&mut self.index, b"s", |old| {
            last = u64_at(old.unwrap_or_default(), 0);
            last.wrapping_add(count as u64).to_be_bytes()
        });
        self.changed = true;
        last.wrapping_add(1)
    }

    pub(crate) fn group(&self, name: &[u8]) -> Option<Group> {
        self.index.get(&join(&[b"g", name])).map(Group::decode)
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = (&[u8], Group)> {
        self.index
            .range(few_with_prefix(&self.index, b"g"))
            .map(|(key, value)| (tail(key, 1), Group::decode(value)))
    }

    pub(crate) fn set_group(&mut self, name: &[u8], Group { number, last, read }: Group) {
        let read = read.map_or(0, |read| read.saturating_add(1));
        self.put_metadata(
            &join(&[b"g", name]),
            &[&number.to_be_bytes(), &last.to_be_bytes(), &read.to_be_bytes()],
        );
    }

    pub(crate) fn remove_group(&mut self, name: &[u8]) -> bool {
        let Some(group) = take(&mut self.index, &join(&[b"g", name]), Group::decode) else { return false };
        let mut remove = |tag| remove_with_prefix(&mut self.index, &group.key(tag, &[]));
        // Without consumers there are no names, and without pending entries there are no lists of them.
        for (tag, dependent) in [(b'c', &b"n"[..]), (b'p', b"otu"), (b'i', b"")] {
            if remove(tag) {
                dependent.iter().for_each(|tag| _ = remove(*tag));
            }
        }
        self.changed = true;
        true
    }

    pub(crate) fn consumer(&self, group: Group, name: &[u8]) -> Option<Consumer> {
        self.index.get(&group.key(b'c', name)).map(Consumer::decode)
    }

    pub(crate) fn consumers(&self, group: Group) -> impl Iterator<Item = (&[u8], Consumer)> {
        let ranks = few_with_prefix(&self.index, &group.key(b'c', &[]));
        self.index.range(ranks).map(|(key, value)| (tail(key, 9), Consumer::decode(value)))
    }

    pub(crate) fn consumer_name(&self, group: Group, consumer: u64) -> &[u8] {
        self.index.get(&group.key(b'n', &consumer.to_be_bytes())).unwrap_or_default()
    }

    /// Looks up the names of a group's consumers. Asking for the same one again needs no search.
    pub(crate) fn name_finder<'s>(&'s self, group: Group) -> impl FnMut(u64) -> &'s [u8] {
        let mut last = None;
        move |consumer| match last {
            Some((number, name)) if number == consumer => name,
            _ => last.insert((consumer, self.consumer_name(group, consumer))).1,
        }
    }

    /// Marks a consumer as seen, creating it if needed. Returns its number.
    pub(crate) fn see_consumer(&mut self, group: Group, name: &[u8], now_ms: u64) -> u64 {
        let number = self.consumer(group, name).map(|consumer| consumer.number).unwrap_or_else(|| {
            let number = self.next_number();
            self.put_metadata(&group.key(b'n', &number.to_be_bytes()), &[name]);
            number
        });
        self.put_metadata(&group.key(b'c', name), &[&number.to_be_bytes(), &now_ms.to_be_bytes()]);
        number
    }

    /// Like [`Collection::see_consumer`], but also keeps the time of the last activity, which becomes `now_ms` if `is_active` is set.
    pub(crate) fn touch_consumer(&mut self, group: Group, name: &[u8], now_ms: u64, is_active: bool) -> u64 {
        let before = self.consumer(group, name);
        let number =
            before.map_or_else(|| self.see_consumer(group, name, now_ms), |consumer| consumer.number);
        let active_ms = if is_active { Some(now_ms) } else { before.and_then(|consumer| consumer.active_ms) };
        let parts = [number, now_ms, active_ms.map_or(0, |at| at.saturating_add(1))].map(u64::to_be_bytes);
        self.put_metadata(&group.key(b'c', name), &[parts.as_flattened()]);
        number
    }

    /// Returns the number of pending entries that the consumer had.
    pub(crate) fn remove_consumer(&mut self, group: Group, name: &[u8]) -> usize {
        let Some(Consumer { number, .. }) = self.consumer(group, name) else { return 0 };
        let ids: Vec<Id> =
            self.pending_between(group, Some(number), 0, Id::MAX).map(|pending| pending.id).collect();
        self.index.delete(&group.key(b'c', name));
        self.index.delete(&group.key(b'n', &number.to_be_bytes()));
        self.changed = true;
        self.acknowledge_all(group, ids)
    }

    pub(crate) fn pending(&self, group: Group, id: Id) -> Option<Pending> {
        self.search_pending(group, id).1
    }

    /// The rank that a pending entry has or would have in the index, and the entry.
    fn search_pending(&self, group: Group, id: Id) -> (usize, Option<Pending>) {
        let (rank, value) = self.index.search(&group.pending_key(None, id));
        (rank, value.map(|value| Pending::decode(id, value)))
    }

    pub(crate) fn pending_count(&self, group: Group, consumer: Option<u64>) -> usize {
        self.pending_ranks(group, consumer, 0, Id::MAX).len()
    }

    /// The pending entries that have no consumer.
    pub(crate) fn released_count(&self, group: Group) -> usize {
        few_with_prefix(&self.index, &group.key(b'o', &NO_CONSUMER.to_be_bytes())).len()
    }

    /// Where the index lists the pending entries from `first` to `last`.
    pub(crate) fn pending_ranks(
        &self,
        group: Group,
        consumer: Option<u64>,
        first: Id,
        last: Id,
    ) -> Range<usize> {
        self.index.between(&group.pending_key(consumer, first), &group.pending_key(consumer, last))
    }

    /// The number of a group's pending entries, with the first and the last id, unless it has none.
    pub(crate) fn pending_extent(&self, group: Group) -> Option<(usize, [Id; 2])> {
        let ranks = Some(self.pending_ranks(group, None, 0, Id::MAX)).filter(|ranks| !ranks.is_empty())?;
        let id_at = |rank| self.index.at(rank)?.0.last_chunk().copied().map(Id::from_be_bytes);
        Some((ranks.len(), [id_at(ranks.start)?, id_at(ranks.end - 1)?]))
    }

    pub(crate) fn group_count(&self) -> usize {
        few_with_prefix(&self.index, b"g").len()
    }

    /// The consumers of one group, or of all.
    pub(crate) fn consumer_count(&self, group: Option<Group>) -> usize {
        let prefix = group.map_or_else(|| join(&[b"c"]), |group| group.key(b'c', &[]));
        few_with_prefix(&self.index, &prefix).len()
    }

    /// An upper bound on the consumers of the group with this name. Consumers come first in the index, so a stream with few
    /// of them needs no search.
    pub(crate) fn max_consumers(&self, name: &[u8]) -> usize {
        const FEW: usize = 4;
        match self.index.iter().take(FEW).position(|(key, _)| key.first() > Some(&b'c')) {
            Some(of_all_groups) => of_all_groups,
            None => self.group(name).map_or(0, |group| self.consumer_count(Some(group))),
        }
    }

    /// The pending entries of all groups.
    pub(crate) fn total_pending(&self) -> usize {
        self.index.with_prefix(b"p").len()
    }

    /// The pending entries of a group, or of one consumer, from `first` to `last`.
    pub(crate) fn pending_between(
        &self,
        group: Group,
        consumer: Option<u64>,
        first: Id,
        last: Id,
    ) -> impl DoubleEndedIterator<Item = Pending> {
        self.pending_at(group, consumer, self.pending_ranks(group, consumer, first, last))
    }

    /// The pending entries at ranks that [`Collection::pending_ranks`] has returned for the same group and consumer.
    pub(crate) fn pending_at(
        &self,
        group: Group,
        consumer: Option<u64>,
        ranks: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = Pending> {
        let mut find = self.pending_finder(group);
        self.index.range(ranks).filter_map(move |(key, value)| {
            let id = Id::from_be_bytes(*key.last_chunk()?);
            if consumer.is_none() { Some(Pending::decode(id, value)) } else { find(id) }
        })
    }

    pub(crate) fn set_pending(&mut self, group: Group, pending: Pending) {
        self.set_all_pending(group, &[pending]);
    }

    /// Stores a pending entry, and lists it under its consumer.
    fn put_pending(&mut self, group: Group, pending: Pending) {
        self.put_pending_at(group, self.search_pending(group, pending.id), pending);
    }

    /// Does the same with the result of [`Collection::search_pending`].
    fn put_pending_at(&mut self, group: Group, (rank, old): (usize, Option<Pending>), pending: Pending) {
        let (Pending { id, consumer, .. }, owner) = (pending, old.map(|old| old.consumer));
        let (key, value) = (group.pending_key(None, id), pending.encode());
        match owner {
            Some(_) => self.index.replace(rank, (&key, &value)),
            None => self.index.insert(rank, (&key, &value)),
        }
        self.changed = true;
        if owner != Some(consumer) {
            if owner.is_some() {
                self.index.delete(&group.pending_key(owner, id));
            }
            self.put_metadata(&group.pending_key(Some(consumer), id), &[]);
        }
    }

    /// Applies [`Collection::set_pending`] to entries with distinct, ascending ids.
    pub(crate) fn set_all_pending(&mut self, group: Group, entries: &[Pending]) {
        self.note_deliveries(group, entries);
        if entries.len() < MIN_BULK_ITEMS {
            return entries.iter().for_each(|pending| self.put_pending(group, *pending));
        }
        let mut owners = vec![None; entries.len()];
        let edits =
            entries.iter().map(|pending| (group.pending_key(None, pending.id), Some(pending.encode())));
        self.index.edit_sorted(edits, |at, old| owners[at] = Some(Pending::decode(0, old).consumer));
        let moved =
            || entries.iter().zip(&owners).filter(|(pending, owner)| **owner != Some(pending.consumer));
        let removed = moved().filter_map(|(pending, owner)| Some(((*owner)?, false, pending.id)));
        self.edit_owners(
            group,
            removed.chain(moved().map(|(new, _)| (new.consumer, true, new.id))).collect(),
        );
        self.changed = true;
    }

    /// Changes the consumers' lists. Each change is a consumer, whether to add the id, and the id.
    fn edit_owners(&mut self, group: Group, mut changes: Vec<(u64, bool, Id)>) {
        changes.sort_by_key(|&(consumer, _, id)| (consumer, id));
        let edit = |(consumer, adds, id): (u64, bool, Id)| {
            (group.pending_key(Some(consumer), id), adds.then_some([]))
        };
        self.index.edit_sorted(changes.into_iter().map(edit), |_, _| {});
    }

    /// Returns how many of the entries were pending.
    pub(crate) fn acknowledge_all(&mut self, group: Group, mut ids: Vec<Id>) -> usize {
        if ids.len() < MIN_BULK_ITEMS {
            return ids.into_iter().filter(|id| self.acknowledge(group, *id)).count();
        }
        ids.sort_unstable();
        ids.dedup();
        self.forget_deliveries(group, &ids);
        let (edits, mut changes) =
            (ids.iter().map(|id| (group.pending_key(None, *id), None::<&[u8]>)), Vec::new());
        self.index
            .edit_sorted(edits, |at, old| changes.push((Pending::decode(0, old).consumer, false, ids[at])));
        let count = changes.len();
        self.edit_owners(group, changes);
        self.changed |= count > 0;
        count
    }

    /// Returns whether the entry was pending.
    pub(crate) fn acknowledge(&mut self, group: Group, id: Id) -> bool {
        let owner = |value: &[u8]| Pending::decode(id, value).consumer;
        let Some(consumer) = take(&mut self.index, &group.pending_key(None, id), owner) else { return false };
        self.changed = true;
        self.forget_deliveries(group, &[id]);
        self.index.delete(&group.pending_key(Some(consumer), id));
        true
    }

    fn extent(&self, revised: bool) -> Extent {
        Extent { header: self.header(), first: self.first_id(), len: self.len(), revised }
    }

    /// Moves a group past each of the entries `ids`.
    pub(crate) fn advance_group(&self, group: &mut Group, ids: impl Iterator<Item = Id>, revised: bool) {
        let extent = self.extent(revised);
        for id in ids {
            group.read = match group.read {
                Some(read) if extent.continues(*group, id) => Some(read.saturating_add(1)),
                _ => extent.added_until(id),
            };
            group.last = id;
        }
    }

    /// The number of entries that a group has yet to read, if known.
    pub(crate) fn lag(&self, group: Group, revised: bool) -> Option<i64> {
        let extent = self.extent(revised);
        if revised && (extent.len == 0 || group.last.max(extent.header.max_deleted) < extent.first) {
            return Some(extent.len as i64);
        }
        let added = extent.header.added;
        let counted = group.read.filter(|_| added > 0 && !extent.has_gap_from(group.last));
        counted.or_else(|| extent.added_until(group.last)).map(|read| added.wrapping_sub(read) as i64)
    }
}
