//! This module implements the list commands in a gossip keyspace, where an element is a register whose field is its position.

use std::sync::Arc;

use keypact_resp::{ErrorReply, Value};

use super::commands::{ENDS, parse_lpos};
use super::moves::ListMove;
use crate::Command;
use crate::arguments::{NO_SUCH_KEY, either, error, negatable, rank_range, symmetric, zero_is_all};
use crate::commands::blocking::parse_timeout;
use crate::commands::reply::{array, copied, number};
use crate::convergent::Store;
use crate::convergent::commands::{Call, Reply, collections, count, pops};
use crate::convergent::cost::PROBED;
use crate::convergent::edit::{Edit, ITEM_BYTES};
use crate::convergent::item::Item;
use crate::convergent::item::Section::List;
use crate::convergent::ranking::Ranking;
use crate::integer::{integer, integer_or_error};
use crate::store::slot::Slot;

/// Inserts the elements so that the first gets `rank`, and returns the new length.
fn insert(
    call: &mut Call<'_, '_>,
    key: &[u8],
    rank: usize,
    elements: &[&[u8]],
    event: &'static str,
) -> Reply {
    let len = call.edit.items().ranking(key, List).len() + elements.len();
    collections::check_len(call, len)?;
    let each_bytes = call.edit.insertion_bytes(key, rank);
    call.edit.check_capacity(
        elements.iter().map(|element| each_bytes + element.len()).sum::<usize>() + key.len(),
    )?;
    call.edit.change(key, List, event, |edit| {
        edit.insert_elements(key, rank, elements);
        true
    });
    count(len)
}

fn push_to(call: &mut Call<'_, '_>, key: &[u8], right: bool, mut elements: Vec<&[u8]>) -> Reply {
    call.has(key, List)?;
    if right {
        return insert(call, key, call.edit.items().ranking(key, List).len(), &elements, "rpush");
    }
    elements.reverse();
    insert(call, key, 0, &elements, "lpush")
}

pub(crate) fn push(call: &mut Call<'_, '_>, right: bool) -> Reply {
    push_to(call, call.argument(1), right, call.arguments(2).collect())
}

pub(crate) fn push_existing(call: &mut Call<'_, '_>, right: bool) -> Reply {
    if call.has(call.argument(1), List)? { push(call, right) } else { count(0) }
}

pub(crate) fn lmove(call: &mut Call<'_, '_>) -> Reply {
    move_element(call, either(call.argument(3), ENDS)?, either(call.argument(4), ENDS)?, 5)
}

/// Pushes before it pops, so that a wrong destination changes nothing and a rotated list keeps its deadline.
pub(crate) fn move_element(call: &mut Call<'_, '_>, from: bool, to: bool, timeout_at: usize) -> Reply {
    call.command.argument(timeout_at).map(|text| parse_timeout(text, true)).transpose()?;
    let source = call.ranking(List)?;
    let Some(item) = source.get(source.end(1, from).start).map(|entry| entry.item.clone()) else {
        return Ok(Value::Null);
    };
    call.charge(item.value().len())?;
    push_to(call, call.argument(2), to, vec![item.value()])?;
    call.edit.change(item.key(), List, pops::event(List, from), |edit| edit.delete_cell(item.cell()));
    Ok(copied(item.value()))
}

pub(crate) fn lmovem(call: &mut Call<'_, '_>) -> Reply {
    let (request, source) = (ListMove::parse(call.command.arguments())?, call.ranking(List)?);
    let taken: Vec<_> = source.range(request.ranks(source.len()), request.reverses()).cloned().collect();
    if taken.is_empty() {
        return Ok(Value::NullArray);
    }
    let moved: Vec<Value> =
        taken.iter().map(|entry| call.bulk(entry.item.value())).collect::<Result<_, _>>()?;
    // Nothing may fail after the push.
    call.edit.check_removals(taken.len())?;
    push_to(call, call.argument(2), request.to_tail, request.pushed(&moved))?;
    pops::remove(call, &taken, pops::event(List, request.from_tail))?;
    Ok(Value::Array(moved))
}

/// The element at the index in the second argument.
fn indexed(call: &Call<'_, '_>) -> Result<Option<Arc<Item>>, ErrorReply> {
    let (list, index) = (call.ranking(List)?, integer_or_error(call.argument(2))?);
    Ok(list.range(rank_range(index, index, list.len()), false).next().map(|entry| entry.item.clone()))
}

pub(crate) fn lindex(call: &mut Call<'_, '_>) -> Reply {
    let item = if call.has(call.argument(1), List)? { indexed(call)? } else { None };
    item.map_or(Ok(Value::Null), |item| call.bulk(item.value()))
}

pub(crate) fn lset(call: &mut Call<'_, '_>) -> Reply {
    let (key, element) = (call.argument(1), call.argument(3));
    if !call.has(key, List)? {
        return Err(NO_SUCH_KEY);
    }
    let item = indexed(call)?.ok_or(error("index out of range"))?;
    call.edit.check_capacity(2 * key.len() + item.field().len() + element.len() + ITEM_BYTES)?;
    call.edit.change(key, List, "lset", |edit| {
        edit.delete_cell(item.cell());
        edit.put(item.cell(), element);
        true
    });
    Ok(Value::ok())
}

