//! Building replies.

use bytes::Bytes;
use keypact_resp::Value;

use crate::account::meter;

use crate::command::context::View;
use crate::float;

/// A bulk string with a copy of the bytes.
pub fn copied(bytes: &[u8]) -> Value {
    meter::note(bytes.len());
    Value::Bulk(Bytes::copy_from_slice(bytes))
}

/// A count as an integer.
pub fn number(count: impl Into<usize>) -> Value {
    Value::Integer(count.into() as i64)
}

/// An integer, which wraps above `i64::MAX`.
pub fn unsigned(value: u64) -> Value {
    Value::Integer(value as i64)
}

/// An array of the values.
pub fn array(values: impl IntoIterator<Item = Value>) -> Value {
    Value::Array(values.into_iter().collect())
}

/// A map with fixed names.
pub fn named(fields: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

/// An array of two-element arrays if `nested`, otherwise a flat one.
pub fn pairs(nested: bool, pairs: impl Iterator<Item = [Value; 2]>) -> Value {
    if nested { array(pairs.map(array)) } else { Value::Array(pairs.collect::<Vec<_>>().into_flattened()) }
}

/// How a reply gives scores.
#[derive(Clone, Copy)]
pub(crate) enum ScoreFormat {
    Double,
    ShortestText,
    /// As in Redis 7.0.
    SeventeenDigits,
}

impl ScoreFormat {
    pub(crate) fn of(view: &View<'_>) -> ScoreFormat {
        if view.resp3 { ScoreFormat::Double } else { ScoreFormat::text(view) }
    }

    /// For the replies that have text in RESP3 too.
    pub(crate) fn text(view: &View<'_>) -> ScoreFormat {
        if view.revised { ScoreFormat::ShortestText } else { ScoreFormat::SeventeenDigits }
    }

    pub(crate) fn reply(self, score: f64) -> Value {
        match self {
            ScoreFormat::Double => Value::Double(score),
            ScoreFormat::ShortestText => Value::bulk(float::format_shortest(score)),
            ScoreFormat::SeventeenDigits => Value::bulk(float::format(score)),
        }
    }
}
