//! Commands on keys of any type, and on the whole partition.

use std::collections::BTreeSet;

use bytes::Bytes;
use keypact_resp::{Bulks, ErrorReply, Value};

use super::super::Store;
use super::super::edit::ITEM_BYTES;
use super::super::item::{NEVER, Section};
use super::super::items::{Entry, Items};
use super::{Call, Reply, count};
use crate::arguments::SYNTAX;
use crate::commands::expire::{Clock, Conditions, invalid_time};
use crate::commands::scan::{ScanOptions, cursor};
use crate::entry::relocation::Selection;
use crate::events::Class;
use crate::integer::integer_or_error;
use crate::{Command, glob};

/// `DBSIZE` examines this many passed deadlines, and assumes that each further one hides one key.
const DEADLINES_EXAMINED: usize = 4_096;

/// Returns whether the key existed. An expired value is deleted too, so that no concurrent extension brings it back.
pub(crate) fn delete(call: &mut Call<'_, '_>, key: &[u8]) -> bool {
    call.edit.replace_hidden(key);
    let existed = call.edit.delete_key(key);
    if existed {
        call.edit.notify(Class::Generic, "del", key);
    }
    existed
}

pub(crate) fn del(call: &mut Call<'_, '_>) -> Reply {
    call.edit.check_deletion(call.arguments(1))?;
    count(call.arguments(1).filter(|key| delete(call, key)).count())
}

pub(crate) fn exists(call: &mut Call<'_, '_>) -> Reply {
    count(call.arguments(1).filter(|key| call.edit.items().kind(key).is_some()).count())
}

pub(crate) fn kind(call: &mut Call<'_, '_>) -> Reply {
    Ok(Value::Simple(call.edit.items().kind(call.argument(1)).map_or("none", Section::type_name)))
}

/// `OBJECT IDLETIME` and `OBJECT FREQ`.
pub(crate) fn access_figure(call: &mut Call<'_, '_>) -> Reply {
    Ok(call.edit.store().access_figure(call.command, call.edit.origin.settings.eviction, call.now_ms()))
}

pub(crate) fn expire(call: &mut Call<'_, '_>, clock: Clock) -> Reply {
    let conditions = Conditions::parse(call.command.arguments())?;
    let number = integer_or_error(call.argument(2))?;
    let at_ms = clock.milliseconds(number, call.now_ms()).ok_or_else(|| invalid_time(call.name()))?;
    if !conditions.allow(call.edit.items().expiry_time_ms(call.argument(1), call.now_ms()), at_ms) {
        return count(0);
    }
    let at_ms = at_ms.try_into().unwrap_or(0);
    expire_at(call, if clock.relative { call.relative_deadline(at_ms) } else { at_ms })
}

pub(crate) fn expire_at(call: &mut Call<'_, '_>, at_ms: u64) -> Reply {
    let key = call.argument(1);
    if call.edit.items().kind(key).is_none() {
        return count(0);
    }
    if at_ms <= call.now_ms() {
        call.edit.check_deletion([key])?;
        delete(call, key);
    } else {
        call.edit.check_capacity(key.len() + ITEM_BYTES)?;
        call.edit.set_deadline(key, at_ms);
        call.edit.notify(Class::Generic, if at_ms == NEVER { "persist" } else { "expire" }, key);
    }
    count(1)
}

pub(crate) fn persist(call: &mut Call<'_, '_>) -> Reply {
    if call.edit.items().expires_at(call.argument(1)).is_some() { expire_at(call, NEVER) } else { count(0) }
}

/// The deadline relative to `since_ms`, rounded to `unit_ms`; -1 without one, -2 without the key.
pub(crate) fn deadline(call: &Call<'_, '_>, since_ms: u64, unit_ms: u64) -> Reply {
    let (items, key) = (call.edit.items(), call.argument(1));
    let rounded = |at_ms: u64| (at_ms.saturating_sub(since_ms).saturating_add(unit_ms / 2) / unit_ms) as i64;
    Ok(Value::Integer(
        items.kind(key).map_or(-2, |_| items.expiry_time_ms(key, call.now_ms()).map_or(-1, rounded)),
    ))
}

pub(crate) fn flush(call: &mut Call<'_, '_>) -> Reply {
    let known = |option: &[u8]| option.eq_ignore_ascii_case(b"async") || option.eq_ignore_ascii_case(b"sync");
    if call.command.arguments().len() > 2 || !call.arguments(1).all(known) {
        return Err(SYNTAX);
    }
    call.edit.delete_all();
    crate::containment::injected::note_flush();
    Ok(Value::ok())
}

pub(crate) fn dbsize(call: &mut Call<'_, '_>) -> Reply {
    let (items, now_ms) = (call.edit.items(), call.now_ms());
    let due = items.due(now_ms);
    let examined = due.min(DEADLINES_EXAMINED);
    let mut hidden: BTreeSet<&[u8]> =
        items.deadlines().range(0..examined).map(|due| due.item.key()).collect();
    hidden.retain(|key| items.kind(key).is_some() && items.kind_at(key, now_ms).is_none());
    count(items.keys().saturating_sub(hidden.len() + due - examined))
}

/// The first entry of each key from `cursor` on, with the key's visible type.
fn walk(items: &Items, cursor: u64, now_ms: u64) -> impl Iterator<Item = (&Entry, Option<Section>)> {
    let mut entries =
        items.by_key().iter_from(items.by_key().rank(|entry| entry.order.0 < cursor)).peekable();
    std::iter::from_fn(move || {
        let first = entries.next()?;
        let (key, section) = (first.item.key(), first.item.section);
        if entries.peek().is_some_and(|next| next.order.0 == first.order.0) {
            entries = items.by_key().iter_from(items.section_ranks(key, Section::HashResets).end).peekable();
        }
        Some((first, if section.is_value() { Some(section) } else { items.kind_at(key, now_ms) }))
    })
}

