//! Local mutations. An edit changes the store and collects the delta that makes the same change elsewhere.

mod hidden;
mod savepoint;

use std::sync::Arc;

use bytes::Bytes;
use keypact_crdt::{Decimal, Position};
use keypact_ordering::clock::{Dot, DotContext, HybridStamp, ReplicaId, Span, VectorClock};
use keypact_resp::ErrorReply;

use super::delta::item_len;
use super::item::{Cell, Count, Deadline, Item, NEVER, Payload, Section};
use super::items::{Entry, Items};
use super::{Delta, Store};
use crate::containment::{contain, injected};
use crate::events::Class;
use crate::{EventClasses, EvictionPolicy, KeyEvent};

/// What one command or transaction may write, in bytes. Resets and removals have their own limits, so that clearing an old value
/// takes no room from the new one. All three fit one log record of 64 MiB.
const WRITTEN_BYTES_MAX: usize = (16 << 20) + (4 << 10);
const RESET_BYTES_MAX: usize = 16 << 20;
const REMOVED_BYTES_MAX: usize = 30 << 20;
/// A replica deletes no expired key any more once the deletion of so many has panicked.
const FAILED_DEADLINES_MAX: usize = 256;
/// So many dots always fit that limit.
const REMOVALS_MAX: usize = REMOVED_BYTES_MAX / REMOVAL_BYTES;
/// Budgeted bytes for an item besides its key, field and value.
pub(crate) const ITEM_BYTES: usize = 64;
/// Budgeted bytes by which a position is longer than its neighbours'.
const POSITION_STEP_BYTES: usize = 16;
/// Budgeted bytes for a removed dot.
pub(super) const REMOVAL_BYTES: usize = 6;
/// Items removed by one sweep, unless a single key has more.
pub(super) const SWEEP_ITEMS: usize = 2_048;

pub(super) const TOO_LARGE: ErrorReply =
    ErrorReply::fixed("ERR", "the change exceeds 16 MiB, the limit in a gossip keyspace; split the command");
pub(super) const TOO_MANY_REMOVALS: ErrorReply = ErrorReply::fixed(
    "ERR",
    "the change deletes too many elements for a gossip keyspace; delete them in parts",
);

/// What a replica's node asks of its commands.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Settings {
    /// Whether only the items of cluster version 2 may be written.
    pub is_version_2: bool,
    /// The keyspace events to record.
    pub classes: EventClasses,
    /// The policy for which accesses are recorded.
    pub eviction: EvictionPolicy,
    /// Whether the commands come from a backup. Merging may have taken its collections beyond the limits on elements.
    pub is_restoring: bool,
    /// How far the replica's clock may be behind. A time to live counts from that much later, so that it does not end early.
    pub clock_lag_ms: u64,
    /// The reading of a stopwatch from which a time to live counts instead, while the replica's time is unconfirmed.
    pub stopwatch: Option<u64>,
    /// An injected bug: a write command deletes the expired values of its keys even if it writes nothing.
    pub deletes_at_a_miss: bool,
}

/// Who executes a command, and when.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub(super) replica: ReplicaId,
    pub(super) stamp: HybridStamp,
    pub(super) now_ms: u64,
    pub(super) seed: u64,
    pub(crate) settings: Settings,
    /// What the command may hold for its replies and copies.
    pub(super) held_bytes_max: usize,
}

impl Origin {
    /// `stamp` orders concurrent writes, `now_ms` is the Unix time for expiry, and `seed` drives random choices.
    #[must_use]
    pub fn new(replica: ReplicaId, stamp: HybridStamp, now_ms: u64, seed: u64) -> Origin {
        Origin { replica, stamp, now_ms, seed, settings: Settings::default(), held_bytes_max: usize::MAX }
    }

    /// The same with other than the default settings.
    #[doc(hidden)]
    #[must_use]
    pub fn with(self, settings: Settings) -> Origin {
        Origin { settings, ..self }
    }

    /// The same for a command that runs without a reservation. If it needs more memory than this, it is refused and changes nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn holding_at_most(self, held_bytes_max: usize) -> Origin {
        Origin { held_bytes_max, ..self }
    }
}

