//! `cjson.encode`.

use mlua::{Error, Result, Table, Value};

use super::settings::{InvalidNumbers, Settings};
use super::{ARRAY_MARK, MAX_DEPTH};
use crate::script::convert::{as_number, format_number};
use crate::script::limits::Budget;

pub(super) fn encode(value: &Value, settings: Settings, budget: &Budget) -> Result<Vec<u8>> {
    let mut encoder = Encoder { out: Vec::new(), settings, budget };
    encoder.value(value, 1).map(|()| encoder.out)
}

/// The number of keys and the highest one, if all keys are positive integers.
pub(in crate::script) fn array_shape(table: &Table, budget: &Budget) -> Result<Option<(usize, usize)>> {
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
                match self.settings.encode_invalid_numbers {
                    InvalidNumbers::Refused if !number.is_finite() => {
                        return Err(cannot_encode("number", "must not be NaN or Inf"));
                    }
                    InvalidNumbers::Null if !number.is_finite() => self.out.extend_from_slice(b"null"),
                    _ => format_number(number, self.settings.precision, &mut self.out),
                }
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
        if depth > self.settings.encode_depth.min(MAX_DEPTH) {
            return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        if table.metatable().is_some_and(|metatable| metatable.raw_get::<bool>(ARRAY_MARK).unwrap_or(false)) {
            return self.array(table, table.raw_len(), depth);
        }
        let (count, length) = array_shape(table, self.budget)?.unwrap_or_default();
        let Settings { sparse_ratio, sparse_safe, sparse_as_object, .. } = self.settings;
        let is_sparse =
            sparse_ratio > 0 && length > sparse_safe && length > count.saturating_mul(sparse_ratio);
        if is_sparse && !sparse_as_object {
            return Err(cannot_encode("table", "excessively sparse array"));
        }
        if length == 0 || is_sparse { self.object(table, depth) } else { self.array(table, length, depth) }
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> Result<()> {
        self.out.push(b'[');
        for index in 1..=length {
            if index > 1 {
                self.out.push(b',');
            }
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
