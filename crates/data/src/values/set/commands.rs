//! This module implements the set commands.
//!
//! An intersection looks the members of the smallest set up in the others. A union or a difference starts from the first set
//! and applies the others in turn. `SPOP` is described to the change feed by the members that it removed, because it chooses
//! them at random.

use std::collections::BTreeSet;

use self::Operation::{Difference, Intersection, Union};
use super::gossip;
use crate::account::meter;
use crate::command::reach;
use crate::convergent::commands::{collections, scratch};
use crate::sort::CompactSort;
use crate::store::feed;
use crate::table::prelude::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(110 "sadd" -3, GROW_FAST, ONE INSERT, Set "1.0.0" "O(log N) per member",
        "Adds members and counts the new ones.", "key member [member ...]", &[], Mutate(sadd),
        Cost::Arguments(TREE_WRITE)).gossip(gossip::sadd, Work::Named)
        .gossip_differs("Wins against a concurrent removal.").reaching(reach::each_field),
    row!(111 "srem" -3, WRITE_FAST, ONE DELETE, Set "1.0.0" "O(log N) per member",
        "Deletes members.", "key member [member ...]", &[], Mutate(srem), Cost::Arguments(TREE_WRITE))
        .gossip(|call| collections::remove(call, Section::Set), Work::Named).gossip_differs(reasons::WRITES_SURVIVE)
        .reaching(reach::each_field),
    row!(112 "scard" 2, READ_FAST, ONE META, Set "1.0.0" "O(1)",
        "Counts the members.", "key", &[], Read(scard), CONSTANT)
        .gossip(|call| collections::len(call, Section::Set), Work::Named),
    row!(113 "sismember" 3, READ_FAST, ONE META, Set "1.0.0" "O(log N)",
        "Tests for a member.", "key member", &[], Read(sismember), Cost::Arguments(TREE_READ))
        .gossip(|call| collections::contains(call, Section::Set), Work::Named),
    row!(114 "smismember" -3, READ_FAST, ONE LOOK, Set "6.2.0" "O(log N) per member",
        "Tests for several members.", "key member [member ...]", &[], Read(smismember), Cost::Arguments(TREE_READ))
        .gossip(gossip::smismember, Work::Named),
    row!(115 "smembers" 2, Flags::READONLY, ONE LOOK, Set "1.0.0" "O(N)",
        "Lists the members.", "key", &[ORDER_VARIES], Read(|view, arguments| combine(view, arguments, Union)),
        Data(KEY, |meter| combine_cost(meter, Union, false)))
        .gossip(|call| collections::names(call, Section::Set).map(Value::Set), Work::Whole),
    row!(116 "smove" 4, WRITE_FAST, TWO TAKE, Set "1.0.0" "O(log N)",
        "Moves a member to another set.", "source destination member", &[], Mutate(smove),
        Cost::Arguments(TREE_WRITE)).other_keys(INSERT).across(Across::MoveMember)
        .gossip_since_3(gossip::smove, Work::Named)
        .gossip_differs("Concurrent moves may put the member into several sets.").taking_jobs(),
    row!(117 "spop" -2, WRITE_FAST, ONE TAKE, Set "1.0.0" "O(M log N)",
        "Takes members at random.", "key [count]", &[VARIES], Mutate(spop), Data(WORD, spop_cost))
        .gossip(gossip::spop, Work::NamedUnlessCounted).gossip_differs(reasons::MAY_REPEAT),
    row!(118 "srandmember" -2, Flags::READONLY, ONE LOOK, Set "1.0.0" "O(M log N)",
        "Picks members at random.", "key [count]", &[VARIES], Read(srandmember),
        Data(WORD, |meter| random::cost(meter, Kind::Set)))
        .gossip(|call| collections::random(call, Section::Set), Work::Sample).changed_in_version_5(),
    row!(119 "sscan" -3, Flags::READONLY, ONE LOOK, Set "2.8.0" "O(log N + M)",
        "Lists members incrementally.", "key cursor [MATCH pattern] [COUNT count]",
        &[VARIES], Read(|view, arguments| scan::scan_collection(view, arguments, Kind::Set)),
        Data(WORD, |meter| scan::collection_cost(meter, Kind::Set)))
        .gossip(|call| collections::scan(call, Section::Set), Work::Scan).changed_in_version_5(),
    row!(120 "sinter" -2, Flags::READONLY, REST LOOK, Set "1.0.0" "O(N log N)",
        "Lists the members that all sets have.", "key [key ...]",
        &[ORDER_VARIES], Read(|view, arguments| combine(view, arguments, Intersection)),
        Data(KEY, |meter| combine_cost(meter, Intersection, false))).across(Across::Gather)
        .gossip(scratch::read, Work::Whole).changed_in_version_5(),
    row!(121 "sunion" -2, Flags::READONLY, REST LOOK, Set "1.0.0" "O(N log N)",
        "Lists the members that any set has.", "key [key ...]",
        &[ORDER_VARIES], Read(|view, arguments| combine(view, arguments, Union)),
        Data(KEY, |meter| combine_cost(meter, Union, false))).across(Across::Gather)
        .gossip(scratch::read, Work::Whole).changed_in_version_5(),
    row!(122 "sdiff" -2, Flags::READONLY, REST LOOK, Set "1.0.0" "O(N log N)",
        "Lists the members that only the first set has.", "key [key ...]",
        &[ORDER_VARIES], Read(|view, arguments| combine(view, arguments, Difference)),
        Data(KEY, |meter| combine_cost(meter, Difference, false))).across(Across::Gather)
        .gossip(scratch::read, Work::Whole).changed_in_version_5(),
    row!(123 "sinterstore" -3, GROW, REST CHANGE, Set "1.0.0" "O(N log N)",
        "Stores the result of SINTER.", "destination key [key ...]",
        &[], Mutate(|write, arguments| store(write, arguments, Intersection, "sinterstore")),
        Data(KEY, |meter| combine_cost(meter, Intersection, true))).other_keys(LOOK).across(Across::Gather)
        .gossip_since_3(|call| scratch::write(call, 1), Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(124 "sunionstore" -3, GROW, REST REPLACE, Set "1.0.0" "O(N log N)",
        "Stores the result of SUNION.", "destination key [key ...]",
        &[], Mutate(|write, arguments| store(write, arguments, Union, "sunionstore")),
        Data(KEY, |meter| combine_cost(meter, Union, true))).other_keys(LOOK).across(Across::Gather)
        .gossip_since_3(|call| scratch::write(call, 1), Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(125 "sdiffstore" -3, GROW, REST REPLACE, Set "1.0.0" "O(N log N)",
        "Stores the result of SDIFF.", "destination key [key ...]",
        &[], Mutate(|write, arguments| store(write, arguments, Difference, "sdiffstore")),
        Data(KEY, |meter| combine_cost(meter, Difference, true))).other_keys(LOOK).across(Across::Gather)
        .gossip_since_3(|call| scratch::write(call, 1), Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(126 "sintercard" -3, Flags::READONLY, COUNT_1 LOOK, Set "7.0.0" "O(N log N)",
        "Counts the members that all sets have.", "numkeys key [key ...] [LIMIT limit]",
        &[], Read(sintercard), Data(KEY, intersection_cost)).across(Across::Gather).gossip(scratch::read, Work::Whole)
        .changed_in_version_5(),
    row!(2112 "sunioncard" -3, Flags::READONLY, COUNT_1 LOOK, Set "8.10.0" "O(N log N)",
        "Counts the members that any set has.", "numkeys key [key ...] [APPROX] [LIMIT limit]",
        &[], Read(sunioncard), Data(KEY, count_cost)).differs("The count is exact, even with `APPROX`.")
        .across(Across::Gather).gossip(scratch::read, Work::Whole).changed_in_version_5(),
    row!(2113 "sdiffcard" -3, Flags::READONLY, COUNT_1 LOOK, Set "8.10.0" "O(N log N)",
        "Counts the members that only the first set has.", "numkeys key [key ...] [LIMIT limit]",
        &[], Read(sdiffcard), Data(KEY, count_cost)).across(Across::Gather).gossip(scratch::read, Work::Whole)
        .changed_in_version_5(),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Union,
    Intersection,
    Difference,
}

fn set<'a>(view: &View<'a>, arguments: &Arguments) -> Result<Collection<'a>, ErrorReply> {
    view.collection(argument(arguments, 1), Kind::Set)
}

