//! Hashes and sets, and what other collections share with them. A set member is stored like a hash field without a value.

use std::sync::Arc;

use keypact_resp::{ErrorReply, Value};

use super::super::edit::ITEM_BYTES;
use super::super::item::{Cell, Item, Section};
use super::{Call, Reply, count, keys, scratch, strings};
use crate::commands::scan::{ScanOptions, cursor};
use crate::commands::{NOT_A_FLOAT, SYNTAX, error, require};
use crate::extended::Extended;
use crate::integer::{integer, integer_or_error};
use crate::relocation::suitability::MAX_ELEMENTS;
use crate::types::Kind;

/// Nodes of cluster version 2 merge and delete a value on their main thread.
const VERSION_2_MAX_ELEMENTS: usize = 250_000;

/// Deleting a collection is one delta, so its size is limited.
pub(super) fn check_len(call: &Call<'_, '_>, len: usize) -> Result<(), ErrorReply> {
    let settings = call.edit.origin.settings;
    let limit = if settings.is_version_2 { VERSION_2_MAX_ELEMENTS } else { MAX_ELEMENTS };
    if len > limit && !settings.is_restoring {
        return Err(ErrorReply::err(format!(
            "a collection in a gossip keyspace holds at most {limit} elements"
        )));
    }
    Ok(())
}

pub(super) fn check_growth<'a>(
    call: &Call<'_, '_>,
    section: Section,
    fields: impl Iterator<Item = &'a [u8]>,
) -> Result<(), ErrorReply> {
    let (items, key) = (call.edit.items(), call.argument(1));
    let len = items.section_len(key, section);
    check_len(call, len + call.command.arguments().len()).or_else(|_| {
        match fields.filter(|field| !items.contains(Cell::new(key, section, field))).count() {
            0 => Ok(()),
            new => check_len(call, len + new),
        }
    })
}

fn put(call: &mut Call<'_, '_>, section: Section, pairs: &[(&[u8], &[u8])]) -> Reply {
    let key = call.typed_key(section)?;
    let bytes: usize =
        pairs.iter().map(|(field, value)| key.len() + field.len() + value.len() + ITEM_BYTES).sum();
    call.edit.check_room(key.len() + bytes)?;
    check_growth(call, section, pairs.iter().map(|(field, _)| *field))?;
    let mut added = 0;
    call.edit.change(key, section, if section == Section::Hash { "hset" } else { "sadd" }, |edit| {
        // An existing member gets a new dot too, so that it survives a concurrent removal.
        for (field, value) in pairs {
            let cell = Cell::new(key, section, field);
            added += usize::from(!edit.delete_cell(cell));
            edit.put(cell, value);
        }
        added > 0 || section == Section::Hash
    });
    count(added)
}

pub(super) fn hset(call: &mut Call<'_, '_>) -> Reply {
    put(call, Section::Hash, &call.pairs(2)?.collect::<Vec<_>>())
}

pub(super) fn sadd(call: &mut Call<'_, '_>) -> Reply {
    put(call, Section::Set, &call.arguments(2).map(|member| (member, &b""[..])).collect::<Vec<_>>())
}

pub(super) fn remove(call: &mut Call<'_, '_>, section: Section) -> Reply {
    let (key, fields) = (call.typed_key(section)?, call.arguments(2));
    call.edit.check_removals(call.command.arguments().len())?;
    let (event, mut removed) = (call.name(), 0);
    call.edit.change(key, section, event, |edit| {
        removed = fields.filter(|field| edit.delete_cell(Cell::new(key, section, field))).count();
        removed > 0
    });
    count(removed)
}

pub(super) fn smove(call: &mut Call<'_, '_>) -> Reply {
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
        call.edit.check_room(from.key.len() + 2 * target.key.len() + target.field.len() + ITEM_BYTES)?;
        call.edit.change(from.key, Section::Set, "srem", |edit| edit.delete_cell(from));
        call.edit.change(target.key, Section::Set, "sadd", |edit| {
            edit.delete_cell(target);
            edit.put(target, b"");
            is_new
        });
    }
    count(is_found.into())
}

fn cell<'a>(call: &Call<'a, '_>, section: Section) -> Result<Cell<'a>, ErrorReply> {
    Ok(Cell::new(call.typed_key(section)?, section, call.argument(2)))
}

pub(super) fn hincrby(call: &mut Call<'_, '_>) -> Reply {
    let by = integer_or_error(call.argument(3))?;
    let cell = cell(call, Section::Hash)?;
    check_growth(call, Section::Hash, std::iter::once(cell.field))?;
    strings::increment(call, cell, by, ErrorReply::fixed("ERR", "hash value is not an integer"))
}

