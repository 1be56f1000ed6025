//! The versioned partition map from slices to replica sets.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Wire};

use crate::codec;
use crate::slice::{Position, Slice};

/// One partition of a [`Map`]: a slice and its replica set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Assigned<B> {
    /// The positions in the partition.
    pub slice: Slice<B>,
    /// The nodes that hold the slice, owner first. Non-empty and without duplicates.
    pub replicas: Vec<NodeId>,
}

impl<B> Assigned<B> {
    /// Returns the first replica, which orders the slice's writes. Panics if there are no replicas.
    #[must_use]
    pub fn owner(&self) -> NodeId {
        self.replicas[0]
    }
}

/// A partition map: sorted slices that cover the whole space exactly once, each with a replica set. Every
/// split, merge and reassignment increments the version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Map<B> {
    version: u64,
    parts: Vec<Assigned<B>>,
}

/// Why a map could not be built or changed. An existing map is unchanged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MapError {
    /// The slices have a gap or an overlap, or do not span the whole space.
    NotCovered,
    /// A replica set is empty or lists a node twice.
    Replicas,
    /// The slice's current replicas differ from those that the change expects.
    Conflict {
        /// The replicas that the caller expected.
        expected: Vec<NodeId>,
        /// The actual replicas of the first partition that differs.
        found: Vec<NodeId>,
    },
    /// The split point is already a boundary.
    NothingToSplit,
    /// The position is not a boundary between two slices with equal replica lists.
    NothingToMerge,
}

impl fmt::Display for MapError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MapError::NotCovered => f.write_str("the slices must cover the space without gaps or overlaps"),
            MapError::Replicas => f.write_str("a slice needs at least one replica, and no duplicates"),
            MapError::Conflict { expected, found } => {
                write!(f, "the slice is held by {found:?}, not by {expected:?}; the map is unchanged")
            }
            MapError::NothingToSplit => f.write_str("a boundary is there already; the map is unchanged"),
            MapError::NothingToMerge => f.write_str("these slices can't be merged; the map is unchanged"),
        }
    }
}

impl core::error::Error for MapError {}

/// Returns whether `replicas` is non-empty and has no duplicates.
pub(crate) fn is_valid_replica_set(replicas: &[NodeId]) -> bool {
    let twice = replicas.iter().enumerate().any(|(at, node)| replicas[..at].contains(node));
    !replicas.is_empty() && !twice
}

impl<B: Position> Map<B> {
    /// Creates a map at version 1 that assigns the whole space to `replicas`.
    ///
    /// # Errors
    /// [`MapError::Replicas`] if `replicas` is empty or has duplicates.
    pub fn whole(replicas: Vec<NodeId>) -> Result<Map<B>, MapError> {
        Map::new(1, alloc::vec![Assigned { slice: Slice::whole(), replicas }])
    }

    /// Creates a map at `version` from `parts`, which must be sorted and cover the space exactly once.
    ///
    /// # Errors
    /// [`MapError::NotCovered`], [`MapError::Replicas`].
    pub fn new(version: u64, parts: Vec<Assigned<B>>) -> Result<Map<B>, MapError> {
        let mut expected = Some(B::first());
        for part in &parts {
            if expected.as_ref() != Some(part.slice.low()) {
                return Err(MapError::NotCovered);
            }
            if !is_valid_replica_set(&part.replicas) {
                return Err(MapError::Replicas);
            }
            expected = part.slice.high().cloned();
        }
        if parts.is_empty() || expected.is_some() {
            return Err(MapError::NotCovered);
        }
        let map = Map { version, parts };
        map.assert_invariants();
        Ok(map)
    }

