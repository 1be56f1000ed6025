//! These commands read and change the deadlines of hash fields, or read and write fields together with their deadlines.
//! Commands such as `HEXPIRE` reply with one code for each field.

use super::options::{Access, Expire, Fields, Lifetime};
use super::*;
use crate::commands::expire::Clock;

/// The replies for one field.
const NO_FIELD: i64 = -2;
const NO_DEADLINE: i64 = -1;
const NOT_CHANGED: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

const SETS_DEADLINES: Cost = Cost::Arguments(FIELD_DEADLINE);
const READS_DEADLINES: Cost = Cost::Arguments(2.0 * TREE_READ);
const VALKEY_CONDITIONS: &str = "`XX` may accompany `GT` or `LT`, as in Valkey.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(1540 "hexpire" -6, WRITE_FAST, ONE CHANGE, Hash "7.4.0" "O(log N) per field",
        "Sets when fields expire, in seconds from now.",
        "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
        &[], Mutate(|write, arguments| hexpire(write, arguments, Clock::SECONDS, "hexpire")), SETS_DEADLINES)
        .differs(VALKEY_CONDITIONS)
        .with_bookkeeping(|view, command| bookkeeping::hexpire(view, command, Clock::SECONDS)),
    row!(1541 "hpexpire" -6, WRITE_FAST, ONE CHANGE, Hash "7.4.0" "O(log N) per field",
        "Sets when fields expire, in milliseconds from now.",
        "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
        &[], Mutate(|write, arguments| hexpire(write, arguments, Clock::MILLISECONDS, "hpexpire")), SETS_DEADLINES)
        .differs(VALKEY_CONDITIONS)
        .with_bookkeeping(|view, command| bookkeeping::hexpire(view, command, Clock::MILLISECONDS)),
    row!(1542 "hexpireat" -6, WRITE_FAST, ONE CHANGE, Hash "7.4.0" "O(log N) per field",
        "Sets when fields expire, as a Unix time in seconds.",
        "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
        &[], Mutate(|write, arguments| hexpire(write, arguments, Clock::UNIX_SECONDS, "hexpireat")), SETS_DEADLINES)
        .differs(VALKEY_CONDITIONS)
        .with_bookkeeping(|view, command| bookkeeping::hexpire(view, command, Clock::UNIX_SECONDS)),
    row!(1543 "hpexpireat" -6, WRITE_FAST, ONE CHANGE, Hash "7.4.0" "O(log N) per field",
        "Sets when fields expire, as a Unix time in milliseconds.",
        "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]",
        &[], Mutate(|write, arguments| hexpire(write, arguments, Clock::UNIX_MILLISECONDS, "hpexpireat")),
        SETS_DEADLINES).differs(VALKEY_CONDITIONS)
        .with_bookkeeping(|view, command| bookkeeping::hexpire(view, command, Clock::UNIX_MILLISECONDS)),
    row!(1544 "httl" -5, READ_FAST, ONE LOOK, Hash "7.4.0" "O(log N) per field",
        "Returns how many seconds fields have left.", "key FIELDS numfields field [field ...]",
        &[VARIES], Read(|view, arguments| deadlines(view, arguments, view.now_ms, 1000)), READS_DEADLINES),
    row!(1545 "hpttl" -5, READ_FAST, ONE LOOK, Hash "7.4.0" "O(log N) per field",
        "Returns how many milliseconds fields have left.", "key FIELDS numfields field [field ...]",
        &[VARIES], Read(|view, arguments| deadlines(view, arguments, view.now_ms, 1)), READS_DEADLINES),
    row!(1546 "hexpiretime" -5, READ_FAST, ONE LOOK, Hash "7.4.0" "O(log N) per field",
        "Returns when fields expire, as a Unix time in seconds.", "key FIELDS numfields field [field ...]",
        &[], Read(|view, arguments| deadlines(view, arguments, view.store.clock_offset_ms, 1000)), READS_DEADLINES),
    row!(1547 "hpexpiretime" -5, READ_FAST, ONE LOOK, Hash "7.4.0" "O(log N) per field",
        "Returns when fields expire, as a Unix time in milliseconds.", "key FIELDS numfields field [field ...]",
        &[], Read(|view, arguments| deadlines(view, arguments, view.store.clock_offset_ms, 1)), READS_DEADLINES),
    row!(1548 "hpersist" -5, WRITE_FAST, ONE CHANGE, Hash "7.4.0" "O(log N) per field",
        "Removes the expiry of fields.", "key FIELDS numfields field [field ...]", &[], Mutate(hpersist),
        SETS_DEADLINES),
    row!(1549 "hgetex" -5, WRITE_FAST, ONE STEP, Hash "8.0.0" "O(log N) per field",
        "Returns the values of fields, and may change their expiry.",
        "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] \
         FIELDS numfields field [field ...]",
        &[], Mutate(hgetex), Elements(FIELD_DEADLINE, values_cost)).options_from(2).changed_in_version_5()
        .with_bookkeeping(bookkeeping::hgetex),
    row!(1550 "hsetex" -6, GROW_FAST, ONE CHANGE, Hash "8.0.0" "O(log N) per field",
        "Sets fields and their expiry.",
        "key [NX | XX] [FNX | FXX] \
         [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] \
         FIELDS numfields field value [field value ...]",
        &[], Mutate(hsetex), SETS_DEADLINES).options_from(2),
    row!(1551 "hgetdel" -5, WRITE_FAST, ONE TAKE, Hash "8.0.0" "O(log N) per field",
        "Returns the values of fields and deletes them.", "key FIELDS numfields field [field ...]",
        &[], Mutate(hgetdel), Elements(FIELD_DEADLINE, values_cost)).not_in_gossip("Use HMGET and HDEL."),
];

