//! This module implements the list commands.
//!
//! The blocking forms never wait here. They validate the timeout, try once, and reply with null if there is no element;
//! waiting is left to the caller. The change feed receives the effect of a command, so `LMOVE` appears as a push followed by
//! a pop.

use super::moves::ListMove;
use super::{gossip, reach};
use crate::commands::blocking::parse_timeout;
use crate::commands::pop::{self, MultiPop};
use crate::containers::is_same;
use crate::convergent::commands::{collections, pops};
use crate::table::prelude::*;

const LEFT: bool = false;
const RIGHT: bool = true;
pub(crate) const ENDS: [&str; 2] = ["left", "right"];

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(80 "lpush" -3, GROW_FAST, ONE INSERT, List "1.0.0" "O(log N) per element",
        "Adds elements at the head.", "key element [element ...]",
        &[], Mutate(|write, arguments| push(write, arguments, LEFT)), Cost::Arguments(ITEM))
        .gossip_since_3(|call| gossip::push(call, false), Work::Named).gossip_differs(reasons::INSERTIONS_SURVIVE)
        .reaching(|target| reach::push(target, LEFT)),
    row!(81 "rpush" -3, GROW_FAST, ONE INSERT, List "1.0.0" "O(log N) per element",
        "Adds elements at the tail.", "key element [element ...]",
        &[], Mutate(|write, arguments| push(write, arguments, RIGHT)), Cost::Arguments(ITEM))
        .gossip_since_3(|call| gossip::push(call, true), Work::Named).gossip_differs(reasons::INSERTIONS_SURVIVE)
        .reaching(|target| reach::push(target, RIGHT)),
    row!(82 "lpushx" -3, GROW_FAST, ONE INSERT, List "2.2.0" "O(log N) per element",
        "Adds elements at the head of an existing list.", "key element [element ...]",
        &[], Mutate(|write, arguments| push_existing(write, arguments, LEFT)), Cost::Arguments(ITEM))
        .gossip_since_3(|call| gossip::push_existing(call, false), Work::Named)
        .gossip_differs(reasons::INSERTIONS_SURVIVE).reaching(|target| reach::push(target, LEFT)),
    row!(83 "rpushx" -3, GROW_FAST, ONE INSERT, List "2.2.0" "O(log N) per element",
        "Adds elements at the tail of an existing list.", "key element [element ...]",
        &[], Mutate(|write, arguments| push_existing(write, arguments, RIGHT)), Cost::Arguments(ITEM))
        .gossip_since_3(|call| gossip::push_existing(call, true), Work::Named)
        .gossip_differs(reasons::INSERTIONS_SURVIVE).reaching(|target| reach::push(target, RIGHT)),
    row!(84 "lpop" -2, WRITE_FAST, ONE TAKE, List "1.0.0" "O(log N + M)",
        "Takes elements from the head.", "key [count]",
        &[], Mutate(|write, arguments| pop(write, arguments, LEFT)),
        Data(WORD, |meter| pop::cost(meter, Kind::List, LEFT)))
        .gossip_since_3(|call| pops::pop(call, Section::List, false), Work::Elements(pops::counted))
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::pop(target, LEFT)),
    row!(85 "rpop" -2, WRITE_FAST, ONE TAKE, List "1.0.0" "O(log N + M)",
        "Takes elements from the tail.", "key [count]",
        &[], Mutate(|write, arguments| pop(write, arguments, RIGHT)),
        Data(WORD, |meter| pop::cost(meter, Kind::List, RIGHT)))
        .gossip_since_3(|call| pops::pop(call, Section::List, true), Work::Elements(pops::counted))
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::pop(target, RIGHT)),
    row!(86 "llen" 2, READ_FAST, ONE META, List "1.0.0" "O(1)",
        "Counts the elements.", "key", &[], Read(llen), CONSTANT)
        .gossip_since_3(|call| collections::len(call, Section::List), Work::Named),
    row!(87 "lindex" 3, Flags::READONLY, ONE LOOK, List "1.0.0" "O(log N)",
        "Returns the element at an index.", "key index", &[], Read(lindex), Elements(TREE_READ, lindex_cost))
        .gossip_since_3(gossip::lindex, Work::Named),
    row!(88 "lset" 4, GROW, ONE CHANGE, List "1.0.0" "O(log N)",
        "Replaces the element at an index.", "key index element", &[], Mutate(lset), Cost::Arguments(TREE_READ))
        .gossip_since_3(gossip::lset, Work::Named).gossip_differs(reasons::LAST_WINS).reaching(reach::lset),
    row!(89 "lrange" 4, Flags::READONLY, ONE LOOK, List "1.0.0" "O(log N + M)",
        "Returns the elements between two indexes.", "key start stop", &[], Read(lrange), Data(WORD, lrange_cost))
        .gossip_since_3(gossip::lrange, Work::Elements(gossip::lrange_elements)),
    row!(90 "ltrim" 4, Flags::WRITE, ONE DELETE, List "1.0.0" "O(log N + M)",
        "Keeps only the elements between two indexes.", "key start stop", &[], Mutate(ltrim), Data(WORD, ltrim_cost))
        .gossip_since_3(gossip::ltrim, Work::Elements(gossip::ltrim_elements)).gossip_differs(reasons::WRITES_SURVIVE)
        .reaching(reach::ltrim),
    row!(91 "linsert" 5, GROW, ONE INSERT, List "2.2.0" "O(N)",
        "Adds an element next to another.", "key <BEFORE | AFTER> pivot element", &[], Mutate(linsert),
        Data(WORD, linsert_cost)).gossip_since_3(gossip::linsert, Work::Elements(gossip::linsert_elements))
        .gossip_differs(reasons::INSERTIONS_SURVIVE),
    row!(92 "lrem" 4, Flags::WRITE, ONE DELETE, List "1.0.0" "O(N + M log N)",
        "Deletes occurrences of an element.", "key count element", &[], Mutate(lrem), Data(WORD, lrem_cost))
        .gossip_since_3(gossip::lrem, Work::Elements(gossip::lrem_elements)).gossip_differs(reasons::WRITES_SURVIVE),
    row!(93 "lpos" -3, Flags::READONLY, ONE LOOK, List "6.0.6" "O(N)",
        "Finds the indexes of an element.", "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
        &[], Read(lpos), Data(WORD, lpos_cost)).gossip_since_3(gossip::lpos, Work::Elements(gossip::lpos_elements)),
    row!(94 "lmove" 5, GROW, TWO TAKE, List "6.2.0" "O(log N)",
        "Moves an element between the ends of two lists.", "source destination <LEFT | RIGHT> <LEFT | RIGHT>",
        &[], Mutate(lmove), Elements(KEY, pop::end_cost)).other_keys(INSERT).across(Across::MoveElement)
        .gossip_since_3(gossip::lmove, Work::Named).gossip_differs(reasons::MAY_REPEAT).reaching(reach::lmove)
        .taking_jobs(),
    row!(95 "rpoplpush" 3, GROW, TWO TAKE, List "1.2.0" "O(log N)",
        "Moves one list's last element to the head of another.", "source destination",
        &[], Mutate(rpoplpush), Elements(KEY, pop::end_cost)).other_keys(INSERT).across(Across::MoveElement)
        .gossip_since_3(|call| gossip::move_element(call, true, false, 3), Work::Named)
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::move_element(target, RIGHT)).taking_jobs(),
    row!(96 "lmpop" -4, Flags::WRITE, COUNT_1 TAKE, List "7.0.0" "O(log N + M)",
        "Takes elements from the first list that exists.",
        "numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
        &[], Mutate(|write, arguments| multi_pop(write, arguments, 1)),
        Data(KEY, |meter| pop::multi_cost(meter, 1, ENDS))).across(Across::PopFirstCounted)
        .gossip_since_3(|call| pops::multi_pop(call, Section::List), Work::Elements(|_, command| pops::multi_counted(command, Section::List)))
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::multi_pop(target, 1)),
    row!(97 "blpop" -3, Flags::WRITE.and(Flags::BLOCKING), BEFORE_TIMEOUT TAKE, List "2.0.0" "O(log N)",
        "Takes the head of the first list that exists, or waits.", "key [key ...] timeout",
        &[], Mutate(|write, arguments| blocking_pop(write, arguments, LEFT)), Elements(KEY, pop::end_cost))
        .across(Across::PopFirst).gossip_since_3(|call| pops::blocking_pop(call, Section::List, false), Work::Named)
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| target.touch_end(1, LEFT)),
    row!(98 "brpop" -3, Flags::WRITE.and(Flags::BLOCKING), BEFORE_TIMEOUT TAKE, List "2.0.0" "O(log N)",
        "Takes the tail of the first list that exists, or waits.", "key [key ...] timeout",
        &[], Mutate(|write, arguments| blocking_pop(write, arguments, RIGHT)), Elements(KEY, pop::end_cost))
        .across(Across::PopFirst).gossip_since_3(|call| pops::blocking_pop(call, Section::List, true), Work::Named)
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| target.touch_end(1, RIGHT)),
    row!(99 "blmove" 6, GROW.and(Flags::BLOCKING), TWO TAKE, List "6.2.0" "O(log N)",
        "LMOVE that waits for an element.", "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout",
        &[], Mutate(lmove), Elements(KEY, pop::end_cost)).other_keys(INSERT).across(Across::MoveElement)
        .gossip_since_3(gossip::lmove, Work::Named).gossip_differs(reasons::MAY_REPEAT).reaching(reach::lmove)
        .taking_jobs(),
    row!(100 "brpoplpush" 4, GROW.and(Flags::BLOCKING), TWO TAKE, List "2.2.0" "O(log N)",
        "RPOPLPUSH that waits for an element.", "source destination timeout",
        &[], Mutate(rpoplpush), Elements(KEY, pop::end_cost)).other_keys(INSERT).across(Across::MoveElement)
        .gossip_since_3(|call| gossip::move_element(call, true, false, 3), Work::Named)
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::move_element(target, RIGHT)).taking_jobs(),
    row!(101 "blmpop" -5, Flags::WRITE.and(Flags::BLOCKING), COUNT_2 TAKE, List "7.0.0" "O(log N + M)",
        "LMPOP that waits for an element.", "timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
        &[], Mutate(|write, arguments| multi_pop(write, arguments, 2)),
        Data(KEY, |meter| pop::multi_cost(meter, 2, ENDS))).across(Across::PopFirstCounted)
        .gossip_since_3(|call| pops::multi_pop(call, Section::List), Work::Elements(|_, command| pops::multi_counted(command, Section::List)))
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::multi_pop(target, 2)),
    row!(2111 "lmovem" -5, GROW, TWO TAKE, List "8.10.0" "O(log N + M)",
        "Moves several elements between the ends of two lists.",
        "source destination <LEFT | RIGHT> <LEFT | RIGHT> [<COUNT count | EXACTLY exactly> <OBO | BULK>]",
        &[], Mutate(lmovem), Data(KEY, lmovem_cost)).other_keys(INSERT).across(Across::MoveElements)
        .gossip_since_3(gossip::lmovem, Work::Elements(gossip::lmovem_elements)).gossip_differs(reasons::MAY_REPEAT)
        .taking_jobs(),
];

