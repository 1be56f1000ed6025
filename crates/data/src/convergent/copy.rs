//! The source of a relocation: the visible values of a store, and then their changes, as a [stream](crate::entry::relocation::stream).
//!
//! The copy proceeds in rounds. Each compares a snapshot with that of the previous round, skipping the pages that they share, so
//! it finds every change whatever made it, and the store needs no hooks. The first round compares with an empty store.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use keypact_ordering::clock::DotContext;

use super::Store;
use super::export::{COMMAND_BYTES, VISIT_BYTES, put};
use super::item::{Cell, Deadline, Item, Section, keep_latest};
use super::items::{Entry, Items};
use super::value::Parts;
use crate::entry::relocation::stream::{ListSplice, put_delete};
use crate::entry::relocation::{CopyStatus, Selection, Selector};

/// What a deletion counts in the backlog.
const DELETION_BYTES: u64 = 100;

/// Ranks in the key order of the older and the newer snapshot.
type Ranks = (Range<usize>, Range<usize>);

/// A store, and the time that decides what has expired in it.
#[derive(Debug, Default)]
struct Snapshot {
    store: Store,
    now_ms: u64,
}

impl Snapshot {
    fn items(&self) -> &Items {
        &self.store.items
    }

    /// The ranks of the store's deadlines between this snapshot's time and `now_ms`.
    fn deadlines_until(&self, store: &Store, now_ms: u64) -> Range<usize> {
        store.items.due(self.now_ms.min(now_ms))..store.items.due(self.now_ms.max(now_ms))
    }

    fn is_current(&self, store: &Store, now_ms: u64) -> bool {
        self.items().by_key().is_clone_of(store.items.by_key())
            && self.deadlines_until(store, now_ms).is_empty()
    }

    /// Estimates the size of the changes that lead to `store`. A value that was overwritten many times counts once.
    fn bytes_behind(&self, store: &Store, now_ms: u64) -> u64 {
        let written = |store: &Store| store.memory_bytes() as u64 + store.removed_bytes();
        let events: DotContext = store.version.difference(&self.store.version);
        let item_bytes = written(store).saturating_sub(written(&self.store)) / events.dot_count().max(1);
        let added: usize = events.spans().map(|span| store.items.span_ranks(span).len()).sum();
        let removed = self.items().by_dot().len().saturating_sub(store.items.by_dot().len());
        added as u64 * item_bytes
            + (removed + self.deadlines_until(store, now_ms).len()) as u64 * DELETION_BYTES
    }
}

/// The records of one step, and the work that it has done.
struct Output<'a> {
    emit: &'a mut dyn FnMut(&[u8], &[u8]),
    buffer: BytesMut,
    keys: u64,
    emitted_bytes: usize,
    visits: usize,
    max_bytes: usize,
}

impl Output<'_> {
    fn is_full(&self) -> bool {
        self.emitted_bytes + self.visits * VISIT_BYTES >= self.max_bytes.max(1)
    }

    fn send(&mut self, key: &[u8]) {
        (self.emit)(key, &self.buffer);
        self.emitted_bytes += self.buffer.len();
        self.buffer.clear();
    }

    fn delete(&mut self, key: &[u8]) {
        put_delete(key, &mut self.buffer);
        self.send(key);
    }

    /// Leaves an empty splice behind the elements that it has sent.
    fn splice(&mut self, key: &[u8], splice: &mut ListSplice) {
        if splice.removed > 0 || !splice.elements.is_empty() {
            splice.encode(key, &mut self.buffer);
            self.send(key);
            *splice = ListSplice { rank: splice.rank + splice.elements.len(), ..ListSplice::default() };
        }
    }

    fn command(&mut self, name: &[u8], key: &[u8], arguments: &[Cow<'_, [u8]>]) {
        let parts: Vec<&[u8]> = [name, key].into_iter().chain(arguments.iter().map(|part| &**part)).collect();
        put(&parts, &mut self.buffer);
        self.send(key);
    }
}