pub(crate) fn sadd(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let add = |set: &mut Collection<'_>| {
        Ok(number(set.set_fields(arguments.len() - 2, |index| (argument(arguments, 2 + index), &[]))))
    };
    write.edit_described(
        argument(arguments, 1),
        Kind::Set,
        "sadd",
        add,
        as_given(feed::Operation::AddMembers, arguments),
    )
}

fn srem(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let remove = |set: &mut Collection<'_>| {
        Ok(number(set.remove_fields(arguments.len() - 2, |index| argument(arguments, 2 + index))))
    };
    let describe = as_given(feed::Operation::RemoveMembers, arguments);
    write.edit_described(argument(arguments, 1), Kind::Set, "srem", remove, describe)
}

fn scard(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(set(view, arguments)?.len()))
}

fn sismember(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(set(view, arguments)?.field(argument(arguments, 2)).is_some()))
}

fn smismember(view: &View<'_>, arguments: &Arguments) -> Reply {
    let set = set(view, arguments)?;
    Ok(array(arguments.iter().skip(2).map(|member| number(set.field(member).is_some()))))
}

fn smove(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let [source, destination, member] = [1, 2, 3].map(|index| argument(arguments, index));
    if write.exists(source) {
        write.view().collection(destination, Kind::Set)?;
    }
    let from = set(&write.view(), arguments)?;
    if source == destination {
        return Ok(number(from.field(member).is_some()));
    }
    // A relocation records every edit of a paged set. That of a packed one has no effect unless it finds the member.
    let may_exist = from.is_packed() || from.field(member).is_some();
    drop(from);
    let describe = |operation| move |edit: &mut Edit<'_>, _: &bool| edit.add(operation, [member]);
    let remove = |set: &mut Collection<'_>| Ok(set.remove_field(member));
    let found = may_exist
        && write.edit_described(
            source,
            Kind::Set,
            "srem",
            remove,
            describe(feed::Operation::RemoveMembers),
        )?;
    if found {
        let add = |set: &mut Collection<'_>| Ok(set.set_field(member, &[]));
        write.edit_described(destination, Kind::Set, "sadd", add, describe(feed::Operation::AddMembers))?;
    }
    Ok(number(found))
}