pub(crate) struct Edit<'a> {
    store: &'a mut Store,
    pub(crate) origin: Origin,
    /// Whether a deleted count of another replica leaves a reset.
    pub(super) leaves_resets: bool,
    events: DotContext,
    added: Vec<Arc<Item>>,
    removed: Vec<Span>,
    written_bytes: usize,
    reset_bytes: usize,
    /// Budgeted for each span of dots.
    removed_bytes: usize,
    hidden: hidden::Hidden,
}

impl<'a> Edit<'a> {
    pub(super) fn new(store: &'a mut Store, origin: Origin) -> Edit<'a> {
        Edit {
            store,
            origin,
            leaves_resets: true,
            events: DotContext::new(),
            added: Vec::new(),
            removed: Vec::new(),
            written_bytes: 0,
            reset_bytes: 0,
            removed_bytes: 0,
            hidden: hidden::Hidden::default(),
        }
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

    pub(crate) fn items(&self) -> &Items {
        &self.store.items
    }

    /// The budgeted size of the delta so far.
    pub(super) fn delta_bytes(&self) -> usize {
        self.written_bytes + self.reset_bytes + self.removed_bytes
    }

    /// Checks, before a command changes anything, that the delta has capacity for `bytes` more of new items.
    pub(crate) fn check_capacity(&self, bytes: usize) -> Result<(), ErrorReply> {
        if self.written_bytes.saturating_add(bytes) <= WRITTEN_BYTES_MAX { Ok(()) } else { Err(TOO_LARGE) }
    }

    /// The same for removing `count` items.
    pub(crate) fn check_removals(&self, count: usize) -> Result<(), ErrorReply> {
        let fits = self.removed_bytes / REMOVAL_BYTES + count <= REMOVALS_MAX;
        if fits { Ok(()) } else { Err(TOO_MANY_REMOVALS) }
    }

    /// The same for deleting keys.
    pub(crate) fn check_deletion<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<(), ErrorReply> {
        let (items, mut count) = (self.items(), 0);
        for key in keys {
            let len = items.key_len(key, 1);
            // Consecutive dots are removed as one span.
            count += self.check_removals(count + len).map(|()| len).unwrap_or_else(|_| {
                items.of_key(key, Section::Deadline).map(|item| item.dot).collect::<DotContext>().span_count()
            });
            self.check_removals(count)?;
        }
        Ok(())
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
        let is_reset = cell.section > Section::LAST_VALUE;
        *if is_reset { &mut self.reset_bytes } else { &mut self.written_bytes } += item_len(&item);
        self.added.push(item);
    }

    fn remove(&mut self, dot: Dot) {
        self.store.items.remove(dot);
        self.removed_bytes += REMOVAL_BYTES;
        self.removed.push(Span::of(dot));
    }

    /// Removes items, and resets the counts among them that other replicas may still be continuing.
    fn delete(&mut self, items: &[Arc<Item>]) {
        if items.is_empty() {
            return;
        }
        let dots: DotContext = items.iter().map(|item| item.dot).collect();
        self.store.remove_dots(&dots, usize::MAX);
        self.record_deletion(items, &dots);
    }

    /// The part of [`Edit::delete`] that follows once the items have left the store.
    fn record_deletion(&mut self, items: &[Arc<Item>], dots: &DotContext) {
        self.removed_bytes += REMOVAL_BYTES * dots.span_count();
        self.removed.extend(dots.spans());
        for item in items {
            if let Payload::Count(count) = &item.payload
                && count.dot.replica != self.origin.replica
                && self.leaves_resets
            {
                self.reset(item.cell(), Count::clone(count));
            }
        }
    }

    fn reset(&mut self, cell: Cell<'_>, count: Count) {
        // A deletion never fails for its resets. Without one, a concurrent increment keeps its replica's whole count.
        if self.reset_bytes + cell.key.len() + cell.field.len() + ITEM_BYTES > RESET_BYTES_MAX {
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
    pub(crate) fn delete_cell(&mut self, cell: Cell<'_>) -> bool {
        let items: Vec<_> = self.items().of_cell(cell).cloned().collect();
        self.delete(&items);
        !items.is_empty()
    }

    /// Deletes a key's deadline and values from the given section on. Returns whether there was a value.
    pub(super) fn delete_from(&mut self, key: &[u8], from: Section) -> bool {
        let items = self.items().of_key(key, from).take_while(|item| item.section <= Section::LAST_VALUE);
        let items: Vec<_> = items.cloned().collect();
        self.delete(&items);
        items.last().is_some_and(|item| item.section.is_value())
    }

    /// Returns whether the key existed.
    pub(crate) fn delete_key(&mut self, key: &[u8]) -> bool {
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
    pub(crate) fn put(&mut self, cell: Cell<'_>, value: &[u8]) {
        let is_unstamped = cell.section == Section::Set && self.origin.settings.is_version_2;
        let payload = if is_unstamped { Payload::Member } else { Payload::Register(self.origin.stamp) };
        self.add(cell, value, |_| payload);
    }

    pub(crate) fn assign_score(&mut self, cell: Cell<'_>, score: f64) {
        self.delete_cell(cell);
        // Adding zero turns -0 into 0.
        self.put(cell, &(score + 0.0).to_be_bytes());
    }

    pub(crate) fn replace_sketches(&mut self, key: &[u8], replaced: &[Arc<Item>], value: &[u8]) {
        let stamp = self.origin.stamp;
        self.delete(replaced);
        self.add(Cell::string(key), value, |_| Payload::Sketch(stamp));
    }

    /// The positions on both sides of the place before a list's `rank`.
    fn neighbours(&self, key: &[u8], rank: usize) -> [Option<&[u8]>; 2] {
        let list = self.items().ranking(key, Section::List);
        assert!(rank <= list.len(), "an insertion is inside the list or at its end");
        [rank.checked_sub(1), Some(rank)].map(|rank| Some(list.get(rank?)?.item.field()))
    }

    /// The budgeted size of a new list element besides its value.
    pub(crate) fn insertion_bytes(&self, key: &[u8], rank: usize) -> usize {
        let longest = self.neighbours(key, rank).into_iter().flatten().map(<[u8]>::len).max();
        key.len() + longest.unwrap_or(0) + POSITION_STEP_BYTES + ITEM_BYTES
    }

    pub(crate) fn insert_elements(&mut self, key: &[u8], rank: usize, elements: &[&[u8]]) {
        let parse = |bytes| Position::from_bytes(bytes).expect("positions are checked when they are decoded");
        let [mut left, mut right] = self.neighbours(key, rank).map(|bytes| bytes.map(parse));
        // Growing away from the head continues one run, which keeps the positions short.
        let (is_backward, mut elements) = (left.is_none() && right.is_some(), elements.iter());
        while let Some(element) = if is_backward { elements.next_back() } else { elements.next() } {
            let dot = Dot::new(self.origin.replica, self.store.version.max(self.origin.replica) + 1);
            let position = Position::between(left.as_ref(), right.as_ref(), dot);
            self.put(Cell::new(key, Section::List, position.as_bytes()), element);
            *if is_backward { &mut right } else { &mut left } = Some(position);
        }
    }

    /// Deletes the cells of a ranking's entries. Returns whether there were any.
    pub(super) fn delete_elements(&mut self, elements: &[Entry]) -> bool {
        let items: Vec<_> =
            elements.iter().flat_map(|it| self.items().of_cell(it.item.cell())).cloned().collect();
        self.delete(&items);
        !items.is_empty()
    }

    /// Adds an integer, a float or both to this replica's count.
    pub(crate) fn increment(&mut self, cell: Cell<'_>, by: i64, float: Option<Decimal>) {
        let Origin { replica, stamp, now_ms, settings, .. } = self.origin;
        // An unconfirmed time may be long past, so a deadline that has passed elsewhere would cover the count.
        let now_ms = if settings.stopwatch.is_some() { stamp.wall_ms } else { now_ms };
        let (mut own, mut since_ms) = (None, if settings.is_version_2 { 0 } else { now_ms });
        for item in self.items().of_cell(cell) {
            since_ms = since_ms.min(item.written_ms());
            own = own
                .or_else(|| Some((item.dot, item.count().filter(|_| item.dot.replica == replica)?.clone())));
        }
        if let Some((dot, _)) = own {
            self.remove(dot);
        }
        self.add(cell, b"", |dot| {
            let first = Count { dot, run: dot.counter, total: 0, float_total: None, since_ms };
            let mut count = own.map_or(first, |(_, count)| Count { dot, ..count });
            count.total = count.total.wrapping_add(by.into());
            if let Some(float) = float {
                count.float_total =
                    Some(Arc::new(float + count.float_total.as_deref().unwrap_or(&Decimal::default())));
            }
            Payload::Count(Box::new(count))
        });
    }

    pub(crate) fn notify(&mut self, class: Class, name: &'static str, key: &[u8]) {
        if self.origin.settings.notifies(class) {
            self.store.events.push(KeyEvent { name, key: Bytes::copy_from_slice(key) });
        }
    }

    pub(super) fn publish(&mut self, events: Vec<KeyEvent>) {
        self.store.events.extend(events);
    }

    /// [`Edit::update`] for a command. `change` returns whether Redis would publish `event`.
    pub(crate) fn change(
        &mut self,
        key: &[u8],
        section: Section,
        event: &'static str,
        change: impl FnOnce(&mut Self) -> bool,
    ) {
        let is_new = self.origin.settings.notifies(Class::New) && self.items().kind(key).is_none();
        let has_changed = self.update(key, section, change);
        if is_new && has_changed {
            self.notify(Class::New, "new", key);
        }
        self.conclude(key, section, event, has_changed);
    }

    /// Records a command's event, and `del` if it has removed the last element.
    pub(crate) fn conclude(&mut self, key: &[u8], section: Section, event: &'static str, has_changed: bool) {
        if has_changed {
            self.notify(section.class(), event, key);
            if self.origin.settings.notifies(Class::Generic) && self.items().kind(key).is_none() {
                self.notify(Class::Generic, "del", key);
            }
        }
    }

    /// Changes part of a key's value. Deletes hidden values of other types, and extends the key's deadline to the new writes.
    pub(crate) fn update<R>(
        &mut self,
        key: &[u8],
        section: Section,
        change: impl FnOnce(&mut Self) -> R,
    ) -> R {
        let (expires_at, added) = (self.items().expires_at(key), self.added.len());
        // A deadline that was concurrent with its key's deletion must not pass to a new key.
        if expires_at.is_none() && self.items().deadline(key).is_some_and(|deadline| deadline.covers_key) {
            self.replace_deadline(key, None);
        }
        let result = change(self);
        if let Some(hidden) = section.first_hidden() {
            self.delete_from(key, hidden);
        }
        let wrote = self.added[added..].iter().any(|item| item.section.is_value());
        if !wrote && self.items().kind(key).is_none() {
            self.delete_key(key);
        } else if let Some(at_ms) = expires_at.filter(|_| wrote) {
            self.set_deadline(key, at_ms);
        }
        result
    }

    /// Schedules the removal of the key. `NEVER` cancels it.
    pub(crate) fn set_deadline(&mut self, key: &[u8], at_ms: u64) {
        let mut deadline = Deadline { at_ms, ..Deadline::default() };
        if at_ms != NEVER {
            deadline.covers_key = !self.origin.settings.is_version_2;
            deadline.observed = self.observed(key);
            deadline.counts = self.items().counts(Cell::string(key));
        }
        self.replace_deadline(key, Some(deadline));
    }

    /// A clock that contains the key's values, with no more entries than those. A version can have hundreds of inherited writers.
    fn observed(&self, key: &[u8]) -> VectorClock {
        let (version, mut observed) = (&self.store.version, VectorClock::default());
        let mut writers = self.items().values(key).map(|item| item.dot.replica);
        for writer in writers.by_ref().take(version.span_count()) {
            observed.observe(Dot::new(writer, version.max(writer)));
        }
        if writers.next().is_some() || self.origin.settings.is_version_2 {
            for span in version.spans() {
                observed.observe(Dot::new(span.replica, span.last));
            }
        }
        observed
    }

    pub(super) fn replace_deadline(&mut self, key: &[u8], deadline: Option<Deadline>) {
        let cell = Cell::new(key, Section::Deadline, b"");
        self.delete_cell(cell);
        if let Some(deadline) = deadline {
            self.add(cell, b"", |_| Payload::Deadline(Box::new(deadline)));
        }
    }

    /// Removes what a passed deadline covers.
    pub(super) fn expire(&mut self, key: &[u8], deadline: &Deadline) {
        self.expire_up_to(key, deadline, usize::MAX);
    }

    /// Removes at most `limit` items. The deadline stays while it may cover more.
    pub(super) fn expire_up_to(&mut self, key: &[u8], deadline: &Deadline, limit: usize) {
        let covered = self.items().values(key).filter(|item| deadline.covers(item));
        let covered: Vec<_> = covered.take(limit).cloned().collect();
        self.delete(&covered);
        if covered.len() == limit {
            return;
        }
        let survivors = self.items().counts(Cell::string(key));
        for count in &deadline.counts {
            if survivors.iter().any(|survivor| survivor.same_run(count)) {
                self.reset(Cell::string(key), count.clone());
            }
        }
        self.replace_deadline(key, None);
    }

    /// Runs a sweep's step for one deadline. A panic costs only the memory of that key.
    fn enforce(&mut self, deadline: &Item, step: impl FnOnce(&mut Self)) {
        let outcome = contain(|| {
            injected::panic_on_key(deadline.key(), injected::IN_EXPIRY);
            step(self);
        });
        if outcome.is_err() {
            self.store.failed_deadlines.push(deadline.dot);
        }
    }
}

impl Store {
    fn may_enforce(&self, deadline: &Item) -> bool {
        self.failed_deadlines.len() < FAILED_DEADLINES_MAX && !self.failed_deadlines.contains(&deadline.dot)
    }

    /// The earliest deadline before this time that a sweep may enforce.
    fn next_due(&self, before_ms: u64) -> Option<Arc<Item>> {
        let deadlines = self.items.deadlines();
        let first = (0..=self.failed_deadlines.len()).map_while(|rank| deadlines.get(rank));
        let mut due = first.take_while(|entry| entry.order.0 < before_ms);
        due.find(|entry| self.may_enforce(&entry.item)).map(|entry| entry.item.clone())
    }

    /// The latest deadline that is before this time.
    #[doc(hidden)]
    #[must_use]
    pub fn last_deadline_before(&self, before_ms: u64) -> Option<u64> {
        let rank = self.items.due(before_ms).checked_sub(1)?;
        self.items.deadlines().get(rank).map(|entry| entry.order.0)
    }

    /// Creates an event that changes no key.
    #[doc(hidden)]
    pub fn add_empty_event(&mut self, origin: Origin) -> (Dot, Delta) {
        let mut edit = Edit::new(self, origin);
        (edit.next_dot(), edit.finish())
    }

    /// Whether [`Store::sweep`] would change anything.
    #[must_use]
    pub fn needs_sweep(&self, before_ms: u64, is_settled: &dyn Fn(ReplicaId) -> bool) -> bool {
        self.next_due(before_ms).is_some() || self.items.unused_reset(is_settled).is_some()
    }

    /// Removes a bounded number of expired values and unused counter resets.
    ///
    /// Only deadlines before `before_ms` are enforced. Pass a time up to which this replica has the other replicas' writes, or it may
    /// delete a key whose deadline was extended elsewhere. `is_settled` must hold only for replicas whose increments have all arrived:
    /// this one and retired ones.
    pub fn sweep(&mut self, origin: Origin, before_ms: u64, is_settled: &dyn Fn(ReplicaId) -> bool) -> Delta {
        let mut edit = Edit::new(self, origin);
        while edit.delta_bytes() < SWEEP_ITEMS * REMOVAL_BYTES {
            if let Some(item) = edit.store.next_due(before_ms) {
                edit.enforce(&item, |edit| match edit.items().deadline(item.key()) {
                    Some(deadline) if deadline.at_ms < before_ms => {
                        edit.expire_up_to(item.key(), &deadline, REMOVALS_MAX)
                    }
                    // A concurrent later deadline, or `PERSIST`, has overridden this one.
                    later => edit.replace_deadline(item.key(), later),
                });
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
            if is_unseen
                && edit.store.may_enforce(&due.item)
                && let Some(deadline) = edit.items().passed_deadline(key, before_ms)
            {
                edit.enforce(&due.item, |edit| edit.expire_up_to(key, &deadline, REMOVALS_MAX));
            }
        }
        (visited >= SWEEP_ITEMS, edit.finish())
    }
}