    /// Creates a map at `version` from each slice's lower bound and replicas. A slice ends where the next
    /// begins.
    ///
    /// # Errors
    /// [`MapError::NotCovered`] unless the bounds start at [`Position::first`] and strictly increase;
    /// [`MapError::Replicas`] for an empty or duplicated replica set.
    pub fn from_lows(version: u64, lows: Vec<(B, Vec<NodeId>)>) -> Result<Map<B>, MapError> {
        let mut ends: Vec<Option<B>> = lows.iter().skip(1).map(|(low, _)| Some(low.clone())).collect();
        ends.push(None);
        let parts = lows.into_iter().zip(ends).map(|((low, replicas), high)| {
            let slice = Slice::new(low, high).ok_or(MapError::NotCovered)?;
            Ok(Assigned { slice, replicas })
        });
        Map::new(version, parts.collect::<Result<_, _>>()?)
    }

    /// Returns the version, which every change increments.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns all partitions, sorted by position.
    #[must_use]
    pub fn parts(&self) -> &[Assigned<B>] {
        &self.parts
    }

    /// Returns the index in [`Map::parts`] of the slice that contains a position, without requiring a `B` for
    /// it. `is_at_or_before(low)` must return whether the lower bound `low` is at most that position. O(log
    /// slices).
    #[inline]
    pub fn index_by(&self, is_at_or_before: impl Fn(&B) -> bool) -> usize {
        let after = self.parts.partition_point(|part| is_at_or_before(&part.slice.low));
        // The first slice begins at the first position.
        after.max(1) - 1
    }

    /// Returns the partition that contains `position`. O(log slices).
    #[must_use]
    #[inline]
    pub fn find(&self, position: &B) -> &Assigned<B> {
        let part = &self.parts[self.index_by(|low| low <= position)];
        debug_assert!(part.slice.contains(position), "slices cover the space");
        part
    }

    /// Returns, in order, the partitions that intersect `slice`: exactly those that a range query must visit.
    /// O(log slices).
    pub fn overlapping(&self, slice: &Slice<B>) -> &[Assigned<B>] {
        let first = self.index_by(|low| low <= slice.low());
        let after = match slice.high() {
            None => self.parts.len(),
            Some(high) => self.parts.partition_point(|part| part.slice.low() < high),
        };
        assert!(first < after, "a slice is never empty, and the map covers it");
        &self.parts[first..after]
    }

    /// Splits the slice that contains `at` so that `at` starts the second half, and increments the version.
    /// Both halves keep the replicas.
    ///
    /// # Errors
    /// [`MapError::NothingToSplit`] if `at` is already a boundary.
    pub fn split(&mut self, at: &B) -> Result<(), MapError> {
        if !self.cut(at) {
            return Err(MapError::NothingToSplit);
        }
        self.version += 1;
        self.assert_around(at);
        Ok(())
    }

    /// Merges the two slices that meet at `at`, and increments the version.
    ///
    /// # Errors
    /// [`MapError::NothingToMerge`] if `at` is not such a boundary, or the slices' replica lists differ.
    pub fn merge(&mut self, at: &B) -> Result<(), MapError> {
        let right = self.index_by(|low| low <= at);
        if right == 0 || self.parts[right].slice.low != *at {
            return Err(MapError::NothingToMerge);
        }
        if self.parts[right - 1].replicas != self.parts[right].replicas {
            return Err(MapError::NothingToMerge);
        }
        let gone = self.parts.remove(right);
        self.parts[right - 1].slice.high = gone.slice.high;
        self.version += 1;
        self.assert_around(at);
        Ok(())
    }

    /// Reassigns `slice` from the replicas `from` to the replicas `to`, as a compare-and-set. Splits
    /// partitions at the slice's bounds if necessary, and increments the version exactly once.
    ///
    /// # Errors
    /// [`MapError::Conflict`] if any part of `slice` has a replica list other than `from`;
    /// [`MapError::Replicas`] if `to` is empty or has duplicates.
    pub fn assign(&mut self, slice: &Slice<B>, from: &[NodeId], to: &[NodeId]) -> Result<(), MapError> {
        if !is_valid_replica_set(to) {
            return Err(MapError::Replicas);
        }
        if let Some(other) = self.overlapping(slice).iter().find(|part| part.replicas != from) {
            return Err(MapError::Conflict { expected: from.to_vec(), found: other.replicas.clone() });
        }
        self.cut(slice.low());
        if let Some(high) = slice.high() {
            self.cut(high);
        }
        for part in &mut self.parts {
            if slice.covers(&part.slice) {
                part.replicas = to.to_vec();
            }
        }
        self.version += 1;
        assert!(self.find(slice.low()).replicas == to, "the slice's first position has its new replicas");
        self.assert_around(slice.low());
        Ok(())
    }

