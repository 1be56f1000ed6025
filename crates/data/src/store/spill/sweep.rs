//! Chooses the values to write or to move, in bounded steps through the key table.
//!
//! A step looks at neighbouring keys, and spills the least recently used third of them. Keys are in hash order, so those are a random
//! sample. Neighbours also end up next to each other on disk, where a checkpoint finds them with few reads.
//!
//! Of a large collection, a step takes only as many pages as are wanted, so it can do that while the collection is in use.

use smallvec::SmallVec;

use super::files::{URGENT_RUN_WASTE_DIVISOR, URGENT_WASTE_DIVISOR, WASTE_DIVISOR};
use super::write::{Spill, Spilled};
use crate::store::eviction::age_ms;
use crate::store::residency::spillable_bytes;
use crate::store::slot::{Paged, Slot, prefetch};
use crate::store::spill::{Spiller, Storage};
use crate::store::{Location, PREFETCH, Store};

/// One job writes about this much, and at most so many values.
const BATCH_BYTES: u64 = 2 << 20;
const BATCH_VALUES: usize = 1_024;
const SAMPLES_PER_VALUE: usize = 3;
const VISITED_MAX: usize = 16_384;
/// A large collection that leaves whole must have been idle for this long, because any command on it reads it back. One that leaves in
/// runs counts as idle for at least this long, because a command uses few of its pages.
const LARGE_IDLE_MS: u64 = 2_000;
/// A hash stays in memory if a field expires within this time, because expiry would read it back.
const EXPIRES_SOON_MS: u64 = 1_000;
/// An import keeps its state under this prefix, and health checks read that on the main thread.
const RESERVED_PREFIX: &[u8] = b"keypact-import-follow-";

/// Most entries that a sweep passes are stubs, and it would wait for the memory of each in turn.
fn prefetched<'a>(
    mut entries: impl Iterator<Item = (Location, &'a Slot)>,
) -> impl Iterator<Item = (Location, &'a Slot)> {
    let next_batch = move || {
        let batch: SmallVec<[(Location, &Slot); PREFETCH]> = entries.by_ref().take(PREFETCH).collect();
        prefetch(&batch.iter().map(|(_, slot)| *slot).collect::<SmallVec<[&Slot; PREFETCH]>>());
        (!batch.is_empty()).then_some(batch)
    };
    core::iter::from_fn(next_batch).flatten()
}

impl Store {
    /// The entries from `rank` on that `is_wanted` accepts, for up to `batches` jobs. Also returns the rank at which to continue.
    fn sweep(
        &self,
        rank: u64,
        batches: usize,
        bytes: u64,
        is_wanted: impl Fn(&Slot) -> bool,
    ) -> (Vec<&Slot>, u64) {
        let entries = [rank, 0].into_iter().flat_map(|rank| self.contents.iter_from(Location::of_rank(rank)));
        let mut found = Vec::new();
        let mut found_bytes = 0;
        for (visited, (at, slot)) in prefetched(entries.take(self.contents.len())).enumerate() {
            let has_enough = found_bytes >= batches as u64 * bytes && found.len() >= batches;
            if has_enough || found.len() >= batches * BATCH_VALUES || visited >= VISITED_MAX {
                return (found, at.rank());
            }
            if is_wanted(slot) {
                found_bytes += slot.value_bytes().saturating_sub(slot.sealed_bytes()).min(BATCH_BYTES);
                found.push(slot);
            }
        }
        (found, rank)
    }

    fn leaves_in_runs(&self, slot: &Slot) -> bool {
        self.spill.as_ref().is_some_and(|files| slot.leaves_in_runs(&files.area))
    }

    fn may_spill(&self, slot: &Slot, now_ms: u64) -> bool {
        let expires_soon =
            || slot.first_field_deadline().is_some_and(|at_ms| at_ms <= now_ms + EXPIRES_SOON_MS);
        !slot.is_cold()
            && spillable_bytes(slot) >= self.contents.residency.spill_bytes_min
            && (!expires_soon() || self.leaves_in_runs(slot))
            && !slot.key().starts_with(RESERVED_PREFIX)
    }

