//! The commands that change documents. Each builds the whole next version before it stores that, so an error changes nothing.

use core::cmp::Reverse;

use super::edit::{Change, Placed, Version};
use super::node::{Json, Node};
use super::path::Path;
use super::reads::{NO_KEY, at_most, document, number_reply, path_at, wrong_value};
use super::select::{Nodes, clamp};
use super::sequence::{Draft, any_neighbours, are_same, last_changed, overlap};
use super::{Rules, collection_of, parse, print};
use crate::command::allowance::Allowance;
use crate::command::context::{ELEMENT_BYTES, REPLY_TOO_LARGE};
use crate::sort::CompactSort;
use crate::table::prelude::*;

/// The memory and the time for one change, with its reply.
pub(super) const CHANGE_BYTES: usize = 256;
pub(super) const CHANGE_NS: usize = 100;
/// A feed describes each inserted element separately, which counts as this many more bytes.
const DESCRIBED_VALUE_BYTES: usize = 16;
/// The time to check and copy a byte of a new value.
const COPIED_BYTE_NS: usize = 4;

/// The matches of a path that a write is about to change.
pub(super) fn targets<'a>(
    path: &Path,
    root: Node<'a>,
    allowance: Allowance<'_>,
) -> Result<Nodes<'a>, ErrorReply> {
    let nodes = path.select_within(root, allowance)?;
    allowance.require_bytes(nodes.len() * CHANGE_BYTES)?;
    allowance.spend_ns(nodes.len() * CHANGE_NS).map(|()| nodes)
}

/// Charges for putting an argument of this size in `count` places. The first copy is free.
pub(super) fn charge_copies(bytes: usize, count: usize, allowance: Allowance<'_>) -> Result<(), ErrorReply> {
    let copied = bytes * count.saturating_sub(1);
    allowance.spend_on_copies(copied)?;
    allowance.spend_ns(copied * COPIED_BYTE_NS)
}

pub(super) fn build(
    write: &Write<'_>,
    root: Node<'_>,
    changes: Vec<Placed<'_>>,
) -> Result<Option<Version>, ErrorReply> {
    Version::of(root, changes, Rules::of(write.allowance), write.store.is_recording())
}

/// Stores the next version, if there is one. Returns the reply of `JSON.SET`.
pub(super) fn store(
    write: &mut Write<'_>,
    key: &[u8],
    event: &'static str,
    version: Option<Version>,
) -> Reply {
    let Some(Version { document, edits }) = version else { return Ok(Value::Null) };
    write.check_length(document.len())?;
    let replace = |collection: &mut Collection<'_>| {
        *collection = collection_of(&document);
        Ok(Value::ok())
    };
    write.edit_described(key, Kind::Json, event, replace, |edit, _| match edits {
        Some(edits) => edits.into_iter().for_each(|(operation, values)| edit.add(operation, values)),
        None => edit.add(Operation::SetJson, [&b"$"[..], &print::compact(Node::root(&document))]),
    })
}

/// Leaves out the matches that repeat another, or are inside another.
pub(super) fn outermost(mut nodes: Nodes<'_>) -> Nodes<'_> {
    nodes.sort_unstable_by_key(|node| node.offset);
    nodes.dedup_by(|later, earlier| later.offset < earlier.end());
    nodes
}

/// The matches that `JSON.DEL` and `JSON.CLEAR` count, in the order of the document. Redis counts repeated ones again.
fn counted_targets<'a>(
    path: &Path,
    root: Node<'a>,
    allowance: Allowance<'_>,
) -> Result<Nodes<'a>, ErrorReply> {
    let mut nodes = targets(path, root, allowance)?;
    if path.rules == Rules::Version4 {
        return Ok(outermost(nodes));
    }
    nodes.sort_unstable_by_key(|node| node.offset);
    nodes.dedup_by(|later, earlier| overlap(*earlier, *later) && !are_same(*earlier, *later));
    Ok(nodes)
}

