//! This module implements the bit operations on strings. Bit 0 is the most significant bit of the first byte, so `SETBIT key
//! 9 1` on a missing key stores the bytes `00 40`.

mod field;

use core::ops::Range;

use multiversion::multiversion;

pub(crate) use self::field::written_end;
use super::commands::clamped_range;
use crate::command::context::ELEMENT_BYTES;
use crate::containers::text::{PAGE_BYTES, Text};
use crate::convergent::commands::scratch;
use crate::table::prelude::*;

const BAD_OFFSET: ErrorReply = error("bit offset is not an integer or out of range");

const OPERATIONS: [&str; 4] = ["and", "or", "xor", "not"];
const NEWER_OPERATIONS: [&str; 4] = ["diff", "diff1", "andor", "one"];

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(200 "setbit" 4, GROW, ONE STEP, Bitmap "2.2.0" "O(1)",
        "Sets or clears a bit and returns its old value.", "key offset value", &[], Mutate(setbit),
        Data(WORD, setbit_cost))
        .growing_strings().changed_in_version_5(),
    row!(201 "getbit" 3, READ_FAST, ONE LOOK, Bitmap "2.2.0" "O(1)",
        "Returns a bit.", "key offset", &[], Read(getbit), CONSTANT).gossip(scratch::read, Work::Strings),
    row!(202 "bitcount" -2, Flags::READONLY, ONE LOOK, Bitmap "2.6.0" "O(N)",
        "Counts the set bits.", "key [start [end [BYTE | BIT]]]", &[], Read(bitcount), Data(WORD, bitcount_cost))
        .newer_options(|arguments| arguments.len() == 3).gossip(scratch::read, Work::Strings),
    row!(203 "bitpos" -3, Flags::READONLY, ONE LOOK, Bitmap "2.8.7" "O(N)",
        "Finds the first set or clear bit.", "key bit [start [end [BYTE | BIT]]]", &[], Read(bitpos),
        Data(WORD, bitpos_cost)).gossip(scratch::read, Work::Strings),
    row!(204 "bitop" -4, GROW, FROM_SECOND REPLACE, Bitmap "2.6.0" "O(N)",
        "Stores a bitwise combination of strings.",
        "<AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE> destkey key [key ...]",
        &[], Mutate(bitop), Data(WORD, bitop_cost)).other_keys(LOOK)
        .newer_options(|arguments| is_any(argument(arguments, 1), &NEWER_OPERATIONS)).across(Across::Gather)
        .gossip_since_3(|call| scratch::write(call, 2), Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(205 "bitfield" -2, GROW, ONE &["RW", "access", "update", "variable_flags"], Bitmap "3.2.0" "O(1) per operation",
        "Reads and writes integers at bit offsets.",
        "key [<GET encoding offset | [OVERFLOW <WRAP | SAT | FAIL>] <SET encoding offset value | INCRBY \
         encoding offset increment>> ...]",
        &[], Mutate(field::bitfield), Data(ITEM, field::cost)).key_flags_by(bitfield_key_flags)
        .growing_strings().changed_in_version_5(),
    row!(206 "bitfield_ro" -2, READ_FAST, ONE LOOK, Bitmap "6.0.0" "O(1) per operation",
        "Reads integers at bit offsets.", "key [GET encoding offset ...]", &[], Read(field::bitfield_ro),
        Cost::Arguments(ITEM)).gossip(scratch::read, Work::Strings),
];

/// An offset in bits, from one given in units of `width` bits.
fn bit_offset(max_bytes: usize, text: &[u8], width: usize) -> Result<usize, ErrorReply> {
    let offset = integer(text).and_then(|offset| usize::try_from(offset).ok()?.checked_mul(width));
    offset.filter(|offset| offset / 8 < max_bytes).ok_or(BAD_OFFSET)
}

/// The byte that holds a bit, and the bit's mask.
fn byte_of(text: Text<'_>, bit: usize) -> (u8, u8) {
    (text.read(bit / 8..bit / 8 + 1).first().copied().unwrap_or(0), 0x80 >> (bit % 8))
}

fn is_set(text: Text<'_>, bit: usize) -> bool {
    let (byte, mask) = byte_of(text, bit);
    byte & mask != 0
}

fn getbit(view: &View<'_>, arguments: &Arguments) -> Reply {
    let offset = bit_offset(view.store.limits.string_bytes(true), argument(arguments, 2), 1)?;
    Ok(number(is_set(view.text(argument(arguments, 1))?, offset)))
}

