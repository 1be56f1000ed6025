//! Building replies.

use bytes::Bytes;
use keypact_resp::Value;

pub(crate) fn copied(bytes: &[u8]) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes))
}

pub(crate) fn number(count: impl Into<usize>) -> Value {
    Value::Integer(count.into() as i64)
}

pub(crate) fn unsigned(value: u64) -> Value {
    Value::Integer(value as i64)
}

pub(crate) fn array(values: impl IntoIterator<Item = Value>) -> Value {
    Value::Array(values.into_iter().collect())
}

/// A map with fixed names.
pub(crate) fn named(fields: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

/// An array of two-element arrays if `nested`, otherwise a flat one.
pub(crate) fn pairs(nested: bool, pairs: impl Iterator<Item = [Value; 2]>) -> Value {
    if nested { array(pairs.map(array)) } else { array(pairs.flatten()) }
}

/// A score. In RESP2 it is the text that Redis 7.0 gives.
pub(crate) fn double(resp3: bool, value: f64) -> Value {
    if resp3 { Value::Double(value) } else { Value::bulk(crate::float::format(value)) }
}