/// Returns the next version, and the number of deleted values.
fn delete(
    write: &Write<'_>,
    root: Node<'_>,
    mut nodes: Nodes<'_>,
) -> Result<(Option<Version>, usize), ErrorReply> {
    // A repeated name finds nothing the second time, but a repeated index finds the next element.
    nodes.dedup_by(|later, earlier| are_same(*earlier, *later) && !later.is_element);
    if !any_neighbours(&nodes, are_same) {
        let changes = nodes.iter().map(|node| (node.offset, Change::Delete)).collect();
        return Ok((build(write, root, changes)?, nodes.len()));
    }
    let mut draft = Draft::new(root, write.allowance);
    let mut count = 0;
    for node in nodes.into_iter().rev() {
        let Some(offset) = draft.find(node)?.map(|found| found.offset) else { continue };
        draft.apply(vec![(offset, Change::Delete)])?;
        count += 1;
    }
    Ok((draft.finish(), count))
}

/// As in Redis, the key is deleted together with the last child of its root.
pub(super) fn del(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    at_most(arguments, 3, "json.del")?;
    let (key, path) = (argument(arguments, 1), Path::parse_within(path_at(arguments, 2), write.allowance)?);
    let Some(root) = document(&write.view(), key)? else { return Ok(Value::Integer(0)) };
    let (version, count) = match path.steps.is_empty() {
        true => (None, 1),
        false => delete(write, root, counted_targets(&path, root, write.allowance)?)?,
    };
    if !path.steps.is_empty() && !version.as_ref().is_some_and(Version::is_empty_container) {
        return store(write, key, "json.del", version).map(|_| number(count));
    }
    write.store.replace(write.store.locate(key), key, None);
    write.store.notify(Class::Module, "json.del", key);
    Ok(number(count))
}

pub(super) fn clear(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    at_most(arguments, 3, "json.clear")?;
    let (key, path) = (argument(arguments, 1), Path::parse_within(path_at(arguments, 2), write.allowance)?);
    let root = document(&write.view(), key)?.ok_or(NO_KEY)?;
    let changes: Vec<_> =
        counted_targets(&path, root, write.allowance)?.into_iter().filter_map(cleared).collect();
    let count = number(changes.len());
    let version = build(write, root, changes)?;
    store(write, key, "json.clear", version).map(|_| count)
}

fn cleared(node: Node<'_>) -> Option<Placed<'static>> {
    match node.count() {
        0 => node.value().number().filter(|number| *number != 0.0).map(|_| replaced(node, Json::Integer(0))),
        _ => Some(replaced(node, node.value())),
    }
}

fn replaced(node: Node<'_>, value: Json<'_>) -> Placed<'static> {
    (node.offset, Change::Replace(value.encode().into()))
}

/// A command that changes each match of one type, and replies for each.
struct Update<'a> {
    key: &'a [u8],
    path: Path,
    text: &'a [u8],
    event: &'static str,
}

/// The reply for one match, and its change. It is `None` for a match of another type.
type Outcome<'c> = Result<Option<(Value, Option<Placed<'c>>)>, ErrorReply>;

