//! Moments, as `date`, logs and databases print them.
//!
//! The time of day is found first, by its colons. The words after it may name a zone, and all other words are the date.

mod date;
mod zone;

use jiff::Timestamp;
use jiff::civil::Time;
use jiff::tz::TimeZone;

use self::zone::Zone;
use super::{duration, unwrapped};

/// Smaller numbers are seconds. As milliseconds they would be before 1974.
const SECONDS_BELOW: u64 = 100_000_000_000;

const EXPECTED: &str = "expected a date and time such as '2030-05-17 14:02:59' or 2030-05-17T14:02:59Z, \
                        Unix seconds or milliseconds, or '10m ago'";

/// What a text is relative to.
pub(super) struct Context {
    pub(super) now: Timestamp,
    /// The local time zone, or why it is unknown.
    pub(super) local: Result<TimeZone, String>,
}

/// A valid text, whose meaning may depend on a cluster's time.
#[derive(Clone)]
pub(crate) struct Moment(String);

impl Moment {
    pub(crate) fn new(text: &str) -> Result<Moment, String> {
        parse(text).map(|_| Moment(text.to_owned()))
    }

    /// Its Unix milliseconds, unless it is relative, as `10m ago` is.
    pub(crate) fn absolute_ms(&self) -> Option<u64> {
        parse(&self.0).ok().filter(|unix_ms| self.seen_from(0) == Ok(*unix_ms))
    }

    pub(crate) fn seen_from(&self, now_ms: u64) -> Result<u64, String> {
        parse_at(
            &self.0,
            Timestamp::from_millisecond(now_ms.cast_signed()).map_err(|error| error.to_string())?,
        )
    }
}

/// Returns Unix milliseconds.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    parse_at(text, Timestamp::now())
}

fn parse_at(text: &str, now: Timestamp) -> Result<u64, String> {
    let local =
        TimeZone::try_system().or_else(|_| match std::env::var_os("TZ").filter(|name| !name.is_empty()) {
            Some(name) => Err(format!(
                "this host does not know the time zone {name:?} in TZ; add an offset such as +02:00"
            )),
            None => Ok(TimeZone::UTC),
        });
    Context { now, local }.parse(text)
}

impl Context {
    pub(super) fn parse(&self, text: &str) -> Result<u64, String> {
        let text = unwrapped(text).replace('\u{2212}', "-");
        let text = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(&text);
        let unix_ms = if let Some(unix_ms) = unix_ms(text) {
            check_unix(text, unix_ms)?
        } else if text.eq_ignore_ascii_case("now") {
            self.now.as_millisecond()
        } else if let Some(age) = text.to_ascii_lowercase().strip_suffix("ago").map(str::len) {
            self.now.as_millisecond() - duration::parse(&text[..age])?.as_millis() as i64
        } else {
            self.calendar_ms(&with_separators(text))?
        };
        unix_ms.try_into().map_err(|_| String::from("the time is before 1970"))
    }

