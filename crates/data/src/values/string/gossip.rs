//! This module implements the string and counter commands in a gossip keyspace. A command checks that its writes fit the
//! delta before it changes anything.

use keypact_resp::{ErrorReply, Value};

use super::commands::increx::{IncrEx, Step};
use super::commands::msetex::MSetEx;
use super::commands::options::{Accepts, Condition, Options};
use crate::arguments::{NOT_A_FLOAT, NOT_FINITE, wrong_arity};
use crate::commands::expire::{Clock, Expiry};
use crate::convergent::commands::{Call, Reply, count, keys, reasons, unsupported};
use crate::convergent::edit::{Edit, ITEM_BYTES};
use crate::convergent::item::{Cell, Section};
use crate::convergent::value::decimal;
use crate::events::Class;
use crate::extended::Extended;
use crate::integer::{NOT_AN_INTEGER, integer, integer_or_error};
use crate::store::slot::Slot;

pub(crate) fn get(call: &mut Call<'_, '_>) -> Reply {
    // A string hides every other type, so only a miss needs the type check.
    let value = call.value(Cell::string(call.argument(1)))?;
    if value.is_null() {
        call.typed_key(Section::String)?;
    }
    Ok(value)
}

pub(crate) fn mget(call: &mut Call<'_, '_>) -> Reply {
    call.arguments(1).map(|key| call.value(Cell::string(key))).collect::<Result<_, _>>().map(Value::Array)
}

pub(crate) fn strlen(call: &mut Call<'_, '_>) -> Reply {
    count(
        call.edit.items().value(Cell::string(call.typed_key(Section::String)?)).map_or(0, |text| text.len()),
    )
}

fn string_bytes(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ITEM_BYTES
}

fn replace(call: &mut Call<'_, '_>, value: &[u8], deadline: Option<u64>, keep_ttl: bool) -> Reply {
    let key = call.argument(1);
    let deadline_bytes = if deadline.is_some() || keep_ttl { key.len() } else { 0 };
    call.edit.check_capacity(string_bytes(key, value) + deadline_bytes)?;
    call.edit.check_deletion([key])?;
    put(call, key, value, deadline, keep_ttl);
    Ok(Value::ok())
}

fn put(call: &mut Call<'_, '_>, key: &[u8], value: &[u8], deadline: Option<u64>, keep_ttl: bool) {
    if deadline.is_some_and(|at_ms| at_ms < call.now_ms()) {
        keys::delete(call, key);
        return;
    }
    let kept = keep_ttl.then(|| call.edit.items().expires_at(key)).flatten();
    if !call.edit.delete_key(key) {
        call.edit.notify(Class::New, "new", key);
    }
    call.edit.put(Cell::string(key), value);
    call.edit.notify(Class::String, "set", key);
    if let Some(at_ms) = deadline.or(kept) {
        call.edit.set_deadline(key, at_ms);
    }
    if deadline.is_some() {
        call.edit.notify(Class::Generic, "expire", key);
    }
}

fn requested_deadline(call: &Call<'_, '_>, expiry: Expiry) -> Result<Option<u64>, ErrorReply> {
    let Expiry::At(clock, index) = expiry else { return Ok(None) };
    let at_ms = clock.positive_deadline(call.argument(index), call.now_ms(), call.name())?;
    Ok(Some(if clock.relative { call.relative_deadline(at_ms) } else { at_ms }))
}

pub(crate) fn set(call: &mut Call<'_, '_>) -> Reply {
    let options = Options::parse(call.command.arguments(), 3, Accepts::set(call.command.is_revised()))?;
    let deadline = requested_deadline(call, options.expiry)?;
    match options.condition {
        Condition::Always => {}
        Condition::Compare(..) => return Err(unsupported("set ifeq|ifne|ifdeq|ifdne", reasons::CONDITIONAL)),
        Condition::Missing if call.argument(2) == b"0" && !call.edit.origin.settings.is_version_2 => {
            return start_counter(call, deadline, options.get);
        }
        Condition::Missing | Condition::Present => {
            return Err(unsupported("set nx|xx", reasons::CONDITIONAL));
        }
    }
    let reply = if options.get { get(call)? } else { Value::ok() };
    replace(call, call.argument(2), deadline, options.keep_ttl).map(|_| reply)
}

