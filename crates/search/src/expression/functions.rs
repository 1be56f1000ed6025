//! The table of functions, and those for strings and places. As in Redis, a string is bytes, and only ASCII letters have a case.

use core::ops::RangeInclusive;

use bytes::Bytes;
use keypact_data::internal::handlers::*;
use keypact_data::internal::values::Point;

use super::dates::{self, Moment};
use super::{Meter, truth};
use crate::rows::{self, NULL, as_number};
use crate::words::Fallible;

/// The evaluator adds the function's name.
pub(super) const WRONG_TYPE: ErrorReply = error("an argument has the wrong type");
const PARTS_MAX: usize = 1_024;
const TERMS_MAX: f64 = 100.0;

pub(super) struct Function {
    pub(super) name: &'static str,
    arity: RangeInclusive<usize>,
    pub(super) body: Body,
}

#[derive(Clone, Copy)]
pub(super) enum Body {
    Exists,
    /// Only the chosen branch is evaluated.
    Case,
    Number(fn(f64) -> f64),
    Date(fn(Moment) -> f64),
    /// It measures strings. Unlike in Redis, a query may also pass it numbers or null.
    Measure(fn(&[Value], Meter<'_>) -> Reply),
    General(fn(&[Value], Meter<'_>) -> Reply),
}

const fn function(name: &'static str, arity: RangeInclusive<usize>, body: Body) -> Function {
    Function { name, arity, body }
}

pub(super) static FUNCTIONS: &[Function] = &[
    function("exists", 1..=1, Body::Exists),
    function("case", 3..=3, Body::Case),
    function("abs", 1..=1, Body::Number(f64::abs)),
    function("ceil", 1..=1, Body::Number(f64::ceil)),
    function("floor", 1..=1, Body::Number(f64::floor)),
    function("sqrt", 1..=1, Body::Number(f64::sqrt)),
    function("log", 1..=1, Body::Number(libm::log)),
    function("log2", 1..=1, Body::Number(libm::log2)),
    function("exp", 1..=1, Body::Number(libm::exp)),
    function("minute", 1..=1, Body::Date(|at| at.rounded_down(60))),
    function("hour", 1..=1, Body::Date(|at| at.rounded_down(3_600))),
    function("day", 1..=1, Body::Date(|at| at.rounded_down(dates::DAY_SECONDS))),
    function("month", 1..=1, Body::Date(Moment::start_of_month)),
    function("year", 1..=1, Body::Date(Moment::year)),
    function("monthofyear", 1..=1, Body::Date(|at| (at.date().month() - 1).into())),
    function("dayofyear", 1..=1, Body::Date(|at| (at.date().day_of_year() - 1).into())),
    function("dayofmonth", 1..=1, Body::Date(|at| at.date().day().into())),
    function("dayofweek", 1..=1, Body::Date(|at| at.date().weekday().to_sunday_zero_offset().into())),
    function("timefmt", 1..=2, Body::General(dates::format)),
    function("parsetime", 2..=2, Body::General(dates::parse)),
    function("strlen", 1..=1, Body::Measure(|values, _| Ok(Value::Double(text(&values[0])?.len() as f64)))),
    function("startswith", 2..=2, Body::Measure(starts_with)),
    function("contains", 2..=2, Body::Measure(contains)),
    function("lower", 1..=1, Body::General(|values, _| Ok(mapped(&values[0], <[u8]>::to_ascii_lowercase)))),
    function("upper", 1..=1, Body::General(|values, _| Ok(mapped(&values[0], <[u8]>::to_ascii_uppercase)))),
    function("to_str", 1..=1, Body::General(|values, _| Ok(Value::Bulk(printed(&values[0]))))),
    function("to_number", 1..=1, Body::General(to_number)),
    function("substr", 3..=3, Body::General(substring)),
    function("format", 1..=65_535, Body::General(format)),
    function("split", 1..=3, Body::General(split)),
    function("matched_terms", 0..=1, Body::General(matched_terms)),
    function("geodistance", 2..=4, Body::General(distance)),
];

impl Function {
    pub(super) fn check_arity(&self, count: usize) -> Fallible<()> {
        let expected = match (self.arity.start(), self.arity.end()) {
            _ if self.arity.contains(&count) => return Ok(()),
            (least, most) if least == most => least.to_string(),
            (least, most) => format!("between {least} and {most}"),
        };
        Err(ErrorReply::err(format!(
            "Function '{}' expects {expected} arguments, but got {count}",
            self.name
        )))
    }
}

pub(super) fn text(value: &Value) -> Fallible<&[u8]> {
    value.as_bytes().ok_or(WRONG_TYPE)
}

/// It is empty for null and for a list.
fn printed(value: &Value) -> Bytes {
    if let Value::Bulk(text) = rows::show(value.clone(), true) { text } else { Bytes::new() }
}

fn mapped(value: &Value, map: fn(&[u8]) -> Vec<u8>) -> Value {
    value.as_bytes().map_or(NULL, |text| Value::bulk(map(text)))
}

fn to_number(values: &[Value], _: Meter<'_>) -> Reply {
    as_number(&values[0]).map(Value::Double).ok_or_else(|| {
        ErrorReply::err(format!("to_number: cannot convert string '{}'", quoted(&printed(&values[0]))))
    })
}

fn starts_with(values: &[Value], _: Meter<'_>) -> Reply {
    Ok(truth(text(&values[0])?.starts_with(text(&values[1])?)))
}

/// Occurrences may overlap.
fn contains(values: &[Value], meter: Meter<'_>) -> Reply {
    let whole = text(&values[0])?;
    let part = text(&values[1])?;
    let Some(first) = part.first() else { return Ok(Value::Double((whole.len() + 1) as f64)) };
    let mut count = 0.0;
    for window in whole.windows(part.len()).filter(|window| window[0] == *first) {
        (meter.spend)(4 + part.len() / 16)?;
        meter.account.check()?;
        count += f64::from(window == part);
    }
    Ok(Value::Double(count))
}

/// A negative offset counts from the end, and a negative length leaves so many bytes out there.
fn substring(values: &[Value], _: Meter<'_>) -> Reply {
    let [Value::Bulk(whole), Value::Double(offset), Value::Double(length)] = values else {
        return Err(WRONG_TYPE);
    };
    let position = |number: f64, size: usize| match number as isize {
        negative @ ..0 => size.checked_add_signed(negative),
        positive => Some(size.min(positive as usize)),
    };
    let rest = &whole[position(*offset, whole.len()).unwrap_or(whole.len())..];
    Ok(copied(&rest[..position(*length, rest.len()).unwrap_or(0)]))
}

fn format(values: &[Value], meter: Meter<'_>) -> Reply {
    meter.account.add(rows::memory_bytes(values))?;
    let mut pattern = text(&values[0])?.iter();
    let mut arguments = values[1..].iter();
    let mut out = Vec::new();
    while let Some(&byte) = pattern.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        match pattern.next().ok_or(error("Bad format string!"))? {
            b'%' => out.push(b'%'),
            b's' => match arguments.next().ok_or(error("Not enough arguments for format"))? {
                value if value.is_null() => out.extend_from_slice(b"(null)"),
                value => out.extend_from_slice(&printed(value)),
            },
            _ => return Err(error("Unknown format specifier passed")),
        }
    }
    out.shrink_to_fit();
    Ok(Value::bulk(out))
}

fn split(values: &[Value], _: Meter<'_>) -> Reply {
    let set = |at: usize, default: &'static [u8]| {
        let mut members = [false; 256];
        for byte in values.get(at).map_or(Ok(default), text)? {
            members[usize::from(*byte)] = true;
        }
        Fallible::Ok(move |byte: &u8| members[usize::from(*byte)])
    };
    let is_stripped = set(2, b" ")?;
    let parts = text(&values[0])?.split(set(1, b",")?).filter_map(|part| {
        let start = part.iter().position(|byte| !is_stripped(byte))?;
        let last = part.iter().rposition(|byte| !is_stripped(byte))?;
        Some(copied(&part[start..=last]))
    });
    Ok(array(parts.take(PARTS_MAX)))
}

/// The parser has put the row's terms before the arguments.
fn matched_terms(values: &[Value], _: Meter<'_>) -> Reply {
    let most = values.get(1).and_then(as_number).filter(|most| (1.0..=TERMS_MAX).contains(most));
    Ok(match &values[0] {
        Value::Array(terms) if !terms.is_empty() => {
            array(terms.iter().take(most.unwrap_or(TERMS_MAX) as usize).cloned())
        }
        _ => NULL,
    })
}

/// In meters. Each of the two places is one text or two numbers.
fn distance(values: &[Value], _: Meter<'_>) -> Reply {
    let begins_with_pair = values.len() == 4 || (values.len() == 3 && as_number(&values[0]).is_some());
    let (from, to) = values.split_at(if begins_with_pair { 2 } else { 1 });
    let meters = place(from)?.zip(place(to)?).map_or(f64::NAN, |(from, to)| from.meters_to(to));
    Ok(Value::Double((meters * 100.0).round() / 100.0))
}

fn place(values: &[Value]) -> Fallible<Option<Point>> {
    let coordinates = match values {
        [longitude, latitude] => as_number(longitude).zip(as_number(latitude)),
        [Value::Bulk(text)] => {
            let parts = str::from_utf8(text).ok().and_then(|text| text.split_once([',', ' ']));
            let numbers = parts.and_then(|(a, b)| a.parse().ok().zip(b.trim_start().parse().ok()));
            Some(numbers.ok_or(error("Invalid geo string: a place must be a longitude and a latitude"))?)
        }
        [Value::Double(_)] => return Err(WRONG_TYPE),
        _ => None,
    };
    let finite = coordinates.filter(|(longitude, latitude)| (longitude + latitude).is_finite());
    Ok(finite.map(|(longitude, latitude)| Point { longitude, latitude }))
}
