//! The live items of a store, and the indexes over them.

mod invariants;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use keypact_ordering::clock::{Dot, ReplicaId, Span};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::delta::header;
use super::index::Index;
use super::item::{Cell, Count, Deadline, Item, NEVER, Section, keep_latest};
use super::stopwatches::{self, Stopwatches};
use super::value::Parts;
use crate::key_log::{ChangedKeys, Extent};

/// An item with the leading part of its sort key, so that most comparisons do not follow the pointer.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(super) order: (u64, u64),
    pub(crate) item: Arc<Item>,
}

/// Approximate bytes per item besides its key, field and value: the allocation and its index entries.
pub(crate) const ITEM_OVERHEAD: usize = size_of::<Item>() + 16 + 3 * size_of::<Entry>();

/// All fields but the last three are functions of the seed and the set of live items.
#[derive(Clone, Debug, Default)]
pub(crate) struct Items {
    seed: u64,
    /// By key hash, key, section, field hash, field and dot. `order` holds both hashes. Positions are not hashed.
    by_key: Index<Entry>,
    /// The entries of `by_key` that are not the first of their cell. Subtracting them gives the size of a collection.
    duplicates: Index<Entry>,
    /// `order` is the dot.
    by_dot: Index<Entry>,
    /// Deadlines other than `NEVER`, by time and dot.
    deadlines: Index<Entry>,
    /// Resets whose run has no live count, by the run's replica and their own dot.
    unused_resets: Index<Entry>,
    /// One entry for each element of a list or sorted set. Sorted like `by_key`, with the score in place of the field hash.
    pub(super) ranked: Index<Entry>,
    resets: usize,
    keys: usize,
    bytes: usize,
    checksum: u64,
    /// The total size of the items removed so far.
    pub(super) removed_bytes: u64,
    pub(super) changed_keys: ChangedKeys,
    /// The lists and sorted sets that may have gained elements.
    pub(crate) ready_keys: ChangedKeys,
    pub(super) stopwatches: Stopwatches,
}

fn dot_order(dot: Dot) -> (u64, u64) {
    (dot.replica.0, dot.counter)
}

pub(super) fn compare_section(entry: &Entry, hash: u64, key: &[u8], section: Section) -> Ordering {
    entry.order.0.cmp(&hash).then_with(|| (entry.item.key(), entry.item.section).cmp(&(key, section)))
}

pub(super) fn compare_cell(entry: &Entry, order: (u64, u64), cell: Cell<'_>) -> Ordering {
    compare_section(entry, order.0, cell.key, cell.section)
        .then_with(|| (entry.order.1, entry.item.field()).cmp(&(order.1, cell.field)))
}

fn key_rank(index: &Index<Entry>, order: (u64, u64), item: &Item) -> usize {
    let cell = item.cell();
    index.rank(|entry| compare_cell(entry, order, cell).then_with(|| entry.item.dot.cmp(&item.dot)).is_lt())
}

pub(super) fn section_ranks(index: &Index<Entry>, hash: u64, key: &[u8], section: Section) -> Range<usize> {
    index.rank(|entry| compare_section(entry, hash, key, section).is_lt())
        ..index.rank(|entry| compare_section(entry, hash, key, section).is_le())
}

/// Adds an item to, or removes it from, an index sorted by one number and the dot.
fn set_listed(index: &mut Index<Entry>, number: u64, item: &Arc<Item>, listed: bool) {
    let rank =
        index.rank(|entry| entry.order.0.cmp(&number).then_with(|| entry.item.dot.cmp(&item.dot)).is_lt());
    let present = index.get(rank).is_some_and(|entry| entry.item.dot == item.dot);
    if listed && !present {
        index.insert(rank, Entry { order: (number, 0), item: item.clone() });
    } else if present && !listed {
        index.remove(rank);
    }
}

impl Items {
    pub(super) fn new(seed: u64) -> Items {
        Items { seed, ..Items::default() }
    }