/// Executes `SET key 0 NX`. It writes an increment of zero, so no other increment is lost, however many replicas find the key missing.
fn start_counter(call: &mut Call<'_, '_>, deadline: Option<u64>, returns_old: bool) -> Reply {
    let key = call.argument(1);
    if call.edit.items().kind(key).is_some() {
        return if returns_old { get(call) } else { Ok(Value::Null) };
    }
    call.edit.check_capacity(2 * (key.len() + ITEM_BYTES))?;
    // A counter that expires at once has still replaced the old value.
    call.edit.replace_hidden(key);
    if deadline.is_none_or(|at_ms| at_ms >= call.now_ms()) {
        call.edit.change(key, Section::String, "set", |edit| {
            edit.increment(Cell::string(key), 0, None);
            true
        });
        if let Some(at_ms) = deadline {
            call.edit.set_deadline(key, at_ms);
            call.edit.notify(Class::Generic, "expire", key);
        }
    }
    Ok(if returns_old { Value::Null } else { Value::ok() })
}

pub(crate) fn setex(call: &mut Call<'_, '_>, clock: Clock) -> Reply {
    replace(call, call.argument(3), requested_deadline(call, Expiry::At(clock, 2))?, false)
}

pub(crate) fn mset(call: &mut Call<'_, '_>) -> Reply {
    call.edit.check_capacity(call.pairs(1)?.map(|(key, value)| string_bytes(key, value)).sum())?;
    call.edit.check_deletion(call.command.keys())?;
    for (key, value) in call.pairs(1)? {
        put(call, key, value, None, false);
    }
    Ok(Value::ok())
}

pub(crate) fn msetex(call: &mut Call<'_, '_>) -> Reply {
    let parsed = MSetEx::parse(call.command.arguments(), call.now_ms())?;
    if parsed.options.condition != Condition::Always {
        return Err(unsupported("msetex nx|xx", reasons::CONDITIONAL));
    }
    let deadline = requested_deadline(call, parsed.options.expiry)?;
    let pairs: Vec<_> = parsed.keys().map(|at| (call.argument(at), call.argument(at + 1))).collect();
    let bytes = pairs.iter().map(|(key, value)| string_bytes(key, value) + key.len() + ITEM_BYTES);
    call.edit.check_capacity(bytes.sum())?;
    call.edit.check_deletion(call.command.keys())?;
    for (key, value) in pairs {
        put(call, key, value, deadline, parsed.options.keep_ttl);
    }
    count(1)
}

pub(crate) fn delex(call: &mut Call<'_, '_>) -> Reply {
    match call.command.arguments().len() {
        2 => keys::del(call),
        4 => Err(unsupported("delex ifeq|ifne|ifdeq|ifdne", reasons::CONDITIONAL)),
        _ => Err(wrong_arity("delex")),
    }
}

pub(crate) fn increx(call: &mut Call<'_, '_>) -> Reply {
    let parsed = IncrEx::parse(call.command.arguments())?;
    let by = match parsed.step {
        Step::Integer { by, lower: i64::MIN, upper: i64::MAX }
            if !parsed.saturates && !parsed.keeps_deadline =>
        {
            by
        }
        Step::Integer { .. } => {
            return Err(unsupported("increx lbound|ubound|saturate|enx", reasons::CONDITIONAL));
        }
        Step::Float { .. } => return Err(unsupported("increx byfloat", "Use INCRBYFLOAT.")),
    };
    let (deadline, key) = (requested_deadline(call, parsed.expiry)?, call.typed_key(Section::String)?);
    let before = call.edit.items().value(Cell::string(key)).map_or(Ok(0), |text| integer_or_error(&text))?;
    let reply = |value, added| Ok(Value::Array(vec![Value::Integer(value), Value::Integer(added)]));
    let Some(after) = before.checked_add(by) else { return reply(before, 0) };
    // Nothing may fail after the increment.
    call.edit.check_capacity(4 * (key.len() + ITEM_BYTES))?;
    call.edit.check_deletion([key])?;
    add(call, by)?;
    if let Some(at_ms) = deadline {
        keys::expire_at(call, at_ms)?;
    } else if parsed.expiry == Expiry::Persist {
        keys::persist(call)?;
    }
    reply(after, by)
}

