//! Lamport's clock.
//!
//! See L. Lamport, "Time, Clocks, and the Ordering of Events in a Distributed System" (1978): rules IR1 and
//! IR2, and the total order in the section "Ordering the Events Totally".

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Wire};

use super::{COUNTER_MAX, ReplicaId, decode_whole, varint};

/// A logical clock in which a cause always has a smaller time than its effect. The converse does not hold: an
/// event with a smaller time may be concurrent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LamportClock {
    time: u64,
}

impl LamportClock {
    /// A clock at time 0.
    #[must_use]
    pub const fn new() -> LamportClock {
        LamportClock { time: 0 }
    }

    /// A clock that continues from `time`, saved before a restart.
    #[must_use]
    pub const fn resume(time: u64) -> LamportClock {
        LamportClock { time }
    }

    /// The time of the latest event, or 0 before the first.
    #[must_use]
    pub const fn time(&self) -> u64 {
        self.time
    }

    /// Advances the clock for a local event or an outgoing message, and returns the new time (IR1).
    ///
    /// # Panics
    /// If the time overflows, which takes at least 2^63 events.
    pub fn tick(&mut self) -> u64 {
        self.time = self.time.checked_add(1).expect("a replica has fewer than 2^64 events");
        self.time
    }

    /// Advances the clock on receiving a message with time `sent`, and returns the new time, which exceeds
    /// both `sent` and the previous time (IR2).
    ///
    /// # Errors
    /// Fails if `sent` is 2^63 or more, which only a faulty sender produces and which could lead to overflow.
    /// The clock is unchanged.
    pub fn observe(&mut self, sent: u64) -> Result<u64, DecodeError> {
        if sent > COUNTER_MAX {
            return Err(DecodeError::new("a Lamport time below 2^63"));
        }
        let before = self.time;
        self.time = self.time.max(sent);
        let arrived = self.tick();
        assert!(arrived > sent && arrived > before, "a receipt follows its send and all local events");
        Ok(arrived)
    }

    /// Advances the clock like [`LamportClock::tick`], and pairs the new time with `replica` to break ties.
    pub fn stamp(&mut self, replica: ReplicaId) -> LamportStamp {
        let stamp = LamportStamp { time: self.tick(), replica };
        assert!(stamp.time > 0, "event times start at 1");
        stamp
    }
}

/// A Lamport time with a replica ID to break ties. Stamps are unique, and totally ordered consistently with
/// happened-before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LamportStamp {
    /// The Lamport time of the event.
    pub time: u64,
    /// The replica at which the event occurred. It orders equal times.
    pub replica: ReplicaId,
}

impl LamportStamp {
    /// Decodes a stamp from the front of `bytes` and advances past it.
    ///
    /// # Errors
    /// Fails if the encoding is invalid.
    pub fn take(bytes: &mut Bytes) -> Result<LamportStamp, DecodeError> {
        Ok(LamportStamp { time: varint::take(bytes)?, replica: ReplicaId(varint::take(bytes)?) })
    }
}

impl Wire for LamportStamp {
    fn encode(&self, out: &mut Vec<u8>) {
        varint::put(self.time, out);
        varint::put(self.replica.0, out);
    }

    fn decode(bytes: Bytes) -> Result<LamportStamp, DecodeError> {
        decode_whole(bytes, LamportStamp::take)
    }
}
