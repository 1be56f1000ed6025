//! The `cmsgpack` library.

use std::sync::Arc;

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};
use rmp::{Marker, encode};

use super::bridge::{self, Stack};
use super::convert::as_number;
use super::json::array_shape;
use super::limits::{Budget, MAX_RESULTS};

/// Deeper tables are packed as nil, which also ends cycles.
const MAX_PACK_DEPTH: usize = 16;
const MAX_UNPACK_DEPTH: usize = 200;

pub(super) fn library(lua: &Lua, budget: &Arc<Budget>) -> Result<Table> {
    let table = lua.create_table()?;
    let shared = Arc::clone(budget);
    let pack_all = move |lua: &Lua, values: MultiValue| {
        if values.is_empty() {
            return Err(Error::runtime("MessagePack pack needs input."));
        }
        let mut out = Vec::new();
        values.iter().try_for_each(|value| pack(value, 0, &mut out, &shared))?;
        lua.create_string(&out[..])
    };
    table.set("pack", lua.create_function(pack_all)?)?;
    for name in ["unpack", "unpack_one", "unpack_limit"] {
        let function = move |lua: &Lua, (text, first, second): (LuaString, Option<usize>, Option<usize>)| {
            let (limit, offset) = match name {
                "unpack" => (None, None),
                "unpack_one" => (Some(1), first),
                _ => (first, second),
            };
            unpack(lua, &text.as_bytes(), limit, offset.unwrap_or(0))
        };
        table.set(name, lua.create_function(function)?)?;
    }
    Ok(table)
}

fn pack(value: &Value, depth: usize, out: &mut Vec<u8>, budget: &Budget) -> Result<()> {
    budget.check_output(out.len())?;
    match (value, as_number(value)) {
        (_, Some(number))
            if number.fract() == 0.0 && (i64::MIN as f64..i64::MAX as f64).contains(&number) =>
        {
            encode::write_sint(out, number as i64).map_err(Error::runtime)?;
        }
        (_, Some(number)) if f64::from(number as f32) == number => {
            encode::write_f32(out, number as f32).map_err(Error::runtime)?;
        }
        (_, Some(number)) => encode::write_f64(out, number).map_err(Error::runtime)?,
        (Value::Boolean(truth), _) => out.push(if *truth { Marker::True } else { Marker::False }.to_u8()),
        (Value::String(text), _) => {
            let text = text.as_bytes();
            encode::write_str_len(out, text.len() as u32).map_err(Error::runtime)?;
            out.extend_from_slice(&text);
        }
        (Value::Table(table), _) if depth < MAX_PACK_DEPTH => pack_table(table, depth + 1, out, budget)?,
        _ => out.push(Marker::Null.to_u8()),
    }
    Ok(())
}

fn pack_table(table: &Table, depth: usize, out: &mut Vec<u8>, budget: &Budget) -> Result<()> {
    if let Some((count, highest)) = array_shape(table, budget)?
        && count == highest
    {
        encode::write_array_len(out, count as u32).map_err(Error::runtime)?;
        return (1..=count).try_for_each(|index| pack(&table.raw_get(index)?, depth, out, budget));
    }
    let count = table.pairs::<Value, Value>().try_fold(0, |count, _| budget.check().map(|()| count + 1))?;
    encode::write_map_len(out, count).map_err(Error::runtime)?;
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair?;
        pack(&key, depth, out, budget)?;
        pack(&value, depth, out, budget)?;
    }
    Ok(())
}

/// With a limit, the first result is the offset of the next value, or -1 at the end.
fn unpack(lua: &Lua, text: &[u8], limit: Option<usize>, offset: usize) -> Result<MultiValue> {
    let beyond =
        || Error::runtime(format!("Start offset {offset} greater than input length {}.", text.len()));
    let mut decoder = Decoder { rest: text.get(offset..).ok_or_else(beyond)? };
    let mut values = MultiValue::new();
    while !decoder.rest.is_empty() && limit.is_none_or(|limit| values.len() < limit) {
        if values.len() == MAX_RESULTS {
            return Err(Error::runtime(
                "too many return values at once; use unpack_one or unpack_limit instead.",
            ));
        }
        values.push_back(bridge::build(lua, |stack| decoder.push_value(stack, 0))?);
    }
    if limit.is_some() {
        let next = if decoder.rest.is_empty() { -1.0 } else { (text.len() - decoder.rest.len()) as f64 };
        values.push_front(Value::Number(next));
    }
    Ok(values)
}

/// Puts values straight on the interpreter's stack. Bad input raises an error there.
struct Decoder<'a> {
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn take(&mut self, stack: Stack<'_>, length: usize) -> &'a [u8] {
        self.rest.split_off(..length).unwrap_or_else(|| stack.raise("Missing bytes in input."))
    }

    /// The number or length that belongs to a marker.
    fn operand(&mut self, stack: Stack<'_>, marker: Marker) -> u64 {
        use Marker::*;
        let width = match marker {
            FixPos(n) | FixStr(n) | FixArray(n) | FixMap(n) => return n.into(),
            U8 | I8 | Str8 | Bin8 => 1,
            U16 | I16 | Str16 | Bin16 | Array16 | Map16 => 2,
            U32 | I32 | F32 | Str32 | Bin32 | Array32 | Map32 => 4,
            U64 | I64 | F64 => 8,
            _ => 0,
        };
        self.take(stack, width).iter().fold(0, |number, &byte| number << 8 | u64::from(byte))
    }

    fn push_value(&mut self, stack: Stack<'_>, depth: usize) {
        use Marker::*;
        stack.check_budget();
        let marker = Marker::from_u8(self.take(stack, 1)[0]);
        let operand = self.operand(stack, marker);
        match marker {
            Null => stack.push_nil(),
            True | False => stack.push_boolean(marker == True),
            FixPos(_) | U8 | U16 | U32 | U64 => stack.push_number(operand as f64),
            FixNeg(number) => stack.push_number(number.into()),
            I8 => stack.push_number((operand as i8).into()),
            I16 => stack.push_number((operand as i16).into()),
            I32 => stack.push_number((operand as i32).into()),
            I64 => stack.push_number(operand as i64 as f64),
            F32 => stack.push_number(f32::from_bits(operand as u32).into()),
            F64 => stack.push_number(f64::from_bits(operand)),
            FixStr(_) | Str8 | Str16 | Str32 | Bin8 | Bin16 | Bin32 => {
                stack.push_string(self.take(stack, operand as usize))
            }
            FixArray(_) | Array16 | Array32 => self.push_table(stack, operand, false, depth + 1),
            FixMap(_) | Map16 | Map32 => self.push_table(stack, operand, true, depth + 1),
            _ => stack.raise("Bad data format in input."),
        }
    }

    fn push_table(&mut self, stack: Stack<'_>, length: u64, has_keys: bool, depth: usize) {
        if depth > MAX_UNPACK_DEPTH {
            stack.raise("MessagePack input is nested too deeply.");
        }
        stack.push_fields(1..=length, |index| {
            match has_keys {
                true => self.push_value(stack, depth),
                false => stack.push_number(index as f64),
            }
            self.push_value(stack, depth);
        });
    }
}
