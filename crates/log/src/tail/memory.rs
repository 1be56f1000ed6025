//! How a host that runs many groups keeps their tails within one memory budget. Not part of the stable API.

use alloc::vec::Vec;

use bytes::Bytes;

use super::{Slot, Tail};

/// Entries are repacked into buffers of about this size. A larger entry has a buffer of its own already.
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Controls {
    pub(super) is_closed: bool,
    is_retained: Option<bool>,
    /// The last index at the previous call of [`Tail::repack`], and at the one before.
    seen_index: u64,
    repacked_index: u64,
}

#[doc(hidden)]
impl Tail {
    /// The memory that an entry takes besides its bytes: a slot, in a queue that grows by doubling.
    pub const ENTRY_OVERHEAD_BYTES: usize = size_of::<Slot>() * 3 / 2;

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
