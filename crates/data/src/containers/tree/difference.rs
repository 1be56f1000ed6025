//! This module finds the differences between two versions of a tree by skipping the nodes that they share. If the old
//! version has the leaves `A B C` and the new one has `A X C`, only the items of `B` and `X` are compared.
//!
//! Both trees are expanded level by level, but only between shared nodes. The work is therefore proportional to the
//! pages written since one was cloned from the other. The items need not be sorted. A run is never read: it is either shared or differs whole.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;

/// A longer row of differing branches is halved before it is expanded, which bounds the work of a step.
const MAX_EXPANDED: usize = 256;

/// Items of the old tree, and those of the new tree that take their place. Both are ranks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Splice {
    pub(crate) old: Range<usize>,
    pub(crate) new: Range<usize>,
}

impl Splice {
    pub(crate) fn is_empty(&self) -> bool {
        self.old.is_empty() && self.new.is_empty()
    }
}

/// Adjacent nodes of one height.
struct Row {
    rank: usize,
    nodes: Vec<Subtree>,
    /// Leaves have height 1. A run remains among them in place of its leaves.
    height: usize,
}

impl Row {
    fn ranks(&self) -> Range<usize> {
        self.rank..self.rank + self.nodes.iter().map(|node| node.len).sum::<usize>()
    }

    fn height(&self) -> usize {
        if self.nodes.is_empty() { 0 } else { self.height }
    }

    fn expand(&mut self) {
        self.nodes = self.nodes.iter().flat_map(Subtree::next_level).cloned().collect();
        self.height -= 1;
    }

    fn has_runs(&self) -> bool {
        self.nodes.iter().any(|node| node.sealed_bytes > 0)
    }

    /// Removes and returns the nodes from `index` on. `end` is the rank after the last node.
    fn split_off(&mut self, index: usize, end: usize) -> Row {
        let nodes = self.nodes.split_off(index);
        Row { rank: end - nodes.iter().map(|node| node.len).sum::<usize>(), nodes, height: self.height }
    }

    /// Removes the shared node at `index`, and returns the nodes after it. Moves `end` to before that node.
    fn cut(&mut self, index: usize, end: &mut usize) -> Row {
        let after = self.split_off(index + 1, *end);
        *end = after.rank - self.nodes.pop().map_or(0, |shared| shared.len);
        after
    }

    fn halve(&mut self) -> Row {
        self.split_off(self.nodes.len() / 2, self.ranks().end)
    }
}

/// Parts of both trees that lie between the same shared nodes.
struct Gap {
    old: Row,
    new: Row,
    /// The rows have been searched, and share no node.
    is_disjoint: bool,
}

/// Finds, from left to right, the splices that turn one tree into another.
pub(crate) struct Difference {
    /// The leftmost is last.
    gaps: Vec<Gap>,
    trees: [Tree; 2],
}

impl Difference {
    pub(crate) fn new(old: &Tree, new: &Tree) -> Difference {
        let row = |tree: &Tree| Row {
            rank: 0,
            nodes: tree.root.iter().cloned().collect(),
            height: tree.root.as_ref().map_or(0, Subtree::height),
        };
        let whole = Gap { old: row(old), new: row(new), is_disjoint: false };
        Difference { gaps: vec![whole], trees: [old.clone(), new.clone()] }
    }

    /// The old and the new tree.
    pub(crate) fn trees(&self) -> &[Tree; 2] {
        &self.trees
    }

