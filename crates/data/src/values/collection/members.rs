//! These searches in a packed set avoid reading its items one by one.
//!
//! A set's values are empty, so each item has a zero byte between its length and its member:
//!
//! ```text
//! "ab", "c"   is packed as   02 00 'a' 'b' 01 00 'c'
//! ```
//!
//! A set is *delimited* if it has no other zero bytes. An item can then be found from any offset. Other sets are read from
//! their start.

use core::ops::Range;

use multiversion::multiversion;

use crate::containers::packed::{self, Reader};
use crate::containers::tail;
use crate::integer::integer;

/// Reading fewer members in order is quicker.
const MIN_MEMBERS: usize = 64;
/// The compiler vectorizes a loop over so many bytes.
const BLOCK_BYTES: usize = 128;
/// A bisection ends once so many bytes are left.
const SCANNED_BYTES: usize = 16;

/// Returns the same as [`packed::find`], for a set of `len` members.
#[inline(always)]
pub(super) fn find<'a>(data: &'a [u8], len: usize, member: &[u8]) -> Option<(Range<usize>, &'a [u8])> {
    if len < MIN_MEMBERS { packed::find(data, member) } else { find_among_many(data, len, member) }
}

#[inline(never)]
fn find_among_many<'a>(data: &'a [u8], len: usize, member: &[u8]) -> Option<(Range<usize>, &'a [u8])> {
    let start = scan_start(data, len, member)?;
    packed::find(&data[start..], member).map(|(span, value)| (start + span.start..start + span.end, value))
}

/// The offset of an item that is not after `member`, or `None` if the set certainly lacks it.
fn scan_start(data: &[u8], len: usize, member: &[u8]) -> Option<usize> {
    let offset = if (2..0x80).contains(&member.len()) { first_candidate(data, member)? } else { 0 };
    Some(if offset > 0 && is_delimited(data, len) { item_before(data, offset) } else { 0 })
}

/// Where `number` belongs in a set of `len` members, which begins with its integers in ascending order.
pub(super) fn integer_offset(data: &[u8], len: usize, number: i64) -> usize {
    let is_below = |(member, _)| integer(member).is_some_and(|other| other < number);
    let mut rest = Reader(data);
    if len >= MIN_MEMBERS && is_delimited(data, len) {
        let mut low = 0;
        let mut high = data.len();
        while high - low > SCANNED_BYTES {
            let middle = low.midpoint(high);
            let mut ahead = Reader(&data[item_before(data, middle)..]);
            match ahead.next().is_some_and(is_below) {
                true => (low, rest) = (middle, ahead),
                false => high = middle,
            }
        }
    }
    // Skipping a member is quicker than parsing it.
    for stride in [16, 1] {
        let mut ahead = rest.clone();
        while ahead.nth(stride - 1).is_some_and(is_below) {
            rest = ahead.clone();
        }
    }
    data.len() - rest.0.len()
}

/// The start of the first block in which the member's length is followed, at the right distance, by the last three bytes of
/// its item. The member has 2 to 127 bytes.
#[multiversion(targets("x86_64+avx2"))]
fn first_candidate(data: &[u8], member: &[u8]) -> Option<usize> {
    let len = member.len();
    let Some(last_start) = data.len().checked_sub(BLOCK_BYTES + len + 1) else { return Some(0) };
    let [a, b, c] = member.last_chunk().copied().unwrap_or([0, member[0], member[1]]);
    let mut start = 0;
    loop {
        let lengths = &data[start..][..BLOCK_BYTES];
        let ends = &data[start + len - 1..][..BLOCK_BYTES + 2];
        let mut is_found = false;
        for at in 0..BLOCK_BYTES {
            is_found |=
                (lengths[at] == len as u8) & (ends[at] == a) & (ends[at + 1] == b) & (ends[at + 2] == c);
        }
        if is_found || start == last_start {
            return is_found.then_some(start);
        }
        // The last block overlaps the one before it.
        start = last_start.min(start + BLOCK_BYTES);
    }
}

#[multiversion(targets("x86_64+avx2"))]
fn is_delimited(data: &[u8], len: usize) -> bool {
    let ((blocks, rest), mut counts) = (data.as_chunks::<BLOCK_BYTES>(), [0u8; BLOCK_BYTES]);
    if blocks.len() >= usize::from(u8::MAX) {
        return false;
    }
    for block in blocks {
        for at in 0..BLOCK_BYTES {
            counts[at] += u8::from(block[at] == 0);
        }
    }
    let in_rest: u8 = rest.iter().map(|byte| u8::from(*byte == 0)).sum();
    usize::from(counts.iter().fold(u16::from(in_rest), |sum, count| sum + u16::from(*count))) == len
}

/// The start of the last item of a delimited set whose zero byte is before `offset`, or else of the first item.
fn item_before(data: &[u8], offset: usize) -> usize {
    let Some(zero @ 2..) = data[..offset].iter().rposition(|byte| *byte == 0) else { return 0 };
    // If the length has one byte, the set ends or the next item starts after so many. With two, the member is far longer.
    match tail(data, zero + 1 + usize::from(data[zero - 1])) {
        [] | [_, 0, ..] | [_, _, 0, ..] => zero - 1,
        _ => zero - 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::local::Counter;

    /// The alphabets have bytes that also occur in lengths. With a zero byte, members can contain whole items.
    #[test]
    fn searches_agree_with_reading_every_item() {
        let random = Counter::default();
        let mut skipping = 0;
        for alphabet in [&b"\x01\x02\x03\x80\x81a"[..], b"\0\x02\x03"].repeat(12) {
            let word = || -> Vec<u8> {
                let len = if random.draw(12) == 0 { 126 + random.draw(5) } else { 1 + random.draw(9) };
                (0..len).map(|_| alphabet[random.draw(alphabet.len())]).collect()
            };
            let numbers: Vec<i64> = (0..random.draw(120) as i64).map(|rank| 3 * rank - 50).collect();
            let mut members: Vec<_> = numbers.iter().map(|number| number.to_string().into_bytes()).collect();
            members.extend(core::iter::repeat_with(word).take(random.draw(150)));
            let mut data = Vec::new();
            let len = members.len();
            members.iter().for_each(|member| packed::push(&mut data, (member, &[])));
            assert_eq!(is_delimited(&data, len), !members.concat().contains(&0));
            for member in members.into_iter().chain(core::iter::repeat_with(word).take(40)).chain([vec![]]) {
                assert_eq!(find(&data, len, &member), packed::find(&data, &member));
                skipping += usize::from(scan_start(&data, len, &member) > Some(0));
            }
            for number in (-60..320).step_by(2) {
                let rank = numbers.partition_point(|other| *other < number);
                assert_eq!(integer_offset(&data, len, number), packed::offset(&data, rank));
            }
        }
        assert!(skipping > 500, "{skipping}");
    }

    #[test]
    fn an_item_is_found_from_every_offset() {
        let lengths = [1, 2, 127, 128, 129, 256];
        for pair in lengths.into_iter().flat_map(|first| lengths.map(|second| [first, second])) {
            let mut data = Vec::new();
            let mut items = Vec::new();
            for len in pair.repeat(2) {
                let start = data.len();
                packed::push(&mut data, (&vec![0x81; len], &[]));
                items.push((start, data.len() - len));
            }
            for offset in 0..=data.len() {
                let expected = items.iter().rfind(|(_, member)| *member <= offset).map_or(0, |item| item.0);
                assert_eq!(item_before(&data, offset), expected, "{pair:?} {offset}");
            }
        }
    }
}
