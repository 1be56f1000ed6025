//! The commands that change documents. Each builds the whole next version before it stores that, so an error changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::edit::{self, Change, Placed, Version};
use super::node::{BYTES_MAX, Json, Node, TOO_LARGE};
use super::path::{Path, Step};
use super::reads::{NO_KEY, at_most, document, number_reply, path_at, wrong_value};
use super::select::{Nodes, clamp};
use super::{collection_of, parse, print};
use crate::command::allowance::Allowance;
use crate::command::context::{ELEMENT_BYTES, REPLY_TOO_LARGE};
use crate::table::prelude::*;

const NOT_AT_ROOT: ErrorReply = error("new objects must be created at the root");
/// The memory and the time for one change, with its reply.
const CHANGE_BYTES: usize = 256;
const CHANGE_NS: usize = 100;
/// A feed describes each inserted element separately, which counts as this many more bytes.
const DESCRIBED_VALUE_BYTES: usize = 16;
/// The time to check and copy a byte of a new value.
const COPIED_BYTE_NS: usize = 4;

/// The matches of a path that a write is about to change.
fn targets<'a>(path: &Path, root: Node<'a>, allowance: Allowance<'_>) -> Result<Nodes<'a>, ErrorReply> {
    let nodes = path.select_within(root, allowance)?;
    allowance.require_bytes(nodes.len() * CHANGE_BYTES)?;
    allowance.spend_ns(nodes.len() * CHANGE_NS).map(|()| nodes)
}

/// Charges for putting an argument of this size in `count` places. The first copy is free.
fn charge_copies(bytes: usize, count: usize, allowance: Allowance<'_>) -> Result<(), ErrorReply> {
    let copied = bytes * count.saturating_sub(1);
    allowance.spend_on_copies(copied)?;
    allowance.spend_ns(copied * COPIED_BYTE_NS)
}

