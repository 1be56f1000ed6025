//! The replicated state: applying deltas and building repairs.

use std::collections::BTreeSet;
use std::ops::Range;

use keypact_ordering::clock::{COUNTER_MAX, Dot, DotContext, ReplicaId, Span};
use xxhash_rust::xxh3::xxh3_64;

use super::delta::{Delta, item_len};
use super::index::{Index, free_pages};
use super::items::{Entry, Items};

/// Items removed in one step of a repair.
const STEP_ITEMS: usize = if cfg!(test) { 4 } else { 4_096 };
/// What examining one item or span costs of a repair part's budget, even if nothing is sent for it.
const VISIT_BYTES: usize = 8;
/// The usual size of an item's encoded dot, stamp and lengths.
const ITEM_HEADER_BYTES: usize = 20;

/// One replica's copy of a gossip partition. Cloning takes constant time.
#[derive(Debug, Default)]
pub struct Store {
    pub(crate) items: Items,
    /// Applied events. One without a live item was removed, so a deletion leaves no tombstone.
    pub(super) version: DotContext,
    /// Dots whose removal arrived before they did. Sorted, disjoint, and outside `version`.
    pub(super) removed_early: Index<Span>,
    pub(super) discarded: Vec<Index<Entry>>,
    /// Keyspace events that are not published yet. A clone starts without them, and gets them if it replaces this store.
    pub(super) events: Vec<crate::KeyEvent>,
    /// See [`Store::set_merge_clock`].
    pub(super) merge_clock: (crate::EvictionPolicy, u64),
    /// The deadlines whose enforcement has panicked in this process. Sweeps leave them out, so their keys only stay hidden.
    pub(super) failed_deadlines: Vec<Dot>,
}

impl Clone for Store {
    fn clone(&self) -> Store {
        let (items, version) = (self.items.clone(), self.version.clone());
        Store {
            items,
            version,
            removed_early: self.removed_early.clone(),
            discarded: Vec::new(),
            events: Vec::new(),
            merge_clock: self.merge_clock,
            failed_deadlines: self.failed_deadlines.clone(),
        }
    }
}

impl PartialEq for Store {
    fn eq(&self, other: &Store) -> bool {
        let all = |store: &Store| store.repair_part(&DotContext::new(), None, usize::MAX).0;
        self.version == other.version && all(self) == all(other)
    }
}

fn all_dots(replica: ReplicaId) -> Span {
    Span { replica, first: 1, last: COUNTER_MAX }
}

fn ends_before(span: &Span, dot: Dot) -> bool {
    (span.replica, span.last) < (dot.replica, dot.counter)
}

impl Store {
    /// An empty store. Replicas with the same `hash_key` accept each other's scan cursors.
    #[must_use]
    pub fn new(hash_key: [u8; 16]) -> Store {
        Store { items: Items::new(xxh3_64(&hash_key)), ..Store::default() }
    }

