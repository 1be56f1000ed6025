//! Finds the nodes that a path selects.
//!
//! A path such as `$..*..*..*` takes time that grows as a power of the document's size. So the work is counted, and limited to the product
//! of the sizes of the document and the path. The count decides whether a write fails, so it must not change after a release.

use core::cmp::Ordering;

use keypact_resp::ErrorReply;
use regex_lite::Regex;
use smallvec::{SmallVec, smallvec};

use super::node::{Json, Node};
use super::path::{Filter, Operand, Path, Step, compile};
use crate::commands::parse::error;

const WORK_MAX: usize = 1 << 28;
const MATCHES_MAX: usize = 1 << 23;
const TOO_COMPLEX: ErrorReply = error("the path selects or visits too many values");

pub(crate) type Nodes<'a> = SmallVec<[Node<'a>; 2]>;

/// The most nodes that a path may visit.
pub(super) fn work_limit(document_bytes: usize, path_bytes: usize) -> usize {
    (document_bytes + 64).saturating_mul(path_bytes).min(WORK_MAX)
}

impl Path {
    pub(crate) fn select<'a>(&self, root: Node<'a>) -> Result<Nodes<'a>, ErrorReply> {
        self.select_by_first(self.steps.len(), root)
    }

    /// Follows only the first `count` steps.
    pub(super) fn select_by_first<'a>(&self, count: usize, root: Node<'a>) -> Result<Nodes<'a>, ErrorReply> {
        Selector { root, work_left: work_limit(root.bytes.len(), self.text_bytes) }
            .follow(&self.steps[..count], root)
    }

    /// An upper estimate of the time that [`Path::select`] takes.
    pub(crate) fn cost_ns(&self, document_bytes: usize) -> usize {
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

struct Selector<'a> {
    root: Node<'a>,
    work_left: usize,
}

impl<'a> Selector<'a> {
    fn charge(&mut self, work: usize) -> Result<(), ErrorReply> {
        self.work_left = self.work_left.checked_sub(work + 1).ok_or(TOO_COMPLEX)?;
        Ok(())
    }

    fn follow(&mut self, steps: &[Step], start: Node<'a>) -> Result<Nodes<'a>, ErrorReply> {
        let mut nodes: Nodes<'a> = smallvec![start];
        for step in steps {
            self.charge(0)?;
            for node in core::mem::take(&mut nodes) {
                self.step(step, node, &mut nodes)?;
            }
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
        match step {
            Step::Names(names) if node.is_object() => {
                out.extend(
                    names.iter().filter_map(|name| Some(node.members().find(|(own, _)| own == name)?.1)),
                );
            }
            Step::Indices(indices) if node.is_array() => {
                let inside = indices.iter().filter(|index| **index >= -(count as i64));
                out.extend(inside.filter_map(|index| node.children().nth(clamp(*index, count))));
            }
            &Step::Slice { start, end, stride } if node.is_array() => {
                let slice = node.children().take(clamp(end, count)).skip(clamp(start, count));
                out.extend(slice.step_by(stride).take(MATCHES_MAX + 1));
            }
            Step::Names(_) | Step::Indices(_) | Step::Slice { .. } => {}
            Step::Children => out.extend(node.children().take(MATCHES_MAX + 1)),
            Step::Descendants => {
                out.push(node);
                node.children()
                    .filter(|child| child.is_container())
                    .try_for_each(|child| self.step(step, child, out))?;
            }
            Step::Filter(filter) => {
                for child in node.children() {
                    if out.len() <= MATCHES_MAX && self.test(filter, child)? {
                        out.push(child);
                    }
                }
            }
        }
        if out.len() > MATCHES_MAX { Err(TOO_COMPLEX) } else { Ok(()) }
    }

    fn values<'v>(&mut self, operand: &'v Operand, current: Node<'a>) -> Result<Vec<Node<'v>>, ErrorReply>
    where
        'a: 'v,
    {
        self.charge(0)?;
        Ok(match operand {
            Operand::Literal(value) => vec![Node::root(value)],
            Operand::Current(steps) => self.follow(steps, current)?.into_vec(),
            Operand::Root(steps) => self.follow(steps, self.root)?.into_vec(),
        })
    }

    /// An operand with several values passes a test if any of them does.
    fn test(&mut self, filter: &Filter, current: Node<'a>) -> Result<bool, ErrorReply> {
        match filter {
            Filter::Any(filters) => any(filters, |filter| self.test(filter, current)),
            Filter::All(filters) => Ok(!any(filters, |filter| Ok(!self.test(filter, current)?))?),
            Filter::Not(filter) => Ok(!self.test(filter, current)?),
            Filter::Exists(Operand::Literal(value)) => Ok(Node::root(value).value() != Json::Boolean(false)),
            Filter::Exists(operand) => Ok(!self.values(operand, current)?.is_empty()),
            Filter::Compare(left, comparison, right) => {
                let (left, right) = (self.values(left, current)?, self.values(right, current)?);
                if left.is_empty() || right.is_empty() {
                    return Ok(comparison.holds(None));
                }
                any(&left, |a| {
                    any(&right, |b| {
                        self.charge(a.bytes.len().min(b.bytes.len()) / 4)?;
                        let order =
                            a.value().compare(b.value()).or_else(|| a.equals(*b).then_some(Ordering::Equal));
                        Ok(comparison.holds(order))
                    })
                })
            }
            Filter::Matches(operand, regex) => self.matches(operand, regex, current),
            Filter::MatchesValue(operand, patterns) => any(&self.values(patterns, current)?, |pattern| {
                self.charge(pattern.bytes.len())?;
                compile(*pattern).map_or(Ok(false), |regex| self.matches(operand, &regex, current))
            }),
        }
    }

    fn matches(&mut self, operand: &Operand, regex: &Regex, current: Node<'a>) -> Result<bool, ErrorReply> {
        any(&self.values(operand, current)?, |node| {
            let Json::String(text) = node.value() else { return Ok(false) };
            self.charge(text.len() * (1 + regex.as_str().len() / 8))?;
            Ok(str::from_utf8(text).is_ok_and(|text| regex.is_match(text)))
        })
    }
}

fn any<T>(items: &[T], test: impl FnMut(&T) -> Result<bool, ErrorReply>) -> Result<bool, ErrorReply> {
    items.iter().map(test).find(|result| !matches!(result, Ok(false))).unwrap_or(Ok(false))
}
