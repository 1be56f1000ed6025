//! The vector clock.
//!
//! See C. Fidge (1988), and F. Mattern, "Virtual Time and Global States of Distributed Systems" (1989).
//! Unlike there, the replicas need not be known in advance: a missing entry counts as 0.

use alloc::vec::Vec;
use core::cmp::Ordering;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Wire};

use super::{COUNTER_MAX, Dot, ReplicaId, decode_whole, varint};

/// The causal relation of one vector clock to another, as [`VectorClock::compare`] returns it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Causality {
    /// Both clocks have the same events.
    Equal,
    /// The first clock happened before the second: its events are a strict subset.
    Before,
    /// The first clock happened after the second: its events are a strict superset.
    After,
    /// Each clock has an event that the other lacks.
    Concurrent,
}

/// A vector clock: the number of events seen from each replica. An entry of 5 stands for events 1 to 5.
///
/// It is stored as a sorted list without zeros, so equal clocks are equal values. A lookup takes O(log n),
/// [`VectorClock::merge`] O(n), and other operations on two clocks O(n log n).
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct VectorClock {
    entries: Vec<(ReplicaId, u64)>,
}

impl VectorClock {
    /// The clock with no events.
    #[must_use]
    pub const fn new() -> VectorClock {
        VectorClock { entries: Vec::new() }
    }

    /// The number of events seen from `replica`; 0 if it has no entry.
    #[must_use]
    pub fn get(&self, replica: ReplicaId) -> u64 {
        self.index_of(replica).map_or(0, |at| self.entries[at].1)
    }

    /// Increments the entry of `replica`, and returns the dot of the new event.
    ///
    /// # Panics
    /// After 2^64 - 1 events.
    pub fn increment(&mut self, replica: ReplicaId) -> Dot {
        let counter = self.get(replica).checked_add(1).expect("a replica has fewer than 2^64 events");
        let dot = Dot::new(replica, counter);
        let new = self.observe(dot);
        assert!(new && self.contains(dot), "the new event is in the clock");
        dot
    }

    /// Raises the entry of `dot.replica` to `dot.counter`, which also marks all earlier events as seen.
    /// Returns whether the clock changed.
    pub fn observe(&mut self, dot: Dot) -> bool {
        assert!(dot.counter > 0, "counters start at 1");
        match self.index_of(dot.replica) {
            Ok(at) if self.entries[at].1 >= dot.counter => false,
            Ok(at) => {
                self.entries[at].1 = dot.counter;
                true
            }
            Err(at) => {
                self.entries.insert(at, (dot.replica, dot.counter));
                true
            }
        }
    }

    /// Whether the clock includes the event `dot`.
    #[must_use]
    pub fn contains(&self, dot: Dot) -> bool {
        self.get(dot.replica) >= dot.counter
    }

    /// Whether `dot` directly follows the last event seen from its replica.
    #[must_use]
    pub fn is_next(&self, dot: Dot) -> bool {
        assert!(dot.counter > 0, "counters start at 1");
        dot.counter - 1 == self.get(dot.replica)
    }

    /// Whether this clock includes every event of `other`, that is, `self >= other`.
    #[must_use]
    pub fn contains_all(&self, other: &VectorClock) -> bool {
        other.entries.iter().all(|&(replica, counter)| self.get(replica) >= counter)
    }

    /// The causal relation of this clock to `other`.
    #[must_use]
    pub fn compare(&self, other: &VectorClock) -> Causality {
        match (self.contains_all(other), other.contains_all(self)) {
            (true, true) => {
                assert!(self.entries == other.entries, "the list is canonical");
                Causality::Equal
            }
            (true, false) => Causality::After,
            (false, true) => Causality::Before,
            (false, false) => Causality::Concurrent,
        }
    }

    /// Raises each entry to its value in `other`, giving the least upper bound (join).
    pub fn merge(&mut self, other: &VectorClock) {
        let mut at = 0;
        let mut unknown = Vec::new();
        for &(replica, counter) in &other.entries {
            while self.entries.get(at).is_some_and(|entry| entry.0 < replica) {
                at += 1;
            }
            match self.entries.get_mut(at) {
                Some(entry) if entry.0 == replica => entry.1 = entry.1.max(counter),
                _ => unknown.push((replica, counter)),
            }
        }
        if !unknown.is_empty() {
            self.entries.append(&mut unknown);
            // The list is now two ascending runs, which this sort merges in linear time.
            self.entries.sort_by_key(|&(replica, _)| replica);
        }
        assert!(self.entries.len() >= other.entries.len(), "a merge keeps every replica");
        assert!(self.entries.is_sorted_by(|a, b| a.0 < b.0), "each replica has one entry");
    }

    /// The number of entries that merging with `other` would give, computed without merging.
    #[must_use]
    pub fn merged_len(&self, other: &VectorClock) -> usize {
        let unknown = other.entries.iter().filter(|(replica, _)| self.index_of(*replica).is_err());
        let merged = self.entries.len() + unknown.count();
        assert!(merged >= other.entries.len(), "a merge keeps every replica");
        merged
    }

