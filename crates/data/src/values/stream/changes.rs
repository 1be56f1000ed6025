//! This module describes a whole stream, or the difference between two versions of one, to the change feed.
//!
//! Streams have twenty commands, whose effects depend on times and on each other. Comparing the versions covers them all.

use core::ops::Range;
use std::collections::BTreeMap;

use keypact_resp::ErrorReply;

use super::value::{Group, Header, Id, NO_CONSUMER, Pending, id_text};
use crate::command::context::Write;
use crate::containers::tree::{Difference, Tree};
use crate::containers::{Item, packed, tail, u64_at, u128_at};
use crate::store::feed::effects::{CHUNK_ITEMS, Edit, Progress, chunk};
use crate::store::feed::record::Operation;
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;

// These are the stages of a whole stream's description, in order. An entry can be pending although it was deleted, but only an existing
// one can be claimed. A placeholder therefore stands in for it until the last stage.
const ENTRIES: u8 = 0;
const CONSUMERS: u8 = 1;
const PENDING: u8 = 2;
const PLACEHOLDERS: u8 = 3;

/// The names of a stream's groups, by number.
struct Names<'a>(BTreeMap<u64, (&'a [u8], Group)>);

impl<'a> Names<'a> {
    fn of(stream: &'a Collection<'_>) -> Names<'a> {
        Names(stream.groups().map(|(name, group)| (group.number, (name, group))).collect())
    }

    /// Enough names for these keys of the index. Only the groups have their names, so without the right `guess` it lists them all.
    fn of_owners<'k>(
        stream: &'a Collection<'_>,
        guess: Option<&'a [u8]>,
        mut keys: impl Iterator<Item = &'k [u8]>,
    ) -> Names<'a> {
        let guessed = guess.and_then(|name| stream.group(name).map(|group| (group.number, (name, group))));
        let names = Names(guessed.into_iter().collect());
        if keys.all(|key| names.owner(key).is_some()) { names } else { Names::of(stream) }
    }

    /// The group of a consumer's or a pending entry's key in the index.
    fn owner(&self, key: &[u8]) -> Option<(&'a [u8], Group)> {
        self.0.get(&u64_at(key, 1)).copied()
    }
}

fn index_of<'a>(stream: &'a Collection<'_>) -> &'a Tree {
    stream.trees().expect("a stream is paged")[1]
}

fn pending_items<'a>(stream: &'a Collection<'_>) -> impl Iterator<Item = Item<'a>> {
    index_of(stream).range(index_of(stream).with_prefix(b"p"))
}

/// Whether an entry that was deleted or trimmed is still pending in some group.
fn has_deleted_pending(stream: &Collection<'_>) -> bool {
    let mut exists = stream.entry_tester();
    pending_items(stream).any(|(key, _)| !exists(u128_at(key, 9)))
}

fn entry_id(stream: &Collection<'_>, rank: usize) -> Id {
    stream.id_at(rank).unwrap_or(Id::MAX)
}

