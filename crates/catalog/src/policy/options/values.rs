//! Parses the values of keyspace options. Each error names the option and quotes the value, as in
//! `PARTITIONS must be an integer between 1 and 1024, not 'many'`.

use keypact_data::acl::{RATE_MAX, parse_rate};
use keypact_support::input;

use crate::policy::{PolicyError, ReadPolicy, Replication};

/// Below this, a partition's fixed overhead exceeds its data.
const SPLIT_BYTES_MIN: u64 = 16 << 10;
/// A smaller feed would lose a reader between two calls, so its size probably lacks a unit.
const FEED_BYTES_MIN: u64 = 4 << 10;

/// A client's word as it may appear in an error message: escaped and shortened.
pub fn quoted(word: &[u8]) -> String {
    let shown = &word[..word.len().min(80)];
    format!("'{}{}'", shown.escape_ascii(), if shown.len() < word.len() { "..." } else { "" })
}

/// Parses `READS`. Its aliases, and the names that an error lists, depend on the replication.
pub(super) fn reads(replication: Replication, value: &[u8]) -> Result<ReadPolicy, PolicyError> {
    let supported = replication.read_policies();
    if value.eq_ignore_ascii_case(b"linearizable") && !replication.is_tunable() {
        return Ok(supported[0]);
    }
    if value.eq_ignore_ascii_case(b"any") && replication == Replication::LeaderFollower {
        return Ok(ReadPolicy::Stale);
    }
    let names: Vec<&str> = supported.iter().map(|reads| reads.name()).collect();
    named("READS", value, ReadPolicy::from_name, &names)
}

/// Parses one of the `names` of an enum.
pub(crate) fn named<T>(
    option: &str,
    value: &[u8],
    parse: fn(&str) -> Option<T>,
    names: &[&str],
) -> Result<T, PolicyError> {
    let parsed = str::from_utf8(value).ok().and_then(parse);
    parsed.ok_or_else(|| {
        PolicyError(format!("{option} must be one of {}, not {}", names.join(", "), quoted(value)))
    })
}

/// Parses the decimal value of an option.
pub fn number(option: &str, value: &[u8], min: u64, max: u64) -> Result<u64, PolicyError> {
    let parsed = str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    parsed.filter(|number| (min..=max).contains(number)).ok_or_else(|| {
        PolicyError(format!("{option} must be an integer between {min} and {max}, not {}", quoted(value)))
    })
}

/// Parses a number of bytes that a reply can hold.
pub(super) fn size(option: &str, value: &[u8]) -> Result<u64, PolicyError> {
    let bytes = input::size::parse(&String::from_utf8_lossy(value));
    let fitting = bytes.and_then(|bytes| i64::try_from(bytes).or(Err(String::from("the size is too large"))));
    fitting
        .map(i64::unsigned_abs)
        .map_err(|cause| PolicyError(format!("{option} must be a size, not {}: {cause}", quoted(value))))
}

/// Parses `SPLITSIZE`.
pub(super) fn split_size(option: &str, value: &[u8]) -> Result<u64, PolicyError> {
    let bytes = size(option, value)?;
    if (1..SPLIT_BYTES_MIN).contains(&bytes) {
        return Err(PolicyError(format!("SPLITSIZE must be 0 (off) or at least {SPLIT_BYTES_MIN} bytes")));
    }
    Ok(bytes)
}

/// Parses `RATE`, for which `off` means 0.
pub(super) fn rate(option: &str, value: &[u8]) -> Result<u32, PolicyError> {
    parse_rate(value).ok_or_else(|| {
        PolicyError(format!(
            "{option} must be off, or at most {RATE_MAX} commands a second, not {}",
            quoted(value)
        ))
    })
}

/// Parses `FEED`, for which `off` means 0.
pub(super) fn feed_size(option: &str, value: &[u8]) -> Result<u64, PolicyError> {
    if value.eq_ignore_ascii_case(b"off") {
        return Ok(0);
    }
    let bytes = Some(size(option, value)?).filter(|bytes| !(1..FEED_BYTES_MIN).contains(bytes));
    bytes.ok_or_else(|| {
        PolicyError(format!(
            "FEED must be off, or a size of at least 4kb such as 64mb, not {}",
            quoted(value)
        ))
    })
}
