//! This module implements the hash commands.
//!
//! A stored hash may still hold expired fields. Reads skip them, and a write such as `HSET` first removes those that it
//! names. `HSET` is described to the change feed with its own arguments, and a command on one field, such as `HSETNX`, by
//! the resulting value and deadline.

mod bookkeeping;
pub(crate) mod expiry;
mod options;

use super::gossip;
use crate::Command;
use crate::command::reach;
use crate::convergent::commands::collections;
use crate::extended::Extended;
use crate::table::prelude::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(60 "hset" -4, GROW_FAST, ONE CHANGE, Hash "2.0.0" "O(log N) per field",
        "Sets fields and counts the new ones.", "key field value [field value ...]",
        &[], Mutate(|write, arguments| set(write, arguments, "hset")), Cost::Arguments(TREE_READ))
        .gossip(gossip::hset, Work::Named).gossip_differs(reasons::LAST_WINS).reaching(reach::field_pairs),
    row!(61 "hmset" -4, GROW_FAST, ONE CHANGE, Hash "2.0.0" "O(log N) per field",
        "Sets fields.", "key field value [field value ...]",
        &[], Mutate(|write, arguments| set(write, arguments, "hmset").map(|_| Value::ok())),
        Cost::Arguments(TREE_READ)).gossip(|call| gossip::hset(call).map(|_| Value::ok()), Work::Named)
        .gossip_differs(reasons::LAST_WINS).reaching(reach::field_pairs),
    row!(62 "hsetnx" 4, GROW_FAST, ONE INSERT, Hash "2.0.0" "O(log N)",
        "Sets a field unless it exists.", "key field value", &[], Mutate(hsetnx), Cost::Arguments(TREE_READ))
        .not_in_gossip(reasons::CONDITIONAL).reaching(reach::field_pairs),
    row!(63 "hget" 3, READ_FAST, ONE LOOK, Hash "2.0.0" "O(log N)",
        "Returns a field's value.", "key field", &[], Read(hget), Elements(TREE_READ, values_cost))
        .gossip(gossip::hget, Work::Named),
    row!(64 "hmget" -3, READ_FAST, ONE LOOK, Hash "2.0.0" "O(log N) per field",
        "Returns the values of several fields.", "key field [field ...]", &[], Read(hmget),
        Elements(TREE_READ, values_cost)).gossip(gossip::hmget, Work::Named).changed_in_version_5(),
    row!(65 "hdel" -3, WRITE_FAST, ONE DELETE, Hash "2.0.0" "O(log N) per field",
        "Deletes fields.", "key field [field ...]", &[], Mutate(hdel), Cost::Arguments(TREE_WRITE))
        .gossip(|call| collections::remove(call, Section::Hash), Work::Named).gossip_differs(reasons::WRITES_SURVIVE)
        .reaching(reach::each_field),
    row!(66 "hlen" 2, READ_FAST, ONE META, Hash "2.0.0" "O(1)",
        "Counts the fields.", "key", &[], Read(hlen), CONSTANT)
        .gossip(|call| collections::len(call, Section::Hash), Work::Named),
    row!(67 "hstrlen" 3, READ_FAST, ONE META, Hash "3.2.0" "O(log N)",
        "Returns the length of a field's value.", "key field", &[], Read(hstrlen), Cost::Arguments(TREE_READ))
        .gossip(gossip::hstrlen, Work::Named),
    row!(68 "hexists" 3, READ_FAST, ONE META, Hash "2.0.0" "O(log N)",
        "Tests whether a field exists.", "key field", &[], Read(hexists), Cost::Arguments(TREE_READ))
        .gossip(|call| collections::contains(call, Section::Hash), Work::Named),
    row!(69 "hkeys" 2, Flags::READONLY, ONE LOOK, Hash "2.0.0" "O(N)",
        "Lists the fields.", "key", &[ORDER_VARIES], Read(hkeys), Data(WORD, |meter| whole_cost(meter, ITEM)))
        .gossip(|call| collections::names(call, Section::Hash).map(Value::Array), Work::Whole),
    row!(70 "hvals" 2, Flags::READONLY, ONE LOOK, Hash "2.0.0" "O(N)",
        "Lists the values.", "key", &[ORDER_VARIES], Read(hvals), Data(WORD, |meter| whole_cost(meter, ITEM)))
        .gossip(gossip::hvals, Work::Whole),
    row!(71 "hgetall" 2, Flags::READONLY, ONE LOOK, Hash "2.0.0" "O(N)",
        "Lists the fields with their values.", "key", &[ORDER_VARIES], Read(hgetall),
        Data(WORD, |meter| whole_cost(meter, 2.0 * ITEM))).gossip(gossip::hgetall, Work::Whole),
    row!(72 "hincrby" 4, GROW_FAST, ONE STEP, Hash "2.0.0" "O(log N)",
        "Adds to an integer field.", "key field increment", &[], Mutate(hincrby), Cost::Arguments(TREE_READ))
        .gossip(gossip::hincrby, Work::Named).gossip_differs(reasons::INCREMENTS_ADD).reaching(reach::field_pairs),
    row!(73 "hincrbyfloat" 4, GROW_FAST, ONE STEP, Hash "2.6.0" "O(log N)",
        "Adds to a decimal field.", "key field increment", &[], Mutate(hincrbyfloat),
        Cost::Arguments(10.0 * TREE_READ)).gossip_since_3(gossip::hincrbyfloat, Work::Named)
        .gossip_differs(reasons::INCREMENTS_ADD).reaching(reach::field_pairs),
    row!(74 "hrandfield" -2, Flags::READONLY, ONE LOOK, Hash "6.2.0" "O(M log N)",
        "Picks fields at random.", "key [count [WITHVALUES]]", &[VARIES], Read(hrandfield),
        Data(WORD, |meter| Ok(random::cost(meter, Kind::Hash)? + expired_cost(meter))))
        .gossip(|call| collections::random(call, Section::Hash), Work::Sample).changed_in_version_5(),
    row!(75 "hscan" -3, Flags::READONLY, ONE LOOK, Hash "2.8.0" "O(log N + M)",
        "Lists fields incrementally.", "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        &[VARIES], Read(|view, arguments| scan::scan_collection(view, arguments, Kind::Hash)),
        Data(WORD, |meter| scan::collection_cost(meter, Kind::Hash)))
        .newer_options(|arguments| scan::has_flag(arguments, "novalues"))
        .gossip(|call| collections::scan(call, Section::Hash), Work::Scan).changed_in_version_5(),
];