fn setbit(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (key, offset) = (
        argument(arguments, 1),
        bit_offset(write.store.limits.string_bytes(write.extended), argument(arguments, 2), 1)?,
    );
    let on = either(argument(arguments, 3), ["0", "1"])
        .map_err(|_| error("bit is not an integer or out of range"))?;
    let text = write.view().text(key)?;
    let (old, mask) = byte_of(text, offset);
    let new = if on { old | mask } else { old & !mask };
    if new != old || offset / 8 >= text.len() {
        write.patch(key, offset / 8, &[new])?;
        write.store.notify(Class::String, "setbit", key);
    }
    Ok(number(old & mask != 0))
}

/// The size in bits of the unit `BYTE` or `BIT`.
fn unit_bits(word: Option<&[u8]>) -> Result<usize, ErrorReply> {
    Ok(if word.map_or(Ok(false), |word| either(word, ["byte", "bit"]))? { 1 } else { 8 })
}

fn bit_range(text: Text<'_>, start: i64, end: i64, unit: usize) -> Range<usize> {
    let range = clamped_range(start, end, text.len() * 8 / unit);
    range.start * unit..range.end * unit
}

/// Divides a range into leading bits, runs of whole bytes of at most a page, and trailing bits.
fn divide(bits: &Range<usize>) -> (Range<usize>, impl Iterator<Item = Range<usize>>, Range<usize>) {
    let first = bits.start.next_multiple_of(8).min(bits.end);
    let last = (bits.end / 8 * 8).max(first);
    let pages =
        (first / 8..last / 8).step_by(PAGE_BYTES).map(move |start| start..(start + PAGE_BYTES).min(last / 8));
    (bits.start..first, pages, last..bits.end)
}

/// A carry-save adder: adds two words to `sum` bit by bit, and returns the carries. This form needs no copy of a register.
#[inline(always)]
fn add_bits(sum: &mut u64, a: u64, b: u64) -> u64 {
    let unequal = (a ^ b) | (a ^ *sum);
    *sum ^= a ^ b;
    unequal ^ *sum
}

/// Adds eight words to counters of three bits, and returns the carries.
#[inline(always)]
fn add_eight(ones: &mut u64, twos: &mut u64, fours: &mut u64, word: impl Fn(usize) -> u64) -> u64 {
    let first = add_bits(twos, add_bits(ones, word(0), word(1)), add_bits(ones, word(2), word(3)));
    let second = add_bits(twos, add_bits(ones, word(4), word(5)), add_bits(ones, word(6), word(7)));
    add_bits(fours, first, second)
}

/// A block has 16 rows of this many words.
const COLUMNS: usize = 8;
type Block = [[u8; 8]; 16 * COLUMNS];

/// Neither SSE2 nor AVX2 has an instruction that counts bits. The Harley-Seal method needs only one count for 16 words (Muła, Kurz and
/// Lemire, "Faster Population Counts Using AVX2 Instructions", 2018). The compiler vectorizes the loop over the columns.
#[inline(always)]
fn count_in_blocks(blocks: &[Block]) -> u64 {
    let (mut counters, mut sixteens) = ([[0; COLUMNS]; 4], 0);
    let [ones, twos, fours, eights] = &mut counters;
    for block in blocks {
        for column in 0..COLUMNS {
            let word = |row: usize| u64::from_ne_bytes(block[row * COLUMNS + column]);
            let (ones, twos, fours) = (&mut ones[column], &mut twos[column], &mut fours[column]);
            let upper = add_eight(ones, twos, fours, word);
            let lower = add_eight(ones, twos, fours, |row| word(8 + row));
            sixteens += u64::from(add_bits(&mut eights[column], upper, lower).count_ones());
        }
    }
    let count = |words: &[u64; COLUMNS]| words.iter().map(|word| u64::from(word.count_ones())).sum::<u64>();
    counters.iter().rev().fold(sixteens, |total, words| 2 * total + count(words))
}

#[multiversion(targets("x86_64+avx2+popcnt"))]
fn count_ones(bytes: &[u8]) -> usize {
    let (words, last_bytes) = bytes.as_chunks::<8>();
    let (blocks, last_words) = words.as_chunks();
    let count = |word: u64| u64::from(word.count_ones());
    let mut total = if blocks.is_empty() { 0 } else { count_in_blocks(blocks) };
    total += last_words.iter().map(|word| count(u64::from_ne_bytes(*word))).sum::<u64>();
    (total + last_bytes.iter().map(|byte| count((*byte).into())).sum::<u64>()) as usize
}

/// The index of the first byte that is not `skipped`.
fn first_other(bytes: &[u8], skipped: u8) -> Option<usize> {
    let start = equal_blocks::<32>(bytes, skipped);
    let start = start + equal_blocks::<8>(&bytes[start..], skipped);
    bytes[start..].iter().position(|byte| *byte != skipped).map(|offset| start + offset)
}

/// The size of the leading blocks of `N` bytes that hold only `byte`.
fn equal_blocks<const N: usize>(bytes: &[u8], byte: u8) -> usize {
    N * bytes.as_chunks::<N>().0.iter().take_while(|block| **block == [byte; N]).count()
}

