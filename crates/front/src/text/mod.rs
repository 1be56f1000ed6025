//! Reads the arguments of server commands, and builds their replies.

pub mod json;
pub(crate) mod redaction;

use std::str::FromStr;

use bytes::Bytes;
use keypact_data::Command;
use keypact_resp::{ErrorReply, Value};
use sha2::{Digest, Sha256};

const QUOTED_BYTES_MAX: usize = 128;

pub(crate) const SYNTAX: ErrorReply = ErrorReply::fixed("ERR", "syntax error");

pub(crate) const NOT_AN_INTEGER: ErrorReply =
    ErrorReply::fixed("ERR", "value is not an integer or out of range");

pub(crate) type Reply = Result<Value, ErrorReply>;

pub(crate) fn unsupported(command: &Command) -> ErrorReply {
    ErrorReply::new("UNSUPPORTED", format!("'{}' is not supported", command.spec().name))
}

/// Empty if there is no such argument.
pub(crate) fn argument(command: &Command, index: usize) -> &[u8] {
    command.argument(index).unwrap_or_default()
}

/// An argument as a keyword: in lower case, and short enough to quote.
pub(crate) fn keyword(command: &Command, index: usize) -> String {
    quotable(argument(command, index)).to_ascii_lowercase()
}

/// The start of a client's text, for an error message.
pub(crate) fn quotable(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(QUOTED_BYTES_MAX)]).into_owned()
}

/// An integer as Redis reads it: no plus sign, no leading zero.
pub(crate) fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    match text {
        [b'+', ..] | [b'0', _, ..] | [b'-', b'0', ..] => None,
        _ => std::str::from_utf8(text).ok()?.parse().ok(),
    }
}

pub(crate) fn integer(number: u64) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// A bulk string that does not keep the connection's read buffer alive.
pub(crate) fn copy(bytes: &[u8]) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes))
}

pub(crate) fn verbatim(text: String) -> Value {
    Value::Verbatim { format: *b"txt", text: Bytes::from(text) }
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Shows a cluster's id as a hash, since a peer's handshake uses the id itself.
pub fn public_cluster_id(id: [u8; 16]) -> String {
    hex(&Sha256::digest(id)[..16])
}

/// Parses a size as Redis writes it: `k`, `m` and `g` are powers of 1,000; `kb`, `mb` and `gb` (or `KiB`, `MiB`, `GiB`) of 1,024.
#[must_use]
pub fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let digit_count = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(digit_count);
    let factor = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "kb" | "ki" | "kib" => 1 << 10,
        "mb" | "mi" | "mib" => 1 << 20,
        "gb" | "gi" | "gib" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(factor)
}