    /// No items, under the same seed.
    pub(super) fn emptied(&self) -> Items {
        let mut changed_keys = self.changed_keys.clone();
        changed_keys.widen(Extent::Unknown);
        Items {
            removed_bytes: self.removed_bytes + self.bytes as u64,
            changed_keys,
            stopwatches: self.stopwatches.clone(),
            ..Items::new(self.seed)
        }
    }

    pub(super) fn into_indexes(self) -> [Index<Entry>; 6] {
        [self.by_key, self.duplicates, self.by_dot, self.deadlines, self.unused_resets, self.ranked]
    }

    pub(super) fn by_key(&self) -> &Index<Entry> {
        &self.by_key
    }

    pub(super) fn by_dot(&self) -> &Index<Entry> {
        &self.by_dot
    }

    pub(super) fn deadlines(&self) -> &Index<Entry> {
        &self.deadlines
    }

    pub(super) fn keys(&self) -> usize {
        self.keys
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The size of the items' keys, fields and values.
    pub(super) fn payload_bytes(&self) -> usize {
        self.bytes - self.by_dot.len() * ITEM_OVERHEAD
    }

    /// The number of a key's items, or `few` if it has no more than that.
    pub(crate) fn key_len(&self, key: &[u8], few: usize) -> usize {
        let hash = self.hash(key);
        let start = self.by_key.rank(|entry| entry.order.0 < hash);
        match self.by_key.get(start + few) {
            Some(entry) if entry.order.0 == hash => self.by_key.rank(|entry| entry.order.0 <= hash) - start,
            _ => few,
        }
    }

    pub(super) fn checksum(&self) -> u64 {
        self.checksum
    }

    /// Also the scan cursor of a key or field.
    pub(super) fn hash(&self, bytes: &[u8]) -> u64 {
        if bytes.is_empty() { 0 } else { xxh3_64_with_seed(bytes, self.seed) >> (64 - crate::CURSOR_BITS) }
    }

    fn order(&self, cell: Cell<'_>) -> (u64, u64) {
        (self.hash(cell.key), if cell.section == Section::List { 0 } else { self.hash(cell.field) })
    }

    /// The ranks in `by_dot` of the items in a span.
    pub(super) fn span_ranks(&self, span: Span) -> Range<usize> {
        self.by_dot.rank(|entry| entry.order < (span.replica.0, span.first))
            ..self.by_dot.rank(|entry| entry.order <= (span.replica.0, span.last))
    }

    /// The ranks in `by_key` of one section of a key.
    pub(super) fn section_ranks(&self, key: &[u8], section: Section) -> Range<usize> {
        section_ranks(&self.by_key, self.hash(key), key, section)
    }

    /// The rank in `by_key` behind the key of `entry`. No earlier key may be at `rank`, and no later one before it.
    pub(super) fn rank_after_key(&self, rank: usize, entry: &Entry) -> usize {
        let (hash, key) = (entry.order.0, entry.item.key());
        let of_key = self.by_key.iter_from(rank).take_while(|it| it.order.0 == hash && it.item.key() == key);
        match of_key.take(4).count() {
            few @ ..4 => rank + few,
            _ => self.by_key.rank(|it| compare_section(it, hash, key, Section::HashResets).is_le()),
        }
    }

    /// The number and the memory of the keys that `accept` allows. O(n).
    pub(super) fn measure(&self, accept: impl Fn(&[u8]) -> bool) -> (usize, usize) {
        let (mut keys, mut bytes, mut previous) = (0, 0, None);
        for item in self.by_key.iter_from(0).map(|entry| &entry.item).filter(|item| accept(item.key())) {
            keys += usize::from(item.section.is_value() && previous.replace(item.key()) != Some(item.key()));
            bytes += ITEM_OVERHEAD + item.bytes.len();
        }
        (keys, bytes)
    }

    /// The number of distinct fields or members.
    pub(crate) fn section_len(&self, key: &[u8], section: Section) -> usize {
        self.section_ranks(key, section).len()
            - section_ranks(&self.duplicates, self.hash(key), key, section).len()
    }

    /// The items of a key, from the given section on.
    pub(super) fn of_key<'a>(&'a self, key: &[u8], from: Section) -> impl Iterator<Item = &'a Arc<Item>> {
        let hash = self.hash(key);
        let entries =
            self.by_key.iter_from(self.by_key.rank(|it| compare_section(it, hash, key, from).is_lt()));
        entries
            .take_while(move |entry| entry.order.0 == hash && entry.item.key() == key)
            .map(|entry| &entry.item)
    }

    /// The items that make up a key's value, hidden types included.
    pub(super) fn values<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Arc<Item>> {
        self.of_key(key, Section::String).take_while(|item| item.section.is_value())
    }

    pub(super) fn of_cell<'a>(&'a self, cell: Cell<'_>) -> impl Iterator<Item = &'a Arc<Item>> {
        let order = self.order(cell);
        let entries =
            self.by_key.iter_from(self.by_key.rank(|entry| compare_cell(entry, order, cell).is_lt()));
        entries
            .take_while(move |entry| entry.order == order && entry.item.cell() == cell)
            .map(|entry| &entry.item)
    }

    /// One entry for each field or member whose hash is at least `cursor`.
    pub(super) fn fields<'a>(
        &'a self,
        key: &[u8],
        section: Section,
        cursor: u64,
    ) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let (order, cell) = ((self.hash(key), cursor), Cell::new(key, section, b""));
        let start = self.by_key.rank(|entry| compare_cell(entry, order, cell).is_lt());
        let mut previous = None;
        let entries = self.by_key.range(start..self.section_ranks(key, section).end);
        entries.filter(move |&entry| previous.replace(entry.item.field()) != Some(entry.item.field()))
    }

    /// The visible type of a key, ignoring its deadline.
    pub(crate) fn kind(&self, key: &[u8]) -> Option<Section> {
        self.values(key).next().map(|item| item.section)
    }

    /// The visible type of a key, given that its deadline may have passed.
    pub(super) fn kind_at(&self, key: &[u8], now_ms: u64) -> Option<Section> {
        let Some(deadline) = self.passed_deadline(key, now_ms) else { return self.kind(key) };
        self.values(key).find(|item| !deadline.covers(item)).map(|item| item.section)
    }

    pub(crate) fn contains(&self, cell: Cell<'_>) -> bool {
        self.of_cell(cell).next().is_some()
    }

    /// The value of a cell as a client reads it.
    pub(crate) fn value(&self, cell: Cell<'_>) -> Option<Cow<'_, [u8]>> {
        self.parts(cell).shown(cell.section)
    }

    pub(crate) fn parts(&self, cell: Cell<'_>) -> Parts<'_> {
        Parts::of(
            self.of_cell(cell),
            || if self.resets == 0 { Vec::new() } else { self.counts(cell.resets()) },
        )
    }

    /// The latest count of each run in a cell.
    pub(super) fn counts(&self, cell: Cell<'_>) -> Vec<Count> {
        let mut counts = Vec::new();
        self.of_cell(cell).filter_map(|item| item.count()).for_each(|count| keep_latest(&mut counts, count));
        counts
    }

    /// A key's concurrent deadlines as one: the latest time, and everything that any of them observed.
    pub(super) fn deadline(&self, key: &[u8]) -> Option<Deadline> {
        if self.deadlines.len() == 0 {
            return None;
        }
        let mut deadlines = self.of_key(key, Section::Deadline).map_while(|item| item.deadline());
        let mut merged = deadlines.next()?.clone();
        for deadline in deadlines {
            merged.at_ms = self.stopwatches.later(merged.at_ms, deadline.at_ms);
            merged.observed.merge(&deadline.observed);
            merged.covers_key |= deadline.covers_key;
            deadline.counts.iter().for_each(|count| keep_latest(&mut merged.counts, count));
        }
        // `SET` removes a deadline, and like `PERSIST` wins against a concurrent one.
        merged.covers_key = merged.covers_key
            && self.winning_string(key).is_none_or(|item| merged.observed.contains(item.dot));
        (merged.at_ms != NEVER).then_some(merged)
    }

    /// The number of deadline items before `now_ms`.
    pub(super) fn due(&self, now_ms: u64) -> usize {
        self.deadlines.rank(|entry| entry.order.0 < now_ms)
    }

    /// Records the keys whose deadlines lie between two times as changed.
    pub(super) fn record_expired(&mut self, from_ms: u64, to_ms: u64) {
        let ranks = self.due(from_ms.min(to_ms))..self.due(from_ms.max(to_ms));
        if ranks.len() > crate::key_log::KEYS_MAX {
            return self.changed_keys.widen(Extent::Unknown);
        }
        self.deadlines.range(ranks).for_each(|entry| self.changed_keys.record(entry.item.key()));
    }

    pub(crate) fn passed_deadline(&self, key: &[u8], now_ms: u64) -> Option<Deadline> {
        self.deadlines.get(0).filter(|first| first.order.0 < now_ms || stopwatches::has_any(self))?;
        let deadline = self.deadline(key)?;
        let at_ms = self.latest_unix_ms(key, &deadline, now_ms);
        (at_ms < now_ms).then_some(Deadline { at_ms, ..deadline })
    }

    /// The Unix time of a key's merged deadline. The time may have stepped since the stopwatches were set, so it compares all again.
    fn latest_unix_ms(&self, key: &[u8], merged: &Deadline, now_ms: u64) -> u64 {
        let resolve = |deadline: &Deadline| self.stopwatches.resolve(deadline.at_ms, now_ms);
        if !stopwatches::has_any(self) {
            return merged.at_ms;
        }
        self.of_key(key, Section::Deadline).map_while(|item| item.deadline()).map(resolve).fold(0, u64::max)
    }

    /// [`Items::expires_at`] as a Unix time, even if the deadline is provisional.
    pub(crate) fn expiry_time_ms(&self, key: &[u8], now_ms: u64) -> Option<u64> {
        self.expires_at(key).map(|deadline| self.stopwatches.resolve(deadline, now_ms))
    }

    fn winning_string(&self, key: &[u8]) -> Option<&Arc<Item>> {
        self.of_cell(Cell::string(key)).filter(|item| item.stamp().is_some()).max_by_key(|item| item.stamp())
    }

    /// When the visible value, or a part of it, expires. A string that outlives the deadline has none.
    pub(crate) fn expires_at(&self, key: &[u8]) -> Option<u64> {
        let deadline = self.deadline(key)?;
        let is_covered = |item: &Arc<Item>| deadline.covers(item);
        let continues = |count: &Count| deadline.counts.iter().any(|seen| seen.same_run(count));
        let applies = match self.winning_string(key) {
            Some(string) => is_covered(string),
            None => self.values(key).any(is_covered) || self.counts(Cell::string(key)).iter().any(continues),
        };
        applies.then_some(deadline.at_ms)
    }

    /// An unused reset whose run belongs to a replica that `accept` allows.
    pub(super) fn unused_reset(&self, accept: &dyn Fn(ReplicaId) -> bool) -> Option<Dot> {
        let mut entry = self.unused_resets.get(0)?;
        while !accept(ReplicaId(entry.order.0)) {
            entry = self.unused_resets.get(self.unused_resets.rank(|other| other.order <= entry.order))?;
        }
        Some(entry.item.dot)
    }

    pub(super) fn insert(&mut self, item: &Arc<Item>) {
        let order = dot_order(item.dot);
        self.by_dot
            .insert(self.by_dot.rank(|entry| entry.order < order), Entry { order, item: item.clone() });
        let entry = Entry { order: self.order(item.cell()), item: item.clone() };
        let rank = key_rank(&self.by_key, entry.order, item);
        let (is_only_value, duplicate) = self.neighbours(rank..rank, &entry);
        let is_alone = duplicate.is_none() && item.stamp().is_some();
        if !is_alone {
            self.set_ranked(item.cell(), false);
        }
        self.by_key.insert(rank, entry);
        self.resets += usize::from(item.section > Section::LAST_VALUE);
        if is_alone {
            self.set_register_ranked(item, true)
        } else {
            self.set_ranked(item.cell(), true)
        }
        if let Some(duplicate) = duplicate {
            self.duplicates.insert(key_rank(&self.duplicates, duplicate.order, &duplicate.item), duplicate);
        }
        self.keys += usize::from(is_only_value);
        self.bytes += ITEM_OVERHEAD + item.bytes.len();
        self.update_secondary(item, true);
    }

    pub(super) fn remove(&mut self, dot: Dot) {
        let item = self.remove_at(self.by_dot.rank(|entry| entry.order < dot_order(dot)));
        assert!(item.dot == dot, "only live items are removed by dot");
    }

    /// Removes the item at a rank of `by_dot`.
    pub(super) fn remove_at(&mut self, rank: usize) -> Arc<Item> {
        let item = self.by_dot.remove(rank).item;
        let entry = Entry { order: self.order(item.cell()), item };
        let rank = key_rank(&self.by_key, entry.order, &entry.item);
        let ((was_only_value, duplicate), item) = (self.neighbours(rank..rank + 1, &entry), entry.item);
        let is_alone = duplicate.is_none() && item.stamp().is_some();
        if is_alone {
            self.set_register_ranked(&item, false)
        } else {
            self.set_ranked(item.cell(), false)
        }
        assert!(self.by_key.remove(rank).item.dot == item.dot, "both indexes hold the same items");
        if !is_alone {
            self.set_ranked(item.cell(), true);
        }
        if let Some(duplicate) = duplicate {
            self.duplicates.remove(key_rank(&self.duplicates, duplicate.order, &duplicate.item));
        }
        self.keys -= usize::from(was_only_value);
        self.bytes -= ITEM_OVERHEAD + item.bytes.len();
        self.removed_bytes += (ITEM_OVERHEAD + item.bytes.len()) as u64;
        self.resets -= usize::from(item.section > Section::LAST_VALUE);
        self.update_secondary(&item, false);
        item
    }

    /// For an entry at `ranks`, which are empty while it is absent: whether it is its key's only value, and which entry it makes a duplicate.
    fn neighbours(&self, ranks: Range<usize>, entry: &Entry) -> (bool, Option<Entry>) {
        if !entry.item.section.is_value() {
            return (false, None);
        }
        let same_key = |other: &&Entry| {
            other.order.0 == entry.order.0
                && other.item.section.is_value()
                && other.item.key() == entry.item.key()
        };
        let same_cell = |other: &&Entry| other.order == entry.order && other.item.cell() == entry.item.cell();
        let mut around = self.by_key.iter_from(ranks.start.saturating_sub(1));
        let before = if ranks.start == 0 { None } else { around.next().filter(same_key) };
        let after = around.nth(ranks.len()).filter(same_key);
        let duplicate = before.filter(same_cell).map(|_| entry).or(after.filter(same_cell));
        (before.is_none() && after.is_none(), duplicate.cloned())
    }

    fn update_secondary(&mut self, item: &Arc<Item>, live: bool) {
        self.changed_keys.record(item.key());
        let mut seed = 0_u64;
        header(item, &mut |number| {
            seed = (seed.rotate_left(23) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        });
        self.checksum ^= xxh3_64_with_seed(&item.bytes, seed);
        if let Some(deadline) = item.deadline().filter(|deadline| deadline.at_ms != NEVER) {
            set_listed(&mut self.deadlines, deadline.at_ms, item, live);
        }
        let Some(count) = item.count() else { return };
        if !live && !item.section.is_value() {
            return set_listed(&mut self.unused_resets, count.dot.replica.0, item, false);
        }
        if self.resets == 0 {
            return;
        }
        let cell = Cell { section: item.section.counter().0, ..item.cell() };
        for reset in self.resets_of(cell, count) {
            let unused = !self.counts(cell).iter().any(|other| other.same_run(count));
            set_listed(&mut self.unused_resets, count.dot.replica.0, &reset, unused);
        }
    }

    /// The resets of a count's run.
    pub(super) fn resets_of(&self, cell: Cell<'_>, count: &Count) -> Vec<Arc<Item>> {
        let of_run = |item: &&Arc<Item>| item.count().is_some_and(|reset| reset.same_run(count));
        self.of_cell(cell.resets()).filter(of_run).cloned().collect()
    }
}
