//! This module implements the sorted set commands.
//!
//! `ZADD` and `ZINCRBY` are described to the change feed by the resulting scores, so a consumer need not evaluate their
//! conditions or increments. The blocking pops never wait here: they reply with null if there is no member, and leave
//! waiting to the caller.

mod combine;
pub(crate) mod moves;
pub(crate) mod range;

use super::gossip;
use super::reach;
use super::value::Scored;
use crate::commands::pop::{self, MultiPop};
use crate::convergent::commands::{collections, pops, scratch};
use crate::float;
use crate::table::Growth;
use crate::table::prelude::*;
use crate::values::set::commands as set;
use crate::values::set::commands::Operation::{Difference, Intersection, Union};
use range::By;

const ASCENDING: bool = false;
const DESCENDING: bool = true;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(130 "zadd" -4, GROW_FAST, ONE CHANGE, SortedSet "1.2.0" "O(log N) per member",
        "Adds members or changes their scores.",
        "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]",
        &[], Mutate(|write, arguments| add(write, arguments, false)), Cost::Arguments(TREE_WRITE))
        .gossip_since_3(gossip::add, Work::Named)
        .gossip_differs("The last of concurrent writes wins. NX, XX, GT and LT compare with one replica's copy.")
        .reaching(|target| reach::add(target, false)).growth_by(growth_of_add),
    row!(131 "zincrby" 4, GROW_FAST, ONE STEP, SortedSet "1.2.0" "O(log N)",
        "Adds to a member's score.", "key increment member",
        &[], Mutate(|write, arguments| add(write, arguments, true)), Cost::Arguments(TREE_WRITE))
        .gossip_since_3(gossip::add, Work::Named).gossip_differs(reasons::INCREMENTS_ADD)
        .reaching(|target| reach::add(target, true)),
    row!(132 "zrem" -3, WRITE_FAST, ONE DELETE, SortedSet "1.2.0" "O(log N) per member",
        "Deletes members.", "key member [member ...]", &[], Mutate(zrem), Cost::Arguments(2.0 * TREE_WRITE))
        .gossip_since_3(|call| collections::remove(call, Section::SortedSet), Work::Named)
        .gossip_differs(reasons::WRITES_SURVIVE).reaching(reach::zrem),
    row!(133 "zcard" 2, READ_FAST, ONE META, SortedSet "1.2.0" "O(1)",
        "Counts the members.", "key", &[], Read(zcard), CONSTANT)
        .gossip_since_3(|call| collections::len(call, Section::SortedSet), Work::Named),
    row!(134 "zscore" 3, READ_FAST, ONE LOOK, SortedSet "1.2.0" "O(log N)",
        "Returns a member's score.", "key member", &[], Read(zscore), Cost::Arguments(TREE_READ))
        .gossip_since_3(|call| Ok(gossip::scores(call)?.swap_remove(0)), Work::Named),
    row!(135 "zmscore" -3, READ_FAST, ONE LOOK, SortedSet "6.2.0" "O(log N) per member",
        "Returns the scores of several members.", "key member [member ...]", &[], Read(zmscore),
        Cost::Arguments(TREE_WRITE)).gossip_since_3(|call| gossip::scores(call).map(Value::Array), Work::Named),
    row!(136 "zrank" -3, READ_FAST, ONE LOOK, SortedSet "2.0.0" "O(log N)",
        "Returns a member's rank from the lowest score.", "key member [WITHSCORE]",
        &[], Read(|view, arguments| rank(view, arguments, ASCENDING)), Cost::Arguments(TREE_READ))
        .newer_options(|arguments| arguments.len() > 3).gossip_since_3(|call| gossip::rank(call, false), Work::Named),
    row!(137 "zrevrank" -3, READ_FAST, ONE LOOK, SortedSet "2.0.0" "O(log N)",
        "Returns a member's rank from the highest score.", "key member [WITHSCORE]",
        &[], Read(|view, arguments| rank(view, arguments, DESCENDING)), Cost::Arguments(TREE_READ))
        .newer_options(|arguments| arguments.len() > 3).gossip_since_3(|call| gossip::rank(call, true), Work::Named),
    row!(138 "zcount" 4, READ_FAST, ONE LOOK, SortedSet "2.0.0" "O(log N)",
        "Counts the members between two scores.", "key min max",
        &[], Read(|view, arguments| range::count(view, arguments, By::Score)), Cost::Arguments(TREE_READ))
        .gossip_since_3(gossip::count_range, Work::Named),
    row!(139 "zlexcount" 4, READ_FAST, ONE LOOK, SortedSet "2.8.9" "O(log^2 N)",
        "Counts the members between two strings.", "key min max",
        &[], Read(|view, arguments| range::count(view, arguments, By::Member)), Cost::Arguments(TREE_READ))
        .gossip_since_3(gossip::count_range, Work::Named),
    row!(140 "zrange" -4, Flags::READONLY, ONE LOOK, SortedSet "1.2.0" "O(log N + M)",
        "Lists members by rank, score or name.",
        "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
        &[], Read(|view, arguments| range::list(view, arguments, None)),
        Data(WORD, |meter| range::list_cost(meter, None)))
        .gossip_since_3(gossip::range, Work::Elements(gossip::range_elements)),
    row!(141 "zrevrange" -4, Flags::READONLY, ONE LOOK, SortedSet "1.2.0" "O(log N + M)",
        "ZRANGE with REV.", "key start stop [WITHSCORES]",
        &[], Read(|view, arguments| range::list(view, arguments, Some((By::Rank, DESCENDING)))),
        Data(WORD, |meter| range::list_cost(meter, Some((By::Rank, DESCENDING)))))
        .gossip_since_3(gossip::range, Work::Elements(gossip::range_elements)),
    row!(142 "zrangebyscore" -4, Flags::READONLY, ONE LOOK, SortedSet "1.0.5" "O(log N + M)",
        "ZRANGE with BYSCORE.", "key min max [WITHSCORES] [LIMIT offset count]",
        &[], Read(|view, arguments| range::list(view, arguments, Some((By::Score, ASCENDING)))),
        Data(WORD, |meter| range::list_cost(meter, Some((By::Score, ASCENDING)))))
        .gossip_since_3(gossip::range, Work::Elements(gossip::range_elements)),
    row!(143 "zrevrangebyscore" -4, Flags::READONLY, ONE LOOK, SortedSet "2.2.0" "O(log N + M)",
        "ZRANGE with BYSCORE and REV.", "key max min [WITHSCORES] [LIMIT offset count]",
        &[], Read(|view, arguments| range::list(view, arguments, Some((By::Score, DESCENDING)))),
        Data(WORD, |meter| range::list_cost(meter, Some((By::Score, DESCENDING)))))
        .gossip_since_3(gossip::range, Work::Elements(gossip::range_elements)),
    row!(144 "zrangebylex" -4, Flags::READONLY, ONE LOOK, SortedSet "2.8.9" "O(log^2 N + M)",
        "ZRANGE with BYLEX.", "key min max [LIMIT offset count]",
        &[], Read(|view, arguments| range::list(view, arguments, Some((By::Member, ASCENDING)))),
        Data(WORD, |meter| range::list_cost(meter, Some((By::Member, ASCENDING)))))
        .gossip_since_3(gossip::range, Work::Elements(gossip::range_elements)),
    row!(145 "zrevrangebylex" -4, Flags::READONLY, ONE LOOK, SortedSet "2.8.9" "O(log^2 N + M)",
        "ZRANGE with BYLEX and REV.", "key max min [LIMIT offset count]",
        &[], Read(|view, arguments| range::list(view, arguments, Some((By::Member, DESCENDING)))),
        Data(WORD, |meter| range::list_cost(meter, Some((By::Member, DESCENDING)))))
        .gossip_since_3(gossip::range, Work::Elements(gossip::range_elements)),
    row!(146 "zrangestore" -5, GROW, TWO REPLACE, SortedSet "6.2.0" "O(M log N)",
        "Stores the result of ZRANGE.", "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]",
        &[], Mutate(range::store), Data(WORD, range::store_cost)).other_keys(LOOK).across(Across::Gather)
        .gossip_since_3(|call| scratch::write(call, 1), Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(147 "zremrangebyrank" 4, Flags::WRITE, ONE DELETE, SortedSet "2.0.0" "O(M log N)",
        "Deletes the members between two ranks.", "key start stop",
        &[], Mutate(|write, arguments| range::remove(write, arguments, By::Rank, "zremrangebyrank")),
        Data(WORD, |meter| range::remove_cost(meter, By::Rank)))
        .reaching(|target| reach::remove_range(target, By::Rank))
        .gossip_since_3(gossip::remove_range, Work::Elements(gossip::removed_elements))
        .gossip_differs(reasons::WRITES_SURVIVE),
    row!(148 "zremrangebyscore" 4, Flags::WRITE, ONE DELETE, SortedSet "1.2.0" "O(M log N)",
        "Deletes the members between two scores.", "key min max",
        &[], Mutate(|write, arguments| range::remove(write, arguments, By::Score, "zremrangebyscore")),
        Data(WORD, |meter| range::remove_cost(meter, By::Score)))
        .reaching(|target| reach::remove_range(target, By::Score))
        .gossip_since_3(gossip::remove_range, Work::Elements(gossip::removed_elements))
        .gossip_differs(reasons::WRITES_SURVIVE),
    row!(149 "zremrangebylex" 4, Flags::WRITE, ONE DELETE, SortedSet "2.8.9" "O(M log N)",
        "Deletes the members between two strings.", "key min max",
        &[], Mutate(|write, arguments| range::remove(write, arguments, By::Member, "zremrangebylex")),
        Data(WORD, |meter| range::remove_cost(meter, By::Member)))
        .reaching(|target| reach::remove_range(target, By::Member))
        .gossip_since_3(gossip::remove_range, Work::Elements(gossip::removed_elements))
        .gossip_differs(reasons::WRITES_SURVIVE),
    row!(150 "zpopmin" -2, WRITE_FAST, ONE TAKE, SortedSet "5.0.0" "O(M log N)",
        "Takes the lowest members.", "key [count]",
        &[], Mutate(|write, arguments| pop(write, arguments, ASCENDING)),
        Data(WORD, |meter| pop::cost(meter, Kind::SortedSet, ASCENDING)))
        .gossip_since_3(|call| pops::pop(call, Section::SortedSet, false), Work::Elements(pops::counted))
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::pop(target, Some(2), false)),
    row!(151 "zpopmax" -2, WRITE_FAST, ONE TAKE, SortedSet "5.0.0" "O(M log N)",
        "Takes the highest members.", "key [count]",
        &[], Mutate(|write, arguments| pop(write, arguments, DESCENDING)),
        Data(WORD, |meter| pop::cost(meter, Kind::SortedSet, DESCENDING)))
        .gossip_since_3(|call| pops::pop(call, Section::SortedSet, true), Work::Elements(pops::counted))
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::pop(target, Some(2), true)),
    row!(152 "zmpop" -4, Flags::WRITE, COUNT_1 TAKE, SortedSet "7.0.0" "O(M log N)",
        "Takes members from the first sorted set that exists.",
        "numkeys key [key ...] <MIN | MAX> [COUNT count]",
        &[], Mutate(|write, arguments| multi_pop(write, arguments, 1)),
        Data(KEY, |meter| pop::multi_cost(meter, 1, ["min", "max"]))).across(Across::PopFirstCounted)
        .gossip_since_3(|call| pops::multi_pop(call, Section::SortedSet), Work::Elements(|_, command| pops::multi_counted(command, Section::SortedSet)))
        .gossip_differs(reasons::MAY_REPEAT),
    row!(153 "bzpopmin" -3, WRITE_FAST.and(Flags::BLOCKING), BEFORE_TIMEOUT TAKE, SortedSet "5.0.0" "O(log N)",
        "Takes the lowest member of the first sorted set that exists, or waits.", "key [key ...] timeout",
        &[], Mutate(|write, arguments| blocking_pop(write, arguments, ASCENDING)), Elements(KEY, pop::end_cost))
        .across(Across::PopFirst)
        .gossip_since_3(|call| pops::blocking_pop(call, Section::SortedSet, false), Work::Named)
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::pop(target, None, false)),
    row!(154 "bzpopmax" -3, WRITE_FAST.and(Flags::BLOCKING), BEFORE_TIMEOUT TAKE, SortedSet "5.0.0" "O(log N)",
        "Takes the highest member of the first sorted set that exists, or waits.", "key [key ...] timeout",
        &[], Mutate(|write, arguments| blocking_pop(write, arguments, DESCENDING)), Elements(KEY, pop::end_cost))
        .across(Across::PopFirst)
        .gossip_since_3(|call| pops::blocking_pop(call, Section::SortedSet, true), Work::Named)
        .gossip_differs(reasons::MAY_REPEAT).reaching(|target| reach::pop(target, None, true)),
    row!(155 "bzmpop" -5, Flags::WRITE.and(Flags::BLOCKING), COUNT_2 TAKE, SortedSet "7.0.0" "O(M log N)",
        "ZMPOP that waits for a member.", "timeout numkeys key [key ...] <MIN | MAX> [COUNT count]",
        &[], Mutate(|write, arguments| multi_pop(write, arguments, 2)),
        Data(KEY, |meter| pop::multi_cost(meter, 2, ["min", "max"]))).across(Across::PopFirstCounted)
        .gossip_since_3(|call| pops::multi_pop(call, Section::SortedSet), Work::Elements(|_, command| pops::multi_counted(command, Section::SortedSet)))
        .gossip_differs(reasons::MAY_REPEAT),
    row!(156 "zrandmember" -2, Flags::READONLY, ONE LOOK, SortedSet "6.2.0" "O(M log N)",
        "Picks members at random.", "key [count [WITHSCORES]]", &[VARIES], Read(zrandmember),
        Data(WORD, |meter| random::cost(meter, Kind::SortedSet))).gossip_since_3(gossip::random, Work::RankedSample)
        .changed_in_version_5(),
    row!(157 "zscan" -3, Flags::READONLY, ONE LOOK, SortedSet "2.8.0" "O(log N + M)",
        "Lists members incrementally.", "key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
        &[VARIES], Read(|view, arguments| scan::scan_collection(view, arguments, Kind::SortedSet)),
        Data(WORD, |meter| scan::collection_cost(meter, Kind::SortedSet)))
        .newer_options(|arguments| scan::has_flag(arguments, "noscores"))
        .gossip_since_3(|call| collections::scan(call, Section::SortedSet), Work::Scan)
        .changed_in_version_5(),
    row!(158 "zunion" -3, Flags::READONLY, COUNT_1 LOOK, SortedSet "6.2.0" "O(N log N)",
        "Lists the members that any input has.",
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
        &[], Read(|view, arguments| combine::list(view, arguments, Union, "zunion")),
        Data(KEY, |meter| combine::cost(meter, Union)))
        .newer_options(|arguments| combine::aggregates_count(arguments, 1)).across(Across::Gather)
        .gossip_since_3(scratch::read, Work::Whole).changed_in_version_5(),
    row!(159 "zinter" -3, Flags::READONLY, COUNT_1 LOOK, SortedSet "6.2.0" "O(N log N)",
        "Lists the members that all inputs have.",
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
        &[], Read(|view, arguments| combine::list(view, arguments, Intersection, "zinter")),
        Data(KEY, |meter| combine::cost(meter, Intersection)))
        .newer_options(|arguments| combine::aggregates_count(arguments, 1)).across(Across::Gather)
        .gossip_since_3(scratch::read, Work::Whole).changed_in_version_5(),
    row!(160 "zdiff" -3, Flags::READONLY, COUNT_1 LOOK, SortedSet "6.2.0" "O(N log N)",
        "Lists the members that only the first input has.", "numkeys key [key ...] [WITHSCORES]",
        &[], Read(|view, arguments| combine::list(view, arguments, Difference, "zdiff")),
        Data(KEY, |meter| combine::cost(meter, Difference))).across(Across::Gather)
        .gossip_since_3(scratch::read, Work::Whole).changed_in_version_5(),
    row!(161 "zunionstore" -4, GROW, ONE_AND_COUNTED REPLACE, SortedSet "2.0.0" "O(N log N)",
        "Stores the result of ZUNION.",
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]",
        &[], Mutate(|write, arguments| combine::store(write, arguments, Union, "zunionstore")),
        Data(KEY, |meter| combine::cost(meter, Union))).other_keys(LOOK)
        .newer_options(|arguments| combine::aggregates_count(arguments, 2)).across(Across::Gather)
        .gossip_since_3(|call| scratch::write(call, 1), Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(162 "zinterstore" -4, GROW, ONE_AND_COUNTED REPLACE, SortedSet "2.0.0" "O(N log N)",
        "Stores the result of ZINTER.",
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]",
        &[], Mutate(|write, arguments| combine::store(write, arguments, Intersection, "zinterstore")),
        Data(KEY, |meter| combine::cost(meter, Intersection))).other_keys(LOOK)
        .newer_options(|arguments| combine::aggregates_count(arguments, 2)).across(Across::Gather)
        .gossip_since_3(|call| scratch::write(call, 1), Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(163 "zdiffstore" -4, GROW, ONE_AND_COUNTED REPLACE, SortedSet "6.2.0" "O(N log N)",
        "Stores the result of ZDIFF.", "destination numkeys key [key ...]",
        &[], Mutate(|write, arguments| combine::store(write, arguments, Difference, "zdiffstore")),
        Data(KEY, |meter| combine::cost(meter, Difference))).other_keys(LOOK).across(Across::Gather)
        .gossip_since_3(|call| scratch::write(call, 1), Work::Rewrite).gossip_differs(reasons::REWRITES)
        .changed_in_version_5(),
    row!(164 "zintercard" -3, Flags::READONLY, COUNT_1 LOOK, SortedSet "7.0.0" "O(N log N)",
        "Counts the members that all inputs have.", "numkeys key [key ...] [LIMIT limit]",
        &[], Read(combine::count), Data(KEY, set::intersection_cost)).across(Across::Gather)
        .gossip_since_3(scratch::read, Work::Whole).changed_in_version_5(),
    row!(2114 "zmove" -4, GROW, TWO TAKE, SortedSet "8.12.0" "O(M log N)",
        "Moves the lowest or highest members, or those between two scores, to another sorted set.",
        "source destination <MIN | MAX | BYSCORE score-min score-max> [COUNT count]",
        &[], Mutate(moves::zmove), Data(KEY, moves::cost)).other_keys(CHANGE).across(Across::MoveScored)
        .gossip_since_3(gossip::zmove, Work::Elements(gossip::moved_elements)).gossip_differs(reasons::MAY_REPEAT)
        .taking_jobs(),
];

