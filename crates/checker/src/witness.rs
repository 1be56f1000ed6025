//! Shrinks a non-linearizable history to a small counterexample, the *witness*.
//!
//! A non-linearizable subset is not always evidence: a correct read looks wrong once its write is removed.
//! Shrinking therefore uses only removals that preserve linearizability, so that a non-linearizable result
//! proves the whole history non-linearizable:
//!
//! - **The suffix** after the first unexplained return. Operations still pending then become unknown. A
//!   linearization, cut after the last operation that had returned, is a linearization of this prefix.
//! - **Other keys**, by locality.
//! - **Irrelevant operations**, as argued in the `prune` module.
//! - **Reads** and failed compare-and-sets, which do not change the state.
//! - **Value groups.** Suppose that every operation needs at most one value and writes at most one. Partition
//!   the values so that those of each operation are in one group; all operations of a group can then be
//!   removed together. In a linearization, an operation that needs v follows a write of v, or the start if v
//!   is the initial value, with no other write in between. Removing other groups preserves that.
//! - **The prefix** before a blind write w, if every completed operation that overlaps w is also a blind
//!   write. Everything that returned before w was invoked can be removed together. What remains before w in a
//!   linearization is blind writes, which are always possible, and unknown operations, which can be dropped
//!   because w hides their effects. The states after w are unchanged. From then on w is kept, so that the
//!   witness does not depend on the initial value.
//!
//! No write is removed for any other reason. A test applies these rules to linearizable histories and checks
//! that they stay linearizable.

use std::collections::HashMap;

use crate::history::Operation;
use crate::linearizable::{Partition, search_pruned};
use crate::model::{Footprint, Model};
use crate::prune;
use crate::search::{Budget, Exhausted, FixedState, Found, Span};

/// A small non-linearizable subset of a history, chosen so that it proves the whole history non-linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Witness {
    /// The witness's operations, in invocation order.
    pub operations: Vec<WitnessOperation>,
    /// Whether no rule of this module can remove more. `false` if a limit cut the shrinking short.
    pub minimal: bool,
    /// Whether the history before a blind write was removed, which makes the initial value irrelevant.
    pub past_left_out: bool,
}

/// An operation in a [`Witness`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WitnessOperation {
    /// The operation as recorded in the full history.
    pub operation: Operation,
    /// Whether its answer is part of the witness. If `false`, it was still pending or its outcome is unknown.
    pub answered: bool,
}

/// Returns the step allowance for one candidate subset, so that a hard one does not starve the others.
fn steps_for(operations: usize) -> u64 {
    5_000 + 200 * operations as u64
}

type Part<Op> = Vec<(usize, Span<Op>)>;

/// Shrinks the non-linearizable prefix that ends with the return at `position`.
pub(crate) fn shrink<M: Model>(
    model: &M,
    partition: &Partition<'_, M>,
    position: u64,
    budget: &mut Budget,
) -> Witness {
    let mut shrinking = Shrinking { model, budget, minimal: true, exhausted: false, fresh_start: None };
    let part = shrinking.all(partition.until(position));
    let (minimal, past_left_out) = (shrinking.minimal, shrinking.fresh_start.is_some());
    let operation = |(index, span): (usize, Span<M::Op>)| WitnessOperation {
        operation: partition.operations[index].clone(),
        answered: span.returned.is_some(),
    };
    Witness { operations: part.into_iter().map(operation).collect(), minimal, past_left_out }
}

struct Shrinking<'a, M: Model> {
    model: &'a M,
    budget: &'a mut Budget,
    /// Whether every candidate subset was decided within its allowance.
    minimal: bool,
    exhausted: bool,
    /// The invocation position of the blind write before which the history was removed.
    fresh_start: Option<u64>,
}

impl<M: Model> Shrinking<'_, M> {
    fn all(&mut self, part: Part<M::Op>) -> Part<M::Op> {
        let mut part = self.without_idle(part);
        loop {
            let before = part.len();
            part = self.without_past(part);
            let groups = self.spare_groups(&part);
            part = self.without_groups(part, groups);
            let reads = reads(self.model, &part);
            part = self.without_groups(part, reads);
            part = self.without_idle(part);
            if part.len() == before || self.exhausted {
                return part;
            }
        }
    }

    fn without_idle(&self, part: Part<M::Op>) -> Part<M::Op> {
        let spans: Vec<Span<M::Op>> = part.iter().map(|(_, span)| span.clone()).collect();
        let kept = prune::relevant_operations(self.model, &spans);
        kept.into_iter().map(|place| part[place].clone()).collect()
    }

    /// Removes the history before the latest blind write for which the rest is still non-linearizable.
    fn without_past(&mut self, part: Part<M::Op>) -> Part<M::Op> {
        for start in fresh_starts(self.model, &part).into_iter().rev() {
            let suffix: Part<M::Op> =
                part.iter().filter(|(_, span)| !is_past(span, start)).cloned().collect();
            if suffix.len() < part.len() && self.is_violation(&suffix) {
                self.fresh_start = Some(start);
                return suffix;
            }
        }
        part
    }

    /// Returns each operation's value group, exempting the group of the write at `fresh_start`.
    fn spare_groups(&self, part: &Part<M::Op>) -> Vec<Option<usize>> {
        let groups = value_groups(self.model, part);
        let first = part.iter().position(|(_, span)| Some(span.invoked) == self.fresh_start);
        let needed = first.and_then(|first| groups[first]);
        groups.into_iter().map(|group| group.filter(|_| group != needed)).collect()
    }

    /// Removes as many groups as possible by delta debugging: all, then halves, then quarters, down to single
    /// groups. `groups` gives each operation's group; operations without one are kept.
    fn without_groups(&mut self, mut part: Part<M::Op>, mut groups: Vec<Option<usize>>) -> Part<M::Op> {
        assert_eq!(part.len(), groups.len(), "every operation has a group or none");
        let mut chunk = distinct(&groups).len();
        while chunk > 0 && !self.exhausted {
            let names = distinct(&groups);
            for leave_out in names.chunks(chunk) {
                let stays = |group: &Option<usize>| {
                    group.is_none_or(|group| leave_out.binary_search(&group).is_err())
                };
                let smaller: Part<M::Op> = (part.iter().zip(&groups))
                    .filter(|(_, group)| stays(group))
                    .map(|(entry, _)| entry.clone())
                    .collect();
                if self.is_violation(&smaller) {
                    part = smaller;
                    groups.retain(stays);
                }
            }
            chunk /= 2;
        }
        part
    }

    fn is_violation(&mut self, part: &Part<M::Op>) -> bool {
        if self.exhausted {
            return false;
        }
        let spans: Vec<Span<M::Op>> = part.iter().map(|(_, span)| span.clone()).collect();
        let judged = |budget: &mut Budget| search_pruned(self.model, &spans, budget);
        match self.budget.within(steps_for(part.len()), judged) {
            Found::Stuck { .. } => true,
            Found::Linearization(_) => false,
            Found::Exhausted(why) => {
                self.minimal = false;
                self.exhausted = why != Exhausted::Steps || self.budget.steps == 0;
                false
            }
        }
    }
}

