//! The deadlines that a replica sets while it does not know the cluster's time. They need cluster version 5.
//!
//! Such a *provisional* deadline is no Unix time. It names a stopwatch of its writer, and the reading at which the key expires:
//!
//! ```text
//! 1 | 0 | stopwatch, 26 bits | milliseconds, 36 bits
//! ```
//!
//! It sorts after every Unix time, so no clock can make it pass. Another replica, or the writer after a restart, takes the stopwatch
//! to have started when it first sees it, which errs only towards late. A replica that knows the time *settles* it as a Unix time.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::edit::{Edit, REMOVAL_BYTES, SWEEP_ITEMS};
use super::item::{Deadline, NEVER, Section};
use super::items::{Entry, Items};
use super::{Delta, Origin, Store};

const FIRST: u64 = 1 << 63;
const READING_BITS: u32 = 36;
/// About two years.
const READING_MS_MAX: u64 = (1 << READING_BITS) - 1;
const STOPWATCHES: u64 = 1 << 26;
/// A writer uses a stopwatch for this long, or for this fraction of the time since its first. That bounds their number.
const USE_MS: u64 = 250;
const USE_FRACTION: u64 = 64;
/// The writer can settle its deadlines exactly, so the others leave them to it for this long.
const PATIENCE_MS: u64 = 2_000;

/// The provisional deadline that is `ttl_ms` after a reading, if it fits.
pub(super) fn deadline_after(reading: u64, ttl_ms: u64) -> Option<u64> {
    (ttl_ms <= READING_MS_MAX - (reading & READING_MS_MAX)).then(|| reading + ttl_ms)
}

/// A stopwatch is named by its first reading.
fn stopwatch_of(deadline: u64) -> u64 {
    deadline & !READING_MS_MAX
}

#[derive(Clone, Copy, Debug)]
struct Start {
    at_ms: u64,
    is_own: bool,
}

/// When each stopwatch started, on the monotonic clock of one replica. Cloning takes constant time.
#[derive(Clone, Debug, Default)]
pub struct Stopwatches {
    starts: Arc<BTreeMap<u64, Start>>,
    now_ms: u64,
    /// The replica's time at `now_ms`.
    unix_ms: Option<u64>,
    /// The number of stopwatches that this replica has started, and when it started the first and the last.
    own_count: u64,
    first_own_ms: u64,
    last_own_ms: u64,
}

impl Stopwatches {
    /// Sets the monotonic time and the replica's Unix time.
    pub fn advance(&mut self, now_ms: u64, unix_ms: u64) {
        self.unix_ms = Some(unix_ms);
        self.now_ms = now_ms;
    }

    /// The reading from which this replica counts a time to live. `seed` is random, and the same in every call.
    pub fn read_own(&mut self, seed: u64) -> u64 {
        let name = |count: u64| FIRST | (seed.wrapping_add(count) % STOPWATCHES) << READING_BITS;
        if self.own_count == 0 {
            self.first_own_ms = self.now_ms;
        }
        let use_ms = USE_MS.max(self.now_ms.saturating_sub(self.first_own_ms) / USE_FRACTION);
        if self.own_count == 0 || self.now_ms >= self.last_own_ms + use_ms {
            self.own_count += 1;
            self.last_own_ms = self.now_ms;
            Arc::make_mut(&mut self.starts)
                .insert(name(self.own_count), Start { at_ms: self.now_ms, is_own: true });
        }
        name(self.own_count) + self.now_ms.saturating_sub(self.last_own_ms)
    }

    /// Starts the unknown stopwatches in the store, and forgets other writers' that it no longer has.
    pub fn discover(&mut self, store: &Store) {
        let unknown = Start { at_ms: self.now_ms, is_own: false };
        let names = earliest_of_each(&store.items).map(|entry| stopwatch_of(entry.order.0));
        let used = names.map(|name| (name, self.starts.get(&name).copied().unwrap_or(unknown)));
        let own = self.starts.iter().filter(|(_, start)| start.is_own).map(|(name, start)| (*name, *start));
        self.starts = Arc::new(own.chain(used).collect());
    }

