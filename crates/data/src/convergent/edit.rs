//! Local mutations. An edit changes the store and collects the delta that makes the same change elsewhere.

use std::sync::Arc;

use keypact_ordering::clock::{Dot, DotContext, HybridStamp, ReplicaId, Span};
use keypact_resp::ErrorReply;

use super::delta::item_len;
use super::item::{Cell, Count, Deadline, Item, NEVER, Payload, Section};
use super::items::Items;
use super::{Delta, Store};

/// The largest delta that one command or transaction may ask for, in bytes.
const DELTA_BYTES_MAX: usize = (16 << 20) + (4 << 10);
/// Budgeted bytes for an item besides its key, field and value.
pub(super) const ITEM_BYTES: usize = 64;
/// Budgeted bytes for a removed dot.
pub(super) const REMOVAL_BYTES: usize = 6;
/// Items removed by one sweep, unless a single key has more.
pub(super) const SWEEP_ITEMS: usize = 2_048;

const TOO_LARGE: ErrorReply =
    ErrorReply::fixed("ERR", "the change exceeds 16 MiB, the limit in a gossip keyspace; split the command");

/// Who executes a command, and when.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub(super) replica: ReplicaId,
    pub(super) stamp: HybridStamp,
    pub(super) now_ms: u64,
    pub(super) seed: u64,
}

impl Origin {
    /// `stamp` orders concurrent writes, `now_ms` is the Unix time for expiry, and `seed` drives random choices.
    #[must_use]
    pub fn new(replica: ReplicaId, stamp: HybridStamp, now_ms: u64, seed: u64) -> Origin {
        Origin { replica, stamp, now_ms, seed }
    }
}

pub(super) struct Edit<'a> {
    store: &'a mut Store,
    pub(super) origin: Origin,
    events: DotContext,
    added: Vec<Arc<Item>>,
    removed: Vec<Span>,
    bytes: usize,
}

