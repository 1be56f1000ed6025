//! A collection is the storage that all collection types share. It is packed into one buffer while it is small, and paged
//! into a tree of items and a second tree, the index, once it is large. Each type uses these as follows.
//!
//! | type | packed items | paged items | index |
//! |---|---|---|---|
//! | list | element | the same | |
//! | hash | field, value; in insertion order | hash and field, value; sorted | [deadlines](crate::values::hash::deadlines) |
//! | set | member; integers sorted | hash and member; sorted | |
//! | sorted set | score and member; sorted | the same | hash and member, score |
//! | stream | never packed | id, packed fields; sorted | header and consumer groups |
//!
//! A paged collection never becomes packed again. The form decides iteration order, so snapshots keep it, and
//! the two thresholds are part of the log format.

pub(crate) mod map;
mod members;
mod runs;
#[cfg(test)]
mod tests;

use core::iter::Rev;
use core::ops::Range;
use std::borrow::Cow;

use crate::containers::packed::{self, Reader};
use crate::containers::tree::{self, MIN_BULK_ITEMS, Pages, Tree};
use crate::containers::{Item, compare, tail};
use crate::values::Kind;
use crate::values::spec::Index;

pub(super) const MAX_PACKED_ITEMS: usize = 512;
pub(super) const MAX_PACKED_BYTES: usize = 8192;
/// Packed hashes and sets keep the order that Redis gives. Other types are paged sooner, since that is faster.
pub(crate) const MAX_PACKED_SEQUENCE_BYTES: usize = 512;
/// From this many changes on, packing all items again is quicker than changing them one by one.
pub(super) const MIN_REPACKED_ITEMS: usize = 8;

/// The items of a value that is not a string.
#[derive(Clone)]
pub struct Collection<'a> {
    kind: Kind,
    pub(crate) items: Items<'a>,
    pub(crate) index: Tree,
    pub(crate) changed: bool,
}

#[derive(Clone)]
pub(crate) enum Items<'a> {
    Packed { len: usize, data: Cow<'a, [u8]> },
    Paged(Tree),
}