pub(crate) fn lrange(call: &mut Call<'_, '_>) -> Reply {
    let (start, stop) = (integer_or_error(call.argument(2))?, integer_or_error(call.argument(3))?);
    let list = call.ranking(List)?;
    let elements = list.range(rank_range(start, stop, list.len()), false);
    elements.map(|entry| call.bulk(entry.item.value())).collect::<Result<_, _>>().map(Value::Array)
}

pub(crate) fn ltrim(call: &mut Call<'_, '_>) -> Reply {
    let (start, stop) = (integer_or_error(call.argument(2))?, integer_or_error(call.argument(3))?);
    let (key, list) = (call.argument(1), call.ranking(List)?);
    let kept = rank_range(start, stop, list.len());
    let removed: Vec<_> =
        list.range(0..kept.start, false).chain(list.range(kept.end..list.len(), false)).cloned().collect();
    if removed.is_empty() && !kept.is_empty() {
        call.edit.notify(List.class(), "ltrim", key);
    }
    pops::remove(call, &removed, "ltrim").map(|_| Value::ok())
}

/// The ranks of `wanted` among the `limit` elements nearest to one end, nearest first.
pub(crate) fn occurrences(
    list: &Ranking<'_>,
    wanted: &[u8],
    right: bool,
    limit: usize,
) -> impl Iterator<Item = usize> {
    let found = list
        .range(list.end(limit, right), right)
        .enumerate()
        .filter(move |(_, it)| it.item.value() == wanted);
    found.map(move |(distance, _)| if right { list.len() - 1 - distance } else { distance })
}

pub(crate) fn linsert(call: &mut Call<'_, '_>) -> Reply {
    let (after, list) = (either(call.argument(2), ["before", "after"])?, call.ranking(List)?);
    let Some(rank) = occurrences(&list, call.argument(3), false, usize::MAX).next() else {
        return Ok(Value::Integer(if list.len() == 0 { 0 } else { -1 }));
    };
    insert(call, call.argument(1), rank + usize::from(after), &[call.argument(4)], "linsert")
}

pub(crate) fn lrem(call: &mut Call<'_, '_>) -> Reply {
    let (wanted, list) = (symmetric(call.argument(2))?, call.ranking(List)?);
    let found = occurrences(&list, call.argument(3), wanted < 0, usize::MAX);
    let found: Vec<_> = found
        .take(zero_is_all(wanted.unsigned_abs() as usize))
        .filter_map(|rank| list.get(rank).cloned())
        .collect();
    pops::remove(call, &found, "lrem")
}

pub(crate) fn lpos(call: &mut Call<'_, '_>) -> Reply {
    let (rank, wanted, limit) = parse_lpos(call.command.arguments())?;
    let (skipped, list) = (negatable(rank)?.unsigned_abs() as usize - 1, call.ranking(List)?);
    let mut found = occurrences(&list, call.argument(2), rank < 0, limit).skip(skipped).map(number);
    Ok(match wanted {
        Some(wanted) => array(found.take(zero_is_all(wanted))),
        None => found.next().unwrap_or(Value::Null),
    })
}

/// Writes a whole value to a key that has none.
pub(super) fn write_value(edit: &mut Edit<'_>, slot: &Slot) {
    edit.insert_elements(slot.key(), 0, &slot.collection().iter().map(|item| item.0).collect::<Vec<_>>());
}

// The remaining functions estimate how many elements a command visits.

pub(super) fn lrange_elements(store: &Store, command: &Command) -> Option<usize> {
    let number = |at| integer(command.argument(at)?);
    Some(rank_range(number(2)?, number(3)?, lpos_elements(store, command)?).len())
}

pub(super) fn ltrim_elements(store: &Store, command: &Command) -> Option<usize> {
    Some(lpos_elements(store, command)? - lrange_elements(store, command)?)
}

/// Each element is removed and inserted.
pub(super) fn lmovem_elements(store: &Store, command: &Command) -> Option<usize> {
    Some(2 * ListMove::parse(command.arguments()).ok()?.ranks(lpos_elements(store, command)?).len())
}

pub(super) fn linsert_elements(store: &Store, command: &Command) -> Option<usize> {
    searched_elements(store, command, 1)
}

pub(super) fn lrem_elements(store: &Store, command: &Command) -> Option<usize> {
    searched_elements(store, command, integer(command.argument(2)?)?)
}

pub(super) fn lpos_elements(store: &Store, command: &Command) -> Option<usize> {
    Some(store.items.ranking(command.argument(1)?, List).len())
}

/// A search for `count` occurrences of the third argument visits the whole list, unless a short probe finds them.
fn searched_elements(store: &Store, command: &Command, count: i64) -> Option<usize> {
    let (list, wanted) = (store.items.ranking(command.argument(1)?, List), command.argument(3)?);
    let matches = zero_is_all(count.unsigned_abs() as usize);
    let is_near =
        wanted.len() <= 16 << 10 && occurrences(&list, wanted, count < 0, PROBED).count() >= matches;
    Some(if is_near { matches } else { list.len() })
}