    fn plan_spill(&mut self, wanted_bytes: u64, large_idle_ms: u64) -> Option<Spill> {
        let files = self.spill.as_mut().filter(|files| !files.is_writing)?;
        let batch_bytes = wanted_bytes.min(BATCH_BYTES);
        let last_sealed = files.last_sealed.take();
        // After a failed write, more runs would only wait too.
        if files.runs.unwritten_bytes() >= batch_bytes.max(1) {
            return self.begin_spill(Vec::new());
        }
        // Among many other keys, the sweep would come to a growing queue too seldom to keep up with it.
        let has_more = |slot: &&Slot| self.leaves_in_runs(slot) && spillable_bytes(slot) > 2 * BATCH_BYTES;
        let (chosen, idle_ms) = match last_sealed.and_then(|key| self.find(&key).filter(has_more)) {
            Some(slot) => (vec![slot.clone()], LARGE_IDLE_MS),
            None => self.choose(wanted_bytes, large_idle_ms)?,
        };
        let mut spill = self.seal_and_spill(chosen, Some(batch_bytes))?;
        spill.idle_ms = idle_ms;
        Some(spill)
    }

    /// Seals about `bytes` of the entries that leave in runs, or all of them, and plans the write of those and of the other entries.
    fn seal_and_spill(&mut self, entries: Vec<Slot>, bytes: Option<u64>) -> Option<Spill> {
        let (large, whole): (Vec<_>, _) = entries.into_iter().partition(|slot| self.leaves_in_runs(slot));
        // The clones must be gone, or all pages would count as shared.
        let keys: Vec<Vec<u8>> = large.into_iter().map(|slot| slot.key().to_vec()).collect();
        for key in keys {
            let sealed_bytes = self.spill.as_ref()?.runs.unwritten_bytes();
            match bytes.map(|bytes| bytes.saturating_sub(sealed_bytes)) {
                Some(0) => break,
                left_bytes => self.seal(&key, left_bytes),
            }
            self.spill.as_mut()?.last_sealed = Some(key);
        }
        self.begin_spill(whole)
    }

    /// Takes a step of the sweep. Returns clones of the chosen entries, and how long the most recently used of them has been idle.
    fn choose(&mut self, wanted_bytes: u64, large_idle_ms: u64) -> Option<(Vec<Slot>, u64)> {
        let hand = self.spill.as_ref()?.hand;
        let policy = self.local.policy;
        let now_ms = self.local.access_ms.get();
        let idle_ms = |slot: &Slot| {
            let least_ms = if self.leaves_in_runs(slot) { LARGE_IDLE_MS } else { 0 };
            age_ms(slot.access(), policy, now_ms).max(least_ms)
        };
        let is_busy = |slot: &Slot| {
            matches!(slot.paged(), Some(Paged::Collection(_)))
                && slot.value_bytes() > BATCH_BYTES
                && idle_ms(slot) < large_idle_ms
        };
        let samples =
            if wanted_bytes < self.contents.residency.spillable_bytes { SAMPLES_PER_VALUE } else { 1 };
        let (found, hand) = self.sweep(hand, samples, wanted_bytes.min(BATCH_BYTES), |slot| {
            self.may_spill(slot, now_ms) && !is_busy(slot)
        });
        let mut chosen: Vec<usize> = (0..found.len()).collect();
        chosen.sort_by_cached_key(|index| !idle_ms(found[*index]));
        chosen.truncate(found.len().div_ceil(samples));
        let least_idle_ms = chosen.last().map_or(0, |index| idle_ms(found[*index]));
        chosen.sort_unstable();
        let values = chosen.into_iter().map(|index| found[index].clone()).collect();
        self.spill.as_mut()?.hand = hand;
        Some((values, least_idle_ms))
    }
}

/// Chooses the values of a snapshot that is being loaded: all that arrive once a given amount is in memory.
pub(crate) struct Arrivals {
    pub(crate) area: crate::disk::SpillArea,
    kept_bytes: u64,
    /// The key of the latest entry, which further records may continue.
    latest: Option<Vec<u8>>,
    complete: Vec<Slot>,
    bytes: u64,
}

impl Arrivals {
    pub(crate) fn new(area: crate::disk::SpillArea, kept_bytes: u64) -> Arrivals {
        Arrivals { area, kept_bytes, latest: None, complete: Vec::new(), bytes: 0 }
    }

    /// Notes that the entry of `key` begins, and so that the one before it is complete.
    pub(crate) fn begin_entry(&mut self, key: &[u8], store: &Store) {
        let previous = self
            .latest
            .replace(key.to_vec())
            .filter(|_| store.contents.residency.spillable_bytes > self.kept_bytes);
        if let Some(slot) = previous.and_then(|key| store.find(&key)).filter(|slot| store.may_spill(slot, 0))
        {
            self.bytes += slot.value_bytes() - slot.sealed_bytes();
            self.complete.push(slot.clone());
        }
    }

