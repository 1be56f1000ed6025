//! The tree is a counted, copy-on-write B+ tree of byte pairs. Each branch knows how many items its subtrees hold, so an
//! item is found by its position, or rank: under subtrees of 40, 25 and 30 items, rank 50 is rank 10 of the second.
//!
//! Items are addressed by rank. A caller that keeps them sorted by key can also search. Cloning is O(1), and a write
//! to a shared tree copies one path. Page boundaries depend on history, so nothing here reveals them.
//!
//! In a disk keyspace, most leaves of a large tree can be on disk, in [runs].

mod bulk;
mod difference;
mod edits;
mod leaf;
pub(crate) mod runs;

use core::cmp::Ordering;
use core::ops::Range;
use std::sync::Arc;

use super::packed::{self, Reader};
use super::{Item, Joined, compare};
pub(crate) use bulk::{Cursor, MIN_BULK_ITEMS, Pages};
pub(crate) use difference::{Difference, Splice};
pub use edits::Edits;
use leaf::Leaf;
use runs::{Pins, Run};

/// A leaf holds at most this many bytes, or exactly one larger item.
const PAGE_BYTES: usize = 2048;
const MAX_CHILDREN: usize = 32;

/// A counted, copy-on-write B+ tree of byte pairs. Cloning it takes O(1) time.
#[derive(Clone, Default)]
pub struct Tree {
    root: Option<Subtree>,
    /// The size of the largest item since the tree was last empty.
    largest_bytes: usize,
    pins: Pins,
}

/// A non-empty node, with the totals that its parent searches by.
#[derive(Clone)]
struct Subtree {
    /// The start of the first key, which decides most comparisons without a visit to the leaf. It is a `u128` in native
    /// byte order, kept as bytes because the alignment of that type would add padding.
    prefix: [u8; 16],
    len: usize,
    bytes: usize,
    /// The part of `bytes` that is in runs.
    sealed_bytes: usize,
    node: Arc<Node>,
}

#[derive(Clone)]
enum Node {
    Leaf(Leaf),
    Branch(Vec<Subtree>),
    /// It stands for a branch of leaves.
    Run(Arc<Run>),
}

impl Node {
    /// The children of a branch. Other nodes have none.
    fn children(&self) -> &[Subtree] {
        if let Node::Branch(children) = self { children } else { &[] }
    }

    fn run(&self) -> Option<&Arc<Run>> {
        if let Node::Run(run) = self { Some(run) } else { None }
    }

    fn leaf(&self) -> &Leaf {
        let Node::Leaf(leaf) = self else { panic!("the node is a leaf") };
        leaf
    }
}

impl Tree {
    /// The number of items.
    #[inline]
    pub fn len(&self) -> usize {
        self.root.as_ref().map_or(0, |root| root.len)
    }

