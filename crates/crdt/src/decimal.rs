//! Exact decimal numbers.

use core::cmp::Ordering;
use core::fmt;
use core::ops::{Add, Sub};

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use keypact_protocol::DecodeError;
use num_bigint::{BigInt, Sign};

use crate::codec::{Codec, Reader};

/// Limits the work of parsing. The greatest 80-bit float has 4,933 digits.
const TEXT_BYTES_MAX: usize = 8_192;

/// A decimal number whose sums are exact. Unlike those of floats, they do not depend on the order of their terms, and a term can be
/// taken out again. The default is zero.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Decimal {
    digits: BigInt,
    /// How many of the digits follow the point. The last of those is not zero.
    scale: u32,
}

impl Decimal {
    fn new(mut digits: BigInt, mut scale: u32) -> Decimal {
        while scale > 0 && &digits % 10_u32 == BigInt::ZERO {
            (digits, scale) = (digits / 10_u32, scale - 1);
        }
        Decimal { digits, scale }
    }

    /// Reads `[-]digits[.digits]`, of at most 8,192 bytes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Decimal> {
        Decimal::parse_within(text, TEXT_BYTES_MAX)
    }

    fn parse_within(text: &str, bytes_max: usize) -> Option<Decimal> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        if text.len() > bytes_max
            || !is_digits(whole.strip_prefix('-').unwrap_or(whole))
            || !is_digits(fraction)
        {
            return None;
        }
        let fraction = fraction.trim_end_matches('0');
        Some(Decimal { digits: [whole, fraction].concat().parse().ok()?, scale: fraction.len() as u32 })
    }

    /// The shortest decimal that [`Decimal::to_f64`] turns back into `value`; `None` unless that is finite.
    #[must_use]
    pub fn from_f64(value: f64) -> Option<Decimal> {
        Decimal::parse(&value.to_string())
    }

    /// The nearest float, which may be infinite.
    #[must_use]
    pub fn to_f64(&self) -> f64 {
        match i64::try_from(&self.digits) {
            Ok(integer) if self.scale == 0 => integer as f64,
            _ => self.to_string().parse().expect("a decimal is a float literal"),
        }
    }

    /// The digits of both at their common scale, and that scale.
    fn aligned(&self, other: &Decimal) -> ([BigInt; 2], u32) {
        let scale = self.scale.max(other.scale);
        let digits = |number: &Decimal| match scale - number.scale {
            0 => number.digits.clone(),
            zeros => &number.digits * BigInt::from(10).pow(zeros),
        };
        ([digits(self), digits(other)], scale)
    }
}

impl From<i128> for Decimal {
    fn from(integer: i128) -> Decimal {
        Decimal { digits: integer.into(), scale: 0 }
    }
}

impl Add<&Decimal> for Decimal {
    type Output = Decimal;

    fn add(self, other: &Decimal) -> Decimal {
        let ([a, b], scale) = self.aligned(other);
        Decimal::new(a + b, scale)
    }
}

impl Sub<&Decimal> for Decimal {
    type Output = Decimal;

    fn sub(self, other: &Decimal) -> Decimal {
        let ([a, b], scale) = self.aligned(other);
        Decimal::new(a - b, scale)
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Decimal) -> Ordering {
        let ([a, b], _) = self.aligned(other);
        a.cmp(&b)
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Decimal) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Without an exponent or trailing zeros.
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (digits, scale) = (self.digits.magnitude().to_string(), self.scale as usize);
        let (whole, fraction) = digits.split_at(digits.len().saturating_sub(scale));
        let sign = if self.digits.sign() == Sign::Minus { "-" } else { "" };
        write!(f, "{sign}{whole:0>1}{}{fraction:0>scale$}", if scale > 0 { "." } else { "" })
    }
}

impl Codec for Decimal {
    fn put(&self, out: &mut Vec<u8>) {
        self.to_string().put(out);
    }

    fn take(input: &mut Reader) -> Result<Decimal, DecodeError> {
        let text = String::take(input)?;
        // A sum may have the whole part of one term, the fraction of another, and carries.
        let number = Decimal::parse_within(&text, 3 * TEXT_BYTES_MAX);
        number.filter(|number| number.to_string() == text).ok_or(DecodeError::new("a canonical decimal"))
    }

    fn encoded_len(&self) -> usize {
        self.to_string().encoded_len()
    }
}