fn spop(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    Words::new(arguments, 3).finish()?;
    let (count, view) = (arguments.get(2).map(non_negative).transpose()?, write.view());
    let source = set(&view, arguments)?;
    let ranks = random::distinct(&view, source.len(), count.unwrap_or(1));
    let members: Vec<&[u8]> = source.fields_at(ranks.iter().copied()).map(|(member, _)| member).collect();
    view.check_reply_size(members.iter().map(|member| member.len()))?;
    write.charge_recorded(|_| members.iter().map(|member| member.len()).sum());
    let mut taken: Vec<Value> = members.into_iter().map(|member| view.bulk(member)).collect();
    drop(source);
    let remove = |set: &mut Collection<'_>| {
        set.remove_each(&ranks);
        Ok(())
    };
    write.edit_described(argument(arguments, 1), Kind::Set, "spop", remove, |edit, ()| {
        edit.add_many(feed::Operation::RemoveMembers, taken.iter().filter_map(Value::as_bytes))
    })?;
    Ok(if count.is_some() { Value::Set(taken) } else { taken.pop().unwrap_or(Value::Null) })
}

fn srandmember(view: &View<'_>, arguments: &Arguments) -> Reply {
    Words::new(arguments, 3).finish()?;
    let count = arguments.get(2).map(symmetric).transpose()?;
    crate::values::hash::commands::random_fields(view, &set(view, arguments)?, count, false)
}

fn sets<'a, 'k>(
    view: &View<'a>,
    keys: impl Iterator<Item = &'k [u8]>,
) -> Result<Vec<Collection<'a>>, ErrorReply> {
    keys.map(|key| view.collection(key, Kind::Set)).collect()
}

