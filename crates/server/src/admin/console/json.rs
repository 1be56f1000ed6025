//! Command replies as JSON.

use std::fmt::Write;

use keypact_resp::{Limits, Value, ValueParser};
use serde_json::Value as Json;

/// Longer strings, such as keys, are truncated.
const TEXT_BYTES_MAX: usize = 4_096;
/// JavaScript rounds larger integers.
const EXACT_MAX: u64 = 1 << 53;

pub(crate) fn from_reply(value: &Value) -> Json {
    match value {
        Value::Simple(text) => (*text).into(),
        Value::Status(bytes)
        | Value::Bulk(bytes)
        | Value::BigNumber(bytes)
        | Value::Verbatim { text: bytes, .. } => text(bytes).into(),
        Value::Error(error) => error.to_string().into(),
        Value::Integer(number) if number.unsigned_abs() > EXACT_MAX => number.to_string().into(),
        Value::Integer(number) => (*number).into(),
        Value::Double(number) => (*number).into(),
        Value::Boolean(truth) => (*truth).into(),
        Value::Null | Value::NullArray => Json::Null,
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            items.iter().map(from_reply).collect()
        }
        Value::Bulks(items) => {
            let mut parser = ValueParser::new(Limits { authenticated: true, ..Limits::default() });
            parser
                .next(&mut items.clone().into_reply())
                .ok()
                .flatten()
                .as_ref()
                .map_or(Json::Null, from_reply)
        }
        Value::Map(fields) => {
            let field = |(name, value): &(Value, Value)| {
                Some((from_reply(name).as_str()?.to_owned(), from_reply(value)))
            };
            fields.iter().filter_map(field).collect()
        }
    }
}

/// Bytes that are not UTF-8 become `\xNN`.
fn text(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes[..bytes.len().min(TEXT_BYTES_MAX)].utf8_chunks() {
        write!(text, "{}{}", chunk.valid(), chunk.invalid().escape_ascii()).expect("a string takes any text");
    }
    text.extend((bytes.len() > TEXT_BYTES_MAX).then_some('…'));
    text
}
