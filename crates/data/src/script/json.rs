//! The `cjson` library. Lua strings are bytes, so neither direction requires UTF-8.

use std::sync::Arc;

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::convert::{as_number, format_number};
use super::limits::Budget;

/// Both directions recurse on the stack of the event loop.
const MAX_DEPTH: usize = 200;

/// What a script may configure. It lasts until the script ends.
#[derive(Clone, Copy)]
pub(super) struct Settings {
    encode_depth: usize,
    decode_depth: usize,
    precision: usize,
    invalid_numbers: bool,
    sparse_as_object: bool,
    keep_buffer: bool,
}

impl Settings {
    fn of(lua: &Lua) -> Settings {
        let default = Settings {
            encode_depth: MAX_DEPTH,
            decode_depth: MAX_DEPTH,
            precision: 14,
            invalid_numbers: false,
            sparse_as_object: false,
            keep_buffer: true,
        };
        lua.app_data_ref::<Settings>().map_or(default, |settings| *settings)
    }
}

type Field<T> = fn(&mut Settings) -> &mut T;

pub(super) fn library(lua: &Lua, budget: &Arc<Budget>) -> Result<Table> {
    let table = lua.create_table()?;
    table.set("null", Value::NULL)?;
    let shared = Arc::clone(budget);
    let encode = move |lua: &Lua, value: Value| {
        let mut encoder = Encoder { out: Vec::new(), settings: Settings::of(lua), budget: &shared };
        encoder.value(&value, 1)?;
        lua.create_string(&encoder.out[..])
    };
    table.set("encode", lua.create_function(encode)?)?;
    let shared = Arc::clone(budget);
    let decode = move |lua: &Lua, text: LuaString| {
        let max_depth = Settings::of(lua).decode_depth;
        let mut decoder = Decoder { lua, text: &text.as_bytes(), at: 0, max_depth, budget: &shared };
        let value = decoder.value(1)?;
        if decoder.peek().is_some() { Err(decoder.expected("the end")) } else { Ok(value) }
    };
    table.set("decode", lua.create_function(decode)?)?;
    let numbers: [(_, usize, Field<usize>); 3] = [
        ("encode_max_depth", MAX_DEPTH, |settings| &mut settings.encode_depth),
        ("decode_max_depth", MAX_DEPTH, |settings| &mut settings.decode_depth),
        ("encode_number_precision", 14, |settings| &mut settings.precision),
    ];
    for (name, max, field) in numbers {
        let set =
            move |lua: &Lua, value: Option<usize>| Ok(configure(lua, field, value.map(|n| n.clamp(1, max))));
        table.set(name, lua.create_function(set)?)?;
    }
    let switches: [(_, Field<bool>); 3] = [
        ("encode_invalid_numbers", |settings| &mut settings.invalid_numbers),
        ("encode_sparse_array", |settings| &mut settings.sparse_as_object),
        ("encode_keep_buffer", |settings| &mut settings.keep_buffer),
    ];
    for (name, field) in switches {
        table.set(
            name,
            lua.create_function(move |lua, value: Option<bool>| Ok(configure(lua, field, value)))?,
        )?;
    }
    Ok(table)
}

fn configure<T: Copy>(lua: &Lua, field: Field<T>, value: Option<T>) -> T {
    let mut settings = Settings::of(lua);
    if let Some(value) = value {
        *field(&mut settings) = value;
        lua.set_app_data(settings);
    }
    *field(&mut settings)
}

/// The number of keys and the highest one, if all keys are positive integers.
pub(super) fn array_shape(table: &Table, budget: &Budget) -> Result<Option<(usize, usize)>> {
    let (mut count, mut highest) = (0, 0);
    for pair in table.pairs::<Value, Value>() {
        budget.check()?;
        match as_number(&pair?.0) {
            Some(index) if index >= 1.0 && index.fract() == 0.0 => highest = highest.max(index as usize),
            _ => return Ok(None),
        }
        count += 1;
    }
    Ok(Some((count, highest)))
}

fn cannot_encode(what: &str, why: &str) -> Error {
    Error::runtime(format!("Cannot serialise {what}: {why}"))
}

