//! Builds the next version of a document in one pass, and describes the changes for a feed.
//!
//! The description has commands whose paths each name one value, such as `JSON.SET $["tags"][2] "new"`. In each container, the changes
//! inside its children come first, then additions, and then deletions from the last to the first. So no command shifts an index that a later
//! one uses, and no `JSON.DEL` empties the root, which would delete the key.
//!
//! As in Redis, an object's last member takes the place of a deleted one. So the order of an object's additions and deletions matters, and
//! they are described in that order.

use core::ops::Range;
use std::borrow::Cow;
use std::collections::BTreeMap;

use keypact_protocol::Bug;
use keypact_resp::ErrorReply;

use super::node::{BYTES_MAX, DEPTH_MAX, Json, Node, TOO_DEEP, TOO_LARGE, close, put_name};
use super::sequence::Turn;
use super::{Rules, path, print};
use crate::sort::CompactSort;
use crate::store::feed::Operation;

/// What happens to one node. Values are in the stored form.
pub(super) enum Change<'a> {
    Replace(Cow<'a, [u8]>),
    Delete,
    /// Extends a string.
    Append(&'a [u8]),
    /// Gives an object a new member.
    Add(&'a [u8], Cow<'a, [u8]>),
    /// Deletes an object's member, in its turn among the additions.
    Remove(&'a [u8]),
    /// Inserts elements into an array, before this index.
    Insert(usize, &'a [Vec<u8>]),
    /// Keeps only these elements of an array. The range is not empty.
    Keep(Range<usize>),
}

/// A change, with the offset of its node. Of several for one node only the first counts, except for additions and removals.
pub(super) type Placed<'a> = (u32, Change<'a>);

/// Commands with their arguments after the key.
type Commands = Vec<(Operation, Vec<Vec<u8>>)>;

/// The next version of a document.
pub(super) struct Version {
    pub(super) document: Vec<u8>,
    /// `None` if the whole document is to be described instead.
    pub(super) edits: Option<Commands>,
}

impl Version {
    pub(super) fn whole(document: Vec<u8>) -> Version {
        Version { document, edits: None }
    }

    pub(super) fn is_empty_container(&self) -> bool {
        let root = Node::root(&self.document);
        root.is_container() && root.count() == 0
    }

    /// Returns `None` if there is no change. The root cannot be deleted.
    pub(super) fn of(
        root: Node<'_>,
        mut changes: Vec<Placed<'_>>,
        rules: Rules,
        is_described: bool,
    ) -> Result<Option<Version>, ErrorReply> {
        if changes.is_empty() {
            return Ok(None);
        }
        changes.compact_sort_by_key(|(offset, _)| *offset);
        let mut builder = Builder {
            rules,
            out: Vec::with_capacity(root.bytes.len() + 256),
            path: b"$".to_vec(),
            edits: is_described.then(Vec::new),
            path_bytes_left: 2 * root.bytes.len() + path::BYTES_MAX,
        };
        builder.node(root, &changes)?;
        let version = Version { document: builder.out, edits: builder.edits };
        Ok(Some(if version.is_empty_container() { Version::whole(version.document) } else { version }))
    }
}

/// Adds the changes that a merge patch (RFC 7396) makes to `target`.
pub(super) fn merge<'a>(target: Node<'_>, patch: Node<'a>, rules: Rules, changes: &mut Vec<Placed<'a>>) {
    if !target.is_object() || !patch.is_object() {
        return changes.push((target.offset, Change::Replace(without_nulls(patch))));
    }
    let mut unused: BTreeMap<_, _> = patch.members().collect();
    for (name, child) in target.members() {
        match unused.remove(name) {
            Some(value) if value.value() != Json::Null => merge(child, value, rules, changes),
            Some(_) if rules == Rules::Version4 => changes.push((child.offset, Change::Delete)),
            _ => {}
        }
    }
    for (name, value) in patch.members() {
        let is_new = unused.contains_key(name);
        let is_null = value.value() == Json::Null;
        if is_new && !is_null {
            changes.push((target.offset, Change::Add(name, without_nulls(value))));
        } else if !is_new && is_null && rules == Rules::Version5 {
            changes.push((target.offset, Change::Remove(name)));
        }
    }
}

fn without_nulls(patch: Node<'_>) -> Cow<'_, [u8]> {
    if !patch.is_object() {
        return patch.bytes.into();
    }
    let (mut out, mut count) = (Json::Object.encode(), 0);
    for (name, value) in patch.members().filter(|(_, value)| value.value() != Json::Null) {
        put_name(&mut out, name);
        out.extend_from_slice(&without_nulls(value));
        count += 1;
    }
    close(&mut out, 0, count);
    out.into()
}

fn text_of(value: &[u8]) -> Vec<u8> {
    print::compact(Node::root(value))
}

struct Builder {
    rules: Rules,
    out: Vec<u8>,
    /// The path of the current node, while there is a description.
    path: Vec<u8>,
    edits: Option<Commands>,
    /// A description is given up when its paths outweigh the document.
    path_bytes_left: usize,
}

impl Builder {
    fn describe(&mut self, operation: Operation, values: impl Iterator<Item = Vec<u8>>) {
        const COMMAND_BYTES: usize = 32;
        self.path_bytes_left = self.path_bytes_left.saturating_sub(self.path.len() + COMMAND_BYTES);
        self.edits.take_if(|_| self.path_bytes_left == 0 || self.path.len() > path::BYTES_MAX);
        if let Some(edits) = &mut self.edits {
            edits.push((operation, core::iter::once(self.path.clone()).chain(values).collect()));
        }
    }

    /// Runs `work` with the path of a child.
    fn at_child<T>(
        &mut self,
        parent: Node<'_>,
        index: usize,
        name: &[u8],
        work: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let length = self.path.len();
        if self.edits.is_some() && parent.is_array() {
            self.path.extend_from_slice(format!("[{index}]").as_bytes());
        } else if self.edits.is_some() {
            self.path.extend_from_slice(b"[\"");
            for &byte in name {
                self.path.extend(matches!(byte, b'"' | b'\\').then_some(b'\\').into_iter().chain([byte]));
            }
            self.path.extend_from_slice(b"\"]");
        }
        let result = work(self);
        self.path.truncate(length);
        result
    }

    fn put(&mut self, value: &[u8], depth: u8) -> Result<(), ErrorReply> {
        if self.out.len() + value.len() > BYTES_MAX {
            return Err(TOO_LARGE);
        } else if depth.saturating_add(Node::root(value).height()) > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        self.out.extend_from_slice(value);
        Ok(())
    }

    fn set(&mut self, value: &[u8], depth: u8) -> Result<(), ErrorReply> {
        self.put(value, depth)?;
        self.describe(Operation::SetJson, core::iter::once(value).map(text_of));
        Ok(())
    }

    /// Writes a node with the changes that concern it or its descendants.
    fn node(&mut self, node: Node<'_>, changes: &[Placed<'_>]) -> Result<(), ErrorReply> {
        let (own, inner) = changes.split_at(changes.partition_point(|(offset, _)| *offset == node.offset));
        match (own.first(), node.value()) {
            (Some((_, Change::Replace(value))), _) => self.set(value, node.depth)?,
            (Some((_, Change::Append(suffix))), Json::String(text)) => {
                Json::String(&[text, suffix].concat()).put(&mut self.out);
                self.describe(
                    Operation::AppendJsonString,
                    core::iter::once_with(|| text_of(&Json::String(suffix).encode())),
                );
            }
            _ => self.container(node, own, inner)?,
        }
        if self.out.len() > BYTES_MAX { Err(TOO_LARGE) } else { Ok(()) }
    }

    fn container(
        &mut self,
        node: Node<'_>,
        own: &[Placed<'_>],
        inner: &[Placed<'_>],
    ) -> Result<(), ErrorReply> {
        let (start, change) = (self.out.len(), own.first().map(|(_, change)| change));
        node.value().put(&mut self.out);
        let mut deleted = self.children(node, change, inner)?;
        let removes = own.iter().any(|(_, change)| matches!(change, Change::Remove(_)));
        if self.swaps_members(node) && (removes || !deleted.is_empty()) {
            deleted.sort_by_cached_key(|(index, name)| Turn::of(node, *index, name));
            let removals: Vec<_> = deleted.iter().map(|(_, name)| Change::Remove(name)).collect();
            return self.rearrange(node, start, removals.iter().chain(own.iter().map(|(_, change)| change)));
        }
        let mut count = node.count().saturating_sub(deleted.len());
        let digits = |number: usize| number.to_string().into_bytes();
        match change {
            Some(&Change::Insert(index, values)) => {
                let texts = values.iter().map(|value| text_of(value));
                if index == count {
                    values.iter().try_for_each(|value| self.put(value, node.depth + 1))?;
                    self.describe(Operation::AppendJsonElements, texts);
                } else {
                    self.describe(
                        Operation::InsertJsonElements,
                        core::iter::once(digits(index)).chain(texts),
                    );
                }
                count += values.len();
            }
            Some(Change::Keep(kept)) => {
                self.describe(Operation::TrimJsonArray, [kept.start, kept.end - 1].into_iter().map(digits));
                count = kept.len();
            }
            _ => {}
        }
        for (_, change) in own {
            let Change::Add(name, value) = change else { continue };
            put_name(&mut self.out, name);
            self.at_child(node, 0, name, |this| this.set(value, node.depth + 1))?;
            count += 1;
        }
        if !Bug::JsonDeletionsDescribedForwards.is_planted() {
            deleted.reverse();
        }
        for (index, name) in deleted {
            self.at_child(node, index, name, |this| {
                this.describe(Operation::DeleteJson, core::iter::empty())
            });
        }
        close(&mut self.out, start, count);
        Ok(())
    }

    /// Whether deleted children are written at first, and left to [`Builder::rearrange`].
    fn swaps_members(&self, node: Node<'_>) -> bool {
        node.is_object() && self.rules == Rules::Version5
    }

    /// Applies additions and removals to the object that has been written from `start` on.
    fn rearrange<'c>(
        &mut self,
        node: Node<'_>,
        start: usize,
        changes: impl Iterator<Item = &'c Change<'c>> + Clone,
    ) -> Result<(), ErrorReply> {
        close(&mut self.out, start, node.count());
        let object = self.out.split_off(start);
        let mut positions = BTreeMap::new();
        for change in changes.clone() {
            if let Change::Remove(name) = change {
                positions.insert(*name, 0);
            }
        }
        let mut members = Vec::with_capacity(node.count());
        for (name, child) in Node::root(&object).members() {
            positions.entry(name).and_modify(|position| *position = members.len());
            members.push((name, child.bytes));
        }
        for change in changes {
            match change {
                Change::Add(name, value) => {
                    // This checks and describes the value, which is written below.
                    self.at_child(node, 0, name, |this| this.set(value, node.depth + 1))?;
                    self.out.truncate(start);
                    members.push((name, value));
                }
                Change::Remove(name) if let Some(at) = positions.remove(name) => {
                    members.swap_remove(at);
                    if let Some((moved, _)) = members.get(at) {
                        positions.entry(moved).and_modify(|position| *position = at);
                    }
                    self.edits.take_if(|_| node.depth == 0 && members.is_empty());
                    self.at_child(node, 0, name, |this| {
                        this.describe(Operation::DeleteJson, core::iter::empty())
                    });
                }
                _ => {}
            }
        }
        Json::Object.put(&mut self.out);
        for (name, value) in &members {
            put_name(&mut self.out, name);
            self.out.extend_from_slice(value);
        }
        close(&mut self.out, start, members.len());
        Ok(())
    }

    /// Writes the children that stay, and the elements that are inserted among them. Returns the indices and names of the deleted ones.
    fn children<'n>(
        &mut self,
        node: Node<'n>,
        own: Option<&Change<'_>>,
        mut inner: &[Placed<'_>],
    ) -> Result<Vec<(usize, &'n [u8])>, ErrorReply> {
        let (mut members, mut deleted) = (node.members(), Vec::new());
        let visited = match own {
            Some(Change::Insert(index, _)) if *index < node.count() => index + 1,
            Some(Change::Keep(_)) => usize::MAX,
            _ => 0,
        };
        for index in 0.. {
            let (before, is_needed) = (members.rest, index < visited || !inner.is_empty());
            let Some((name, child)) = is_needed.then(|| members.next()).flatten() else { break };
            let member = &before[..before.len() - members.rest.len()];
            let count = inner.iter().take_while(|(offset, _)| *offset < child.end()).count();
            let changes = inner.split_off(..count).unwrap_or_default();
            match own {
                Some(Change::Insert(at, values)) if *at == index => {
                    values.iter().try_for_each(|value| self.put(value, child.depth))?
                }
                Some(Change::Keep(kept)) if !kept.contains(&index) => continue,
                _ => {}
            }
            match changes.first() {
                None => self.out.extend_from_slice(member),
                Some((offset, Change::Delete)) if *offset == child.offset => {
                    deleted.push((index, name));
                    if self.swaps_members(node) {
                        self.out.extend_from_slice(member);
                    }
                }
                Some(_) => {
                    self.out.extend_from_slice(&member[..member.len() - child.bytes.len()]);
                    self.at_child(node, index, name, |this| this.node(child, changes))?;
                }
            }
        }
        self.out.extend_from_slice(members.rest);
        Ok(deleted)
    }
}
