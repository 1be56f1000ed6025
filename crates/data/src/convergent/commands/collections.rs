//! What the commands of several collection types share in a gossip keyspace.

use std::sync::Arc;

use keypact_resp::{ErrorReply, Value};

use super::super::edit::ITEM_BYTES;
use super::super::item::{Cell, Item, Section};
use super::{Call, Reply, count, keys, scratch};
use crate::commands::scan::{CURSOR_BITS, ScanOptions, cursor};
use crate::entry::relocation::suitability::MAX_ELEMENTS;

/// Nodes of cluster version 2 merge and delete a value on their main thread.
const VERSION_2_MAX_ELEMENTS: usize = 250_000;

/// Marks the cursors of a collection in a gossip keyspace. Other keyspaces list the elements in another order, and their cursors have 32 bits.
const GOSSIP_CURSOR: u64 = 1 << CURSOR_BITS;

/// Deleting a collection is one delta, so its size is limited.
pub(crate) fn check_len(call: &Call<'_, '_>, len: usize) -> Result<(), ErrorReply> {
    let settings = call.edit.origin.settings;
    let limit = if settings.is_version_2 { VERSION_2_MAX_ELEMENTS } else { MAX_ELEMENTS };
    if len > limit && !settings.is_restoring {
        return Err(ErrorReply::err(format!(
            "a collection in a gossip keyspace holds at most {limit} elements"
        )));
    }
    Ok(())
}

pub(crate) fn check_growth<'a>(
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

pub(crate) fn put(call: &mut Call<'_, '_>, section: Section, pairs: &[(&[u8], &[u8])]) -> Reply {
    let key = call.typed_key(section)?;
    let bytes: usize =
        pairs.iter().map(|(field, value)| key.len() + field.len() + value.len() + ITEM_BYTES).sum();
    call.edit.check_capacity(key.len() + bytes)?;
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

pub(crate) fn remove(call: &mut Call<'_, '_>, section: Section) -> Reply {
    let (key, fields) = (call.typed_key(section)?, call.arguments(2));
    call.edit.check_removals(call.command.arguments().len())?;
    let (event, mut removed) = (call.name(), 0);
    call.edit.change(key, section, event, |edit| {
        removed = fields.filter(|field| edit.delete_cell(Cell::new(key, section, field))).count();
        removed > 0
    });
    count(removed)
}

pub(crate) fn cell<'a>(call: &Call<'a, '_>, section: Section) -> Result<Cell<'a>, ErrorReply> {
    Ok(Cell::new(call.typed_key(section)?, section, call.argument(2)))
}

pub(crate) fn contains(call: &mut Call<'_, '_>, section: Section) -> Reply {
    count(call.edit.items().contains(cell(call, section)?).into())
}

pub(crate) fn len(call: &mut Call<'_, '_>, section: Section) -> Reply {
    count(call.edit.items().section_len(call.typed_key(section)?, section))
}

pub(crate) fn list<T>(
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

pub(crate) fn names(call: &Call<'_, '_>, section: Section) -> Result<Vec<Value>, ErrorReply> {
    list(call, section, |cell| call.bulk(cell.field))
}

pub(crate) fn scan(call: &mut Call<'_, '_>, section: Section) -> Reply {
    let cursor = cursor(call.argument(2))?;
    let (key, mut found) = (call.typed_key(section)?, Vec::new());
    if call.edit.items().kind(key).is_none() {
        return keys::scan_reply(0, found);
    }
    let options = ScanOptions::parse(call.command.arguments(), section.kind(), call.command.is_revised())?;
    let mark = if call.command.is_version_5() { GOSSIP_CURSOR } else { 0 };
    // An unmarked cursor is from the time before the key moved into this keyspace, so the scan starts over.
    let start = if cursor < mark { 0 } else { cursor & !GOSSIP_CURSOR };
    let cells = call.edit.items().fields(key, section, start).map(|entry| (entry.order.1, entry.item.cell()));
    let next = keys::page(cells, options.count, |cell| {
        if keys::matches(options.pattern, cell.field) {
            found.push(call.bulk(cell.field));
            found.extend((section != Section::Set && !options.omits_values).then(|| call.value(cell)));
        }
    });
    keys::scan_reply(if next == 0 { 0 } else { next | mark }, found)
}

pub(crate) fn pick(call: &mut Call<'_, '_>, key: &[u8], section: Section) -> Option<Arc<Item>> {
    let mut ranks = call.edit.items().section_ranks(key, section);
    let rank = ranks.nth(call.random_below(ranks.len()))?;
    call.edit.items().by_key().get(rank).map(|entry| entry.item.clone())
}

pub(crate) fn random(call: &mut Call<'_, '_>, section: Section) -> Reply {
    if call.command.argument(2).is_some() {
        return scratch::read(call);
    }
    pick(call, call.typed_key(section)?, section).map_or(Ok(Value::Null), |item| call.bulk(item.field()))
}
