//! The present, and moments in messages.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::tz::TimeZone;

pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// RFC 3339 in the local time zone, which `--at` reads.
pub(super) fn show(unix_ms: u64) -> String {
    let Some(time) = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()) else {
        return unix_ms.to_string();
    };
    match TimeZone::system().to_offset(time) {
        offset if offset.is_zero() => format!("{time:.3}"),
        offset => format!("{:.3}", time.display_with_offset(offset)),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_shown_moment_is_read_back() {
        assert_eq!(crate::input::moment::parse(&super::show(1_905_256_979_120)), Ok(1_905_256_979_120));
    }
}