    /// Whether it has no items.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    /// Estimated memory use, from the contents alone.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        self.root.as_ref().map_or(0, Subtree::memory_bytes)
    }

    /// An upper bound on the size of an item. It depends on history, so only estimates may use it.
    #[inline]
    pub(crate) fn largest_bytes(&self) -> usize {
        self.largest_bytes
    }

    /// Copies the leaf at `rank` into new allocations, unless it is large. Returns the rank after it, and the bytes copied.
    pub(crate) fn reallocate_leaf(&mut self, rank: usize, copies_shared: bool) -> Option<(usize, usize)> {
        let (mut subtree, mut within) = (self.root.as_mut().filter(|root| rank < root.len)?, rank);
        loop {
            let (len, end) = (subtree.len, rank - within + subtree.len);
            let is_leaf = matches!(*subtree.node, Node::Leaf(_));
            let is_shared = Arc::strong_count(&subtree.node) > 1;
            let is_large = is_leaf && subtree.bytes > 128 * PAGE_BYTES;
            if (is_shared && !copies_shared) || is_large || subtree.sealed_bytes == subtree.bytes {
                return Some((end, 0));
            }
            if is_leaf || is_shared {
                subtree.node = Arc::new(Node::clone(&subtree.node));
            }
            let bytes = subtree.bytes;
            let Some(Node::Branch(children)) = Arc::get_mut(&mut subtree.node) else {
                return Some((end, bytes));
            };
            let (index, rest) = child_at(children, len, within);
            (subtree, within) = (&mut children[index], rest);
        }
    }

    /// The packed size of the items before `rank`. Within a run, it assumes items of equal size.
    pub(crate) fn bytes_before(&self, mut rank: usize) -> usize {
        let Some(mut subtree) = self.root.as_ref() else { return 0 };
        let mut bytes = 0;
        while 0 < rank && rank < subtree.len {
            match &*subtree.node {
                Node::Leaf(leaf) => return bytes + usize::from(leaf.starts[rank]),
                Node::Run(_) => return bytes + subtree.bytes * rank / subtree.len,
                Node::Branch(children) => {
                    let (index, within) = child_at(children, subtree.len, rank);
                    bytes += children[..index].iter().map(|child| child.bytes).sum::<usize>();
                    (subtree, rank) = (&children[index], within);
                }
            }
        }
        if rank == 0 { bytes } else { bytes + subtree.bytes }
    }

    /// The item with this rank.
    pub fn at(&self, rank: usize) -> Option<Item<'_>> {
        let (leaf, first) = self.leaf_at(rank)?;
        Some(leaf.item(rank - first))
    }

    /// The leaf that holds `rank`, and the rank of its first item.
    #[inline]
    fn leaf_at(&self, rank: usize) -> Option<(&Leaf, usize)> {
        let mut subtree = self.root.as_ref().filter(|root| rank < root.len)?;
        let mut within = rank;
        loop {
            match &*subtree.node {
                Node::Leaf(leaf) => return Some((leaf, rank - within)),
                Node::Branch(children) => {
                    let (index, rest) = child_at(children, subtree.len, within);
                    (subtree, within) = (&children[index], rest);
                }
                Node::Run(run) => {
                    return self.pin_leaf(run, rank - within..rank - within + subtree.len, rank);
                }
            }
        }
    }

    /// The items with these ranks, as far as they exist.
    #[inline]
    pub fn range(&self, ranks: Range<usize>) -> Iter<'_> {
        Iter { tree: self, ranks: ranks.start..ranks.end.min(self.len()), leaf: None }
    }

    /// All items, by rank.
    #[inline]
    pub fn iter(&self) -> Iter<'_> {
        self.range(0..self.len())
    }

    /// Returns the rank that `key` has or would have, and its value. The tree must be sorted.
    pub fn search(&self, key: &[u8]) -> (usize, Option<&[u8]>) {
        let Some(mut subtree) = self.root.as_ref() else { return (0, None) };
        let (wanted, mut rank, mut upper) = (prefix(key), 0, None);
        loop {
            match &*subtree.node {
                Node::Branch(children) => {
                    let (index, before) = child_of(children, wanted, key);
                    rank += before;
                    (subtree, upper) = (&children[index], children.get(index + 1).or(upper));
                }
                Node::Leaf(leaf) => {
                    let guess = upper.and_then(|upper| interpolate(subtree, upper, wanted));
                    let (index, value) = leaf.search(key, guess);
                    return (rank + index, value);
                }
                Node::Run(run) => return self.search_run(run, rank..rank + subtree.len, key),
            }
        }
    }

    /// The value of a key in a sorted tree.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.search(key).1
    }

    /// Returns the ranks of the keys from `first` to `last`, both included. The tree must be sorted.
    pub(crate) fn between(&self, first: &[u8], last: &[u8]) -> Range<usize> {
        let (start, (end, found)) = (self.search(first).0, self.search(last));
        start..start.max(end + usize::from(found.is_some()))
    }

    /// Returns the ranks of the keys that start with `prefix`. The tree must be sorted.
    pub fn with_prefix(&self, prefix: &[u8]) -> Range<usize> {
        self.search(prefix).0..self.prefix_end(prefix)
    }

    /// Returns the rank after all keys that start with `prefix`. The tree must be sorted.
    pub fn prefix_end(&self, prefix: &[u8]) -> usize {
        let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else { return self.len() };
        self.search(&super::join(&[&prefix[..last], &[prefix[last] + 1]])).0
    }

    /// Inserts or overwrites a key. The tree must be sorted.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        match self.search(key) {
            (rank, Some(_)) => self.replace(rank, (key, value)),
            (rank, None) => self.insert(rank, (key, value)),
        }
    }

    /// Removes a key and returns whether it existed. The tree must be sorted.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        let (rank, Some(_)) = self.search(key) else { return false };
        self.remove(rank..rank + 1);
        true
    }

    /// Appends an item.
    pub fn push(&mut self, item: Item<'_>) {
        self.insert(self.len(), item);
    }

    /// Inserts an item, which then has this rank.
    pub fn insert(&mut self, rank: usize, item: Item<'_>) {
        self.write(rank..rank, item);
    }

    pub(crate) fn replace(&mut self, rank: usize, item: Item<'_>) {
        self.write(rank..rank + 1, item);
    }

    fn write(&mut self, ranks: Range<usize>, item: Item<'_>) {
        assert!(ranks.end <= self.len(), "the rank is inside the tree");
        self.largest_bytes = self.largest_bytes.max(item.0.len() + item.1.len());
        if self.has_runs() {
            self.unseal_for_write(ranks.start);
        }
        let Some(root) = &mut self.root else {
            self.root = Some(Subtree::of_item(item));
            return;
        };
        let at_edge = ranks.start == 0 || ranks.start == root.len;
        if let Some(mut siblings) = root.write(ranks, &item, at_edge) {
            siblings.insert(0, root.clone());
            *root = Subtree::new(Node::Branch(siblings));
        }
    }

    /// Takes O(log n) time, plus the time to free the pages that are removed whole.
    pub fn remove(&mut self, ranks: Range<usize>) {
        assert!(ranks.end <= self.len(), "the ranks are inside the tree");
        if self.has_runs() {
            self.unseal_for_removal(ranks.clone());
        }
        match &mut self.root {
            Some(_) if ranks.is_empty() => {}
            Some(root) if ranks.len() < root.len => {
                root.remove(ranks);
                root.skip_single_children();
            }
            _ => *self = Tree::default(),
        }
    }

    /// Frees the root page only, and adds its subtrees to `rest`.
    pub(crate) fn free_root(self, rest: &mut Vec<Tree>) {
        if let Some(Node::Branch(children)) = self.root.and_then(|root| Arc::into_inner(root.node)) {
            rest.extend(children.into_iter().map(|child| Tree { root: Some(child), ..Tree::default() }));
        }
    }
}

