//! Moments and durations on the command line.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Local, NaiveDateTime, SecondsFormat};

/// Smaller numbers are seconds. As milliseconds they would be before 1974.
const SECONDS_BELOW: u64 = 100_000_000_000;

pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// RFC 3339 in the local time zone, which [`parse_moment`] reads.
pub(super) fn show(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.map_or(unix_ms.to_string(), |time| {
        time.with_timezone(&Local).to_rfc3339_opts(SecondsFormat::Millis, true)
    })
}

fn parse_unix(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let number: u64 = whole.parse().ok().filter(|_| fraction.bytes().all(|digit| digit.is_ascii_digit()))?;
    if number >= SECONDS_BELOW {
        return Some(number);
    }
    Some(number * 1_000 + format!("{fraction:0<3.3}").parse::<u64>().ok()?)
}

/// Returns Unix milliseconds.
pub(super) fn parse_moment(text: &str) -> Result<u64, &'static str> {
    const EXPECTED: &str = "expected a time such as 2030-05-17T14:02:59Z, '2030-05-17 14:02:59' in local time, or Unix seconds or milliseconds";
    if let Some(unix_ms) = parse_unix(text) {
        return Ok(unix_ms);
    }
    let unix_ms = match DateTime::parse_from_rfc3339(text) {
        Ok(time) => time.timestamp_millis(),
        Err(_) => {
            let text = text.replacen(' ', "T", 1);
            let parse = |format| NaiveDateTime::parse_from_str(&text, format);
            let time =
                parse("%Y-%m-%dT%H:%M:%S%.f").or_else(|_| parse("%Y-%m-%dT%H:%M")).map_err(|_| EXPECTED)?;
            let local = time.and_local_timezone(Local).single();
            local
                .ok_or("the clocks were changed at this local time; add an offset such as +02:00")?
                .timestamp_millis()
        }
    };
    u64::try_from(unix_ms).map_err(|_| EXPECTED)
}

/// `0` gives a duration of zero.
pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let units = [("s", 1), ("m", 60), ("h", 3_600), ("d", 86_400)];
    let seconds = units
        .iter()
        .find_map(|(unit, each)| Some(u64::from(text.strip_suffix(unit)?.parse::<u32>().ok()?) * each));
    let seconds = seconds.or((text == "0").then_some(0));
    seconds.map(Duration::from_secs).ok_or("expected a number with s, m, h or d, such as 12h")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_parsed() {
        let rows = [
            ("1905256979", Some(1_905_256_979_000)),
            ("1905256979.5", Some(1_905_256_979_500)),
            ("1905256979.123456", Some(1_905_256_979_123)),
            ("1905256979123", Some(1_905_256_979_123)),
            ("2030-05-17T14:02:59.123Z", Some(1_905_256_979_123)),
            ("2030-05-17 16:02:59+02:00", Some(1_905_256_979_000)),
            ("1905256979.-5", None),
            ("2030-05-17", None),
            ("1960-05-17T14:02:59Z", None),
            ("", None),
        ];
        for (text, unix_ms) in rows {
            assert_eq!(parse_moment(text).ok(), unix_ms, "{text}");
        }
        assert_eq!(parse_moment(&show(1_905_256_979_123)), Ok(1_905_256_979_123));
    }
}
