//! The median of a node's own wall clock and those of its peers.
//!
//! The own clock may be set at any moment, so only the peers' clocks between which the median lies are kept.

use keypact_protocol::Context;
use smallvec::SmallVec;

use crate::units::MS;

/// The peers' clocks around one rank. Each is a wall clock minus this node's monotonic clock, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
struct Bounds {
    earliest_ms: Option<i64>,
    latest_ms: Option<i64>,
}

impl Bounds {
    fn clamp(self, own: Context) -> Option<u64> {
        let at = |offset_ms| (own.now_ns / MS).saturating_add_signed(offset_ms);
        self.earliest_ms.or(self.latest_ms)?;
        Some(own.wall_ms.clamp(self.earliest_ms.map_or(0, at), self.latest_ms.map_or(u64::MAX, at)))
    }
}

/// An even number of clocks has two in the middle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MedianClock {
    earlier: Bounds,
    later: Bounds,
}

impl MedianClock {
    /// Takes each peer's wall clock, with this node's monotonic clock at its arrival. O(peers · log peers).
    pub(super) fn of(readings: impl Iterator<Item = Context>) -> MedianClock {
        let offset_ms = |reading: Context| reading.wall_ms.wrapping_sub(reading.now_ns / MS).cast_signed();
        let mut offsets_ms: SmallVec<[i64; 16]> = readings.map(offset_ms).collect();
        offsets_ms.sort_unstable_by(|a, b| b.cmp(a));
        let around = |rank: usize| Bounds {
            earliest_ms: offsets_ms.get(rank).copied(),
            latest_ms: rank.checked_sub(1).map(|before| offsets_ms[before]),
        };
        MedianClock { earlier: around(offsets_ms.len().div_ceil(2)), later: around(offsets_ms.len() / 2) }
    }

    /// The later of two in the middle. `None` without any peer's clock.
    pub(crate) fn wall_ms(self, own: Context) -> Option<u64> {
        self.later.clamp(own)
    }

    /// The earlier of the two, which a majority of the clocks has reached.
    pub(crate) fn majority_ms(self, own: Context) -> Option<u64> {
        self.earlier.clamp(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_has_reached_the_earlier_of_two_in_the_middle() {
        let reading = |wall_ms| Context { now_ns: 0, wall_ms };
        let peers_ms: [&[u64]; 5] = [&[], &[10], &[90], &[10, 11], &[90, 51, 49]];
        let reached_ms =
            peers_ms.map(|ms| MedianClock::of(ms.iter().copied().map(reading)).majority_ms(reading(50)));
        assert_eq!(reached_ms, [None, Some(10), Some(50), Some(11), Some(50)]);
    }

    #[test]
    fn the_median_is_the_later_of_two_in_the_middle() {
        let rows: [(u64, &[u64], Option<u64>); 9] = [
            (50, &[], None),
            (50, &[10], Some(50)),
            (50, &[90], Some(90)),
            (50, &[10, 90], Some(50)),
            (10, &[50, 51], Some(50)),
            (90, &[50, 51], Some(51)),
            (50, &[90, 51, 49], Some(51)),
            (10, &[10, 50, 51], Some(50)),
            (90, &[90, 50, 51, 52], Some(52)),
        ];
        for (own_ms, peers_ms, expected) in rows {
            let median =
                MedianClock::of(peers_ms.iter().map(|&wall_ms| Context { now_ns: 70 * MS, wall_ms }));
            let later = Context { now_ns: 75 * MS, wall_ms: own_ms + 5 };
            assert_eq!(median.wall_ms(later), expected.map(|ms| ms + 5), "{own_ms} and {peers_ms:?}");
        }
    }
}