/// Edits each of the fields in turn, and replies with the results.
fn edit_each(
    write: &mut Write<'_>,
    key: &[u8],
    event: &'static str,
    fields: Fields<'_>,
    change: impl Fn(&mut Collection<'_>, &[u8]) -> Value,
) -> Reply {
    write.store.remove_if_expired(key, fields.names());
    let change_each = |hash: &mut Collection<'_>| Ok(array(fields.names().map(|field| change(hash, field))));
    write.edit_described(key, Kind::Hash, event, change_each, |edit, _| edit.lifetimes(fields.names()))
}

impl Lifetime {
    fn event(self, now_ms: u64) -> &'static str {
        match self {
            Lifetime::Until(deadline_ms) if deadline_ms <= now_ms => "hdel",
            Lifetime::Until(_) => "hexpire",
            Lifetime::Keep | Lifetime::Clear => "hpersist",
        }
    }

    /// Applies to a field that exists. A past deadline deletes it.
    fn apply(self, hash: &mut Collection<'_>, field: &[u8], now_ms: u64) -> i64 {
        match self {
            Lifetime::Until(deadline_ms) if deadline_ms <= now_ms => {
                hash.delete_field(field);
                DELETED
            }
            Lifetime::Until(deadline_ms) => {
                hash.set_field_deadline(field, deadline_ms);
                CHANGED
            }
            Lifetime::Clear if hash.persist_field(field) => CHANGED,
            Lifetime::Clear => NO_DEADLINE,
            Lifetime::Keep => NOT_CHANGED,
        }
    }
}

fn hexpire(write: &mut Write<'_>, arguments: &Arguments, clock: Clock, name: &str) -> Reply {
    hash(&write.view(), arguments)?;
    let Expire { deadline_ms, conditions, fields } = Expire::parse(write, arguments, clock, name)?;
    let (lifetime, now_ms) = (Lifetime::Until(deadline_ms), write.stamp_ms);
    edit_each(write, argument(arguments, 1), lifetime.event(now_ms), fields, |hash, field| {
        Value::Integer(match hash.field(field) {
            None => NO_FIELD,
            Some(_) if !conditions.allow(hash.field_deadline(field), deadline_ms) => NOT_CHANGED,
            Some(_) => lifetime.apply(hash, field, now_ms),
        })
    })
}

