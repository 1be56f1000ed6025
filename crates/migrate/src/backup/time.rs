//! Moments in messages.

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// RFC 3339 in the local time zone, which `--at` reads.
pub fn show(unix_ms: u64) -> String {
    let Some(time) = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()) else {
        return unix_ms.to_string();
    };
    match TimeZone::system().to_offset(time) {
        offset if offset.is_zero() => format!("{time:.3}"),
        offset => format!("{:.3}", time.display_with_offset(offset)),
    }
}