/// Skips a bounded run of common items. Otherwise returns the next entry of either snapshot, whichever `order` puts first.
fn next_difference<'a, K: Ord>(
    (old, new): (&'a Items, &'a Items),
    ranks: &mut Ranks,
    order: impl Fn(&'a Entry) -> K,
) -> Option<&'a Entry> {
    let (old, new) = (old.by_key(), new.by_key());
    if !ranks.0.is_empty() && !ranks.1.is_empty() {
        let is_same = |a: &Entry, b: &Entry| Arc::ptr_eq(&a.item, &b.item) || a.item.dot == b.item.dot;
        let common = old.common_len(ranks.0.start, new, ranks.1.start, is_same);
        let common = common.min(ranks.0.len()).min(ranks.1.len());
        if common > 0 {
            ranks.0.start += common;
            ranks.1.start += common;
            return None;
        }
    }
    let next = [old.range(ranks.0.clone()).next(), new.range(ranks.1.clone()).next()];
    next.into_iter().flatten().min_by_key(|entry| order(entry))
}

/// The value of a cell without what a `passed` deadline has removed. A member's value is empty.
fn visible<'a>(items: &'a Items, cell: Cell<'_>, passed: Option<&Deadline>) -> Option<Cow<'a, [u8]>> {
    let has_expired = |item: &Item| passed.is_some_and(|deadline| deadline.covers(item));
    let mut live = items.of_cell(cell).filter(|item| !has_expired(item));
    if cell.section == Section::Set {
        return live.next().map(|_| Cow::default());
    }
    Parts::of(live, || {
        let mut resets = items.counts(cell.resets());
        let expired = items.of_cell(cell).filter(|item| has_expired(item)).filter_map(|item| item.count());
        let scheduled = passed.filter(|_| cell.section == Section::String).map_or(&[][..], |it| &it.counts);
        expired.chain(scheduled).for_each(|count| keep_latest(&mut resets, count));
        resets
    })
    .shown(cell.section)
}

/// The part of a round that sends one key.
#[derive(Debug)]
struct KeyCopy {
    /// Any item of the key.
    item: Arc<Item>,
    /// What is left to compare, last first.
    parts: Vec<Ranks>,
    /// Whether the target keeps its value and gets the difference.
    is_patch: bool,
    /// Whether the target's value must go, even if nothing replaces it.
    is_stale: bool,
    /// The visible type, once it is known.
    section: Option<Section>,
    passed: Option<Deadline>,
    /// The change of a list that is not sent yet.
    splice: ListSplice,
}

impl KeyCopy {
    /// `None` if the key has a value in neither snapshot.
    fn begin(item: &Arc<Item>, old: &Snapshot, new: &Snapshot) -> Option<KeyCopy> {
        let key = item.key();
        let (was, is) = (old.items().kind(key), new.items().kind(key));
        was.or(is)?;
        let passed = new.items().passed_deadline(key, new.now_ms);
        let is_patch = was == is
            && is != Some(Section::String)
            && passed.is_none()
            && old.items().passed_deadline(key, old.now_ms).is_none();
        let ranks = |snapshot: &Snapshot, section| snapshot.items().section_ranks(key, section);
        let parts = match is {
            None => Vec::new(),
            Some(section) if is_patch => {
                // A reset changes the value of a field without touching its counts.
                let sections = matches!(section, Section::Hash | Section::SortedSet)
                    .then(|| section.counter().1)
                    .into_iter();
                sections.chain([section]).map(|section| (ranks(old, section), ranks(new, section))).collect()
            }
            // A value that the deadline has not observed may have another type.
            Some(section) if passed.is_some() => {
                vec![(0..0, ranks(new, section).start..ranks(new, Section::LAST_VALUE).end)]
            }
            Some(section) => vec![(0..0, ranks(new, section))],
        };
        let (section, is_stale) = (is.filter(|_| is_patch), was.is_some() && !is_patch);
        Some(KeyCopy {
            item: item.clone(),
            parts,
            is_patch,
            is_stale,
            section,
            passed,
            splice: ListSplice::default(),
        })
    }

