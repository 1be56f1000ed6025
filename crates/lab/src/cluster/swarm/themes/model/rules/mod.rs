//! A sequential model of Redis. Each *rule* draws one of a few related commands, applies it to the model, and returns its reply.
//!
//! A rule draws all its arguments before it returns an error, and changes nothing before it finds a command unsuitable.

mod bits;
mod documents;
mod geo;
mod groups;
mod hashes;
mod keys;
mod lists;
mod probabilistic;
mod scans;
mod sets;
mod sort;
mod sorted_sets;
mod streams;
mod strings;

use std::ops::Range;

pub(super) use self::keys::GENERIC;
pub(super) use self::probabilistic::{Filter, Sketch};
pub(super) use self::streams::Stream;
use super::draw::{HOUR_MS, KEYS, Mode, Model, Outcome, Placement, Unit};
use super::reply::{Dialect, OK, Reply, array, number, status, text, text_or_null};
use super::store::{
    Content, Deadline, Document, ERR, Expiry, Failure, Hash, Key, List, Set, SortedSet, TIME_ERROR_MS, Text,
    WRONG_TYPE,
};

type Rule = fn(&mut Model) -> Outcome;

/// The rules for one type of value.
pub(super) struct Family {
    pub(super) type_name: &'static str,
    pub(super) is_in_gossip: bool,
    /// The first one creates a value, and has no sequel. A rule that is listed twice runs twice as often.
    pub(super) rules: &'static [Rule],
}

impl Family {
    /// Whether its large values leave memory in runs.
    pub(super) fn has_runs(&self) -> bool {
        matches!(self.type_name, "hash" | "list" | "set" | "zset" | "stream")
    }
}

pub(super) const FAMILIES: [Family; 11] = [
    Family { type_name: "string", is_in_gossip: true, rules: strings::RULES },
    Family { type_name: "hash", is_in_gossip: true, rules: hashes::RULES },
    Family { type_name: "string", is_in_gossip: true, rules: bits::RULES },
    Family { type_name: "list", is_in_gossip: true, rules: lists::RULES },
    Family { type_name: "set", is_in_gossip: true, rules: sets::RULES },
    Family { type_name: "zset", is_in_gossip: true, rules: sorted_sets::RULES },
    Family { type_name: "stream", is_in_gossip: false, rules: streams::RULES },
    Family { type_name: "ReJSON-RL", is_in_gossip: false, rules: documents::RULES },
    Family { type_name: "MBbloom--", is_in_gossip: false, rules: probabilistic::FILTER_RULES },
    Family { type_name: "string", is_in_gossip: true, rules: probabilistic::SKETCH_RULES },
    Family { type_name: "zset", is_in_gossip: false, rules: geo::RULES },
];
/// The first so many families also use each other's keys. The rest keep apart, since the model cannot, for example, `GET` a sketch.
pub(super) const MIXED_FAMILIES: usize = 8;

/// Deletes a key if it exists.
pub(super) fn delete(model: &mut Model, key: Key) {
    if model.store.has(key) {
        model.store.remove(key);
        model.begin("DEL", key);
        model.expect(number(true));
    }
}

/// Gives a key a new value of the current family, and often a deadline.
pub(super) fn refill(model: &mut Model, key: Key) {
    delete(model, key);
    model.next_key = Some(key);
    model.is_refilling = true;
    model.run(FAMILIES[model.family].rules[0]);
    model.is_refilling = false;
    model.next_key = Some(key);
    model.run(keys::expire);
}

/// Whether a key has the current family's type, and enough elements for several runs.
pub(super) fn is_large(model: &Model, key: Key) -> bool {
    let has_enough = match model.store.content(key) {
        Some(Content::Stream(stream)) => stream.entries.len() >= streams::LARGE_LENGTH / 2,
        _ => model.store.size(key) >= 300,
    };
    has_enough && model.store.type_name(key) == FAMILIES[model.family].type_name
}