struct Encoder<'a> {
    out: Vec<u8>,
    settings: Settings,
    budget: &'a Budget,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.budget.check_output(self.out.len())?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.out.extend_from_slice(b"null"),
            Value::Boolean(truth) => self.out.extend_from_slice(if *truth { b"true" } else { b"false" }),
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(table) => self.table(table, depth)?,
            other => {
                let number =
                    as_number(other).ok_or_else(|| cannot_encode(other.type_name(), "type not supported"))?;
                if !number.is_finite() && !self.settings.invalid_numbers {
                    return Err(cannot_encode("number", "must not be NaN or Inf"));
                }
                format_number(number, self.settings.precision, &mut self.out);
            }
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.out.push(b'"');
        for chunk in text.chunks(4096) {
            self.budget.check_output(self.out.len())?;
            for &byte in chunk {
                match byte {
                    b'"' | b'\\' | b'/' => self.out.extend_from_slice(&[b'\\', byte]),
                    8..=10 | 12 | 13 => {
                        self.out.extend_from_slice(&[b'\\', b"btn fr"[usize::from(byte) - 8]])
                    }
                    0..32 | 127 => self.out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
                    _ => self.out.push(byte),
                }
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        if depth > self.settings.encode_depth {
            return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        let (count, length) = array_shape(table, self.budget)?.unwrap_or_default();
        let is_sparse = length > 10 && length > 2 * count;
        if is_sparse && !self.settings.sparse_as_object {
            return Err(cannot_encode("table", "excessively sparse array"));
        }
        if length == 0 || is_sparse {
            return self.object(table, depth);
        }
        for index in 1..=length {
            self.out.push(if index == 1 { b'[' } else { b',' });
            self.value(&table.raw_get(index)?, depth + 1)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.out.push(b'{');
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if index > 0 {
                self.out.push(b',');
            }
            self.key(&key)?;
            self.value(&value, depth + 1)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        match key {
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Integer(_) | Value::Number(_) => {
                self.out.push(b'"');
                self.value(key, 0)?;
                self.out.push(b'"');
            }
            _ => return Err(cannot_encode(key.type_name(), "table key must be a number or string")),
        }
        self.out.push(b':');
        Ok(())
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
    max_depth: usize,
    budget: &'a Budget,
}

impl Decoder<'_> {
    fn expected(&self, what: &str) -> Error {
        let found = if self.at >= self.text.len() { "T_END" } else { "invalid token" };
        Error::runtime(format!("Expected {what} but found {found} at character {}", self.at + 1))
    }

    /// The next byte that is not white space.
    fn peek(&mut self) -> Option<u8> {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\r' | b'\n')) {
            self.at += 1;
        }
        self.text.get(self.at).copied()
    }

    fn accept(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.at += usize::from(found);
        found
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.budget.check()?;
        match self.peek() {
            Some(b'[' | b'{') if depth > self.max_depth => Err(Error::runtime(format!(
                "Found too many nested data structures ({depth}) at character {}",
                self.at + 1
            ))),
            Some(b'[') => self.table(b']', depth),
            Some(b'{') => self.table(b'}', depth),
            Some(b'"') => self.string(),
            _ => self.word(),
        }
    }

    fn word(&mut self) -> Result<Value> {
        let rest = &self.text[self.at..];
        let length =
            rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count();
        let value = match str::from_utf8(&rest[..length]).unwrap_or_default() {
            "true" => Value::Boolean(true),
            "false" => Value::Boolean(false),
            "null" => Value::NULL,
            number => Value::Number(number.parse().map_err(|_| self.expected("value"))?),
        };
        self.at += length;
        Ok(value)
    }

    fn table(&mut self, close: u8, depth: usize) -> Result<Value> {
        self.at += 1;
        let table = self.lua.create_table()?;
        let mut count = 0;
        while !self.accept(close) {
            if count > 0 && !self.accept(b',') {
                return Err(self.expected(if close == b']' {
                    "comma or array end"
                } else {
                    "comma or object end"
                }));
            }
            count += 1;
            let key = if close == b']' { Value::Integer(count) } else { self.key()? };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn key(&mut self) -> Result<Value> {
        if self.peek() != Some(b'"') {
            return Err(self.expected("object key string"));
        }
        let key = self.string()?;
        if self.accept(b':') { Ok(key) } else { Err(self.expected("colon")) }
    }

    fn string(&mut self) -> Result<Value> {
        self.at += 1;
        let mut out = Vec::new();
        loop {
            let rest = &self.text[self.at..];
            let plain = rest.iter().position(|byte| matches!(byte, b'"' | b'\\'));
            let plain = plain.ok_or_else(|| self.expected("the end of a string"))?;
            out.extend_from_slice(&rest[..plain]);
            self.at += plain + 1;
            if rest[plain] == b'"' {
                return self.lua.create_string(&out[..]).map(Value::String);
            }
            self.budget.check()?;
            let character = self.escape().ok_or_else(|| self.expected("an escape code"))?;
            out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }

    fn escape(&mut self) -> Option<char> {
        let code = self.text.get(self.at)?;
        if let Some(index) = b"\"\\/btnfr".iter().position(|known| known == code) {
            self.at += 1;
            return Some(char::from(b"\"\\/\x08\t\n\x0c\r"[index]));
        }
        let first = self.code_unit(b"u")?;
        char::from_u32(first.into())
            .or_else(|| char::decode_utf16([first, self.code_unit(b"\\u")?]).next()?.ok())
    }

    fn code_unit(&mut self, prefix: &[u8]) -> Option<u16> {
        let digits = self.text[self.at..].strip_prefix(prefix)?.get(..4)?;
        self.at += prefix.len() + 4;
        digits.iter().try_fold(0, |unit, &digit| Some(unit << 4 | char::from(digit).to_digit(16)? as u16))
    }
}
