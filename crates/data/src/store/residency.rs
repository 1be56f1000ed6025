//! Counts how much of a key table is in memory, and how much of that could leave. Replicas differ in all of these figures.

use std::collections::BTreeMap;

use super::slot::{Paged, Slot};
use super::stub::Position;

/// The position of a value that leaves memory whole has 32 bits.
const SPILL_BYTES_MAX: u64 = 2 << 30;
/// The replicated size counts 96 bytes for each entry. A stub takes about 40 besides its bytes.
const UNUSED_ENTRY_BYTES: u64 = 56;

/// The part of an entry's memory that may be written to disk.
#[inline(always)]
pub(crate) fn spillable_bytes(slot: &Slot) -> u64 {
    if let Some(stub) = slot.stub() {
        return stub.position().map_or(slot.stub_bytes() as u64, |_| 0);
    }
    let bytes = slot.value_bytes();
    match slot.paged() {
        _ if bytes <= SPILL_BYTES_MAX && slot.kind().spec().may_spill && !slot.has_runs() => bytes,
        Some(Paged::Collection(collection)) => collection.sealable_bytes() as u64,
        _ => 0,
    }
}

/// What an entry adds to [`Residency::cold_bytes`].
pub(crate) fn cold_bytes(slot: &Slot) -> i64 {
    match slot.stub().filter(|stub| stub.position().is_some()) {
        Some(stub) => {
            (u64::from(stub.value_bytes) + UNUSED_ENTRY_BYTES).cast_signed() - slot.stub_bytes() as i64
        }
        None => slot.sealed_bytes().cast_signed(),
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Residency {
    /// Smaller values stay in memory.
    pub(crate) spill_bytes_min: u64,
    pub(crate) spillable_bytes: u64,
    /// How much less memory the stubs and runs take than the replicated size says, and the part of that which is due to values on disk.
    pub(crate) saved_bytes: i64,
    pub(crate) cold_bytes: i64,
    /// The keys whose values are on disk, whole or in part.
    pub(crate) cold_keys: u64,
    /// The sum of the entries' [bookkeeping](crate::command::bookkeeping).
    pub(crate) bookkeeping_bytes: u64,
    /// The bytes of each spill file that the table refers to.
    pub(crate) live_bytes: BTreeMap<u32, u64>,
}

impl Residency {
    pub(crate) fn of<'a>(entries: impl IntoIterator<Item = &'a Slot>, spill_bytes_min: u64) -> Residency {
        let (spillable, saved_bytes, cold_bytes, cold_keys, live_bytes) = Default::default();
        let mut totals = Residency {
            spill_bytes_min,
            spillable_bytes: spillable,
            saved_bytes,
            cold_bytes,
            cold_keys,
            bookkeeping_bytes: 0,
            live_bytes,
        };
        for slot in entries {
            totals.replace_spillable(0, spillable_bytes(slot));
            totals.count_stub(slot, true);
            totals.count_runs(slot, true);
            totals.count_bookkeeping(slot, true);
        }
        totals
    }

    #[inline(always)]
    pub(super) fn replace_spillable(&mut self, before: u64, after: u64) {
        let counted = |bytes| if bytes < self.spill_bytes_min { 0 } else { bytes };
        self.spillable_bytes = self.spillable_bytes + counted(after) - counted(before);
    }

    /// Adds an entry's bookkeeping to the total, or removes it.
    #[inline(always)]
    pub(super) fn count_bookkeeping(&mut self, slot: &Slot, is_added: bool) {
        if let Some(Paged::Collection(collection)) = slot.paged() {
            let sign = if is_added { 1 } else { -1 };
            let bytes = sign * collection.bookkeeping_bytes().cast_signed() as i64;
            self.bookkeeping_bytes = self.bookkeeping_bytes.strict_add_signed(bytes);
        }
    }

    /// Adds an entry to the totals, or removes it, if it has runs. Their own memory is counted by their files.
    #[cold]
    pub(super) fn count_runs(&mut self, slot: &Slot, is_added: bool) {
        if slot.has_runs() {
            let sign = if is_added { 1 } else { -1 };
            let bytes = sign * slot.sealed_bytes().cast_signed();
            self.saved_bytes += bytes;
            self.cold_bytes += bytes;
            self.cold_keys = self.cold_keys.strict_add_signed(sign);
        }
    }

    /// Adds an entry to the totals, or removes it, if it is a stub.
    #[cold]
    pub(super) fn count_stub(&mut self, slot: &Slot, is_added: bool) {
        let (Some(stub), sign) = (slot.stub(), if is_added { 1 } else { -1 }) else { return };
        let counted_bytes = u64::from(stub.value_bytes) + stub.position().map_or(0, |_| UNUSED_ENTRY_BYTES);
        let bytes = sign * (counted_bytes.cast_signed() - slot.stub_bytes() as i64);
        self.saved_bytes += bytes;
        let Some(Position { file, length, .. }) = stub.position() else { return };
        self.cold_bytes += bytes;
        self.cold_keys = self.cold_keys.strict_add_signed(sign);
        let live = self.live_bytes.entry(file).or_default();
        *live = live.strict_add_signed(sign * i64::from(length));
        if *live == 0 {
            self.live_bytes.remove(&file);
        }
    }
}