/// The index of the first bit that differs from those of `skipped`, which are all equal.
fn first_other_bit(bytes: &[u8], skipped: u8) -> Option<usize> {
    first_other(bytes, skipped).map(|index| 8 * index + (bytes[index] ^ skipped).leading_zeros() as usize)
}

/// The start and the end of a `BITCOUNT`.
fn count_range(arguments: &Arguments, revised: bool) -> Result<(i64, i64), ErrorReply> {
    match arguments.len() {
        2 => Ok((0, -1)),
        3 if revised => Ok((integer_at(arguments, 2)?, -1)),
        4 | 5 => Ok((integer_at(arguments, 2)?, integer_at(arguments, 3)?)),
        _ => Err(SYNTAX),
    }
}

fn bitcount(view: &View<'_>, arguments: &Arguments) -> Reply {
    // Redis 7.0 checks the arguments only if the key exists.
    if view.revised {
        count_range(arguments, true)?;
        unit_bits(arguments.get(4))?;
    }
    let Some(text) = view.string(argument(arguments, 1))?.map(Slot::text) else {
        return Ok(Value::Integer(0));
    };
    let (start, end) = count_range(arguments, view.revised)?;
    if start < 0 && start > end {
        return Ok(Value::Integer(0));
    }
    let bits = bit_range(text, start, end, unit_bits(arguments.get(4))?);
    let (head, pages, tail) = divide(&bits);
    let in_pages: usize = pages.map(|page| count_ones(&text.read(page))).sum();
    Ok(number(in_pages + head.chain(tail).filter(|bit| is_set(text, *bit)).count()))
}

/// The start, the end and the unit of a `BITPOS`.
fn position_range(arguments: &Arguments) -> Result<(i64, Option<i64>, usize), ErrorReply> {
    Words::new(arguments, 6).finish()?;
    let (start, unit) = (arguments.get(3).map_or(Ok(0), integer_or_error)?, unit_bits(arguments.get(5))?);
    Ok((start, arguments.get(4).map(integer_or_error).transpose()?, unit))
}

fn bitpos(view: &View<'_>, arguments: &Arguments) -> Reply {
    let wanted = integer_at(arguments, 2)?;
    require(matches!(wanted, 0 | 1), "The bit argument must be 1 or 0.")?;
    let range = position_range(arguments);
    if view.revised {
        range.clone()?;
    }
    let Some(text) = view.string(argument(arguments, 1))?.map(Slot::text) else {
        return Ok(Value::Integer(-wanted));
    };
    let (start, end, unit) = range?;
    let bits = bit_range(text, start, end.unwrap_or(-1), unit);
    let ((mut head, mut pages, mut tail), skipped) = (divide(&bits), if wanted == 1 { 0 } else { u8::MAX });
    let is_wanted = |bit: &usize| is_set(text, *bit) == (wanted == 1);
    let in_page = |page: Range<usize>| Some(8 * page.start + first_other_bit(&text.read(page), skipped)?);
    let found = head.find(is_wanted).or_else(|| pages.find_map(in_page)).or_else(|| tail.find(is_wanted));
    // Without an explicit end, the string counts as padded with clear bits.
    let padding = (wanted == 0 && end.is_none() && !bits.is_empty()).then_some(bits.end);
    Ok(found.or(padding).map_or(Value::Integer(-1), number))
}