fn list<'a>(view: &View<'a>, arguments: &Arguments) -> Result<Collection<'a>, ErrorReply> {
    view.collection(argument(arguments, 1), Kind::List)
}

fn add<'a>(
    write: &mut Write<'_>,
    key: &[u8],
    right: bool,
    elements: impl DoubleEndedIterator<Item = &'a [u8]> + ExactSizeIterator + Clone,
) -> Reply {
    let operation = if right { Operation::PushRight } else { Operation::PushLeft };
    let push = |list: &mut Collection<'_>| {
        let (count, items) = (elements.len(), elements.clone().map(|element| (element, &[][..])));
        if right {
            list.append(items, count)
        } else {
            list.prepend(items, count)
        }
        Ok(number(list.len()))
    };
    write.edit_described(key, Kind::List, operation.name(), push, |edit, _| {
        edit.add(operation, elements.clone())
    })
}

/// Makes an edit that is described to the feed with the command's own arguments.
fn edit(
    write: &mut Write<'_>,
    arguments: &Arguments,
    operation: Operation,
    change: impl FnOnce(&mut Collection<'_>) -> Reply,
) -> Reply {
    write.edit_described(
        argument(arguments, 1),
        Kind::List,
        operation.name(),
        change,
        as_given(operation, arguments),
    )
}

fn pop_name(right: bool) -> &'static str {
    if right { "rpop" } else { "lpop" }
}