/// With `XX`, `ZADD` only changes scores, as a worker does to extend its lease on a job.
fn growth_of_add(arguments: &Arguments) -> Growth {
    let [_, xx, ..] = Words::new(arguments, 2).flags(ADD_FLAGS);
    if xx { Growth::Nothing } else { Growth::Data }
}

pub(super) fn sorted_set<'a>(view: &View<'a>, arguments: &Arguments) -> Result<Collection<'a>, ErrorReply> {
    view.collection(argument(arguments, 1), Kind::SortedSet)
}

fn members_reply<'a>(view: &View<'_>, members: impl Iterator<Item = Scored<'a>>, with_scores: bool) -> Value {
    match with_scores {
        true => pairs(
            view.resp3,
            members.map(|(member, score)| [view.bulk(member), ScoreFormat::of(view).reply(score)]),
        ),
        false => array(members.map(|(member, _)| view.bulk(member))),
    }
}

const ADD_FLAGS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];

/// The flags of `ZADD`, by their names.
#[derive(Default)]
pub(crate) struct AddOptions {
    pub(crate) nx: bool,
    pub(crate) xx: bool,
    pub(crate) gt: bool,
    pub(crate) lt: bool,
    pub(crate) ch: bool,
    pub(crate) incr: bool,
}

fn add(write: &mut Write<'_>, arguments: &Arguments, increment: bool) -> Reply {
    let (options, members) = parse_add(arguments, increment)?;
    add_members(write, argument(arguments, 1), &members, options)
}

