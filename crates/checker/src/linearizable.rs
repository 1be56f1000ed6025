//! The linearizability checker (Herlihy and Wing, 1990). By their locality theorem, each key is checked
//! separately.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{HistoryError, Problem};
use crate::history::{Answer, History, Operation, Outcome, Value};
use crate::model::{Counter, Kv, Model, ModelKind, Register};
use crate::prune;
use crate::search::{Budget, Exhausted, Found, Shortcuts, Span, assert_linearization, search};
use crate::witness::{self, Witness};

/// Resource limits for a linearizability check. Reaching one yields [`Verdict::Undecided`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of search steps over all keys, or `None` for no limit. Unlike a time limit, it
    /// gives the same verdict on every machine. Explaining a violation has a separate allowance.
    pub steps: Option<u64>,
    /// The maximum wall-clock time for the search, or `None` for no limit.
    pub time: Option<Duration>,
    /// The maximum estimated memory for the search of one key, in bytes.
    pub memory_bytes: usize,
}

impl Default for Limits {
    /// One minute, 1 GiB, and no step limit.
    fn default() -> Limits {
        Limits { steps: None, time: Some(Duration::from_secs(60)), memory_bytes: 1 << 30 }
    }
}

impl Limits {
    /// Returns a limit of `steps` with no time limit and the default memory limit, for deterministic
    /// simulations.
    pub fn steps(steps: u64) -> Limits {
        Limits { steps: Some(steps), time: None, ..Limits::default() }
    }

    fn budget(&self) -> Budget {
        Budget {
            steps: self.steps.unwrap_or(u64::MAX),
            deadline: self.time.and_then(|time| Instant::now().checked_add(time)),
            memory_bytes: self.memory_bytes,
            steps_spent: 0,
        }
    }
}

/// The limit that ended a search before it reached a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LimitReached {
    /// The search used all of [`Limits::steps`].
    Steps,
    /// The search exceeded [`Limits::time`].
    Time,
    /// The search of one key exceeded [`Limits::memory_bytes`].
    Memory,
}

/// The result of a linearizability check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Every key has a sequential order that respects real time and explains all answers.
    Linearizable,
    /// Some key has no such order.
    NotLinearizable(Box<Violation>),
    /// No violation was found, but the search of at least one key reached a limit.
    Undecided {
        /// The first key that remained undecided.
        key: Arc<str>,
        /// The limit that its search reached.
        why: LimitReached,
    },
}

/// Evidence that the history of one key is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The key whose history is not linearizable.
    pub key: Arc<str>,
    /// The first operation that cannot be explained: the shortest non-linearizable prefix of the history ends
    /// with its return.
    pub operation: Operation,
    /// Whether `operation` is known to be the first. If `false`, the search for an earlier one reached its
    /// limit.
    pub exact: bool,
    /// A linearization of the history just before that return, which may omit operations still pending then.
    /// Empty if the search for it reached its limit.
    pub explained: Vec<Operation>,
    /// The key's initial value, formatted for display.
    pub initial: String,
    /// A small non-linearizable subset of the history.
    pub witness: Witness,
}

/// A linearizability verdict with statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked {
    /// Whether the history is linearizable, with evidence if not.
    pub verdict: Verdict,
    /// The number of operations checked, which excludes failed ones.
    pub operations: usize,
    /// How many of the checked operations have an unknown outcome.
    pub unknown: usize,
    /// The number of distinct keys checked.
    pub keys: usize,
    /// The total search steps, including those spent on explaining a violation.
    pub steps: u64,
}

/// Checks whether `history` is linearizable for the built-in model `kind`, where every key starts with
/// `initial`.
///
/// Keys are searched in rounds with growing step allowances, so an easy violation is found even if another
/// key is undecidable within `limits`.
///
/// # Errors
/// An operation that the model does not support, or an initial value that it cannot hold (reported at line
/// 0).
pub fn check(
    history: &History,
    kind: &ModelKind,
    initial: &Value,
    limits: &Limits,
) -> Result<Checked, HistoryError> {
    check_with(history, kind, initial, limits, &mut |_| {})
}

/// As [`check`]. Calls `on_violation` with the failing key before it searches for a witness.
pub(crate) fn check_with(
    history: &History,
    kind: &ModelKind,
    initial: &Value,
    limits: &Limits,
    on_violation: &mut dyn FnMut(&str),
) -> Result<Checked, HistoryError> {
    let initial = initial.clone();
    match kind {
        ModelKind::Register => {
            check_keys(history, &Register { initial, compare_and_set: false }, limits, on_violation)
        }
        ModelKind::CasRegister => {
            check_keys(history, &Register { initial, compare_and_set: true }, limits, on_violation)
        }
        ModelKind::Kv => check_keys(history, &Kv { initial }, limits, on_violation),
        ModelKind::Counter => {
            let initial = match initial {
                Value::Integer(number) => number,
                Value::Nil => 0,
                Value::Text(text) => {
                    let (field, found, wanted) = ("initial value", format!("{text:?}"), "a number");
                    return Err(HistoryError::at(0, 0, Problem::BadField { field, found, wanted }));
                }
            };
            check_keys(history, &Counter { initial }, limits, on_violation)
        }
    }
}

