//! These commands compute unions, intersections and differences of sorted sets. A plain set is an input whose scores are all 1.

use super::*;
use crate::account::meter;
use crate::sort::CompactSort;
use crate::values::collection::map::hash_of;
use crate::values::set::commands::{Operation, common_ns, input_sizes, parse_limit};
use crate::values::sorted_set::value::{decode, sort};

struct Input<'a> {
    set: Collection<'a>,
    weight: f64,
    /// Whether all scores count as 1, as for a plain set or with `AGGREGATE COUNT`.
    is_unscored: bool,
}

impl Input<'_> {
    /// The members with their weighted scores; those of a paged input in the order of their hashes.
    fn members(&self) -> Box<dyn Iterator<Item = Scored<'_>> + '_> {
        match self.set.kind() {
            Kind::Set => Box::new(self.set.fields().map(|(member, _)| (member, self.weight))),
            _ if self.is_unscored => {
                Box::new(self.set.members_by_hash().map(|(member, _)| (member, self.weight)))
            }
            _ => Box::new(
                self.set.members_by_hash().map(|(member, score)| (member, defined(score * self.weight))),
            ),
        }
    }

    /// Looks weighted scores up.
    fn finder(&self) -> impl FnMut(&[u8]) -> Option<f64> {
        let mut finder = self.set.finder();
        move |member| {
            finder
                .find(member)
                .map(|score| if self.is_unscored { self.weight } else { decode(score) * self.weight })
        }
    }
}

/// Infinity times zero, and the sum of opposite infinities, count as zero.
fn defined(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// What a member of a result takes while the result is sorted.
const MEMBER_BYTES: usize = 48;

type Aggregate = fn(f64, f64) -> f64;

/// `COUNT` is the first of these, applied to scores of 1.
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
            let set = slot.map_or_else(|| Collection::new(Kind::Set), Slot::collection);
            Ok(Input { is_unscored: set.kind() == Kind::Set, set, weight: 1.0 })
        }
    };
    words.take(count as usize).map(input).collect()
}

/// Whether a call whose `numkeys` is at this index has `AGGREGATE COUNT`.
pub(super) fn aggregates_count(arguments: &Arguments, numkeys: usize) -> bool {
    let options = Movable::Counted(numkeys).indices(arguments).end..arguments.len() - 1;
    options
        .into_iter()
        .any(|at| is(argument(arguments, at), "aggregate") && is(argument(arguments, at + 1), "count"))
}