/// Parses the arguments of `ZADD`, or those of `ZINCRBY` if `increment` is set.
#[inline]
pub(crate) fn parse_add(
    arguments: &Arguments,
    increment: bool,
) -> Result<(AddOptions, smallvec::SmallVec<[Scored<'_>; 4]>), ErrorReply> {
    let mut words = Words::new(arguments, 2);
    let [nx, xx, gt, lt, ch, incr] = words.flags(ADD_FLAGS);
    if words.is_empty() || !words.left().is_multiple_of(2) {
        return Err(SYNTAX);
    }
    require(!(nx && xx), "XX and NX options at the same time are not compatible")?;
    require(
        u8::from(gt) + u8::from(lt) + u8::from(nx) <= 1,
        "GT, LT, and/or NX options at the same time are not compatible",
    )?;
    require(!incr || words.left() == 2, "INCR option supports a single increment-element pair")?;
    let mut members = smallvec::SmallVec::<[Scored<'_>; 4]>::new();
    while let Some((score, member)) = words.pair() {
        members.push((member, float::parse(score).ok_or(NOT_A_FLOAT)?));
    }
    Ok((AddOptions { nx, xx, gt, lt, ch, incr: incr || increment }, members))
}

pub(super) fn add_members(
    write: &mut Write<'_>,
    key: &[u8],
    members: &[Scored<'_>],
    options: AddOptions,
) -> Reply {
    let (AddOptions { nx, xx, gt, lt, ch, incr }, format) = (options, ScoreFormat::of(&write.view()));
    let add = |set: &mut Collection<'_>| {
        let (mut count, mut last, mut is_number) = (0usize, None, true);
        set.set_scores(members, |old, given| {
            if (nx && old.is_some()) || (xx && old.is_none()) {
                return None;
            }
            let score = old.filter(|_| incr).map_or(given, |old| old + given);
            is_number &= !score.is_nan();
            if !is_number || old.is_some_and(|old| (gt && score <= old) || (lt && score >= old)) {
                return None;
            }
            last = Some(score);
            count += usize::from(old != last && (ch || old.is_none()));
            last.filter(|_| old != last)
        });
        // Only an increment can fail, and it has one member.
        require(is_number, "resulting score is not a number (NaN)")?;
        Ok(if incr { score_reply(format, last) } else { number(count) })
    };
    write.edit_described(key, Kind::SortedSet, if incr { "zincr" } else { "zadd" }, add, |edit, _| {
        let set = edit.after;
        edit.scores(members.iter().filter_map(|(member, _)| Some((*member, set.score(member)?))))
    })
}

fn score_reply(format: ScoreFormat, score: Option<f64>) -> Value {
    score.map_or(Value::Null, |score| format.reply(score))
}

fn zrem(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let remove = |set: &mut Collection<'_>| {
        Ok(number(set.remove_named(arguments.len() - 2, |index| argument(arguments, 2 + index))))
    };
    let describe = as_given(Operation::RemoveScored, arguments);
    write.edit_described(argument(arguments, 1), Kind::SortedSet, "zrem", remove, describe)
}

fn zcard(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(sorted_set(view, arguments)?.len()))
}