fn take(write: &mut Write<'_>, key: &[u8], right: bool, count: usize) -> Result<Vec<Value>, ErrorReply> {
    write.check_pop(key, Kind::List, count, right)?;
    let remove = |list: &mut Collection<'_>| {
        let ranks = list.end(count, right);
        let taken = list.range(ranks.clone(), right).map(|(element, _)| copied(element)).collect();
        list.remove(ranks);
        Ok(taken)
    };
    write.edit_described(key, Kind::List, pop_name(right), remove, |edit, taken: &Vec<Value>| {
        describe_pop(edit, right, taken.len())
    })
}

fn describe_pop(edit: &mut Edit<'_>, right: bool, count: usize) {
    let operation = if right { Operation::PopRight } else { Operation::PopLeft };
    edit.add(operation, [itoa::Buffer::new().format(count)])
}

fn push(write: &mut Write<'_>, arguments: &Arguments, right: bool) -> Reply {
    add(write, argument(arguments, 1), right, (2..arguments.len()).map(|index| argument(arguments, index)))
}

fn push_existing(write: &mut Write<'_>, arguments: &Arguments, right: bool) -> Reply {
    if write.exists(argument(arguments, 1)) { push(write, arguments, right) } else { Ok(Value::Integer(0)) }
}

fn pop(write: &mut Write<'_>, arguments: &Arguments, right: bool) -> Reply {
    if arguments.len() > 3 {
        return Err(wrong_arity(pop_name(right)));
    }
    let key = argument(arguments, 1);
    Ok(match arguments.get(2).map(non_negative).transpose()? {
        None => take(write, key, right, 1)?.pop().unwrap_or(Value::Null),
        Some(count) if write.exists(key) => array(take(write, key, right, count)?),
        Some(_) => Value::NullArray,
    })
}

