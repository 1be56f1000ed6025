//! Sorted sets.

use std::cmp::Ordering;

use super::lists::Pop;
use super::*;

pub(super) const RULES: &[Rule] = &[
    fill,
    fill,
    add,
    add,
    add,
    remove,
    scores,
    rank,
    range,
    range,
    named_range,
    named_range,
    count_or_remove,
    count_or_remove,
    pop,
    pop_first,
    transfer,
    random,
    combine,
    combine,
    sort::sort,
    scans::elements,
];

const SCORES: &[f64] =
    &[f64::NEG_INFINITY, -2.0, -0.5, 0.0, 0.0, 1.0, 1.0, 1.0, 1.5, 2.0, 2.0, 300.0, f64::INFINITY];

type Scored = (String, f64);

pub(super) fn ranked(set: SortedSet) -> Vec<Scored> {
    let mut members: Vec<Scored> = set.into_iter().collect();
    members.sort_by(|left, right| left.1.partial_cmp(&right.1).expect("no score is NaN"));
    members
}

fn items(members: &[Scored], has_scores: bool) -> Vec<Reply> {
    let item = |(member, score): &Scored| {
        if has_scores { array([text(member), Reply::Double(*score)]) } else { text(member) }
    };
    members.iter().map(item).collect()
}

fn listing(members: &[Scored], has_scores: bool) -> Reply {
    pairs_if(has_scores, array(items(members, has_scores)))
}

pub(super) fn whole(set: SortedSet) -> Reply {
    listing(&ranked(set), true)
}

fn remove_all(model: &mut Model, key: Key, members: &[Scored]) -> Outcome {
    model.store.edit(key, |set: &mut SortedSet| {
        let before = set.len();
        for (member, _) in members {
            set.remove(member);
        }
        Ok(number(before - set.len()))
    })
}