impl Edit<'_> {
    /// Describes a new entry with its packed fields.
    pub(crate) fn entry(&mut self, id: Id, fields: &[u8]) {
        let mut change = self.out.add(Operation::AddEntry, self.key);
        change.bytes(id_text(id)).all(packed::Reader(fields).flat_map(<[_; 2]>::from));
    }

    fn placeholder(&mut self, id: Id) {
        self.entry(id, &[0, 0]);
    }

    /// Describes the removal of the oldest entries.
    pub(crate) fn trim_stream(&mut self) {
        self.out.add(Operation::TrimStream, self.key).bytes("MAXLEN").number(self.after.len());
    }

    fn header(&mut self, Header { last, max_deleted, added }: Header) {
        let mut change = self.out.add(Operation::SetStreamId, self.key);
        change.bytes(id_text(last)).bytes("ENTRIESADDED").number(added.min(i64::MAX as u64));
        change.bytes("MAXDELETEDID").bytes(id_text(max_deleted.min(last)));
    }

    fn settings(&mut self, before: Option<&Collection<'_>>) {
        let of = |stream: Option<&Collection<'_>>| {
            let settings = stream.and_then(Collection::deduplication).unwrap_or_default();
            (settings.duration_s, settings.max_size)
        };
        let (duration_s, max_size) = of(Some(self.after));
        if (duration_s, max_size) != of(before) {
            let mut change = self.out.add(Operation::ConfigureStream, self.key);
            change.bytes("IDMP-DURATION").number(duration_s).bytes("IDMP-MAXSIZE").number(max_size);
        }
    }

    fn group(&mut self, operation: Operation, name: &[u8], group: Group) {
        let mut change = self.out.add(operation, self.key);
        change.bytes(name).bytes(id_text(group.last));
        if operation == Operation::CreateGroup {
            change.bytes("MKSTREAM");
        }
        change.bytes("ENTRIESREAD").number(group.read.map_or(-1, |read| read.min(i64::MAX as u64) as i64));
    }

    /// Describes consumers, which are given as items of the index.
    fn consumers<'i>(
        &mut self,
        operation: Operation,
        names: &Names<'_>,
        items: impl Iterator<Item = Item<'i>>,
    ) {
        for (key, _) in items {
            if let Some((name, _)) = names.owner(key) {
                self.add(operation, [name, tail(key, 9)]);
            }
        }
    }

    /// Describes pending entries, which are given as items of the index.
    fn pending<'i>(&mut self, names: &Names<'_>, items: impl Iterator<Item = Item<'i>>) {
        let decode =
            |(key, value): Item<'_>| Some((names.owner(key)?, Pending::decode(u128_at(key, 9), value)));
        let entries: Vec<_> = items.filter_map(decode).collect();
        let shared = |((_, group), it): &((&[u8], Group), Pending)| {
            (group.number, it.consumer, it.delivered_ms, it.deliveries)
        };
        for run in entries.chunk_by(|a, b| shared(a) == shared(b)).flat_map(|run| run.chunks(CHUNK_ITEMS)) {
            let ((name, group), Pending { consumer, delivered_ms, deliveries, .. }) = run[0];
            let (ids, deliveries) =
                (run.iter().map(|(_, it)| id_text(it.id)), deliveries.min(i64::MAX as u64));
            if consumer == NO_CONSUMER {
                for id in ids {
                    let mut change = self.out.add(Operation::Release, self.key);
                    change
                        .bytes(name)
                        .all(["FAIL", "IDS", "1", &id, "RETRYCOUNT"])
                        .number(deliveries)
                        .bytes("FORCE");
                }
                continue;
            }
            let mut change = self.out.add(Operation::Claim, self.key);
            change.all([name, self.after.consumer_name(group, consumer), b"0"]).all(ids);
            change.bytes("TIME").number(delivered_ms.saturating_sub(self.clock_offset_ms));
            change.bytes("RETRYCOUNT").number(deliveries).all(["FORCE", "JUSTID"]);
        }
    }

    /// Describes every pending entry of every group.
    fn all_pending(&mut self) {
        let stream = self.after;
        self.pending(&Names::of(stream), pending_items(stream));
    }

    fn acknowledged<'i>(&mut self, names: &Names<'_>, items: impl Iterator<Item = Item<'i>>) {
        let keys: Vec<&[u8]> = items.map(|(key, _)| key).collect();
        for run in keys.chunk_by(|a, b| u64_at(a, 1) == u64_at(b, 1)).flat_map(|run| run.chunks(CHUNK_ITEMS))
        {
            if let Some((name, _)) = names.owner(run[0]) {
                let ids = run.iter().map(|key| id_text(u128_at(key, 9)));
                self.out.add(Operation::Acknowledge, self.key).bytes(name).all(ids);
            }
        }
    }

    /// Describes what one command has done to a stream, which may not have existed. `group` is the one that the command
    /// names, and only saves time.
    pub(crate) fn stream_difference(&mut self, before: Option<&Collection<'_>>, group: Option<&[u8]>) {
        let Some(before) = before else {
            let mut progress = Progress::default();
            while !continue_value(self, &mut progress) {}
            return;
        };
        self.entries_difference(before);
        self.settings(Some(before));
        let (after, items) = (self.after, ChangedItems::of(index_of(before), index_of(self.after)));
        for (name, old, new) in items.with_tag(b'g').map(|(key, old, new)| (tail(key, 1), old, new)) {
            match (old, new.and(after.group(name))) {
                (_, None) => self.add(Operation::DestroyGroup, [name]),
                (None, Some(group)) => self.group(Operation::CreateGroup, name, group),
                (Some(_), Some(group)) => self.group(Operation::SetGroupId, name, group),
            }
        }
        let added = |tag| items.with_tag(tag).filter_map(|(key, old, new)| Some((old, (key, new?))));
        let removed =
            |tag| items.with_tag(tag).filter(|(_, _, new)| new.is_none()).map(|(key, ..)| (key, key));
        let created = || added(b'c').filter(|(old, _)| old.is_none()).map(|(_, item)| item);
        if items.with_tag(b'p').next().is_some() || created().chain(removed(b'c')).next().is_some() {
            let keys = items.with_tag(b'c').chain(items.with_tag(b'p')).map(|(key, ..)| key);
            let names = Names::of_owners(after, group, keys);
            self.consumers(Operation::CreateConsumer, &names, created());
            self.pending(&names, added(b'p').map(|(_, item)| item));
            self.acknowledged(&names, removed(b'p'));
            self.consumers(Operation::DeleteConsumer, &names, removed(b'c'));
        }
    }

    /// Entries never change, and are added only at the end.
    fn entries_difference(&mut self, before: &Collection<'_>) {
        let (after, mut expected) = (self.after, before.header());
        let newest = before.len().checked_sub(1).map(|rank| entry_id(before, rank));
        let kept = newest.map_or(0, |id| after.count_through(id));
        for (id, fields) in after.entries(kept..after.len(), false) {
            self.entry(id, fields);
            (expected.last, expected.added) = (id, expected.added.saturating_add(1));
        }
        let (header, removed) = (after.header(), before.len() - kept);
        let is_prefix = kept == 0 || entry_id(before, removed) == entry_id(after, 0);
        if removed > 0 && is_prefix && header.max_deleted == expected.max_deleted {
            self.trim_stream();
        } else if removed > 0 {
            let mut ids = Vec::new();
            find_removed([before, after], 0..before.len(), 0..kept, &mut ids);
            expected.max_deleted = ids.iter().copied().fold(expected.max_deleted, Id::max);
            self.add_many(Operation::DeleteEntries, ids.into_iter().map(id_text));
        }
        if (header.last, header.max_deleted, header.added)
            != (expected.last, expected.max_deleted, expected.added)
        {
            self.header(header);
        }
    }
}