fn zscore(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(score_reply(ScoreFormat::of(view), sorted_set(view, arguments)?.score(argument(arguments, 2))))
}

fn zmscore(view: &View<'_>, arguments: &Arguments) -> Reply {
    let set = sorted_set(view, arguments)?;
    Ok(array(arguments.iter().skip(2).map(|member| score_reply(ScoreFormat::of(view), set.score(member)))))
}

fn rank(view: &View<'_>, arguments: &Arguments, descending: bool) -> Reply {
    if arguments.len() > 3 + usize::from(view.revised) {
        return Err(wrong_arity(if descending { "zrevrank" } else { "zrank" }));
    }
    let mut words = Words::new(arguments, 3);
    let with_score = words.flag("withscore");
    words.finish()?;
    let (set, member) = (sorted_set(view, arguments)?, argument(arguments, 2));
    let Some(score) = set.score(member) else {
        return Ok(if with_score { Value::NullArray } else { Value::Null });
    };
    let rank = set.member_rank(member, score);
    let rank = number(if descending { set.len().saturating_sub(rank + 1) } else { rank });
    Ok(if with_score { array([rank, ScoreFormat::of(view).reply(score)]) } else { rank })
}

fn take(
    write: &mut Write<'_>,
    key: &[u8],
    highest: bool,
    count: usize,
) -> Result<std::vec::IntoIter<[Value; 2]>, ErrorReply> {
    let format = ScoreFormat::of(&write.view());
    write.check_pop(key, Kind::SortedSet, count, highest)?;
    write.charge_recorded(|view| {
        view.collection(key, Kind::SortedSet).map_or(0, |set| set.bytes_in(set.end(count, highest)))
    });
    let remove = |set: &mut Collection<'_>| {
        let ranks = set.end(count, highest);
        let taken: Vec<_> = set
            .scored(ranks.clone(), highest)
            .map(|(member, score)| [copied(member), format.reply(score)])
            .collect();
        set.remove_members(ranks);
        Ok(taken.into_iter())
    };
    write.edit_described(
        key,
        Kind::SortedSet,
        if highest { "zpopmax" } else { "zpopmin" },
        remove,
        |edit, taken| {
            edit.add_many(
                Operation::RemoveScored,
                taken.as_slice().iter().filter_map(|[member, _]| member.as_bytes()),
            )
        },
    )
}

