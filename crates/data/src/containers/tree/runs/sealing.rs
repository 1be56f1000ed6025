//! Seals leaves into runs, and unseals the runs that a write changes.
//!
//! Neither changes the items or the height of the tree.

use core::ops::Range;
use std::sync::Arc;

use keypact_protocol::Bug;

use super::{Run, RunFiles, access};
use crate::account::meter;
use crate::containers::Item;
use crate::containers::tree::leaf::Leaf;
use crate::containers::tree::{MAX_CHILDREN, Node, PAGE_BYTES, Subtree, Tree, child_at};

/// Tests seal trees of a few items, and need several runs in those.
const TINY_RUN_BYTES: usize = 96;
/// Once one command has unsealed this many runs of the largest size, it writes as much back.
const WRITE_BEHIND_RUNS: usize = 128;
const TINY_WRITE_BEHIND_RUNS: usize = 4;

/// How a tree is used, which decides the size of its runs. Checkpoints store the numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Usage {
    /// Its items have no order, and are mostly used in sequence.
    Sequence = 0,
    /// Its items are sorted by keys of 16 bytes, and are mostly used in sequence.
    Log = 1,
    /// Its items are sorted, and are used one at a time. A miss should then read little.
    Map = 2,
}

impl Usage {
    fn run_bytes(self, files: &RunFiles) -> usize {
        match self {
            _ if files.area().takes_any_size() => TINY_RUN_BYTES,
            Usage::Sequence | Usage::Log => 64 << 10,
            Usage::Map => 16 << 10,
        }
    }
}

/// Which leaves may be sealed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Part {
    /// Those of the middle that no clone shares. The memory of the others would stay in use.
    UnsharedMiddle,
    /// All but the first and the last branch of leaves, where a queue is used.
    Middle,
    All,
}

struct Sealer<'a> {
    files: &'a Arc<RunFiles>,
    usage: Usage,
    takes_shared: bool,
    ranks: Range<usize>,
    /// How much more memory should be sealed.
    left_bytes: usize,
    /// The neighbouring leaves of the next runs.
    leaves: Vec<Subtree>,
}

impl Sealer<'_> {
    /// Adds to `out` what takes the place of a subtree that is not a leaf, apart from the leaves of the next runs.
    fn visit(&mut self, subtree: Subtree, first: usize, out: &mut Vec<Subtree>) {
        let is_wanted = self.left_bytes > 0
            && subtree.sealed_bytes < subtree.bytes
            && (first < self.ranks.end && self.ranks.start < first + subtree.len)
            && (self.takes_shared || Arc::strong_count(&subtree.node) == 1);
        if !is_wanted {
            self.close_runs(out);
            return out.push(subtree);
        }
        let has_leaves = subtree.is_branch_of_leaves();
        if has_leaves {
            self.left_bytes = self.left_bytes.saturating_sub(subtree.memory_bytes());
        }
        let Node::Branch(children) = Arc::unwrap_or_clone(subtree.node) else {
            unreachable!("a run is sealed, and a leaf has a parent");
        };
        if has_leaves {
            return children.into_iter().for_each(|leaf| self.add_leaf(leaf));
        }
        let mut replaced = Vec::with_capacity(children.len());
        let mut rank = first;
        for child in children {
            let len = child.len;
            self.visit(child, rank, &mut replaced);
            rank += len;
        }
        self.close_runs(&mut replaced);
        out.extend(parents_of(replaced));
    }

    fn add_leaf(&mut self, leaf: Subtree) {
        let run_bytes = self.usage.run_bytes(self.files);
        if run_bytes < PAGE_BYTES && leaf.len > 1 && leaf.bytes > run_bytes / 2 {
            return halves_of(leaf.leaf()).into_iter().for_each(|half| self.add_leaf(half));
        }
        self.leaves.push(leaf);
    }

    /// Divides the leaves into runs of about equal size. If the first were filled, each later insertion into it would split off a tiny one.
    fn close_runs(&mut self, out: &mut Vec<Subtree>) {
        let max_bytes = self.usage.run_bytes(self.files);
        let mut left_bytes: usize = self.leaves.iter().map(|leaf| leaf.bytes).sum();
        let mut leaves = self.leaves.drain(..).peekable();
        while let Some(first) = leaves.next() {
            let share_bytes = left_bytes / left_bytes.div_ceil(max_bytes);
            let mut bytes = first.bytes;
            let mut taken = vec![first];
            while bytes < share_bytes
                && taken.len() < MAX_CHILDREN
                && let Some(leaf) = leaves.next_if(|leaf| bytes + leaf.bytes <= max_bytes)
            {
                bytes += leaf.bytes;
                taken.push(leaf);
            }
            left_bytes -= bytes;
            out.push(run_of(taken, self.usage, self.files));
        }
    }
}

fn run_of(leaves: Vec<Subtree>, usage: Usage, files: &Arc<RunFiles>) -> Subtree {
    let branch = Subtree::new(Node::Branch(leaves));
    let Subtree { prefix, len, bytes, .. } = branch;
    let run = Run::new(branch, usage, files);
    Subtree { prefix, len, bytes, sealed_bytes: bytes, node: Arc::new(Node::Run(run)) }
}

fn halves_of(leaf: &Leaf) -> [Subtree; 2] {
    let len = leaf.starts.len();
    [0..len / 2, len / 2..len].map(|ranks| {
        let mut half = Leaf::default();
        half.append(leaf, ranks);
        Subtree::new(Node::Leaf(half))
    })
}

