//! Parses the conditions on tags, numbers and places, and the patterns that tags share with words.

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use super::{Node, Pattern};
use crate::definition::{Definition, FieldKind};
use crate::index::document::List;
use crate::query::options::Options;
use crate::text::{is_word_byte, term};
use crate::words::{Fallible, lookup, real};

fn any_field(definition: &Definition, name: &[u8]) -> Fallible<usize> {
    definition.field(name).ok_or_else(|| ErrorReply::err(format!("Unknown field `{}`", quoted(name))))
}

/// The position of an indexed field, which must have this type.
pub(super) fn field(definition: &Definition, name: &[u8], type_name: &str) -> Fallible<usize> {
    let at = any_field(definition, name)?;
    match &definition.fields[at] {
        field if field.has("NOINDEX") => {
            Err(ErrorReply::err(format!("field `{}` has NOINDEX, so it cannot be searched", quoted(name))))
        }
        field if field.kind.name() == type_name => Ok(at),
        field => Err(ErrorReply::err(format!(
            "Expected a {type_name} field, but `{}` is {}",
            quoted(name),
            field.kind.name()
        ))),
    }
}

pub(super) fn missing(definition: &Definition, name: &[u8]) -> Fallible<Node> {
    let at = any_field(definition, name)?;
    let is_indexed = definition.fields[at].has("INDEXMISSING") && !definition.fields[at].has("NOINDEX");
    require(is_indexed, "'ismissing' requires the field to be defined with 'INDEXMISSING'")?;
    Ok(Node::filter(List::missing(at), [Pattern::Exact(Bytes::new())]))
}

pub(super) fn require_empty_values(definition: &Definition, fields: &[usize]) -> Fallible<()> {
    require(
        fields.iter().any(|at| definition.fields[*at].has("INDEXEMPTY")),
        "Use `INDEXEMPTY` in field creation to search for empty strings",
    )
}

/// Takes a number or a name, or the value of a parameter.
pub(super) fn operand<'a>(input: &mut Scanner<'a>, options: &Options<'a>) -> Fallible<&'a [u8]> {
    if input.take("$") {
        return options.parameter(input.take_while(is_word_byte));
    }
    let text = input.take_escaped(|byte| is_word_byte(byte) || b"+-.".contains(&byte));
    if text.is_empty() { Err(input.fail("expected a value")) } else { Ok(text) }
}

/// Escapes the given characters for a glob pattern.
fn escaped(text: &[u8], special: &[u8]) -> Vec<u8> {
    text.iter().flat_map(|byte| special.contains(byte).then_some(b'\\').into_iter().chain([*byte])).collect()
}

/// The pattern for a term that may have had a `*` before it, after it, or both.
pub(super) fn affixed(term: Vec<u8>, is_suffix: bool, is_prefix: bool) -> Pattern {
    match (is_suffix, is_prefix) {
        (false, false) => Pattern::Exact(term.into()),
        (false, true) => Pattern::Prefix(term.into()),
        (true, _) => Pattern::Glob(
            [&b"*"[..], &escaped(&term, b"*?[\\"), if is_prefix { b"*" } else { b"" }].concat().into(),
        ),
    }
}

/// Takes a `w'pattern'`, if one is next.
pub(super) fn glob(
    input: &mut Scanner<'_>,
    options: &Options<'_>,
    keeps_case: bool,
) -> Fallible<Option<Pattern>> {
    if !(input.peek().is_some() && input.rest.starts_with(b"w'") && input.take("w")) {
        return Ok(None);
    }
    let text = input.take_quoted().ok_or_else(|| input.fail("the quote is not closed"))?;
    let (mut text, mut pattern) =
        (Scanner::new(text.strip_prefix(b"$").map_or(Ok(text), |name| options.parameter(name))?), Vec::new());
    while !text.rest.is_empty() {
        pattern.extend_from_slice(text.take_escaped(|byte| byte != b'['));
        pattern.extend(escaped(text.take_while(|byte| byte == b'['), b"["));
    }
    Ok(Some(Pattern::Glob(term(pattern, keeps_case).into())))
}

/// Takes the tags after a `{`.
pub(super) fn tags<'a>(
    input: &mut Scanner<'a>,
    definition: &Definition,
    name: &[u8],
    options: &Options<'a>,
) -> Fallible<Node> {
    let (at, mut patterns) = (field(definition, name, "TAG")?, Vec::new());
    while patterns.is_empty() || input.take("|") {
        let pattern = tag(input, options, definition.fields[at].has("CASESENSITIVE"))?;
        if matches!(&pattern, Pattern::Exact(tag) if tag.is_empty()) {
            require_empty_values(definition, &[at])?;
        }
        options.account.add(3 * size_of::<(List, Pattern)>())?;
        patterns.push(pattern);
    }
    input.require("}").map(|()| Node::filter(List::values(at), patterns))
}

