//! Counters: standalone, and as a value in maps.

use core::fmt;

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{COUNTER_MAX, Dot, DotContext, ReplicaId, VectorClock, varint};
use keypact_protocol::{DecodeError, Plant, Wire, planted};

use crate::causal::{DotFunction, Event};
use crate::delegate::delegate_store;
use crate::lattice::{Delta, Lattice};

/// The update would overflow this replica's share of a counter. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CounterFull;

impl fmt::Display for CounterFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this replica's part of the counter is at its limit")
    }
}

impl core::error::Error for CounterFull {}

/// A replica's event count after `by` more units, each of which is one event. It is limited to
/// [`COUNTER_MAX`], because decoders reject larger versions.
fn add_events(events: u64, by: u64) -> Result<u64, CounterFull> {
    events.checked_add(by).filter(|events| *events <= COUNTER_MAX).ok_or(CounterFull)
}

/// A grow-only counter, which stores one total per replica. It is its own delta type.
///
/// An increment by `n` counts as `n` events, so the version is the vector of totals.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GCounter {
    counts: VectorClock,
}

impl GCounter {
    /// The sum over all replicas.
    #[must_use]
    pub fn value(&self) -> u128 {
        self.counts.iter().map(|(_, count)| u128::from(count)).sum()
    }

    /// The total that `replica` has added.
    #[must_use]
    pub fn of(&self, replica: ReplicaId) -> u64 {
        self.counts.get(replica)
    }

    /// Adds `by` on behalf of `replica`. Returns a delta with that replica's new total, or an empty delta if
    /// `by` is 0.
    ///
    /// # Errors
    /// [`CounterFull`] if the replica would have added more than 2^63 - 1; nothing changed.
    pub fn increment(&mut self, by: u64, replica: ReplicaId) -> Result<GCounter, CounterFull> {
        if by == 0 {
            return Ok(GCounter::default());
        }
        let counter = add_events(self.counts.get(replica), by)?;
        self.counts.observe(Dot::new(replica, counter));
        assert!(self.of(replica) == counter, "the replica's total is updated");
        Ok(GCounter { counts: [(replica, counter)].into_iter().collect() })
    }

    /// The entries whose total exceeds `seen` for their replica.
    fn above(&self, seen: impl Fn(ReplicaId) -> u64) -> GCounter {
        let counts: VectorClock =
            self.counts.iter().filter(|&(replica, count)| count > seen(replica)).collect();
        assert!(self.counts.contains_all(&counts), "a delta is a subset of the state");
        GCounter { counts }
    }
}

impl Lattice for GCounter {
    type Delta = GCounter;

    fn merge(&mut self, other: GCounter) -> bool {
        if planted(Plant::CounterMergeAdds) && !other.counts.is_empty() {
            // Cap the growth. Decoders would reject an overflowing count and reveal the bug trivially.
            let added = |count: u64, more: u64| {
                if count < 1 << 40 { count + more.min(1 << 40) } else { count.max(more) }
            };
            let sum = |(replica, count): (ReplicaId, u64)| (replica, added(count, other.of(replica)));
            self.counts = self
                .counts
                .iter()
                .map(sum)
                .chain(other.counts.iter().filter(|&(r, _)| self.of(r) == 0))
                .collect();
            return true;
        }
        if self.counts.contains_all(&other.counts) {
            return false;
        }
        self.counts.merge(&other.counts);
        assert!(self.counts.contains_all(&other.counts), "the merge includes the other state");
        true
    }

    fn apply(&mut self, delta: GCounter) -> bool {
        self.merge(delta)
    }

    fn version(&self) -> DotContext {
        DotContext::from(&self.counts)
    }

    fn delta_since(&self, seen: &DotContext) -> GCounter {
        self.above(|replica| seen.max(replica))
    }
}

impl Delta for GCounter {
    fn join(&mut self, other: GCounter) {
        self.merge(other);
    }

    fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    fn events(&self) -> DotContext {
        self.version()
    }

    fn encoded_len(&self) -> usize {
        self.counts.encoded_len()
    }

