//! Command replies as JSON, and bytes as text.

use std::fmt::Write;

use bytes::Bytes;
use keypact_resp::{Limits, Value, ValueParser};
use serde_json::Value as Json;

/// Longer strings, such as keys, are truncated.
const TEXT_BYTES_MAX: usize = 4_096;
/// JavaScript rounds larger integers.
const EXACT_MAX: u64 = 1 << 53;

pub fn from_reply(value: &Value) -> Json {
    match value {
        Value::Simple(text) => (*text).into(),
        Value::Status(bytes)
        | Value::Bulk(bytes)
        | Value::BigNumber(bytes)
        | Value::Verbatim { text: bytes, .. } => name(bytes).into(),
        Value::Error(error) => error.to_string().into(),
        Value::Integer(number) if number.unsigned_abs() > EXACT_MAX => number.to_string().into(),
        Value::Integer(number) => (*number).into(),
        Value::Double(number) => (*number).into(),
        Value::Boolean(truth) => (*truth).into(),
        Value::Null | Value::NullArray => Json::Null,
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            items.iter().map(from_reply).collect()
        }
        Value::Bulks(_) => items(value.clone()).iter().map(from_reply).collect(),
        Value::Map(fields) => {
            let field = |(name, value): &(Value, Value)| {
                Some((from_reply(name).as_str()?.to_owned(), from_reply(value)))
            };
            fields.iter().filter_map(field).collect()
        }
    }
}

/// The elements of a list of any kind; none for other replies.
pub fn items(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) | Value::Set(items) | Value::Push(items) => items,
        Value::Map(fields) => fields.into_iter().flat_map(|(name, value)| [name, value]).collect(),
        Value::Bulks(bulks) => {
            let mut text = bulks.into_reply();
            let limits =
                Limits { max_bulk_bytes: 1 << 30, max_command_bytes: u32::MAX as usize, ..Limits::default() };
            ValueParser::new(limits).next(&mut text).ok().flatten().map(items).unwrap_or_default()
        }
        _ => Vec::new(),
    }
}

/// The strings and numbers of a reply, at any depth, in order.
pub fn strings(value: Value) -> Vec<Bytes> {
    match value {
        Value::Bulk(bytes) | Value::Status(bytes) => vec![bytes],
        Value::Simple(text) => vec![text.into()],
        Value::Integer(number) => vec![number.to_string().into()],
        Value::Double(number) => vec![number.to_string().into()],
        list => items(list).into_iter().flat_map(strings).collect(),
    }
}

/// Text from which [`parse_name`] gets the same bytes back: a backslash is doubled, and what cannot be seen becomes `\xNN`.
pub fn name(bytes: &[u8]) -> String {
    shortened_name(bytes, TEXT_BYTES_MAX)
}

pub fn shortened_name(bytes: &[u8], bytes_max: usize) -> String {
    escaped(bytes, bytes_max, Escaping::Reversible)
}

/// A value for reading. Its backslashes, tabs and line breaks stay as they are.
pub fn content(bytes: &[u8], bytes_max: usize) -> String {
    escaped(bytes, bytes_max, Escaping::Readable)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Escaping {
    Reversible,
    Readable,
}

fn escaped(bytes: &[u8], bytes_max: usize, escaping: Escaping) -> String {
    let mut text = String::new();
    let hexadecimal = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            write!(text, "\\x{byte:02x}").expect("a string takes any text");
        }
    };
    for chunk in bytes[..bytes.len().min(bytes_max)].utf8_chunks() {
        for letter in chunk.valid().chars() {
            // These would reverse the text that follows them.
            let is_bidi_control = matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            match letter {
                '\\' if escaping == Escaping::Reversible => text.push_str("\\\\"),
                '\n' | '\t' if escaping == Escaping::Readable => text.push(letter),
                _ if letter.is_control() || is_bidi_control => {
                    hexadecimal(&mut text, letter.encode_utf8(&mut [0; 4]).as_bytes())
                }
                _ => text.push(letter),
            }
        }
        hexadecimal(&mut text, chunk.invalid());
    }
    if bytes.len() > bytes_max {
        text.push('…');
    }
    text
}

pub fn parse_name(text: &str) -> Vec<u8> {
    unescape(text, b"")
}

/// A glob pattern, in which an escaped byte stands for itself.
pub fn parse_pattern(text: &str) -> Vec<u8> {
    unescape(text, b"\\")
}

/// Puts `quote` before each byte that was escaped. Any other backslash stays.
fn unescape(text: &str, quote: &[u8]) -> Vec<u8> {
    let digit = |letter: &u8| char::from(*letter).to_digit(16);
    let mut rest = text.as_bytes();
    let mut bytes = Vec::new();
    while let Some(first) = rest.first() {
        let escape = match rest {
            [b'\\', b'\\', ..] => Some((b'\\', 2)),
            [b'\\', b'x', high, low, ..] => {
                digit(high).zip(digit(low)).map(|(high, low)| ((high * 16 + low) as u8, 4))
            }
            _ => None,
        };
        if escape.is_some() {
            bytes.extend_from_slice(quote);
        }
        let (byte, length) = escape.unwrap_or((*first, 1));
        bytes.push(byte);
        rest = &rest[length..];
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_as_text() {
        let rows: [(&[u8], &str); 5] = [
            (b"a/..%2f<b>", "a/..%2f<b>"),
            (b"\xff\x00\n", r"\xff\x00\x0a"),
            (br"\xff", r"\\xff"),
            ("é\u{202e}".as_bytes(), r"é\xe2\x80\xae"),
            (b"", ""),
        ];
        for (bytes, text) in rows {
            assert_eq!((name(bytes).as_str(), &parse_name(text)[..]), (text, bytes));
        }
        assert_eq!(parse_pattern(r"\x2a\\\?*"), br"\*\\\?*");
        assert_eq!(content(b"a\\\n\xffbc", 5), "a\\\n\\xffb…");
    }
}
