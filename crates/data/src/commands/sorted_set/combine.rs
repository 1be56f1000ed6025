//! Unions, intersections and differences. A plain set is an input whose scores are all 1.

use std::collections::BTreeMap;

use super::*;
use crate::commands::set::{Operation, common_ns, input_sizes, parse_limit};

struct Input<'a> {
    set: Collection<'a>,
    weight: f64,
}

impl Input<'_> {
    fn members(&self) -> Box<dyn Iterator<Item = Scored<'_>> + '_> {
        match self.set.kind() {
            Kind::Set => Box::new(self.set.fields().map(|(member, _)| (member, self.weight))),
            _ => Box::new(
                self.set
                    .scored(0..self.set.len(), false)
                    .map(|(member, score)| (member, defined(score * self.weight))),
            ),
        }
    }

    fn score(&self, member: &[u8]) -> Option<f64> {
        match self.set.kind() {
            Kind::Set => self.set.field(member).map(|_| self.weight),
            _ => self.set.score(member).map(|score| score * self.weight),
        }
    }
}

/// Infinity times zero, and the sum of opposite infinities, count as zero.
fn defined(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

type Aggregate = fn(f64, f64) -> f64;

const AGGREGATES: [(&str, Aggregate); 3] =
    [("sum", |a, b| defined(a + b)), ("min", f64::min), ("max", f64::max)];

fn inputs<'a>(view: &View<'a>, words: &mut Words<'_>, name: &str) -> Result<Vec<Input<'a>>, ErrorReply> {
    let count = words.integer()?;
    if count < 1 {
        return Err(ErrorReply::err(format!("at least 1 input key is needed for '{name}' command")));
    }
    if count as usize > words.left() {
        return Err(SYNTAX);
    }
    let input = |key| match view.slot(key) {
        Some(slot) if !matches!(slot.kind(), Kind::Set | Kind::SortedSet) => Err(WRONG_TYPE),
        slot => {
            Ok(Input { set: slot.map_or_else(|| Collection::new(Kind::Set), Slot::collection), weight: 1.0 })
        }
    };
    words.take(count as usize).map(input).collect()
}

/// Sets the inputs' weights. Returns the aggregate, and whether `WITHSCORES` was given.
fn parse_options(
    mut words: Words<'_>,
    inputs: &mut [Input<'_>],
    operation: Operation,
    stores: bool,
) -> Result<(Aggregate, bool), ErrorReply> {
    let (mut aggregate, mut with_scores) = (AGGREGATES[0].1, false);
    while !words.is_empty() {
        if operation != Difference && words.keyword("weights", inputs.len()) {
            for input in inputs.iter_mut() {
                input.weight = float::parse(words.value()?).ok_or(error("weight value is not a float"))?;
            }
        } else if operation != Difference && words.keyword("aggregate", 1) {
            aggregate = AGGREGATES.iter().find(|(name, _)| words.flag(name)).ok_or(SYNTAX)?.1;
        } else if !stores && words.flag("withscores") {
            with_scores = true;
        } else {
            return Err(SYNTAX);
        }
    }
    Ok((aggregate, with_scores))
}

fn common<'i>(inputs: &'i [Input<'_>], aggregate: Aggregate) -> impl Iterator<Item = Scored<'i>> {
    inputs[0].members().filter_map(move |(member, first)| {
        let total =
            inputs[1..].iter().try_fold(first, |total, input| Some(aggregate(total, input.score(member)?)));
        Some((member, total?))
    })
}

/// The result, by score and member.
fn compute<'i>(inputs: &'i mut [Input<'_>], operation: Operation, aggregate: Aggregate) -> Vec<Scored<'i>> {
    if operation != Difference {
        // Smallest first, which is also the order in which Redis rounds sums.
        inputs.sort_by_key(|input| input.set.len());
    }
    let mut members: BTreeMap<&[u8], f64> = match operation {
        Intersection => common(inputs, aggregate).collect(),
        _ => inputs[0].members().collect(),
    };
    for input in &inputs[1..] {
        match operation {
            Intersection => break,
            Union => input.members().for_each(|(member, score)| {
                members.entry(member).and_modify(|total| *total = aggregate(*total, score)).or_insert(score);
            }),
            Difference if members.len() < input.set.len() => {
                members.retain(|member, _| input.score(member).is_none())
            }
            Difference => input.members().for_each(|(member, _)| _ = members.remove(member)),
        }
    }
    let mut sorted: Vec<_> = members.into_iter().map(|(member, score)| (member, score + 0.0)).collect();
    sorted.sort_by(|a, b| a.1.total_cmp(&b.1));
    sorted
}

pub(super) fn list(view: &View<'_>, arguments: &Arguments, operation: Operation, name: &str) -> Reply {
    let mut words = Words::new(arguments, 1);
    let mut inputs = inputs(view, &mut words, name)?;
    let (aggregate, with_scores) = parse_options(words, &mut inputs, operation, false)?;
    Ok(members_reply(view, compute(&mut inputs, operation, aggregate).into_iter(), with_scores))
}

pub(super) fn store(
    write: &mut Write<'_>,
    arguments: &Arguments,
    operation: Operation,
    name: &'static str,
) -> Reply {
    let mut words = Words::new(arguments, 2);
    let mut inputs = inputs(&write.view(), &mut words, name)?;
    let (aggregate, _) = parse_options(words, &mut inputs, operation, true)?;
    let result = collect(compute(&mut inputs, operation, aggregate));
    drop(inputs);
    Ok(write.store_result(argument(arguments, 1), name, result))
}

pub(super) fn count(view: &View<'_>, arguments: &Arguments) -> Reply {
    let mut words = Words::new(arguments, 1);
    let mut inputs = inputs(view, &mut words, "zintercard")?;
    inputs.sort_by_key(|input| input.set.len());
    Ok(number(common(&inputs, f64::min).take(parse_limit(words)?).count()))
}

pub(super) fn cost(meter: &Meter<'_>, operation: Operation) -> Estimate {
    const RESULT: f64 = 2.0 * SORTED_ITEM;
    let sizes = input_sizes(meter, meter.command.spec().is_write().into());
    let Some((first, others)) = sizes.split_first() else { return Ok(0.0) };
    Ok(match operation {
        Union => sizes.iter().map(|size| size.ns(RESULT)).sum(),
        Intersection => {
            let (ns, smallest) = common_ns(&sizes);
            ns + smallest.ns(RESULT)
        }
        Difference => {
            first.ns(RESULT) + others.iter().map(|other| common_ns(&[*first, *other]).0).sum::<f64>()
        }
    })
}