fn blocking_pop(write: &mut Write<'_>, arguments: &Arguments, right: bool) -> Reply {
    let Some(key) =
        MultiPop::single(arguments, right, write.revised)?.source(&write.view(), arguments, Kind::List)?
    else {
        return Ok(Value::NullArray);
    };
    Ok(array([copied(key)].into_iter().chain(take(write, key, right, 1)?)))
}

fn multi_pop(write: &mut Write<'_>, arguments: &Arguments, numkeys_at: usize) -> Reply {
    let pop = MultiPop::counted(arguments, numkeys_at, ENDS, write.revised)?;
    let Some(key) = pop.source(&write.view(), arguments, Kind::List)? else { return Ok(Value::NullArray) };
    Ok(array([copied(key), array(take(write, key, pop.from_tail, pop.count)?)]))
}

fn lmove(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (from, to) = (either(argument(arguments, 3), ENDS)?, either(argument(arguments, 4), ENDS)?);
    arguments.get(5).map(|text| parse_timeout(text, write.revised)).transpose()?;
    move_element(write, arguments, from, to)
}

fn rpoplpush(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    arguments.get(3).map(|text| parse_timeout(text, write.revised)).transpose()?;
    move_element(write, arguments, RIGHT, LEFT)
}

/// Pushes before it pops, so that a wrong destination changes nothing and a rotated list keeps its expiry.
fn move_element(write: &mut Write<'_>, arguments: &Arguments, from: bool, to: bool) -> Reply {
    write.check_pop(argument(arguments, 1), Kind::List, 1, from)?;
    let source = list(&write.view(), arguments)?;
    let Some(element) = source.at(source.end(1, from).start).map(|item| item.0.to_vec()) else {
        return Ok(Value::Null);
    };
    drop(source);
    add(write, argument(arguments, 2), to, [&element[..]].into_iter())?;
    take(write, argument(arguments, 1), from, 1)?;
    Ok(Value::bulk(element))
}

fn lmovem(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (call, view) = (ListMove::parse(arguments)?, write.view());
    let (source, destination, list) =
        (argument(arguments, 1), argument(arguments, 2), list(&view, arguments)?);
    let (ranks, len) = (call.ranks(list.len()), list.len());
    if ranks.is_empty() {
        return Ok(Value::NullArray);
    }
    view.check_taken(&list, ranks.clone())?;
    let moved: Vec<Value> = list.range(ranks, call.reverses()).map(|(element, _)| copied(element)).collect();
    drop(list);
    let (pushed, event) = (call.pushed(&moved).into_iter(), pop_name(call.from_tail));
    let is_in_place = source == destination && call.from_tail == call.to_tail;
    if is_in_place && moved.len() < len {
        // A pop after the push would take the new elements. The notifications keep their usual order.
        discard(write, source, call.from_tail, moved.len(), "")?;
        add(write, destination, call.to_tail, pushed)?;
        write.store.notify(Class::List, event, source);
    } else {
        // If a whole list moves in place, the push has left the old elements at its other end.
        add(write, destination, call.to_tail, pushed)?;
        discard(write, source, call.from_tail != is_in_place, moved.len(), event)?;
    }
    Ok(Value::Array(moved))
}

