//! How a host that runs many groups keeps their tails within one memory budget. Not part of the stable API.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use bytes::Bytes;

use super::{Position, Slot, Tail};

/// Entries are repacked into buffers of about this size. A larger entry has a buffer of its own already.
const BUFFER_BYTES: usize = 64 << 10;
/// Up to this many small entries are freed at once: about a tenth of a millisecond.
const FREED_AT_ONCE: usize = 4_096;

#[derive(Clone, Debug, Default)]
pub(super) struct Controls {
    pub(super) is_closed: bool,
    is_retained: Option<bool>,
    /// The last index at the previous call of [`Tail::repack`], and at the one before.
    seen_index: u64,
    repacked_index: u64,
    /// Entries for the host to free; `None` unless it asks for them.
    discarded: Option<Vec<VecDeque<Slot>>>,
}

impl Controls {
    /// Takes one of `count` entries that are removed together.
    #[inline]
    pub(super) fn discard(&mut self, slot: Slot, count: usize) {
        if (count > FREED_AT_ONCE || slot.entry.len_bytes() > 16 * BUFFER_BYTES)
            && let Some(discarded) = &mut self.discarded
        {
            match discarded.last_mut() {
                Some(slots) => slots.push_back(slot),
                None => discarded.push(VecDeque::from([slot])),
            }
        }
    }

    /// Takes the entries of a tail that was reset.
    pub(super) fn inherit(&mut self, old: Tail) {
        self.discarded = old.controls.discarded;
        if let Some(discarded) = &mut self.discarded {
            discarded.push(old.slots);
        }
    }
}

impl Tail {
    /// Removes the first `count` entries if it is quicker to move those that stay.
    pub(super) fn discard_in_bulk(&mut self, count: usize) {
        let is_quicker = count > FREED_AT_ONCE && count > self.slots.len() / 2;
        let Some(discarded) = self.controls.discarded.as_mut().filter(|_| is_quicker) else { return };
        let header = self.slots[count - 1].entry.header();
        self.base = Position { index: header.index, term: header.term };
        self.base_stamp_ms = header.stamp_ms;
        let rest = self.slots.split_off(count);
        self.len_bytes = rest.iter().map(|slot| slot.entry.len_bytes()).sum();
        discarded.push(core::mem::replace(&mut self.slots, rest));
    }
}

#[doc(hidden)]
impl Tail {
    /// The memory that an entry takes besides its bytes: a slot, in a queue that grows by doubling.
    pub const ENTRY_OVERHEAD_BYTES: usize = size_of::<Slot>() * 3 / 2;

    /// The removed entries that would take long to free. From the first call on, the tail keeps such entries for the next.
    pub fn take_discarded(&mut self) -> Vec<VecDeque<Slot>> {
        core::mem::take(self.controls.discarded.get_or_insert_default())
    }

    /// A closed tail has no room, whatever its limit.
    pub fn set_closed(&mut self, is_closed: bool) {
        self.controls.is_closed = is_closed;
    }

    /// Decides whether checkpoints wait for a peer that is catching up. `None` leaves that to the protocol.
    pub fn set_retained(&mut self, is_retained: Option<bool>) {
        self.controls.is_retained = is_retained;
    }

    /// The host's decision, or else the protocol's `default`.
    #[must_use]
    pub fn is_retained_or(&self, default: bool) -> bool {
        self.controls.is_retained.unwrap_or(default)
    }

    /// Copies the entries that have been here since the previous call into buffers of their own, and frees unused slots.
    ///
    /// A new entry shares its buffer with other groups' entries and messages, and would keep all of them in memory.
    pub fn repack(&mut self) {
        let (base, last) = (self.base.index, self.last().index);
        let offset = |index: u64| (index.clamp(base, last) - base) as usize;
        let (mut start, end) = (offset(self.controls.repacked_index), offset(self.controls.seen_index));
        (self.controls.repacked_index, self.controls.seen_index) = (self.controls.seen_index, last);
        while start < end {
            let (mut stop, mut bytes) = (start, 0);
            while stop < end && bytes + self.slots[stop].entry.len_bytes() <= BUFFER_BYTES {
                bytes += self.slots[stop].entry.len_bytes();
                stop += 1;
            }
            let mut buffer = Vec::with_capacity(bytes);
            self.slots.range(start..stop).for_each(|slot| buffer.extend_from_slice(slot.entry.bytes()));
            let mut buffer = Bytes::from(buffer);
            self.slots.range_mut(start..stop).for_each(|slot| slot.entry.move_to(&mut buffer));
            assert!(buffer.is_empty(), "every copied byte belongs to an entry");
            start = stop.max(start + 1);
        }
        if self.slots.capacity() > 4 * self.slots.len().max(64) {
            self.slots.shrink_to(2 * self.slots.len());
        }
    }
}
