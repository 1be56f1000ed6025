//! `JSON.SET`, `JSON.MSET` and `JSON.MERGE`, which can also create a member or a document.

use std::collections::{BTreeMap, BTreeSet};

use super::edit::{self, Change, Placed, Version};
use super::node::{BYTES_MAX, Node, TOO_LARGE};
use super::path::{Path, Step};
use super::precision::Precision;
use super::reads::document;
use super::sequence::{Draft, any_neighbours, overlap, visit_counterparts};
use super::writes::{CHANGE_BYTES, CHANGE_NS, build, charge_copies, outermost, store, targets};
use super::{Rules, parse};
use crate::command::allowance::Allowance;
use crate::table::prelude::*;

const NOT_AT_ROOT: ErrorReply = error("new objects must be created at the root");
const NOT_STATIC: ErrorReply = error("wrong static path");
const OUT_OF_RANGE: ErrorReply = error("array index out of range");

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Always,
    IfAbsent,
    IfPresent,
    Merge,
    /// Like `Always`, but for a later version of the document, in which the parent of a new member may have become an object.
    Again,
}

/// A path and the value that it gets.
struct Assignment {
    path: Path,
    value: Vec<u8>,
    mode: Mode,
}

impl Assignment {
    fn parse(
        write: &Write<'_>,
        arguments: &Arguments,
        key_at: usize,
        mode: Mode,
    ) -> Result<Assignment, ErrorReply> {
        let path = Path::parse_within(argument(arguments, key_at + 1), write.allowance)?;
        Ok(Assignment { path, value: parse::document(argument(arguments, key_at + 2))?, mode })
    }

    /// The next version, unless there is no place to write to.
    fn apply(self, write: &Write<'_>, root: Option<Node<'_>>) -> Result<Option<Version>, ErrorReply> {
        let root = match (root, self.mode) {
            (None, Mode::IfPresent) => return Ok(None),
            (None, _) | (_, Mode::Always | Mode::IfPresent) if self.path.steps.is_empty() => {
                return Ok(Some(Version::whole(self.value)));
            }
            _ => root.ok_or(NOT_AT_ROOT)?,
        };
        let targets = self.targets(root, write.allowance)?;
        if self.mode != Mode::Merge || targets.is_empty() {
            return build(write, root, self.changes(root, &targets, write.allowance)?);
        }
        let unchanged = || Version { document: root.bytes.to_vec(), edits: Some(Vec::new()) };
        Ok(Some(self.merge(write, root, &targets)?.unwrap_or_else(unchanged)))
    }

    fn targets<'a>(&self, root: Node<'a>, allowance: Allowance<'_>) -> Result<super::Nodes<'a>, ErrorReply> {
        let targets = targets(&self.path, root, allowance)?;
        let targets = if self.mode == Mode::Merge { targets } else { outermost(targets) };
        if targets.len().saturating_mul(self.value.len()) > BYTES_MAX {
            return Err(TOO_LARGE);
        }
        charge_copies(self.value.len(), targets.len(), allowance).map(|()| targets)
    }

    /// Replaces the targets, or adds a member if there is none.
    fn changes(
        &self,
        root: Node<'_>,
        targets: &[Node<'_>],
        allowance: Allowance<'_>,
    ) -> Result<Vec<Placed<'_>>, ErrorReply> {
        let Assignment { path, value, mode } = self;
        if *mode == Mode::IfPresent || (matches!(mode, Mode::Always | Mode::Again) && !targets.is_empty()) {
            return Ok(targets.iter().map(|node| (node.offset, Change::Replace(value.into()))).collect());
        } else if !path.is_static() {
            return Err(NOT_STATIC);
        } else if !targets.is_empty() {
            return Ok(Vec::new());
        }
        let Some(Step::Names(names)) = path.steps.last() else { return Err(OUT_OF_RANGE) };
        let parents = path.select_by_first(path.steps.len() - 1, root, allowance)?;
        let objects = parents.iter().filter(|parent| parent.is_object() || *mode == Mode::Again);
        Ok(objects.map(|parent| (parent.offset, Change::Add(&names[0], value.into()))).collect())
    }

