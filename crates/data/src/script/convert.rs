//! Conversions from Lua values to replies and text, by Redis's rules.

use bytes::{Bytes, BytesMut};
use keypact_resp::{ErrorReply, MAX_DEPTH, Value as Reply, Version};
use mlua::{LuaString, Result, Table, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::limits::Budget;

/// Leaves room for the array of `EXEC` within what a forwarding node decodes.
const MAX_REPLY_DEPTH: usize = MAX_DEPTH - 2;
/// The fields that make a table something other than an array, in order of precedence.
pub(super) const TAGS: [&str; 7] = ["err", "ok", "double", "big_number", "verbatim_string", "map", "set"];

pub(super) fn as_number(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(number) => Some(number as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Appends a number as C's `%.{precision}g` prints it.
pub(super) fn format_number(number: f64, precision: usize, out: &mut Vec<u8>) {
    if number.fract() == 0.0 && number.abs() < 10f64.powi(precision as i32) {
        return out.extend_from_slice(itoa::Buffer::new().format(number as i64).as_bytes());
    }
    let trim = |text: &str| {
        if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }.to_owned()
    };
    let scientific = format!("{number:.*e}", precision - 1);
    let text = match scientific.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((_, Ok(exponent))) if (-4..precision as i32).contains(&exponent) => {
            trim(&format!("{number:.*}", (precision as i32 - 1 - exponent) as usize))
        }
        Some((digits, Ok(exponent))) => format!("{}e{exponent:+03}", trim(digits)),
        _ => scientific.to_lowercase(),
    };
    out.extend_from_slice(text.as_bytes());
}

/// Splits `CODE message`.
pub(super) fn to_error(text: &[u8]) -> ErrorReply {
    let text = String::from_utf8_lossy(text).replace(['\r', '\n'], " ");
    let (code, message) = text.split_once(' ').unwrap_or((&text, ""));
    let error = ErrorReply::new(code.to_owned(), message.to_owned());
    // The client's node would take these codes for its own and send the script again.
    if matches!(code, "WRONGPARTITION" | "UNCERTAIN" | crate::entry::selecting::REDIRECT_CODE) {
        ErrorReply::err(text)
    } else {
        error
    }
}

/// Lua orders keys that are tables by their addresses, which differ from run to run. A simulation must repeat its replies exactly.
fn rank_by_content(key: &Reply) -> u64 {
    let mut encoded = BytesMut::new();
    key.encode(Version::Resp3, &mut encoded);
    xxh3_64(&encoded)
}

/// Gives the client what a script returned. Tables may share parts or form cycles, so the size is counted.
pub(super) struct ToReply<'a> {
    pub(super) budget: &'a Budget,
    /// The script called `redis.setresp(3)`.
    pub(super) resp3: bool,
    pub(super) bytes: usize,
    /// [`TAGS`] as Lua strings.
    pub(super) tags: &'a [LuaString],
}

impl ToReply<'_> {
    pub(super) fn value(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        self.charge(size_of::<Reply>())?;
        Ok(match value {
            Value::String(text) => Reply::Bulk(self.string(text)?),
            Value::Boolean(truth) if self.resp3 => Reply::Boolean(*truth),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(_) if depth >= MAX_REPLY_DEPTH => Reply::error("ERR", "reached lua stack limit"),
            Value::Table(table) => self.table(table, depth + 1)?,
            other => as_number(other).map_or(Reply::Null, |number| Reply::Integer(number as i64)),
        })
    }

    fn charge(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        self.budget.check_output(self.bytes)
    }

    fn string(&mut self, text: &LuaString) -> Result<Bytes> {
        let text = text.as_bytes();
        self.charge(text.len())?;
        Ok(Bytes::copy_from_slice(&text))
    }

    fn line(&mut self, text: &LuaString) -> Result<Bytes> {
        Ok(self
            .string(text)?
            .iter()
            .map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte })
            .collect())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<Reply> {
        for (tag, key) in TAGS.into_iter().zip(self.tags) {
            if let Some(reply) = self.tagged(tag, &table.raw_get(key)?, depth)? {
                return Ok(reply);
            }
        }
        table.sequence_values().map(|item| self.value(&item?, depth)).collect::<Result<_>>().map(Reply::Array)
    }

    fn tagged(&mut self, tag: &str, value: &Value, depth: usize) -> Result<Option<Reply>> {
        Ok(Some(match (tag, value) {
            ("err", Value::String(text)) => to_error(&self.string(text)?).into(),
            ("ok", Value::String(text)) => Reply::Status(self.line(text)?),
            ("double", _) => return Ok(as_number(value).map(Reply::Double)),
            ("big_number", Value::String(text)) => {
                let text = self.line(text)?;
                let digits = text.strip_prefix(b"-").unwrap_or(&text);
                let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
                if is_number { Reply::BigNumber(text) } else { Reply::Bulk(text) }
            }
            ("verbatim_string", Value::Table(fields)) => {
                match (fields.raw_get("format")?, fields.raw_get("string")?) {
                    (Value::String(format), Value::String(text)) => {
                        let format = self.line(&format)?;
                        let format = core::array::from_fn(|at| format.get(at).copied().unwrap_or(b' '));
                        Reply::Verbatim { format, text: self.string(&text)? }
                    }
                    _ => return Ok(None),
                }
            }
            ("map", Value::Table(map)) => {
                let mut pairs = Vec::new();
                let mut has_table_key = false;
                for pair in map.pairs::<Value, Value>() {
                    let (key, value) = pair?;
                    has_table_key |= key.is_table();
                    pairs.push((self.value(&key, depth)?, self.value(&value, depth)?));
                }
                if has_table_key {
                    pairs.sort_by_cached_key(|(key, _)| rank_by_content(key));
                }
                Reply::Map(pairs)
            }
            ("set", Value::Table(set)) => {
                let mut members = Vec::new();
                let mut has_table_key = false;
                for pair in set.pairs::<Value, Value>() {
                    let (member, _) = pair?;
                    has_table_key |= member.is_table();
                    members.push(self.value(&member, depth)?);
                }
                if has_table_key {
                    members.sort_by_cached_key(rank_by_content);
                }
                Reply::Set(members)
            }
            _ => return Ok(None),
        }))
    }
}