impl<'a> Update<'a> {
    fn new(
        write: &Write<'_>,
        arguments: &'a Arguments,
        event: &'static str,
    ) -> Result<Update<'a>, ErrorReply> {
        Update::at(write, argument(arguments, 1), path_at(arguments, 2), event)
    }

    fn at(
        write: &Write<'_>,
        key: &'a [u8],
        text: &'a [u8],
        event: &'static str,
    ) -> Result<Update<'a>, ErrorReply> {
        Ok(Update { key, path: Path::parse_within(text, write.allowance)?, text, event })
    }

    /// Whether the reply or the change for one match can depend on the change for another.
    fn is_sequential(&self, nodes: &[Node<'_>]) -> bool {
        if self.path.rules == Rules::Version4 {
            return false;
        } else if self.event != "json.arrpop" {
            return any_neighbours(nodes, are_same);
        }
        // A popped element can contain other matches.
        let arrays: Nodes<'_> = nodes.iter().copied().filter(|node| node.is_array()).collect();
        any_neighbours(&arrays, overlap)
    }

    /// A legacy path gets the reply for the match that Redis changes last.
    fn last_reply(&self, root: Node<'_>, nodes: &[Node<'_>], replies: Vec<Option<Value>>) -> Option<Value> {
        let mut answered: Vec<_> =
            nodes.iter().zip(replies).filter_map(|(node, reply)| Some((node.offset, reply?))).collect();
        let moves_elements = matches!(self.event, "json.arrinsert" | "json.arrpop" | "json.arrtrim");
        if answered.len() > 1 && moves_elements && self.path.rules == Rules::Version5 {
            let mut offsets: Vec<u32> = answered.iter().map(|(offset, _)| *offset).collect();
            offsets.sort_unstable();
            let last = last_changed(root, &offsets)?;
            answered.retain(|(offset, _)| *offset == last);
        }
        answered.pop().map(|(_, reply)| reply)
    }

    /// A legacy path needs a match of the `expected` type.
    fn run<'c>(
        &self,
        write: &mut Write<'_>,
        expected: &str,
        plan: impl Fn(Node<'_>) -> Outcome<'c>,
    ) -> Reply {
        let root = document(&write.view(), self.key)?.ok_or(NO_KEY)?;
        let nodes = targets(&self.path, root, write.allowance)?;
        let mut draft = self.is_sequential(&nodes).then(|| Draft::new(root, write.allowance));
        let mut order: smallvec::SmallVec<[usize; 2]> = (0..nodes.len()).collect();
        if draft.is_some() {
            order.compact_sort_by_key(|at| Reverse(nodes[*at].offset));
        }
        let mut replies = vec![None; nodes.len()];
        let mut changes = Vec::new();
        let mut reply_bytes = 0;
        for at in order {
            let node = draft.as_ref().map_or(Ok(Some(nodes[at])), |draft| draft.find(nodes[at]))?;
            let (reply, change) = node.map_or(Ok(None), &plan)?.unzip();
            reply_bytes +=
                ELEMENT_BYTES + reply.as_ref().and_then(Value::as_bytes).map_or(0, <[u8]>::len) as u64;
            if !write.view().may_build(reply_bytes) {
                return Err(REPLY_TOO_LARGE);
            }
            write.allowance.require_bytes((reply_bytes as usize).saturating_sub(2 * root.bytes.len()))?;
            replies[at] = reply;
            match (&mut draft, change.flatten()) {
                (Some(draft), Some(change)) => {
                    write.allowance.spend_on_copies(added_bytes(&change))?;
                    draft.apply(vec![change])?;
                }
                (_, change) => changes.extend(change),
            }
        }
        let missing =
            || ErrorReply::err(format!("Path '{}' does not exist or not {expected}", quoted(self.text)));
        let reply = match self.path.is_legacy {
            true => self.last_reply(root, &nodes, replies).ok_or_else(missing)?,
            false => array(replies.into_iter().map(|reply| reply.unwrap_or(Value::Null))),
        };
        charge_copies(changes.first().map_or(0, added_bytes), changes.len(), write.allowance)?;
        let version = match draft {
            Some(draft) => draft.finish(),
            None => build(write, root, changes)?,
        };
        drop(nodes);
        store(write, self.key, self.event, version).map(|_| reply)
    }

    fn run_on_arrays<'c>(
        &self,
        write: &mut Write<'_>,
        plan: impl Fn(Node<'_>) -> Result<(Value, Option<Placed<'c>>), ErrorReply>,
    ) -> Reply {
        self.run(write, "an array", |node| node.is_array().then(|| plan(node)).transpose())
    }
}

fn added_bytes((_, change): &Placed<'_>) -> usize {
    match change {
        Change::Append(suffix) => suffix.len(),
        Change::Insert(_, values) => values.iter().map(|value| value.len() + DESCRIBED_VALUE_BYTES).sum(),
        _ => 0,
    }
}

pub(super) fn toggle(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let update = Update::new(write, arguments, "json.toggle")?;
    update.run(write, "a bool", |node| {
        let Json::Boolean(old) = node.value() else { return Ok(None) };
        let reply = if update.path.is_legacy { Value::bulk((!old).to_string()) } else { number(!old) };
        Ok(Some((reply, Some(replaced(node, Json::Boolean(!old))))))
    })
}

pub(super) fn strappend(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    at_most(arguments, 4, "json.strappend")?;
    let value = parse::document(argument(arguments, arguments.len() - 1))?;
    let Json::String(suffix) = Node::root(&value).value() else {
        return Err(wrong_value("string", Node::root(&value)));
    };
    let path = if arguments.len() == 4 { argument(arguments, 2) } else { b"." };
    Update::at(write, argument(arguments, 1), path, "json.strappend")?.run(write, "a string", |node| {
        let Json::String(text) = node.value() else { return Ok(None) };
        Ok(Some((number(text.len() + suffix.len()), Some((node.offset, Change::Append(suffix))))))
    })
}

