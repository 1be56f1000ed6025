//! Last-writer-wins registers: standalone, and as a value in maps.

use core::fmt::Debug;

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{DotContext, DriftError, HybridClock, HybridStamp, ReplicaId};
use keypact_protocol::{DecodeError, Wire};

use crate::causal::{DotFunction, Event};
use crate::codec::{Codec, Reader};
use crate::delegate::delegate_store;
use crate::lattice::{Delta, Lattice};

/// A value with its timestamp and writer. The later timestamp wins, and ties go to the higher replica id.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Written<V> {
    stamp: HybridStamp,
    replica: ReplicaId,
    value: V,
}

/// A last-writer-wins register ordered by hybrid logical timestamps, with ties broken by replica id. Of
/// concurrent writes, all but one are lost.
///
/// Timestamps must come from a [`HybridClock`] that has observed every timestamp that the replica has seen,
/// and that never goes backwards, even across restarts. A write then wins over everything that its writer had
/// observed.
///
/// It has no events: its version is empty, and its delta is the whole register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LwwRegister<V> {
    written: Option<Written<V>>,
}

impl<V> Default for LwwRegister<V> {
    fn default() -> LwwRegister<V> {
        LwwRegister { written: None }
    }
}

impl<V: Clone + PartialEq + Debug + Codec> LwwRegister<V> {
    /// The value; `None` before the first write.
    #[must_use]
    pub fn value(&self) -> Option<&V> {
        self.written.as_ref().map(|written| &written.value)
    }

    /// The timestamp of the current value; `None` before the first write.
    #[must_use]
    pub fn stamp(&self) -> Option<HybridStamp> {
        self.written.as_ref().map(|written| written.stamp)
    }

    /// The replica that wrote the current value; `None` before the first write.
    #[must_use]
    pub fn replica(&self) -> Option<ReplicaId> {
        self.written.as_ref().map(|written| written.replica)
    }

    /// Writes `value` with timestamp `stamp` on behalf of `replica`, and returns the delta. If the current
    /// value wins over it, nothing changes and the delta is empty. [`LwwRegister::assign_now`] avoids that.
    pub fn assign(&mut self, value: V, stamp: HybridStamp, replica: ReplicaId) -> LwwRegister<V> {
        let delta = LwwRegister { written: Some(Written { stamp, replica, value }) };
        let wins = self.merge(delta.clone());
        assert!(self.rank() >= delta.rank(), "the newer write is kept");
        if wins { delta } else { LwwRegister::default() }
    }

    /// Writes `value` with a new timestamp from `clock`, and returns the delta. The clock first observes the
    /// current value's timestamp, so the write always takes effect locally.
    ///
    /// # Errors
    /// [`DriftError`] if the current timestamp is further ahead of `wall_ms` than the clock's drift limit
    /// allows, so that the write would be lost. Nothing changed.
    pub fn assign_now(
        &mut self,
        value: V,
        clock: &mut HybridClock,
        wall_ms: u64,
        replica: ReplicaId,
    ) -> Result<LwwRegister<V>, DriftError> {
        if let Some(stamp) = self.stamp() {
            clock.observe(stamp, wall_ms)?;
        }
        let stamp = clock.now(wall_ms);
        Ok(self.assign(value, stamp, replica))
    }

    /// The key by which writes are ordered. An empty register is lowest.
    fn rank(&self) -> Option<(HybridStamp, ReplicaId)> {
        self.written.as_ref().map(|written| (written.stamp, written.replica))
    }
}

impl<V: Clone + PartialEq + Debug + Codec> Lattice for LwwRegister<V> {
    type Delta = LwwRegister<V>;

    fn merge(&mut self, other: LwwRegister<V>) -> bool {
        let wins = other.rank() > self.rank();
        if wins {
            *self = other;
        }
        assert!(!wins || self.written.is_some(), "only a write can win");
        wins
    }

    fn apply(&mut self, delta: LwwRegister<V>) -> bool {
        self.merge(delta)
    }

    fn version(&self) -> DotContext {
        DotContext::new()
    }

    fn delta_since(&self, _seen: &DotContext) -> LwwRegister<V> {
        self.clone()
    }
}

impl<V: Clone + PartialEq + Debug + Codec> Delta for LwwRegister<V> {
    fn join(&mut self, other: LwwRegister<V>) {
        self.merge(other);
    }

    fn is_empty(&self) -> bool {
        self.written.is_none()
    }

    fn events(&self) -> DotContext {
        DotContext::new()
    }

    fn encoded_len(&self) -> usize {
        let written = self.written.as_ref();
        1 + written.map_or(0, |w| w.stamp.encoded_len() + w.replica.encoded_len() + w.value.encoded_len())
    }
}

impl<V: Clone + PartialEq + Debug + Codec> Wire for LwwRegister<V> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.written.is_some()));
        if let Some(Written { stamp, replica, value }) = &self.written {
            Codec::put(stamp, out);
            replica.put(out);
            value.put(out);
        }
    }

    fn decode(bytes: Bytes) -> Result<LwwRegister<V>, DecodeError> {
        let mut input = Reader::new(bytes);
        let written = match input.byte()? {
            0 => None,
            1 => {
                let stamp = <HybridStamp as Codec>::take(&mut input)?;
                let replica = ReplicaId::take(&mut input)?;
                Some(Written { stamp, replica, value: V::take(&mut input)? })
            }
            _ => return Err(DecodeError::new("a register with or without a value")),
        };
        input.finish()?;
        Ok(LwwRegister { written })
    }
}

/// A last-writer-wins register for use as a value in an [`OrMap`](crate::OrMap).
///
/// It keeps concurrent writes until a write that has observed them replaces them, and reads return the one
/// with the latest timestamp. A write therefore wins over everything that its writer had observed even if a
/// clock went backwards, and removing the key removes no unobserved write.
#[derive(Clone, PartialEq, Debug)]
pub struct Latest<V>(DotFunction<(HybridStamp, V)>);

impl<V> Default for Latest<V> {
    fn default() -> Latest<V> {
        Latest(DotFunction::default())
    }
}

delegate_store!(Latest<V>);

impl<V: Clone + PartialEq + Debug + Codec> Latest<V> {
    /// The value with the latest timestamp, with ties going to the larger dot; `None` if there is no value.
    #[must_use]
    pub fn value(&self) -> Option<&V> {
        let latest = self.0.entries().max_by_key(|(dot, (stamp, _))| (*stamp, *dot));
        assert!(latest.is_some() || self.0.entries().len() == 0, "one of several is the latest");
        latest.map(|(_, (_, value))| value)
    }

    /// The timestamp of [`Latest::value`].
    #[must_use]
    pub fn stamp(&self) -> Option<HybridStamp> {
        self.0.entries().map(|(_, (stamp, _))| *stamp).max()
    }

    /// Returns the delta that replaces all observed values with `value`, written at `stamp`.
    #[must_use]
    pub fn assign(&self, value: V, stamp: HybridStamp, event: &mut Event) -> Latest<V> {
        let delta = Latest(self.0.replace_all((stamp, value), event));
        assert!(delta.stamp() == Some(stamp), "a write is one value");
        delta
    }

    /// Returns the delta that removes all observed values.
    #[must_use]
    pub fn clear(&self, event: &mut Event) -> Latest<V> {
        Latest(self.0.clear(event))
    }
}