    fn split(self, bytes_max: usize) -> Vec<GCounter> {
        let entries: Vec<(ReplicaId, u64)> = self.counts.iter().collect();
        let cut = |entries: &[(ReplicaId, u64)]| GCounter { counts: entries.iter().copied().collect() };
        entries.chunks(entries_within(bytes_max)).map(cut).collect()
    }
}

/// The number of counter entries that are certain to fit in `bytes_max`, and at least 1.
fn entries_within(bytes_max: usize) -> usize {
    (bytes_max.saturating_sub(varint::BYTES_MAX) / (2 * varint::BYTES_MAX)).max(1)
}

impl Wire for GCounter {
    fn encode(&self, out: &mut Vec<u8>) {
        self.counts.encode(out);
    }

    fn decode(bytes: Bytes) -> Result<GCounter, DecodeError> {
        let counts = VectorClock::decode(bytes)?;
        if counts.iter().any(|(_, count)| count > COUNTER_MAX) {
            return Err(DecodeError::new("a counter's events below 2^63"));
        }
        Ok(GCounter { counts })
    }
}

/// A counter that supports increments and decrements, with one [`GCounter`] for each. It is its own delta
/// type.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PnCounter {
    up: GCounter,
    down: GCounter,
}

impl PnCounter {
    /// The sum of all increments minus the sum of all decrements.
    ///
    /// # Panics
    /// If either sum reaches 2^127, which would take more than 2^63 replicas.
    #[must_use]
    pub fn value(&self) -> i128 {
        let signed = |count: u128| i128::try_from(count).expect("the sum is below 2^127");
        signed(self.up.value()) - signed(self.down.value())
    }

    /// Adds `by`, which may be negative, on behalf of `replica`. Returns a delta with that replica's new
    /// totals, or an empty delta if `by` is 0.
    ///
    /// # Errors
    /// [`CounterFull`] if the replica's increments and decrements together would exceed 2^63 - 1. Nothing
    /// changed.
    pub fn add(&mut self, by: i64, replica: ReplicaId) -> Result<PnCounter, CounterFull> {
        let before = self.events_of(replica);
        add_events(before, by.unsigned_abs())?;
        let (side, amount) = if by < 0 { (&mut self.down, by) } else { (&mut self.up, by) };
        side.increment(amount.unsigned_abs(), replica)?;
        assert!(self.events_of(replica) - before == by.unsigned_abs(), "each unit is an event");
        Ok(if by == 0 { PnCounter::default() } else { self.of(replica) })
    }

    /// The totals `(increments, decrements)` of `replica`.
    #[must_use]
    pub fn of_replica(&self, replica: ReplicaId) -> (u64, u64) {
        (self.up.of(replica), self.down.of(replica))
    }

    /// The replica's event count: its increments plus its decrements. It only grows, and so identifies the
    /// version of the replica's share.
    fn events_of(&self, replica: ReplicaId) -> u64 {
        self.up.of(replica).saturating_add(self.down.of(replica))
    }

    /// A delta with only the totals of `replica`.
    fn of(&self, replica: ReplicaId) -> PnCounter {
        let one = |side: &GCounter| GCounter { counts: [(replica, side.of(replica))].into_iter().collect() };
        let part = PnCounter { up: one(&self.up), down: one(&self.down) };
        assert!(part.of_replica(replica) == self.of_replica(replica), "a delta has both totals");
        part
    }

    /// The replicas that have incremented or decremented the counter.
    fn replicas(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let down = self.down.counts.iter().filter(|&(replica, _)| self.up.of(replica) == 0);
        self.up.counts.iter().chain(down).map(|(replica, _)| replica)
    }
}

impl Lattice for PnCounter {
    type Delta = PnCounter;

    fn merge(&mut self, other: PnCounter) -> bool {
        let before = self.up.counts.len() + self.down.counts.len();
        let up = self.up.merge(other.up);
        let grew = self.down.merge(other.down) || up;
        assert!(self.up.counts.len() + self.down.counts.len() >= before, "no replica's part is lost");
        grew
    }

    fn apply(&mut self, delta: PnCounter) -> bool {
        self.merge(delta)
    }