/// An operation on two integers, and the same on any two numbers.
type Arithmetic = (fn(i128, i128) -> Option<i128>, fn(f64, f64) -> f64);

fn calculate(
    write: &mut Write<'_>,
    arguments: &Arguments,
    event: &'static str,
    (exact, rounded): Arithmetic,
) -> Reply {
    let (mut update, resp3, value) =
        (Update::new(write, arguments, event)?, write.resp3, parse::document(argument(arguments, 3))?);
    let operand = Node::root(&value).value();
    let float = operand.number().ok_or(error("bad input number"))?;
    update.path.is_legacy &= !resp3;
    let reply = update.run(write, "a number", |node| {
        // Redis has unsigned integers only in arrays.
        let may_be_unsigned = node.is_element && update.path.rules == Rules::Version5;
        let fits = |number: i128| {
            i64::try_from(number).is_ok() || (may_be_unsigned && u64::try_from(number).is_ok())
        };
        let result = match (node.value(), operand) {
            (Json::Integer(old), Json::Integer(operand)) if fits(old) && fits(operand) => Json::Integer(
                exact(old, operand).filter(|result| fits(*result)).ok_or(error("numeric overflow"))?,
            ),
            (old, _) => match old.number().map(|old| rounded(old, float)) {
                Some(number) if number.is_finite() => Json::Float(number),
                Some(_) => return Err(error("result is not a number")),
                None => return Ok(None),
            },
        };
        let reply = if resp3 {
            number_reply(result)
        } else {
            Value::bulk(print::compact(Node::root(&result.encode())))
        };
        Ok(Some((reply, Some(replaced(node, result)))))
    })?;
    let (Value::Array(items), false) = (&reply, resp3) else { return Ok(reply) };
    let texts: Vec<&[u8]> = items.iter().map(|item| item.as_bytes().unwrap_or(b"null")).collect();
    Ok(Value::bulk([b"[", &texts.join(&b',')[..], b"]"].concat()))
}

pub(super) fn numincrby(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    calculate(write, arguments, "json.numincrby", (i128::checked_add, |a, b| a + b))
}

pub(super) fn nummultby(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    calculate(write, arguments, "json.nummultby", (i128::checked_mul, |a, b| a * b))
}

pub(super) fn numpowby(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    calculate(write, arguments, "json.numpowby", (|a, b| a.checked_pow(b.try_into().ok()?), libm::pow))
}

/// Without an index, the values follow the path and are appended.
fn insert(write: &mut Write<'_>, arguments: &Arguments, event: &'static str, index: Option<i64>) -> Reply {
    let values: Vec<_> = arguments
        .iter()
        .skip(3 + usize::from(index.is_some()))
        .map(parse::document)
        .collect::<Result<_, _>>()?;
    Update::new(write, arguments, event)?.run_on_arrays(write, |node| {
        let count = node.count();
        require(index.is_none_or(|index| index.unsigned_abs() <= count as u64), "index out of bounds")?;
        let change = Change::Insert(index.map_or(count, |index| clamp(index, count)), &values);
        Ok((number(count + values.len()), Some((node.offset, change))))
    })
}

pub(super) fn arrappend(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    insert(write, arguments, "json.arrappend", None)
}

pub(super) fn arrinsert(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    insert(write, arguments, "json.arrinsert", Some(integer_at(arguments, 3)?))
}

pub(super) fn arrpop(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    at_most(arguments, 4, "json.arrpop")?;
    let index = arguments.get(3).map_or(Ok(-1), integer_or_error)?;
    Update::new(write, arguments, "json.arrpop")?.run_on_arrays(write, |node| {
        Ok(match node.children().take(clamp(index, node.count()) + 1).last() {
            Some(element) => (Value::bulk(print::compact(element)), Some((element.offset, Change::Delete))),
            None => (Value::Null, None),
        })
    })
}

pub(super) fn arrtrim(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (start, stop) = (integer_at(arguments, 3)?, integer_at(arguments, 4)?);
    Update::new(write, arguments, "json.arrtrim")?.run_on_arrays(write, |node| {
        let kept = clamp(start, node.count())..node.count().min(clamp(stop, node.count()) + 1);
        let length = number(kept.len());
        Ok((
            length,
            Some(if kept.is_empty() {
                replaced(node, Json::Array)
            } else {
                (node.offset, Change::Keep(kept))
            }),
        ))
    })
}
