//! Reads the CBOR (RFC 8949) in which recent versions of Redis save a document, with the little-endian typed arrays of RFC 8746.

use super::Rules;
use super::node::{BYTES_MAX, DEPTH_MAX, Json, close, put_name};
use super::precision::Precision;
use crate::float::{from_bfloat16, from_float16};

/// Redis's own tag for an array of bfloat16 numbers.
const BFLOAT16_TAG: u64 = 0x1_0000;

/// Returns the stored form, in which names may repeat and strings need not be UTF-8.
pub(super) fn decode(mut input: &[u8], rules: Rules) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    item(&mut input, &mut out, 0, rules)?;
    input.is_empty().then_some(out)
}

/// Takes an item's major type, its additional information and its argument.
fn head(input: &mut &[u8]) -> Option<(u8, u8, u64)> {
    let byte = *input.split_off_first()?;
    let argument = match byte & 31 {
        small @ ..24 => small.into(),
        size @ 24..28 => {
            input.split_off(..1 << (size - 24))?.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
        }
        _ => return None,
    };
    Some((byte >> 5, byte & 31, argument))
}

fn string<'a>(input: &mut &'a [u8], major: u8) -> Option<&'a [u8]> {
    let (_, _, length) = head(input).filter(|head| head.0 == major)?;
    input.split_off(..length as usize)
}

fn item(input: &mut &[u8], out: &mut Vec<u8>, depth: u8, rules: Rules) -> Option<()> {
    let start = out.len();
    match head(input)? {
        (0, _, number) => Json::Integer(number.into()).put(out),
        (1, _, number) => Json::Integer(-1 - i128::from(number)).put(out),
        (3, _, length) => Json::String(input.split_off(..length as usize)?).put(out),
        (major @ (4 | 5), _, count) if depth < DEPTH_MAX => {
            if major == 4 { Json::Array } else { Json::Object }.put(out);
            for _ in 0..count {
                if major == 5 {
                    put_name(out, string(input, 3)?);
                }
                item(input, out, depth + 1, rules)?;
            }
            close(out, start, count as usize);
        }
        (6, _, tag) if depth < DEPTH_MAX => typed_array(tag, string(input, 2)?, out, rules)?,
        (7, value @ (20 | 21), _) => Json::Boolean(value == 21).put(out),
        (7, 22, _) => Json::Null.put(out),
        (7, 25, bits) => Json::Float(from_float16(bits as u16).into()).put(out),
        (7, 26, bits) => Json::Float(f32::from_bits(bits as u32).into()).put(out),
        (7, 27, bits) => Json::Float(f64::from_bits(bits)).put(out),
        _ => return None,
    }
    (out.len() <= BYTES_MAX).then_some(())
}

fn typed_array(tag: u64, bytes: &[u8], out: &mut Vec<u8>, rules: Rules) -> Option<()> {
    let width: usize = match tag {
        64 | 69..=72 | 77..=79 => 1 << (tag & 3),
        84..=86 => 2 << (tag & 3),
        BFLOAT16_TAG => 2,
        _ => return None,
    };
    let (start, unused_bits) = (out.len(), 64 - 8 * width);
    Json::Array.put(out);
    for element in bytes.chunks(width) {
        let bits = element.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let value = match tag {
            _ if element.len() < width || out.len() > BYTES_MAX => return None,
            ..72 => Json::Integer(bits.into()),
            72..80 => Json::Integer(((bits << unused_bits).cast_signed() >> unused_bits).into()),
            84 if rules == Rules::Version4 => shortest(bits, |bits| from_float16(bits as u16)),
            84 => Json::Float(Precision::Half.printed(from_float16(bits as u16).into())),
            85 => Json::Float(Precision::Single.printed(f32::from_bits(bits as u32).into())),
            86 => Json::Float(f64::from_bits(bits)),
            _ if rules == Rules::Version4 => shortest(bits, |bits| from_bfloat16(bits as u16)),
            _ => Json::Float(Precision::Bfloat16.printed(from_bfloat16(bits as u16).into())),
        };
        value.put(out);
    }
    close(out, start, bytes.len() / width);
    Some(())
}

/// The fewest digits that tell an element from its neighbours in its type. Unlike Redis, this also shortens whole numbers.
fn shortest(bits: u64, widen: fn(u64) -> f32) -> Json<'static> {
    let [below, exact, above] = [bits.wrapping_sub(1), bits, bits + 1].map(|bits| f64::from(widen(bits)));
    let is_nearest =
        |number: &f64| (number - exact).abs() < (number - below).abs().min((number - above).abs());
    Json::Float(
        (0..5)
            .filter_map(|digits| format!("{exact:.digits$e}").parse().ok())
            .find(is_nearest)
            .unwrap_or(exact),
    )
}