/// Asks for some elements by name, also for removed ones. That takes another way through a collection than reading it whole.
pub(super) fn look_up(model: &mut Model, key: Key) -> Outcome {
    let names: Vec<String> = (0..16).map(|_| model.pick_filler()).collect();
    let (command, expected) = match model.store.content(key) {
        Some(Content::Hash(hash)) => {
            ("HMGET", array(names.iter().map(|name| text_or_null(hash.get(name).map(|(value, _)| value)))))
        }
        Some(Content::Set(set)) => ("SMISMEMBER", array(names.iter().map(|name| number(set.contains(name))))),
        Some(Content::SortedSet(set)) => (
            "ZMSCORE",
            array(names.iter().map(|name| set.get(name).copied().map_or(Reply::Null, Reply::Double))),
        ),
        _ => return Err(Failure::Unsuitable),
    };
    Ok(read(model, command, key, &names.join(" "), expected))
}

/// Reads all that the model knows of a key.
pub(super) fn inspect(model: &mut Model, key: Key) -> Outcome {
    model.run(|model| match model.store.content(key).cloned().ok_or(Failure::Unsuitable)? {
        Content::Text(bytes) => Ok(read(model, "GET", key, "", text(bytes))),
        Content::Hash(hash) => Ok(hashes::inspect(model, key, &hash)),
        Content::List(list) => Ok(read(model, "LRANGE", key, "0 -1", array(list.iter().map(text)))),
        Content::Set(set) => Ok(read(model, "SMEMBERS", key, "", Reply::Set(set.iter().map(text).collect()))),
        Content::SortedSet(set) => Ok(read(model, "ZRANGE", key, "0 -1 WITHSCORES", sorted_sets::whole(set))),
        Content::Stream(stream) => Ok(read(model, "XINFO STREAM", key, "FULL COUNT 0", stream.describe())),
        Content::Document(document) => Ok(read(model, "JSON.GET", key, "", text(document.to_string()))),
        Content::Filter(filter) => Ok(read(model, "BF.INFO", key, "", filter.describe())),
        Content::Sketch(sketch) => Ok(read(model, "PFCOUNT", key, "", sketch.estimate())),
    });
    model.begin("PEXPIRETIME", key);
    Ok(keys::deadline_reply(model, "PEXPIRETIME", key))
}

fn read(model: &mut Model, command: &str, key: Key, options: &str, expected: Reply) -> Reply {
    model.begin(command, key);
    model.phrase(options);
    expected
}

/// The command is sent only if the condition holds.
fn only_if(condition: bool) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(Failure::Unsuitable) }
}

/// The command gets `ERR` unless the condition holds.
fn ensure(condition: bool) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(ERR) }
}

fn non_negative(count: i64) -> Result<usize, Failure> {
    usize::try_from(count).map_err(|_| ERR)
}

/// Resolves an index that may count from the end.
fn from_start(index: i64, size: usize) -> i64 {
    if index < 0 { index + size as i64 } else { index }
}

/// The positions between two inclusive indexes, as in `LRANGE`.
fn span([start, stop]: [i64; 2], size: usize) -> Range<usize> {
    let start = from_start(start, size).clamp(0, size as i64);
    let end = (from_start(stop, size) + 1).clamp(start, size as i64);
    start as usize..end as usize
}

/// The same as in `GETRANGE`, where a stop before the beginning means the first position.
fn string_span([start, stop]: [i64; 2], size: usize) -> Range<usize> {
    span([start, from_start(stop, size).max(0)], size)
}

/// Draws `LIMIT offset count`, or nothing.
fn limit(model: &mut Model) -> (usize, usize) {
    let Some(offset) = model.option("LIMIT", &[0, 0, 1, 2, 50]) else { return (0, usize::MAX) };
    let count = model.one_of(&[-1, 0, 1, 2, 3]);
    (offset, non_negative(count).unwrap_or(usize::MAX))
}

/// The value of an option for which zero means no limit.
fn at_most(limit: Option<usize>) -> usize {
    limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

const SAMPLE_COUNTS: &[i64] = &[-12, -2, -1, 0, 1, 2, 3, 5, 20];

/// The reply of a command such as `SRANDMEMBER`.
fn sample(items: Vec<Reply>, count: Option<i64>) -> Reply {
    match count {
        Some(count) => Reply::Sample(items, count),
        None if items.is_empty() => Reply::Null,
        None => Reply::OneOf(items),
    }
}

fn pairs_if(has_pairs: bool, reply: Reply) -> Reply {
    if has_pairs { Reply::Pairs(Box::new(reply)) } else { reply }
}