/// Stores the next version, if there is one. Returns the reply of `JSON.SET`.
fn store(write: &mut Write<'_>, key: &[u8], event: &'static str, version: Option<Version>) -> Reply {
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
fn outermost(mut nodes: Nodes<'_>) -> Nodes<'_> {
    nodes.sort_unstable_by_key(|node| node.offset);
    nodes.dedup_by(|later, earlier| later.offset < earlier.end());
    nodes
}

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Always,
    IfAbsent,
    IfPresent,
    Merge,
}

/// The version after a `JSON.SET` or `JSON.MERGE`, unless that has no place to write to.
fn assign(
    write: &Write<'_>,
    root: Option<Node<'_>>,
    path: &[u8],
    text: &[u8],
    mode: Mode,
) -> Result<Option<Version>, ErrorReply> {
    let (path, value) = (Path::parse_within(path, write.allowance)?, parse::document(text)?);
    let root = match (root, mode) {
        (None, Mode::IfPresent) => return Ok(None),
        (None, _) | (_, Mode::Always | Mode::IfPresent) if path.steps.is_empty() => {
            return Ok(Some(Version::whole(value)));
        }
        _ => root.ok_or(NOT_AT_ROOT)?,
    };
    let (targets, mut changes) = (targets(&path, root, write.allowance)?, Vec::new());
    let targets = if mode == Mode::Merge { targets } else { outermost(targets) };
    if targets.len().saturating_mul(value.len()) > BYTES_MAX {
        return Err(TOO_LARGE);
    }
    charge_copies(value.len(), targets.len(), write.allowance)?;
    if mode == Mode::IfAbsent || (targets.is_empty() && mode != Mode::IfPresent) {
        require(path.is_static(), "wrong static path")?;
    }
    match mode {
        Mode::Always | Mode::IfAbsent | Mode::Merge if targets.is_empty() => {
            let Some(Step::Names(names)) = path.steps.last() else {
                return Err(error("array index out of range"));
            };
            let parent = path
                .select_by_first(path.steps.len() - 1, root, write.allowance)?
                .pop()
                .filter(|node| node.is_object());
            changes.extend(parent.map(|parent| (parent.offset, Change::Add(&names[0], value[..].into()))));
        }
        Mode::IfAbsent => {}
        Mode::Merge => {
            for target in &targets {
                let before = changes.len();
                edit::merge(*target, Node::root(&value), &mut changes);
                write.allowance.require_bytes(changes.len() * CHANGE_BYTES)?;
                write
                    .allowance
                    .spend_ns((changes.len() - before + Node::root(&value).count()) * CHANGE_NS)?;
            }
            // The patches of nested or repeated matches can add the same member.
            let mut added = BTreeSet::new();
            changes.retain(
                |(offset, change)| !matches!(change, Change::Add(name, _) if !added.insert((*offset, *name))),
            );
            if changes.is_empty() {
                return Ok(Some(Version { document: root.bytes.to_vec(), edits: Some(Vec::new()) }));
            }
        }
        Mode::Always | Mode::IfPresent => {
            changes.extend(targets.iter().map(|node| (node.offset, Change::Replace(value[..].into()))))
        }
    }
    Version::of(root, changes, write.store.is_recording())
}

fn assign_and_store(write: &mut Write<'_>, arguments: &Arguments, mode: Mode, event: &'static str) -> Reply {
    let [key, path, text] = [1, 2, 3].map(|index| argument(arguments, index));
    let version = assign(write, document(&write.view(), key)?, path, text, mode)?;
    store(write, key, event, version)
}

pub(super) fn set(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (mut words, mut mode) = (Words::new(arguments, 4), Mode::Always);
    while !words.is_empty() {
        if let Some(precision) = words.option("fpha") {
            require(
                ["bf16", "fp16", "fp32", "fp64"].iter().any(|name| is(precision, name)),
                "invalid FPHA type",
            )?;
        } else if let Some(format) = words.option("format") {
            require(
                is(format, "json") || is(format, "string"),
                "only FORMAT JSON and FORMAT STRING are supported",
            )?;
        } else if mode == Mode::Always {
            mode = if either(words.value()?, ["nx", "xx"])? { Mode::IfPresent } else { Mode::IfAbsent };
        } else {
            return Err(SYNTAX);
        }
    }
    assign_and_store(write, arguments, mode, "json.set")
}

pub(super) fn merge(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    assign_and_store(write, arguments, Mode::Merge, "json.merge")
}

pub(super) fn mset(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    if arguments.len() % 3 != 1 {
        return Err(wrong_arity("json.mset"));
    }
    let (mut versions, mut reply) = (BTreeMap::<&[u8], Version>::new(), Value::ok());
    for first in (1..arguments.len()).step_by(3) {
        let [key, path, text] = [0, 1, 2].map(|index| argument(arguments, first + index));
        let root =
            versions.get(key).map(|earlier| Node::root(&earlier.document)).or(document(&write.view(), key)?);
        // Each path copies its document.
        write.allowance.spend_ns(root.map_or(0, |root| root.bytes.len() / 2))?;
        let Some(mut version) = assign(write, root, path, text, Mode::Always)? else {
            reply = Value::Null;
            continue;
        };
        write.check_length(version.document.len())?;
        if let Some(earlier) = versions.remove(key) {
            version.edits = earlier.edits.zip(version.edits).map(|(mut all, later)| {
                all.extend(later);
                all
            });
        }
        versions.insert(key, version);
    }
    for key in arguments.iter().skip(1).step_by(3) {
        store(write, key, "json.mset", versions.remove(key))?;
    }
    Ok(reply)
}

/// As in Redis, the key is deleted together with the last child of its root.
pub(super) fn del(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    at_most(arguments, 3, "json.del")?;
    let (key, path) = (argument(arguments, 1), Path::parse_within(path_at(arguments, 2), write.allowance)?);
    let Some(root) = document(&write.view(), key)? else { return Ok(Value::Integer(0)) };
    let changes: Vec<_> = outermost(targets(&path, root, write.allowance)?)
        .iter()
        .map(|node| (node.offset, Change::Delete))
        .collect();
    let count = number(changes.len());
    if !path.steps.is_empty() {
        let version = Version::of(root, changes, write.store.is_recording())?;
        if !version.as_ref().is_some_and(Version::is_empty_container) {
            return store(write, key, "json.del", version).map(|_| count);
        }
    }
    write.store.replace(write.store.locate(key), key, None);
    write.store.notify(Class::Module, "json.del", key);
    Ok(count)
}

pub(super) fn clear(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    at_most(arguments, 3, "json.clear")?;
    let (key, path) = (argument(arguments, 1), Path::parse_within(path_at(arguments, 2), write.allowance)?);
    let root = document(&write.view(), key)?.ok_or(NO_KEY)?;
    let changes: Vec<_> =
        outermost(targets(&path, root, write.allowance)?).into_iter().filter_map(cleared).collect();
    let (count, version) = (number(changes.len()), Version::of(root, changes, write.store.is_recording())?);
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

    /// A legacy path gets the reply for its last match of the `expected` type.
    fn run<'c>(
        &self,
        write: &mut Write<'_>,
        expected: &str,
        plan: impl Fn(Node<'_>) -> Outcome<'c>,
    ) -> Reply {
        let root = document(&write.view(), self.key)?.ok_or(NO_KEY)?;
        let (mut replies, mut changes, mut reply_bytes) = (Vec::new(), Vec::new(), 0);
        for node in targets(&self.path, root, write.allowance)? {
            let (reply, change) = plan(node)?.unzip();
            reply_bytes +=
                ELEMENT_BYTES + reply.as_ref().and_then(Value::as_bytes).map_or(0, <[u8]>::len) as u64;
            if !write.view().reply_fits(reply_bytes) {
                return Err(REPLY_TOO_LARGE);
            }
            write.allowance.require_bytes((reply_bytes as usize).saturating_sub(2 * root.bytes.len()))?;
            replies.extend(reply.or((!self.path.is_legacy).then_some(Value::Null)));
            changes.extend(change.flatten());
        }
        let missing =
            || ErrorReply::err(format!("Path '{}' does not exist or not {expected}", quoted(self.text)));
        let reply =
            if self.path.is_legacy { replies.pop().ok_or_else(missing)? } else { Value::Array(replies) };
        let added_bytes = match changes.first() {
            Some((_, Change::Append(suffix))) => suffix.len(),
            Some((_, Change::Insert(_, values))) => {
                values.iter().map(|value| value.len() + DESCRIBED_VALUE_BYTES).sum()
            }
            _ => 0,
        };
        charge_copies(added_bytes, changes.len(), write.allowance)?;
        let version = Version::of(root, changes, write.store.is_recording())?;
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
type Arithmetic = (fn(i64, i64) -> Option<i64>, fn(f64, f64) -> f64);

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
        let result = match (node.value(), operand) {
            (Json::Integer(old), Json::Integer(operand))
                if let (Ok(old), Ok(operand)) = (old.try_into(), operand.try_into()) =>
            {
                Json::Integer(exact(old, operand).ok_or(error("numeric overflow"))?.into())
            }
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
    calculate(write, arguments, "json.numincrby", (i64::checked_add, |a, b| a + b))
}

pub(super) fn nummultby(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    calculate(write, arguments, "json.nummultby", (i64::checked_mul, |a, b| a * b))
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
