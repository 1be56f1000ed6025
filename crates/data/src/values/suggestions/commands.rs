//! The `FT.SUG*` commands: ids 3365 to 3368. Their replies are those of Redis 8.

use super::matching::Prefix;
use super::{Suggestion, as_text, find, has_valid_length, ranking};
use crate::containers::tree::Tree;
use crate::float;
use crate::table::prelude::*;

const NOT_MERGED: &str = "Suggestions are not merged.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(3365 "ft.sugadd" -4, GROW, ONE STEP, Suggestion "8.0.0" "O(log N)",
        "Adds a completion to a dictionary, or changes its score.", "key string score [INCR] [PAYLOAD payload]",
        &[], Mutate(add), Elements(TREE_WRITE, edit_cost)).not_in_gossip(NOT_MERGED),
    row!(3366 "ft.sugget" -3, Flags::READONLY, ONE LOOK, Suggestion "8.0.0" "O(M) in the completions",
        "Returns the best completions of a prefix.", "key prefix [FUZZY] [MAX count] [WITHSCORES] [WITHPAYLOADS] [TRIM]",
        &[], Read(get), Data(WORD, get_cost)).not_in_gossip(NOT_MERGED)
        .differs("Completions with equal scores can have another order."),
    row!(3367 "ft.sugdel" 3, Flags::WRITE, ONE STEP, Suggestion "8.0.0" "O(log N)",
        "Removes a completion from a dictionary.", "key string",
        &[], Mutate(delete), Elements(TREE_WRITE, edit_cost)).not_in_gossip(NOT_MERGED),
    row!(3368 "ft.suglen" 2, Flags::READONLY, ONE LOOK, Suggestion "8.0.0" "O(1)",
        "Counts the completions in a dictionary.", "key", &[], Read(length), CONSTANT).not_in_gossip(NOT_MERGED),
];

const NOT_TEXT: ErrorReply = error("a suggestion must be UTF-8 without zero bytes");
/// The time to score one completion.
const SCORED_ITEM: f64 = 40.0;
/// The time to find one run of texts.
const RUN: f64 = 2.0 * TREE_READ;

fn add(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    if arguments.len() > 7 {
        return Err(wrong_arity("ft.sugadd"));
    }
    let mut words = Words::new(arguments, 4);
    let mut increments = false;
    let mut payload: &[u8] = &[];
    while let Some(word) = words.next() {
        if is(word, "incr") {
            increments = true;
        } else if is(word, "payload") {
            payload =
                words.next().ok_or(error("Invalid payload: Expected an argument, but none provided"))?;
        } else {
            return Err(ErrorReply::err(format!("Unknown argument `{}`", printed(word, 128))));
        }
    }
    write.check_length(payload.len() + 1)?;
    let text = argument(arguments, 2);
    let change = |dictionary: &mut Collection<'_>| {
        let weight = float::parse(argument(arguments, 3)).ok_or(error("invalid score"))? as f32;
        // Redis ignores the others without an error.
        if has_valid_length(as_text(text).ok_or(NOT_TEXT)?) && weight != 0.0 {
            put(dictionary, Suggestion { text, weight, payload }, increments)?;
        }
        Ok(number(dictionary.len()))
    };
    let describe = |edit: &mut Edit<'_>, _: &Value| {
        if let (_, Some(stored)) = find(edit.after, text) {
            Suggestion { payload, ..stored }.describe(edit);
        }
    };
    write.edit_described(argument(arguments, 1), Kind::Suggestions, "ft.sugadd", change, describe)
}

fn put(dictionary: &mut Collection<'_>, new: Suggestion<'_>, increments: bool) -> Result<(), ErrorReply> {
    match find(dictionary, new.text) {
        (rank, None) => dictionary.insert(rank, (new.text, &new.value())),
        (rank, Some(old)) => {
            let weight = if increments { old.weight + new.weight } else { new.weight };
            require(!weight.is_nan(), "resulting score is not a number (NaN)")?;
            let payload = if new.payload.is_empty() { old.payload } else { new.payload };
            let value = Suggestion { weight, payload, ..new }.value();
            dictionary.replace(rank, (new.text, &value));
        }
    }
    Ok(())
}

fn delete(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let change = |dictionary: &mut Collection<'_>| {
        let (rank, found) = find(dictionary, argument(arguments, 2));
        let count = usize::from(found.is_some());
        dictionary.remove(rank..rank + count);
        Ok(number(count))
    };
    let describe = as_given(Operation::DeleteSuggestion, arguments);
    write.edit_described(argument(arguments, 1), Kind::Suggestions, "ft.sugdel", change, describe)
}