fn pop(write: &mut Write<'_>, arguments: &Arguments, highest: bool) -> Reply {
    Words::new(arguments, 3).finish()?;
    let count = arguments.get(2).map(non_negative).transpose()?;
    Ok(pairs(
        write.resp3 && count.is_some(),
        take(write, argument(arguments, 1), highest, count.unwrap_or(1))?,
    ))
}

fn blocking_pop(write: &mut Write<'_>, arguments: &Arguments, highest: bool) -> Reply {
    let Some(key) = MultiPop::single(arguments, highest, write.revised)?.source(
        &write.view(),
        arguments,
        Kind::SortedSet,
    )?
    else {
        return Ok(Value::NullArray);
    };
    Ok(array([copied(key)].into_iter().chain(take(write, key, highest, 1)?.flatten())))
}

fn multi_pop(write: &mut Write<'_>, arguments: &Arguments, numkeys_at: usize) -> Reply {
    let pop = MultiPop::counted(arguments, numkeys_at, ["min", "max"], write.revised)?;
    let Some(key) = pop.source(&write.view(), arguments, Kind::SortedSet)? else {
        return Ok(Value::NullArray);
    };
    Ok(array([copied(key), pairs(true, take(write, key, pop.from_tail, pop.count)?)]))
}

fn zrandmember(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (count, with_scores) = random::parse_count(arguments, "withscores")?;
    let set = sorted_set(view, arguments)?;
    let mut picked = set.scored_at(random::ranks(view, &set, count.unwrap_or(1))?.into_iter());
    Ok(match count {
        None => picked.next().map_or(Value::Null, |(member, _)| view.bulk(member)),
        Some(_) => members_reply(view, picked, with_scores),
    })
}