/// The hash, which may still hold expired fields.
fn hash<'a>(view: &View<'a>, arguments: &Arguments) -> Result<Collection<'a>, ErrorReply> {
    view.collection(argument(arguments, 1), Kind::Hash)
}

/// The hash without its expired fields.
fn live_hash<'a>(view: &View<'a>, arguments: &Arguments) -> Result<Collection<'a>, ErrorReply> {
    Ok(hash(view, arguments)?.without_expired(view.at_ms))
}

/// Returns the arguments that include every field on which the reply to a read depends, or `None` if it may depend on any field.
pub(crate) fn named_fields(command: &Command) -> Option<impl Iterator<Item = &[u8]>> {
    let names_fields = matches!(
        command.spec().name,
        "hget" | "hmget" | "hexists" | "hstrlen" | "httl" | "hpttl" | "hexpiretime" | "hpexpiretime"
    );
    names_fields.then(|| command.arguments().iter().skip(2))
}

/// Wraps [`Write::edit_described`] for a command on one field, which is the second argument.
fn edit_field(
    write: &mut Write<'_>,
    arguments: &Arguments,
    event: &'static str,
    change: impl FnOnce(&mut Collection<'_>) -> Reply,
) -> Reply {
    write.store.remove_if_expired(argument(arguments, 1), [argument(arguments, 2)].into_iter());
    write.edit_described(argument(arguments, 1), Kind::Hash, event, change, |edit, _| {
        edit.fields([argument(arguments, 2)].into_iter())
    })
}

fn set(write: &mut Write<'_>, arguments: &Arguments, name: &str) -> Reply {
    if !arguments.len().is_multiple_of(2) {
        return Err(wrong_arity(name));
    }
    let pair = |index| (argument(arguments, 2 + 2 * index), argument(arguments, 3 + 2 * index));
    let fields = || arguments.iter().skip(2).step_by(2);
    write.store.remove_if_expired(argument(arguments, 1), fields());
    let set = |hash: &mut Collection<'_>| {
        hash.persist_fields(fields());
        Ok(number(hash.set_fields(arguments.len() / 2 - 1, pair)))
    };
    write.edit_described(
        argument(arguments, 1),
        Kind::Hash,
        "hset",
        set,
        as_given(Operation::SetFields, arguments),
    )
}

fn hsetnx(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (field, value) = (argument(arguments, 2), argument(arguments, 3));
    edit_field(write, arguments, "hset", |hash| {
        Ok(number(hash.field(field).is_none() && hash.set_field(field, value)))
    })
}

fn hget(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(hash(view, arguments)?
        .live_field(argument(arguments, 2), view.at_ms)
        .map_or(Value::Null, |value| view.bulk(value)))
}

fn hmget(view: &View<'_>, arguments: &Arguments) -> Reply {
    let hash = hash(view, arguments)?;
    let values: Vec<_> = arguments.iter().skip(2).map(|field| hash.live_field(field, view.at_ms)).collect();
    view.check_reply_size(values.iter().flatten().map(|value| value.len()))?;
    Ok(array(values.into_iter().map(|value| value.map_or(Value::Null, |value| view.bulk(value)))))
}

