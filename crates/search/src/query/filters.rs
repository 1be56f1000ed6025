//! Parses the conditions on numbers, places and missing fields.

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use super::lexer::{Lexer, Text};
use super::terms::{Pattern, Role, Terms};
use super::{Kind, Node};
use crate::definition::{Definition, FieldKind};
use crate::format::Format;
use crate::index::document::List;
use crate::query::options::Options;
use crate::text::is_word_byte;
use crate::words::{Fallible, lookup, real};

const MALFORMED_RANGE: ErrorReply =
    error("Syntax error: a range is [low high], and a circle is [longitude latitude radius unit]");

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
    let label = [b"ISMISSING{", name, b"}"].concat();
    Ok(Terms::new(Role::Missing, Pattern::Exact(Bytes::new()), label).in_list(List::missing(at)).into())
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

/// Takes a number or a parameter, with its signs. They are read as in dialect 2, which has more forms of numbers.
pub(super) fn number<'a>(lexer: &mut Lexer<'a>, options: &Options<'a>) -> Fallible<f64> {
    let mut ahead = Lexer::new(lexer.input.rest, 2, Format::Version5);
    let mut sign = 1.0;
    while ahead.take(b'-') {
        sign = -sign;
    }
    let text = match ahead.take_text() {
        // As in Redis, a parameter cannot exclude its bound.
        Some(Text::Parameter(name)) => {
            let value = options.parameter(name)?;
            value.strip_prefix(b"(").unwrap_or(value)
        }
        Some(Text::Number(text) | Text::Word(text)) => text,
        _ => return Err(lexer.input.fail("expected a number")),
    };
    lexer.input.rest = ahead.input.rest;
    Ok(sign * real(text)?)
}

/// One end of a numeric range.
#[derive(Clone, Copy)]
struct Bound {
    number: f64,
    is_excluded: bool,
}

impl Bound {
    fn included(number: f64) -> Bound {
        Bound { number, is_excluded: false }
    }

    fn excluded(number: f64) -> Bound {
        Bound { number, is_excluded: true }
    }

    fn take<'a>(lexer: &mut Lexer<'a>, options: &Options<'a>) -> Fallible<Bound> {
        let mut ahead = *lexer;
        let is_excluded = ahead.take(b'(');
        if is_excluded {
            *lexer = ahead;
        }
        Ok(Bound { number: number(lexer, options)?, is_excluded })
    }

    fn parse(text: &[u8]) -> Fallible<Bound> {
        match text.strip_prefix(b"(") {
            Some(text) => real(text).map(Bound::excluded),
            None => real(text).map(Bound::included),
        }
    }

    fn operator(self) -> &'static str {
        if self.is_excluded { "<" } else { "<=" }
    }
}

fn between(definition: &Definition, name: &[u8], low: Bound, high: Bound) -> Fallible<Node> {
    let list = List::values(field(definition, name, "NUMERIC")?);
    // An infinity has no neighbour beyond it.
    let pattern = if low.number == high.number && (low.is_excluded || high.is_excluded) {
        Pattern::Nothing
    } else {
        Pattern::Between(
            if low.is_excluded { low.number.next_up() } else { low.number },
            if high.is_excluded { high.number.next_down() } else { high.number },
        )
    };
    let name = String::from_utf8_lossy(name);
    let label = format!(
        "NUMERIC {{{:.6} {} @{name} {} {:.6}}}",
        low.number,
        low.operator(),
        high.operator(),
        high.number
    );
    Ok(Terms::new(Role::Number, pattern, label).in_list(list).into())
}

fn circle(definition: &Definition, name: &[u8], numbers: [f64; 3], unit: &[u8]) -> Fallible<Node> {
    let list = List::values(field(definition, name, "GEO")?);
    let [longitude, latitude, radius] = numbers;
    let (unit, meters) =
        lookup("unit", unit, &[("m", 1.0), ("km", 1000.0), ("mi", 1609.34), ("ft", 0.3048)])?;
    require(longitude.abs() <= 180.0 && latitude.abs() <= 90.0 && radius >= 0.0, "invalid place or radius")?;
    let name = String::from_utf8_lossy(name);
    let label = format!("GEO {name}:{{{longitude:.6},{latitude:.6} --> {radius:.6} {unit}}}");
    let pattern = Pattern::Circle { longitude, latitude, meters: radius * meters };
    Ok(Terms::new(Role::Number, pattern, label).in_list(list).into())
}

pub(super) fn comparison(
    definition: &Definition,
    name: &[u8],
    comparison: Comparison,
    number: f64,
) -> Fallible<Node> {
    let (low, high) = match comparison {
        Comparison::Equal | Comparison::Unequal => (Bound::included(number), Bound::included(number)),
        Comparison::AtMost => (Bound::included(f64::NEG_INFINITY), Bound::included(number)),
        Comparison::Less => (Bound::included(f64::NEG_INFINITY), Bound::excluded(number)),
        Comparison::AtLeast => (Bound::included(number), Bound::included(f64::INFINITY)),
        Comparison::Greater => (Bound::excluded(number), Bound::included(f64::INFINITY)),
    };
    let node = between(definition, name, low, high)?;
    Ok(if comparison == Comparison::Unequal { node.negated() } else { node })
}

/// Takes the numeric range or the circle after a `[`.
pub(super) fn range<'a>(
    lexer: &mut Lexer<'a>,
    definition: &Definition,
    name: &[u8],
    options: &Options<'a>,
) -> Fallible<Node> {
    let node = if matches!(definition.fields[any_field(definition, name)?].kind, FieldKind::Geo) {
        let numbers = [number(lexer, options)?, number(lexer, options)?, number(lexer, options)?];
        circle(definition, name, numbers, options.resolve(lexer.take_text().ok_or(MALFORMED_RANGE)?)?)?
    } else {
        let low = Bound::take(lexer, options)?;
        let is_single = !low.is_excluded && lexer.input.peek() == Some(b']');
        between(definition, name, low, if is_single { low } else { Bound::take(lexer, options)? })?
    };
    if lexer.take(b']') { Ok(node) } else { Err(MALFORMED_RANGE) }
}

/// The conditions of `FILTER`, `GEOFILTER` and `INKEYS`.
pub(super) fn of_options(definition: &Definition, options: &Options<'_>) -> Fallible<Vec<Node>> {
    let ranges = options.ranges.iter().map(|(name, values)| match values[..] {
        [low, high] => between(definition, name, Bound::parse(low)?, Bound::parse(high)?),
        [longitude, latitude, radius, unit] => {
            circle(definition, name, [real(longitude)?, real(latitude)?, real(radius)?], unit)
        }
        _ => Err(MALFORMED_RANGE),
    });
    let keys = options.keys.as_ref().map(|keys| {
        let mut keys: Vec<_> = keys.iter().map(|key| key.to_vec()).collect();
        keys.sort_unstable();
        Ok(Node::new(Kind::Keys(keys)))
    });
    ranges.chain(keys).collect()
}
