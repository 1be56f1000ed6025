//! Splitting a range query into per-partition requests while the map may change.

use crate::map::Map;
use crate::range::RangeKey;
use crate::slice::Slice;
use keypact_protocol::NodeId;

/// A cursor over a range query, which is executed as one request ([`Leg`]) per partition, in key order.
///
/// The map may change between legs: completed legs remain valid, and the remainder is routed by the newer
/// map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scan {
    /// The range still to be queried, or `None` when the scan is complete.
    rest: Option<Slice<RangeKey>>,
    legs: u64,
}

/// The part of a range query that lies within one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leg {
    /// The range to query.
    pub slice: Slice<RangeKey>,
    /// The node to send the request to.
    pub owner: NodeId,
    /// The version of the map by which the leg was routed.
    pub version: u64,
}

impl Scan {
    /// Starts a query for all keys in `slice`.
    #[must_use]
    pub fn new(slice: Slice<RangeKey>) -> Scan {
        Scan { rest: Some(slice), legs: 0 }
    }

    /// Returns the next leg according to `map`, or `None` if the scan is complete. Does not advance the
    /// cursor; call [`Scan::answered`] for that.
    #[must_use]
    pub fn next(&self, map: &Map<RangeKey>) -> Option<Leg> {
        let rest = self.rest.as_ref()?;
        let part = map.find(rest.low());
        let slice =
            part.slice.intersection(rest).expect("the partition contains the remainder's first position");
        assert!(slice.low() == rest.low(), "a leg begins where the last one ended");
        Some(Leg { slice, owner: part.owner(), version: map.version() })
    }

    /// Advances the cursor past `leg`, which must have been answered in full. A leg that does not start at
    /// the cursor, such as a duplicate, is ignored.
    pub fn answered(&mut self, leg: &Leg) {
        let Some(rest) = self.rest.take() else { return };
        if leg.slice.low() != rest.low() {
            self.rest = Some(rest);
            return;
        }
        self.legs += 1;
        self.rest = leg.slice.high().and_then(|high| Slice::new(high.clone(), rest.high().cloned()));
        if let Some(left) = &self.rest {
            assert!(left.low() > rest.low(), "each leg advances the cursor");
        }
    }

    /// Returns whether the whole range has been answered.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.rest.is_none()
    }

    /// Returns the number of per-partition requests (legs) answered so far.
    #[must_use]
    pub fn legs(&self) -> u64 {
        self.legs
    }
}