    fn version(&self) -> DotContext {
        let counts: VectorClock = self.replicas().map(|replica| (replica, self.events_of(replica))).collect();
        DotContext::from(&counts)
    }

    fn delta_since(&self, seen: &DotContext) -> PnCounter {
        let mut delta = PnCounter::default();
        for replica in self.replicas().filter(|&replica| self.events_of(replica) > seen.max(replica)) {
            delta.merge(self.of(replica));
        }
        assert!(self.up.counts.contains_all(&delta.up.counts), "a delta is a subset");
        assert!(self.down.counts.contains_all(&delta.down.counts), "a delta is a subset");
        delta
    }
}

impl Delta for PnCounter {
    fn join(&mut self, other: PnCounter) {
        self.merge(other);
    }

    fn is_empty(&self) -> bool {
        self.up.is_empty() && self.down.is_empty()
    }

    fn events(&self) -> DotContext {
        self.version()
    }

    fn encoded_len(&self) -> usize {
        self.up.encoded_len() + self.down.encoded_len()
    }

    fn split(self, bytes_max: usize) -> Vec<PnCounter> {
        let replicas: Vec<ReplicaId> = self.replicas().collect();
        let cut = |replicas: &[ReplicaId]| {
            let mut part = PnCounter::default();
            for &replica in replicas {
                part.merge(self.of(replica));
            }
            part
        };
        replicas.chunks(entries_within(bytes_max / 2)).map(cut).collect()
    }
}

impl Wire for PnCounter {
    fn encode(&self, out: &mut Vec<u8>) {
        self.up.encode(out);
        self.down.encode(out);
    }

    fn decode(mut bytes: Bytes) -> Result<PnCounter, DecodeError> {
        let up = GCounter { counts: VectorClock::take(&mut bytes)? };
        let down = GCounter::decode(bytes)?;
        let counter = PnCounter { up, down };
        if counter
            .replicas()
            .any(|replica| add_events(counter.up.of(replica), counter.down.of(replica)).is_err())
        {
            return Err(DecodeError::new("a counter's events below 2^63"));
        }
        Ok(counter)
    }
}

/// A counter for use as a value in an [`OrMap`](crate::OrMap). Each replica's share is one live dot with its
/// running total, which may be negative.
///
/// Removing the key resets the observed shares. A replica that adds concurrently with the removal restores
/// its whole share, including the observed part. Resetting only that part would require keeping every
/// increment forever (C. Baquero, P. Almeida, C. Lerche, "The problem with embedded CRDT counters and a
/// solution", 2016).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tally(DotFunction<i64>);

delegate_store!(Tally);

impl Tally {
    /// The sum of all replicas' shares.
    #[must_use]
    pub fn value(&self) -> i128 {
        self.0.entries().map(|(_, part)| i128::from(*part)).sum()
    }

    /// The net amount that `replica` has added since its share was last removed.
    #[must_use]
    pub fn of(&self, replica: ReplicaId) -> i64 {
        let own = self.0.entries().filter(|(dot, _)| dot.replica == replica);
        own.map(|(_, part)| *part).fold(0, i64::saturating_add)
    }

    /// Checks that `replica` can add `by` without overflow.
    ///
    /// # Errors
    /// [`CounterFull`] if the replica's share would overflow an `i64`.
    pub fn check(&self, by: i64, replica: ReplicaId) -> Result<(), CounterFull> {
        self.of(replica).checked_add(by).map(drop).ok_or(CounterFull)
    }

    /// Returns the delta that adds `by` to the share of `event`'s replica. The share saturates on overflow,
    /// so call [`Tally::check`] first.
    #[must_use]
    pub fn add(&self, by: i64, event: &mut Event) -> Tally {
        let part = self.of(event.dot().replica).saturating_add(by);
        let delta = Tally(self.0.replace_own(part, event));
        assert!(delta.0.entries().len() == 1, "a replica's share is one live dot");
        delta
    }

    /// Returns the delta that resets the counter by removing all observed shares.
    #[must_use]
    pub fn clear(&self, event: &mut Event) -> Tally {
        Tally(self.0.clear(event))
    }
}
