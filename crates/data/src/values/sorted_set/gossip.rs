//! This module implements the sorted set commands in a gossip keyspace, where a member is stored like a hash field whose
//! value is a float.

use std::collections::BTreeSet;

use keypact_crdt::Decimal;
use keypact_resp::{ErrorReply, Value};

use super::commands::moves::ScoredMove;
use super::commands::range::{Bounds, By, Query};
use super::commands::{AddOptions, parse_add};
use crate::Command;
use crate::arguments::{Words, require, wrong_arity};
use crate::commands::random::parse_count;
use crate::commands::reply::{ScoreFormat, array, number};
use crate::convergent::Store;
use crate::convergent::commands::{Call, Reply, collections, count, pops};
use crate::convergent::edit::{Edit, ITEM_BYTES};
use crate::convergent::item::Cell;
use crate::convergent::item::Section::SortedSet;
use crate::convergent::items::Entry;
use crate::store::slot::Slot;

fn score_reply(call: &Call<'_, '_>, score: f64) -> Value {
    if call.command.is_resp3() { Value::Double(score) } else { ScoreFormat::ShortestText.reply(score) }
}

fn score_of(call: &Call<'_, '_>, member: &[u8]) -> Option<f64> {
    call.edit.items().parts(Cell::new(call.argument(1), SortedSet, member)).score()
}

pub(crate) fn members<'e>(
    call: &Call<'_, '_>,
    entries: impl Iterator<Item = &'e Entry>,
    with_scores: bool,
    nested: bool,
) -> Result<Vec<Value>, ErrorReply> {
    let mut values = Vec::new();
    for entry in entries {
        let member = call.bulk(entry.item.field())?;
        match with_scores.then(|| score_reply(call, entry.score())) {
            Some(score) if nested => values.push(array([member, score])),
            score => values.extend([member].into_iter().chain(score)),
        }
    }
    Ok(values)
}

pub(crate) fn add(call: &mut Call<'_, '_>) -> Reply {
    let (options, members) = parse_add(call.command.arguments(), call.name() == "zincrby")?;
    let (AddOptions { nx, xx, gt, lt, ch, incr }, key) = (options, call.typed_key(SortedSet)?);
    let bytes: usize = members.iter().map(|(member, _)| key.len() + member.len() + ITEM_BYTES).sum();
    call.edit.check_capacity(key.len() + bytes)?;
    collections::check_growth(call, SortedSet, members.iter().map(|(member, _)| *member).filter(|_| !xx))?;
    let (mut added, mut changed, mut last) = (0, 0, None);
    call.edit.change(key, SortedSet, if incr { "zincr" } else { "zadd" }, |edit| {
        for &(member, given) in &members {
            let cell = Cell::new(key, SortedSet, member);
            let parts = edit.items().parts(cell);
            let old = parts.score();
            let new = old.filter(|_| incr).map_or(given, |old| old + given);
            if old.map_or(xx, |old| nx || (gt && new <= old) || (lt && new >= old)) {
                continue;
            }
            last = Some(new);
            // The exact difference gives this replica the rounded sum that Redis has. An infinity can only be assigned.
            match incr.then(|| Some(Decimal::from_f64(new)? - &parts.exact_score()?)).flatten() {
                _ if new.is_nan() => break,
                Some(by) => edit.increment(cell, 0, Some(by)),
                // An unchanged member gets a new dot too, so that it survives a concurrent removal.
                None => edit.assign_score(cell, new),
            }
            added += usize::from(old.is_none());
            changed += usize::from(old != last);
        }
        changed > 0
    });
    require(!last.is_some_and(f64::is_nan), "resulting score is not a number (NaN)")?;
    if incr {
        Ok(last.map_or(Value::Null, |score| score_reply(call, score)))
    } else {
        count(if ch { changed } else { added })
    }
}

pub(crate) fn scores(call: &Call<'_, '_>) -> Result<Vec<Value>, ErrorReply> {
    call.typed_key(SortedSet)?;
    let reply = |member| score_of(call, member).map_or(Value::Null, |score| score_reply(call, score));
    Ok(call.arguments(2).map(reply).collect())
}

pub(crate) fn rank(call: &mut Call<'_, '_>, descending: bool) -> Reply {
    if call.command.argument(4).is_some() {
        return Err(wrong_arity(call.name()));
    }
    let mut words = Words::new(call.command.arguments(), 3);
    let with_score = words.flag("withscore");
    words.finish()?;
    let (set, member) = (call.ranking(SortedSet)?, call.argument(2));
    let Some(score) = score_of(call, member) else {
        return Ok(if with_score { Value::NullArray } else { Value::Null });
    };
    let rank = set.rank(|entry| (entry.score(), entry.item.field()) < (score, member));
    let rank = number(if descending { set.len() - 1 - rank } else { rank });
    Ok(if with_score { array([rank, score_reply(call, score)]) } else { rank })
}

/// The kind of bounds that a command's name implies.
fn bounded_by(name: &str) -> By {
    match name {
        "zcount" | "zrangebyscore" | "zrevrangebyscore" | "zremrangebyscore" => By::Score,
        "zlexcount" | "zrangebylex" | "zrevrangebylex" | "zremrangebylex" => By::Member,
        _ => By::Rank,
    }
}

