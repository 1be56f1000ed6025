//! Chooses the values to write or to move, in bounded steps through the key table.
//!
//! A step looks at neighbouring keys, and spills the least recently used third of them. Keys are in hash order, so those are a random
//! sample. Neighbours also end up next to each other on disk, where a checkpoint finds them with few reads.

use super::write::{Spill, Spilled};
use crate::store::eviction::age_ms;
use crate::store::residency::spillable_bytes;
use crate::store::slot::{Paged, Slot};
use crate::store::spill::{Spiller, Storage};
use crate::store::{Location, Store};

/// One job writes about this much, and at most so many values.
const BATCH_BYTES: u64 = 2 << 20;
const BATCH_VALUES: usize = 1_024;
const SAMPLES_PER_VALUE: usize = 3;
const VISITED_MAX: usize = 16_384;
/// A large collection is spilled only after it has been idle for this long, because any command on it reads it back whole.
const LARGE_IDLE_MS: u64 = 2_000;
/// A hash stays in memory if a field expires within this time, because expiry would read it back.
const EXPIRES_SOON_MS: u64 = 1_000;
/// An import keeps its state under this prefix, and health checks read that on the main thread.
const RESERVED_PREFIX: &[u8] = b"keypact-import-follow-";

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
        for (visited, (at, slot)) in entries.take(self.contents.len()).enumerate() {
            let has_enough = found_bytes >= batches as u64 * bytes && found.len() >= batches;
            if has_enough || found.len() >= batches * BATCH_VALUES || visited >= VISITED_MAX {
                return (found, at.rank());
            }
            if is_wanted(slot) {
                found_bytes += slot.value_bytes();
                found.push(slot);
            }
        }
        (found, rank)
    }

    fn may_spill(&self, slot: &Slot, now_ms: u64) -> bool {
        !slot.is_cold()
            && spillable_bytes(slot) >= self.contents.residency.spill_bytes_min
            && slot.first_field_deadline().is_none_or(|at_ms| at_ms > now_ms + EXPIRES_SOON_MS)
            && !slot.key().starts_with(RESERVED_PREFIX)
    }

    fn plan_spill(&mut self, wanted_bytes: u64, large_idle_ms: u64) -> Option<Spill> {
        let hand = self.spill.as_ref().filter(|files| !files.is_writing)?.hand;
        let policy = self.local.policy;
        let now_ms = self.local.access_ms.get();
        let idle_ms = |slot: &Slot| age_ms(slot.access(), policy, now_ms);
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
        let mut spill = self.begin_spill(values)?;
        spill.idle_ms = least_idle_ms;
        Some(spill)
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
            self.bytes += slot.value_bytes();
            self.complete.push(slot.clone());
        }
    }

    pub(crate) fn plan_spill(&mut self, store: &mut Store) -> Option<Spill> {
        let is_due = self.bytes >= BATCH_BYTES.min(self.kept_bytes) || self.complete.len() >= BATCH_VALUES;
        store.spill.as_ref().filter(|files| is_due && !files.is_writing)?;
        self.bytes = 0;
        store.begin_spill(core::mem::take(&mut self.complete))
    }
}

impl<'a> Storage<'a> {
    /// Whether over a third of the spill files is unused, or with `is_urgent` over half. It takes time in proportion to their number.
    pub fn needs_compaction(&self, is_urgent: bool) -> bool {
        let Some(files) = &self.store.spill else { return false };
        (files.compaction.is_some() && !is_urgent)
            || files.is_wasteful(if is_urgent { 2 } else { 3 }, &self.store.contents.residency)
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
        let (file, rank) = store
            .spill
            .as_mut()
            .filter(|files| !files.is_writing)?
            .next_compaction(&store.contents.residency)?;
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
        let mut empty_steps = 0;
        while empty_steps <= self.store.contents.len() / VISITED_MAX
            && self.store.spill.as_ref().is_some_and(|files| files.area.failure().is_none())
        {
            let step = match self.store.contents.residency.spillable_bytes.saturating_sub(bytes) {
                0 if self.store.storage().needs_compaction(false) => self.plan_compaction(),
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
