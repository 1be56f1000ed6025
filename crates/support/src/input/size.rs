//! Sizes, such as `64mb` and `1.5 GiB`. As in Redis, `k`, `m` and `g` are powers of 1,000, and `kb`, `mb` and `gb` of 1,024.

use super::number::Decimal;
use super::unwrapped;

const EXPECTED: &str = "expected bytes, or a number with kb, mb, gb or tb, such as 64mb or 1.5gb";

fn factor(unit: &str) -> Option<u64> {
    if ["", "b", "byte", "bytes"].contains(&unit) {
        return Some(1);
    }
    let (prefix, rest) = unit.split_at_checked(1)?;
    let base: u64 = match rest {
        "" => 1_000,
        "b" | "i" | "ib" => 1_024,
        _ => return None,
    };
    Some(base.pow("kmgt".find(prefix)? as u32 + 1))
}

/// Returns bytes.
pub fn parse(text: &str) -> Result<u64, String> {
    let (number, unit) = Decimal::split(unwrapped(text))?.ok_or(EXPECTED)?;
    let factor = factor(&unit.trim_start().to_ascii_lowercase()).ok_or(EXPECTED)?;
    if factor == 1 && !number.is_whole() {
        return Err(String::from("a number of bytes cannot have a fraction; add a unit such as mb or gb"));
    }
    number.times(factor).try_into().map_err(|_| String::from("the size is too large"))
}

/// Returns bytes per second. The text may end in `/s`.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    let text = unwrapped(text).to_ascii_lowercase();
    parse(["/s", "/sec"].iter().find_map(|suffix| text.strip_suffix(suffix)).unwrap_or(&text))
}

/// The size as a whole number with a unit, which nodes of every release read.
pub fn for_node(bytes: u64) -> String {
    let units = [(30, "gb"), (20, "mb"), (10, "kb")];
    let unit = units.into_iter().find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    unit.map_or(bytes.to_string(), |(shift, unit)| format!("{}{unit}", bytes >> shift))
}
