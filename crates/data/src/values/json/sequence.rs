//! Redis finds the places of all matches first, and then changes one after the other. One pass over the document gives the same result
//! unless a change sees the effect of another, as for `$[0,0]`. This module serves those cases.

use core::cmp::Reverse;

use keypact_resp::ErrorReply;

use super::Rules;
use super::edit::{Placed, Version};
use super::node::Node;
use crate::command::allowance::Allowance;

/// The time to pass over a child in two documents.
const CHILD_NS: usize = 8;

/// Whether any two of these nodes, in the order of the document, are related in this way.
pub(super) fn any_neighbours(nodes: &[Node<'_>], are_related: fn(Node<'_>, Node<'_>) -> bool) -> bool {
    if nodes.len() < 2 {
        return false;
    }
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable_by_key(|node| node.offset);
    nodes.windows(2).any(|pair| are_related(pair[0], pair[1]))
}

pub(super) fn are_same(first: Node<'_>, second: Node<'_>) -> bool {
    first.offset == second.offset
}

pub(super) fn overlap(first: Node<'_>, second: Node<'_>) -> bool {
    second.offset < first.end()
}

/// Finds the nodes of `new` that have the same names and indices as the nodes of `old` at these sorted offsets. `visit` gets each
/// that exists, with the offset of its original.
pub(super) fn visit_counterparts<'n>(
    old: Node<'_>,
    new: Node<'n>,
    mut offsets: &[u32],
    allowance: Allowance<'_>,
    visit: &mut dyn FnMut(u32, Node<'n>),
) -> Result<(), ErrorReply> {
    while offsets.first() == Some(&old.offset) {
        visit(old.offset, new);
        offsets = &offsets[1..];
    }
    if offsets.is_empty() || old.value() != new.value() {
        return Ok(());
    }
    let mut others = new.members();
    for (name, child) in old.members() {
        if offsets.is_empty() {
            break;
        }
        allowance.spend_ns(CHILD_NS)?;
        let mut other = others.next();
        let count = offsets.iter().take_while(|offset| **offset < child.end()).count();
        let Some(inner @ [_, ..]) = offsets.split_off(..count) else { continue };
        if new.is_object() && other.is_none_or(|(own, _)| own != name) {
            allowance.spend_ns(new.count() * CHILD_NS)?;
            other = new.members().find(|(own, _)| *own == name);
        }
        if let Some((_, other)) = other {
            visit_counterparts(child, other, inner, allowance, visit)?;
        }
    }
    Ok(())
}

/// A document that is rebuilt for each match.
pub(super) struct Draft<'a> {
    original: Node<'a>,
    changed: Option<Version>,
    allowance: Allowance<'a>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(original: Node<'a>, allowance: Allowance<'a>) -> Draft<'a> {
        Draft { original, changed: None, allowance }
    }

    fn root(&self) -> Node<'_> {
        self.changed.as_ref().map_or(self.original, |version| Node::root(&version.document))
    }

    /// The value that is now at the place of a node of the original.
    pub(super) fn find(&self, node: Node<'_>) -> Result<Option<Node<'_>>, ErrorReply> {
        let mut found = None;
        let visit = &mut |_, counterpart| found = Some(counterpart);
        visit_counterparts(self.original, self.root(), &[node.offset], self.allowance, visit)?;
        Ok(found)
    }

    pub(super) fn apply(&mut self, changes: Vec<Placed<'_>>) -> Result<(), ErrorReply> {
        self.allowance.spend_ns(self.root().bytes.len())?;
        if let Some(version) = Version::of(self.root(), changes, Rules::Version5, false)? {
            self.changed = Some(version);
        }
        Ok(())
    }

    /// A feed gets the whole document.
    pub(super) fn finish(self) -> Option<Version> {
        self.changed
    }
}

/// The order in which Redis changes the children of a container, if a change can move its siblings.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Turn<'a> {
    Name(&'a [u8]),
    /// It is an index, or a name that reads as one.
    Number(Reverse<u64>),
}

impl<'a> Turn<'a> {
    pub(super) fn of(parent: Node<'_>, index: usize, name: &'a [u8]) -> Turn<'a> {
        let number = match parent.is_array() {
            true => Some(index as u64),
            false => str::from_utf8(name).ok().and_then(|text| text.parse().ok()),
        };
        number.map_or(Turn::Name(name), |number| Turn::Number(Reverse(number)))
    }
}

/// Which of the nodes at these sorted offsets has the last [`Turn`]. A container follows its descendants.
pub(super) fn last_changed(mut node: Node<'_>, offsets: &[u32]) -> Option<u32> {
    let has_match = |child: Node<'_>| {
        let first = offsets.partition_point(|offset| *offset < child.offset);
        offsets.get(first).is_some_and(|offset| *offset < child.end())
    };
    while offsets.binary_search(&node.offset).is_err() {
        let candidates = node.members().enumerate().filter(|(_, (_, child))| has_match(*child));
        (_, (_, node)) = candidates.max_by_key(|(index, (name, _))| Turn::of(node, *index, name))?;
    }
    Some(node.offset)
}