    /// Any deadline as a Unix time, if it is `unix_ms` now.
    pub(super) fn resolve(&self, deadline: u64, unix_ms: u64) -> u64 {
        if !(FIRST..NEVER).contains(&deadline) {
            return deadline;
        }
        let start = self.starts.get(&stopwatch_of(deadline));
        let elapsed_ms = start.map_or(0, |start| self.now_ms.saturating_sub(start.at_ms));
        (unix_ms + (deadline & READING_MS_MAX)).saturating_sub(elapsed_ms)
    }

    /// The deadline that ends later.
    pub(super) fn later(&self, first: u64, second: u64) -> u64 {
        core::cmp::max_by_key(first, second, |at| {
            self.unix_ms.map_or(*at, |unix_ms| self.resolve(*at, unix_ms))
        })
    }

    /// A deadline that has passed can be settled by any time.
    fn may_settle(&self, deadline: u64, is_confirmed: bool) -> bool {
        self.starts.get(&stopwatch_of(deadline)).is_some_and(|start| {
            let wait_ms = if is_confirmed { 0 } else { (deadline & READING_MS_MAX) + 1 };
            self.now_ms >= start.at_ms + wait_ms + if start.is_own { 0 } else { PATIENCE_MS }
        })
    }
}

/// The earliest deadline of each stopwatch.
fn earliest_of_each(items: &Items) -> impl Iterator<Item = &Entry> {
    let from = |deadline| items.deadlines().get(items.due(deadline));
    core::iter::successors(from(FIRST), move |entry| from((entry.order.0 | READING_MS_MAX).checked_add(1)?))
}

pub(super) fn has_any(items: &Items) -> bool {
    let last = items.deadlines().len().checked_sub(1).and_then(|rank| items.deadlines().get(rank));
    last.is_some_and(|entry| entry.order.0 >= FIRST)
}

fn next_to_settle(items: &Items, is_confirmed: bool) -> Option<&Entry> {
    earliest_of_each(items).find(|entry| items.stopwatches.may_settle(entry.order.0, is_confirmed))
}

impl Store {
    /// Whether any deadline is provisional.
    #[doc(hidden)]
    #[must_use]
    pub fn has_provisional_deadlines(&self) -> bool {
        has_any(&self.items)
    }

    /// Provisional deadlines come nearer only through this.
    #[doc(hidden)]
    pub fn set_stopwatches(&mut self, stopwatches: Stopwatches) {
        self.items.stopwatches = stopwatches;
    }

    /// Whether [`Store::settle`] would change anything.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_settling(&self, is_confirmed: bool) -> bool {
        next_to_settle(&self.items, is_confirmed).is_some()
    }

    /// Replaces a bounded number of provisional deadlines by Unix times. Unless the time is confirmed, it takes only those that have passed.
    #[doc(hidden)]
    pub fn settle(&mut self, origin: Origin, is_confirmed: bool) -> Delta {
        let mut edit = Edit::new(self, origin);
        while edit.delta_bytes() < SWEEP_ITEMS * REMOVAL_BYTES
            && let Some(item) = next_to_settle(edit.items(), is_confirmed).map(|entry| entry.item.clone())
        {
            let items = edit.items();
            let resolve = |deadline: u64| items.stopwatches.resolve(deadline, origin.now_ms);
            let rivals =
                items.of_key(item.key(), Section::Deadline).map_while(|it| Some(it.deadline()?.at_ms));
            let latest = rivals.max_by_key(|deadline| resolve(*deadline)).unwrap_or(NEVER);
            let at_ms = match resolve(latest) {
                // Events and invalidations have already been sent for all earlier times.
                at_ms if at_ms < origin.now_ms => origin.now_ms - 1,
                at_ms if is_confirmed => at_ms,
                _ => latest,
            };
            // Another replica may meanwhile have deleted the key and created it again, so this covers only what was observed.
            let settled =
                items.deadline(item.key()).map(|deadline| Deadline { at_ms, covers_key: false, ..deadline });
            edit.replace_deadline(item.key(), settled);
        }
        edit.finish()
    }
}