impl Subtree {
    fn new(node: Node) -> Subtree {
        let mut subtree =
            Subtree { prefix: [0; 16], len: 0, bytes: 0, sealed_bytes: 0, node: Arc::new(node) };
        subtree.recount();
        subtree
    }

    fn of_item(item: Item<'_>) -> Subtree {
        let mut leaf = Leaf::default();
        leaf.push(item);
        Subtree::new(Node::Leaf(leaf))
    }

    /// Lowers a root whose children have merged into one.
    #[inline(always)]
    fn skip_single_children(&mut self) {
        while let Node::Branch(children) = &*self.node
            && let [only] = &children[..]
        {
            *self = only.clone();
        }
    }

    fn memory_bytes(&self) -> usize {
        Subtree::memory_bytes_of(self.len, self.bytes)
    }

    #[inline(always)]
    fn memory_bytes_of(len: usize, bytes: usize) -> usize {
        bytes + bytes / 4 + 2 * len
    }

    #[inline]
    fn prefix(&self) -> u128 {
        u128::from_ne_bytes(self.prefix)
    }

    fn leaf(&self) -> &Leaf {
        self.node.leaf()
    }

    fn is_branch_of_leaves(&self) -> bool {
        self.node.children().first().is_some_and(|child| matches!(*child.node, Node::Leaf(_)))
    }

    #[inline]
    fn recount(&mut self) {
        match &*self.node {
            Node::Leaf(leaf) => {
                self.prefix = prefix(leaf.item(0).0).to_ne_bytes();
                self.len = leaf.starts.len();
                self.bytes = leaf.data.len();
            }
            Node::Branch(children) => {
                self.prefix = children[0].prefix;
                [self.len, self.bytes, self.sealed_bytes] =
                    children.iter().fold([0; 3], |[len, bytes, sealed_bytes], child| {
                        [len + child.len, bytes + child.bytes, sealed_bytes + child.sealed_bytes]
                    });
            }
            Node::Run(_) => unreachable!("a run never changes"),
        }
    }

    /// Whether its first key is at most `key`.
    #[inline]
    fn starts_at_or_before(&self, key: &[u8]) -> bool {
        match &*self.node {
            Node::Leaf(leaf) => packed::key_at(&leaf.data, 0) <= key,
            Node::Branch(children) => children[0].starts_at_or_before(key),
            Node::Run(run) => run.starts_at_or_before(key),
        }
    }