    /// Sends at most one command's worth of fields. Returns whether the key is complete.
    fn advance(&mut self, old: &Items, new: &Items, out: &mut Output<'_>) -> bool {
        let item = self.item.clone();
        let (key, mut added, mut removed, mut bytes) = (item.key(), Vec::new(), Vec::new(), 0);
        while let Some(ranks) = self.parts.last_mut() {
            if ranks.0.is_empty() && ranks.1.is_empty() {
                self.parts.pop();
                continue;
            }
            if bytes >= COMMAND_BYTES {
                break;
            }
            (out.visits, bytes) = (out.visits + 1, bytes + VISIT_BYTES / 8);
            let order = |entry: &'_ Entry| (entry.item.section, entry.order.1);
            let Some(entry) = next_difference((old, new), ranks, |entry| (order(entry), entry.item.field()))
            else {
                continue;
            };
            for (items, ranks) in [(old, &mut ranks.0), (new, &mut ranks.1)] {
                let entries = items.by_key().range(ranks.clone());
                ranks.start += entries.take_while(|other| other.item.cell() == entry.item.cell()).count();
            }
            let section = self.section.unwrap_or(entry.item.section);
            if !self.is_patch && section != entry.item.section {
                self.parts.clear();
                break;
            }
            let (field, cell) = (entry.item.field(), Cell::new(key, section, entry.item.field()));
            let value = visible(new, cell, self.passed.as_ref());
            let before = self.is_patch.then(|| visible(old, cell, None)).flatten();
            if value == before {
                continue;
            }
            if self.section.replace(section).is_none() && section != Section::String {
                out.delete(key);
            }
            bytes += key.len() + field.len() + value.as_deref().map_or(0, <[u8]>::len);
            match value {
                _ if section == Section::List => {
                    self.splice_element(new, cell, before.is_some(), value.as_deref(), out)
                }
                None => removed.push(Cow::from(field)),
                Some(value) => added.extend(cell.section.commands().element(cell.field.into(), value)),
            }
        }
        out.splice(key, &mut self.splice);
        let commands = self.section.unwrap_or(Section::String).commands();
        let names = [commands.add, commands.named().map_or("", |named| named.remove)].map(str::as_bytes);
        for (name, arguments) in names.into_iter().zip([added, removed]).filter(|(_, it)| !it.is_empty()) {
            out.command(name, key, &arguments);
        }
        if self.parts.is_empty() {
            self.finish(old, new, out);
        }
        self.parts.is_empty()
    }

    /// Elements are compared in order, so the target already has the new ones before this.
    fn splice_element(
        &mut self,
        new: &Items,
        cell: Cell<'_>,
        existed: bool,
        value: Option<&[u8]>,
        out: &mut Output<'_>,
    ) {
        if self.is_patch {
            let rank = new.ranking(cell.key, Section::List).rank(|entry| entry.item.field() < cell.field);
            if rank != self.splice.rank + self.splice.elements.len() {
                out.splice(cell.key, &mut self.splice);
                self.splice.rank = rank;
            }
        }
        self.splice.removed += usize::from(existed);
        self.splice.elements.extend(value.map(<[u8]>::to_vec));
    }

    fn finish(&self, old: &Items, new: &Items, out: &mut Output<'_>) {
        let key = self.item.key();
        if self.section.is_none() {
            if self.is_stale {
                out.delete(key);
            }
            return;
        }
        out.keys += 1;
        // Also an unchanged deadline: a patch may have emptied the key at the target for a moment.
        if let Some(at_ms) = self.passed.is_none().then(|| new.expires_at(key)).flatten() {
            out.command(b"PEXPIREAT", key, &[at_ms.to_string().into_bytes().into()]);
        } else if self.is_patch && old.expires_at(key).is_some() {
            out.command(b"PERSIST", key, &[]);
        }
    }
}

#[derive(Debug)]
struct Round {
    new: Snapshot,
    /// The items that are left to compare.
    ranks: Ranks,
    /// The deadlines that are left of those that passed between the snapshots.
    deadlines: Range<usize>,
    key: Option<KeyCopy>,
    /// The estimate of the whole round.
    bytes: u64,
}

impl Round {
    /// Does a small amount of work. Returns whether the round is complete.
    fn advance(&mut self, old: &Snapshot, selection: &Selection, out: &mut Output<'_>) -> bool {
        let items = (old.items(), self.new.items());
        out.visits += 1;
        if let Some(key) = &mut self.key {
            if key.advance(items.0, items.1, out) {
                self.key = None;
            }
        } else if !self.ranks.0.is_empty() || !self.ranks.1.is_empty() {
            if let Some(entry) = next_difference(items, &mut self.ranks, |it| (it.order.0, it.item.key())) {
                self.ranks.0.start = items.0.rank_after_key(self.ranks.0.start, entry);
                self.ranks.1.start = items.1.rank_after_key(self.ranks.1.start, entry);
                if selection.contains(None, entry.item.key()) {
                    self.key = KeyCopy::begin(&entry.item, old, &self.new);
                }
            }
        } else if let Some(entry) = self.deadlines.next().and_then(|rank| items.1.deadlines().get(rank)) {
            let key = entry.item.key();
            let has_passed = |now_ms| items.1.passed_deadline(key, now_ms).is_some();
            if selection.contains(None, key) && has_passed(old.now_ms) != has_passed(self.new.now_ms) {
                self.key = KeyCopy::begin(&entry.item, old, &self.new);
            }
        } else {
            return true;
        }
        false
    }

