//! The `cjson` library. Lua strings are bytes, so neither direction requires UTF-8.

mod decode;
mod encode;
mod settings;

use std::sync::Arc;

use mlua::{Lua, LuaString, Result, Table, Value};

pub(super) use encode::array_shape;
pub(super) use settings::Settings;

use super::limits::Budget;
use settings::Instance;

/// Both directions recurse on the stack of the event loop, so this holds whatever a script sets.
const MAX_DEPTH: usize = 200;
/// The field of a metatable that makes a table an array, also when it is empty.
const ARRAY_MARK: &str = "__is_cjson_array";

pub(super) fn library(lua: &Lua, budget: &Arc<Budget>) -> Result<Table> {
    module(lua, budget, &Instance::Global)
}

fn module(lua: &Lua, budget: &Arc<Budget>, instance: &Instance) -> Result<Table> {
    let table = lua.create_table_from([("_NAME", "cjson"), ("_VERSION", "2.1.0")])?;
    table.set("null", Value::NULL)?;
    let (shared, own) = (Arc::clone(budget), instance.clone());
    let encode = move |lua: &Lua, value: Value| {
        lua.create_string(&encode::encode(&value, own.settings(lua), &shared)?[..])
    };
    table.set("encode", lua.create_function(encode)?)?;
    let (shared, own) = (Arc::clone(budget), instance.clone());
    let decode =
        move |lua: &Lua, text: LuaString| decode::decode(lua, &text.as_bytes(), own.settings(lua), &shared);
    table.set("decode", lua.create_function(decode)?)?;
    let shared = Arc::clone(budget);
    let new = move |lua: &Lua, ()| module(lua, &shared, &Instance::separate(lua)?);
    table.set("new", lua.create_function(new)?)?;
    instance.add_functions(lua, &table)?;
    Ok(table)
}