/// The two ends of a range, in the order of the command. A score or a name has its prefix.
enum Bounds {
    Ranks([i64; 2]),
    Scores([(&'static str, f64); 2]),
    Names([(&'static str, String); 2]),
}

impl Bounds {
    const ALL: Bounds = Bounds::Ranks([0, -1]);

    /// Draws the kind of bounds that a command or option names.
    fn draw(model: &mut Model, name: &str) -> Bounds {
        if name.contains("LEX") {
            Bounds::Names([(); 2].map(|()| {
                let prefix = model.random.pick(&["-", "+", "(", "(", "[", "["]);
                let member = if matches!(prefix, "-" | "+") { String::new() } else { model.pick_element() };
                model.word(format!("{prefix}{member}"));
                (prefix, member)
            }))
        } else if name.contains("SCORE") || name == "ZCOUNT" {
            Bounds::Scores([(); 2].map(|()| {
                let prefix = model.random.pick(&["", "("]);
                let score = model.random.pick(SCORES);
                model.word(format!("{prefix}{score}"));
                (prefix, score)
            }))
        } else {
            Bounds::Ranks(model.range())
        }
    }

    fn select(&self, set: SortedSet, is_reversed: bool) -> Result<Vec<Scored>, Failure> {
        let mut members = ranked(set);
        let mut sides = [Ordering::Greater, Ordering::Less];
        if is_reversed {
            members.reverse();
            sides.reverse();
        }
        let is_inside = |order: Ordering, side, prefix| order == side || (order.is_eq() && prefix != "(");
        match self {
            Bounds::Ranks(ranks) => members = members[span(*ranks, members.len())].to_vec(),
            Bounds::Scores(ends) => {
                for ((prefix, bound), side) in ends.iter().zip(sides) {
                    members.retain(|(_, score)| {
                        score.partial_cmp(bound).is_some_and(|order| is_inside(order, side, *prefix))
                    });
                }
            }
            Bounds::Names(ends) => {
                // Redis defines such a range only if all scores are equal.
                only_if(members.windows(2).all(|pair| pair[0].1.total_cmp(&pair[1].1).is_eq()))?;
                for ((prefix, bound), side) in ends.iter().zip(sides) {
                    members.retain(|(member, _)| match *prefix {
                        "-" => side.is_gt(),
                        "+" => side.is_lt(),
                        _ => is_inside(member.cmp(bound), side, *prefix),
                    });
                }
            }
        }
        Ok(members)
    }
}

fn fill(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["ZADD"]);
    let scores = model.random.pick(&[SCORES, &[1.0]]);
    let mut added = SortedSet::new();
    for member in model.pick_batch() {
        let score = model.one_of(scores);
        model.word(&member);
        added.insert(member, score);
    }
    model.store.edit(key, |set: &mut SortedSet| {
        let before = set.len();
        set.extend(added);
        Ok(number(set.len() - before))
    })
}

fn add(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["ZADD", "ZADD", "ZADD", "ZADD", "ZINCRBY"]);
    let conditions = if command == "ZADD" {
        model.keyword(&["", "NX", "XX", "GT", "LT", "GT", "LT", "XX GT", "XX LT", "NX GT"])
    } else {
        ""
    };
    let counts_changes = command == "ZADD" && model.flag("CH");
    let increments = command == "ZINCRBY" || model.flag("INCR");
    let pair = |model: &mut Model| (model.one_of(SCORES), model.element());
    let pairs = if increments { vec![pair(model)] } else { model.several(pair) };
    ensure(conditions != "NX GT")?;
    model.store.edit(key, |set: &mut SortedSet| {
        let mut count = 0_usize;
        let mut last_score = Reply::Null;
        for (given, member) in pairs {
            let old = set.get(&member).copied();
            let unmet_condition = if old.is_some() { "NX" } else { "XX" };
            if conditions.contains(unmet_condition) {
                continue;
            }
            let new = if increments { old.unwrap_or(0.0) + given } else { given };
            ensure(!new.is_nan())?;
            let fails_comparison = |old: f64| {
                (conditions.contains("GT") && new <= old) || (conditions.contains("LT") && new >= old)
            };
            if old.is_some_and(fails_comparison) {
                continue;
            }
            if old.is_none() || (counts_changes && old != Some(new)) {
                count += 1;
            }
            last_score = Reply::Double(new);
            set.insert(member, new);
        }
        Ok(if increments { last_score } else { number(count) })
    })
}

fn remove(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["ZREM"]);
    let members: Vec<Scored> = model.batch().into_iter().map(|member| (member, 0.0)).collect();
    remove_all(model, key, &members)
}

fn scores(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["ZCARD", "ZSCORE", "ZMSCORE"]);
    let members = match command {
        "ZCARD" => return Ok(number(model.store.read::<SortedSet>(key)?.len())),
        "ZSCORE" => vec![model.element()],
        _ => model.batch(),
    };
    let set: SortedSet = model.store.read(key)?;
    let score = |member: &String| set.get(member).copied().map_or(Reply::Null, Reply::Double);
    Ok(if command == "ZSCORE" { score(&members[0]) } else { array(members.iter().map(score)) })
}

fn rank(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["ZRANK", "ZREVRANK"]);
    let wanted = model.element();
    let has_score = model.flag("WITHSCORE");
    let members = Bounds::ALL.select(model.store.read(key)?, command == "ZREVRANK")?;
    Ok(match members.iter().position(|(member, _)| *member == wanted) {
        Some(rank) if has_score => array([number(rank), Reply::Double(members[rank].1)]),
        rank => rank.map_or(Reply::Null, number),
    })
}

fn range(model: &mut Model) -> Outcome {
    let command = model.keyword(&["ZRANGE", "ZRANGE", "ZRANGESTORE"]);
    let target = (command == "ZRANGESTORE").then(|| model.key());
    let key = model.key();
    let by = model.random.pick(&["", "BYSCORE", "BYLEX"]);
    let bounds = Bounds::draw(model, by);
    model.phrase(by);
    let is_reversed = model.flag("REV");
    finish_range(model, key, &bounds, is_reversed, target)
}

fn named_range(model: &mut Model) -> Outcome {
    let (command, key) =
        model.command(&["ZREVRANGE", "ZRANGEBYSCORE", "ZREVRANGEBYSCORE", "ZRANGEBYLEX", "ZREVRANGEBYLEX"]);
    let bounds = Bounds::draw(model, command);
    finish_range(model, key, &bounds, command.starts_with("ZREV"), None)
}

fn finish_range(
    model: &mut Model,
    key: Key,
    bounds: &Bounds,
    is_reversed: bool,
    target: Option<Key>,
) -> Outcome {
    let (offset, count) = if matches!(bounds, Bounds::Ranks(_)) { (0, usize::MAX) } else { limit(model) };
    let has_scores = target.is_none() && !matches!(bounds, Bounds::Names(_)) && model.flag("WITHSCORES");
    let selected = bounds.select(model.store.read(key)?, is_reversed)?;
    let members = selected.into_iter().skip(offset).take(count);
    Ok(match target {
        Some(target) => model.store.write_result(target, members.collect::<SortedSet>()),
        None => listing(&members.collect::<Vec<_>>(), has_scores),
    })
}

fn count_or_remove(model: &mut Model) -> Outcome {
    let (command, key) =
        model.command(&["ZCOUNT", "ZLEXCOUNT", "ZREMRANGEBYRANK", "ZREMRANGEBYSCORE", "ZREMRANGEBYLEX"]);
    let bounds = Bounds::draw(model, command);
    let members = bounds.select(model.store.read(key)?, false)?;
    if command.ends_with("COUNT") { Ok(number(members.len())) } else { remove_all(model, key, &members) }
}

fn take(model: &mut Model, key: Key, is_lowest: bool, count: Option<usize>) -> Result<Vec<Scored>, Failure> {
    let mut members = Bounds::ALL.select(model.store.read(key)?, !is_lowest)?;
    members.truncate(count.unwrap_or(1));
    remove_all(model, key, &members)?;
    Ok(members)
}

fn pop(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["ZPOPMIN", "ZPOPMAX"]);
    let counts = model.counts(&[-1, 0, 1, 2, 3, 70]);
    let count = model.option("", &counts).map(non_negative).transpose()?;
    let taken = take(model, key, command == "ZPOPMIN", count)?;
    Ok(if count.is_some() || taken.is_empty() {
        listing(&taken, true)
    } else {
        items(&taken, true).remove(0)
    })
}