/// Removes `count` elements, which the list must have, from one end.
fn discard(
    write: &mut Write<'_>,
    key: &[u8],
    right: bool,
    count: usize,
    event: &'static str,
) -> Result<(), ErrorReply> {
    let remove = |list: &mut Collection<'_>| {
        list.remove(list.end(count, right));
        Ok(())
    };
    write.edit_described(key, Kind::List, event, remove, |edit, ()| describe_pop(edit, right, count))
}

fn llen(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(list(view, arguments)?.len()))
}

fn index(list: &Collection<'_>, arguments: &Arguments) -> Result<Option<usize>, ErrorReply> {
    integer_at(arguments, 2).map(|index| rank_range(index, index, list.len()).next())
}

fn lindex(view: &View<'_>, arguments: &Arguments) -> Reply {
    let list = list(view, arguments)?;
    let rank = if list.is_empty() { None } else { index(&list, arguments)? };
    Ok(rank.and_then(|rank| list.at(rank)).map_or(Value::Null, |(element, _)| view.bulk(element)))
}

fn lset(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    edit(write, arguments, Operation::SetElement, |list| {
        if list.is_empty() {
            return Err(NO_SUCH_KEY);
        }
        list.replace(
            index(list, arguments)?.ok_or(error("index out of range"))?,
            (argument(arguments, 3), &[]),
        );
        Ok(Value::ok())
    })
}

fn lrange(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (start, stop, list) = (integer_at(arguments, 2)?, integer_at(arguments, 3)?, list(view, arguments)?);
    let ranks = rank_range(start, stop, list.len());
    view.check_range(&list, ranks.clone())?;
    Ok(array(list.range(ranks, false).map(|(element, _)| view.bulk(element))))
}

fn ltrim(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (start, stop) = (integer_at(arguments, 2)?, integer_at(arguments, 3)?);
    let trim = |list: &mut Collection<'_>| {
        let (len, kept) = (list.len(), rank_range(start, stop, list.len()));
        list.mark_changed();
        list.remove(kept.end..list.len());
        list.remove(0..kept.start);
        Ok(list.len() < len)
    };
    write.edit_described(argument(arguments, 1), Kind::List, "ltrim", trim, |edit, has_removed| {
        edit.add(Operation::TrimList, arguments.iter().skip(2).filter(|_| *has_removed))
    })?;
    Ok(Value::ok())
}

fn linsert(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (after, pivot) = (either(argument(arguments, 2), ["before", "after"])?, argument(arguments, 3));
    let insert = |list: &mut Collection<'_>| {
        let Some(rank) = occurrences(list, pivot, LEFT, usize::MAX).next() else {
            return Ok(Value::Integer(if list.is_empty() { 0 } else { -1 }));
        };
        list.insert(rank + usize::from(after), (argument(arguments, 4), &[]));
        Ok(number(list.len()))
    };
    write.edit_described(argument(arguments, 1), Kind::List, "linsert", insert, |edit, _| {
        let side: &[u8] = if after { b"AFTER" } else { b"BEFORE" };
        edit.add(Operation::InsertElement, [side, pivot, argument(arguments, 4)])
    })
}

/// The ranks of `wanted` among the `limit` elements nearest to one end, nearest first.
fn occurrences(
    list: &Collection<'_>,
    wanted: &[u8],
    right: bool,
    limit: usize,
) -> impl Iterator<Item = usize> {
    list.positions(list.end(limit, right), right, move |(element, _)| is_same(element, wanted))
}

fn lrem(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let count = integer_at(arguments, 2)?;
    if write.revised {
        negatable(count)?;
    }
    edit(write, arguments, Operation::RemoveElements, |list| {
        let found = occurrences(list, argument(arguments, 3), count < 0, usize::MAX);
        let mut ranks: Vec<usize> = found.take(zero_is_all(count.unsigned_abs() as usize)).collect();
        ranks.sort_unstable();
        list.remove_each(&ranks);
        Ok(number(ranks.len()))
    })
}

