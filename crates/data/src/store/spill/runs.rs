//! Seals the pages of a key's collection into runs. This changes only the form of the entry.

use crate::disk::SpillArea;
use crate::store::residency::spillable_bytes;
use crate::store::slot::{Paged, Slot};
use crate::store::{Store, trackers};

/// The most that one call of [`Store::seal_for_clone`] seals.
const STEP_BYTES: u64 = 4 << 20;

impl Slot {
    /// Whether some of its value is in runs.
    #[inline(always)]
    pub(crate) fn has_runs(&self) -> bool {
        matches!(self.paged(), Some(Paged::Collection(collection)) if collection.has_runs())
    }

    /// Whether using its value may read the disk.
    #[inline]
    pub fn may_need_disk(&self) -> bool {
        self.is_cold() || self.has_runs()
    }

    /// The part of [`Slot::value_bytes`] that belongs to runs.
    #[inline]
    pub fn sealed_bytes(&self) -> u64 {
        match self.paged() {
            Some(Paged::Collection(collection)) if collection.has_runs() => collection.sealed_bytes() as u64,
            _ => 0,
        }
    }

    /// Whether its value leaves memory in runs, and not whole.
    pub(super) fn leaves_in_runs(&self, area: &SpillArea) -> bool {
        matches!(self.paged(), Some(Paged::Collection(collection)) if collection.leaves_in_runs(area))
    }

    /// Ends metered work that cannot hold a copy of the value's runs.
    pub(crate) fn charge_for_copy(&self) {
        if let Some(Paged::Collection(collection)) = self.paged() {
            collection.trees().into_iter().flatten().for_each(|tree| tree.charge_for_copy());
        }
    }
}

impl Store {
    /// Takes a step in sealing the rest of a collection that has runs, and returns whether it is done. A clone then holds only runs,
    /// which leave memory for all who share them. It would keep other pages there, uncounted, after the key itself has sealed them.
    pub(crate) fn seal_for_clone(&mut self, key: &[u8]) -> bool {
        let bytes = self.find(key).filter(|slot| slot.has_runs()).map_or(0, spillable_bytes);
        let step_bytes = (bytes > STEP_BYTES && self.spill.is_some()).then_some(STEP_BYTES);
        if bytes > 0 {
            self.seal(key, step_bytes);
        }
        step_bytes.is_none()
    }

    /// Seals pages of the key's collection that take about `bytes` of memory, or all of them. Their runs then wait to be written.
    pub(super) fn seal(&mut self, key: &[u8], bytes: Option<u64>) {
        let Some(files) = &self.spill else { return };
        // The copy's clone of a collection without runs would keep these pages in memory.
        if self.find(key).is_some_and(|slot| !slot.has_runs())
            && let Some(copy) = &mut self.walks.copy
        {
            copy.forget_sent(key, &mut self.garbage);
        }
        let at = self.hasher.locate(key);
        let sealed = self.contents.modify(at, key, |slot| {
            if let Some(Paged::Collection(collection)) = slot.paged_mut() {
                collection.seal(
                    bytes.map_or(usize::MAX, |bytes| bytes as usize),
                    bytes.is_none(),
                    &files.runs,
                );
            }
        });
        if let Err(panic) = sealed {
            std::panic::resume_unwind(panic);
        }
        self.trackers.note(key, trackers::Note::Moved);
        // An outcome may have a later version of the value, which would bring the pages back.
        self.expire_outcomes(u64::MAX);
    }
}