    /// Replaces at most one item with `item`. Returns the new right siblings if the node had to split.
    fn write(&mut self, ranks: Range<usize>, item: &Item<'_>, at_edge: bool) -> Option<Vec<Subtree>> {
        if let Node::Leaf(leaf) = &*self.node
            && self.bytes + packed::size(*item) > PAGE_BYTES
            && self.bytes.max(self.bytes - leaf.span(&ranks).len() + packed::size(*item)) > PAGE_BYTES
        {
            return Some(self.split_leaf(ranks, *item, at_edge)).filter(|siblings| !siblings.is_empty());
        }
        match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                if ranks.start == 0 {
                    self.prefix = prefix(item.0).to_ne_bytes();
                }
                leaf.splice(ranks, Some(*item));
                (self.len, self.bytes) = (leaf.starts.len(), leaf.data.len());
                None
            }
            Node::Branch(children) => {
                let ((index, within), replaced) = (child_at(children, self.len, ranks.start), ranks.len());
                let other_bytes = self.bytes - children[index].bytes;
                let Some(added) = children[index].write(within..within + replaced, item, at_edge) else {
                    self.len += 1 - replaced;
                    (self.prefix, self.bytes) = (children[0].prefix, other_bytes + children[index].bytes);
                    return None;
                };
                let sibling = adopt(children, index, added);
                self.recount();
                sibling.map(|sibling| vec![sibling])
            }
            Node::Run(_) => unreachable!("a run is unsealed before a write"),
        }
    }

    /// Makes a write that overfills this leaf. Returns the pages after the first.
    #[cold]
    fn split_leaf(&mut self, ranks: Range<usize>, item: Item<'_>, at_edge: bool) -> Vec<Subtree> {
        // Starting a new page keeps a queue's pages full, and never copies an oversize item.
        let mut pages = match ranks.is_empty() && (at_edge || self.len == 1) {
            true if ranks.start == 0 => vec![Subtree::of_item(item), self.clone()],
            true => return vec![Subtree::of_item(item)],
            false => self.leaf().split(ranks, item),
        };
        *self = pages.remove(0);
        pages
    }

    /// Removes some items, but not all.
    fn remove(&mut self, ranks: Range<usize>) {
        let children = match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                leaf.splice(ranks, None);
                return self.recount();
            }
            Node::Branch(children) => children,
            Node::Run(_) => unreachable!("a run is unsealed before some of its items are removed"),
        };
        let (first, mut within) = child_at(children, self.len, ranks.start);
        let (mut index, mut left) = (first, ranks.len());
        while left > 0 {
            let child = &mut children[index];
            let count = left.min(child.len - within);
            self.bytes -= child.bytes;
            self.sealed_bytes -= child.sealed_bytes;
            if count == child.len {
                children.remove(index);
            } else {
                child.remove(within..within + count);
                self.bytes += child.bytes;
                self.sealed_bytes += child.sealed_bytes;
                index += 1;
            }
            (left, within) = (left - count, 0);
        }
        merge_around(children, first);
        (self.prefix, self.len) = (children[0].prefix, self.len - ranks.len());
    }
}

/// Adds the siblings into which the child at `index` has split. Returns the upper half of the children if they are too many.
#[cold]
fn adopt(children: &mut Vec<Subtree>, index: usize, added: Vec<Subtree>) -> Option<Subtree> {
    children.splice(index + 1..index + 1, added);
    merge_around(children, index);
    let upper = (children.len() > MAX_CHILDREN).then(|| children.split_off(children.len() / 2));
    upper.map(|upper| Subtree::new(Node::Branch(upper)))
}

/// The child that holds `rank` (the last one for a rank at the end), and the rank within it. The children hold `len` items,
/// and the scan starts at the nearer end.
#[inline]
fn child_at(children: &[Subtree], len: usize, mut rank: usize) -> (usize, usize) {
    if rank < len / 2 {
        for (index, child) in children.iter().enumerate() {
            match rank.checked_sub(child.len) {
                Some(rest) => rank = rest,
                None => return (index, rank),
            }
        }
    } else {
        let mut first = len;
        for (index, child) in children.iter().enumerate().rev() {
            first -= child.len;
            if first <= rank {
                return (index, rank - first);
            }
        }
    }
    unreachable!("a branch counts the items of its children")
}

/// The last child whose first key is at most `key`, or the first child; and the number of items before it. A scan's cache
/// misses overlap; those of a binary search do not.
#[inline]
fn child_of(children: &[Subtree], wanted: u128, key: &[u8]) -> (usize, usize) {
    let (mut rest, mut before) = (children, 0);
    while let [a, b, c, d, next, ..] = rest
        && next.prefix() < wanted
    {
        (rest, before) = (&rest[4..], before + a.len + b.len + c.len + d.len);
    }
    while let [child, next, ..] = rest
        && next.prefix() < wanted
    {
        (rest, before) = (&rest[1..], before + child.len);
    }
    if rest.get(1).is_some_and(|next| next.prefix() == wanted) {
        let (passed, others) = rest.split_at(tied_up_to(&rest[1..], wanted, key));
        (rest, before) = (others, before + passed.iter().map(|child| child.len).sum::<usize>());
    }
    (children.len() - rest.len(), before)
}