/// The result of a `BITOP`. Shorter sources count as padded with zeros to `len` bytes.
fn combine(operation: &str, sources: &[Text<'_>], len: usize) -> Vec<u8> {
    if matches!(operation, "diff" | "diff1" | "andor") {
        let (mut first, others) = (combine("or", &sources[..1], len), combine("or", &sources[1..], len));
        let bytes = first.iter_mut().zip(others);
        match operation {
            "diff" => bytes.for_each(|(out, others)| *out &= !others),
            "diff1" => bytes.for_each(|(out, others)| *out = !*out & others),
            _ => bytes.for_each(|(out, others)| *out &= others),
        }
        return first;
    }
    let mut result = vec![if matches!(operation, "and" | "not") { u8::MAX } else { 0 }; len];
    // For `ONE`, this tracks the bits that any earlier source has.
    let mut seen = vec![0; if operation == "one" { len } else { 0 }];
    for source in sources.iter().map(|source| source.whole()) {
        let bytes = result.iter_mut().zip(source.iter());
        match operation {
            "and" => {
                bytes.for_each(|(out, byte)| *out &= byte);
                result.truncate(source.len());
            }
            "or" => bytes.for_each(|(out, byte)| *out |= byte),
            "one" => bytes.zip(&mut seen).for_each(|((out, byte), seen)| {
                *out = (*out & !byte) | (byte & !*seen);
                *seen |= byte;
            }),
            _ => bytes.for_each(|(out, byte)| *out ^= byte),
        }
    }
    result.resize(len, 0);
    result
}

fn bitop(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let operation = OPERATIONS
        .into_iter()
        .chain(NEWER_OPERATIONS.into_iter().filter(|_| write.revised))
        .find(|name| is(argument(arguments, 1), name))
        .ok_or(SYNTAX)?;
    require(
        operation != "not" || arguments.len() == 4,
        "BITOP NOT must be called with a single source key.",
    )?;
    if matches!(operation, "diff" | "diff1" | "andor") && arguments.len() == 4 {
        let name = operation.to_ascii_uppercase();
        return Err(ErrorReply::err(format!("BITOP {name} must be called with at least two source keys.")));
    }
    let sources =
        arguments.iter().skip(3).map(|key| write.view().text(key)).collect::<Result<Vec<_>, _>>()?;
    let counted_bytes = sources.iter().map(|source| source.len() as u64 / 8 + ELEMENT_BYTES).sum();
    if !write.view().reply_fits(counted_bytes) {
        return Err(error("the sources of BITOP exceed 4 GiB"));
    }
    let len = sources.iter().map(|source| source.len()).max().unwrap_or(0);
    write.allowance.require_bytes(len)?;
    let result = combine(operation, &sources, len);
    let key = argument(arguments, 2);
    if len == 0 {
        write.delete(key);
    } else {
        write.store.set(write.store.locate(key), key, &result, None);
        write.store.notify(Class::String, "set", key);
    }
    Ok(number(len))
}

fn setbit_cost(meter: &Meter<'_>) -> Estimate {
    cost::extends_string(meter, non_negative(meter.argument(2))? / 8)
}

/// The bits that `[start [end [unit]]]` selects, from argument `at` on.
fn selected(meter: &Meter<'_>, text: Text<'_>, at: usize) -> Result<Range<usize>, ErrorReply> {
    let bound = |index, default| meter.arguments.get(index).map_or(Ok(default), integer_or_error);
    Ok(bit_range(text, bound(at, 0)?, bound(at + 1, -1)?, unit_bits(meter.arguments.get(at + 2))?))
}

fn first_text<'a>(meter: &Meter<'a>) -> Text<'a> {
    meter
        .slot(meter.argument(1))
        .filter(|slot| slot.kind() == Kind::String)
        .map(Slot::text)
        .unwrap_or_default()
}

fn bitcount_cost(meter: &Meter<'_>) -> Estimate {
    Ok((selected(meter, first_text(meter), 2)?.len() / 8) as f64 * BYTE / 2.0)
}

fn bitpos_cost(meter: &Meter<'_>) -> Estimate {
    let (text, skipped) = (first_text(meter), if meter.argument(2) == b"1" { 0 } else { u8::MAX });
    let bits = selected(meter, text, 3)?;
    let start = bits.start.div_ceil(8);
    let is_near = meter.written_ns(meter.argument(1)) == 0.0
        && first_other(&text.read(start..start + cost::PROBED), skipped).is_some();
    Ok(if is_near { 0.0 } else { (bits.len() / 8) as f64 * BYTE })
}

/// The result is built, and then copied into its entry.
fn bitop_cost(meter: &Meter<'_>) -> Estimate {
    let mut longest = 0;
    let sources = meter.each_key(3..meter.arguments.len(), |slot| {
        longest = longest.max(slot.text().len());
        slot.text().len() as f64 * if slot.paged().is_some() { BYTE } else { BYTE / 4.0 }
    });
    Ok(sources + longest as f64 * 2.0 * BYTE + meter.each_key(2..3, cost::free_ns))
}

fn bitfield_key_flags(arguments: &Arguments) -> &'static [&'static str] {
    if arguments.iter().skip(2).any(|word| is_any(word, &["set", "incrby"])) { STEP } else { LOOK }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_give_the_same_answers_as_single_bytes() {
        let mixed: Vec<u8> = (0..2100u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 13) as u8).collect();
        for len in (0..=mixed.len()).step_by(21) {
            for bytes in [&mixed[..len], &vec![u8::MAX; len]] {
                assert_eq!(
                    count_ones(bytes),
                    bytes.iter().map(|byte| byte.count_ones() as usize).sum::<usize>()
                );
            }
            for skipped in [0, u8::MAX] {
                let mut bytes = vec![skipped; mixed.len()];
                assert_eq!(first_other(&bytes[..len], skipped), None);
                bytes.insert(len, 0x10);
                assert_eq!(first_other(&bytes, skipped), Some(len));
                bytes[len] = skipped ^ 0xff >> (len % 8);
                assert_eq!(first_other_bit(&bytes, skipped), Some(8 * len + len % 8));
            }
        }
    }
}
