//! `cjson.decode`. An error names what was expected and the token that was found, as Redis's does.

use mlua::{Error, Lua, Result, Table, Value};

use super::settings::Settings;
use super::{ARRAY_MARK, MAX_DEPTH};
use crate::script::limits::Budget;

pub(super) fn decode(lua: &Lua, text: &[u8], settings: Settings, budget: &Budget) -> Result<Value> {
    let array_metatable =
        settings.marks_arrays.then(|| lua.create_table_from([(ARRAY_MARK, true)])).transpose()?;
    if let Some(metatable) = &array_metatable {
        metatable.set_readonly(true);
    }
    let mut decoder = Decoder { lua, text, at: 0, settings, array_metatable, budget };
    let value = decoder.value(1)?;
    if decoder.peek().is_some() { Err(decoder.expected("the end")) } else { Ok(value) }
}

struct Decoder<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
    settings: Settings,
    array_metatable: Option<Table>,
    budget: &'a Budget,
}

fn mismatch(expected: &str, found: &str, at: usize) -> Error {
    Error::runtime(format!("Expected {expected} but found {found} at character {}", at + 1))
}

impl Decoder<'_> {
    /// The error for the next token.
    fn expected(&mut self, what: &str) -> Error {
        let (first, start) = (self.peek(), self.at);
        let found = match first {
            None => Ok("T_END"),
            Some(b'{') => Ok("T_OBJ_BEGIN"),
            Some(b'}') => Ok("T_OBJ_END"),
            Some(b'[') => Ok("T_ARR_BEGIN"),
            Some(b']') => Ok("T_ARR_END"),
            Some(b',') => Ok("T_COMMA"),
            Some(b':') => Ok("T_COLON"),
            Some(b'"') => self.string(what).map(|_| "T_STRING"),
            Some(_) => self.word(what).map(|value| match value {
                Value::Boolean(_) => "T_BOOLEAN",
                Value::Number(_) => "T_NUMBER",
                _ => "T_NULL",
            }),
        };
        found.map_or_else(|error| error, |found| mismatch(what, found, start))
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
            Some(b'[' | b'{') if depth > self.settings.decode_depth.min(MAX_DEPTH) => Err(Error::runtime(
                format!("Found too many nested data structures ({depth}) at character {}", self.at + 1),
            )),
            Some(b'[') => self.table(b']', depth),
            Some(b'{') => self.table(b'}', depth),
            Some(b'"') => self.string("value"),
            None | Some(b']' | b'}' | b',' | b':') => Err(self.expected("value")),
            Some(_) => self.word("value"),
        }
    }

    /// A boolean, a null or a number.
    fn word(&mut self, expected: &str) -> Result<Value> {
        let rest = &self.text[self.at..];
        let (value, length) = match rest {
            [b't', b'r', b'u', b'e', ..] => (Value::Boolean(true), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Value::Boolean(false), 5),
            [b'n', b'u', b'l', b'l', ..] => (Value::NULL, 4),
            _ => {
                let is_allowed = self.settings.decode_invalid_numbers || is_standard_number(rest);
                let (number, length) = leading_number(rest).filter(|_| is_allowed).ok_or_else(|| {
                    let is_numeric = matches!(rest, [b'-' | b'0'..=b'9', ..]);
                    mismatch(expected, if is_numeric { "invalid number" } else { "invalid token" }, self.at)
                })?;
                (Value::Number(number), length)
            }
        };
        self.at += length;
        Ok(value)
    }

    fn table(&mut self, close: u8, depth: usize) -> Result<Value> {
        self.at += 1;
        let (table, is_array) = (self.lua.create_table()?, close == b']');
        let mut count = 0;
        while !self.accept(close) {
            if count > 0 && !self.accept(b',') {
                return Err(self.expected(if is_array {
                    "comma or array end"
                } else {
                    "comma or object end"
                }));
            }
            count += 1;
            let key = if is_array { Value::Integer(count) } else { self.key()? };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        if is_array && self.array_metatable.is_some() {
            table.set_metatable(self.array_metatable.clone())?;
        }
        Ok(Value::Table(table))
    }

    fn key(&mut self) -> Result<Value> {
        if self.peek() != Some(b'"') {
            return Err(self.expected("object key string"));
        }
        let key = self.string("object key string")?;
        if self.accept(b':') { Ok(key) } else { Err(self.expected("colon")) }
    }

    fn string(&mut self, expected: &str) -> Result<Value> {
        self.at += 1;
        let mut out = Vec::new();
        loop {
            let rest = &self.text[self.at..];
            let plain = rest.iter().position(|byte| matches!(byte, b'"' | b'\\'));
            let plain =
                plain.ok_or_else(|| mismatch(expected, "unexpected end of string", self.text.len()))?;
            out.extend_from_slice(&rest[..plain]);
            self.at += plain + 1;
            if rest[plain] == b'"' {
                return self.lua.create_string(&out[..]).map(Value::String);
            }
            self.budget.check()?;
            let backslash = self.at - 1;
            let character = self.escape().ok_or_else(|| match rest.get(plain + 1) {
                Some(b'u') => mismatch(expected, "invalid unicode escape code", backslash),
                _ => mismatch(expected, "invalid escape code", backslash),
            })?;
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

/// Whether a number has no plus sign, leading zero or hexadecimal digits, and is no word such as `inf`.
fn is_standard_number(text: &[u8]) -> bool {
    match text.strip_prefix(b"-").unwrap_or(text) {
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] => false,
        unsigned => matches!(unsigned, [b'.' | b'0'..=b'9', ..]),
    }
}

/// The number at the start, and its length. As C's `strtod`, but it cannot start with a point, and a hexadecimal one is an integer.
fn leading_number(text: &[u8]) -> Option<(f64, usize)> {
    let sign_end = |at: usize| at + usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let digits_end = |at: usize| at + text[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let start = sign_end(0);
    let end = match &text[start..] {
        [b'0', b'x' | b'X', digits @ ..] if digits.first().is_some_and(u8::is_ascii_hexdigit) => {
            let values = digits.iter().map_while(|&digit| char::from(digit).to_digit(16));
            let (number, count) =
                values.fold((0.0, 0), |(number, count), value| (number * 16.0 + f64::from(value), count + 1));
            return Some((if text[0] == b'-' { -number } else { number }, start + 2 + count));
        }
        word @ [b'i' | b'I' | b'n' | b'N', ..] => {
            let is_long = word.get(..8).is_some_and(|word| word.eq_ignore_ascii_case(b"infinity"));
            start + if is_long { 8 } else { 3 }
        }
        [b'.', ..] if start == 0 => return None,
        _ => {
            let whole = digits_end(start);
            let mantissa = if text.get(whole) == Some(&b'.') { digits_end(whole + 1) } else { whole };
            let exponent = matches!(text.get(mantissa), Some(b'e' | b'E')).then(|| sign_end(mantissa + 1));
            exponent.filter(|&at| text.get(at).is_some_and(u8::is_ascii_digit)).map_or(mantissa, digits_end)
        }
    };
    Some((str::from_utf8(text.get(..end)?).ok()?.parse().ok()?, end))
}
