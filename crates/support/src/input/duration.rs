//! Durations, such as `90s`, `7 days`, `1h30m`, `01:30:00` and `PT10M`.

use core::ops::RangeInclusive;
use core::time::Duration;

use super::number::Decimal;
use super::unwrapped;

/// One millisecond.
pub const MILLISECOND: Duration = Duration::from_millis(1);
/// One second.
pub const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
/// A day always has 24 hours.
pub const DAY: Duration = Duration::from_secs(86_400);
/// Its milliseconds can be added to a Unix time without overflow.
const LONGEST: Duration = Duration::from_millis(i64::MAX as u64);

/// Each unit's names, the symbol first.
const UNITS: [(Duration, &[&str]); 7] = [
    (Duration::from_micros(1), &["us", "\u{b5}s", "usec", "microsecond", "microseconds"]),
    (MILLISECOND, &["ms", "msec", "msecs", "millis", "millisecond", "milliseconds"]),
    (SECOND, &["s", "sec", "secs", "second", "seconds"]),
    (MINUTE, &["m", "min", "mins", "minute", "minutes"]),
    (HOUR, &["h", "hr", "hrs", "hour", "hours"]),
    (DAY, &["d", "day", "days"]),
    (Duration::from_secs(7 * 86_400), &["w", "wk", "wks", "week", "weeks"]),
];
const CALENDAR_UNITS: [&str; 9] = ["mo", "mon", "month", "months", "y", "yr", "yrs", "year", "years"];

const EXPECTED: &str = "expected a number with ms, s, m, h, d or w, such as 90s, 1h30m or 7d";
const NOT_FIXED: &str = "months and years vary in length; write days, such as 30d";
const TOO_LONG: &str = "the duration is too long";

/// For a flag without a unit of its own, where only 0 needs none.
pub fn parse(text: &str) -> Result<Duration, String> {
    read(text, None).and_then(|duration| if duration > LONGEST { Err(TOO_LONG.into()) } else { Ok(duration) })
}

/// A number without a unit counts `unit`.
pub fn parse_in(text: &str, unit: Duration) -> Result<Duration, String> {
    read(text, Some(unit))
}

/// The duration as a number of `unit`. It is rounded up, so that nothing but zero gives zero, which often means "do not wait".
pub fn count(text: &str, unit: Duration) -> Result<u64, String> {
    parse_in(text, unit)?.as_nanos().div_ceil(unit.as_nanos()).try_into().map_err(|_| TOO_LONG.into())
}

/// The duration in whole seconds, which a number without a unit counts too.
pub fn seconds(text: &str) -> Result<u64, String> {
    count(text, SECOND)
}

/// The duration in milliseconds, with their fraction. The caller checks the range.
pub fn fractional_milliseconds(text: &str) -> Result<f64, String> {
    text.trim().parse().or_else(|_| Ok(parse_in(text, MILLISECOND)?.as_nanos() as f64 / 1e6))
}

/// A flag's parser that applies [`count`], and checks the result.
pub fn within<T: TryFrom<u64>>(
    unit: Duration,
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        let count = Some(count(text, unit)?).filter(|count| range.contains(count));
        count.and_then(|count| count.try_into().ok()).ok_or_else(|| {
            let symbol = UNITS.iter().find(|(each, _)| *each == unit).map_or("", |(_, names)| names[0]);
            format!("expected {}{symbol} to {}{symbol}", range.start(), range.end())
        })
    }
}

fn read(text: &str, default_unit: Option<Duration>) -> Result<Duration, String> {
    let text = unwrapped(text);
    let parts = match text.strip_prefix(['P', 'p']) {
        Some(rest) => iso_8601_parts(rest)?,
        None if text.contains(':') => clock_parts(text)?,
        None => parts(text)?,
    };
    let mut total_ns: u128 = 0;
    for &(number, name) in &parts {
        let unit = match (name, parts.len()) {
            ("", 1) if number.times(1) == 0 => SECOND,
            ("", 1) => {
                default_unit.ok_or_else(|| format!("the unit is missing, as in {text}h or {text}d"))?
            }
            ("", _) => return Err(String::from("each number needs a unit, as in 1h30m")),
            // After hours or before seconds, it can only be minutes.
            ("M", _) if !parts.iter().any(|(_, other)| matches!(unit_of(other), Ok(HOUR | SECOND))) => {
                return Err(String::from("M could be minutes or months; write m for minutes, or days"));
            }
            _ => unit_of(name)?,
        };
        total_ns = total_ns.saturating_add(number.times(unit.as_nanos() as u64));
    }
    let seconds = u64::try_from(total_ns / SECOND.as_nanos()).map_err(|_| TOO_LONG)?;
    Ok(Duration::new(seconds, (total_ns % SECOND.as_nanos()) as u32))
}

fn unit_of(name: &str) -> Result<Duration, &'static str> {
    let name = name.to_ascii_lowercase();
    let unit = UNITS.iter().find(|(_, names)| names.contains(&name.as_str())).map(|(unit, _)| *unit);
    unit.ok_or(if CALENDAR_UNITS.contains(&name.as_str()) { NOT_FIXED } else { EXPECTED })
}

/// Each number with the name of its unit, which may be empty. There is at least one.
fn parts(mut text: &str) -> Result<Vec<(Decimal, &str)>, String> {
    let mut parts = Vec::new();
    while parts.is_empty() || !text.is_empty() {
        let (number, rest) = Decimal::split(text)?.ok_or(EXPECTED)?;
        let rest = rest.trim_start();
        let (name, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
        parts.push((number, name));
        let rest = rest.trim_start_matches(',').trim_start();
        text = rest.strip_prefix("and ").unwrap_or(rest);
    }
    Ok(parts)
}

/// Reads `hours:minutes:seconds`.
fn clock_parts(text: &str) -> Result<Vec<(Decimal, &str)>, String> {
    let number = |field| Decimal::split(field).ok()?.filter(|(_, rest)| rest.is_empty());
    match text.split(':').map(number).collect::<Option<Vec<_>>>().as_deref() {
        Some([hours, minutes, seconds]) => Ok(vec![(hours.0, "h"), (minutes.0, "m"), (seconds.0, "s")]),
        Some([_, _]) => {
            Err("this could be hours and minutes, or minutes and seconds; write 1h30m or 1m30s".into())
        }
        _ => Err(EXPECTED.into()),
    }
}

/// Reads what follows the P of `P1DT2H30M`. M stands for months before the T, and for minutes after it.
fn iso_8601_parts(text: &str) -> Result<Vec<(Decimal, &str)>, String> {
    let (date, time) = text.split_once(['T', 't']).map_or((text, None), |(date, time)| (date, Some(time)));
    let date = Some(date).filter(|date| !date.is_empty() || time.is_none());
    let mut all = Vec::new();
    for (text, symbols) in [(date, &["w", "d"][..]), (time, &["h", "m", "s"][..])] {
        for (number, name) in text.map(parts).transpose()?.unwrap_or_default() {
            let symbol = symbols.iter().find(|symbol| symbol.eq_ignore_ascii_case(name));
            let is_calendar = ["y", "m"].iter().any(|symbol| symbol.eq_ignore_ascii_case(name));
            all.push((number, *symbol.ok_or(if is_calendar { NOT_FIXED } else { EXPECTED })?));
        }
    }
    Ok(all)
}