/// As few branches as can hold the children, with about equal shares of them.
fn parents_of(children: Vec<Subtree>) -> Vec<Subtree> {
    let each = children.len().div_ceil(children.len().div_ceil(MAX_CHILDREN));
    let mut children = children.into_iter().peekable();
    let mut parents = Vec::new();
    while children.peek().is_some() {
        parents.push(Subtree::new(Node::Branch(children.by_ref().take(each).collect())));
    }
    parents
}

impl Tree {
    /// Seals leaves of a part of the tree until they take `bytes` of memory, and queues their runs in `files`. Returns that memory.
    pub(crate) fn seal(&mut self, part: Part, bytes: usize, usage: Usage, files: &Arc<RunFiles>) -> usize {
        let ends = self.lowest_branch(0).zip(self.lowest_branch(self.len().saturating_sub(1)));
        let Some(((_, first), (_, last))) = ends else { return 0 };
        let ranks = if part == Part::All { 0..last.end } else { first.end..last.start };
        let Some(mut root) = self.root.take_if(|_| !ranks.is_empty()) else { return 0 };
        if matches!(*root.node, Node::Leaf(_)) {
            root = Subtree::new(Node::Branch(vec![root]));
        }
        let unsealed_bytes = root.bytes - root.sealed_bytes;
        let mut sealer = Sealer {
            files,
            usage,
            takes_shared: part != Part::UnsharedMiddle,
            ranks,
            left_bytes: bytes,
            leaves: Vec::new(),
        };
        let mut roots = Vec::new();
        sealer.visit(root, 0, &mut roots);
        sealer.close_runs(&mut roots);
        while roots.len() > 1 {
            roots = parents_of(roots);
        }
        let root = self.root.insert(roots.pop().expect("sealing removes no item"));
        let added_bytes = unsealed_bytes - (root.bytes - root.sealed_bytes);
        (root.memory_bytes() as u128 * added_bytes as u128).div_ceil(root.bytes as u128) as usize
    }

    /// Prepares a write at `rank`, which may be the length.
    #[cold]
    pub(in crate::containers::tree) fn unseal_for_write(&mut self, rank: usize) {
        self.write_behind();
        self.unseal(rank.min(self.len() - 1), 0..0);
    }

    /// Prepares the removal of `ranks`. The runs within those stay sealed, and so are never read.
    #[cold]
    pub(in crate::containers::tree) fn unseal_for_removal(&mut self, ranks: Range<usize>) {
        if !ranks.is_empty() {
            self.write_behind();
            self.unseal(ranks.start, ranks.clone());
            self.unseal(ranks.end - 1, ranks);
        }
    }

    /// Unseals the run that holds `rank`, if there is one and it is not within `removed`.
    fn unseal(&mut self, rank: usize, removed: Range<usize>) {
        let Some((branch, ranks)) = self.lowest_branch(rank) else { return };
        let Some(run) = branch.node.run() else { return };
        if removed.start <= ranks.start && ranks.end <= removed.end {
            return;
        }
        let Some(pages) = self.fetch(run, ranks.end) else { access::miss(run, Vec::new()) };
        self.pins.count_unsealed(run.memory_bytes);
        let bytes = branch.bytes;
        let mut subtree = self.root.as_mut().expect("the tree has the rank");
        let mut within = rank;
        loop {
            subtree.sealed_bytes -= bytes;
            if subtree.node.run().is_some() {
                subtree.node = pages;
                return;
            }
            let len = subtree.len;
            let Node::Branch(children) = Arc::make_mut(&mut subtree.node) else {
                unreachable!("the path ends at a run");
            };
            let (index, rest) = child_at(children, len, within);
            (subtree, within) = (&mut children[index], rest);
        }
    }

    /// Keeps a command that changes many runs within its memory: it releases the pins, and writes back as much as it has unsealed.
    ///
    /// Only a command that has read from disk writes, so the main thread never does.
    fn write_behind(&mut self) {
        self.pins.unpin();
        let Some(run) = self.any_run() else { return };
        let files = Arc::clone(&run.files);
        let usage = run.usage;
        let runs = if files.area().takes_any_size() { TINY_WRITE_BEHIND_RUNS } else { WRITE_BEHIND_RUNS };
        if let Some(bytes) = self.pins.take_unsealed((runs * Usage::Log.run_bytes(&files)) as u64) {
            self.seal(Part::All, bytes as usize, usage, &files);
            // After a failure the runs stay in memory, and the node reports that of its next write.
            let _ = files.write();
            meter::release(bytes as usize);
        }
    }

    /// [`Tree::retain`] for a tree with runs. It holds one run at a time, and leaves those in place that lose no item.
    pub(in crate::containers::tree) fn retain_by_windows(&mut self, mut keep: impl FnMut(Item<'_>) -> bool) {
        let mut rank = 0;
        while let Some((_, window)) = self.lowest_branch(rank) {
            let items = self.range(rank..window.end).zip(rank..);
            let removed: Vec<usize> = items.filter(|(item, _)| !keep(*item)).map(|(_, rank)| rank).collect();
            self.pins.unpin();
            for adjacent in removed.chunk_by(|a, b| a + 1 == *b).rev() {
                self.remove(adjacent[0]..adjacent[0] + adjacent.len());
            }
            rank = window.end - if Bug::RemovalSkipsItems.is_planted() { 0 } else { removed.len() };
        }
    }
}
