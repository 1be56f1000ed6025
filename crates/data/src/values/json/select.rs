//! Finds the nodes that a path selects.
//!
//! A path such as `$..*..*..*` takes time that grows as a power of the document's size. So the work is counted, and limited to the product
//! of the sizes of the document and the path. The count decides whether a write fails, so it must not change after a release.
//! The same holds for the time and memory that are charged to the [`Allowance`], which all paths of a request share.

use core::cmp::Ordering;

use keypact_resp::ErrorReply;
use smallvec::{SmallVec, smallvec};

use super::Rules;
use super::node::{Json, Node};
use super::path::{Filter, Operand, Path, Step};
use super::regex::Regex;
use crate::arguments::error;
use crate::command::allowance::{Allowance, Balance};
use crate::scanner::Comparison;

const WORK_MAX: usize = 1 << 28;
const MATCHES_MAX: usize = 1 << 23;
const TOO_COMPLEX: ErrorReply = error("the path selects or visits too many values");

/// The times to begin a step or a comparison, to pass over a node, to select one, and to print or compare a byte.
const STEP_NS: usize = 20;
const VISIT_NS: usize = 4;
const MATCH_NS: usize = 16;
const BYTE_NS: usize = 8;
/// A selected node, in a list that is growing.
const MATCH_BYTES: usize = 64;
/// The allowance for a path of an index or a query on one document.
const INDEX_BYTES: usize = 64 << 20;
const INDEX_NS: usize = 20_000_000;
const INDEX_NS_PER_BYTE: usize = 128;

/// The matches of a path.
pub type Nodes<'a> = SmallVec<[Node<'a>; 2]>;

/// The most nodes that a path may visit.
pub(super) fn work_limit(document_bytes: usize, path_bytes: usize) -> usize {
    (document_bytes + 64).saturating_mul(path_bytes).min(WORK_MAX)
}

impl Path {
    /// For indexes and queries, which have no command's allowance.
    pub fn select<'a>(&self, root: Node<'a>) -> Result<Nodes<'a>, ErrorReply> {
        let balance = Balance::new(INDEX_BYTES, INDEX_NS + root.bytes.len() * INDEX_NS_PER_BYTE);
        Selector { is_logged: false, ..self.selector(root, balance.allowance()) }.select(&self.steps)
    }

    pub(super) fn select_within<'a>(
        &self,
        root: Node<'a>,
        allowance: Allowance<'_>,
    ) -> Result<Nodes<'a>, ErrorReply> {
        self.selector(root, allowance).select(&self.steps)
    }

    /// Follows only the first `count` steps.
    pub(super) fn select_by_first<'a>(
        &self,
        count: usize,
        root: Node<'a>,
        allowance: Allowance<'_>,
    ) -> Result<Nodes<'a>, ErrorReply> {
        self.selector(root, allowance).follow(&self.steps[..count], root)
    }

    fn selector<'a, 'b>(&self, root: Node<'a>, allowance: Allowance<'b>) -> Selector<'a, 'b> {
        let work_left = work_limit(root.bytes.len(), self.text_bytes);
        Selector { root, work_left, allowance, rules: self.rules, is_logged: true, held: 0 }
    }

    /// An upper estimate of the time that [`Path::select`] takes.
    pub fn cost_ns(&self, document_bytes: usize) -> usize {
        match self.steps.iter().any(|step| matches!(step, Step::Filter(_))) {
            true => WORK_MAX.min(100 * work_limit(document_bytes, self.text_bytes)),
            false if self.is_static() => document_bytes,
            false => work_limit(document_bytes, self.text_bytes),
        }
    }
}

/// A position that counts from the end if it is negative, limited to `0..=count`.
pub(super) fn clamp(index: i64, count: usize) -> usize {
    if index < 0 { count.saturating_sub(index.unsigned_abs() as usize) } else { count.min(index as usize) }
}