fn distinct(groups: &[Option<usize>]) -> Vec<usize> {
    let mut names: Vec<usize> = groups.iter().flatten().copied().collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// Puts each read-only operation in a group of its own.
fn reads<M: Model>(model: &M, part: &Part<M::Op>) -> Vec<Option<usize>> {
    part.iter().enumerate().map(|(place, (_, span))| model.read_only(&span.op).then_some(place)).collect()
}

/// Returns whether `span` returned before the event at `start`.
fn is_past<Op>(span: &Span<Op>, start: u64) -> bool {
    span.returned.is_some_and(|returned| returned < start)
}

/// Returns, in order, the invocation positions of the blind writes before which the history can be removed.
/// O(n log n).
fn fresh_starts<M: Model>(model: &M, part: &Part<M::Op>) -> Vec<u64> {
    // The intervals of the operations that may depend on the state. A qualifying write overlaps none of them.
    let mut dependent: Vec<(u64, u64)> = Vec::new();
    let mut writes = Vec::new();
    for (_, span) in part {
        match span.returned {
            Some(returned) if model.overwrites(&span.op) => writes.push((span.invoked, returned)),
            Some(returned) => dependent.push((span.invoked, returned)),
            None => {}
        }
    }
    dependent.sort_unstable();
    // Prefix maxima of their returns. The intervals invoked before a write returns all miss it exactly if
    // their latest return precedes its invocation.
    let mut latest = 0;
    let latest_return: Vec<u64> = (dependent.iter())
        .map(|&(_, returned)| {
            latest = latest.max(returned);
            latest
        })
        .collect();
    writes.sort_unstable();
    let alone = |&(invoked, returned): &(u64, u64)| {
        let before = dependent.partition_point(|&(other, _)| other < returned);
        before == 0 || latest_return[before - 1] < invoked
    };
    writes.into_iter().filter(alone).map(|(invoked, _)| invoked).collect()
}

/// Returns each operation's value group, by union-find. There are no groups if any footprint is opaque.
fn value_groups<M: Model>(model: &M, part: &Part<M::Op>) -> Vec<Option<usize>> {
    let mut numbers: HashMap<M::State, usize, FixedState> = HashMap::default();
    let mut parent: Vec<usize> = Vec::new();
    let mut places = Vec::with_capacity(part.len());
    for (_, span) in part {
        let Footprint::Values { needs, writes } = model.footprint(&span.op) else {
            return vec![None; part.len()];
        };
        let mut place = None;
        for value in [needs, writes].into_iter().flatten() {
            let number = *numbers.entry(value).or_insert_with(|| {
                parent.push(parent.len());
                parent.len() - 1
            });
            if let Some(other) = place.replace(number) {
                let (one, two) = (root(&parent, other), root(&parent, number));
                parent[one.max(two)] = one.min(two);
            }
        }
        places.push(place);
    }
    places.into_iter().map(|place| place.map(|number| root(&parent, number))).collect()
}

fn root(parent: &[usize], mut number: usize) -> usize {
    while parent[number] != number {
        number = parent[number];
    }
    number
}

/// Returns what remains of `spans` after each removal that the rules allow, to test their soundness.
#[cfg(test)]
pub(crate) fn reductions<M: Model>(model: &M, spans: &[Span<M::Op>]) -> Vec<Vec<Span<M::Op>>> {
    let part: Part<M::Op> = spans.iter().cloned().enumerate().collect();
    let mut rests = Vec::new();
    for groups in [value_groups(model, &part), reads(model, &part)] {
        for group in distinct(&groups) {
            let rest = part.iter().zip(&groups).filter(|(_, of)| **of != Some(group));
            rests.push(rest.map(|((_, span), _)| span.clone()).collect());
        }
    }
    for start in fresh_starts(model, &part) {
        rests.push(spans.iter().filter(|span| !is_past(span, start)).cloned().collect());
    }
    rests
}
