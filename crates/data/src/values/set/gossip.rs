//! This module implements the set commands in a gossip keyspace, where a member is stored like a hash field without a value.

use keypact_resp::{ErrorReply, Value};

use crate::arguments::SYNTAX;
use crate::convergent::commands::collections::{cell, check_len, pick, put};
use crate::convergent::commands::{Call, Reply, count};
use crate::convergent::edit::{Edit, ITEM_BYTES};
use crate::convergent::item::{Cell, Section};
use crate::integer::integer;
use crate::store::slot::Slot;

pub(crate) fn sadd(call: &mut Call<'_, '_>) -> Reply {
    put(call, Section::Set, &call.arguments(2).map(|member| (member, &b""[..])).collect::<Vec<_>>())
}

pub(crate) fn smove(call: &mut Call<'_, '_>) -> Reply {
    let [from, target] = [1, 2].map(|at| Cell::new(call.argument(at), Section::Set, call.argument(3)));
    if call.has(from.key, Section::Set)? {
        call.has(target.key, Section::Set)?;
    }
    let is_found = call.edit.items().contains(from);
    if is_found && from.key != target.key {
        let is_new = !call.edit.items().contains(target);
        if is_new {
            check_len(call, call.edit.items().section_len(target.key, Section::Set) + 1)?;
        }
        call.edit.check_capacity(from.key.len() + 2 * target.key.len() + target.field.len() + ITEM_BYTES)?;
        call.edit.change(from.key, Section::Set, "srem", |edit| edit.delete_cell(from));
        call.edit.change(target.key, Section::Set, "sadd", |edit| {
            edit.delete_cell(target);
            edit.put(target, b"");
            is_new
        });
    }
    count(is_found.into())
}

pub(crate) fn smismember(call: &mut Call<'_, '_>) -> Reply {
    let first = cell(call, Section::Set)?;
    let found = |field| Value::Integer(call.edit.items().contains(Cell { field, ..first }).into());
    Ok(Value::Array(call.arguments(2).map(found).collect()))
}

pub(crate) fn spop(call: &mut Call<'_, '_>) -> Reply {
    if call.command.argument(3).is_some() {
        return Err(SYNTAX);
    }
    let requested = call.command.argument(2);
    let wanted = requested.map_or(Some(1), |text| usize::try_from(integer(text)?).ok());
    let wanted = wanted.ok_or(ErrorReply::fixed("ERR", "value is out of range, must be positive"))?;
    let key = call.typed_key(Section::Set)?;
    call.edit.check_removals(wanted.min(call.edit.items().key_len(key, 1)))?;
    let mut popped = Vec::new();
    while popped.len() < wanted
        && let Some(item) = pick(call, key, Section::Set)
    {
        call.edit.update(key, Section::Set, |edit| edit.delete_cell(item.cell()));
        popped.push(Value::bulk(item.field().to_vec()));
    }
    call.edit.conclude(key, Section::Set, "spop", !popped.is_empty());
    Ok(if requested.is_some() { Value::Set(popped) } else { popped.pop().unwrap_or(Value::Null) })
}

/// Writes a whole value to a key that has none.
pub(super) fn write_value(edit: &mut Edit<'_>, slot: &Slot) {
    for (member, _) in slot.collection().fields() {
        edit.put(Cell::new(slot.key(), Section::Set, member), b"");
    }
}
