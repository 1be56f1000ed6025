//! What a metered evaluation brings into memory: the values that it writes, and those that it reads from disk.
//!
//! The values from disk belong to its reservation. Those that its entry will not need return to their stubs when it ends, so they cause
//! neither a spill nor back-pressure.

use super::slot::Slot;
use super::{Location, Store};
use crate::account::meter::{self, Part};

/// An evaluation that has read less than this from disk leaves it in memory, as any read does.
const KEPT_BYTES_MAX: u64 = 16 << 20;

/// While it runs, the values of its reads may take this fraction of what it has left, so that a loop loads each only once.
const KEPT_FRACTION: usize = 3;

#[derive(Default)]
pub(crate) struct Growth {
    /// The data in memory when the evaluation began.
    first_bytes: u64,
    /// The values that have left the data, but stay in the undo log.
    replaced_bytes: u64,
    /// The stubs of the values that it has loaded, each with whether a write needed it.
    loaded: Vec<(Slot, bool)>,
    /// The size of those that reads needed.
    read_bytes: u64,
    added_bytes: usize,
}

impl Store {
    pub(crate) fn begin_growth(&mut self) {
        self.growth = Growth { first_bytes: self.storage().occupancy().resident_bytes, ..Growth::default() };
    }

    fn grown_bytes(&self) -> usize {
        let kept_bytes = self.storage().occupancy().resident_bytes + self.growth.replaced_bytes;
        kept_bytes.saturating_sub(self.growth.first_bytes) as usize
    }

    /// Notes what the evaluation has added, before it is undone.
    pub(crate) fn measure_growth(&mut self) {
        let bytes = self.grown_bytes().saturating_sub(self.growth.read_bytes as usize);
        self.growth.added_bytes = bytes + meter::retained_bytes();
    }

    pub(crate) fn added_bytes(&self) -> usize {
        self.growth.added_bytes
    }

    /// Charges for the growth so far, and ends the running command if that is too much.
    ///
    /// It is called before a command and not after it, because the last one may only share a large value, as `COPY` does.
    pub(crate) fn charge_growth(&self) {
        meter::hold(Part::Growth, self.grown_bytes());
        meter::require(0);
    }

    /// Notes an entry that was replaced or removed. A value in pages does not count, because it may live on under another key.
    #[inline(never)]
    pub(super) fn note_replaced(&mut self, at: Location, key: &[u8], old: Option<&Slot>) {
        if let Some(old) = old.filter(|slot| slot.paged().is_none() && !slot.is_cold())
            && self.is_unsaved(at, key)
        {
            self.growth.replaced_bytes += old.value_bytes();
        }
    }

    /// Takes the stubs of values that a command of the evaluation has loaded. Returns those that must be unloaded after the command,
    /// because a script can read more than fits in memory.
    pub(crate) fn keep_loaded(&mut self, stubs: Vec<Slot>, is_for_write: bool) -> Vec<Slot> {
        if !is_for_write {
            let bytes = self.growth.read_bytes + stubs.iter().map(Slot::value_bytes).sum::<u64>();
            if bytes > (meter::left_bytes() / KEPT_FRACTION) as u64 {
                return stubs;
            }
            self.growth.read_bytes = bytes;
        }
        self.growth.loaded.extend(stubs.into_iter().map(|stub| (stub, is_for_write)));
        Vec::new()
    }

    /// Ends a metered evaluation, which has been undone.
    pub(crate) fn end_growth(&mut self, has_writes: bool) {
        assert!(
            !self.is_evaluating() || self.is_in_doubt,
            "a stub describes only the value before the evaluation"
        );
        let loaded = core::mem::take(&mut self.growth.loaded);
        let unneeded = loaded.into_iter().filter(|(_, is_for_write)| !(*is_for_write && has_writes));
        let stubs: Vec<Slot> = unneeded.map(|(stub, _)| stub).collect();
        if !self.is_in_doubt && stubs.iter().map(Slot::value_bytes).sum::<u64>() > KEPT_BYTES_MAX {
            self.unload(stubs);
        }
    }
}