/// Like [`check`], for any implementation of [`Model`].
///
/// # Errors
/// An operation that the model does not support.
pub fn check_model<M: Model>(history: &History, model: &M, limits: &Limits) -> Result<Checked, HistoryError> {
    check_keys(history, model, limits, &mut |_| {})
}

fn check_keys<M: Model>(
    history: &History,
    model: &M,
    limits: &Limits,
    on_violation: &mut dyn FnMut(&str),
) -> Result<Checked, HistoryError> {
    let keys = history.by_key();
    let mut checked =
        Checked { verdict: Verdict::Linearizable, operations: 0, unknown: 0, keys: keys.len(), steps: 0 };
    let mut partitions = BTreeMap::new();
    for (key, operations) in keys {
        checked.operations += operations.len();
        checked.unknown +=
            operations.iter().filter(|operation| operation.outcome == Outcome::Unknown).count();
        partitions.insert(key, Partition::new(model, operations)?);
    }
    let mut budget = limits.budget();
    checked.verdict = check_partitions(model, &partitions, &mut budget, on_violation);
    checked.steps = budget.steps_spent;
    Ok(checked)
}

/// Each round gives the remaining keys this many times the steps of the previous one.
const ROUND_GROWTH: u64 = 128;

/// Returns a key's step allowance in the first round, which suffices for all but hard keys.
fn first_round_steps(operations: usize) -> u64 {
    20_000 + 200 * operations as u64
}

fn check_partitions<M: Model>(
    model: &M,
    partitions: &BTreeMap<Arc<str>, Partition<'_, M>>,
    budget: &mut Budget,
    on_violation: &mut dyn FnMut(&str),
) -> Verdict {
    let mut queue: VecDeque<_> = partitions
        .iter()
        .map(|(key, partition)| (key, partition, first_round_steps(partition.operations.len())))
        .collect();
    let mut undecided = None;
    while let Some((key, partition, steps)) = queue.pop_front() {
        let steps = if queue.is_empty() { u64::MAX } else { steps };
        match budget.within(steps, |budget| partition.search(model, budget)) {
            Found::Linearization(_) => {}
            Found::Stuck { at } => {
                on_violation(key);
                return partition.violation(model, key, at, budget);
            }
            Found::Exhausted(Exhausted::Steps) if budget.steps > 0 => {
                queue.push_back((key, partition, steps.saturating_mul(ROUND_GROWTH)));
            }
            Found::Exhausted(why) => {
                let why = match why {
                    Exhausted::Steps => LimitReached::Steps,
                    Exhausted::Time => LimitReached::Time,
                    Exhausted::Memory => LimitReached::Memory,
                };
                undecided.get_or_insert(Verdict::Undecided { key: Arc::clone(key), why });
            }
        }
    }
    undecided.unwrap_or(Verdict::Linearizable)
}

/// The operations of one key.
pub(crate) struct Partition<'a, M: Model> {
    pub(crate) operations: Vec<&'a Operation>,
    /// Each operation with its answer and its real-time interval.
    spans: Vec<Span<M::Op>>,
    /// Each operation with its answer removed, for prefixes in which it is still pending.
    unanswered: Vec<M::Op>,
}