/// A collection in the form in which a slot keeps it.
pub(crate) enum Stored<'a> {
    /// The item count and the items.
    Packed([u8; 2], Cow<'a, [u8]>),
    Paged(Collection<'static>),
}

impl<'a> Collection<'a> {
    pub(crate) fn new(kind: Kind) -> Collection<'a> {
        if kind.spec().layout.packed_bytes_max == 0 {
            Collection::paged(kind)
        } else {
            Collection::packed(kind, &[])
        }
    }

    pub(crate) fn paged(kind: Kind) -> Collection<'a> {
        Collection { kind, items: Items::Paged(Tree::default()), index: Tree::default(), changed: false }
    }

    /// Stores items in the form that they would reach if they were appended one by one. The index stays empty, and the type
    /// must not be a map.
    pub(crate) fn of_pages(kind: Kind, pages: Pages) -> Collection<'a> {
        let items = match pages.as_packed() {
            Some((0, _)) => return Collection::new(kind),
            Some((len, data)) if fits_packed(kind, len, data.len()) => {
                Items::Packed { len, data: data.to_vec().into() }
            }
            _ => Items::Paged(pages.into_tree()),
        };
        Collection { kind, items, index: Tree::default(), changed: false }
    }

    /// Borrows the two parts of [`Stored::Packed`], concatenated.
    pub(crate) fn packed(kind: Kind, bytes: &'a [u8]) -> Collection<'a> {
        let len = bytes.first_chunk().map_or(0, |count| usize::from(u16::from_le_bytes(*count)));
        let items = Items::Packed { len, data: Cow::Borrowed(tail(bytes, 2)) };
        Collection { kind, items, index: Tree::default(), changed: false }
    }

    pub(crate) fn into_stored(self) -> Stored<'a> {
        let Collection { kind, index, .. } = self;
        match self.items {
            Items::Packed { len, data } => Stored::Packed((len as u16).to_le_bytes(), data),
            Items::Paged(tree) => {
                Stored::Paged(Collection { kind, items: Items::Paged(tree), index, changed: false })
            }
        }
    }

    pub(crate) fn into_owned(self) -> Collection<'static> {
        let items = match self.items {
            Items::Packed { len, data } => Items::Packed { len, data: data.into_owned().into() },
            Items::Paged(tree) => Items::Paged(tree),
        };
        Collection { kind: self.kind, items, index: self.index, changed: false }
    }

    /// Counts as a write to an existing collection, for watches and events, although the contents stay the same.
    pub(crate) fn mark_changed(&mut self) {
        self.changed |= self.exists();
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    pub(crate) fn len(&self) -> usize {
        match &self.items {
            Items::Packed { len, .. } => *len,
            Items::Paged(tree) => tree.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether a key can hold this. Without items, only a type whose index holds state exists.
    pub(crate) fn exists(&self) -> bool {
        !self.is_empty() || (!self.index.is_empty() && self.kind.spec().layout.index != Index::Deadlines)
    }

    pub(crate) fn is_packed(&self) -> bool {
        matches!(self.items, Items::Packed { .. })
    }

    /// Whether anything was written since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        core::mem::take(&mut self.changed)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        match &self.items {
            Items::Packed { data, .. } => data.len(),
            Items::Paged(tree) => tree.memory_bytes() + self.index.memory_bytes(),
        }
    }

    /// About the size of the items at `ranks`, for estimates.
    pub(crate) fn bytes_in(&self, ranks: Range<usize>) -> usize {
        match &self.items {
            Items::Packed { data, len } => data.len() * ranks.len().min(*len) / (*len).max(1),
            Items::Paged(tree) => match ranks.len().saturating_mul(tree.largest_bytes()) {
                bound @ ..=MAX_PACKED_BYTES => bound,
                _ => tree.bytes_before(ranks.end) - tree.bytes_before(ranks.start),
            },
        }
    }

    /// An upper bound on the size of a paged item, for estimates.
    #[inline]
    pub(crate) fn largest_item_bytes(&self) -> usize {
        self.trees().map_or(0, |[items, _]| items.largest_bytes())
    }

    /// The items and the index of a paged collection.
    pub(crate) fn trees(&self) -> Option<[&Tree; 2]> {
        let Items::Paged(tree) = &self.items else { return None };
        Some([tree, &self.index])
    }

    pub(crate) fn trees_mut(&mut self) -> Option<[&mut Tree; 2]> {
        let Items::Paged(tree) = &mut self.items else { return None };
        Some([tree, &mut self.index])
    }

    pub(crate) fn at(&self, rank: usize) -> Option<Item<'_>> {
        match &self.items {
            Items::Packed { data, .. } => Reader(data).nth(rank),
            Items::Paged(tree) => tree.at(rank),
        }
    }

    /// Prepares to look several ranks up.
    pub(crate) fn picker(&self) -> Picker<'_> {
        match &self.items {
            Items::Packed { data, .. } => Picker::Packed { data, rest: Reader(data), passed: 0 },
            Items::Paged(tree) => Picker::Paged(tree.iter()),
        }
    }

    pub(crate) fn iter(&self) -> Iter<'_> {
        self.range(0..self.len(), false)
    }

    pub(crate) fn range(&self, ranks: Range<usize>, reverse: bool) -> Iter<'_> {
        match &self.items {
            Items::Paged(tree) if reverse => Iter::PagedReverse(tree.range(ranks).rev()),
            Items::Paged(tree) => Iter::Paged(tree.range(ranks)),
            Items::Packed { data, len } => {
                let count = ranks.end.min(*len).saturating_sub(ranks.start);
                let items = Iter::Packed(Reader(&data[offset(data, *len, ranks.start)..]), count);
                if reverse && count > 1 { Iter::PackedReverse(items.collect()) } else { items }
            }
        }
    }

    /// The ranks of the first or last `count` items.
    pub(crate) fn end(&self, count: usize, last: bool) -> Range<usize> {
        let count = count.min(self.len());
        if last { self.len() - count..self.len() } else { 0..count }
    }

    /// Returns the number of keys below `key`. The items must be sorted.
    pub(crate) fn rank_of(&self, key: &[u8]) -> usize {
        match &self.items {
            Items::Packed { data, .. } => {
                Reader(data).take_while(|item| compare(item.0, key).is_lt()).count()
            }
            Items::Paged(tree) => tree.search(key).0,
        }
    }

    pub(crate) fn insert(&mut self, rank: usize, item: Item<'_>) {
        self.splice(rank..rank, Some(item));
    }

    /// Inserts an item at the [rank of its key](Collection::rank_of).
    pub(crate) fn insert_sorted(&mut self, item: Item<'_>) {
        let Items::Packed { data, .. } = &self.items else { return self.insert(self.rank_of(item.0), item) };
        let mut items = Reader(data);
        let mut after = data.len();
        while items.next().is_some_and(|other| compare(other.0, item.0).is_lt()) {
            after = items.0.len();
        }
        let offset = data.len() - after;
        self.splice_packed(offset..offset, 0, Some(item));
    }

    pub(crate) fn replace(&mut self, rank: usize, item: Item<'_>) {
        self.splice(rank..rank + 1, Some(item));
    }

    pub(crate) fn remove(&mut self, ranks: Range<usize>) {
        if !ranks.is_empty() {
            self.splice(ranks, None);
        }
    }

    /// Removes the items at `ranks`, which are distinct and ascending.
    pub(crate) fn remove_each(&mut self, ranks: &[usize]) {
        let mut rank = 0;
        let mut removed = 0;
        let mut is_kept = |_: Item<'_>| {
            let is_removed = ranks.get(removed) == Some(&rank);
            (rank, removed) = (rank + 1, removed + usize::from(is_removed));
            !is_removed
        };
        match &mut self.items {
            Items::Paged(tree) if ranks.len() < tree.len() && tree.prefers_rebuild(ranks.len()) => {
                tree.retain(is_kept);
            }
            Items::Packed { data, len } if ranks.len() >= MIN_REPACKED_ITEMS => {
                let mut kept = Vec::with_capacity(data.len());
                Reader(data).filter(|item| is_kept(*item)).for_each(|item| packed::push(&mut kept, item));
                (*data, *len) = (kept.into(), *len - ranks.len());
            }
            _ => {
                let runs = ranks.chunk_by(|a, b| a + 1 == *b).rev();
                return runs.for_each(|run| self.remove(run[0]..run[0] + run.len()));
            }
        }
        assert!(removed == ranks.len(), "the ranks ascend and are inside the collection");
        self.changed = true;
    }

    /// Adds about `count` items, in their order, after all others.
    pub(crate) fn append<'i>(&mut self, mut items: impl Iterator<Item = Item<'i>>, count: usize) {
        while self.is_packed() || count < MIN_BULK_ITEMS {
            let Some(item) = items.next() else { return };
            self.insert(self.len(), item);
        }
        self.extend_paged(items, false);
    }

    /// Adds each item before all others, so that the last one ends up first.
    pub(crate) fn prepend<'i>(&mut self, mut items: impl DoubleEndedIterator<Item = Item<'i>>, count: usize) {
        while self.is_packed() || count < MIN_BULK_ITEMS {
            let Some(item) = items.next() else { return };
            self.insert(0, item);
        }
        self.extend_paged(items.rev(), true);
    }

    fn extend_paged<'i>(&mut self, items: impl Iterator<Item = Item<'i>>, at_front: bool) {
        let Items::Paged(tree) = &mut self.items else { panic!("the collection is paged") };
        let before = tree.len();
        tree.extend(items, at_front);
        self.changed |= tree.len() > before;
    }

    fn splice(&mut self, ranks: Range<usize>, item: Option<Item<'_>>) {
        self.changed = true;
        match (&mut self.items, item) {
            (Items::Paged(tree), Some(item)) if ranks.is_empty() => tree.insert(ranks.start, item),
            (Items::Paged(tree), Some(item)) => tree.replace(ranks.start, item),
            (Items::Paged(tree), None) => tree.remove(ranks),
            (Items::Packed { len, data }, _) => {
                let span = span(data, *len, ranks.clone());
                self.splice_packed(span, ranks.len(), item);
            }
        }
    }

    /// Replaces the `count` packed items that take the bytes at `span`.
    pub(super) fn splice_packed(&mut self, span: Range<usize>, count: usize, item: Option<Item<'_>>) {
        let Items::Packed { len, data } = &mut self.items else { panic!("the collection is packed") };
        match data {
            Cow::Owned(bytes) => packed::splice(bytes, span, item),
            Cow::Borrowed(bytes) if item.is_none() && span.start == 0 => *bytes = &bytes[span.end..],
            Cow::Borrowed(bytes) if item.is_none() && span.end == bytes.len() => {
                *bytes = &bytes[..span.start]
            }
            Cow::Borrowed(bytes) => {
                let mut owned = Vec::with_capacity(bytes.len() + item.map_or(0, packed::size));
                owned.extend_from_slice(&bytes[..span.start]);
                item.into_iter().for_each(|item| packed::push(&mut owned, item));
                owned.extend_from_slice(&bytes[span.end..]);
                *data = Cow::Owned(owned);
            }
        }
        *len = *len - count + usize::from(item.is_some());
        self.changed = true;
        if !fits_packed(self.kind, *len, data.len()) {
            self.page();
        }
    }

    pub(crate) fn page(&mut self) {
        let Items::Packed { data, .. } = &self.items else { return };
        let mut tree = Tree::default();
        let page_item = self.kind.spec().layout.page_item;
        Reader(data).for_each(|item| page_item([&mut tree, &mut self.index], item));
        self.items = Items::Paged(tree);
    }
}