fn tag<'a>(input: &mut Scanner<'a>, options: &Options<'a>, keeps_case: bool) -> Fallible<Pattern> {
    if let Some(pattern) = glob(input, options, keeps_case)? {
        return Ok(pattern);
    }
    let is_suffix = input.take("*");
    let text = match input.take_quoted() {
        Some(text) => unescape(text),
        None if input.peek() == Some(b'$') => operand(input, options)?.to_vec(),
        None => match input.take_escaped(|byte| !b"|{}*".contains(&byte)) {
            [] => return Err(input.fail("expected a tag")),
            text => unescape(text),
        },
    };
    // Stored tags have no white space at their ends.
    let is_prefix = input.take("*");
    let text = if is_prefix { &text[..] } else { text.trim_ascii_end() };
    Ok(affixed(
        term(if is_suffix { text } else { text.trim_ascii_start() }.to_vec(), keeps_case),
        is_suffix,
        is_prefix,
    ))
}

pub(super) fn comparison(
    definition: &Definition,
    name: &[u8],
    comparison: Comparison,
    number: &[u8],
) -> Fallible<Node> {
    let (list, number) = (List::values(field(definition, name, "NUMERIC")?), real(number)?);
    let between = |low, high| Node::filter(list, [Pattern::Between(low, high)]);
    Ok(match comparison {
        Comparison::Equal => between(number, number),
        Comparison::Unequal => Node::Not(Box::new(between(number, number))),
        Comparison::AtMost => between(f64::NEG_INFINITY, number),
        Comparison::Less => between(f64::NEG_INFINITY, number.next_down()),
        Comparison::AtLeast => between(number, f64::INFINITY),
        Comparison::Greater => between(number.next_up(), f64::INFINITY),
    })
}

/// Takes the numeric range or the circle after a `[`.
pub(super) fn range<'a>(
    input: &mut Scanner<'a>,
    definition: &Definition,
    name: &[u8],
    options: &Options<'a>,
) -> Fallible<Node> {
    let mut values = Vec::new();
    while values.len() < 4 && input.peek() != Some(b']') {
        let open: &[u8] = if input.take("(") { b"(" } else { b"" };
        values.push([open, operand(input, options)?].concat());
        input.take(",");
    }
    input.require("]")?;
    range_of(definition, name, &values.iter().map(Vec::as_slice).collect::<Vec<_>>())
}

fn range_of(definition: &Definition, name: &[u8], values: &[&[u8]]) -> Fallible<Node> {
    let is_geo = matches!(definition.fields[any_field(definition, name)?].kind, FieldKind::Geo);
    let at = field(definition, name, if is_geo { "GEO" } else { "NUMERIC" })?;
    let bound = |text: &[u8], inwards: fn(f64) -> f64| {
        text.strip_prefix(b"(").map_or_else(|| real(text), |text| real(text).map(inwards))
    };
    let pattern = match (is_geo, values) {
        (false, [only]) => Pattern::Between(real(only)?, real(only)?),
        (false, [low, high]) => Pattern::Between(bound(low, f64::next_up)?, bound(high, f64::next_down)?),
        (true, [longitude, latitude, radius, unit]) => {
            let meters = real(radius)?
                * lookup("unit", unit, &[("m", 1.0), ("km", 1000.0), ("mi", 1609.34), ("ft", 0.3048)])?.1;
            let longitude = real(longitude)?;
            let latitude = real(latitude)?;
            require(
                longitude.abs() <= 180.0 && latitude.abs() <= 90.0 && meters >= 0.0,
                "invalid place or radius",
            )?;
            Pattern::Circle { longitude, latitude, meters }
        }
        _ => {
            return Err(error(
                "Syntax error: a range is [low high], and a circle is [longitude latitude radius unit]",
            ));
        }
    };
    Ok(Node::filter(List::values(at), [pattern]))
}

/// The conditions of `FILTER`, `GEOFILTER` and `INKEYS`.
pub(super) fn of_options(definition: &Definition, options: &Options<'_>) -> Fallible<Vec<Node>> {
    let keys = options.keys.as_ref().map(|keys| {
        let mut keys: Vec<_> = keys.iter().map(|key| key.to_vec()).collect();
        keys.sort_unstable();
        Ok(Node::Keys(keys))
    });
    options.ranges.iter().map(|(name, values)| range_of(definition, name, values)).chain(keys).collect()
}