impl<'a, M: Model> Partition<'a, M> {
    fn new(model: &M, operations: Vec<&'a Operation>) -> Result<Partition<'a, M>, HistoryError> {
        let mut spans = Vec::with_capacity(operations.len());
        let mut unanswered = Vec::with_capacity(operations.len());
        for operation in &operations {
            let known_answer = known_answer(operation);
            let refused = |what: String| {
                let line = operation.invoked.line;
                let problem = Problem::NotInModel { model: model.name(), operation: what };
                HistoryError::at(line, u32::from(line > 0), problem)
            };
            let op =
                model.operation(&operation.call, known_answer.map(|(answer, _)| answer)).map_err(refused)?;
            unanswered.push(model.operation(&operation.call, None).map_err(refused)?);
            let returned = known_answer.map(|(_, position)| position);
            spans.push(Span { op, invoked: operation.invoked.position, returned });
        }
        Ok(Partition { operations, spans, unanswered })
    }

    fn search(&self, model: &M, budget: &mut Budget) -> Found {
        search_pruned(model, &self.spans, budget)
    }

    /// Returns the history's prefix through the event at `position`, with indexes into `operations`.
    /// Operations that return later count as unknown.
    pub(crate) fn until(&self, position: u64) -> Vec<(usize, Span<M::Op>)> {
        let invoked = self.spans.iter().enumerate().filter(|(_, span)| span.invoked <= position);
        let cut = |(index, span): (usize, &Span<M::Op>)| match span.returned {
            Some(returned) if returned <= position => (index, span.clone()),
            _ => {
                let op = self.unanswered[index].clone();
                (index, Span { op, invoked: span.invoked, returned: None })
            }
        };
        invoked.map(cut).collect()
    }

    fn search_until(&self, model: &M, position: u64, budget: &mut Budget) -> Found {
        let spans: Vec<Span<M::Op>> = self.until(position).into_iter().map(|(_, span)| span).collect();
        search_pruned(model, &spans, budget)
    }

    fn violation(&self, model: &M, key: &Arc<str>, stuck_at: usize, spent: &mut Budget) -> Verdict {
        let mut budget = spent.to_explain(self.operations.len());
        let (first, exact) = self.first_unexplained(model, stuck_at, &mut budget);
        let returned = self.spans[first].returned.expect("only a completed operation can be unexplained");
        // The return event only reveals the answer, so the prefix before it is linearizable.
        let explained = match self.search_until(model, returned - 1, &mut budget) {
            Found::Linearization(order) => order,
            Found::Stuck { .. } | Found::Exhausted(_) => Vec::new(),
        };
        let mut budget = budget.to_explain(self.operations.len());
        let witness = witness::shrink(model, self, returned, &mut budget);
        spent.steps_spent = budget.steps_spent;
        Verdict::NotLinearizable(Box::new(Violation {
            key: Arc::clone(key),
            operation: self.operations[first].clone(),
            exact,
            explained: explained.into_iter().map(|index| self.operations[index].clone()).collect(),
            initial: model.initial().to_string(),
            witness,
        }))
    }

    /// Finds the operation whose return ends the shortest non-linearizable prefix, and whether that result is
    /// exact.
    ///
    /// The full search passed every return before `stuck_at` even under the constraints of later answers, so
    /// `stuck_at` is a lower bound. Linearizability is prefix-closed, which allows bisection from there. An
    /// undecided prefix is assumed linearizable, and makes the result inexact.
    fn first_unexplained(&self, model: &M, stuck_at: usize, budget: &mut Budget) -> (usize, bool) {
        let mut returns: Vec<(u64, usize)> =
            self.spans.iter().enumerate().filter_map(|(index, span)| Some((span.returned?, index))).collect();
        returns.sort_unstable();
        let stuck = self.spans[stuck_at].returned.expect("the search is stuck at returns only");
        let mut low = returns.partition_point(|&(position, _)| position < stuck);
        let mut high = returns.len() - 1;
        let (mut stride, mut exact) = (0, true);
        // It is usually that return or one soon after, so gallop before bisecting.
        while low < high {
            let probe = (low + stride).min(low + (high - low) / 2);
            let position = returns[probe].0;
            match budget.within(first_round_steps(self.operations.len()), |budget| {
                self.search_until(model, position, budget)
            }) {
                Found::Stuck { .. } => high = probe,
                Found::Linearization(_) => low = probe + 1,
                Found::Exhausted(_) => (low, exact) = (probe + 1, false),
            }
            stride = stride * 2 + 1;
        }
        (returns[high].1, exact)
    }
}

/// Returns an operation's answer and the position of its return, or `None` if its outcome is unknown.
fn known_answer(operation: &Operation) -> Option<(&Answer, u64)> {
    match (&operation.outcome, operation.returned) {
        (Outcome::Ok(answer), Some(returned)) => Some((answer, returned.position)),
        (Outcome::Ok(_), None) => unreachable!("a successful operation has returned"),
        (Outcome::Unknown, _) => None,
        (Outcome::Failed, _) => unreachable!("failed operations are left out"),
    }
}

/// Prunes irrelevant operations, searches the rest, and verifies any linearization found. The result's
/// indexes refer to `spans`.
pub(crate) fn search_pruned<M: Model>(model: &M, spans: &[Span<M::Op>], budget: &mut Budget) -> Found {
    let kept = prune::relevant_operations(model, spans);
    let fewer: Vec<Span<M::Op>> = kept.iter().map(|&index| spans[index].clone()).collect();
    match search(model, &fewer, Shortcuts::ALL, budget) {
        Found::Linearization(order) => {
            assert_linearization(model, &fewer, &order);
            Found::Linearization(order.into_iter().map(|index| kept[index]).collect())
        }
        Found::Stuck { at } => Found::Stuck { at: kept[at] },
        Found::Exhausted(why) => Found::Exhausted(why),
    }
}