pub(super) fn hincrbyfloat(call: &mut Call<'_, '_>) -> Reply {
    let by = Extended::parse(call.argument(3)).ok_or(NOT_A_FLOAT)?;
    require(by.is_finite(), "value is NaN or Infinity")?;
    let cell = cell(call, Section::Hash)?;
    check_growth(call, Section::Hash, std::iter::once(cell.field))?;
    strings::increment_float(call, cell, by, error("hash value is not a float"))
}

pub(super) fn hget(call: &mut Call<'_, '_>) -> Reply {
    call.value(cell(call, Section::Hash)?)
}

pub(super) fn hstrlen(call: &mut Call<'_, '_>) -> Reply {
    count(call.edit.items().value(cell(call, Section::Hash)?).map_or(0, |text| text.len()))
}

pub(super) fn hmget(call: &mut Call<'_, '_>) -> Reply {
    let first = cell(call, Section::Hash)?;
    call.arguments(2)
        .map(|field| call.value(Cell { field, ..first }))
        .collect::<Result<_, _>>()
        .map(Value::Array)
}

pub(super) fn contains(call: &mut Call<'_, '_>, section: Section) -> Reply {
    count(call.edit.items().contains(cell(call, section)?).into())
}

pub(super) fn smismember(call: &mut Call<'_, '_>) -> Reply {
    let first = cell(call, Section::Set)?;
    let found = |field| Value::Integer(call.edit.items().contains(Cell { field, ..first }).into());
    Ok(Value::Array(call.arguments(2).map(found).collect()))
}

pub(super) fn len(call: &mut Call<'_, '_>, section: Section) -> Reply {
    count(call.edit.items().section_len(call.typed_key(section)?, section))
}

fn list<T>(
    call: &Call<'_, '_>,
    section: Section,
    show: impl Fn(Cell<'_>) -> Result<T, ErrorReply>,
) -> Result<Vec<T>, ErrorReply> {
    call.edit
        .items()
        .fields(call.typed_key(section)?, section, 0)
        .map(|entry| show(entry.item.cell()))
        .collect()
}

pub(super) fn names(call: &Call<'_, '_>, section: Section) -> Result<Vec<Value>, ErrorReply> {
    list(call, section, |cell| call.bulk(cell.field))
}

pub(super) fn hvals(call: &mut Call<'_, '_>) -> Reply {
    list(call, Section::Hash, |cell| call.value(cell)).map(Value::Array)
}

pub(super) fn hgetall(call: &mut Call<'_, '_>) -> Reply {
    list(call, Section::Hash, |cell| Ok((call.bulk(cell.field)?, call.value(cell)?))).map(Value::Map)
}

pub(super) fn scan(call: &mut Call<'_, '_>, section: Section) -> Reply {
    let cursor = cursor(call.argument(2))?;
    let (key, mut found) = (call.typed_key(section)?, Vec::new());
    if call.edit.items().kind(key).is_none() {
        return keys::scan_reply(0, found);
    }
    let kind = match section {
        Section::Hash => Kind::Hash,
        Section::Set => Kind::Set,
        _ => Kind::SortedSet,
    };
    let options = ScanOptions::parse(call.command.arguments(), Some(kind), call.command.is_revised())?;
    let cells =
        call.edit.items().fields(key, section, cursor).map(|entry| (entry.order.1, entry.item.cell()));
    let next = keys::page(cells, options.count, |cell| {
        if keys::matches(options.pattern, cell.field) {
            found.push(call.bulk(cell.field));
            found.extend((section != Section::Set && !options.omits_values).then(|| call.value(cell)));
        }
    });
    keys::scan_reply(next, found)
}

fn pick(call: &mut Call<'_, '_>, key: &[u8], section: Section) -> Option<Arc<Item>> {
    let mut ranks = call.edit.items().section_ranks(key, section);
    let rank = ranks.nth(call.random_below(ranks.len()))?;
    call.edit.items().by_key().get(rank).map(|entry| entry.item.clone())
}

pub(super) fn random(call: &mut Call<'_, '_>, section: Section) -> Reply {
    if call.command.argument(2).is_some() {
        return scratch::read(call);
    }
    pick(call, call.typed_key(section)?, section).map_or(Ok(Value::Null), |item| call.bulk(item.field()))
}

pub(super) fn spop(call: &mut Call<'_, '_>) -> Reply {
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