/// Collects the ids at the ranks `old` that are not at the ranks `new`, by bisection.
fn find_removed(
    streams @ [before, after]: [&Collection<'_>; 2],
    old: Range<usize>,
    new: Range<usize>,
    ids: &mut Vec<Id>,
) {
    if new.is_empty() {
        ids.extend(before.ids(old));
    } else if old.len() > new.len() {
        let middle = new.start + new.len() / 2;
        let rank = before.count_before(entry_id(after, middle));
        find_removed(streams, old.start..rank, new.start..middle, ids);
        find_removed(streams, rank + 1..old.end, middle + 1..new.end, ids);
    }
}

/// By key, the old and the new value of the index's items that may differ.
struct ChangedItems<'a>(BTreeMap<&'a [u8], [Option<&'a [u8]>; 2]>);

impl<'a> ChangedItems<'a> {
    fn of(old: &'a Tree, new: &'a Tree) -> ChangedItems<'a> {
        let (mut difference, mut items) = (Difference::new(old, new), BTreeMap::<_, [_; 2]>::new());
        while let Some((splice, _)) = difference.step() {
            for (side, (tree, ranks)) in [(old, splice.old), (new, splice.new)].into_iter().enumerate() {
                let described =
                    tree.range(ranks).filter(|(key, _)| matches!(key.first(), Some(b'c' | b'g' | b'p')));
                described.for_each(|(key, value)| items.entry(key).or_default()[side] = Some(value));
            }
        }
        ChangedItems(items)
    }

    fn with_tag(&self, tag: u8) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>, Option<&'a [u8]>)> {
        let changed = self.0.iter().filter(move |(key, [old, new])| key[0] == tag && old != new);
        changed.map(|(key, [old, new])| (*key, *old, *new))
    }
}

/// The next items of the index with this tag, and whether they are the last.
fn next_items<'a>(
    stream: &'a Collection<'_>,
    tag: u8,
    rank: &mut usize,
) -> (impl Iterator<Item = Item<'a>> + use<'a>, bool) {
    let all = index_of(stream).with_prefix(&[tag]);
    let ranks = all.start + *rank..all.end.min(all.start + *rank + CHUNK_ITEMS);
    let is_last = ranks.end == all.end;
    *rank = if is_last { 0 } else { *rank + ranks.len() };
    (index_of(stream).range(ranks), is_last)
}