/// The members that all sets have, in the order of the smallest.
fn common<'s>(sets: &'s mut [Collection<'_>]) -> impl Iterator<Item = &'s [u8]> {
    sets.compact_sort_by_key(Collection::len);
    let mut others: Vec<_> = sets[1..].iter().map(Collection::finder).collect();
    let members = sets[0].fields().map(|(member, _)| member);
    members.filter(move |member| others.iter_mut().all(|other| other.find(member).is_some()))
}

/// What a member takes while it waits to be added to a result, or is remembered in a search tree.
const LISTED_MEMBER_BYTES: usize = 48;

fn add_all<'m>(set: &mut Collection<'_>, members: impl Iterator<Item = &'m [u8]>) {
    let members: Vec<&[u8]> = members.inspect(|_| meter::charge(LISTED_MEMBER_BYTES)).collect();
    if meter::is_in_command() {
        meter::require(members.iter().map(|member| member.len()).sum());
    }
    let earlier_bytes = set.memory_bytes();
    set.set_fields(members.len(), |index| (members[index], &[]));
    meter::refund(members.len() * LISTED_MEMBER_BYTES);
    meter::charge(set.memory_bytes().saturating_sub(earlier_bytes));
}

/// Visits the members of `set`, unless `other` is much smaller.
fn remove_all(set: &mut Collection<'_>, other: &Collection<'_>) {
    if other.len() < set.len() / 4 {
        let members: Vec<&[u8]> = other.fields().map(|(member, _)| member).collect();
        set.remove_fields(members.len(), |index| members[index]);
        return;
    }
    let mut finder = other.finder();
    let common = set.fields().enumerate().filter(|(_, (member, _))| finder.find(member).is_some());
    let ranks: Vec<usize> = common.map(|(rank, _)| rank).collect();
    set.remove_each(&ranks);
}