    /// Does bounded work. Returns the next splice, which may be empty, and the number of nodes and items that it has
    /// looked at; `None` at the end.
    pub(crate) fn step(&mut self) -> Option<(Splice, usize)> {
        let mut gap = self.gaps.pop()?;
        let (old_len, new_len) = (gap.old.nodes.len(), gap.new.nodes.len());
        let (old_height, new_height) = (gap.old.height(), gap.new.height());
        let (nodes, fewer) = (old_len + new_len, old_len.min(new_len));
        let is_final = old_height.max(new_height) == 1 || nodes > MAX_EXPANDED;
        if fewer > 0 && old_height == new_height && !gap.is_disjoint {
            self.split_at_shared(gap);
        } else if fewer == 0 || (fewer == 1 && is_final) {
            let whole = Splice { old: gap.old.ranks(), new: gap.new.ranks() };
            let has_only_leaves =
                old_height.max(new_height) == 1 && !gap.old.has_runs() && !gap.new.has_runs();
            let splice = if has_only_leaves { self.trim(whole.clone()) } else { whole.clone() };
            let compared = whole.new.len() - splice.new.len();
            return Some((splice, nodes + compared));
        } else if is_final {
            let right = Gap { old: gap.old.halve(), new: gap.new.halve(), is_disjoint: gap.is_disjoint };
            self.gaps.extend([right, gap]);
        } else {
            if old_height >= new_height {
                gap.old.expand();
            }
            if new_height >= old_height {
                gap.new.expand();
            }
            self.gaps.push(Gap { is_disjoint: false, ..gap });
        }
        Some((Splice::default(), nodes))
    }

    /// Pushes what lies between the nodes that both rows have. Addresses only identify nodes; their order has no effect.
    fn split_at_shared(&mut self, Gap { mut old, mut new, .. }: Gap) {
        let address = |node: &Subtree| Arc::as_ptr(&node.node).addr();
        let indices: BTreeMap<usize, usize> = old.nodes.iter().map(address).zip(0..).collect();
        let (mut old_end, mut new_end) = (old.ranks().end, new.ranks().end);
        for new_index in (0..new.nodes.len()).rev() {
            let shared = indices.get(&address(&new.nodes[new_index]));
            if let Some(&old_index) = shared.filter(|index| **index < old.nodes.len()) {
                self.push_disjoint(old.cut(old_index, &mut old_end), new.cut(new_index, &mut new_end));
            }
        }
        self.push_disjoint(old, new);
    }

    fn push_disjoint(&mut self, old: Row, new: Row) {
        if !old.nodes.is_empty() || !new.nodes.is_empty() {
            self.gaps.push(Gap { old, new, is_disjoint: true });
        }
    }

    /// Leaves out the equal items at both ends. Oversize items are not compared.
    fn trim(&self, Splice { mut old, mut new }: Splice) -> Splice {
        let [old_tree, new_tree] = &self.trees;
        let is_equal = |(a, b): &(Item<'_>, Item<'_>)| packed::size(*a) <= PAGE_BYTES && a == b;
        let first = old_tree.range(old.clone()).zip(new_tree.range(new.clone())).take_while(is_equal).count();
        (old.start, new.start) = (old.start + first, new.start + first);
        let pairs = old_tree.range(old.clone()).rev().zip(new_tree.range(new.clone()).rev());
        let last = pairs.take_while(is_equal).count();
        Splice { old: old.start..old.end - last, new: new.start..new.end - last }
    }
}

impl Subtree {
    fn height(&self) -> usize {
        match &*self.node {
            Node::Leaf(_) => 1,
            Node::Run(_) => 2,
            Node::Branch(children) => 1 + children[0].height(),
        }
    }

    fn next_level(&self) -> &[Subtree] {
        if self.node.run().is_some() { core::slice::from_ref(self) } else { self.node.children() }
    }
}

/// Keeps a leaf alive for [`Bytes`].
struct SharedLeaf(Arc<Node>);

impl AsRef<[u8]> for SharedLeaf {
    fn as_ref(&self) -> &[u8] {
        &self.0.leaf().data
    }
}

impl Tree {
    /// The packed item at `rank` without a copy, if it is alone in its page, as an oversize item is.
    pub(crate) fn shared_item(&self, rank: usize) -> Option<Bytes> {
        let (branch, ranks) = self.lowest_branch(rank)?;
        let leaf = match &*branch.node {
            Node::Leaf(_) => branch.clone(),
            Node::Branch(leaves) => leaves[child_at(leaves, branch.len, rank - ranks.start).0].clone(),
            Node::Run(run) => self.leaf_of_run(run, ranks, rank)?.0,
        };
        (leaf.len == 1).then(|| Bytes::from_owner(SharedLeaf(leaf.node)))
    }
}
