//! Hash partitioning with Redis Cluster's 16,384 slots. A key's slot is the CRC16 of the key, or of its
//! `{tag}`, modulo the number of slots.
//!
//! Keys spread evenly, lookup cost is independent of the number of nodes, and keys with the same tag stay
//! together. Key order is lost, so a range query must visit every node.
//!
//! [`SlotTable`] routes keys, and [`crate::placement`] moves ranges of slots. [`Modulo`] is a baseline for
//! comparison.
//!
//! Source: the Redis Cluster specification, sections "Key distribution model" and "Hash tags". Unlike there,
//! slots are assigned in ranges under a single map version, not individually with their own epochs.

mod crc16;
mod modulo;
mod tag;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId};

use crate::codec;
use crate::map::{Assigned, Map, MapError};
use crate::slice::Position;

pub use crc16::crc16;
pub use modulo::Modulo;
pub use tag::tag;

/// The number of hash slots, as in Redis Cluster.
pub const SLOTS: u16 = 16_384;

/// A hash slot number in `0..SLOTS`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot(u16);

impl Slot {
    /// Returns the slot with this number, or `None` if `number` is at least [`SLOTS`].
    #[must_use]
    pub const fn new(number: u16) -> Option<Slot> {
        if number < SLOTS { Some(Slot(number)) } else { None }
    }

    /// Returns the slot of `key`, honouring its hash [`tag()`]. O(key length); does not allocate.
    #[must_use]
    #[inline]
    pub fn of(key: &[u8]) -> Slot {
        let slot = Slot(crc16(tag(key)) % SLOTS);
        debug_assert!(slot.0 < SLOTS, "a remainder is below the divisor");
        slot
    }

    /// Returns the slot number.
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Position for Slot {
    fn first() -> Slot {
        Slot(0)
    }

    fn next(&self) -> Option<Slot> {
        Slot::new(self.0 + 1)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }

    fn decode(bytes: &mut Bytes) -> Result<Slot, DecodeError> {
        Slot::new(codec::u16(bytes)?).ok_or(DecodeError::new("a slot below 16384"))
    }
}

/// A partition map over hash slots, indexed so that finding a slot's replicas takes constant time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotTable {
    /// For each slot, the index of its slice in `map`.
    parts: Box<[u16]>,
    map: Map<Slot>,
}

impl SlotTable {
    /// Builds the lookup table for `map`. O(slots).
    #[must_use]
    pub fn new(map: Map<Slot>) -> SlotTable {
        let mut parts = alloc::vec![0; usize::from(SLOTS)].into_boxed_slice();
        for (index, part) in map.parts().iter().enumerate() {
            let high = part.slice.high().map_or(SLOTS, |high| high.0);
            let range = usize::from(part.slice.low().0)..usize::from(high);
            // Slices are not empty, so there are no more of them than slots.
            parts[range].fill(u16::try_from(index).expect("at most 16384 slices"));
        }
        assert!(
            usize::from(parts[parts.len() - 1]) + 1 == map.parts().len(),
            "the last slot is in the last slice"
        );
        SlotTable { parts, map }
    }

    /// Divides the slots into one contiguous range per node, in the order given, with one replica each. Range
    /// sizes differ by at most one slot. The map has version 1.
    ///
    /// # Errors
    /// [`MapError::Replicas`] if `nodes` is empty or longer than [`SLOTS`].
    pub fn even(nodes: &[NodeId]) -> Result<SlotTable, MapError> {
        let count = nodes.len();
        if count == 0 || count > usize::from(SLOTS) {
            return Err(MapError::Replicas);
        }
        let lows = nodes.iter().enumerate().map(|(at, node)| {
            let low = (at * usize::from(SLOTS)).div_ceil(count);
            (Slot(low as u16), alloc::vec![*node])
        });
        Ok(SlotTable::new(Map::from_lows(1, lows.collect())?))
    }

    /// Returns the underlying partition map.
    #[must_use]
    pub fn map(&self) -> &Map<Slot> {
        &self.map
    }

    /// Returns the slice that contains the slot of `key`, with its replicas. O(key length).
    #[must_use]
    #[inline]
    pub fn find(&self, key: &[u8]) -> &Assigned<Slot> {
        &self.map.parts()[usize::from(self.parts[usize::from(Slot::of(key).0)])]
    }

    /// Returns each owner with the number of slots it owns, ordered by the owner's lowest slot.
    #[must_use]
    pub fn owned(&self) -> Vec<(NodeId, u32)> {
        let mut owned: Vec<(NodeId, u32)> = Vec::new();
        for part in self.map.parts() {
            let high = part.slice.high().map_or(SLOTS, |high| high.0);
            let slots = u32::from(high - part.slice.low().0);
            match owned.iter_mut().find(|(node, _)| *node == part.owner()) {
                Some((_, sum)) => *sum += slots,
                None => owned.push((part.owner(), slots)),
            }
        }
        let sum: u32 = owned.iter().map(|(_, slots)| slots).sum();
        assert!(sum == u32::from(SLOTS), "every slot has one owner");
        owned
    }
}
