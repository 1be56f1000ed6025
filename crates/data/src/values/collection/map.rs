//! Hashes and sets are stored as maps from fields to values. A set is a map whose values are empty.
//!
//! Paged fields are sorted by a 32-bit hash, which is the cursor of `HSCAN`, `SSCAN` and `ZSCAN`. The hash needs no
//! secret: colliding fields are ordered by their bytes, so lookups stay logarithmic.

use core::ops::Range;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Collection, Items, MAX_PACKED_BYTES, MAX_PACKED_ITEMS, MIN_REPACKED_ITEMS, fits_packed, members,
};
use crate::containers::packed::{self, Reader};
use crate::containers::tree::{Cursor, MIN_BULK_ITEMS, Tree};
use crate::containers::{Item, Joined, is_same, join, tail};
use crate::integer::integer;
use crate::sort::CompactSort;
use crate::values::Kind;
use crate::values::spec::{Index, Layout};

pub(crate) const HASH_BYTES: usize = 4;

#[inline]
pub(crate) fn hash_of(field: &[u8]) -> u32 {
    xxh3_64(field) as u32
}

/// The tree key of a field.
pub(crate) fn hashed(field: &[u8]) -> Joined {
    join(&[&hash_of(field).to_be_bytes(), field])
}

/// One of many fields, by its hash and its position among them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Hashed(u64);

impl Hashed {
    pub(crate) fn position(self) -> usize {
        self.0 as u32 as usize
    }

    pub(crate) fn hash(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Returns the same tree key as [`hashed`], without hashing the field again.
    #[inline]
    pub(crate) fn key(self, field: &[u8]) -> Joined {
        join(&[&self.hash().to_be_bytes(), field])
    }
}

/// The fields at `positions` in the order of their tree keys. Equal fields keep their order.
pub(crate) fn tree_order<'f>(positions: Range<usize>, field: impl Fn(usize) -> &'f [u8]) -> Vec<Hashed> {
    assert!(u32::try_from(positions.end).is_ok(), "a position has 32 bits");
    let entry = |position: usize| Hashed(u64::from(hash_of(field(position))) << 32 | position as u64);
    let mut order: Vec<Hashed> = positions.map(entry).collect();
    order.sort_unstable();
    for run in order.chunk_by_mut(|a, b| a.hash() == b.hash()).filter(|run| run.len() > 1) {
        run.compact_sort_by_key(|entry| field(entry.position()));
    }
    order
}

/// Like [`tree_order`], but keeps only the last of equal fields.
pub(crate) fn distinct_order<'f>(positions: Range<usize>, field: impl Fn(usize) -> &'f [u8]) -> Vec<Hashed> {
    let mut order = tree_order(positions, &field);
    order.dedup_by(|later, kept| {
        let is_repeat = later.hash() == kept.hash() && field(later.position()) == field(kept.position());
        if is_repeat {
            *kept = *later;
        }
        is_repeat
    });
    order
}

/// About `count` fields from `cursor` on, and the next cursor. Fields with equal hashes stay together.
pub(crate) fn scan(tree: &Tree, cursor: u64, count: usize) -> (Vec<Item<'_>>, u64) {
    // A wider cursor is from the time when the key was in a gossip keyspace, which has another order. The scan then starts over.
    let start = u32::try_from(cursor).map_or(0, |hash| tree.search(&hash.to_be_bytes()).0);
    let mut found = Vec::with_capacity(count.min(tree.len() - start));
    let mut previous = 0;
    for (key, value) in tree.range(start..tree.len()) {
        let hash = key.first_chunk().map_or(0, |hash| u32::from_be_bytes(*hash));
        if found.len() >= count && hash != previous {
            return (found, hash.into());
        }
        found.push((tail(key, HASH_BYTES), value));
        previous = hash;
    }
    (found, 0)
}

/// The layout of a type that is stored as a map.
pub(crate) const fn layout(index: Index) -> Layout {
    let page_item = |[items, _]: [&mut Tree; 2], (field, value): Item<'_>| items.put(&hashed(field), value);
    Layout { packed_bytes_max: MAX_PACKED_BYTES, page_item, index, shift_times: None }
}

/// The bytes that a field's item takes among `len` packed ones, and its value.
#[inline]
fn find_packed<'a>(kind: Kind, data: &'a [u8], len: usize, field: &[u8]) -> Option<(Range<usize>, &'a [u8])> {
    if kind == Kind::Set { members::find(data, len, field) } else { packed::find(data, field) }
}