    fn merge(
        &self,
        write: &Write<'_>,
        root: Node<'_>,
        targets: &[Node<'_>],
    ) -> Result<Option<Version>, ErrorReply> {
        let patch = Node::root(&self.value);
        if self.path.rules == Rules::Version4 || !patch.is_object() || !any_neighbours(targets, overlap) {
            return build(write, root, patches(targets, patch, write.allowance)?);
        }
        let mut draft = Draft::new(root, write.allowance);
        for target in targets {
            let changes = patches(draft.find(*target)?.as_slice(), patch, write.allowance)?;
            draft.apply(changes)?;
        }
        Ok(draft.finish())
    }

    /// For a key that `JSON.MSET` has changed already. Redis finds all places in the original, and skips those that have gone since.
    fn apply_again(
        self,
        write: &Write<'_>,
        original: Node<'_>,
        current: Node<'_>,
    ) -> Result<Option<Version>, ErrorReply> {
        let again = Assignment { mode: Mode::Again, ..self };
        let targets = again.targets(original, write.allowance)?;
        let mut planned: BTreeMap<_, _> = match again.changes(original, &targets, write.allowance) {
            // Redis refuses a path that needs the earlier values.
            Err(error) if error == NOT_STATIC || error == OUT_OF_RANGE => {
                return Assignment { mode: Mode::Always, ..again }.apply(write, Some(current));
            }
            changes => changes?.into_iter().collect(),
        };
        let offsets: Vec<u32> = planned.keys().copied().collect();
        let mut changes = Vec::new();
        visit_counterparts(original, current, &offsets, write.allowance, &mut |offset, node| match planned
            .remove(&offset)
        {
            Some(Change::Add(name, _)) if !node.is_object() || node.members().any(|(own, _)| own == name) => {
            }
            change => changes.extend(change.map(|change| (node.offset, change))),
        })?;
        build(write, current, changes)
    }
}

fn patches<'a>(
    targets: &[Node<'_>],
    patch: Node<'a>,
    allowance: Allowance<'_>,
) -> Result<Vec<Placed<'a>>, ErrorReply> {
    let mut changes = Vec::new();
    for target in targets {
        let before = changes.len();
        edit::merge(*target, patch, Rules::of(allowance), &mut changes);
        allowance.require_bytes(changes.len() * CHANGE_BYTES)?;
        allowance.spend_ns((changes.len() - before + patch.count()) * CHANGE_NS)?;
    }
    // The patches of nested or repeated matches can add the same member.
    let mut added = BTreeSet::new();
    changes.retain(
        |(offset, change)| !matches!(change, Change::Add(name, _) if !added.insert((*offset, *name))),
    );
    Ok(changes)
}

pub(super) fn set(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let mut words = Words::new(arguments, 4);
    let mut mode = Mode::Always;
    let mut precision = None;
    while !words.is_empty() {
        if let Some(name) = words.option("fpha") {
            precision = Some(Precision::parse(name)?);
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
    let key = argument(arguments, 1);
    let root = document(&write.view(), key)?;
    let mut assignment = Assignment::parse(write, arguments, 1, mode)?;
    if let Some(precision) = precision.filter(|_| write.view().is_version_5()) {
        let exact = core::mem::take(&mut assignment.value);
        precision.convert(Node::root(&exact), &mut assignment.value)?;
    }
    let version = assignment.apply(write, root)?;
    store(write, key, "json.set", version)
}

pub(super) fn merge(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let key = argument(arguments, 1);
    let root = document(&write.view(), key)?;
    let version = Assignment::parse(write, arguments, 1, Mode::Merge)?.apply(write, root)?;
    store(write, key, "json.merge", version)
}

pub(super) fn mset(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    if arguments.len() % 3 != 1 {
        return Err(wrong_arity("json.mset"));
    }
    let rules = Rules::of(write.allowance);
    let mut versions = BTreeMap::<&[u8], Version>::new();
    let mut has_skipped = false;
    for key_at in (1..arguments.len()).step_by(3) {
        let key = argument(arguments, key_at);
        let original = document(&write.view(), key)?;
        let changed = versions.get(key).map(|earlier| Node::root(&earlier.document));
        // Each path copies its document.
        write.allowance.spend_ns(changed.or(original).map_or(0, |root| root.bytes.len() / 2))?;
        let assignment = Assignment::parse(write, arguments, key_at, Mode::Always)?;
        let version = match (original, changed, rules) {
            (Some(original), Some(changed), Rules::Version5) if !assignment.path.steps.is_empty() => {
                assignment.apply_again(write, original, changed)?
            }
            _ => assignment.apply(write, changed.or(original))?,
        };
        let Some(mut version) = version else {
            has_skipped = true;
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
    Ok(if has_skipped && rules == Rules::Version4 { Value::Null } else { Value::ok() })
}