/// The old payload is copied or freed.
fn edit_cost(meter: &Meter<'_>) -> Estimate {
    let dictionary = meter.first(Kind::Suggestions)?;
    Ok(find(&dictionary, meter.argument(2)).1.map_or(0.0, |old| 2.0 * old.payload.len() as f64 * BYTE))
}

fn length(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(number(view.collection(argument(arguments, 1), Kind::Suggestions)?.len()))
}

/// The options of `FT.SUGGET`.
#[derive(Default)]
struct Lookup {
    limit: usize,
    is_fuzzy: bool,
    has_scores: bool,
    has_payloads: bool,
    trims: bool,
}

impl Lookup {
    fn parse(arguments: &Arguments) -> Result<Lookup, ErrorReply> {
        if arguments.len() > 10 {
            return Err(wrong_arity("ft.sugget"));
        } else if argument(arguments, 2).len() >= 2 * Prefix::CHARACTERS_MAX {
            return Err(ErrorReply::fixed("Invalid", "query length"));
        }
        let mut lookup = Lookup { limit: 5, ..Lookup::default() };
        let mut words = Words::new(arguments, 3);
        while let Some(word) = words.next() {
            match word {
                _ if is(word, "fuzzy") => lookup.is_fuzzy = true,
                _ if is(word, "withscores") => lookup.has_scores = true,
                _ if is(word, "withpayloads") => lookup.has_payloads = true,
                _ if is(word, "trim") => lookup.trims = true,
                _ if is(word, "optimize") => {}
                _ if is(word, "max") => {
                    let limit =
                        float::parse(words.value()?).filter(|it| (1.0..=u32::MAX.into()).contains(it));
                    lookup.limit = limit.ok_or(error("MAX must be from 1 to 4294967295"))? as usize;
                }
                _ => return Err(ErrorReply::err(format!("Unrecognized argument: {}", printed(word, 128)))),
            }
        }
        Ok(lookup)
    }

    fn prefix(&self, arguments: &Arguments) -> Result<Prefix, ErrorReply> {
        let text = as_text(argument(arguments, 2)).ok_or(NOT_TEXT)?;
        Prefix::new(text, self.is_fuzzy).ok_or(ErrorReply::fixed("Invalid", "query"))
    }
}

fn texts<'a>(dictionary: &'a Collection<'_>) -> &'a Tree {
    dictionary.trees().expect("a dictionary is always paged")[0]
}

fn get(view: &View<'_>, arguments: &Arguments) -> Reply {
    let lookup = Lookup::parse(arguments)?;
    let dictionary = view.collection(argument(arguments, 1), Kind::Suggestions)?;
    if dictionary.is_empty() {
        return Ok(array([]));
    }
    let mut best = ranking::best(texts(&dictionary), &lookup.prefix(arguments)?, lookup.limit);
    if let Some(&(highest, _)) = best.first().filter(|first| lookup.trims && first.0 > 0.0) {
        best.retain(|(score, _)| f64::from(*score) >= f64::from(highest) / 10.0);
    }
    let mut reply = Vec::new();
    for (score, Suggestion { text, payload, .. }) in best {
        reply.push(view.bulk(text));
        if lookup.has_scores {
            reply.push(ScoreFormat::of(view).reply(score.into()));
        }
        if lookup.has_payloads {
            reply.push(if payload.is_empty() { Value::Null } else { view.bulk(payload) });
        }
    }
    Ok(Value::Array(reply))
}

/// Follows the first runs, and assumes the worst of the texts after them.
fn get_cost(meter: &Meter<'_>) -> Estimate {
    let lookup = Lookup::parse(meter.arguments)?;
    let dictionary = meter.first(Kind::Suggestions)?;
    let mut unseen = dictionary.len();
    let mut matches = 0;
    let mut ns = 0.0;
    for (ranks, edits) in lookup.prefix(meter.arguments)?.runs(texts(&dictionary)).take(cost::PROBED) {
        unseen -= ranks.len();
        ns += RUN;
        if edits.is_some() {
            matches += ranks.len();
            ns += cost::range_ns(&dictionary, ranks, SCORED_ITEM);
        }
    }
    let returned = lookup.limit.min(matches + unseen);
    Ok(ns + unseen as f64 * RUN / 2.0 + cost::sample_ns(&dictionary, returned, SORTED_ITEM + SCORE + ITEM))
}
