//! Describes stored values, and edits of them, as changes.
//!
//! Invariant: a description depends only on a value's contents. Its pages and trees differ between replicas.

use core::ops::Range;

use keypact_resp::Arguments;

use super::record::{Changes, Operation, RECORD_BYTES_MAX};
use crate::store::Store;
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::values::spec::Description;

/// A large value is divided into changes of at most this many elements, so that each fits a command.
pub(crate) const CHUNK_ITEMS: usize = 512;
/// A change also ends with the element that reaches this size.
const CHUNK_BYTES: usize = 64 << 10;

/// A deadline as the Unix time that a command accepts.
pub(crate) fn unix_ms(stamp_ms: u64, clock_offset_ms: u64) -> u64 {
    stamp_ms.saturating_sub(clock_offset_ms).clamp(1, i64::MAX as u64)
}

/// The ranks of the next change, from `rank` on.
pub(crate) fn chunk(collection: &Collection<'_>, rank: usize) -> Range<usize> {
    let mut end = rank;
    let mut bytes = 0;
    for (key, value) in collection.range(rank..collection.len().min(rank + CHUNK_ITEMS), false) {
        (end, bytes) = (end + 1, bytes + key.len() + value.len());
        if bytes >= CHUNK_BYTES {
            break;
        }
    }
    rank..end
}

/// The description of one edit of a collection.
pub(crate) struct Edit<'a> {
    pub(crate) out: &'a mut Changes,
    pub(crate) key: &'a [u8],
    /// The collection afterwards; empty if the edit has ended it.
    pub(crate) after: &'a Collection<'a>,
    pub(crate) clock_offset_ms: u64,
}

/// Describes an edit by the command's own arguments after the key.
pub(crate) fn as_given<T>(operation: Operation, arguments: &Arguments) -> impl FnOnce(&mut Edit<'_>, &T) {
    move |edit, _| edit.add(operation, arguments.iter().skip(2))
}

impl Store {
    /// Adds changes of the collection at `key` to the record in progress. `describe` runs only if there is one.
    #[inline]
    pub(crate) fn record_edit(&mut self, key: &[u8], kind: Kind, describe: impl FnOnce(&mut Edit<'_>)) {
        self.record(|store, out| {
            let after = store.find(key).map_or_else(|| Collection::new(kind), Slot::collection);
            describe(&mut Edit { out, key, after: &after, clock_offset_ms: store.clock_offset_ms });
        });
    }

    /// Records that these bytes of a string were written. It had `old_len` before, or did not exist.
    pub(crate) fn record_patch(&mut self, key: &[u8], written: Range<usize>, old_len: Option<usize>) {
        self.record(|store, out| {
            let text = store.find(key).map(Slot::text).unwrap_or_default();
            // `SETRANGE` pads a string only if it writes something.
            let start = if written.is_empty() { text.len().saturating_sub(1) } else { written.start };
            match old_len {
                None if text.len() == 0 => out.string(key, &[], None, 0),
                Some(len) if written.is_empty() && len == text.len() => {}
                _ => _ = out.add(Operation::SetRange, key).number(start).bytes(text.read(start..written.end)),
            }
        });
    }
}

impl Edit<'_> {
    /// One change with these values, unless there are none.
    pub(crate) fn add(&mut self, operation: Operation, values: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let mut values = values.into_iter().peekable();
        if values.peek().is_some() {
            self.out.add(operation, self.key).all(values);
        }
    }

    /// Like [`Edit::add`], for more elements than the command had arguments.
    pub(crate) fn add_many(
        &mut self,
        operation: Operation,
        values: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) {
        let mut values = values.into_iter().peekable();
        while values.peek().is_some() {
            let mut change = self.out.add(operation, self.key);
            let mut bytes = 0;
            for value in values.by_ref().take(CHUNK_ITEMS) {
                change.bytes(&value);
                bytes += value.as_ref().len();
                if bytes >= CHUNK_BYTES {
                    break;
                }
            }
        }
    }
}

/// How far the description of a whole value has come. It starts with zeros, and the type decides what the fields mean.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) stage: u8,
    /// The rank of the next item.
    pub(crate) rank: usize,
    /// The key of the next item, for a stage that does not go by ranks.
    pub(crate) key: u128,
}

impl Changes {
    #[inline]
    pub(crate) fn string(&mut self, key: &[u8], value: &[u8], deadline: Option<u64>, clock_offset_ms: u64) {
        let mut change = self.add(Operation::Set, key);
        change.bytes(value);
        if let Some(deadline_ms) = deadline {
            change.bytes("PXAT").number(unix_ms(deadline_ms, clock_offset_ms));
        }
    }

    pub(crate) fn deadline(&mut self, key: &[u8], deadline: Option<u64>, clock_offset_ms: u64) {
        match deadline {
            Some(at_ms) => _ = self.add(Operation::Expire, key).number(unix_ms(at_ms, clock_offset_ms)),
            None => _ = self.add(Operation::Persist, key),
        }
    }

    /// That the key now has this entry. `had_value` says whether it had another.
    pub(crate) fn replacement(
        &mut self,
        key: &[u8],
        new: Option<&Slot>,
        had_value: bool,
        clock_offset_ms: u64,
    ) {
        if had_value && new.is_none_or(|slot| !slot.is_string()) {
            self.add(Operation::Delete, key);
        }
        let Some(slot) = new else { return };
        if slot.payload_bytes() > RECORD_BYTES_MAX as u64 {
            (self.count, self.is_too_large) = (self.count + 1, true);
            return;
        }
        let mut progress = Progress::default();
        while !self.continue_value(slot, &mut progress, clock_offset_ms) {}
    }

    /// A bounded part of the changes that build a value in a missing key. Returns whether it was the last.
    pub(super) fn continue_value(
        &mut self,
        slot: &Slot,
        progress: &mut Progress,
        clock_offset_ms: u64,
    ) -> bool {
        let key = slot.key();
        let edit = |out, after| Edit { out, key, after, clock_offset_ms };
        let collection;
        let is_last = match slot.kind().spec().description {
            Description::String => {
                self.string(key, &slot.text().whole(), slot.deadline(), clock_offset_ms);
                return true;
            }
            Description::Items(describe) => {
                collection = slot.collection();
                let ranks = chunk(&collection, progress.rank);
                progress.rank = ranks.end;
                describe(&mut edit(self, &collection), ranks);
                progress.rank == collection.len()
            }
            Description::Stages(describe) => {
                collection = slot.collection();
                describe(&mut edit(self, &collection), progress)
            }
        };
        if is_last && slot.deadline().is_some() {
            self.deadline(key, slot.deadline(), clock_offset_ms);
        }
        is_last
    }
}