    fn remaining_permille(&self) -> u64 {
        (self.ranks.1.len() as u64 * 1000).div_ceil(self.new.items().by_key().len().max(1) as u64).max(1)
    }
}

/// One replica's copy of the selected keys. It is no part of the store, and suits both kinds of target.
#[derive(Debug)]
pub struct Copier {
    selection: Selection,
    /// What the targets have, apart from the current round.
    sent: Snapshot,
    round: Option<Round>,
    has_walked: bool,
    /// The size of the first round so far.
    keys: u64,
    bytes: u64,
}

impl Copier {
    /// A copy for empty targets.
    #[must_use]
    pub fn new(selector: &Selector) -> Copier {
        let (selection, sent) = (selector.into(), Snapshot::default());
        Copier { selection, sent, round: None, has_walked: false, keys: 0, bytes: 0 }
    }

    /// Emits about `max_bytes` of records, each with its key, or does as much other work.
    ///
    /// `store` must be the same replica's each time. It changes only by getting old snapshots to [`Store::reclaim`].
    pub fn step(
        &mut self,
        store: &mut Store,
        max_bytes: usize,
        now_ms: u64,
        emit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> CopyStatus {
        let mut out =
            Output { emit, buffer: BytesMut::new(), keys: 0, emitted_bytes: 0, visits: 0, max_bytes };
        let is_drained = loop {
            if self.round.is_none() && self.has_walked && self.sent.is_current(store, now_ms) {
                break true;
            } else if out.is_full() {
                break false;
            }
            let mut round = self.round.take().unwrap_or_else(|| self.begin_round(store, now_ms));
            let mut is_complete = false;
            while !is_complete && !out.is_full() {
                is_complete = round.advance(&self.sent, &self.selection, &mut out);
            }
            if !self.has_walked {
                (self.keys, self.bytes) = (self.keys + out.keys, self.bytes + out.emitted_bytes as u64);
            }
            if is_complete {
                store.discard(std::mem::replace(&mut self.sent, round.new).store);
                self.has_walked = true;
            } else {
                self.round = Some(round);
            }
        };
        let remaining_permille = self.round.as_ref().map_or(0, Round::remaining_permille);
        let (latest, round_bytes) = self.round.as_ref().map_or((&self.sent, 0), |it| (&it.new, it.bytes));
        CopyStatus {
            keys: self.keys,
            bytes: self.bytes,
            walked_permille: if self.has_walked { 1000 } else { 1000 - remaining_permille as u32 },
            backlog_bytes: round_bytes * remaining_permille / 1000 + latest.bytes_behind(store, now_ms),
            is_drained,
            unix_ms: 0,
        }
    }

    fn begin_round(&self, store: &Store, now_ms: u64) -> Round {
        let mut new = Snapshot { store: store.clone(), now_ms };
        new.store.changed_keys().set_enabled(false);
        let ranks = (0..self.sent.items().by_key().len(), 0..store.items.by_key().len());
        let (deadlines, bytes) = match self.has_walked {
            true => (self.sent.deadlines_until(store, now_ms), self.sent.bytes_behind(store, now_ms)),
            false => (0..0, 0),
        };
        Round { new, ranks, deadlines, key: None, bytes }
    }

    /// About how much memory the snapshots keep that `store` has released.
    #[must_use]
    pub fn retained_bytes(&self, store: &Store) -> u64 {
        let snapshots = self.round.iter().map(|round| &round.new.store).chain([&self.sent.store]);
        let replaced = |old: &Store| store.removed_bytes().saturating_sub(old.removed_bytes());
        snapshots.map(|old| replaced(old).min(old.memory_bytes() as u64)).max().unwrap_or(0)
    }

    /// Gives the snapshots to [`Store::reclaim`].
    pub fn end(self, store: &mut Store) {
        store.discard(self.sent.store);
        if let Some(round) = self.round {
            store.discard(round.new.store);
        }
    }
}