fn hpersist(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    hash(&write.view(), arguments)?;
    let (fields, now_ms) = (Fields::parse_all(arguments)?, write.stamp_ms);
    edit_each(write, argument(arguments, 1), "hpersist", fields, |hash, field| {
        let exists = hash.field(field).is_some();
        Value::Integer(if exists { Lifetime::Clear.apply(hash, field, now_ms) } else { NO_FIELD })
    })
}

/// Each field's time from `since_ms` to its deadline, rounded up to a whole unit.
fn deadlines(view: &View<'_>, arguments: &Arguments, since_ms: u64, unit_ms: u64) -> Reply {
    let hash = hash(view, arguments)?;
    Ok(array(Fields::parse_all(arguments)?.names().map(|field| match hash.field_deadline(field) {
        Some(deadline_ms) if deadline_ms > view.at_ms => {
            unsigned(deadline_ms.saturating_sub(since_ms).div_ceil(unit_ms))
        }
        None if hash.field(field).is_some() => Value::Integer(NO_DEADLINE),
        _ => Value::Integer(NO_FIELD),
    })))
}

/// Replies with the values of fields, and then applies `lifetime` to each.
fn get_and_apply(
    write: &mut Write<'_>,
    arguments: &Arguments,
    fields: Fields<'_>,
    lifetime: Lifetime,
) -> Reply {
    let (view, now_ms) = (write.view(), write.stamp_ms);
    let before = hash(&view, arguments)?;
    view.check_reply_size(
        fields.names().filter_map(|field| before.live_field(field, now_ms)).map(<[u8]>::len),
    )?;
    // While the clone lives, a write would copy the pages that it changes.
    drop(before);
    edit_each(write, argument(arguments, 1), lifetime.event(now_ms), fields, |hash, field| {
        let Some(value) = hash.field(field).map(copied) else { return Value::Null };
        lifetime.apply(hash, field, now_ms);
        value
    })
}

fn hgetex(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    hash(&write.view(), arguments)?;
    let Access { lifetime, fields, .. } = Access::parse(write, arguments, false)?;
    get_and_apply(write, arguments, fields, lifetime)
}

fn hgetdel(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    hash(&write.view(), arguments)?;
    get_and_apply(write, arguments, Fields::parse_all(arguments)?, Lifetime::Until(0))
}

fn hsetex(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let Access { lifetime, key_exists, fields_exist, fields } = Access::parse(write, arguments, true)?;
    let (key, now_ms) = (argument(arguments, 1), write.stamp_ms);
    write.store.remove_if_expired(key, fields.names());
    let set = |hash: &mut Collection<'_>| {
        let is_allowed = key_exists.is_none_or(|exists| hash.exists() == exists)
            && fields_exist
                .is_none_or(|exist| fields.names().all(|field| hash.field(field).is_some() == exist));
        if is_allowed {
            if lifetime == Lifetime::Clear {
                hash.persist_fields(fields.names());
            }
            hash.set_fields(fields.count, |index| fields.pair(index));
        }
        Ok(is_allowed)
    };
    let is_set = write.edit_described(key, Kind::Hash, "hset", set, |edit, _| edit.fields(fields.names()))?;
    if is_set && matches!(lifetime, Lifetime::Until(_)) {
        let limit = |hash: &mut Collection<'_>| {
            fields.names().for_each(|field| _ = lifetime.apply(hash, field, now_ms));
            Ok(())
        };
        let describe = |edit: &mut Edit<'_>, (): &()| edit.lifetimes(fields.names());
        write.edit_described(key, Kind::Hash, lifetime.event(now_ms), limit, describe)?;
    }
    Ok(number(is_set))
}
