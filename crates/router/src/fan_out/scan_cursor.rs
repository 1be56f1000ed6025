//! A `SCAN` cursor names a group and a position in it.
//!
//! Groups are scanned in order of id. Ids are never reused and keys move only to a higher id, so a cursor stays valid whatever
//! is created, dropped or relocated. For JavaScript clients it stays below 2^53 for the first million groups. That leaves room for the
//! whole position only in the first 1,024; in later ones it is rounded down, which can repeat a key but never skip one.

use keypact_catalog::DEFAULT;
use keypact_data::CURSOR_BITS;
use keypact_protocol::GroupId;

const EXACT_GROUPS: u64 = 1 << 10;
const ROUNDED: u64 = EXACT_GROUPS << CURSOR_BITS;
const ROUNDED_BITS: u32 = 32;

pub(crate) fn encode(group: GroupId, position: u64) -> u64 {
    assert!(position < 1 << CURSOR_BITS, "a partition's cursor leaves the high bits free");
    match group.0 - DEFAULT.0 {
        number @ ..EXACT_GROUPS => number << CURSOR_BITS | position,
        number => {
            ROUNDED + ((number - EXACT_GROUPS) << ROUNDED_BITS | position >> (CURSOR_BITS - ROUNDED_BITS))
        }
    }
}

pub(crate) fn decode(cursor: u64) -> (GroupId, u64) {
    let (number, position) = match cursor.checked_sub(ROUNDED) {
        None => (cursor >> CURSOR_BITS, cursor),
        Some(rest) => (EXACT_GROUPS + (rest >> ROUNDED_BITS), rest << (CURSOR_BITS - ROUNDED_BITS)),
    };
    (GroupId(DEFAULT.0 + number), position & ((1 << CURSOR_BITS) - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_increase_fit_a_double_and_never_skip() {
        let mut previous = 0;
        for group in [2, 3, 1_025, 1_026, 1_027, 1_000_000].map(GroupId) {
            for position in [0, 1, 5_000, (1 << CURSOR_BITS) - 1] {
                let cursor = encode(group, position);
                assert!((previous..1 << 53).contains(&cursor));
                let expected = if group.0 <= 1_025 { position } else { position / 1_024 * 1_024 };
                assert_eq!(decode(cursor), (group, expected));
                previous = cursor;
            }
        }
        assert_eq!(encode(DEFAULT, 77), 77, "cursors of cluster version 1 stay valid");
    }
}