    /// The number of keys, including expired ones that are not swept yet.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.items.keys()
    }

    /// The number of pending deadlines. Concurrent deadlines of one key count separately.
    #[must_use]
    pub fn deadline_count(&self) -> usize {
        self.items.deadlines().len()
    }

    /// Estimated memory use in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.items.bytes()
    }

    /// The total size of the items removed so far. A clone keeps those that were removed after it was made.
    #[doc(hidden)]
    #[must_use]
    pub fn removed_bytes(&self) -> u64 {
        self.items.removed_bytes
    }

    /// Panics if the store contradicts itself. O(items).
    #[doc(hidden)]
    pub fn assert_invariants(&self) {
        self.items.assert_invariants();
        let mut live = self.items.by_dot().iter_from(0);
        assert!(live.all(|entry| self.version.contains(entry.item.dot)), "the version has every live item");
        let early = || self.removed_early.iter_from(0);
        assert!(
            early().is_sorted_by(|a, b| ends_before(a, Dot::new(b.replica, b.first))),
            "early removals are sorted and disjoint"
        );
        assert!(
            early().all(|span| !self.version.contains(Dot::new(span.replica, span.first))),
            "a removal is early only until its dot arrives"
        );
    }

    /// The log of changed keys. A clone continues its own copy.
    #[doc(hidden)]
    pub fn changed_keys(&mut self) -> &mut crate::key_log::ChangedKeys {
        &mut self.items.changed_keys
    }

    /// Logs the keys that expired between two readings of the clock. Returns the milliseconds until the next one does, or `u64::MAX`
    /// if all have; `None` if there is no deadline.
    #[doc(hidden)]
    pub fn record_expired(&mut self, since_ms: u64, now_ms: u64) -> Option<u64> {
        self.items.deadlines().get(0)?;
        self.items.record_expired(since_ms, now_ms);
        let next = self.items.deadlines().get(self.items.due(now_ms));
        Some(next.map_or(u64::MAX, |next| next.order.0 - now_ms + 1))
    }

    /// A hash of the live items, equal on replicas that have converged. O(1).
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        self.items.checksum()
    }

    /// The applied events.
    #[must_use]
    pub fn version(&self) -> &DotContext {
        &self.version
    }

    /// Merges a delta.
    pub fn apply(&mut self, delta: &Delta) {
        self.remove_dots(&delta.removed, usize::MAX);
        self.add_events(delta);
    }

    /// Does the part of [`Store::apply`] that frees memory. The whole delta must still be applied.
    #[doc(hidden)]
    pub fn apply_removals(&mut self, delta: &Delta) {
        self.remove_dots(&delta.removed, usize::MAX);
    }

    /// Does a bounded part of [`Store::apply`]. Repeat it with the same delta until it returns `true`.
    pub fn apply_step(&mut self, delta: &Delta) -> bool {
        let done = self.remove_dots(&delta.removed, STEP_ITEMS);
        if done {
            self.add_events(delta);
        }
        done
    }

    /// Removes live items, doing at most `budget` insertions or removals. Returns whether all are gone.
    pub(super) fn remove_dots(&mut self, dots: &DotContext, budget: usize) -> bool {
        let ranges: Vec<Range<usize>> = dots.spans().map(|span| self.items.span_ranks(span)).collect();
        let removed: usize = ranges.iter().map(Range::len).sum();
        let total = self.items.by_dot().len();
        if removed <= STEP_ITEMS || total - removed > removed.min(budget) {
            for rank in ranges.into_iter().flatten().rev().take(budget) {
                self.items.remove_at(rank);
            }
            return removed <= budget;
        }
        // After a flush it is cheaper to copy the survivors and free the rest later.
        let (mut survivors, mut start) = (self.items.emptied(), 0);
        for range in ranges.into_iter().chain(std::iter::once(total..total)) {
            self.items.by_dot().range(start..range.start).for_each(|entry| survivors.insert(&entry.item));
            start = range.end;
        }
        assert!(survivors.by_dot().len() == total - removed, "every other item survives");
        self.discarded.extend(std::mem::replace(&mut self.items, survivors).into_indexes());
        true
    }

    fn add_events(&mut self, delta: &Delta) {
        for item in &delta.items {
            let removed = self.early_from(item.dot).is_some_and(|span| span.contains(item.dot));
            if !removed && !self.version.contains(item.dot) {
                self.items.insert(item);
                self.items.record_merged(item, self.merge_clock);
            }
        }
        self.version.merge(&delta.events);
        for span in delta.events.spans() {
            self.cut_early(span);
        }
        for span in delta.removed.difference(&self.version).spans() {
            let rank = self.cut_early(span);
            self.removed_early.insert(rank, span);
        }
    }

    fn early_from(&self, dot: Dot) -> Option<Span> {
        self.removed_early.get(self.removed_early.rank(|span| ends_before(span, dot))).copied()
    }

    /// Subtracts a span from `removed_early` and returns the rank of the gap.
    fn cut_early(&mut self, cut: Span) -> usize {
        let mut rank = self.removed_early.rank(|span| ends_before(span, Dot::new(cut.replica, cut.first)));
        while self
            .removed_early
            .get(rank)
            .is_some_and(|span| span.replica == cut.replica && span.first <= cut.last)
        {
            let span = self.removed_early.remove(rank);
            if span.first < cut.first {
                self.removed_early.insert(rank, Span { last: cut.first - 1, ..span });
                rank += 1;
            }
            if span.last > cut.last {
                self.removed_early.insert(rank, Span { first: cut.last + 1, ..span });
            }
        }
        rank
    }

    /// One part of what a replica at version `seen` lacks, and the cursor of the next part, if any.
    ///
    /// A part describes a range of dots: the live items outside `seen`, and every removed dot. It exceeds `bytes_max` by at most one item.
    /// All parts must come from the same state, and the receiver's version is valid only after it has applied them all.
    #[must_use]
    pub fn repair_part(
        &self,
        seen: &DotContext,
        from: Option<Dot>,
        bytes_max: usize,
    ) -> (Delta, Option<Dot>) {
        let (mut events, mut removed, mut items) = (Vec::new(), Vec::new(), Vec::new());
        let mut cursor = from.unwrap_or(Dot::new(ReplicaId(0), 1));
        let mut bytes = 0;
        while bytes < bytes_max.max(1)
            && let Some(mut span) = self.known_from(cursor)
        {
            bytes += VISIT_BYTES;
            let mut next = span.first;
            for Entry { order: (_, counter), item } in self.items.by_dot().range(self.items.span_ranks(span))
            {
                if *counter > next {
                    removed.push(Span { first: next, last: counter - 1, ..span });
                }
                next = counter + 1;
                bytes += VISIT_BYTES;
                if !seen.contains(Dot::new(span.replica, *counter)) {
                    bytes += item_len(item);
                    items.push(item.clone());
                }
                if bytes >= bytes_max {
                    span.last = *counter;
                    break;
                }
            }
            if next <= span.last {
                removed.push(Span { first: next, ..span });
            }
            if self.version.contains(Dot::new(span.replica, span.first)) {
                events.push(span);
            }
            cursor = Dot::new(span.replica, span.last + 1);
        }
        let delta =
            Delta { events: events.into_iter().collect(), removed: removed.into_iter().collect(), items };
        (delta, self.known_from(cursor).map(|_| cursor))
    }

    /// The first span of applied or early removed dots at or after `dot`.
    fn known_from(&self, dot: Dot) -> Option<Span> {
        let applied = self.version.spans().find(|span| !ends_before(span, dot));
        let span =
            applied.into_iter().chain(self.early_from(dot)).min_by_key(|span| (span.replica, span.first))?;
        Some(if span.contains(dot) { Span { first: dot.counter, ..span } } else { span })
    }

    /// The replicas that wrote a live item. O(log n) for each replica.
    #[must_use]
    pub fn living(&self) -> BTreeSet<ReplicaId> {
        let live = self.version.spans().filter(|span| !self.items.span_ranks(*span).is_empty());
        live.map(|span| span.replica).collect()
    }

    /// Drops a retired replica from the version, unless it wrote a live item. Safe only when none of its events can arrive any more.
    pub fn forget(&mut self, replica: ReplicaId) {
        if self.items.span_ranks(all_dots(replica)).is_empty() {
            self.version = self.version.spans().filter(|span| span.replica != replica).collect();
            self.cut_early(all_dots(replica));
        }
    }

    /// Returns to the initial state, without creating an event.
    pub fn reset(&mut self) {
        let empty = Store { items: self.items.emptied(), ..Store::default() };
        let old = std::mem::replace(self, empty);
        self.discard(old);
    }

    /// Moves the items out, to be freed. The version stays, so this store must not be read or sent any more.
    #[doc(hidden)]
    #[must_use]
    pub fn take_items(&mut self) -> Store {
        let empty = self.items.emptied();
        Store { items: std::mem::replace(&mut self.items, empty), ..Store::default() }
    }

    /// Queues a store for [`Store::reclaim`].
    pub fn discard(&mut self, other: Store) {
        self.discarded.extend(other.items.into_indexes());
        self.discarded.extend(other.discarded);
        self.events.splice(..0, other.events);
    }

    /// Whether [`Store::reclaim`] has work.
    #[must_use]
    pub fn has_discarded(&self) -> bool {
        !self.discarded.is_empty()
    }

    /// Takes all that [`Store::reclaim`] would free.
    #[doc(hidden)]
    #[must_use]
    pub fn take_discarded(&mut self) -> Store {
        Store { discarded: std::mem::take(&mut self.discarded), ..Store::default() }
    }

    /// About how many bytes a checkpoint takes.
    #[doc(hidden)]
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        self.items.payload_bytes() + self.items.by_dot().len() * ITEM_HEADER_BYTES
    }

    /// Frees a few thousand discarded items.
    pub fn reclaim(&mut self) {
        free_pages(&mut self.discarded, 256);
    }
}