fn compute(mut sets: Vec<Collection<'_>>, operation: Operation) -> Collection<'static> {
    if operation == Intersection && sets.len() > 1 {
        let mut result = Collection::new(Kind::Set);
        add_all(&mut result, common(&mut sets));
        return result;
    }
    let mut result = sets.remove(0).into_owned();
    for other in &sets {
        match operation {
            Union => add_all(&mut result, other.fields().map(|(member, _)| member)),
            _ => remove_all(&mut result, other),
        }
    }
    result
}

fn combine(view: &View<'_>, arguments: &Arguments, operation: Operation) -> Reply {
    let result = compute(sets(view, Words::new(arguments, 1))?, operation);
    view.check_range(&result, 0..result.len())?;
    Ok(Value::Set(result.fields().map(|(member, _)| view.bulk(member)).collect()))
}

fn store(write: &mut Write<'_>, arguments: &Arguments, operation: Operation, event: &'static str) -> Reply {
    let result = compute(sets(&write.view(), Words::new(arguments, 2))?, operation);
    Ok(write.store_result(argument(arguments, 1), event, result))
}

/// The keys that the first argument counts, and the options after them.
fn counted_keys(arguments: &Arguments) -> Result<(impl Iterator<Item = &[u8]>, Words<'_>), ErrorReply> {
    let count = at_least(argument(arguments, 1), 1, "numkeys should be greater than 0")?;
    require(count <= arguments.len() - 2, "Number of keys can't be greater than number of args")?;
    Ok((arguments.iter().skip(2).take(count), Words::new(arguments, 2 + count)))
}

fn sintercard(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (keys, options) = counted_keys(arguments)?;
    let limit = parse_limit(options)?;
    Ok(number(common(&mut sets(view, keys)?).take(limit).count()))
}

/// Visits only the members of the smaller sets.
fn sunioncard(view: &View<'_>, arguments: &Arguments) -> Reply {
    let ((keys, mut options), mut limit) = (counted_keys(arguments)?, usize::MAX);
    while !options.is_empty() {
        if !options.flag("approx") {
            limit = limit_of(options.option("limit").ok_or(SYNTAX)?)?;
        }
    }
    let mut sets = sets(view, keys)?;
    sets.compact_sort_by_key(Collection::len);
    let (largest, others) = sets.split_last().expect("there is at least one key");
    let (mut finder, mut seen) = (largest.finder(), BTreeSet::new());
    let members = others.iter().flat_map(|set| set.fields()).map(|(member, _)| member);
    let further = members.filter(|member| finder.find(member).is_none() && seen.insert(*member));
    let further = further.inspect(|_| meter::charge(LISTED_MEMBER_BYTES));
    Ok(number(largest.len().min(limit) + further.take(limit.saturating_sub(largest.len())).count()))
}

fn sdiffcard(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (keys, options) = counted_keys(arguments)?;
    let (limit, sets) = (parse_limit(options)?, sets(view, keys)?);
    // Looking each member up can stop at the limit, but would take too long with many small sets.
    if sets[0].len().saturating_mul(sets.len() - 1) > sets.iter().map(Collection::len).sum() {
        return Ok(number(compute(sets, Difference).len().min(limit)));
    }
    let mut others: Vec<_> = sets[1..].iter().map(Collection::finder).collect();
    let kept =
        sets[0].fields().filter(|(member, _)| others.iter_mut().all(|other| other.find(member).is_none()));
    Ok(number(kept.take(limit).count()))
}

fn limit_of(text: &[u8]) -> Result<usize, ErrorReply> {
    at_least(text, 0, "LIMIT can't be negative").map(zero_is_all)
}

/// The `LIMIT` of `SINTERCARD`, `SDIFFCARD` and `ZINTERCARD`.
pub(crate) fn parse_limit(mut words: Words<'_>) -> Result<usize, ErrorReply> {
    let mut limit = usize::MAX;
    while let Some(text) = words.option("limit") {
        limit = limit_of(text)?;
    }
    words.finish().map(|()| limit)
}

fn spop_cost(meter: &Meter<'_>) -> Estimate {
    let count = meter.arguments.get(2).map_or(Ok(1), non_negative)?;
    if meter.is_few(count) {
        return Ok(0.0);
    }
    let set = meter.first(Kind::Set)?;
    Ok(cost::sample_ns(&set, count.min(set.len()), TREE_WRITE))
}

/// The size of an input of a set operation.
#[derive(Clone, Copy, Default)]
pub(crate) struct Size {
    pub(super) len: f64,
    pub(super) bytes: f64,
}

impl Size {
    /// Estimates the time to copy every member, with `each_ns` more for each.
    pub(crate) fn ns(self, each_ns: f64) -> f64 {
        self.len * each_ns + self.bytes * BYTE
    }
}

/// The sizes of the command's keys after the first `skipped`, with what earlier commands of the entry may add.
pub(crate) fn input_sizes(meter: &Meter<'_>, skipped: usize) -> Vec<Size> {
    let size = |key| {
        let set = meter.slot(key).filter(|slot| slot.kind() != Kind::String).map(Slot::collection);
        let (len, bytes) = set.map_or((0, 0), |set| (set.len(), set.bytes_in(0..set.len())));
        Size { len: len as f64 + meter.written_ns(key) / SORTED_ITEM, bytes: bytes as f64 }
    };
    meter.command.keys().skip(skipped).map(size).collect()
}

/// Estimates the time to look the members of the smallest input up in the others. Also returns the size of that input.
pub(crate) fn common_ns(sizes: &[Size]) -> (f64, Size) {
    let smallest = sizes.iter().copied().min_by(|a, b| a.len.total_cmp(&b.len)).unwrap_or_default();
    (sizes.len().saturating_sub(1) as f64 * smallest.ns(TREE_READ), smallest)
}

/// Estimates the time of `SINTERCARD` and `ZINTERCARD`. A `LIMIT` may never be reached.
pub(crate) fn intersection_cost(meter: &Meter<'_>) -> Estimate {
    let (ns, smallest) = common_ns(&input_sizes(meter, 0));
    Ok(ns + smallest.len * SCANNED_ITEM)
}

/// Estimates the time of `SUNIONCARD` and `SDIFFCARD`, which look up about as many members as the sets have.
fn count_cost(meter: &Meter<'_>) -> Estimate {
    Ok(input_sizes(meter, 0).into_iter().map(|size| size.ns(TREE_READ)).sum())
}

/// A union or difference starts as a clone of the first set.
fn combine_cost(meter: &Meter<'_>, operation: Operation, stores: bool) -> Estimate {
    let sizes = input_sizes(meter, stores.into());
    let Some((first, others)) = sizes.split_first() else { return Ok(0.0) };
    let ns = match operation {
        Intersection if !others.is_empty() => {
            let (ns, smallest) = common_ns(&sizes);
            return Ok(ns + smallest.ns(2.0 * ITEM));
        }
        Difference => others.iter().map(|other| common_ns(&[*first, *other]).0).sum(),
        _ => others.iter().map(|other| other.ns(TREE_READ)).sum::<f64>(),
    };
    meter.share(first.ns(SORTED_ITEM));
    Ok(if stores { ns } else { ns + first.ns(ITEM) })
}