fn hdel(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.store.remove_if_expired(argument(arguments, 1), arguments.iter().skip(2));
    let remove = |hash: &mut Collection<'_>| {
        hash.persist_fields(arguments.iter().skip(2));
        Ok(number(hash.remove_fields(arguments.len() - 2, |index| argument(arguments, 2 + index))))
    };
    let describe = as_given(Operation::DeleteFields, arguments);
    write.edit_described(argument(arguments, 1), Kind::Hash, "hdel", remove, describe)
}

fn hlen(view: &View<'_>, arguments: &Arguments) -> Reply {
    let hash = hash(view, arguments)?;
    Ok(number(hash.len().saturating_sub(hash.expired_count(view.at_ms))))
}

fn hstrlen(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(hash(view, arguments)?.live_field(argument(arguments, 2), view.at_ms).map_or(0, <[u8]>::len)))
}

fn hexists(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(hash(view, arguments)?.live_field(argument(arguments, 2), view.at_ms).is_some()))
}

fn hkeys(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(array(live_hash(view, arguments)?.fields().map(|(field, _)| view.bulk(field))))
}

fn hvals(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(array(live_hash(view, arguments)?.fields().map(|(_, value)| view.bulk(value))))
}

fn hgetall(view: &View<'_>, arguments: &Arguments) -> Reply {
    let hash = live_hash(view, arguments)?;
    view.check_range(&hash, 0..hash.len())?;
    Ok(Value::Map(hash.fields().map(|(field, value)| (view.bulk(field), view.bulk(value))).collect()))
}

fn hincrby(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (field, increment) = (argument(arguments, 2), integer_at(arguments, 3)?);
    edit_field(write, arguments, "hincrby", |hash| {
        let old = hash.field(field).map_or(Some(0), integer).ok_or(error("hash value is not an integer"))?;
        let sum = old.checked_add(increment).ok_or(OVERFLOW)?;
        hash.set_field(field, itoa::Buffer::new().format(sum).as_bytes());
        Ok(Value::Integer(sum))
    })
}

fn hincrbyfloat(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (field, increment) =
        (argument(arguments, 2), Extended::parse(argument(arguments, 3)).ok_or(NOT_A_FLOAT)?);
    require(increment.add(Extended::ZERO).is_some(), "value is NaN or Infinity")?;
    edit_field(write, arguments, "hincrbyfloat", |hash| {
        let old = hash.field(field).map_or(Some(Extended::ZERO), Extended::parse);
        let sum = old.ok_or(error("hash value is not a float"))?.add(increment).ok_or(NOT_FINITE)?.to_text();
        hash.set_field(field, sum.as_bytes());
        Ok(Value::bulk(sum))
    })
}

fn hrandfield(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (count, with_values) = random::parse_count(arguments, "withvalues")?;
    random_fields(view, &live_hash(view, arguments)?, count, with_values)
}

pub(crate) fn random_fields(
    view: &View<'_>,
    map: &Collection<'_>,
    count: Option<i64>,
    with_values: bool,
) -> Reply {
    let mut picked = map.fields_at(random::ranks(view, map, count.unwrap_or(1))?.into_iter());
    Ok(match count {
        None => picked.next().map_or(Value::Null, |(field, _)| view.bulk(field)),
        Some(_) if with_values => {
            pairs(view.resp3, picked.map(|(field, value)| [view.bulk(field), view.bulk(value)]))
        }
        Some(_) => array(picked.map(|(field, _)| view.bulk(field))),
    })
}

fn values_cost(meter: &Meter<'_>) -> Estimate {
    let (hash, count) = (meter.first(Kind::Hash)?, meter.arguments.len() - 2);
    let bound = count as f64 * hash.largest_item_bytes() as f64 * BYTE;
    if bound <= count as f64 * TREE_READ || count > cost::PROBED {
        return Ok(cost::sample_ns(&hash, count, 0.0).min(bound));
    }
    let values = meter.arguments.iter().skip(2).filter_map(|field| hash.field(field));
    Ok(values.map(|value| value.len() as f64 * BYTE).sum())
}

fn whole_cost(meter: &Meter<'_>, each_ns: f64) -> Estimate {
    Ok(cost::whole_ns(&meter.first(Kind::Hash)?, each_ns) + expired_cost(meter))
}

/// What [`live_hash`] adds.
fn expired_cost(meter: &Meter<'_>) -> f64 {
    match meter.store.contents.field_deadlines.len() {
        0 => 0.0,
        _ => meter.each_key(1..2, |slot| meter.expired_fields_ns(slot)),
    }
}
