//! A linearizability check for lists and counters. Each answer reveals the operation's position in the order,
//! so one sweep suffices.

use std::fmt::Display;

use crate::Violation;

/// An operation on a list or counter whose position in the linearization is known, as input for
/// [`check_order`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placed {
    /// The list length or counter value that the write produced or the read observed.
    pub position: u64,
    /// Whether the operation is a write rather than a read.
    pub is_write: bool,
    /// The invocation time, in nanoseconds.
    pub invoked_ns: u64,
    /// The return time in nanoseconds, or `u64::MAX` if the operation never returned.
    pub returned_ns: u64,
    /// The client that issued the operation.
    pub client: u32,
}

/// Checks that each operation can take effect between its invocation and its return, in the order of the
/// positions. Sorts `placed`; `key` only labels the error. O(n log n).
///
/// Each operation greedily takes its earliest possible time, which is optimal because a later time can only
/// constrain its successors.
///
/// # Errors
/// `linearizable` if two writes share a position, or the order contradicts real time.
pub fn check_order(key: impl Display, placed: &mut [Placed]) -> Result<(), Violation> {
    placed.sort_by_key(|op| (op.position, !op.is_write, op.invoked_ns));
    for pair in placed.windows(2) {
        if pair[0].is_write && pair[1].is_write && pair[0].position == pair[1].position {
            let detail = format!("key {key}: two writes have position {}: {pair:?}", pair[0].position);
            return Err(Violation::new("linearizable", detail));
        }
    }
    let mut latest: Option<&Placed> = None;
    for op in placed.iter() {
        if let Some(earlier) = latest
            && op.returned_ns < earlier.invoked_ns
        {
            let detail = format!("key {key}: {op:?} had returned before {earlier:?} was called");
            return Err(Violation::new("linearizable", detail));
        }
        if latest.is_none_or(|earlier| earlier.invoked_ns < op.invoked_ns) {
            latest = Some(op);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Placed, check_order};

    fn op(position: u64, is_write: bool, invoked_ns: u64, returned_ns: u64) -> Placed {
        Placed { position, is_write, invoked_ns, returned_ns, client: 0 }
    }

    #[test]
    fn order_of_one_key() {
        let forever = u64::MAX;
        let cases = [
            ("writes one after the other", vec![op(1, true, 0, 1), op(2, true, 2, 3)], true),
            ("writes against their order", vec![op(2, true, 0, 1), op(1, true, 2, 3)], false),
            ("the same, but at once", vec![op(2, true, 0, 3), op(1, true, 2, 3)], true),
            ("a read that misses a finished write", vec![op(1, true, 0, 1), op(0, false, 2, 3)], false),
            ("a read that misses a concurrent write", vec![op(1, true, 0, 3), op(0, false, 2, 3)], true),
            ("a read of a future write", vec![op(1, false, 0, 1), op(1, true, 2, 3)], false),
            ("reads that go back", vec![op(1, true, 0, 9), op(1, false, 1, 2), op(0, false, 3, 4)], false),
            ("a write that never returned", vec![op(1, true, 0, forever), op(2, true, 1, 2)], true),
            ("two writes at one place", vec![op(1, true, 0, 9), op(1, true, 0, 9)], false),
        ];
        for (name, mut placed, right) in cases {
            assert_eq!(check_order(0, &mut placed).is_ok(), right, "{name}");
        }
    }
}
