//! The settings `unixsocket` and `unixsocketperm`.

use std::path::Path;

use keypact_server::internal::UnixSocket;
use serde::{Deserialize, Deserializer, de};
use toml::{Spanned, Value};

const EXPECTED: &str = "unixsocketperm takes octal digits from 0 to 777, such as 770";

/// An empty path means no socket, as in Redis.
pub(super) fn of(base: &Path, path: Option<&Path>, mode: u16) -> Option<UnixSocket> {
    let path = super::resolve(base, path.filter(|path| !path.as_os_str().is_empty())?);
    // Clients are told this path, and may have another working directory.
    let path = std::path::absolute(&path).unwrap_or(path);
    Some(UnixSocket { path, mode })
}

/// The digits are octal, with or without quotes.
pub(super) fn mode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u16, D::Error> {
    let digits = match Value::deserialize(deserializer)? {
        Value::String(text) => text,
        other => other.to_string(),
    };
    let mode = u16::from_str_radix(digits.trim(), 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| de::Error::custom(EXPECTED))
}

/// Refuses a number such as `0o660`. The parser turns it into 432, which as octal digits would let every user connect.
pub(super) fn check_notation(text: &str) -> Result<(), &'static str> {
    #[derive(Deserialize)]
    struct Written {
        unixsocketperm: Spanned<i64>,
    }
    let Ok(Written { unixsocketperm }) = toml::from_str(text) else { return Ok(()) };
    if text[unixsocketperm.span()].contains(['o', 'x', 'b']) { Err(EXPECTED) } else { Ok(()) }
}
