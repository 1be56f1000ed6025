//! A copy-on-write B+ tree addressed by rank. Cloning is O(1); a write copies at most one path.

use std::ops::Range;
use std::sync::Arc;

const PAGE_MAX: usize = if cfg!(test) { 8 } else { 64 };

/// A sequence that its user keeps sorted.
#[derive(Clone, Debug)]
pub(super) struct Index<T> {
    root: Arc<Page<T>>,
    len: usize,
}

/// A leaf has no children. In a branch, `entries[i]` is the first entry under `children[i]`.
#[derive(Clone, Debug)]
struct Page<T> {
    entries: Vec<T>,
    children: Vec<Index<T>>,
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Index { root: Arc::new(Page { entries: Vec::new(), children: Vec::new() }), len: 0 }
    }
}

impl<T> Page<T> {
    /// The child that holds `rank` (the last child for the end), and the rank within it.
    fn child_at(&self, mut rank: usize) -> (usize, usize) {
        let mut at = 0;
        while at + 1 < self.children.len() && rank >= self.children[at].len {
            rank -= self.children[at].len;
            at += 1;
        }
        (at, rank)
    }
}

impl<T: Clone> Index<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The number of leading entries for which `is_before` holds.
    pub(super) fn rank(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let (mut page, mut rank) = (&*self.root, 0);
        loop {
            let at = page.entries.partition_point(&is_before);
            if page.children.is_empty() || at == 0 {
                return rank + at;
            }
            rank += page.children[..at - 1].iter().map(Index::len).sum::<usize>();
            page = &page.children[at - 1].root;
        }
    }

    /// The entries from `rank` to the end of their leaf.
    fn leaf_from(&self, mut rank: usize) -> &[T] {
        let mut page = &*self.root;
        while !page.children.is_empty() {
            let (at, within) = page.child_at(rank);
            (page, rank) = (&page.children[at].root, within);
        }
        page.entries.get(rank..).unwrap_or_default()
    }

    pub(super) fn get(&self, rank: usize) -> Option<&T> {
        self.leaf_from(rank).first()
    }

    pub(super) fn iter_from(&self, mut rank: usize) -> impl Iterator<Item = &T> {
        let leaves = std::iter::from_fn(move || {
            let leaf = self.leaf_from(rank);
            rank += leaf.len();
            (!leaf.is_empty()).then_some(leaf)
        });
        leaves.flatten()
    }

    pub(super) fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = &T> {
        self.iter_from(ranks.start).take(ranks.len())
    }

    /// Whether neither has changed since one was cloned from the other. O(1).
    pub(super) fn is_clone_of(&self, other: &Index<T>) -> bool {
        Arc::ptr_eq(&self.root, &other.root)
    }

    /// The subtrees that begin at `rank`, largest first, each followed by its later siblings.
    fn subtrees_at(&self, rank: usize) -> impl Iterator<Item = &[Index<T>]> {
        let path = std::iter::successors(Some((std::slice::from_ref(self), rank)), |&(subtrees, rank)| {
            let page = &*subtrees[0].root;
            let (at, within) = page.child_at(rank);
            (!page.children.is_empty()).then(|| (&page.children[at..], within))
        });
        path.filter_map(|(subtrees, within)| (within == 0).then_some(subtrees))
    }

    /// The length of a run of entries that both have from these ranks on: of shared subtrees, or within one leaf. It is 0 only if
    /// the first entries differ or are missing. O(log n).
    pub(super) fn common_len(
        &self,
        rank: usize,
        other: &Index<T>,
        other_rank: usize,
        is_same: impl Fn(&T, &T) -> bool,
    ) -> usize {
        for ours in self.subtrees_at(rank) {
            if let Some(theirs) = other.subtrees_at(other_rank).find(|it| it[0].is_clone_of(&ours[0])) {
                return ours
                    .iter()
                    .zip(theirs)
                    .take_while(|(a, b)| a.is_clone_of(b))
                    .map(|(a, _)| a.len)
                    .sum();
            }
        }
        let pairs = self.leaf_from(rank).iter().zip(other.leaf_from(other_rank));
        pairs.take_while(|(a, b)| is_same(a, b)).count()
    }

    pub(super) fn insert(&mut self, rank: usize, entry: T) {
        assert!(rank <= self.len, "an insertion is inside the index or at its end");
        if let Some(right) = self.insert_below(rank, entry) {
            let left = std::mem::take(self);
            self.len = left.len + right.len;
            self.root =
                Arc::new(Page { entries: vec![left.first(), right.first()], children: vec![left, right] });
        }
    }

    fn first(&self) -> T {
        self.root.entries[0].clone()
    }

    /// Returns the right half if the page was split.
    fn insert_below(&mut self, rank: usize, entry: T) -> Option<Index<T>> {
        self.len += 1;
        let page = Arc::make_mut(&mut self.root);
        if page.children.is_empty() {
            page.entries.insert(rank, entry);
        } else {
            let (at, within) = page.child_at(rank);
            if within == 0 {
                page.entries[at] = entry.clone();
            }
            if let Some(right) = page.children[at].insert_below(within, entry) {
                page.entries.insert(at + 1, right.first());
                page.children.insert(at + 1, right);
            }
        }
        if page.entries.len() < PAGE_MAX {
            return None;
        }
        let entries = page.entries.split_off(PAGE_MAX / 2);
        page.entries.shrink_to_fit();
        let children = page.children.split_off(page.children.len() / 2);
        let len = if children.is_empty() { entries.len() } else { children.iter().map(Index::len).sum() };
        self.len -= len;
        Some(Index { root: Arc::new(Page { entries, children }), len })
    }

    pub(super) fn remove(&mut self, rank: usize) -> T {
        assert!(rank < self.len, "a removal is inside the index");
        let entry = self.remove_below(rank);
        while let [only] = self.root.children.as_slice() {
            *self = only.clone();
        }
        entry
    }

    fn remove_below(&mut self, rank: usize) -> T {
        self.len -= 1;
        let page = Arc::make_mut(&mut self.root);
        if page.children.is_empty() {
            return page.entries.remove(rank);
        }
        let (at, within) = page.child_at(rank);
        let entry = page.children[at].remove_below(within);
        if page.children[at].len == 0 {
            page.entries.remove(at);
            page.children.remove(at);
            return entry;
        }
        if within == 0 {
            page.entries[at] = page.children[at].first();
        }
        let at = at.max(1);
        if let [left, right, ..] = &page.children[at - 1..]
            && left.root.entries.len() + right.root.entries.len() <= PAGE_MAX / 2
        {
            page.entries.remove(at);
            let right = page.children.remove(at);
            page.children[at - 1].append(right);
        }
        entry
    }

    fn append(&mut self, right: Index<T>) {
        self.len += right.len;
        let (page, right) = (Arc::make_mut(&mut self.root), Arc::unwrap_or_clone(right.root));
        page.entries.extend(right.entries);
        page.children.extend(right.children);
    }
}

/// Frees up to `pages` pages of discarded indexes. Shared subtrees cost one step each.
pub(super) fn free_pages<T>(discarded: &mut Vec<Index<T>>, pages: usize) {
    for _ in 0..pages {
        let Some(index) = discarded.pop() else { return };
        if let Some(page) = Arc::into_inner(index.root) {
            discarded.extend(page.children);
        }
    }
}
