//! The parts of a tree's lookups that lead into runs, and the lookups with which a command finds out what it will need.

use core::ops::Range;
use std::sync::Arc;

use super::pins::Target;
use super::{FIRST_KEY_BYTES_MAX, Pins, Run, access};
use crate::account::meter;
use crate::containers::tree::leaf::Leaf;
use crate::containers::tree::{Node, Subtree, Tree, child_at, child_of, prefix};
use crate::disk::damage;

/// A walk that misses a run asks for up to so many further ones, with this much memory.
const WALK_AHEAD_RUNS: usize = 128;
const WALK_AHEAD_BYTES: u64 = 2 << 20;
/// A command that takes items from one end reads this many further runs, when it has to wait for the disk anyway.
const READ_AHEAD_RUNS: usize = 8;
/// A longer range is not fetched by [`Tree::touch`], because the command may need too much memory for it.
const TOUCHED_BYTES_MAX: usize = 1 << 20;

impl Tree {
    /// Whether any of its items are in runs.
    #[inline(always)]
    pub(crate) fn has_runs(&self) -> bool {
        self.root.as_ref().is_some_and(|root| root.sealed_bytes > 0)
    }

    /// The part of [`Tree::memory_bytes`] that belongs to runs.
    #[inline]
    pub(crate) fn sealed_memory_bytes(&self) -> usize {
        let Some(root) = self.root.as_ref().filter(|root| root.sealed_bytes > 0) else { return 0 };
        (root.memory_bytes() as u128 * root.sealed_bytes as u128 / root.bytes as u128) as usize
    }

    /// Whether a lookup or a write has used a run through this clone of the tree.
    #[inline(always)]
    pub(crate) fn has_used_runs(&self) -> bool {
        !self.pins.is_empty()
    }

    /// Releases what lookups have borrowed from runs.
    pub(crate) fn release_runs(&mut self) {
        self.pins = Pins::default();
    }

    /// The [`prefix`] of the first key. It needs no run.
    pub(crate) fn first_prefix(&self) -> Option<u128> {
        self.root.as_ref().map(Subtree::prefix)
    }

    /// The [`prefix`] of the last key. It needs no run.
    pub(crate) fn last_prefix(&self) -> Option<u128> {
        let (last, _) = self.lowest_branch(self.len().checked_sub(1)?)?;
        let last_leaf = match &*last.node {
            Node::Run(run) => return Some(run.last_prefix()),
            Node::Branch(leaves) => leaves.last()?,
            Node::Leaf(_) => last,
        };
        Some(prefix(last_leaf.leaf().item(last_leaf.len - 1).0))
    }

    /// The run or the branch of leaves that holds `rank`, and its ranks. In a tree of one leaf, it is that leaf.
    pub(in crate::containers::tree) fn lowest_branch(&self, rank: usize) -> Option<(&Subtree, Range<usize>)> {
        let mut subtree = self.root.as_ref().filter(|root| rank < root.len)?;
        let mut within = rank;
        while let Node::Branch(children) = &*subtree.node
            && !subtree.is_branch_of_leaves()
        {
            let (index, rest) = child_at(children, subtree.len, within);
            (subtree, within) = (&children[index], rest);
        }
        Some((subtree, rank - within..rank - within + subtree.len))
    }

    /// Divides `ranks` into windows that each lie in one run or branch of leaves, from the last to the first if `reverse` is set. A scan that
    /// uses a new clone of the tree for each window holds one run at a time.
    pub(crate) fn windows(
        &self,
        mut ranks: Range<usize>,
        reverse: bool,
    ) -> impl Iterator<Item = Range<usize>> {
        ranks.end = ranks.end.min(self.len());
        core::iter::from_fn(move || {
            let next = if reverse { ranks.clone().next_back() } else { ranks.clone().next() }?;
            let (_, whole) = self.lowest_branch(next)?;
            let window = whole.start.max(ranks.start)..whole.end.min(ranks.end);
            ranks = if reverse { ranks.start..window.start } else { window.end..ranks.end };
            Some(window)
        })
    }

    /// The runs among the branches of leaves at `ranks`, of which it looks at `count`.
    fn runs(&self, ranks: Range<usize>, reverse: bool, count: usize) -> impl Iterator<Item = &Arc<Run>> {
        let branches =
            self.windows(ranks, reverse).take(count).filter_map(|window| self.lowest_branch(window.start));
        branches.filter_map(|(branch, _)| branch.node.run())
    }

    /// The pages of the run that ends before the rank `end`.
    pub(super) fn fetch(&self, run: &Arc<Run>, end: usize) -> Option<Arc<Node>> {
        self.pins.fetch(run, || {
            let mut bytes = run.memory_bytes;
            let fits = |next: &&Arc<Run>| {
                bytes += next.memory_bytes;
                bytes <= WALK_AHEAD_BYTES
            };
            self.runs(end..self.len(), false, WALK_AHEAD_RUNS).take_while(fits).cloned().collect()
        })
    }

    /// The leaf that holds `rank` in the run at `ranks`, with the rank of its first item. The leaf is not pinned.
    pub(in crate::containers::tree) fn leaf_of_run(
        &self,
        run: &Arc<Run>,
        ranks: Range<usize>,
        rank: usize,
    ) -> Option<(Subtree, usize)> {
        let pages = self.fetch(run, ranks.end)?;
        let (index, within) = child_at(pages.children(), ranks.len(), rank - ranks.start);
        Some((pages.children()[index].clone(), rank - within))
    }