    /// The entry-wise minimum (meet): the events that both clocks include. Taken over all replicas, it gives
    /// the events that are stable everywhere.
    #[must_use]
    pub fn meet(&self, other: &VectorClock) -> VectorClock {
        let both = self.entries.iter().map(|&(replica, counter)| (replica, counter.min(other.get(replica))));
        let met = VectorClock { entries: both.filter(|&(_, counter)| counter > 0).collect() };
        assert!(met.entries.len() <= self.entries.len().min(other.entries.len()), "a meet adds no entries");
        met
    }

    /// Removes the entry of a replica that has left permanently. This is safe only if every clock that it
    /// will be compared with does the same.
    pub fn forget(&mut self, replica: ReplicaId) {
        if let Ok(at) = self.index_of(replica) {
            let (forgotten, _) = self.entries.remove(at);
            assert!(forgotten == replica, "the right entry was removed");
        }
        assert!(self.get(replica) == 0, "a forgotten replica has no entry");
    }

    /// The number of replicas with at least one event.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the clock has no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The nonzero entries as (replica, count), sorted by replica.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (ReplicaId, u64)> + '_ {
        self.entries.iter().copied()
    }

    /// The length of the encoding, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let mut before = 0;
        let mut bytes = varint::len(self.entries.len() as u64);
        for &(replica, counter) in &self.entries {
            bytes += varint::len(replica.0 - before) + varint::len(counter);
            before = replica.0;
        }
        bytes
    }

    /// Decodes a clock from the front of `bytes` and advances past it.
    ///
    /// # Errors
    /// Fails if the encoding is invalid.
    pub fn take(bytes: &mut Bytes) -> Result<VectorClock, DecodeError> {
        let count = varint::take_count(bytes, 2)?;
        let mut entries: Vec<(ReplicaId, u64)> = Vec::with_capacity(count);
        for _ in 0..count {
            let step = varint::take(bytes)?;
            let replica = match entries.last() {
                None => Some(step),
                Some(_) if step == 0 => None,
                Some((before, _)) => before.0.checked_add(step),
            };
            let replica = replica.ok_or(DecodeError::new("a vector clock's replicas in order"))?;
            match varint::take(bytes)? {
                0 => return Err(DecodeError::new("a vector clock without zeros")),
                counter => entries.push((ReplicaId(replica), counter)),
            }
        }
        assert!(entries.is_sorted_by(|a, b| a.0 < b.0), "decoded replicas are ascending");
        Ok(VectorClock { entries })
    }

    /// Decodes a clock like [`VectorClock::take`], with limits suitable for event counters from an untrusted
    /// sender.
    ///
    /// # Errors
    /// Fails if the encoding is invalid, a counter exceeds [`COUNTER_MAX`], or there are more than
    /// `replicas_max` entries. The length is checked before anything is allocated.
    pub fn take_of_events(bytes: &mut Bytes, replicas_max: usize) -> Result<VectorClock, DecodeError> {
        if varint::take(&mut bytes.clone())? > replicas_max as u64 {
            return Err(DecodeError::new("a vector clock within the replica limit"));
        }
        let clock = VectorClock::take(bytes)?;
        assert!(clock.len() <= replicas_max, "the length was checked");
        if clock.entries.iter().any(|&(_, counter)| counter > COUNTER_MAX) {
            return Err(DecodeError::new("a vector clock's counters below 2^63"));
        }
        Ok(clock)
    }

    fn index_of(&self, replica: ReplicaId) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&replica, |&(replica, _)| replica)
    }
}

impl PartialOrd for VectorClock {
    /// Orders clocks by happened-before. Returns `None` for concurrent clocks.
    fn partial_cmp(&self, other: &VectorClock) -> Option<Ordering> {
        match self.compare(other) {
            Causality::Equal => Some(Ordering::Equal),
            Causality::Before => Some(Ordering::Less),
            Causality::After => Some(Ordering::Greater),
            Causality::Concurrent => None,
        }
    }
}

impl FromIterator<(ReplicaId, u64)> for VectorClock {
    /// Collects (replica, count) pairs. Zeros are skipped, and the highest count for a replica wins.
    fn from_iter<I: IntoIterator<Item = (ReplicaId, u64)>>(entries: I) -> VectorClock {
        let mut clock = VectorClock::new();
        for (replica, counter) in entries.into_iter().filter(|&(_, counter)| counter > 0) {
            clock.observe(Dot { replica, counter });
        }
        clock
    }
}

impl Wire for VectorClock {
    fn encode(&self, out: &mut Vec<u8>) {
        let mut before = 0;
        assert!(self.entries.iter().all(|(_, counter)| *counter > 0), "no entry is zero");
        varint::put(self.entries.len() as u64, out);
        for &(replica, counter) in &self.entries {
            varint::put(replica.0 - before, out);
            varint::put(counter, out);
            before = replica.0;
        }
    }

    fn decode(bytes: Bytes) -> Result<VectorClock, DecodeError> {
        decode_whole(bytes, VectorClock::take)
    }
}

impl fmt::Debug for VectorClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (at, (replica, counter)) in self.entries.iter().enumerate() {
            write!(f, "{}{replica}:{counter}", if at == 0 { "" } else { " " })?;
        }
        f.write_str("}")
    }
}

impl fmt::Display for VectorClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