fn pop_first(model: &mut Model) -> Outcome {
    let command = model.keyword(&["ZMPOP", "ZMPOP", "BZMPOP", "BZPOPMIN", "BZPOPMAX"]);
    let Pop { keys, is_from_start, count } = Pop::draw(model, command, ["MIN", "MAX"])?;
    let Some(key) = keys.into_iter().find(|key| model.store.has(*key)) else { return Ok(Reply::Null) };
    let taken = take(model, key, is_from_start, count)?;
    let name = text(&model.names[key]);
    Ok(match count {
        Some(_) => array([name, array(items(&taken, true))]),
        None => array([name, text(&taken[0].0), Reply::Double(taken[0].1)]),
    })
}

fn transfer(model: &mut Model) -> Outcome {
    let (_, source) = model.command(&["ZMOVE"]);
    let target = model.key();
    let by = model.keyword(&["MIN", "MAX", "BYSCORE"]);
    let (bounds, default_count) =
        if by == "BYSCORE" { (Bounds::draw(model, by), usize::MAX) } else { (Bounds::ALL, 1) };
    let counts = model.counts(&[1, 2, 3]);
    let count = model.option("COUNT", &counts).unwrap_or(default_count);
    let Some(set) = model.store.find(source)? else { return Ok(Reply::Null) };
    let mut joined: SortedSet = model.store.read(target)?;
    let mut moved = bounds.select(set, by == "MAX")?;
    moved.truncate(count);
    if moved.is_empty() || source == target {
        return Ok(Reply::Null);
    }
    remove_all(model, source, &moved)?;
    joined.extend(moved.clone());
    model.store.write(target, joined, Expiry::Keep);
    Ok(array(items(&moved, true)))
}

fn random(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["ZRANDMEMBER"]);
    let count = model.option("", SAMPLE_COUNTS);
    let has_scores = count.is_some() && model.flag("WITHSCORES");
    let members = ranked(model.store.read(key)?);
    let expected = sample(items(&members, has_scores), count);
    Ok(pairs_if(has_scores, expected))
}

/// Combines a member's scores, each of which has its weight.
fn aggregate(function: Option<&str>, scores: &[(f64, f64)]) -> Result<f64, Failure> {
    let weighted = scores.iter().map(|(score, weight)| score * weight);
    let result: f64 = match function {
        Some("MIN") => weighted.fold(f64::INFINITY, f64::min),
        Some("MAX") => weighted.fold(f64::NEG_INFINITY, f64::max),
        Some("COUNT") => scores.iter().map(|(_, weight)| weight).sum(),
        _ => weighted.sum(),
    };
    // Opposite infinities give zero, so with a third score the sum depends on the order.
    only_if(!result.is_nan() || scores.len() == 2)?;
    Ok(if result.is_nan() { 0.0 } else { result })
}

fn combine(model: &mut Model) -> Outcome {
    let command = model.keyword(&[
        "ZUNION",
        "ZINTER",
        "ZDIFF",
        "ZUNIONSTORE",
        "ZINTERSTORE",
        "ZDIFFSTORE",
        "ZINTERCARD",
    ]);
    let operation = command.trim_end_matches("STORE");
    let target = (operation != command).then(|| model.key());
    let keys = model.counted(Model::key);
    let mut weights = vec![1.0; keys.len()];
    let mut function = None;
    if matches!(operation, "ZUNION" | "ZINTER") {
        if model.flag("WEIGHTS") {
            weights.fill_with(|| model.one_of(&[-1.0, 0.5, 1.0, 2.0]));
        }
        function = model.option("AGGREGATE", &["SUM", "MIN", "MAX", "COUNT"]);
    }
    let limit = (command == "ZINTERCARD").then(|| at_most(model.option("LIMIT", &[0, 1, 2])));
    let has_scores = target.is_none() && limit.is_none() && model.flag("WITHSCORES");
    let read = |key: Key| match model.store.content(key) {
        Some(Content::Set(set)) => Ok(set.iter().map(|member| (member.clone(), 1.0)).collect()),
        _ => model.store.read::<SortedSet>(key),
    };
    let sets = keys.into_iter().map(read).collect::<Result<Vec<_>, _>>()?;
    let mut result = SortedSet::new();
    for member in sets.iter().flat_map(SortedSet::keys) {
        let scores: Vec<_> = sets
            .iter()
            .zip(&weights)
            .filter_map(|(set, weight)| Some((*set.get(member)?, *weight)))
            .collect();
        let is_included = match operation {
            "ZUNION" => true,
            "ZDIFF" => scores.len() == 1 && sets[0].contains_key(member),
            _ => scores.len() == sets.len(),
        };
        if is_included {
            result.insert(member.clone(), aggregate(function, &scores)?);
        }
    }
    Ok(match (target, limit) {
        (Some(target), _) => model.store.write_result(target, result),
        (_, Some(limit)) => number(result.len().min(limit)),
        _ => listing(&ranked(result), has_scores),
    })
}