/// Visits `count` elements, and any more with the same hash. Returns the next hash, or 0 at the end.
pub(crate) fn page<T>(
    elements: impl Iterator<Item = (u64, T)>,
    count: usize,
    mut visit: impl FnMut(T),
) -> u64 {
    let mut previous = 0;
    for (visited, (hash, element)) in elements.enumerate() {
        if visited >= count && hash != previous {
            return hash;
        }
        previous = hash;
        visit(element);
    }
    0
}

pub(crate) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    pattern == b"*" || glob::matches(pattern, text)
}

pub(crate) fn scan(call: &mut Call<'_, '_>) -> Reply {
    let cursor = cursor(call.argument(1))?;
    let options = ScanOptions::parse(call.command.arguments(), None, call.command.is_revised())?;
    let wanted = |kind: Section| {
        options.kind.is_none_or(|name| name.eq_ignore_ascii_case(kind.type_name().as_bytes()))
    };
    let mut found = Vec::new();
    let keys = walk(call.edit.items(), cursor, call.now_ms()).map(|key| (key.0.order.0, key));
    let next = page(keys, options.count, |(entry, kind)| {
        if kind.is_some_and(wanted) && matches(options.pattern, entry.item.key()) {
            found.push(call.bulk(entry.item.key()));
        }
    });
    scan_reply(next, found)
}

pub(crate) fn scan_reply(next: u64, found: Vec<Reply>) -> Reply {
    Ok(Value::Array(vec![
        Value::bulk(next.to_string()),
        Value::Array(found.into_iter().collect::<Result<_, _>>()?),
    ]))
}

fn visible_keys<'a>(call: &'a Call<'_, '_>, cursor: u64) -> impl Iterator<Item = &'a [u8]> {
    walk(call.edit.items(), cursor, call.now_ms()).filter_map(|(entry, kind)| kind.map(|_| entry.item.key()))
}

pub(crate) fn keys(call: &mut Call<'_, '_>) -> Reply {
    let found = visible_keys(call, 0).filter(|key| matches(call.argument(1), key));
    found.map(|key| call.bulk(key)).collect::<Result<_, _>>().map(Value::Array)
}

pub(crate) fn randomkey(call: &mut Call<'_, '_>) -> Reply {
    let rank = call.random_below(call.edit.items().by_key().len());
    let cursor = call.edit.items().by_key().get(rank).map_or(0, |entry| entry.order.0);
    visible_keys(call, cursor)
        .chain(visible_keys(call, 0))
        .next()
        .map_or(Ok(Value::Null), |key| call.bulk(key))
}

/// Answers a fence for a new keyspace's prefix. It can only check this replica: one that is cut off cannot be fenced.
pub(crate) fn check_prefix(call: &mut Call<'_, '_>) -> Reply {
    if visible_keys(call, 0).any(|key| key.starts_with(call.argument(1))) {
        return Err(ErrorReply::fixed("NOTEMPTY", "a key with this prefix exists"));
    }
    Ok(Value::ok())
}

/// Answers a relocation's `estimate`, with the selected keys, their bytes and their items. Expired keys count until they are deleted.
pub(crate) fn estimate(call: &mut Call<'_, '_>) -> Reply {
    let items = call.edit.items();
    let (keys, bytes) = match Selection::decode(call.argument(2)).ok_or(SYNTAX)? {
        Selection::All => (items.keys(), items.bytes()),
        selection => items.measure(|key| selection.contains(None, key)),
    };
    let share = items.by_key().len() as u128 * bytes as u128 / items.bytes().max(1) as u128;
    Ok(Value::Array(vec![count(keys)?, count(bytes)?, count(share as usize)?]))
}

/// A `KEYS` command that runs in steps over a snapshot.
#[derive(Debug)]
pub struct KeyListing {
    snapshot: Store,
    pattern: Bytes,
    now_ms: u64,
    cursor: u64,
    found: Bulks,
}

impl KeyListing {
    /// Keys examined in one step.
    pub const STEP_KEYS: usize = 8_192;

    /// `None` unless the command is `KEYS` and needs more than one step.
    #[must_use]
    pub fn new(store: &Store, command: &Command, now_ms: u64) -> Option<KeyListing> {
        let is_long = command.spec().name == "keys" && store.key_count() > KeyListing::STEP_KEYS;
        let pattern = Bytes::copy_from_slice(command.argument(1).filter(|_| is_long)?);
        Some(KeyListing { snapshot: store.clone(), pattern, now_ms, cursor: 0, found: Bulks::default() })
    }

    /// Does one step. The last returns the reply, and the snapshot for [`Store::discard`].
    pub fn step(&mut self) -> Option<(Value, Store)> {
        let keys = walk(&self.snapshot.items, self.cursor, self.now_ms).map(|key| (key.0.order.0, key));
        self.cursor = page(keys, KeyListing::STEP_KEYS, |(entry, kind)| {
            if kind.is_some() && matches(&self.pattern, entry.item.key()) {
                self.found.push(entry.item.key());
            }
        });
        (self.cursor == 0)
            .then(|| (Value::Bulks(std::mem::take(&mut self.found)), std::mem::take(&mut self.snapshot)))
    }
}