/// The packed items of a hash or set after `added` were set in turn, or `None` if it would be paged on the way.
fn merge_packed<'i>(
    kind: Kind,
    old: &'i Collection<'_>,
    added: impl ExactSizeIterator<Item = Item<'i>>,
) -> Option<Items<'static>> {
    let capacity = (old.len() + added.len()).min(MAX_PACKED_ITEMS + 1);
    let (mut items, mut ranks) =
        (Vec::<Item<'i>>::with_capacity(capacity), HashTable::with_capacity(capacity));
    let mut bytes = 0;
    for item in old.iter().chain(added) {
        let field = |rank: &usize| items[*rank].0;
        match ranks.entry(xxh3_64(item.0), |rank| field(rank) == item.0, |rank| xxh3_64(field(rank))) {
            Entry::Occupied(rank) => bytes -= packed::size(core::mem::replace(&mut items[*rank.get()], item)),
            Entry::Vacant(place) => {
                place.insert(items.len());
                items.push(item);
            }
        }
        bytes += packed::size(item);
        if !fits_packed(kind, items.len(), bytes) {
            return None;
        }
    }
    if kind == Kind::Set && items.iter().skip(old.len()).any(|item| integer(item.0).is_some()) {
        items.sort_by_cached_key(|item| integer(item.0).ok_or(()));
    }
    let mut data = Vec::with_capacity(bytes);
    items.iter().for_each(|item| packed::push(&mut data, *item));
    Some(Items::Packed { len: items.len(), data: data.into() })
}

/// Sets the items at `positions` in a tree of fields. The last of equal fields wins.
fn set_paged<'i>(tree: &mut Tree, positions: Range<usize>, item: impl Fn(usize) -> Item<'i>) {
    let edits = distinct_order(positions, |position| item(position).0).into_iter().map(|entry| {
        let (field, value) = item(entry.position());
        (entry.key(field), Some(value))
    });
    tree.edit_sorted(edits, |_, _| {});
}

/// Looks many fields up in one collection. It is quickest if they come in the order of their hashes.
pub(crate) enum Finder<'a> {
    /// Scans a packed collection, and counts the scans.
    Packed(&'a Collection<'a>, usize),
    /// The fields of a packed collection that was scanned often.
    Indexed(HashTable<Item<'a>>),
    Paged(Cursor<'a>),
}

impl<'a> Finder<'a> {
    /// Indexing a packed collection takes about as long as this many scans.
    const MAX_SCANS: usize = 8;
    /// A scan of this many items takes about as long as a lookup in an index.
    const FEW_ITEMS: usize = 24;

    /// The value of a field, or the encoded score of a sorted set's member.
    #[inline]
    pub(crate) fn find(&mut self, field: &[u8]) -> Option<&'a [u8]> {
        match self {
            Finder::Paged(cursor) => cursor.get(&hashed(field)),
            Finder::Indexed(items) => items.find(xxh3_64(field), |item| item.0 == field).map(|item| item.1),
            Finder::Packed(collection, scans) => {
                let collection: &'a Collection<'a> = collection;
                *scans += 1;
                if *scans == Self::MAX_SCANS && collection.len() > Self::FEW_ITEMS {
                    *self = Finder::index(collection);
                }
                match collection.kind() {
                    Kind::SortedSet => collection.packed_score(field),
                    _ => collection.field(field),
                }
            }
        }
    }

    fn index(collection: &'a Collection<'a>) -> Finder<'a> {
        let mut items = HashTable::with_capacity(collection.len());
        for (key, value) in collection.iter() {
            let item = if collection.kind() == Kind::SortedSet { (tail(key, 8), key) } else { (key, value) };
            items.insert_unique(xxh3_64(item.0), item, |item: &Item<'_>| xxh3_64(item.0));
        }
        Finder::Indexed(items)
    }
}

