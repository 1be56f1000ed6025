//! Dense, unique positions for the elements of a sequence.
//!
//! A position is a path in a tree whose nodes have left and right children, and positions sort in the tree's in-order (M. Weidner,
//! M. Kleppmann, "The Art of the Fugue", 2023). Unlike in the paper, each element carries its whole path, so a removal leaves no
//! tombstone. Two rules keep paths short:
//!
//! - What one replica inserts in a row, in either direction, becomes a *run* of siblings that differ only in their offset. No other
//!   replica adds to that run, so concurrent runs do not interleave.
//! - Siblings have a rank, so that a new run can begin beside its neighbour's instead of below it.
//!
//! ```text
//! position  step+ 0x01
//! step      side (0x00 left, 0x02 right), rank, replica, offset
//! integer   0x80 + n and n bytes, or if negative 0x7f - n and n bytes; big-endian two's complement
//! ```

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::Dot;
use keypact_protocol::DecodeError;

use crate::codec::{Codec, Reader};

const LEFT: u8 = 0;
/// Ends a path. It sorts a node between its left and its right children.
const END: u8 = 1;
const RIGHT: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Step {
    side: u8,
    rank: i128,
    replica: i128,
    /// The counter of the event that made the node; negated if it extended its run to the left.
    offset: i128,
}

/// The place of an element in a [`Sequence`](crate::Sequence). It never changes, and there is room between any two.
///
/// Its size does not grow with insertions at either end, or in a row. It grows by one step of about ten bytes with an insertion
/// inside a run, so always inserting between the two newest elements takes linear space for each.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Position(Bytes);

fn put_integer(number: i128, out: &mut Vec<u8>) {
    let len = (i128::BITS - number.max(!number).leading_zeros()).div_ceil(8) as u8;
    out.push(if number < 0 { 0x7f - len } else { 0x80 + len });
    out.extend_from_slice(&number.to_be_bytes()[usize::from(16 - len)..]);
}

fn take_integer(bytes: &mut &[u8]) -> Option<i128> {
    let (fill, len) = match *bytes.split_off_first()? {
        head @ 0x77..0x80 => (-1, 0x7f - head),
        head @ 0x80..=0x88 => (0, head - 0x80),
        _ => return None,
    };
    let digits = bytes.split_off(..usize::from(len))?;
    let is_shortest = digits.first() != Some(&(fill as u8));
    is_shortest.then(|| digits.iter().fold(fill, |number: i128, digit| number << 8 | i128::from(*digit)))
}

fn parse(mut bytes: &[u8]) -> Option<Vec<Step>> {
    let mut path = Vec::new();
    while bytes != [END] || path.is_empty() {
        let side = *bytes.split_off_first().filter(|side| matches!(**side, LEFT | RIGHT))?;
        let mut next = || take_integer(&mut bytes);
        path.push(Step { side, rank: next()?, replica: next()?, offset: next()? });
    }
    Some(path)
}

impl Position {
    /// A new position between two neighbours; `None` stands for an end of the sequence. `dot` must be the replica's newest event,
    /// and be used for no other position.
    ///
    /// # Panics
    /// Unless `left` is before `right`.
    #[must_use]
    pub fn between(left: Option<&Position>, right: Option<&Position>, dot: Dot) -> Position {
        assert!(left.zip(right).is_none_or(|(left, right)| left < right), "the neighbours are in order");
        let fits =
            |new: &Position| left.is_none_or(|left| left < new) && right.is_none_or(|right| new < right);
        let [before, after] = [left, right].map(|it| it.and_then(|it| parse(&it.0)).unwrap_or_default());
        let new = Step { side: RIGHT, rank: 0, replica: dot.replica.0.into(), offset: dot.counter.into() };
        // Staying with this replica's newer neighbour keeps its insertions together.
        let own_event =
            |path: &[Step]| path.last().filter(|it| it.replica == new.replica).map(|it| it.offset.abs());
        let (anchor, other, side, direction) =
            match before.is_empty() || own_event(&after) > own_event(&before) {
                true => (&after, &before, LEFT, -1),
                false => (&before, &after, RIGHT, 1),
            };
        let Some((last, parent)) = anchor.split_last() else { return Position::of(&[], new) };
        let sibling = if last.replica == new.replica {
            Some(Position::of(parent, Step { offset: direction * new.offset, ..*last })).filter(fits)
        } else {
            let shared = before.iter().zip(&after).take_while(|(a, b)| a == b).count();
            let beside = |path: &[Step], depth: usize, direction: i128| {
                let Step { side, rank, .. } = *path.get(depth)?;
                Some(Position::of(&path[..depth], Step { side, rank: rank + direction, ..new }))
            };
            (shared..shared + 2)
                .flat_map(|at| [beside(&before, at, 1), beside(&after, at, -1)])
                .flatten()
                .find(fits)
        };
        sibling.unwrap_or_else(|| {
            let nearest_child = other.strip_prefix(&anchor[..]).and_then(<[Step]>::first);
            let rank = nearest_child.map_or(0, |child| child.rank - direction);
            let child = Position::of(anchor, Step { side, rank, ..new });
            assert!(fits(&child), "nothing lies between a node and its innermost child");
            child
        })
    }

    fn of(parent: &[Step], last: Step) -> Position {
        let mut bytes = Vec::with_capacity(16 * (parent.len() + 1));
        for step in parent.iter().chain([&last]) {
            bytes.push(step.side);
            [step.rank, step.replica, step.offset].into_iter().for_each(|it| put_integer(it, &mut bytes));
        }
        bytes.push(END);
        Position(bytes.into())
    }

    /// Bytes that sort as the positions do.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The inverse of [`Position::as_bytes`]; `None` for any other bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Position> {
        parse(bytes).map(|_| Position(Bytes::copy_from_slice(bytes)))
    }
}

impl Codec for Position {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn take(input: &mut Reader) -> Result<Position, DecodeError> {
        Position::from_bytes(&<Bytes as Codec>::take(input)?).ok_or(DecodeError::new("a position"))
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }
}