/// The `RANK`, `COUNT` and `MAXLEN` of `LPOS`.
pub(crate) fn parse_lpos(arguments: &Arguments) -> Result<(i64, Option<usize>, usize), ErrorReply> {
    let (mut words, mut rank, mut count, mut limit) = (Words::new(arguments, 3), 1, None, 0);
    while !words.is_empty() {
        if words.keyword("rank", 1) {
            rank = words.integer()?;
            require(
                rank != 0,
                "RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                 or use negative to start from the end of the list",
            )?;
        } else if let Some(text) = words.option("count") {
            count = Some(at_least(text, 0, "COUNT can't be negative")?);
        } else {
            limit = at_least(words.option("maxlen").ok_or(SYNTAX)?, 0, "MAXLEN can't be negative")?;
        }
    }
    Ok((rank, count, zero_is_all(limit)))
}

fn lpos(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (rank, count, limit) = parse_lpos(arguments)?;
    if view.revised {
        negatable(rank)?;
    }
    let list = list(view, arguments)?;
    let mut found = occurrences(&list, argument(arguments, 2), rank < 0, limit)
        .skip(rank.unsigned_abs() as usize - 1)
        .map(number);
    Ok(match count {
        Some(count) => array(found.take(zero_is_all(count))),
        None => found.next().unwrap_or(Value::Null),
    })
}

fn lmovem_cost(meter: &Meter<'_>) -> Estimate {
    let call = ListMove::parse(meter.arguments)?;
    if meter.is_few(call.count) {
        return Ok(0.0);
    }
    let list = meter.first(Kind::List)?;
    let ns = cost::range_ns(&list, call.ranks(list.len()), ITEM);
    meter.share(ns);
    Ok(2.0 * ns)
}

fn lindex_cost(meter: &Meter<'_>) -> Estimate {
    let list = meter.first(Kind::List)?;
    Ok(index(&list, meter.arguments)?.map_or(0.0, |rank| cost::range_ns(&list, rank..rank + 1, ITEM)))
}

fn ranks_between(meter: &Meter<'_>, list: &Collection<'_>) -> Result<core::ops::Range<usize>, ErrorReply> {
    Ok(rank_range(integer_at(meter.arguments, 2)?, integer_at(meter.arguments, 3)?, list.len()))
}

fn lrange_cost(meter: &Meter<'_>) -> Estimate {
    let list = meter.first(Kind::List)?;
    Ok(cost::range_ns(&list, ranks_between(meter, &list)?, ITEM))
}

fn ltrim_cost(meter: &Meter<'_>) -> Estimate {
    let list = meter.first(Kind::List)?;
    let kept = ranks_between(meter, &list)?;
    Ok((list.bytes_in(0..kept.start) + list.bytes_in(kept.end..list.len())) as f64 * FREED_BYTE)
}

/// Estimates the time to search `limit` elements for `count` occurrences, with `found_ns` for each. The search is short if
/// they are near the end at which it starts; otherwise it may visit everything.
fn search_ns(
    meter: &Meter<'_>,
    wanted: &[u8],
    right: bool,
    [count, limit]: [usize; 2],
    found_ns: f64,
) -> Estimate {
    let list = meter.first(Kind::List)?;
    let mut visited = limit.min(list.len());
    let is_near = || occurrences(&list, wanted, right, cost::PROBED).nth(count - 1).is_some();
    let can_probe =
        count <= cost::PROBED && wanted.len() <= 1024 && meter.written_ns(meter.argument(1)) == 0.0;
    if visited > 16 * cost::PROBED && can_probe && is_near() {
        visited = cost::PROBED;
    }
    let compared = list.bytes_in(list.end(visited, right)).min(visited.saturating_mul(wanted.len()));
    Ok(visited as f64 * SCANNED_ITEM
        + compared as f64 * FREED_BYTE
        + count.min(visited) as f64 * found_ns
        + cost::disk_ns(&list, visited))
}

fn linsert_cost(meter: &Meter<'_>) -> Estimate {
    search_ns(meter, meter.argument(3), LEFT, [1, usize::MAX], TREE_WRITE)
}

fn lrem_cost(meter: &Meter<'_>) -> Estimate {
    let count = integer_at(meter.arguments, 2)?;
    search_ns(
        meter,
        meter.argument(3),
        count < 0,
        [zero_is_all(count.unsigned_abs() as usize), usize::MAX],
        ITEM / 2.0,
    )
}

fn lpos_cost(meter: &Meter<'_>) -> Estimate {
    let (rank, count, limit) = parse_lpos(meter.arguments)?;
    let count = count.map_or(1, zero_is_all).saturating_add(rank.unsigned_abs() as usize - 1);
    search_ns(meter, meter.argument(2), rank < 0, [count, limit], SCANNED_ITEM)
}