pub(crate) fn getset(call: &mut Call<'_, '_>) -> Reply {
    let old = get(call)?;
    replace(call, call.argument(2), None, false).map(|_| old)
}

pub(crate) fn getdel(call: &mut Call<'_, '_>) -> Reply {
    let old = get(call)?;
    if old.is_null() {
        return Ok(old);
    }
    keys::del(call).map(|_| old)
}

pub(crate) fn getex(call: &mut Call<'_, '_>) -> Reply {
    let options = Options::parse(call.command.arguments(), 2, Accepts::GetEx)?;
    let value = get(call)?;
    if value.is_null() {
        return Ok(value);
    }
    if let Some(at_ms) = requested_deadline(call, options.expiry)? {
        keys::expire_at(call, at_ms)?;
    } else if options.expiry == Expiry::Persist {
        keys::persist(call)?;
    }
    Ok(value)
}

pub(crate) fn incrby(call: &mut Call<'_, '_>) -> Reply {
    add(call, integer_or_error(call.argument(2))?)
}

pub(crate) fn decrby(call: &mut Call<'_, '_>) -> Reply {
    let by = integer_or_error(call.argument(2))?.checked_neg();
    add(call, by.ok_or(ErrorReply::fixed("ERR", "decrement would overflow"))?)
}

pub(crate) fn add(call: &mut Call<'_, '_>, by: i64) -> Reply {
    increment(call, Cell::string(call.typed_key(Section::String)?), by, NOT_AN_INTEGER)
}

pub(crate) fn increment(
    call: &mut Call<'_, '_>,
    cell: Cell<'_>,
    by: i64,
    not_an_integer: ErrorReply,
) -> Reply {
    let before =
        call.edit.items().value(cell).map_or(Some(0), |text| integer(&text)).ok_or(not_an_integer)?;
    let after =
        before.checked_add(by).ok_or(ErrorReply::fixed("ERR", "increment or decrement would overflow"))?;
    call.edit.check_capacity(2 * cell.key.len() + cell.field.len() + ITEM_BYTES)?;
    call.edit.change(
        cell.key,
        cell.section,
        if cell.section == Section::Hash { "hincrby" } else { "incrby" },
        |edit| {
            edit.increment(cell, by, None);
            true
        },
    );
    Ok(Value::Integer(after))
}

pub(crate) fn incrbyfloat(call: &mut Call<'_, '_>) -> Reply {
    let cell = Cell::string(call.typed_key(Section::String)?);
    increment_float(call, cell, Extended::parse(call.argument(2)).ok_or(NOT_A_FLOAT)?, NOT_A_FLOAT)
}

/// Rounds the sum as Redis does, and counts the exact difference that this makes.
pub(crate) fn increment_float(
    call: &mut Call<'_, '_>,
    cell: Cell<'_>,
    by: Extended,
    not_a_float: ErrorReply,
) -> Reply {
    let (parts, event) = (call.edit.items().parts(cell), call.name());
    let before = parts.shown(cell.section).map_or(Some(Extended::ZERO), |text| Extended::parse(&text));
    let after = before.ok_or(not_a_float)?.add(by).and_then(decimal).ok_or(NOT_FINITE)?;
    let (text, difference) = (after.to_string(), after - &parts.exact_number().ok_or(NOT_FINITE)?);
    call.edit.check_capacity(2 * (cell.key.len() + text.len()) + cell.field.len() + ITEM_BYTES)?;
    call.edit.change(cell.key, cell.section, event, |edit| {
        edit.increment(cell, 0, Some(difference));
        true
    });
    Ok(Value::bulk(text))
}

/// Writes a whole value to a key that has none.
pub(super) fn write_value(edit: &mut Edit<'_>, slot: &Slot) {
    edit.put(Cell::string(slot.key()), &slot.text().whole());
}
