//! The `bit` library: operations on signed 32-bit integers.

use mlua::{Lua, Result, Table, Variadic};

type Unary = fn(i32) -> i32;
type Binary = fn(i32, i32) -> i32;

fn to_bits(number: f64) -> i32 {
    number.round_ties_even().rem_euclid(4_294_967_296.0) as u32 as i32
}

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let table = lua.create_table()?;
    let unary: [(_, Unary); 3] = [("tobit", |a| a), ("bnot", |a| !a), ("bswap", i32::swap_bytes)];
    for (name, operation) in unary {
        table.set(name, lua.create_function(move |_, a: f64| Ok(operation(to_bits(a))))?)?;
    }
    let folds: [(_, Binary); 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, operation) in folds {
        let fold = move |_: &Lua, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.iter().copied().map(to_bits).fold(to_bits(first), operation))
        };
        table.set(name, lua.create_function(fold)?)?;
    }
    let shifts: [(_, Binary); 5] = [
        ("lshift", |a, n| a << n),
        ("rshift", |a, n| (a as u32 >> n) as i32),
        ("arshift", |a, n| a >> n),
        ("rol", |a, n| a.rotate_left(n as u32)),
        ("ror", |a, n| a.rotate_right(n as u32)),
    ];
    for (name, operation) in shifts {
        let shift = move |_: &Lua, (a, n): (f64, f64)| Ok(operation(to_bits(a), to_bits(n) & 31));
        table.set(name, lua.create_function(shift)?)?;
    }
    let to_hex = |_: &Lua, (a, digits): (f64, Option<f64>)| {
        let digits = digits.map_or(8, to_bits);
        let text = format!("{:08x}", to_bits(a)).split_off(8 - digits.unsigned_abs().min(8) as usize);
        Ok(if digits < 0 { text.to_uppercase() } else { text })
    };
    table.set("tohex", lua.create_function(to_hex)?)?;
    Ok(table)
}
