//! The functions for Unix times, all in UTC.
//!
//! Redis passes patterns to the C library, whose directives differ a little from `jiff`'s. So `jiff` gets one directive at a time.

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::fmt::strtime::{self, BrokenDownTime, Meridiem};
use jiff::tz::Offset;
use keypact_data::internal::handlers::*;

use super::Meter;
use super::functions::text;
use crate::rows::{NULL, as_number};
use crate::words::{Fallible, unsupported};

pub(super) const DAY_SECONDS: i64 = 86_400;
/// The calendar repeats after 400 years, with its weekdays.
const CYCLE_SECONDS: i64 = 146_097 * DAY_SECONDS;
/// From about here on, the year does not fit in C's `int`.
const SECONDS_MAX: f64 = 6.7e16;
const TEXT_BYTES_MAX: usize = 1_023;
const PATTERN_BYTE_NS: usize = 200;

/// A time from 1970 on.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    seconds: i64,
}

impl Moment {
    pub(super) fn of(value: &Value) -> Option<Moment> {
        let seconds = as_number(value).filter(|seconds| (0.0..SECONDS_MAX).contains(seconds))?;
        Some(Moment { seconds: seconds as i64 })
    }

    pub(super) fn rounded_down(self, unit_seconds: i64) -> f64 {
        (self.seconds - self.seconds % unit_seconds) as f64
    }

    /// Its date, apart from whole cycles of the calendar.
    pub(super) fn date(self) -> Date {
        let time = Timestamp::from_second(self.seconds % CYCLE_SECONDS).expect("it is before the year 2370");
        Offset::UTC.to_datetime(time).date()
    }

    pub(super) fn year(self) -> f64 {
        (i64::from(self.date().year()) + self.seconds / CYCLE_SECONDS * 400) as f64
    }

    pub(super) fn start_of_month(self) -> f64 {
        self.rounded_down(DAY_SECONDS) - (i64::from(self.date().day() - 1) * DAY_SECONDS) as f64
    }
}

enum Piece<'a> {
    Literal(u8),
    /// Its flags and width, and its letter.
    Directive(&'a [u8], u8),
}

/// Takes a pattern apart, and spells out its abbreviations as in the C locale.
fn pieces(pattern: &[u8]) -> Vec<Piece<'_>> {
    let mut input = Scanner::new(pattern);
    let mut found = Vec::new();
    while let Some(&byte) = input.rest.split_off_first() {
        if byte != b'%' {
            found.push(Piece::Literal(byte));
            continue;
        }
        let flags = input.take_while(|byte| byte.is_ascii_digit() || b"_-^#".contains(&byte));
        input.take_while(|byte| b"EO".contains(&byte));
        match input.rest.split_off_first().unwrap_or(&b'%') {
            letter if !flags.is_empty() => found.push(Piece::Directive(flags, *letter)),
            b'c' => found.extend(pieces(b"%a %b %e %H:%M:%S %Y")),
            b'D' | b'x' => found.extend(pieces(b"%m/%d/%y")),
            b'F' => found.extend(pieces(b"%Y-%m-%d")),
            b'R' => found.extend(pieces(b"%H:%M")),
            b'r' => found.extend(pieces(b"%I:%M:%S %p")),
            b'T' | b'X' => found.extend(pieces(b"%H:%M:%S")),
            b'n' => found.push(Piece::Literal(b'\n')),
            b't' => found.push(Piece::Literal(b'\t')),
            b'%' => found.push(Piece::Literal(b'%')),
            letter => found.push(Piece::Directive(flags, *letter)),
        }
    }
    found
}

