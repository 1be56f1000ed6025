//! Seals leaves into runs, and unseals the runs that a write changes.
//!
//! Neither changes the items or the height of the tree.

use core::ops::Range;
use std::sync::Arc;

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
    /// The leaves of the next run, and their packed size.
    leaves: Vec<Subtree>,
    leaves_bytes: usize,
}

impl Sealer<'_> {
    /// Adds to `out` what takes the place of a subtree that is not a leaf, apart from the leaves of the next run.
    fn visit(&mut self, subtree: Subtree, first: usize, out: &mut Vec<Subtree>) {
        let is_wanted = self.left_bytes > 0
            && subtree.sealed_bytes < subtree.bytes
            && (first < self.ranks.end && self.ranks.start < first + subtree.len)
            && (self.takes_shared || Arc::strong_count(&subtree.node) == 1);
        if !is_wanted {
            self.close_run(out);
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
            return children.into_iter().for_each(|leaf| self.add_leaf(leaf, out));
        }
        let mut replaced = Vec::with_capacity(children.len());
        let mut rank = first;
        for child in children {
            let len = child.len;
            self.visit(child, rank, &mut replaced);
            rank += len;
        }
        self.close_run(&mut replaced);
        out.extend(parents_of(replaced));
    }

    fn add_leaf(&mut self, leaf: Subtree, out: &mut Vec<Subtree>) {
        let run_bytes = self.usage.run_bytes(self.files);
        if run_bytes < PAGE_BYTES && leaf.len > 1 && leaf.bytes > run_bytes / 2 {
            return halves_of(leaf.leaf()).into_iter().for_each(|half| self.add_leaf(half, out));
        }
        if self.leaves.len() == MAX_CHILDREN || self.leaves_bytes + leaf.bytes > run_bytes {
            self.close_run(out);
        }
        self.leaves_bytes += leaf.bytes;
        self.leaves.push(leaf);
    }

    fn close_run(&mut self, out: &mut Vec<Subtree>) {
        if self.leaves.is_empty() {
            return;
        }
        self.leaves_bytes = 0;
        let branch = Subtree::new(Node::Branch(core::mem::take(&mut self.leaves)));
        let Subtree { prefix, len, bytes, .. } = branch;
        let run = Run::new(branch, self.usage, self.files);
        out.push(Subtree { prefix, len, bytes, sealed_bytes: bytes, node: Arc::new(Node::Run(run)) });
    }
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
            leaves_bytes: 0,
        };
        let mut roots = Vec::new();
        sealer.visit(root, 0, &mut roots);
        sealer.close_run(&mut roots);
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
            rank = window.end - removed.len();
        }
    }
}