/// Whether a collection with `len` items of this packed size stays packed.
#[inline]
pub(crate) fn fits_packed(kind: Kind, len: usize, bytes: usize) -> bool {
    len <= MAX_PACKED_ITEMS && bytes <= kind.spec().layout.packed_bytes_max
}

/// Where the item at `rank` starts, among `len` packed items.
#[inline]
fn offset(data: &[u8], len: usize, rank: usize) -> usize {
    if rank >= len { data.len() } else { packed::offset(data, rank) }
}

/// The bytes of the items at `ranks`, among `len` packed items.
fn span(data: &[u8], len: usize, ranks: Range<usize>) -> Range<usize> {
    let start = offset(data, len, ranks.start);
    start..start + offset(&data[start..], len.saturating_sub(ranks.start), ranks.len())
}

/// Looks items up by their ranks. It is quickest if these ascend.
pub(crate) enum Picker<'a> {
    /// Reads forward, and has `passed` items behind it.
    Packed {
        data: &'a [u8],
        rest: Reader<'a>,
        passed: usize,
    },
    /// All packed items, once a rank was behind the reader.
    Listed(Vec<Item<'a>>),
    Paged(tree::Iter<'a>),
}

impl<'a> Picker<'a> {
    /// The rank must be below the collection's length.
    #[inline]
    pub(crate) fn at(&mut self, rank: usize) -> Option<Item<'a>> {
        match self {
            Picker::Packed { rest, passed, .. } if *passed <= rank => {
                rest.nth(rank - core::mem::replace(passed, rank + 1))
            }
            Picker::Packed { data, passed, .. } => {
                let mut items = Vec::with_capacity(2 * *passed);
                items.extend(Reader(data));
                let item = items.get(rank).copied();
                *self = Picker::Listed(items);
                item
            }
            Picker::Listed(items) => items.get(rank).copied(),
            Picker::Paged(items) => items.item(rank),
        }
    }
}

pub(crate) enum Iter<'a> {
    /// The reader, and how many of its items are left to return.
    Packed(Reader<'a>, usize),
    PackedReverse(Vec<Item<'a>>),
    Paged(tree::Iter<'a>),
    PagedReverse(Rev<tree::Iter<'a>>),
}

impl<'a> Iterator for Iter<'a> {
    type Item = Item<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Item<'a>> {
        match self {
            Iter::Packed(items, left) => {
                *left = left.checked_sub(1)?;
                items.next()
            }
            Iter::PackedReverse(items) => items.pop(),
            Iter::Paged(items) => items.next(),
            Iter::PagedReverse(items) => items.next(),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match self {
            Iter::Packed(_, left) => (*left, Some(*left)),
            Iter::PackedReverse(items) => items.iter().size_hint(),
            Iter::Paged(items) => items.size_hint(),
            Iter::PagedReverse(items) => items.size_hint(),
        }
    }
}