impl<'a> Edit<'a> {
    pub(super) fn new(store: &'a mut Store, origin: Origin) -> Edit<'a> {
        Edit { store, origin, events: DotContext::new(), added: Vec::new(), removed: Vec::new(), bytes: 0 }
    }

    pub(super) fn finish(mut self) -> Delta {
        if self.events.is_empty() && !self.removed.is_empty() {
            self.next_dot();
        }
        let removed: DotContext = self.removed.into_iter().collect();
        self.added.retain(|item| !removed.contains(item.dot));
        Delta { events: self.events, removed, items: self.added }
    }

    pub(super) fn store(&self) -> &Store {
        self.store
    }

    pub(super) fn items(&self) -> &Items {
        &self.store.items
    }

    /// The budgeted size of the delta so far.
    pub(super) fn delta_bytes(&self) -> usize {
        self.bytes
    }

    /// Checks, before a command changes anything, that the delta has room for `bytes` more.
    pub(super) fn check_room(&self, bytes: usize) -> Result<(), ErrorReply> {
        if self.bytes.saturating_add(bytes) <= DELTA_BYTES_MAX { Ok(()) } else { Err(TOO_LARGE) }
    }

    /// The budgeted size of deleting a key.
    pub(super) fn removal_bytes(&self, key: &[u8]) -> usize {
        if self.items().of_key(key, Section::Deadline).nth(1).is_none() {
            return REMOVAL_BYTES;
        }
        let end = self.items().section_ranks(key, Section::Set).end;
        REMOVAL_BYTES * (end - self.items().section_ranks(key, Section::Deadline).start)
    }

    fn next_dot(&mut self) -> Dot {
        let dot = self.store.version.next(self.origin.replica);
        self.events.insert(dot);
        dot
    }

    fn add(&mut self, cell: Cell<'_>, value: &[u8], payload: impl FnOnce(Dot) -> Payload) {
        let dot = self.next_dot();
        let item = Item::new(dot, cell, payload(dot), value);
        self.store.items.insert(&item);
        self.bytes += item_len(&item);
        self.added.push(item);
    }

    fn remove(&mut self, dot: Dot) {
        self.store.items.remove(dot);
        self.bytes += REMOVAL_BYTES;
        self.removed.push(Span::of(dot));
    }

    /// Removes items, and resets the counts among them that other replicas may still be continuing.
    fn delete(&mut self, items: &[Arc<Item>]) {
        let dots: DotContext = items.iter().map(|item| item.dot).collect();
        self.store.remove_dots(&dots, usize::MAX);
        self.bytes += REMOVAL_BYTES * dots.span_count();
        self.removed.extend(dots.spans());
        for item in items {
            if let Payload::Count(count) = &item.payload
                && count.dot.replica != self.origin.replica
            {
                self.reset(item.cell(), **count);
            }
        }
    }

    fn reset(&mut self, cell: Cell<'_>, count: Count) {
        // A deletion never fails for its resets. Without one, a concurrent increment keeps its replica's whole count.
        if self.check_room(cell.key.len() + cell.field.len() + ITEM_BYTES).is_err() {
            return;
        }
        for older in self.items().resets_of(cell, &count) {
            if older.count().is_some_and(|older| older.dot <= count.dot) {
                self.remove(older.dot);
            }
        }
        self.add(cell.resets(), b"", |_| Payload::Reset(Box::new(count)));
    }

    /// Returns whether the cell existed.
    pub(super) fn delete_cell(&mut self, cell: Cell<'_>) -> bool {
        let items: Vec<_> = self.items().of_cell(cell).cloned().collect();
        self.delete(&items);
        !items.is_empty()
    }

    /// Deletes a key's deadline and values from the given section on. Returns whether there was a value.
    pub(super) fn delete_from(&mut self, key: &[u8], from: Section) -> bool {
        let items = self.items().of_key(key, from).take_while(|item| item.section <= Section::Set);
        let items: Vec<_> = items.cloned().collect();
        self.delete(&items);
        items.last().is_some_and(|item| item.section.is_value())
    }

    /// Returns whether the key existed.
    pub(super) fn delete_key(&mut self, key: &[u8]) -> bool {
        self.delete_from(key, Section::Deadline)
    }

    /// Removes everything observed. The delta's size depends only on the number of replicas.
    pub(super) fn delete_all(&mut self) {
        if self.items().by_dot().len() > 0 {
            let observed = self.store.version.clone();
            self.store.remove_dots(&observed, usize::MAX);
            self.removed.extend(observed.spans());
        }
        self.store.items.changed_keys.widen(crate::key_log::Extent::Flushed);
    }

    /// Writes a register or a set member. The caller deletes what it replaces.
    pub(super) fn put(&mut self, cell: Cell<'_>, value: &[u8]) {
        let stamp = self.origin.stamp;
        self.add(cell, value, |_| {
            if cell.section == Section::Set { Payload::Member } else { Payload::Register(stamp) }
        });
    }

    pub(super) fn increment(&mut self, cell: Cell<'_>, by: i64) {
        let own = |item: &&Arc<Item>| item.dot.replica == self.origin.replica;
        let previous =
            self.items().of_cell(cell).filter(own).find_map(|item| Some((item.dot, *item.count()?)));
        if let Some((dot, _)) = previous {
            self.remove(dot);
        }
        self.add(cell, b"", |dot| {
            let (run, total) = previous.map_or((dot.counter, 0), |(_, count)| (count.run, count.total));
            Payload::Count(Box::new(Count { dot, run, total: total.wrapping_add(by.into()) }))
        });
    }

    /// Changes part of a key's value. Deletes hidden values of other types, and extends the key's deadline to the new writes.
    pub(super) fn update<R>(
        &mut self,
        key: &[u8],
        section: Section,
        change: impl FnOnce(&mut Self) -> R,
    ) -> R {
        let (expires_at, added) = (self.items().expires_at(key), self.added.len());
        let result = change(self);
        if section != Section::Set {
            self.delete_from(key, if section == Section::String { Section::Hash } else { Section::Set });
        }
        let wrote = self.added[added..].iter().any(|item| item.section.is_value());
        if !wrote && self.items().kind(key).is_none() {
            self.delete_key(key);
        } else if let Some(at_ms) = expires_at.filter(|_| wrote) {
            self.set_deadline(key, at_ms);
        }
        result
    }

    /// Schedules the removal of everything now under the key. `NEVER` cancels it.
    pub(super) fn set_deadline(&mut self, key: &[u8], at_ms: u64) {
        let mut deadline = Deadline { at_ms, ..Deadline::default() };
        if at_ms != NEVER {
            for span in self.store.version.spans() {
                deadline.observed.observe(Dot::new(span.replica, span.last));
            }
            deadline.counts = self.items().counts(Cell::string(key));
        }
        self.replace_deadline(key, Some(deadline));
    }

    fn replace_deadline(&mut self, key: &[u8], deadline: Option<Deadline>) {
        let cell = Cell::new(key, Section::Deadline, b"");
        self.delete_cell(cell);
        if let Some(deadline) = deadline {
            self.add(cell, b"", |_| Payload::Deadline(Box::new(deadline)));
        }
    }

    /// Removes what a passed deadline observed.
    pub(super) fn expire(&mut self, key: &[u8], deadline: &Deadline) {
        let observed = self.items().values(key).filter(|item| deadline.observed.contains(item.dot));
        self.delete(&observed.cloned().collect::<Vec<_>>());
        let survivors = self.items().counts(Cell::string(key));
        for count in &deadline.counts {
            if survivors.iter().any(|survivor| survivor.same_run(count)) {
                self.reset(Cell::string(key), *count);
            }
        }
        self.replace_deadline(key, None);
    }
}

impl Store {
    /// Whether [`Store::sweep`] would change anything.
    #[must_use]
    pub fn needs_sweep(&self, before_ms: u64, is_settled: &dyn Fn(ReplicaId) -> bool) -> bool {
        self.items.due(before_ms) > 0 || self.items.unused_reset(is_settled).is_some()
    }