    pub(crate) fn plan_spill(&mut self, store: &mut Store) -> Option<Spill> {
        store.spill.as_ref().filter(|files| !files.is_writing)?;
        let batch_bytes = BATCH_BYTES.min(self.kept_bytes);
        // The latest entry may be far larger than memory, so it cannot wait until it is complete.
        let is_growing = |slot: &&Slot| {
            store.contents.residency.spillable_bytes > self.kept_bytes
                && store.leaves_in_runs(slot)
                && spillable_bytes(slot) >= batch_bytes
        };
        let growing = self.latest.as_ref().and_then(|key| store.find(key)).filter(is_growing).cloned();
        if growing.is_none() && self.bytes < batch_bytes && self.complete.len() < BATCH_VALUES {
            return None;
        }
        self.bytes = 0;
        self.complete.extend(growing);
        store.seal_and_spill(core::mem::take(&mut self.complete), None)
    }
}

impl<'a> Storage<'a> {
    /// Whether the spill files should be compacted, or with `is_urgent` even before a spill. It takes time in proportion to their number.
    pub fn needs_compaction(&self, is_urgent: bool) -> bool {
        let Some(files) = &self.store.spill else { return false };
        let divisor = if is_urgent { URGENT_WASTE_DIVISOR } else { WASTE_DIVISOR };
        let run_divisor = if is_urgent { URGENT_RUN_WASTE_DIVISOR } else { WASTE_DIVISOR };
        let has_other_work = || {
            files.compaction.is_some() || files.has_movable_condemned() || files.runs.has_movable_condemned()
        };
        (!is_urgent && has_other_work())
            || files.is_wasteful(divisor, &self.store.contents.residency)
            || files.runs.is_wasteful(run_divisor)
    }
}

impl Spiller<'_> {
    /// Chooses values that take up to about `bytes` of memory. Returns `None` if this step has found none, or a spill is in progress.
    pub fn plan_spill(&mut self, bytes: u64, wall_ms: u64) -> Option<Spill> {
        self.store.local.observe_time(wall_ms);
        self.store.plan_spill(bytes, LARGE_IDLE_MS)
    }

    /// Chooses values of the sparsest file. Returns `None` if this step has found none, or a spill is in progress.
    pub fn plan_compaction(&mut self) -> Option<Spill> {
        self.release_spill_files();
        let store = &mut *self.store;
        let files = store.spill.as_mut().filter(|files| !files.is_writing)?;
        if files.runs.is_wasteful(WASTE_DIVISOR) || files.runs.has_movable_condemned() {
            return Some(Spill::compacting(&files.runs));
        }
        let (file, rank) = files.next_compaction(&store.contents.residency)?;
        let (found, rank) =
            store.sweep(rank, 1, BATCH_BYTES, |slot| slot.position().is_some_and(|at| at.file == file));
        let stubs = found.into_iter().cloned().collect();
        store.spill.as_mut()?.compaction = Some((file, rank));
        store.begin_spill(stubs)
    }

    /// Replaces the values that have not changed since they were chosen.
    pub fn finish_spill(&mut self, spilled: Spilled) {
        self.store.finish_spill(spilled);
    }

    /// Spills until the values in memory take at most `bytes`, as far as they can leave, and compacts the files. It blocks.
    ///
    /// # Errors
    /// The text of a failed write.
    pub fn spill_down_to(&mut self, bytes: u64) -> Result<(), String> {
        self.write_until(bytes, true)
    }

    /// Spills all values that can leave memory, and compacts nothing. It blocks.
    ///
    /// # Errors
    /// The text of a failed write.
    pub fn spill_all(&mut self) -> Result<(), String> {
        self.write_until(0, false)
    }

    fn write_until(&mut self, bytes: u64, compacts: bool) -> Result<(), String> {
        let mut empty_steps = 0;
        while empty_steps <= self.store.contents.len() / VISITED_MAX
            && self.store.spill.as_ref().is_some_and(|files| files.area.failure().is_none())
        {
            let step = match self.store.storage().occupancy().spillable_bytes.saturating_sub(bytes) {
                0 if compacts && self.store.storage().needs_compaction(false) => self.plan_compaction(),
                0 => break,
                surplus_bytes => self.store.plan_spill(surplus_bytes, 0),
            };
            empty_steps = if step.is_some() { 0 } else { empty_steps + 1 };
            if let Some(spilled) = step.map(Spill::run) {
                let error = spilled.error().map(str::to_owned);
                self.finish_spill(spilled);
                error.map_or(Ok(()), Err)?;
            }
            self.store.reclaim(usize::MAX);
        }
        self.release_spill_files();
        Ok(())
    }
}
