//! The in-memory suffix of a group's log.

use alloc::collections::VecDeque;
use core::fmt;

use keypact_protocol::{Lsn, RequestId};

use crate::Entry;

mod memory;

/// Identifies a log entry by its index and term. The default is the position before the first entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Position {
    /// The entry's index; 0 before the first entry.
    pub index: u64,
    /// The entry's term or epoch; 0 before the first entry.
    pub term: u64,
}

/// An entry in a [`Tail`], with its node-local metadata.
#[derive(Clone, Debug)]
pub struct Slot {
    /// The replicated entry.
    pub entry: Entry,
    /// The entry's position in this node's write-ahead log.
    pub lsn: Lsn,
    /// The local request that proposed the entry, if it still awaits a result.
    pub request: Option<RequestId>,
}

/// The entry would exceed the tail's size limit. Returned by [`Tail::has_room`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TailFull;

impl fmt::Display for TailFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the log since the last checkpoint has reached its size limit")
    }
}

impl core::error::Error for TailFull {}

/// The in-memory suffix of a replicated log: the entries from `base.index + 1` to `last`. Entries up to the
/// *base* have been compacted.
///
/// Invariants: indices are contiguous, terms and timestamps never decrease, and
/// `base.index <= durable_index <= last.index`.
#[derive(Clone, Debug)]
pub struct Tail {
    /// The position of the last compacted entry.
    base: Position,
    base_stamp_ms: u64,
    /// The position and timestamp of the last entry, or of the base. Nearly every step of a protocol reads them.
    last: Position,
    last_stamp_ms: u64,
    slots: VecDeque<Slot>,
    len_bytes: usize,
    /// The size limit that [`Tail::has_room`] checks.
    limit_bytes: usize,
    /// The highest index up to which all entries are on disk.
    durable_index: u64,
    controls: memory::Controls,
}

impl Tail {
    /// Creates an empty tail that follows the entry at `base`, whose timestamp is `stamp_ms`. `limit_bytes`
    /// applies to [`Tail::has_room`]; [`Tail::append`] does not enforce it.
    #[must_use]
    pub fn new(base: Position, stamp_ms: u64, limit_bytes: usize) -> Tail {
        Tail {
            base,
            base_stamp_ms: stamp_ms,
            last: base,
            last_stamp_ms: stamp_ms,
            slots: VecDeque::new(),
            len_bytes: 0,
            limit_bytes,
            durable_index: base.index,
            controls: memory::Controls::default(),
        }
    }

    /// The position of the last compacted entry, just before the first entry in memory.
    #[must_use]
    pub fn base(&self) -> Position {
        self.base
    }

    /// The timestamp of the entry at [`Tail::base`], in Unix milliseconds.
    #[must_use]
    pub fn base_stamp_ms(&self) -> u64 {
        self.base_stamp_ms
    }

    /// The position of the last entry, or the base if the tail is empty.
    #[must_use]
    #[inline]
    pub fn last(&self) -> Position {
        self.last
    }

    /// The position and timestamp at the end of the slots.
    fn find_last(&self) -> (Position, u64) {
        let Some(slot) = self.slots.back() else { return (self.base, self.base_stamp_ms) };
        (Position { index: slot.entry.index(), term: slot.entry.term() }, slot.entry.header().stamp_ms)
    }

    /// The total encoded size of the entries in memory.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// The number of entries in memory.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether there are no entries after the base.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Checks that an entry of `bytes` bytes fits within the size limit. An empty tail accepts an entry of
    /// any size.
    ///
    /// # Errors
    /// [`TailFull`] if the entry does not fit.
    #[inline]
    pub fn has_room(&self, bytes: usize) -> Result<(), TailFull> {
        let fits = !self.controls.is_closed && self.len_bytes.saturating_add(bytes) <= self.limit_bytes;
        if fits || self.slots.is_empty() { Ok(()) } else { Err(TailFull) }
    }

    /// The timestamp for the next entry: the later of `wall_ms` and the last entry's timestamp.
    #[inline]
    #[must_use]
    pub fn next_stamp_ms(&self, wall_ms: u64) -> u64 {
        self.last_stamp_ms.max(wall_ms)
    }