/// The entries and placeholders of the next ids from `first` on. Returns the id at which to continue, if any.
fn continue_entries(edit: &mut Edit<'_>, first: Id) -> Option<Id> {
    let stream = edit.after;
    let ranks = chunk(stream, stream.count_before(first));
    let last = if ranks.end == stream.len() { Id::MAX } else { entry_id(stream, ranks.end - 1) };
    // A capped stream can have far more pending entries than entries.
    let last = stream.groups().fold(last, |last, (_, group)| {
        stream.pending_between(group, None, first, last).nth(CHUNK_ITEMS).map_or(last, |it| it.id)
    });
    let pending = stream.groups().flat_map(|(_, group)| stream.pending_between(group, None, first, last));
    let mut entries: BTreeMap<Id, Option<&[u8]>> = pending.map(|it| (it.id, None)).collect();
    let existing = stream.entries(ranks, false).take_while(|(id, _)| *id <= last);
    entries.extend(existing.map(|(id, fields)| (id, Some(fields))));
    if stream.is_empty() && entries.is_empty() && stream.group_count() == 0 {
        // Nothing else creates the key.
        entries.insert(1, None);
    }
    for (id, fields) in entries {
        match fields {
            Some(fields) => edit.entry(id, fields),
            None => edit.placeholder(id),
        }
    }
    last.checked_add(1)
}

/// Describes a bounded part of the changes that build a stream. Returns whether it was the last.
pub(super) fn continue_value(
    edit: &mut Edit<'_>,
    Progress { stage, rank, key: first }: &mut Progress,
) -> bool {
    let stream = edit.after;
    match *stage {
        ENTRIES => match continue_entries(edit, *first) {
            Some(next) => *first = next,
            None => {
                stream.groups().for_each(|(name, group)| edit.group(Operation::CreateGroup, name, group));
                *stage = CONSUMERS;
            }
        },
        CONSUMERS => {
            let (items, is_last) = next_items(stream, b'c', rank);
            edit.consumers(Operation::CreateConsumer, &Names::of(stream), items);
            *stage = if is_last { PENDING } else { CONSUMERS };
        }
        PENDING => {
            let (items, is_last) = next_items(stream, b'p', rank);
            edit.pending(&Names::of(stream), items);
            *stage = if is_last { PLACEHOLDERS } else { PENDING };
        }
        _ => {
            // Those before the first entry are trimmed instead, which leaves the greatest deleted id alone.
            let (items, is_last) = next_items(stream, b'p', rank);
            let mut exists = stream.entry_tester();
            let ids = items.map(|(key, _)| u128_at(key, 9)).filter(|id| *id > entry_id(stream, 0));
            edit.add(Operation::DeleteEntries, ids.filter(|id| !exists(*id)).map(id_text));
            if is_last {
                finish_value(edit);
                return true;
            }
        }
    }
    false
}

fn finish_value(edit: &mut Edit<'_>) {
    let (stream, header @ Header { last, max_deleted, added }) = (edit.after, edit.after.header());
    let has_placeholders = stream.total_pending() > 0 || (stream.is_empty() && stream.group_count() == 0);
    if has_placeholders {
        edit.trim_stream();
    }
    // After `XSETID`, a deleted placeholder can lie above the last id. The greatest deleted id must be lowered before that.
    let above = stream.groups().flat_map(|(_, group)| stream.pending_between(group, None, last, Id::MAX));
    if let Some(highest) = above.map(|it| it.id).max().filter(|id| *id > last && !stream.is_empty()) {
        edit.header(Header { last: highest, max_deleted: max_deleted.min(last).max(1), added });
    }
    let newest = stream.len().checked_sub(1).map_or(0, |rank| entry_id(stream, rank));
    if has_placeholders || (last, max_deleted, added) != (newest, 0, stream.len() as u64) {
        edit.header(header);
        // A group cannot have read more entries than were added, so its count may have been lowered.
        stream.groups().for_each(|(name, group)| edit.group(Operation::SetGroupId, name, group));
    }
    edit.settings(None);
}

/// Repeats the delivery times of all pending entries.
pub(super) fn describe_times(edit: &mut Edit<'_>) -> bool {
    // Claiming a deleted entry would end its being pending, so only the description of the whole stream can state its time.
    let is_possible = !has_deleted_pending(edit.after);
    if is_possible {
        edit.all_pending();
    }
    is_possible
}

impl Write<'_> {
    /// Edits a stream, and describes the difference to the feed. Given the consumer `group` that the command names, the feed
    /// need not search all groups.
    pub(crate) fn edit_stream<T>(
        &mut self,
        key: &[u8],
        group: Option<&[u8]>,
        event: &'static str,
        change: impl FnOnce(&mut Collection<'_>) -> Result<T, ErrorReply>,
    ) -> Result<T, ErrorReply> {
        let before = self.store.is_recording().then(|| self.view().peek(key).cloned()).flatten();
        self.edit_described(key, Kind::Stream, event, change, |edit, _| {
            edit.stream_difference(before.as_ref().map(Slot::collection).as_ref(), group)
        })
    }
}
