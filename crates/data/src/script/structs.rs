//! The `struct` library: binary records described by a format string. Sizes are those of a 64-bit platform.

use std::sync::Arc;

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

use super::convert::as_number;
use super::limits::{Budget, MAX_RESULTS};

const MAX_INTEGER_BYTES: usize = 32;

pub(super) fn library(lua: &Lua, budget: &Arc<Budget>) -> Result<Table> {
    type Operation = fn(&Lua, Format<'_>, MultiValue) -> Result<MultiValue>;
    let table = lua.create_table()?;
    for (name, operation) in [("pack", pack as Operation), ("unpack", unpack), ("size", size)] {
        let budget = Arc::clone(budget);
        let function = move |lua: &Lua, (format, values): (LuaString, MultiValue)| {
            operation(
                lua,
                Format { rest: &format.as_bytes(), big_endian: false, alignment: 1, budget: &budget },
                values,
            )
        };
        table.set(name, lua.create_function(function)?)?;
    }
    Ok(table)
}

struct Format<'a> {
    rest: &'a [u8],
    big_endian: bool,
    alignment: usize,
    budget: &'a Budget,
}

struct Field {
    code: u8,
    offset: usize,
    /// 0 for a string of variable length.
    size: usize,
}

impl Format<'_> {
    fn number(&mut self, default: usize) -> Result<usize> {
        let (digits, rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        if digits.is_empty() {
            return Ok(default);
        }
        let number = String::from_utf8_lossy(digits).parse::<i32>();
        number.map(|number| number as usize).map_err(|_| Error::runtime("integral size overflow"))
    }

    /// The next field, placed at or after `offset`.
    fn field(&mut self, offset: usize) -> Result<Option<Field>> {
        while let Some(&code) = self.rest.split_off_first() {
            self.budget.check()?;
            let size = match code {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'i' | b'I' => self.number(4)?,
                b'c' => return Ok(Some(Field { code, offset, size: self.number(1)? })),
                b's' => 0,
                _ => {
                    self.option(code)?;
                    continue;
                }
            };
            if size > MAX_INTEGER_BYTES {
                return Err(Error::runtime(format!(
                    "integral size {size} is larger than limit of {MAX_INTEGER_BYTES}"
                )));
            }
            return Ok(Some(Field {
                code,
                offset: offset.next_multiple_of(size.clamp(1, self.alignment)),
                size,
            }));
        }
        Ok(None)
    }

    fn option(&mut self, code: u8) -> Result<()> {
        match code {
            b' ' => {}
            b'<' | b'>' => self.big_endian = code == b'>',
            b'!' => self.alignment = self.number(8)?,
            _ => return Err(Error::runtime(format!("invalid format option '{}'", code.escape_ascii()))),
        }
        if !self.alignment.is_power_of_two() {
            return Err(Error::runtime(format!("alignment {} is not a power of 2", self.alignment)));
        }
        Ok(())
    }
}

fn pack(lua: &Lua, mut format: Format<'_>, mut values: MultiValue) -> Result<MultiValue> {
    let mut out = Vec::new();
    while let Some(Field { code, offset, size }) = format.field(out.len())? {
        format.budget.check_output(offset)?;
        out.resize(offset, 0);
        if code == b'x' {
            out.push(0);
            continue;
        }
        let value =
            values.pop_front().ok_or_else(|| Error::runtime("bad argument to 'pack' (value expected)"))?;
        if matches!(code, b'c' | b's') {
            let text = lua.unpack::<LuaString>(value)?.as_bytes();
            let length = if size == 0 { text.len() } else { size };
            out.extend_from_slice(text.get(..length).ok_or_else(|| Error::runtime("string too short"))?);
            out.extend((code == b's').then_some(0));
            continue;
        }
        let number: f64 = lua.unpack(value)?;
        let bits = match code {
            b'f' => (number as f32).to_bits().into(),
            b'd' => number.to_bits(),
            _ => number as i128 as u64,
        };
        out.extend_from_slice(&bits.to_le_bytes());
        out.resize(offset + size, 0);
        if format.big_endian {
            out[offset..].reverse();
        }
    }
    lua.pack_multi(lua.create_string(&out[..])?)
}

fn unpack(lua: &Lua, mut format: Format<'_>, arguments: MultiValue) -> Result<MultiValue> {
    let (data, start): (LuaString, Option<u32>) = lua.unpack_multi(arguments)?;
    let data = data.as_bytes();
    let start = start.unwrap_or(1) as usize;
    let mut at = start.checked_sub(1).ok_or_else(|| Error::runtime("offset must be 1 or greater"))?;
    let too_short = || Error::runtime("bad argument #2 to 'unpack' (data string too short)");
    let mut values = MultiValue::new();
    while let Some(Field { code, offset, mut size }) = format.field(at)? {
        let rest = data.get(offset..).ok_or_else(too_short)?;
        if code == b's' {
            size = rest
                .iter()
                .position(|&byte| byte == 0)
                .ok_or_else(|| Error::runtime("unfinished string in data"))?;
        } else if code == b'c' && size == 0 {
            let previous = values.pop_back().as_ref().and_then(as_number);
            size = previous.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))? as usize;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        at = offset + size + usize::from(code == b's');
        match code {
            _ if values.len() == MAX_RESULTS => return Err(Error::runtime("too many results")),
            b'x' => {}
            b'c' | b's' => values.push_back(Value::String(lua.create_string(bytes)?)),
            _ => values.push_back(Value::Number(read_number(code, bytes, format.big_endian))),
        }
    }
    values.push_back(Value::Number((at + 1) as f64));
    Ok(values)
}

fn read_number(code: u8, bytes: &[u8], big_endian: bool) -> f64 {
    let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    let bits = if big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) };
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    match code {
        b'f' => f32::from_bits(bits as u32).into(),
        b'd' => f64::from_bits(bits),
        b'a'..=b'z' => ((bits << unused) as i64 >> unused) as f64,
        _ => bits as f64,
    }
}

fn size(lua: &Lua, mut format: Format<'_>, _: MultiValue) -> Result<MultiValue> {
    let mut end = 0;
    while let Some(field) = format.field(end)? {
        if field.size == 0 {
            return Err(Error::runtime("options 'c0' and 's' have undefined sizes"));
        }
        end = field.offset + field.size;
    }
    lua.pack_multi(end as f64)
}