    /// Returns a copy in which adjacent slices with equal replica lists are merged. The version is kept,
    /// because no position's replicas change.
    #[must_use]
    pub fn coalesced(&self) -> Map<B> {
        let mut parts: Vec<Assigned<B>> = Vec::with_capacity(self.parts.len());
        for part in &self.parts {
            match parts.last_mut().filter(|last| last.replicas == part.replicas) {
                Some(last) => last.slice.high = part.slice.high.clone(),
                None => parts.push(part.clone()),
            }
        }
        let map = Map { version: self.version, parts };
        map.assert_invariants();
        map
    }

    /// Replaces the version, for example when a catalog adopts a map that was computed elsewhere.
    #[must_use]
    pub fn with_version(mut self, version: u64) -> Map<B> {
        self.version = version;
        self
    }

    /// Makes `at` a boundary without changing the version. Returns `false` if it already was one.
    fn cut(&mut self, at: &B) -> bool {
        let index = self.index_by(|low| low <= at);
        // Deliberately independent of `Slice::split`, which the owners' fences use: a bug there must not also
        // alter the map.
        let part = &mut self.parts[index];
        if part.slice.low == *at {
            return false;
        }
        let right = Slice { low: at.clone(), high: part.slice.high.replace(at.clone()) };
        let replicas = part.replicas.clone();
        self.parts.insert(index + 1, Assigned { slice: right, replicas });
        true
    }

    /// Checks that a slice contains `at` and adjoins its predecessor. O(log slices).
    fn assert_around(&self, at: &B) {
        let index = self.index_by(|low| low <= at);
        assert!(self.parts[index].slice.contains(at), "every position has a slice");
        if index > 0 {
            let before = &self.parts[index - 1].slice;
            assert!(
                before.high.as_ref() == Some(&self.parts[index].slice.low),
                "adjacent slices share a boundary"
            );
        }
    }

    /// Checks the map's invariants. O(slices).
    ///
    /// # Panics
    /// Unless the slices cover the space exactly once, in order, each with a valid replica set.
    pub fn assert_invariants(&self) {
        assert!(!self.parts.is_empty(), "the map has at least one slice");
        assert!(self.parts[0].slice.low == B::first(), "the first slice starts at the first position");
        assert!(self.parts[self.parts.len() - 1].slice.high.is_none(), "the last slice is unbounded");
        for pair in self.parts.windows(2) {
            assert!(pair[0].slice.high.as_ref() == Some(&pair[1].slice.low), "slices have no gap or overlap");
            assert!(pair[0].slice.low < pair[1].slice.low, "slices are sorted");
        }
        assert!(
            self.parts.iter().all(|part| is_valid_replica_set(&part.replicas)),
            "each slice has replicas"
        );
    }
}

impl<B: Position> Wire for Map<B> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.version.to_le_bytes());
        codec::push_len(self.parts.len(), out);
        for part in &self.parts {
            part.slice.low.encode(out);
            codec::push_nodes(&part.replicas, out);
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Map<B>, DecodeError> {
        let version = codec::u64(&mut bytes)?;
        let count = codec::len(&mut bytes)?;
        let lows = (0..count).map(|_| Ok((B::decode(&mut bytes)?, codec::nodes(&mut bytes)?)));
        let lows = lows.collect::<Result<Vec<_>, DecodeError>>()?;
        codec::end(&bytes)?;
        Map::from_lows(version, lows).map_err(|_| DecodeError::new("a map that covers its space"))
    }
}
