//! Positions and slices of an ordered space.

use alloc::vec::Vec;
use core::fmt::{self, Debug};

use bytes::Bytes;
use keypact_protocol::{DecodeError, Plant, Wire, planted};

use crate::codec;

/// A point in a partitioner's totally ordered space, such as a key, a hash slot or a point on a ring.
pub trait Position: Ord + Clone + Debug {
    /// Returns the smallest position.
    fn first() -> Self;

    /// Returns the immediate successor, or `None` for the greatest position.
    fn next(&self) -> Option<Self>;

    /// Appends a self-delimiting encoding to `out`.
    fn encode(&self, out: &mut Vec<u8>);

    /// Decodes one position from the front of `bytes` and advances past it.
    ///
    /// # Errors
    /// [`DecodeError`] if the input is truncated or invalid. Implementations must not panic.
    fn decode(bytes: &mut Bytes) -> Result<Self, DecodeError>;
}

/// A non-empty, half-open interval of positions, `[low, high)`. It may extend to the end of the space.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slice<B> {
    /// The inclusive lower bound.
    pub(crate) low: B,
    /// The exclusive upper bound, or `None` for the end of the space.
    pub(crate) high: Option<B>,
}

impl<B: Position> Slice<B> {
    /// Returns `[low, high)`, or `None` if that is empty. A `high` of `None` means the end of the space.
    #[must_use]
    pub fn new(low: B, high: Option<B>) -> Option<Slice<B>> {
        if high.as_ref().is_some_and(|high| *high <= low) {
            return None;
        }
        Some(Slice { low, high })
    }

    /// Returns the slice that contains every position.
    #[must_use]
    pub fn whole() -> Slice<B> {
        Slice { low: B::first(), high: None }
    }

    /// Returns the inclusive lower bound.
    #[must_use]
    pub fn low(&self) -> &B {
        &self.low
    }

    /// Returns the exclusive upper bound, or `None` if the slice extends to the end of the space.
    #[must_use]
    pub fn high(&self) -> Option<&B> {
        self.high.as_ref()
    }

    /// Returns whether `position` lies in this slice.
    #[must_use]
    #[inline]
    pub fn contains(&self, position: &B) -> bool {
        self.low <= *position && self.ends_after(position)
    }

    /// Returns whether `other` lies entirely within this slice.
    #[must_use]
    pub fn covers(&self, other: &Slice<B>) -> bool {
        let low = self.low <= other.low;
        low && match (&self.high, &other.high) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(mine), Some(theirs)) => theirs <= mine,
        }
    }

    /// Returns the positions common to both slices, or `None` if they are disjoint.
    #[must_use]
    pub fn intersection(&self, other: &Slice<B>) -> Option<Slice<B>> {
        let low = self.low.clone().max(other.low.clone());
        let high = match (&self.high, &other.high) {
            (None, high) | (high, None) => high.clone(),
            (Some(mine), Some(theirs)) => Some(mine.clone().min(theirs.clone())),
        };
        let both = Slice::new(low, high)?;
        assert!(self.covers(&both) && other.covers(&both), "an intersection is in both");
        Some(both)
    }

    /// Returns whether `position` is below the upper bound.
    #[inline]
    pub(crate) fn ends_after(&self, position: &B) -> bool {
        self.high.as_ref().is_none_or(|high| position < high)
    }

    /// Returns `[low, at)` and `[at, high)`, or `None` unless `at` is strictly between the bounds.
    #[must_use]
    pub fn split(&self, at: &B) -> Option<(Slice<B>, Slice<B>)> {
        if *at <= self.low || !self.contains(at) {
            return None;
        }
        let mut left = Slice { low: self.low.clone(), high: Some(at.clone()) };
        if planted(Plant::SplitPointInBothHalves) {
            left.high = at.next();
        }
        Some((left, Slice { low: at.clone(), high: self.high.clone() }))
    }
}

impl<B: Debug> Debug for Slice<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.high {
            Some(high) => write!(f, "[{:?}, {high:?})", self.low),
            None => write!(f, "[{:?}, end)", self.low),
        }
    }
}

impl<B: Position> Slice<B> {
    pub(crate) fn encode_to(&self, out: &mut Vec<u8>) {
        self.low.encode(out);
        out.push(u8::from(self.high.is_some()));
        if let Some(high) = &self.high {
            high.encode(out);
        }
    }

    pub(crate) fn decode_from(bytes: &mut Bytes) -> Result<Slice<B>, DecodeError> {
        let low = B::decode(bytes)?;
        let high = match codec::byte(bytes)? {
            0 => None,
            1 => Some(B::decode(bytes)?),
            _ => return Err(DecodeError::new("a flag for the slice's upper bound")),
        };
        Slice::new(low, high).ok_or(DecodeError::new("a slice that is not empty"))
    }
}

impl<B: Position> Wire for Slice<B> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.encode_to(out);
    }

    fn decode(mut bytes: Bytes) -> Result<Slice<B>, DecodeError> {
        let slice = Slice::decode_from(&mut bytes)?;
        codec::end(&bytes)?;
        Ok(slice)
    }
}