/// Sets the inputs' weights. Returns the aggregate, and whether `WITHSCORES` was given.
fn parse_options(
    mut words: Words<'_>,
    inputs: &mut [Input<'_>],
    operation: Operation,
    stores: bool,
    revised: bool,
) -> Result<(Aggregate, bool), ErrorReply> {
    let (mut aggregate, mut counts, mut with_scores) = (AGGREGATES[0].1, false, false);
    while !words.is_empty() {
        if operation != Difference && words.keyword("weights", inputs.len()) {
            for input in inputs.iter_mut() {
                input.weight = float::parse(words.value()?).ok_or(error("weight value is not a float"))?;
            }
        } else if operation != Difference && words.keyword("aggregate", 1) {
            counts = revised && words.flag("count");
            aggregate = AGGREGATES.iter().find(|(name, _)| counts || words.flag(name)).ok_or(SYNTAX)?.1;
        } else if !stores && words.flag("withscores") {
            with_scores = true;
        } else {
            return Err(SYNTAX);
        }
    }
    inputs.iter_mut().for_each(|input| input.is_unscored |= counts);
    Ok((aggregate, with_scores))
}

fn common<'i>(inputs: &'i [Input<'_>], aggregate: Aggregate) -> impl Iterator<Item = Scored<'i>> {
    let mut others: Vec<_> = inputs[1..].iter().map(Input::finder).collect();
    inputs[0].members().filter_map(move |(member, first)| {
        let total = others.iter_mut().try_fold(first, |total, find| Some(aggregate(total, find(member)?)));
        Some((member, total?))
    })
}

/// The members of `inputs` by hash and name, each with the aggregate of its scores in the order of the inputs.
fn union<'i>(inputs: &'i [Input<'_>], aggregate: Aggregate) -> Vec<(u32, &'i [u8], f64)> {
    let (mut all, mut merged) = (Vec::new(), 0);
    for (index, input) in inputs.iter().enumerate() {
        // The stable sort needs half as much again.
        meter::require((all.len() + input.set.len()) * size_of::<(u32, &[u8], f64)>() * 3 / 2);
        all.reserve_exact(input.set.len());
        all.extend(input.members().map(|(member, score)| (hash_of(member), member, score)));
        // Merging whenever the length has doubled bounds the memory if inputs overlap.
        if all.len() > 2 * merged || index + 1 == inputs.len() {
            // The stable sort merges runs that are already in order.
            all.sort_by(|a, b| (a.0, a.1).cmp(&(b.0, b.1)));
            all.dedup_by(|later, kept| {
                let is_repeat = (later.0, later.1) == (kept.0, kept.1);
                if is_repeat {
                    kept.2 = aggregate(kept.2, later.2);
                }
                is_repeat
            });
            merged = all.len();
        }
    }
    all
}

fn difference<'i>(inputs: &'i [Input<'_>], aggregate: Aggregate) -> Vec<Scored<'i>> {
    let mut members = union(&inputs[..1], aggregate);
    // A removed member is marked with NaN, which no score is.
    for input in &inputs[1..] {
        if members.len() / 4 < input.set.len() {
            let mut find = input.finder();
            members.retain(|(_, member, _)| find(member).is_none());
            continue;
        }
        for (member, _) in input.members() {
            if let Ok(at) =
                members.binary_search_by_key(&(hash_of(member), member), |other| (other.0, other.1))
            {
                members[at].2 = f64::NAN;
            }
        }
    }
    members
        .into_iter()
        .filter(|(.., score)| !score.is_nan())
        .map(|(_, member, score)| (member, score))
        .collect()
}

/// The result, in any order.
fn compute<'i>(inputs: &'i mut [Input<'_>], operation: Operation, aggregate: Aggregate) -> Vec<Scored<'i>> {
    if operation != Difference {
        // The smallest input comes first, which is also the order in which Redis rounds sums.
        inputs.compact_sort_by_key(|input| input.set.len());
    }
    let charge = |_: &Scored<'_>| meter::charge(MEMBER_BYTES);
    let members: Vec<Scored<'i>> = match operation {
        Union => union(inputs, aggregate).into_iter().map(|(_, member, score)| (member, score)).collect(),
        Intersection => return common(inputs, aggregate).inspect(charge).collect(),
        Difference => difference(inputs, aggregate),
    };
    meter::charge(members.len() * MEMBER_BYTES);
    members
}

pub(super) fn list(view: &View<'_>, arguments: &Arguments, operation: Operation, name: &str) -> Reply {
    let mut words = Words::new(arguments, 1);
    let mut inputs = inputs(view, &mut words, name)?;
    let (aggregate, with_scores) = parse_options(words, &mut inputs, operation, false, view.revised)?;
    let mut members = compute(&mut inputs, operation, aggregate);
    sort(&mut members);
    Ok(members_reply(view, members.into_iter().map(|(member, score)| (member, score + 0.0)), with_scores))
}

pub(super) fn store(
    write: &mut Write<'_>,
    arguments: &Arguments,
    operation: Operation,
    name: &'static str,
) -> Reply {
    let mut words = Words::new(arguments, 2);
    let mut inputs = inputs(&write.view(), &mut words, name)?;
    let (aggregate, _) = parse_options(words, &mut inputs, operation, true, write.revised)?;
    let members = compute(&mut inputs, operation, aggregate);
    let result = Collection::of_members(members);
    drop(inputs);
    Ok(write.store_result(argument(arguments, 1), name, result))
}

pub(super) fn count(view: &View<'_>, arguments: &Arguments) -> Reply {
    let mut words = Words::new(arguments, 1);
    let mut inputs = inputs(view, &mut words, "zintercard")?;
    inputs.compact_sort_by_key(|input| input.set.len());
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