/// The arguments of `ZRANGE` or one of its older forms.
pub(crate) fn parse_query(command: &Command) -> Result<Query<'_>, ErrorReply> {
    let name = command.spec().name;
    let fixed = (name != "zrange").then(|| (bounded_by(name), name.starts_with("zrev")));
    Query::parse(Words::new(command.arguments(), 2), fixed, false)
}

/// The arguments of a command that counts or removes a range.
pub(crate) fn parse_bounds(command: &Command) -> Result<Bounds<'_>, ErrorReply> {
    let mut words = Words::new(command.arguments(), 2);
    Bounds::parse(bounded_by(command.spec().name), words.value()?, words.value()?)
}

pub(crate) fn range(call: &mut Call<'_, '_>) -> Reply {
    let (query, set) = (parse_query(call.command)?, call.ranking(SortedSet)?);
    members(call, set.range(query.ranks(&set), query.descending), query.with_scores, call.command.is_resp3())
        .map(Value::Array)
}

pub(crate) fn count_range(call: &mut Call<'_, '_>) -> Reply {
    count(parse_bounds(call.command)?.ranks(&call.ranking(SortedSet)?).len())
}

pub(crate) fn remove_range(call: &mut Call<'_, '_>) -> Reply {
    let (bounds, set) = (parse_bounds(call.command)?, call.ranking(SortedSet)?);
    let removed: Vec<Entry> = set.range(bounds.ranks(&set), false).cloned().collect();
    pops::remove(call, &removed, call.name())
}

pub(crate) fn zmove(call: &mut Call<'_, '_>) -> Reply {
    let (request, source) = (ScoredMove::parse(call.command.arguments())?, call.ranking(SortedSet)?);
    let key = call.argument(2);
    if source.len() > 0 {
        call.has(key, SortedSet)?;
    }
    let ranks = request.ranks(&source);
    if ranks.is_empty() || key == call.argument(1) {
        return Ok(Value::NullArray);
    }
    let moved: Vec<Entry> = source.range(ranks, request.descending).cloned().collect();
    let reply = members(call, moved.iter(), true, true)?;
    let cells = || moved.iter().map(|entry| (Cell::new(key, SortedSet, entry.item.field()), entry.score()));
    let bytes: usize = cells().map(|(cell, _)| key.len() + cell.field.len() + ITEM_BYTES).sum();
    call.edit.check_capacity(key.len() + bytes)?;
    let added = cells().filter(|(cell, _)| !call.edit.items().contains(*cell)).count();
    if added > 0 {
        collections::check_len(call, call.edit.items().section_len(key, SortedSet) + added)?;
    }
    pops::remove(call, &moved, "zrem")?;
    call.edit.change(key, SortedSet, "zadd", |edit| {
        let mut has_changed = false;
        for (cell, score) in cells() {
            has_changed |= edit.items().parts(cell).score() != Some(score);
            edit.assign_score(cell, score);
        }
        has_changed
    });
    Ok(Value::Array(reply))
}

pub(crate) fn random(call: &mut Call<'_, '_>) -> Reply {
    let (requested, with_scores) = parse_count(call.command.arguments(), "withscores")?;
    let (len, wanted) = (call.ranking(SortedSet)?.len(), requested.unwrap_or(1).unsigned_abs() as usize);
    let ranks: Vec<usize> = if requested.is_some_and(i64::is_negative) && len > 0 {
        call.charge(wanted.saturating_mul(2 * size_of::<Value>()))?;
        (0..wanted).map(|_| call.random_below(len)).collect()
    } else {
        // This is Floyd's sampling algorithm.
        let mut chosen = BTreeSet::new();
        for last in len.saturating_sub(wanted)..len {
            if !chosen.insert(call.random_below(last + 1)) {
                chosen.insert(last);
            }
        }
        chosen.into_iter().collect()
    };
    let set = call.ranking(SortedSet)?;
    let mut picked = members(
        call,
        ranks.into_iter().filter_map(|rank| set.get(rank)),
        with_scores,
        call.command.is_resp3(),
    )?;
    Ok(if requested.is_some() { Value::Array(picked) } else { picked.pop().unwrap_or(Value::Null) })
}

/// Writes a whole value to a key that has none.
pub(super) fn write_value(edit: &mut Edit<'_>, slot: &Slot) {
    let set = slot.collection();
    for (member, score) in set.scored(0..set.len(), false) {
        edit.assign_score(Cell::new(slot.key(), SortedSet, member), score);
    }
}

/// The number of members that a `ZRANGE` or one of its older forms returns.
pub(super) fn range_elements(store: &Store, command: &Command) -> Option<usize> {
    Some(parse_query(command).ok()?.ranks(&store.items.ranking(command.argument(1)?, SortedSet)).len())
}

/// The number of members in a range that a command removes.
pub(super) fn removed_elements(store: &Store, command: &Command) -> Option<usize> {
    Some(parse_bounds(command).ok()?.ranks(&store.items.ranking(command.argument(1)?, SortedSet)).len())
}

/// Twice the number of members that a `ZMOVE` moves, since each is removed and added.
pub(super) fn moved_elements(store: &Store, command: &Command) -> Option<usize> {
    let source = store.items.ranking(command.argument(1)?, SortedSet);
    Some(2 * ScoredMove::parse(command.arguments()).ok()?.ranks(&source).len())
}
