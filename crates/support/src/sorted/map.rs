//! The map. Its methods do what those of `BTreeMap` with the same names do.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::ops::{Bound, Index, RangeBounds};
use std::{fmt, iter, mem, vec};

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::CompactSort;
use super::chunks::{CHUNK_MAX, Chunks, Position};
use super::entry::{Entry, OccupiedEntry, VacantEntry};
use super::iter::{Iter, IterMut, Keys, Range, Values, ValuesMut};

/// A map with the order, `Debug` text, hash and encoding of a `BTreeMap`.
///
/// It is a sorted vector, divided into chunks of at most 64 entries. A change moves entries within one chunk. About one change
/// in 32 also shifts the list of chunks, which is a small cost up to some hundred thousand entries.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    chunks: Chunks<K, V>,
}

impl<K, V> SortedMap<K, V> {
    pub const fn new() -> Self {
        SortedMap { chunks: Chunks::new() }
    }

    pub fn len(&self) -> usize {
        self.chunks.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn clear(&mut self) {
        if !self.is_empty() {
            *self = SortedMap::new();
        }
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { range: self.chunks.all(), len: self.len() }
    }

    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys { range: self.chunks.all(), len: self.len() }
    }

    pub fn values(&self) -> Values<'_, K, V> {
        Values { range: self.chunks.all(), len: self.len() }
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        self.chunks.all_mut()
    }

    pub fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.iter_mut())
    }

    pub fn into_keys(self) -> IntoKeys<K, V> {
        self.into_iter().map(|(key, _)| key)
    }

    pub fn into_values(self) -> impl DoubleEndedIterator<Item = V> + ExactSizeIterator {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.chunks.all().next()
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.chunks.all().next_back()
    }

    pub fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        if self.is_empty() {
            return None;
        }
        Some(OccupiedEntry { chunks: &mut self.chunks, position: Position::default() })
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() {
            return None;
        }
        Some(self.chunks.remove(&mut Position::default()))
    }

    pub fn retain(&mut self, mut is_kept: impl FnMut(&K, &mut V) -> bool) {
        let mut position = Position::default();
        while position != self.chunks.end() {
            let (key, value) = self.chunks.at_mut(position);
            if is_kept(key, value) {
                position = self.chunks.after(position);
            } else {
                self.chunks.remove(&mut position);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn assert_invariants(&self) {
        self.chunks.assert_invariants();
    }
}

pub(super) type IntoKeys<K, V> = iter::Map<vec::IntoIter<(K, V)>, fn((K, V)) -> K>;

impl<K: Ord, V> SortedMap<K, V> {
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.chunks.search(key) else { return None };
        let (key, value) = self.chunks.at(position);
        Some((key, value))
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.chunks.search(key) else { return None };
        Some(&self.chunks.at(position).1)
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.chunks.search(key) else { return None };
        Some(&mut self.chunks.at_mut(position).1)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.chunks.search(key).is_ok()
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(mut position) = self.chunks.search(key) else { return None };
        Some(self.chunks.remove(&mut position).1)
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.chunks.search(&key) {
            Ok(position) => Some(mem::replace(&mut self.chunks.at_mut(position).1, value)),
            Err(position) => {
                self.chunks.insert(position, (key, value));
                None
            }
        }
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        let chunks = &mut self.chunks;
        match chunks.search(&key) {
            Ok(position) => Entry::Occupied(OccupiedEntry { chunks, position }),
            Err(position) => Entry::Vacant(VacantEntry { chunks, position, key }),
        }
    }

    /// A range that ends before it starts is empty.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let end = match range.end_bound() {
            Bound::Included(key) => self.chunks.start_of(Bound::Excluded(key)),
            Bound::Excluded(key) => self.chunks.start_of(Bound::Included(key)),
            Bound::Unbounded => self.chunks.end(),
        };
        self.chunks.between(self.chunks.start_of(range.start_bound()), end)
    }

    /// Removes only the entries that the iterator has yielded.
    pub fn extract_if(
        &mut self,
        range: impl RangeBounds<K>,
        mut is_taken: impl FnMut(&K, &mut V) -> bool,
    ) -> impl Iterator<Item = (K, V)> {
        let mut position = self.chunks.start_of(range.start_bound());
        iter::from_fn(move || {
            while position != self.chunks.end() {
                let (key, value) = self.chunks.at_mut(position);
                if !range.contains(key) {
                    break;
                }
                if is_taken(key, value) {
                    return Some(self.chunks.remove(&mut position));
                }
                position = self.chunks.after(position);
            }
            None
        })
    }

    /// Many entries are sorted first, so that no order of the input makes this quadratic. Of equal keys, the last value stays.
    #[inline(never)]
    pub(super) fn from_entries(mut entries: Vec<(K, V)>) -> Self {
        if entries.len() > CHUNK_MAX {
            entries.compact_sort_by(|a, b| a.0.cmp(&b.0));
        }
        let mut map = SortedMap::new();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        SortedMap::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().zip(other).all(|(a, b)| a == b)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: PartialOrd, V: PartialOrd> PartialOrd for SortedMap<K, V> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        self.iter().partial_cmp(other)
    }
}

impl<K: Ord, V: Ord> Ord for SortedMap<K, V> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other)
    }
}

impl<K: Hash, V: Hash> Hash for SortedMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_usize(self.len());
        self.iter().for_each(|entry| entry.hash(state));
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("no entry found for key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        // `collect` would instantiate several specializations for each type of iterator.
        let mut all = Vec::new();
        for entry in entries {
            all.push(entry);
        }
        SortedMap::from_entries(all)
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        SortedMap::from_entries(entries.into())
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = vec::IntoIter<(K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.chunks.into_vec().into_iter()
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<K: Serialize, V: Serialize> Serialize for SortedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}

impl<'de, K: Ord + Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for SortedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesVisitor(PhantomData)).map(SortedMap::from_entries)
    }
}

struct EntriesVisitor<K, V>(PhantomData<(K, V)>);

impl<'de, K: Deserialize<'de>, V: Deserialize<'de>> Visitor<'de> for EntriesVisitor<K, V> {
    type Value = Vec<(K, V)>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = access.next_entry()? {
            entries.push(entry);
        }
        Ok(entries)
    }
}
