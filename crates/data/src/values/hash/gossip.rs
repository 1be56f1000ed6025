//! This module implements the hash commands in a gossip keyspace, where each field is a register or a counter of its own.

use keypact_resp::{ErrorReply, Value};

use crate::arguments::{NOT_A_FLOAT, error, require};
use crate::convergent::commands::collections::{cell, check_growth, list, put};
use crate::convergent::commands::{Call, Reply, count};
use crate::convergent::edit::Edit;
use crate::convergent::item::{Cell, Section};
use crate::extended::Extended;
use crate::integer::integer_or_error;
use crate::store::slot::Slot;
use crate::values::string::gossip as strings;

pub(crate) fn hset(call: &mut Call<'_, '_>) -> Reply {
    put(call, Section::Hash, &call.pairs(2)?.collect::<Vec<_>>())
}

pub(crate) fn hincrby(call: &mut Call<'_, '_>) -> Reply {
    let by = integer_or_error(call.argument(3))?;
    let cell = cell(call, Section::Hash)?;
    check_growth(call, Section::Hash, std::iter::once(cell.field))?;
    strings::increment(call, cell, by, ErrorReply::fixed("ERR", "hash value is not an integer"))
}

pub(crate) fn hincrbyfloat(call: &mut Call<'_, '_>) -> Reply {
    let by = Extended::parse(call.argument(3)).ok_or(NOT_A_FLOAT)?;
    require(by.is_finite(), "value is NaN or Infinity")?;
    let cell = cell(call, Section::Hash)?;
    check_growth(call, Section::Hash, std::iter::once(cell.field))?;
    strings::increment_float(call, cell, by, error("hash value is not a float"))
}

pub(crate) fn hget(call: &mut Call<'_, '_>) -> Reply {
    call.value(cell(call, Section::Hash)?)
}

pub(crate) fn hstrlen(call: &mut Call<'_, '_>) -> Reply {
    count(call.edit.items().value(cell(call, Section::Hash)?).map_or(0, |text| text.len()))
}

pub(crate) fn hmget(call: &mut Call<'_, '_>) -> Reply {
    let first = cell(call, Section::Hash)?;
    call.arguments(2)
        .map(|field| call.value(Cell { field, ..first }))
        .collect::<Result<_, _>>()
        .map(Value::Array)
}

pub(crate) fn hvals(call: &mut Call<'_, '_>) -> Reply {
    list(call, Section::Hash, |cell| call.value(cell)).map(Value::Array)
}

pub(crate) fn hgetall(call: &mut Call<'_, '_>) -> Reply {
    list(call, Section::Hash, |cell| Ok((call.bulk(cell.field)?, call.value(cell)?))).map(Value::Map)
}

/// Writes a whole value to a key that has none.
pub(super) fn write_value(edit: &mut Edit<'_>, slot: &Slot) {
    for (field, value) in slot.collection().fields() {
        edit.put(Cell::new(slot.key(), Section::Hash, field), value);
    }
}