    fn calendar_ms(&self, text: &str) -> Result<i64, String> {
        let Some((before, clock, after)) = split_at_clock(text) else {
            let lacks_time = |date| format!("the time of day is missing, as in '{date} 14:02:59'");
            return Err(date::parse(text, None).map_or_else(|_| EXPECTED.into(), lacks_time));
        };
        let (mut zone, mut is_afternoon, mut date) = (Zone::default(), None, before.to_owned());
        // A remark in parentheses spells out the offset in front of it, or else is the zone's only name.
        let (after, remark) = after.split_once('(').unwrap_or((after, ""));
        let words = |text| str::split(text, |c: char| c.is_whitespace() || ",[])".contains(c));
        for word in words(after).filter(|word| !word.is_empty()) {
            match word.to_ascii_lowercase().replace('.', "").as_str() {
                half @ ("am" | "pm") => is_afternoon = Some(half == "pm"),
                _ if !date::is_word(word) && zone.take(word)? => {}
                _ => date.extend([" ", word]),
            }
        }
        for word in words(remark).filter(|word| !word.is_empty()) {
            if !zone.has_offset() && !zone.take(word)? {
                return Err(EXPECTED.into());
            }
        }
        let (time, leap_ms) = time_of_day(clock, is_afternoon)?;
        let today = zone.date_at(self.now, &self.local);
        let time = date::parse(&date, today)?.to_datetime(time);
        Ok(zone.resolve(time, &self.local)?.as_millisecond() + leap_ms)
    }
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn unix_ms(text: &str) -> Option<u64> {
    let text = text.strip_prefix('@').unwrap_or(text);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let number: u64 = whole.parse().ok().filter(|_| is_digits(fraction))?;
    if number >= SECONDS_BELOW {
        return Some(number);
    }
    Some(number * 1_000 + format!("{fraction:0<3.3}").parse::<u64>().ok()?)
}

/// Refuses the numbers that were meant otherwise. As Unix times they are before 1977 or after 2600.
fn check_unix(text: &str, unix_ms: u64) -> Result<i64, String> {
    let digits = text.split('.').next().unwrap_or_default();
    if [8, 12, 14].contains(&digits.len())
        && digits.starts_with("20")
        && let Ok(date) = date::parse(&format!("{}-{}-{}", &digits[..4], &digits[4..6], &digits[6..8]), None)
    {
        return Err(format!("this could be a Unix time or a date; write the date as in '{date} 14:02:59'"));
    }
    let unix_ms = i64::try_from(unix_ms).ok().filter(|unix_ms| Timestamp::from_millisecond(*unix_ms).is_ok());
    unix_ms.ok_or_else(|| String::from("the number is too large for Unix seconds or milliseconds"))
}

/// Rewrites ISO 8601's basic format, `20300517T140259Z`, in the extended one.
fn with_separators(text: &str) -> String {
    let basic =
        text.split_once(['T', 't', ' ', '_', '-']).filter(|(date, _)| date.len() == 8 && is_digits(date));
    let Some((date, rest)) = basic else { return text.to_owned() };
    let time = match rest.bytes().take_while(u8::is_ascii_digit).count() {
        4 => format!("{}:{}", &rest[..2], &rest[2..]),
        6 => format!("{}:{}:{}", &rest[..2], &rest[2..4], &rest[4..]),
        _ => rest.to_owned(),
    };
    format!("{}-{}-{} {time}", &date[..4], &date[4..6], &date[6..])
}

/// The text before the time of day, that time with its fraction, and the text after it.
fn split_at_clock(text: &str) -> Option<(&str, &str, &str)> {
    // A web server's log also has a colon after the year.
    let start = text.match_indices(':').find_map(|(colon, _)| {
        let digits = text[..colon].bytes().rev().take_while(u8::is_ascii_digit).count();
        (1..=2).contains(&digits).then_some(colon - digits)
    })?;
    let (before, rest) = text.split_at(start);
    let clock = &rest[..rest.find(|c: char| !c.is_ascii_digit() && !":.,".contains(c)).unwrap_or(rest.len())];
    let (clock, after) = rest.split_at(clock.trim_end_matches([',', '.']).len());
    // After a sign, it is the offset of a date without a time.
    (!before.ends_with(['+', '-'])).then_some((before, clock, after))
}

/// Also returns the milliseconds to add for a leap second.
fn time_of_day(clock: &str, is_afternoon: Option<bool>) -> Result<(Time, i64), String> {
    let invalid = || format!("{clock} is not a time of day");
    let (fields, fraction) = clock.split_once(['.', ',']).unwrap_or((clock, ""));
    let fields: Option<Vec<i8>> = fields.split(':').map(|field| field.parse().ok()).collect();
    let (hour, minute, second) = match fields.as_deref() {
        Some(&[hour, minute]) if fraction.is_empty() => (hour, minute, 0),
        Some(&[hour, minute, second]) if second <= 60 && is_digits(fraction) => (hour, minute, second),
        _ => return Err(invalid()),
    };
    let hour = match (is_afternoon, hour) {
        (None, _) | (Some(true), 13..) => hour,
        (Some(is_afternoon), 1..=12) => hour % 12 + 12 * i8::from(is_afternoon),
        _ => return Err(format!("{clock} does not go with AM or PM")),
    };
    let ms: i32 = format!("{fraction:0<3.3}").parse().map_err(|_| invalid())?;
    let time = Time::new(hour, minute, second.min(59), ms * 1_000_000).map_err(|_| invalid())?;
    Ok((time, if second == 60 { 1_000 } else { 0 }))
}
