//! Doubles in text, as Redis reads and writes them.

use keypact_resp::DoubleText;

use crate::integer::integer;

/// A score or coordinate. Refuses spaces, NaN, and numbers that overflow or underflow to zero.
pub fn parse(text: &[u8]) -> Option<f64> {
    let value = literal(text)?;
    if value != 0.0 && value.is_finite() {
        return Some(value);
    }
    let exponent_mark = if text.iter().any(|byte| byte | 0x20 == b'x') { b'p' } else { b'e' };
    let mut mantissa = text.iter().take_while(|byte| *byte | 0x20 != exponent_mark);
    let out_of_range = mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
    (!out_of_range).then_some(value)
}

/// A range bound or sort weight, as bare `strtod` reads it: leading spaces are skipped and empty text is zero.
pub(crate) fn parse_lenient(text: &[u8]) -> Option<f64> {
    let text = text.split(|byte| *byte == 0).next()?;
    if text.is_empty() { Some(0.0) } else { literal(text.trim_ascii_start()) }
}

fn literal(text: &[u8]) -> Option<f64> {
    // The conversion rounds to the nearest double, as parsing does.
    if let Some(whole) = integer(text) {
        return Some(whole as f64);
    }
    let text = core::str::from_utf8(text).ok()?;
    text.parse().ok().or_else(|| hexadecimal(text)).filter(|value: &f64| !value.is_nan())
}

fn hexadecimal(text: &str) -> Option<f64> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text).strip_prefix('0')?.strip_prefix(['x', 'X'])?;
    let (mantissa, exponent) = digits.split_once(['p', 'P']).unwrap_or((digits, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let value =
        u128::from_str_radix(&[whole, fraction].concat(), 16).ok().filter(|_| !mantissa.contains('+'))?;
    let exponent = i64::from(exponent.parse::<i32>().ok()?) - 4 * fraction.len() as i64;
    let power = |exponent: i64| f64::from_bits(((exponent.clamp(-1022, 1023) + 1023) as u64) << 52);
    let value = value as f64 * power(exponent / 2) * power(exponent - exponent / 2);
    Some(if text.starts_with('-') { -value } else { value })
}

/// C's `%.17g`.
pub fn format(value: f64) -> String {
    if value.abs() < 1e17 && value == (value as i64) as f64 && value.to_bits() != (-0.0f64).to_bits() {
        return itoa::Buffer::new().format(value as i64).to_owned();
    }
    let scientific = format!("{value:.16e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    match exponent.parse::<i32>().expect("an exponent is a number") {
        exponent @ -4..16 => trim_zeros(&format!("{value:.*}", (16 - exponent) as usize)).to_owned(),
        exponent => format!("{}e{exponent:+03}", trim_zeros(digits)),
    }
}

/// The fewest digits that read back as `value`, laid out as since Redis 7.2.
pub fn format_shortest(value: f64) -> String {
    if value.abs() <= (i64::MAX / 2) as f64 && value == (value as i64) as f64 && value != 0.0 {
        return itoa::Buffer::new().format(value as i64).to_owned();
    }
    if (1e-3..1e15).contains(&value.abs()) {
        // In this range, the other layout has no exponent either.
        let text = DoubleText::new(value);
        let decimals = text.as_bytes().iter().rev().position(|byte| *byte == b'.');
        if decimals.is_some_and(|decimals| decimals < 7 || value.abs() < 1e4) {
            return String::from_utf8(text.as_bytes().to_vec()).expect("a number is ASCII");
        }
    }
    lay_out_shortest(value)
}

fn lay_out_shortest(value: f64) -> String {
    let scientific = format!("{value:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let exponent: i32 = exponent.parse().expect("an exponent is a number");
    let decimals = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32 - 1 - exponent;
    let is_plain = (-7..7).contains(&decimals) || (decimals > 0 && exponent.abs() < 4);
    if is_plain { value.to_string() } else { format!("{mantissa}e{exponent:+}") }
}

/// Shortens a number that has a decimal point.
pub(crate) fn trim_zeros(text: &str) -> &str {
    text.trim_end_matches('0').trim_end_matches('.')
}

/// Widens an IEEE 754 number of 16 bits. Infinities become NaN.
#[inline]
pub fn from_float16(bits: u16) -> f32 {
    let size = match bits & 0x7fff {
        0x7c00.. => f32::NAN,
        // The factor is 2 to the power of the difference between the formats' biases.
        size => f32::from_bits(u32::from(size) << 13) * f32::from_bits((127 + 112) << 23),
    };
    if bits >> 15 == 1 { -size } else { size }
}

/// Widens a bfloat16, which is the upper half of an `f32`.
#[inline]
pub fn from_bfloat16(bits: u16) -> f32 {
    f32::from_bits(u32::from(bits) << 16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Short decimals, their neighbours, and arbitrary doubles.
    fn doubles() -> impl Strategy<Value = f64> {
        let decimal =
            (any::<i64>(), 0..63u32, 0..20i32, 0..2u64).prop_map(|(digits, shift, places, step)| {
                f64::from_bits(((digits >> shift) as f64 / 10f64.powi(places)).to_bits() + step)
            });
        prop_oneof![4 => decimal, 1 => prop::num::f64::NORMAL]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn integers_are_read_as_other_numbers_are(number in any::<i64>(), shift in 0..64u32) {
            let text = (number >> shift).to_string();
            assert_eq!(parse(text.as_bytes()).map(f64::to_bits), text.parse().ok().map(f64::to_bits));
        }

        #[test]
        fn common_numbers_are_written_as_all_others_are(value in doubles()) {
            if value.fract() != 0.0 {
                assert_eq!(format_shortest(value), lay_out_shortest(value));
            }
            if (1e-4..1e17).contains(&value.abs()) {
                assert_eq!(DoubleText::new(value).as_bytes(), value.to_string().as_bytes());
            }
        }
    }
}