    /// The term of the entry at `index`; `None` if `index` is before the base or after the last entry. O(1).
    #[must_use]
    #[inline]
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            Some(self.base.term)
        } else {
            self.slot(index).map(|slot| slot.entry.term())
        }
    }

    /// The slot at `index`; `None` if that entry is not in memory. O(1).
    #[must_use]
    #[inline]
    pub fn slot(&self, index: u64) -> Option<&Slot> {
        let offset = index.checked_sub(self.base.index + 1)?;
        self.slots.get(usize::try_from(offset).ok()?)
    }

    /// Removes and returns the id of the local request that proposed the entry at `index`, if there is one.
    #[inline]
    pub fn take_request(&mut self, index: u64) -> Option<RequestId> {
        let offset = index.checked_sub(self.base.index + 1)?;
        self.slots.get_mut(usize::try_from(offset).ok()?)?.request.take()
    }

    /// Stores `entry` at its index, first removing any entries at or after that index. `lsn` is its position
    /// in the write-ahead log, and `request` the local request that proposed it.
    ///
    /// # Panics
    /// If the entry would leave a gap, is at or before the base, or has a lower term than its predecessor.
    #[inline(always)]
    pub fn append(&mut self, entry: Entry, lsn: Lsn, request: Option<RequestId>) {
        let index = entry.index();
        assert!(index > self.base.index, "an entry at or before the base is never replaced");
        assert!(index <= self.last().index + 1, "the log has no gaps");
        if index <= self.last.index {
            self.truncate_from(index);
        }
        assert!(entry.term() >= self.last().term, "terms never decrease along the log");
        self.len_bytes += entry.len_bytes();
        (self.last, self.last_stamp_ms) = (Position { index, term: entry.term() }, entry.header().stamp_ms);
        self.slots.push_back(Slot { entry, lsn, request });
    }

    /// Removes the entries at and after `index`. O(entries removed).
    ///
    /// # Panics
    /// If `index` is at or before the base.
    pub fn truncate_from(&mut self, index: u64) {
        assert!(index > self.base.index, "the base is never truncated");
        while self.last().index >= index {
            let slot = self.slots.pop_back().expect("an entry follows the base");
            self.len_bytes -= slot.entry.len_bytes();
            (self.last, self.last_stamp_ms) = self.find_last();
        }
        self.durable_index = self.durable_index.min(index - 1);
    }

    /// Records that the write-ahead log is synced up to `lsn`, and returns the new [`Tail::durable_index`].
    /// O(newly durable entries).
    pub fn durable(&mut self, lsn: Lsn) -> u64 {
        while self.slot(self.durable_index + 1).is_some_and(|slot| slot.lsn <= lsn) {
            self.durable_index += 1;
        }
        self.durable_index
    }

    /// The highest index up to which all entries are on this node's disk.
    #[must_use]
    #[inline]
    pub fn durable_index(&self) -> u64 {
        self.durable_index
    }

    /// Slots from `index` on, in order. Empty if `index` is past the end; `None` if it is at or before the
    /// base.
    #[must_use]
    pub fn slots_from(&self, index: u64) -> Option<impl Iterator<Item = &Slot>> {
        let offset = usize::try_from(index.checked_sub(self.base.index + 1)?).ok()?;
        Some(self.slots.range(offset.min(self.slots.len())..))
    }

    /// Discards the entries up to and including `index`, which becomes the base. Does nothing if `index` is
    /// at or before the base. O(entries discarded).
    ///
    /// # Panics
    /// If `index` is past the last entry.
    pub fn compact(&mut self, index: u64) {
        assert!(index <= self.last().index, "compaction stays within the log");
        let count = index.saturating_sub(self.base.index) as usize;
        self.discard_in_bulk(count);
        while self.base.index < index {
            let slot = self.slots.pop_front().expect("index is at most the last");
            self.len_bytes -= slot.entry.len_bytes();
            self.base = Position { index: slot.entry.index(), term: slot.entry.term() };
            self.base_stamp_ms = slot.entry.header().stamp_ms;
            self.controls.discard(slot, count);
        }
        self.durable_index = self.durable_index.max(index);
        assert!(self.slots.is_empty() == (self.len_bytes == 0), "the byte count matches the entries");
    }

    /// Discards all entries and restarts the log after `base`, whose timestamp is `stamp_ms`. Used when a
    /// snapshot is installed.
    pub fn reset(&mut self, base: Position, stamp_ms: u64) {
        let old = core::mem::replace(self, Tail::new(base, stamp_ms, self.limit_bytes));
        self.controls.inherit(old);
    }

    /// Panics if the indices, terms or durable index are inconsistent. O(1).
    pub fn assert_invariants(&self) {
        let last = self.last();
        assert!((last, self.last_stamp_ms) == self.find_last(), "the last entry is known");
        assert!(last.index == self.base.index + self.slots.len() as u64, "indices are contiguous");
        assert!(last.term >= self.base.term, "terms never decrease");
        assert!(self.durable_index >= self.base.index, "the base is durable");
        assert!(self.durable_index <= last.index, "the durable index is within the log");
    }
}