    /// Removes a bounded number of expired values and unused counter resets.
    ///
    /// Only deadlines before `before_ms` are enforced. Pass a time up to which this replica has the other replicas' writes, or it may
    /// delete a key whose deadline was extended elsewhere. `is_settled` must hold only for replicas whose increments have all arrived:
    /// this one and retired ones.
    pub fn sweep(&mut self, origin: Origin, before_ms: u64, is_settled: &dyn Fn(ReplicaId) -> bool) -> Delta {
        let mut edit = Edit::new(self, origin);
        while edit.bytes < SWEEP_ITEMS * REMOVAL_BYTES {
            if let Some(due) = edit.items().deadlines().get(0).filter(|due| due.order.0 < before_ms) {
                let item = due.item.clone();
                match edit.items().deadline(item.key()) {
                    Some(deadline) if deadline.at_ms < before_ms => edit.expire(item.key(), &deadline),
                    // A concurrent later deadline, or `PERSIST`, has overridden this one.
                    later => edit.replace_deadline(item.key(), later),
                }
            } else if let Some(reset) = edit.items().unused_reset(is_settled) {
                edit.remove(reset);
            } else {
                break;
            }
        }
        edit.finish()
    }

    /// Like [`Store::sweep`], but removes only expired keys of which `seen` contains no item. A replica at that version cannot have
    /// extended their deadlines.
    ///
    /// Continues behind `cursor`, a deadline's time and dot. Returns whether more deadlines are due.
    #[doc(hidden)]
    pub fn sweep_unseen(
        &mut self,
        origin: Origin,
        before_ms: u64,
        seen: &DotContext,
        cursor: &mut Option<(u64, Dot)>,
    ) -> (bool, Delta) {
        let (mut edit, mut visited) = (Edit::new(self, origin), 0);
        while visited < SWEEP_ITEMS {
            let deadlines = edit.items().deadlines();
            let rank = deadlines.rank(|entry| Some((entry.order.0, entry.item.dot)) <= *cursor);
            let Some(due) = deadlines.get(rank).filter(|due| due.order.0 < before_ms).cloned() else { break };
            *cursor = Some((due.order.0, due.item.dot));
            let key = due.item.key();
            let mut items = edit.items().of_key(key, Section::Deadline).inspect(|_| visited += 1);
            let is_unseen = items.all(|item| !seen.contains(item.dot));
            drop(items);
            if is_unseen && let Some(deadline) = edit.items().passed_deadline(key, before_ms) {
                edit.expire(key, &deadline);
            }
        }
        (visited >= SWEEP_ITEMS, edit.finish())
    }
}