impl Collection<'_> {
    /// The collection must be a hash, a set or a sorted set.
    pub(crate) fn finder(&self) -> Finder<'_> {
        match self.trees() {
            None => Finder::Packed(self, 0),
            Some([items, index]) => {
                Finder::Paged(if self.kind() == Kind::SortedSet { index } else { items }.cursor())
            }
        }
    }

    /// The key of a member of a packed sorted set, which starts with its encoded score.
    pub(crate) fn packed_score(&self, member: &[u8]) -> Option<&[u8]> {
        let Items::Packed { data, .. } = &self.items else { panic!("the sorted set is packed") };
        Reader(data).map(|item| item.0).find(|key| is_same(tail(key, 8), member))
    }

    /// The value of a field.
    #[inline]
    pub fn field(&self, field: &[u8]) -> Option<&[u8]> {
        match &self.items {
            Items::Paged(tree) => tree.get(&hashed(field)),
            Items::Packed { data, len } => {
                find_packed(self.kind(), data, *len, field).map(|(_, value)| value)
            }
        }
    }

    /// The bytes that precede the field in an item's key.
    fn hash_bytes(&self) -> usize {
        if self.is_packed() { 0 } else { HASH_BYTES }
    }

    /// All fields with their values.
    #[inline]
    pub fn fields(&self) -> impl Iterator<Item = Item<'_>> {
        let hash_bytes = self.hash_bytes();
        self.iter().map(move |(key, value)| (tail(key, hash_bytes), value))
    }

    /// The fields at `ranks`, which are below the length. It is quickest if they ascend.
    pub(crate) fn fields_at(&self, ranks: impl Iterator<Item = usize>) -> impl Iterator<Item = Item<'_>> {
        let mut picker = self.picker();
        let hash_bytes = self.hash_bytes();
        ranks.filter_map(move |rank| picker.at(rank).map(|(key, value)| (tail(key, hash_bytes), value)))
    }

    /// Returns whether the field is new.
    pub(crate) fn set_field(&mut self, field: &[u8], value: &[u8]) -> bool {
        let kind = self.kind();
        let is_set = kind == Kind::Set;
        match &mut self.items {
            Items::Paged(tree) => {
                let key = hashed(field);
                let (rank, old) = tree.search(&key);
                let is_new = old.is_none();
                match is_new {
                    true => tree.insert(rank, (&key, value)),
                    false if is_set => return false,
                    false => tree.replace(rank, (&key, value)),
                }
                self.changed = true;
                is_new
            }
            Items::Packed { data, len } => {
                let (span, is_new) = match find_packed(kind, data, *len, field) {
                    Some(_) if is_set => return false,
                    Some((span, _)) => (span, false),
                    // Redis lists a small set of integers in ascending order.
                    None => {
                        let number = if is_set { integer(field) } else { None };
                        let offset =
                            number.map_or(data.len(), |number| members::integer_offset(data, *len, number));
                        (offset..offset, true)
                    }
                };
                self.splice_packed(span, usize::from(!is_new), Some((field, value)));
                is_new
            }
        }
    }

    /// Returns whether the field existed.
    pub(crate) fn remove_field(&mut self, field: &[u8]) -> bool {
        let kind = self.kind();
        let existed = match &mut self.items {
            Items::Paged(tree) => tree.delete(&hashed(field)),
            Items::Packed { data, len } => {
                let Some((span, _)) = find_packed(kind, data, *len, field) else { return false };
                self.splice_packed(span, 1, None);
                true
            }
        };
        self.changed |= existed;
        existed
    }

    /// Applies [`Collection::set_field`] to `count` items in turn. Returns the number of new fields.
    pub(crate) fn set_fields<'i>(&mut self, count: usize, item: impl Fn(usize) -> Item<'i>) -> usize {
        let before = self.len();
        let kind = self.kind();
        match &mut self.items {
            Items::Paged(tree) if count >= MIN_BULK_ITEMS => set_paged(tree, 0..count, item),
            Items::Packed { .. } if count >= MIN_REPACKED_ITEMS => {
                // The closure shortens the lifetime of the items to that of the borrow.
                let merged =
                    merge_packed(kind, self, (0..count).map(|position| -> Item<'_> { item(position) }));
                self.items = merged.unwrap_or_else(|| {
                    let (mut tree, old) = (Tree::default(), self.iter().collect::<Vec<_>>());
                    let either = |at: usize| old.get(at).copied().unwrap_or_else(|| item(at - old.len()));
                    set_paged(&mut tree, 0..old.len() + count, either);
                    Items::Paged(tree)
                });
            }
            _ => return (0..count).map(item).filter(|(field, value)| self.set_field(field, value)).count(),
        }
        self.changed |= kind == Kind::Hash || self.len() > before;
        self.len() - before
    }

    /// Removes `count` fields. Returns how many existed.
    pub(crate) fn remove_fields<'f>(&mut self, count: usize, field: impl Fn(usize) -> &'f [u8]) -> usize {
        let before = self.len();
        match &mut self.items {
            Items::Paged(tree) if count >= MIN_BULK_ITEMS => {
                let order = distinct_order(0..count, &field).into_iter();
                tree.edit_sorted(
                    order.map(|entry| (entry.key(field(entry.position())), None::<&[u8]>)),
                    |_, _| {},
                );
                self.changed |= tree.len() < before;
            }
            _ => (0..count).for_each(|position| _ = self.remove_field(field(position))),
        }
        before - self.len()
    }

    /// One step of `HSCAN` or `SSCAN`. A packed collection is returned whole.
    pub(crate) fn scan_fields(&self, cursor: u64, count: usize) -> (Vec<Item<'_>>, u64) {
        match &self.items {
            Items::Packed { .. } => (self.iter().collect(), 0),
            Items::Paged(tree) => scan(tree, cursor, count),
        }
    }
}