    /// [`Tree::leaf_of_run`] for a caller that borrows from the leaf.
    #[cold]
    pub(in crate::containers::tree) fn pin_leaf(
        &self,
        run: &Arc<Run>,
        ranks: Range<usize>,
        rank: usize,
    ) -> Option<(&Leaf, usize)> {
        let (leaf, first) = self.leaf_of_run(run, ranks.clone(), rank)?;
        Some((self.pins.pin(run, Target::Leaf(first - ranks.start), || leaf), first))
    }

    /// [`Tree::search`] in the run at `ranks`. Only the value is pinned, so a command can look many keys up.
    #[cold]
    pub(in crate::containers::tree) fn search_run(
        &self,
        run: &Arc<Run>,
        ranks: Range<usize>,
        key: &[u8],
    ) -> (usize, Option<&[u8]>) {
        let wanted = prefix(key);
        if wanted > run.last_prefix() {
            return (ranks.end, None);
        }
        let Some(pages) = self.fetch(run, ranks.end) else { return (ranks.start, None) };
        let (index, before) = child_of(pages.children(), wanted, key);
        let page = &pages.children()[index];
        let (within, value) = page.leaf().search(key, None);
        let value = value.map(|value| match value {
            [] => &[][..],
            _ => {
                let copy = || if page.len == 1 { page.clone() } else { Subtree::of_item((&[], value)) };
                self.pins.pin(run, Target::Item(before + within), copy).item(0).1
            }
        });
        (ranks.start + before + within, value)
    }

    /// Fetches the runs at `ranks`. Returns false, and fetches none, if that would be too much.
    pub(crate) fn touch(&self, ranks: Range<usize>) -> bool {
        if !self.has_runs() {
            return true;
        }
        let is_short = ranks.len() <= 3
            || self.bytes_before(ranks.end).saturating_sub(self.bytes_before(ranks.start))
                <= TOUCHED_BYTES_MAX;
        if is_short {
            self.runs(ranks, false, usize::MAX).for_each(|run| _ = self.pins.fetch(run, Vec::new));
        }
        is_short
    }

    /// Fetches the runs that the removal of `ranks` unseals, which are those that lose only some of their items.
    pub(crate) fn touch_removal(&self, ranks: Range<usize>) {
        for rank in [ranks.clone().next(), ranks.clone().next_back()].into_iter().flatten() {
            let keeps_items =
                |(_, whole): (_, Range<usize>)| whole.start < ranks.start || ranks.end < whole.end;
            if self.lowest_branch(rank).is_some_and(keeps_items) {
                self.touch(rank..rank + 1);
            }
        }
    }

    /// Fetches the runs that are needed to put or delete a key of a sorted tree, also after other such changes. Returns false if those cannot
    /// be known.
    pub(crate) fn touch_key(&self, key: &[u8]) -> bool {
        // A longer key can be compared with any run that begins like it.
        key.len() < FIRST_KEY_BYTES_MAX && {
            // A deletion can move the border between two runs, so the neighbours count too.
            let (rank, _) = self.search(key);
            self.touch(rank.saturating_sub(1)..rank + 2)
        }
    }

    /// Reads the first runs at `ranks` into the cache, or the last ones, if the thread may wait for that.
    pub(crate) fn read_ahead(&self, ranks: Range<usize>, reverse: bool) {
        if self.has_runs() && access::may_block() {
            // The command may not need a damaged run.
            let fetch = |run: &Arc<Run>| _ = damage::catch(|| run.fetch(Vec::new));
            self.runs(ranks, reverse, READ_AHEAD_RUNS).for_each(fetch);
        }
    }

    /// Reads the runs that are in damaged files, and so unwinds if one of them is damaged itself. It blocks.
    pub(crate) fn read_damaged_runs(&self) {
        let runs = self.runs(0..self.len(), false, usize::MAX);
        runs.filter(|run| run.is_in_damaged_file()).for_each(|run| _ = run.hold());
    }

    /// Whether one of its runs is at this place on disk. O(runs).
    pub(crate) fn has_run_at(&self, place: damage::Place) -> bool {
        self.has_runs() && self.runs(0..self.len(), false, usize::MAX).any(|run| run.is_at(place))
    }

    /// Ends metered work that cannot hold a copy of all runs.
    pub(crate) fn charge_for_copy(&self) {
        meter::charge(self.sealed_memory_bytes());
    }

    /// Ends metered work at once if it could not hold the items at `ranks`. It reads no run.
    #[cold]
    pub(crate) fn require_room_for(&self, ranks: Range<usize>) {
        let Some(root) = &self.root else { return };
        let bytes = self.bytes_before(ranks.end).saturating_sub(self.bytes_before(ranks.start));
        meter::require(bytes.saturating_sub(root.bytes - root.sealed_bytes));
    }

    /// The first run.
    pub(super) fn any_run(&self) -> Option<&Arc<Run>> {
        let mut subtree = self.root.as_ref()?;
        loop {
            match &*subtree.node {
                Node::Run(run) => return Some(run),
                node => subtree = node.children().iter().find(|child| child.sealed_bytes > 0)?,
            }
        }
    }
}
