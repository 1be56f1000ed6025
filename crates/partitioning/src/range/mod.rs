//! Range partitioning: the sorted key space is divided into contiguous slices.
//!
//! Adjacent keys stay together, so a range query visits only the slices it overlaps ([`Scan`]). In return,
//! sequential keys all go to one slice, so slices must be split by size or load ([`SplitPolicy`]) and moved.
//!
//! [`RangeMap`] routes keys, which sort by their bytes or by a trailing integer ([`KeyOrder`]).
//!
//! Sources: Bigtable's tablets (Chang et al. 2006, section 5.1) and Spanner (Corbett et al. 2012, section
//! 2.1). Load-based splitting follows CockroachDB and TiKV in using the median of sampled requests.

mod order;
mod scan;
mod split;

use alloc::vec::Vec;

use keypact_protocol::NodeId;

use crate::map::{Assigned, Map, MapError};

pub use order::{KeyOrder, RangeKey};
pub use scan::{Leg, Scan};
pub use split::{LoadSample, SplitPolicy, SplitReason, split_by_size};

/// A partition map over key ranges, together with the order of its keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeMap {
    order: KeyOrder,
    map: Map<RangeKey>,
}

impl RangeMap {
    /// Creates a map at version 1 with a boundary at each split point. `replicas` lists the replica set of
    /// each resulting slice, in order.
    ///
    /// # Errors
    /// [`MapError::NotCovered`] unless the split points strictly increase from above the smallest key and
    /// there is one more replica set than split points; [`MapError::Replicas`] for an empty or duplicated
    /// replica set.
    pub fn new(
        order: KeyOrder,
        split_points: &[RangeKey],
        replicas: Vec<Vec<NodeId>>,
    ) -> Result<RangeMap, MapError> {
        if replicas.len() != split_points.len() + 1 {
            return Err(MapError::NotCovered);
        }
        let first = RangeKey::smallest();
        let lows = core::iter::once(first).chain(split_points.iter().cloned());
        Ok(RangeMap { order, map: Map::from_lows(1, lows.zip(replicas).collect())? })
    }

    /// Returns the key order.
    #[must_use]
    pub fn order(&self) -> KeyOrder {
        self.order
    }

    /// Returns the underlying partition map.
    #[must_use]
    pub fn map(&self) -> &Map<RangeKey> {
        &self.map
    }

    /// Returns the underlying partition map, for splits, merges and reassignments.
    pub fn map_mut(&mut self) -> &mut Map<RangeKey> {
        &mut self.map
    }

    /// Returns the partition that contains `key`, by binary search. Does not allocate.
    #[must_use]
    #[inline]
    pub fn find(&self, key: &[u8]) -> &Assigned<RangeKey> {
        let number = self.order.number(key);
        &self.map.parts()[self.map.index_by(|low| low.is_at_or_before(number, key))]
    }

    /// Returns the approximate heap usage in bytes. O(slices).
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let parts = self.map.parts();
        let ends = parts.iter().flat_map(|part| [Some(part.slice.low()), part.slice.high()]).flatten();
        let replicas: usize = parts.iter().map(|part| size_of_val(&*part.replicas)).sum();
        size_of_val(parts) + replicas + ends.map(|end| end.bytes().len()).sum::<usize>()
    }
}