struct Selector<'a, 'b> {
    root: Node<'a>,
    work_left: usize,
    allowance: Allowance<'b>,
    rules: Rules,
    /// Whether the path may be that of a logged command, whose charges must never change.
    is_logged: bool,
    /// The number of nodes in the lists of the enclosing steps and tests.
    held: usize,
}

impl<'a> Selector<'a, '_> {
    /// Matches can repeat or contain each other, so this also charges for traversing what they have beyond the document.
    fn select(mut self, steps: &[Step]) -> Result<Nodes<'a>, ErrorReply> {
        let nodes = self.follow(steps, self.root)?;
        let bytes: usize = nodes.iter().map(|node| node.bytes.len()).sum();
        self.allowance.spend_ns(bytes.saturating_sub(self.root.bytes.len()) * BYTE_NS).map(|()| nodes)
    }

    fn count(&mut self, work: usize) -> Result<(), ErrorReply> {
        self.work_left = self.work_left.checked_sub(work + 1).ok_or(TOO_COMPLEX)?;
        Ok(())
    }

    fn charge(&mut self, work: usize) -> Result<(), ErrorReply> {
        self.count(work)?;
        self.allowance.spend_ns(STEP_NS + work * VISIT_NS)
    }

    /// Runs `work` while the caller keeps a list of `count` nodes.
    fn holding<T>(&mut self, count: usize, work: impl FnOnce(&mut Self) -> T) -> T {
        self.held += count;
        let result = work(self);
        self.held -= count;
        result
    }

    fn follow(&mut self, steps: &[Step], start: Node<'a>) -> Result<Nodes<'a>, ErrorReply> {
        let mut nodes: Nodes<'a> = smallvec![start];
        for step in steps {
            self.charge(0)?;
            let parents = core::mem::take(&mut nodes);
            self.holding(parents.len(), |this| {
                parents.iter().try_for_each(|node| this.step(step, *node, &mut nodes))
            })?;
            self.allowance.spend_ns(nodes.len() * MATCH_NS)?;
        }
        Ok(nodes)
    }

    fn step(&mut self, step: &Step, node: Node<'a>, out: &mut Nodes<'a>) -> Result<(), ErrorReply> {
        let count = node.count();
        self.charge(match step {
            Step::Names(names) => (count + 1) * names.len(),
            Step::Indices(indices) => (count + 1) * indices.len(),
            _ => count,
        })?;
        // One more than this fails below.
        let most = MATCHES_MAX.min((self.allowance.bytes_left() / MATCH_BYTES).saturating_sub(self.held));
        match step {
            Step::Names(names) if node.is_object() => {
                out.extend(
                    names.iter().filter_map(|name| Some(node.members().find(|(own, _)| own == name)?.1)),
                );
            }
            Step::Indices(indices) if node.is_array() => {
                // In Redis, an index before the start stands for the first element.
                let least = if self.rules == Rules::Version5 { i64::MIN } else { -(count as i64) };
                let inside = indices.iter().filter(|index| **index >= least);
                out.extend(inside.filter_map(|index| node.children().nth(clamp(*index, count))));
            }
            &Step::Slice { start, end, stride } if node.is_array() => {
                let slice = node.children().take(clamp(end, count)).skip(clamp(start, count));
                out.extend(slice.step_by(stride).take(most + 1));
            }
            Step::Names(_) | Step::Indices(_) | Step::Slice { .. } => {}
            Step::Children => out.extend(node.children().take(most + 1)),
            Step::Descendants => {
                out.push(node);
                node.children()
                    .filter(|child| child.is_container())
                    .try_for_each(|child| self.step(step, child, out))?;
            }
            Step::Filter(filter) => {
                for child in node.children() {
                    if out.len() <= most && self.holding(out.len(), |this| this.test(filter, child))? {
                        out.push(child);
                    }
                }
            }
        }
        self.allowance.require_bytes((self.held + out.len()) * MATCH_BYTES)?;
        if out.len() > MATCHES_MAX { Err(TOO_COMPLEX) } else { Ok(()) }
    }

    fn values<'v>(&mut self, operand: &'v Operand, current: Node<'a>) -> Result<Vec<Node<'v>>, ErrorReply>
    where
        'a: 'v,
    {
        self.charge(0)?;
        Ok(match operand {
            Operand::Literal(value) => vec![Node::root(value)],
            // In Redis, `$` in a filter within such a path is where that path began.
            Operand::Current(steps) if self.rules == Rules::Version5 => {
                let outer = core::mem::replace(&mut self.root, current);
                let nodes = self.follow(steps, current);
                self.root = outer;
                nodes?.into_vec()
            }
            Operand::Current(steps) => self.follow(steps, current)?.into_vec(),
            Operand::Root(steps) => self.follow(steps, self.root)?.into_vec(),
        })
    }

    /// An operand with several values passes a test if any of them does, but `!=` is the opposite of `==`.
    fn test(&mut self, filter: &Filter, current: Node<'a>) -> Result<bool, ErrorReply> {
        self.allowance.spend_ns(VISIT_NS)?;
        match filter {
            Filter::Any(filters) => any(filters, |filter| self.test(filter, current)),
            Filter::All(filters) => Ok(!any(filters, |filter| Ok(!self.test(filter, current)?))?),
            Filter::Not(filter) => Ok(!self.test(filter, current)?),
            Filter::Exists(Operand::Literal(value)) if self.rules == Rules::Version4 => {
                Ok(Node::root(value).value() != Json::Boolean(false))
            }
            Filter::Exists(operand) => Ok(!self.values(operand, current)?.is_empty()),
            Filter::Compare(left, comparison, right) => {
                let left = self.values(left, current)?;
                let right = self.holding(left.len(), |this| this.values(right, current))?;
                match (comparison, self.rules) {
                    (Comparison::Unequal, Rules::Version5) => {
                        Ok(!self.compare(&left, Comparison::Equal, &right)?)
                    }
                    _ => self.compare(&left, *comparison, &right),
                }
            }
            Filter::Matches(operand, regex) => self.matches(operand, regex, current),
            Filter::MatchesValue(operand, patterns) => {
                let patterns = self.values(patterns, current)?;
                any(&patterns, |pattern| {
                    self.charge(pattern.bytes.len())?;
                    let Some(regex) = Regex::compile(*pattern, self.rules, self.allowance)? else {
                        return Ok(false);
                    };
                    self.holding(patterns.len(), |this| this.matches(operand, &regex, current))
                })
            }
        }
    }

    fn compare(
        &mut self,
        left: &[Node<'_>],
        comparison: Comparison,
        right: &[Node<'_>],
    ) -> Result<bool, ErrorReply> {
        if left.is_empty() || right.is_empty() {
            return Ok(comparison.holds(None));
        }
        let compares_containers = comparison == Comparison::Equal || self.rules == Rules::Version4;
        any(left, |a| {
            any(right, |b| {
                let bytes = a.bytes.len().min(b.bytes.len());
                self.charge(bytes / 4)?;
                self.allowance.spend_ns(if a.is_container() { bytes * BYTE_NS } else { 0 })?;
                let of_containers = || (compares_containers && a.equals(*b)).then_some(Ordering::Equal);
                Ok(comparison.holds(a.value().compare(b.value()).or_else(of_containers)))
            })
        })
    }

    fn matches(&mut self, operand: &Operand, regex: &Regex, current: Node<'a>) -> Result<bool, ErrorReply> {
        any(&self.values(operand, current)?, |node| {
            let Json::String(text) = node.value() else { return Ok(false) };
            self.count(text.len() * (1 + regex.pattern_bytes() / 8))?;
            if self.is_logged {
                regex.is_match(text, self.allowance)
            } else {
                regex.is_match_as_counted(text, self.allowance)
            }
        })
    }
}

fn any<T>(items: &[T], test: impl FnMut(&T) -> Result<bool, ErrorReply>) -> Result<bool, ErrorReply> {
    items.iter().map(test).find(|result| !matches!(result, Ok(false))).unwrap_or(Ok(false))
}