/// How many of the first children have the same prefix as `key`, and start at or before it.
#[inline(never)]
fn tied_up_to(children: &[Subtree], wanted: u128, key: &[u8]) -> usize {
    let (mut low, mut high) = (0, children.len());
    while low < high {
        let middle = (low + high) / 2;
        match children[middle].prefix() == wanted && children[middle].starts_at_or_before(key) {
            true => low = middle + 1,
            false => high = middle,
        }
    }
    low
}

/// Where a key would be in a leaf if the keys up to the `next` subtree were spread evenly, as hashes are.
#[inline]
fn interpolate(leaf: &Subtree, next: &Subtree, wanted: u128) -> Option<usize> {
    let (width, offset) = (next.prefix().wrapping_sub(leaf.prefix()), wanted.saturating_sub(leaf.prefix()));
    let (width, offset) = match (width >> 64) as u64 {
        0 => (width as u64, offset as u64),
        high => (high, (offset >> 64) as u64),
    };
    let shift = width.checked_ilog2()?.saturating_sub(15);
    let offset = (offset.min(width) >> shift) as u32;
    Some((offset * leaf.len as u32 / ((width >> shift) as u32 + 1)) as usize)
}

/// Merges the child at `index` with each neighbour with which it would fill at most three quarters of a node.
fn merge_around(children: &mut Vec<Subtree>, index: usize) {
    let has_leaves = matches!(*children[index.min(children.len() - 1)].node, Node::Leaf(_));
    for right in [index + 1, index] {
        let Some([a, b]) = right.checked_sub(1).and_then(|left| children.get_mut(left..=right)) else {
            continue;
        };
        // The totals rule most pairs out without a visit to their nodes.
        if a.bytes + b.bytes > PAGE_BYTES * 3 / 4 && has_leaves {
            continue;
        }
        let merged = match (&*a.node, &*b.node) {
            (Node::Leaf(first), Node::Leaf(second)) => {
                let mut leaf = first.clone();
                leaf.append(second, 0..second.starts.len());
                Node::Leaf(leaf)
            }
            (Node::Branch(first), Node::Branch(second))
                if first.len() + second.len() <= MAX_CHILDREN * 3 / 4 =>
            {
                Node::Branch([&first[..], second].concat())
            }
            _ => continue,
        };
        *a = Subtree::new(merged);
        children.remove(right);
    }
}

/// The first 16 bytes of a key, padded with zeros, as a big-endian number.
#[inline]
pub(crate) fn prefix(key: &[u8]) -> u128 {
    if let Some(prefix) = key.first_chunk() {
        return u128::from_be_bytes(*prefix);
    }
    // Two overlapping loads are quicker than a call of `memcpy`.
    let (high, low) = match key.first_chunk().zip(key.last_chunk()) {
        Some((first, last)) => {
            (u64::from_be_bytes(*first), u64::from_be_bytes(*last) << 8 << (8 * (15 - key.len())))
        }
        None => (key.iter().rev().fold(0, |high, byte| high >> 8 | u64::from(*byte) << 56), 0),
    };
    u128::from(high) << 64 | u128::from(low)
}

/// Iterates over a range of ranks, descending once per leaf.
pub struct Iter<'a> {
    tree: &'a Tree,
    ranks: Range<usize>,
    leaf: Option<(&'a Leaf, usize)>,
}

impl<'a> Iter<'a> {
    /// Any item of the tree, whose rank must be below its length.
    #[inline(always)]
    pub(crate) fn item(&mut self, rank: usize) -> Option<Item<'a>> {
        let (leaf, first) = match self.leaf {
            Some((leaf, first)) if rank.wrapping_sub(first) < leaf.starts.len() => (leaf, first),
            _ => self.descend(rank)?,
        };
        Some(leaf.item(rank - first))
    }

    #[inline(never)]
    fn descend(&mut self, rank: usize) -> Option<(&'a Leaf, usize)> {
        self.leaf = self.tree.leaf_at(rank);
        self.leaf
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = Item<'a>;

    #[inline]
    fn next(&mut self) -> Option<Item<'a>> {
        self.ranks.next().and_then(|rank| self.item(rank))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}

impl DoubleEndedIterator for Iter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.ranks.next_back().and_then(|rank| self.item(rank))
    }
}

#[cfg(test)]
mod tests;