fn charged_pieces<'a>(pattern: &'a [u8], meter: Meter<'_>) -> Fallible<Vec<Piece<'a>>> {
    (meter.spend)(PATTERN_BYTE_NS * pattern.len())?;
    meter.account.add(16 * size_of::<Piece<'_>>() * pattern.len()).map(|()| pieces(pattern))
}

/// `timefmt`
pub(super) fn format(values: &[Value], meter: Meter<'_>) -> Reply {
    let pattern = values.get(1).map_or(Ok(&b"%FT%TZ"[..]), text)?;
    let Some(seconds) = as_number(&values[0]).filter(|seconds| seconds.abs() < SECONDS_MAX) else {
        return Ok(NULL);
    };
    let time = Timestamp::from_second(seconds as i64)
        .map_err(|_| error("timefmt takes seconds, up to the year 9999"))?;
    let date = Offset::UTC.to_datetime(time).date();
    let two_digits = |year: i16| format!("{:02}", year.rem_euclid(100)).into_bytes();
    let mut out = Vec::new();
    for piece in charged_pieces(pattern, meter)? {
        match piece {
            Piece::Literal(byte) => out.push(byte),
            Piece::Directive([], b'Z') => out.extend(b"GMT"),
            Piece::Directive([], b'Y') => out.extend(date.year().to_string().bytes()),
            Piece::Directive([], b'y') => out.extend(two_digits(date.year())),
            Piece::Directive([], b'g') => out.extend(two_digits(date.iso_week_date().year())),
            Piece::Directive(flags, letter) => {
                let directive = [b"%", flags, &[letter]].concat();
                if matches!(flags, [] | [b'-' | b'_' | b'0' | b'^'])
                    && b"AaBbCdeGgHhIjklMmPpSsUuVWwYyz".contains(&letter)
                {
                    let text = strtime::format(&directive, time);
                    out.extend(text.map_err(|_| unsupported("time format", &directive))?.bytes());
                } else if flags.is_empty() {
                    out.extend(directive);
                } else {
                    return Err(unsupported("time format", &directive));
                }
            }
        }
        if out.len() > TEXT_BYTES_MAX {
            return Ok(NULL);
        }
    }
    Ok(if out.is_empty() { NULL } else { Value::bulk(out) })
}

/// `parsetime`. As in Redis, it ignores a time zone, and any text after the pattern.
pub(super) fn parse(values: &[Value], meter: Meter<'_>) -> Reply {
    let mut input = Scanner::new(text(&values[0])?);
    let mut fields = Fields::default();
    for piece in charged_pieces(text(&values[1])?, meter)? {
        match piece {
            Piece::Literal(byte) if byte.is_ascii_whitespace() => _ = input.peek(),
            Piece::Literal(byte) if input.rest.split_off_first() == Some(&byte) => {}
            Piece::Directive(_, letter) if b"CGgUVW".contains(&letter) => {
                return Err(unsupported("time format", &[b'%', letter]));
            }
            Piece::Directive(_, letter) if fields.read(letter, &mut input).is_some() => {}
            _ => return Ok(NULL),
        }
    }
    Ok(fields.seconds().map_or(NULL, |seconds| Value::Double(seconds as f64)))
}

#[derive(Default)]
struct Fields {
    year: Option<i16>,
    month: Option<i8>,
    /// It counts from the start of the month, or without one from that of the year.
    day: Option<i16>,
    hour: i8,
    minute: i8,
    second: i64,
    has_twelve_hours: bool,
    is_afternoon: bool,
    timestamp: Option<Timestamp>,
}

impl Fields {
    fn read(&mut self, letter: u8, input: &mut Scanner<'_>) -> Option<()> {
        input.peek();
        let own = [b'%', letter];
        let spellings: &[&[u8]] = match letter {
            b'A' | b'a' => &[b"%A", b"%a"],
            b'B' | b'b' | b'h' => &[b"%B", b"%b"],
            b'z' => &[b"Z", b"%z", b"%:::z"],
            b'Z' => {
                input.take_while(|byte| !byte.is_ascii_whitespace());
                return Some(());
            }
            _ if b"deHIjklMmpSsuwYy".contains(&letter) => &[&own],
            _ => return None,
        };
        let (parsed, length) =
            spellings.iter().find_map(|spelling| BrokenDownTime::parse_prefix(spelling, input.rest).ok())?;
        let text = input.rest.split_off(..length)?;
        match letter {
            b'Y' | b'y' => self.year = parsed.year(),
            b'm' | b'B' | b'b' | b'h' => self.month = parsed.month(),
            b'd' | b'e' => self.day = parsed.day().map(i16::from),
            b'j' => self.day = self.day.or(parsed.day_of_year()),
            b'H' | b'k' | b'I' | b'l' => {
                self.hour = parsed.hour()?;
                self.has_twelve_hours = matches!(letter, b'I' | b'l');
            }
            b'M' => self.minute = parsed.minute()?,
            // `jiff` would make 59 of a leap second.
            b'S' => self.second = str::from_utf8(text).ok()?.parse().ok()?,
            b'p' => self.is_afternoon = parsed.meridiem() == Some(Meridiem::PM),
            b's' => self.timestamp = parsed.timestamp(),
            _ => {}
        }
        Some(())
    }

    /// As in C, what the pattern lacks is that of day 0 of January 1900, and a day may lie outside its month.
    fn seconds(&self) -> Option<i64> {
        if let Some(time) = self.timestamp {
            return Some(time.as_second());
        }
        let hour =
            if self.has_twelve_hours { self.hour % 12 + 12 * i8::from(self.is_afternoon) } else { self.hour };
        let first_day = Date::new(self.year.unwrap_or(1900), self.month.unwrap_or(1), 1).ok()?;
        let time = Offset::UTC.to_timestamp(first_day.at(hour, self.minute, 0, 0)).ok()?;
        Some(time.as_second() + self.second + i64::from(self.day.unwrap_or(0) - 1) * DAY_SECONDS)
    }
}
