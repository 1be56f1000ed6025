//! The hybrid logical clock.
//!
//! See S. Kulkarni, M. Demirbas, D. Madappa, B. Avva, M. Leone, "Logical Physical Clocks" (2014), figure 5.
//! `wall_ms` is the paper's `l` and `count` its `c`. There are two differences: a timestamp too far ahead of
//! the local wall clock is rejected (the paper's section 3.4 describes the attack), and a full counter
//! carries into the milliseconds instead of overflowing.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Plant, Wire, planted};

use super::{decode_whole, varint};

/// A hybrid logical timestamp, ordered by `wall_ms` and then `count`. Two replicas can issue the same one, so
/// add the replica ID for a total order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct HybridStamp {
    /// The highest physical time known when the timestamp was issued, in Unix milliseconds.
    pub wall_ms: u64,
    /// The logical counter, which orders timestamps with the same `wall_ms`.
    pub count: u32,
}

/// The upper bound of `wall_ms`: far beyond any real date, with capacity left for a carry.
const WALL_MS_MAX: u64 = 1 << 62;

impl HybridStamp {
    /// The smallest timestamp.
    pub const ZERO: HybridStamp = HybridStamp { wall_ms: 0, count: 0 };

    /// The smallest timestamp after this one. The counter carries into the milliseconds when it is full.
    #[must_use]
    pub fn next(self) -> HybridStamp {
        assert!(self.wall_ms <= WALL_MS_MAX, "wall times are bounded on input");
        let next = match self.count.checked_add(1) {
            Some(count) => HybridStamp { wall_ms: self.wall_ms, count },
            None => HybridStamp { wall_ms: self.wall_ms + 1, count: 0 },
        };
        assert!(next > self, "the next timestamp is greater");
        next
    }

    /// Appends the timestamp's encoding, 2 to 14 bytes, to `out`.
    pub fn put(self, out: &mut Vec<u8>) {
        varint::put(self.wall_ms, out);
        varint::put(u64::from(self.count), out);
    }

    /// Decodes a timestamp from the front of `bytes` and advances past it.
    ///
    /// # Errors
    /// Fails if the encoding is invalid, or `wall_ms` is 2^62 or more.
    pub fn take(bytes: &mut Bytes) -> Result<HybridStamp, DecodeError> {
        let wall_ms = varint::take(bytes)?;
        let count = varint::take(bytes)?;
        match u32::try_from(count) {
            Ok(count) if wall_ms < WALL_MS_MAX => Ok(HybridStamp { wall_ms, count }),
            _ => Err(DecodeError::new("a hybrid stamp within its bounds")),
        }
    }
}

impl fmt::Debug for HybridStamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.wall_ms, self.count)
    }
}

impl fmt::Display for HybridStamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl Wire for HybridStamp {
    fn encode(&self, out: &mut Vec<u8>) {
        self.put(out);
    }

    fn decode(bytes: Bytes) -> Result<HybridStamp, DecodeError> {
        decode_whole(bytes, HybridStamp::take)
    }
}

/// A received timestamp was further ahead of the local wall clock than the drift bound allows. The clock is
/// unchanged, and the caller should reject whatever carried the timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DriftError {
    /// The rejected timestamp.
    pub stamp: HybridStamp,
    /// The local wall clock at the time, in Unix milliseconds.
    pub wall_ms: u64,
    /// The clock's drift bound, in milliseconds.
    pub drift_max_ms: u64,
}

impl fmt::Display for DriftError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ahead_ms = self.stamp.wall_ms.saturating_sub(self.wall_ms);
        write!(f, "stamp {} is {ahead_ms} ms ahead, {} allowed", self.stamp, self.drift_max_ms)
    }
}

impl core::error::Error for DriftError {}

/// A hybrid logical clock. Its timestamps increase even if the wall clock goes backwards, respect causality,
/// and stay within the drift bound of the cluster's highest wall clock.
///
/// Persist [`HybridClock::last`] in the same write as the timestamped data, and restore it with
/// [`HybridClock::resume`]. Otherwise a restart after the wall clock went backwards issues timestamps below
/// older ones, and last-writer-wins discards the newest writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HybridClock {
    last: HybridStamp,
    drift_max_ms: u64,
}

impl HybridClock {
    /// A new clock that accepts timestamps up to `drift_max_ms` ahead of the local wall clock.
    #[must_use]
    pub const fn new(drift_max_ms: u64) -> HybridClock {
        HybridClock { last: HybridStamp::ZERO, drift_max_ms }
    }

    /// A clock that continues after `last`, the value of [`HybridClock::last`] saved before a restart.
    #[must_use]
    pub const fn resume(last: HybridStamp, drift_max_ms: u64) -> HybridClock {
        HybridClock { last, drift_max_ms }
    }

    /// The highest timestamp issued or observed.
    #[must_use]
    pub const fn last(&self) -> HybridStamp {
        self.last
    }

    /// How far ahead of the local wall clock an observed timestamp may be, in milliseconds.
    #[must_use]
    pub const fn drift_max_ms(&self) -> u64 {
        self.drift_max_ms
    }

    /// How many milliseconds the clock is ahead of the wall time `wall_ms`, or 0. Observed timestamps can
    /// advance it by up to the drift bound; more means that the wall clock went backwards.
    #[must_use]
    pub const fn ahead_ms(&self, wall_ms: u64) -> u64 {
        self.last.wall_ms.saturating_sub(wall_ms)
    }

    /// Issues a timestamp for a local event at wall time `wall_ms`. It is greater than every timestamp issued
    /// or observed before. `wall_ms` is capped at 2^62 - 1.
    pub fn now(&mut self, wall_ms: u64) -> HybridStamp {
        let before = self.last;
        let wall = HybridStamp { wall_ms: wall_ms.min(WALL_MS_MAX - 1), count: 0 };
        if planted(Plant::ClockGoesBackwards) {
            self.last = wall;
            return wall;
        }
        self.last = wall.max(self.last.next());
        assert!(self.last > before, "timestamps increase");
        self.last
    }

    /// Observes another replica's timestamp at local wall time `wall_ms`, so that all later timestamps exceed
    /// it.
    ///
    /// # Errors
    /// Returns [`DriftError`] if the timestamp would advance the clock to more than the drift bound ahead of
    /// `wall_ms`. The clock is unchanged.
    pub fn observe(&mut self, stamp: HybridStamp, wall_ms: u64) -> Result<(), DriftError> {
        let latest_ms = wall_ms.saturating_add(self.drift_max_ms).min(WALL_MS_MAX - 1);
        // A timestamp that does not advance the clock is harmless.
        if stamp > self.last && stamp.wall_ms > latest_ms {
            return Err(DriftError { stamp, wall_ms, drift_max_ms: self.drift_max_ms });
        }
        self.last = self.last.max(stamp);
        assert!(self.last >= stamp, "the clock covers the observed timestamp");
        assert!(self.last.wall_ms <= WALL_MS_MAX, "wall times are bounded");
        Ok(())
    }
}
