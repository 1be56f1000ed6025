//! A two-level sorted map: a sequence of sorted arrays, called chunks.
//!
//! Merging two states traverses both in key order, which is fast when adjacent keys are adjacent in memory.
//! Entries are therefore stored in chunks of at len_max [`CHUNK_MAX`], and a chunk that does not overlap the
//! other map is moved as a whole.
//!
//! Lookup is O(log n). An insertion or removal moves at len_max [`CHUNK_MAX`] entries, plus up to n /
//! [`CHUNK_MAX`] chunk headers when a chunk is split.
//!
//! Invariants: every chunk has 1 to [`CHUNK_MAX`] entries, and keys ascend within and across chunks.

use core::borrow::Borrow;
use core::cmp::Ordering;
use core::fmt;
use core::mem;

use alloc::vec;
use alloc::vec::Vec;

/// The maximum number of entries in a chunk. It is small in tests, so that small maps have many chunks.
const CHUNK_MAX: usize = if cfg!(test) { 4 } else { 128 };

/// A sorted run of entries.
type Chunk<K, V> = Vec<(K, V)>;
/// The unconsumed remainder of a chunk, if any.
type Rest<K, V> = Option<Chunk<K, V>>;

/// A sorted map optimized for ordered merges.
#[derive(Clone)]
pub(super) struct SortedMap<K, V> {
    chunks: Vec<Chunk<K, V>>,
    len: usize,
}

/// The position of an entry, or the position at which a key would be inserted.
#[derive(Clone, Copy)]
pub(super) struct Position {
    chunk: usize,
    at: usize,
}

/// The values that two maps being merged have under one key.
pub(super) enum Merge<'a, V> {
    /// Only the first map has the key.
    Ours(&'a mut V),
    /// Only the second map has the key.
    Theirs(&'a mut V),
    /// Both maps have the key. The result keeps the first value, which the caller updates.
    Both(&'a mut V, V),
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> SortedMap<K, V> {
        SortedMap { chunks: Vec::new(), len: 0 }
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &SortedMap<K, V>) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = core::iter::Flatten<vec::IntoIter<Chunk<K, V>>>;

    fn into_iter(self) -> Self::IntoIter {
        self.chunks.into_iter().flatten()
    }
}

impl<K, V> SortedMap<K, V> {
    /// Creates a map with one entry.
    pub(super) fn of(key: K, value: V) -> SortedMap<K, V> {
        SortedMap { chunks: vec![vec![(key, value)]], len: 1 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Entries in order.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.chunks.iter().flatten().map(|(key, value)| (key, value))
    }

    /// The entry with `index` entries before it. O(chunks).
    pub(super) fn nth(&self, index: usize) -> Option<&(K, V)> {
        self.chunks.iter().flatten().nth(index)
    }

    /// The highest key.
    pub(super) fn last_key(&self) -> Option<&K> {
        let (key, _) = self.chunks.last()?.last()?;
        Some(key)
    }

    pub(super) fn at(&self, position: Position) -> &(K, V) {
        &self.chunks[position.chunk][position.at]
    }

    pub(super) fn value_mut(&mut self, position: Position) -> &mut V {
        &mut self.chunks[position.chunk][position.at].1
    }

    /// Keeps only the entries for which `keep` returns `true`. O(n).
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&mut V) -> bool) {
        let mut kept = SortedMap::default();
        for chunk in mem::take(&mut self.chunks) {
            kept.append(chunk, &mut keep);
        }
        assert!(kept.len <= self.len, "nothing is added");
        *self = kept;
    }

    /// Appends the entries of `chunk` for which `keep` returns `true`.
    fn append(&mut self, mut chunk: Chunk<K, V>, mut keep: impl FnMut(&mut V) -> bool) {
        assert!(chunk.len() <= CHUNK_MAX, "chunks are bounded");
        chunk.retain_mut(|(_, value)| keep(value));
        self.len += chunk.len();
        match self.chunks.last_mut() {
            Some(last) if last.len() + chunk.len() <= CHUNK_MAX => last.append(&mut chunk),
            _ if chunk.is_empty() => (),
            _ => self.chunks.push(chunk),
        }
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// `Ok` with the key's position, or `Err` with its insertion position.
    pub(super) fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let behind = self.chunks.partition_point(|chunk| chunk[0].0.borrow() <= key);
        let chunk = behind.saturating_sub(1);
        let Some(entries) = self.chunks.get(chunk) else { return Err(Position { chunk: 0, at: 0 }) };
        match entries.binary_search_by(|(held, _)| held.borrow().cmp(key)) {
            Ok(at) => Ok(Position { chunk, at }),
            Err(at) => Err(Position { chunk, at }),
        }
    }

    /// Appends an entry whose key is greater than all others.
    pub(super) fn push(&mut self, key: K, value: V) {
        debug_assert!(self.last_key().is_none_or(|last| *last < key), "keys ascend");
        self.len += 1;
        match self.chunks.last_mut() {
            Some(last) if last.len() < CHUNK_MAX => last.push((key, value)),
            Some(_) => {
                let mut chunk = Vec::with_capacity(CHUNK_MAX);
                chunk.push((key, value));
                self.chunks.push(chunk);
            }
            None => self.chunks.push(vec![(key, value)]),
        }
    }

    /// Inserts an entry at the position that [`SortedMap::find`] returned for its key.
    pub(super) fn insert(&mut self, Position { mut chunk, mut at }: Position, key: K, value: V) {
        if self.chunks.is_empty() {
            return self.push(key, value);
        }
        if self.chunks[chunk].len() == CHUNK_MAX {
            // Splitting at the end keeps chunks full under ascending inserts.
            let cut = if at == CHUNK_MAX { CHUNK_MAX } else { CHUNK_MAX / 2 };
            let behind = self.chunks[chunk].split_off(cut);
            assert!(!self.chunks[chunk].is_empty(), "no chunk is empty");
            self.chunks.insert(chunk + 1, behind);
            if at >= cut {
                (chunk, at) = (chunk + 1, at - cut);
            }
        }
        self.chunks[chunk].insert(at, (key, value));
        self.len += 1;
        assert!(self.chunks[chunk].len() <= CHUNK_MAX, "a full chunk was split");
    }

    /// Removes the entry at this position.
    pub(super) fn remove(&mut self, Position { chunk, at }: Position) {
        assert!(self.len > 0, "the map is not empty");
        self.chunks[chunk].remove(at);
        self.len -= 1;
        if self.chunks[chunk].is_empty() {
            self.chunks.remove(chunk);
            return;
        }
        // Coalesce with both neighbours, so that few entries never spread over many chunks.
        for first in [Some(chunk), chunk.checked_sub(1)].into_iter().flatten() {
            if let [one, next, ..] = &mut self.chunks[first..]
                && one.len() + next.len() <= CHUNK_MAX / 2
            {
                one.append(next);
                self.chunks.remove(first + 1);
            }
        }
    }

    /// Merges two maps, calling `keep` once per key and retaining the entries for which it returns `true`.
    /// O(keys of both).
    pub(super) fn merged(
        self,
        other: SortedMap<K, V>,
        mut keep: impl FnMut(Merge<'_, V>) -> bool,
    ) -> SortedMap<K, V> {
        let len_max = self.len + other.len;
        let mut merged = SortedMap::default();
        let (mut ours, mut theirs) = (self.chunks.into_iter(), other.chunks.into_iter());
        let mut next = (ours.next(), theirs.next());
        while let (Some(one), Some(other)) = next {
            next = if before(&one, &other) {
                merged.append(one, |value| keep(Merge::Ours(value)));
                (ours.next(), Some(other))
            } else if before(&other, &one) {
                merged.append(other, |value| keep(Merge::Theirs(value)));
                (Some(one), theirs.next())
            } else {
                let (one, other) = merged.interleave(one, other, &mut keep);
                (one.or_else(|| ours.next()), other.or_else(|| theirs.next()))
            };
        }
        next.0
            .into_iter()
            .chain(ours)
            .for_each(|chunk| merged.append(chunk, |value| keep(Merge::Ours(value))));
        next.1
            .into_iter()
            .chain(theirs)
            .for_each(|chunk| merged.append(chunk, |value| keep(Merge::Theirs(value))));
        assert!(merged.len <= len_max, "keys come from one side or the other");
        merged
    }

    /// Appends the entries of two chunks in key order until one is exhausted, and returns what remains of
    /// each.
    fn interleave(
        &mut self,
        ours: Chunk<K, V>,
        theirs: Chunk<K, V>,
        keep: &mut impl FnMut(Merge<'_, V>) -> bool,
    ) -> (Rest<K, V>, Rest<K, V>) {
        let (mut ours, mut theirs) = (ours.into_iter(), theirs.into_iter());
        while let ([(our_key, _), ..], [(their_key, _), ..]) = (ours.as_slice(), theirs.as_slice()) {
            let order = our_key.cmp(their_key);
            let from = if order == Ordering::Greater { &mut theirs } else { &mut ours };
            let (key, mut value) = from.next().expect("it is not empty");
            let stays = keep(match order {
                Ordering::Less => Merge::Ours(&mut value),
                Ordering::Greater => Merge::Theirs(&mut value),
                Ordering::Equal => Merge::Both(&mut value, theirs.next().expect("it is not empty").1),
            });
            if stays {
                self.push(key, value);
            }
        }
        assert!(ours.len() == 0 || theirs.len() == 0, "one chunk is exhausted");
        let rest = |rest: vec::IntoIter<(K, V)>| (rest.len() > 0).then(|| rest.collect());
        (rest(ours), rest(theirs))
    }
}

/// Whether every key of `one` is less than every key of `other`.
fn before<K: Ord, V>(one: &[(K, V)], other: &[(K, V)]) -> bool {
    match (one.last(), other.first()) {
        (Some((last, _)), Some((first, _))) => last < first,
        _ => unreachable!("no chunk is empty"),
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use std::collections::BTreeMap;
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::{CHUNK_MAX, Merge, SortedMap};

    fn invariants_hold(map: &SortedMap<u8, u8>) {
        assert!(map.chunks.iter().all(|chunk| !chunk.is_empty() && chunk.len() <= CHUNK_MAX));
        assert!(map.iter().is_sorted_by(|(a, _), (b, _)| a < b));
        assert_eq!(map.len(), map.iter().count());
        assert_eq!(map.is_empty(), map.iter().next().is_none());
    }

    /// Inserts `value`, or removes the key if it is `None`.
    fn change(map: &mut SortedMap<u8, u8>, key: u8, value: Option<u8>) {
        match (map.find(&key), value) {
            (Ok(position), Some(value)) => *map.value_mut(position) = value,
            (Ok(position), None) => map.remove(position),
            (Err(position), Some(value)) => map.insert(position, key, value),
            (Err(_), None) => (),
        }
        invariants_hold(map);
    }

    type Changes = Vec<(u8, Option<u8>)>;

    fn changes() -> impl Strategy<Value = Changes> {
        // Some key ranges occur on one side only, so that whole chunks are moved.
        let keys = prop_oneof![0..60_u8, 20..40_u8, Just(7_u8)];
        prop::collection::vec((keys, prop::option::weighted(0.7, any::<u8>())), 0..120)
    }

    fn both(changes: &Changes, offset: u8) -> (SortedMap<u8, u8>, BTreeMap<u8, u8>) {
        let (mut map, mut model) = (SortedMap::default(), BTreeMap::new());
        for (key, value) in changes {
            let key = key + offset;
            change(&mut map, key, *value);
            match value {
                Some(value) => drop(model.insert(key, *value)),
                None => drop(model.remove(&key)),
            }
        }
        assert!(map.iter().eq(&model), "{map:?} {model:?}");
        (map, model)
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(ours in changes(), theirs in changes(), offset in 0..80_u8) {
            let ((map, model), (other, other_model)) = (both(&ours, 0), both(&theirs, offset));
            prop_assert_eq!(map == other, model == other_model);
            let merged = map.clone().merged(other, |entry| match entry {
                Merge::Ours(value) => *value % 5 != 0,
                Merge::Theirs(value) => *value % 5 != 1,
                Merge::Both(value, theirs) => {
                    *value = value.wrapping_add(theirs);
                    *value % 5 != 2
                }
            });
            invariants_hold(&merged);
            let keys = model.keys().chain(other_model.keys());
            let expected: BTreeMap<u8, u8> = keys.filter_map(|key| {
                let (value, dropped) = match (model.get(key), other_model.get(key)) {
                    (Some(ours), Some(theirs)) => (ours.wrapping_add(*theirs), 2),
                    (Some(ours), None) => (*ours, 0),
                    (None, theirs) => (*theirs?, 1),
                };
                (value % 5 != dropped).then_some((*key, value))
            }).collect();
            prop_assert!(merged.iter().eq(&expected), "{:?} {:?}", merged, expected);
            let mut kept = merged.clone();
            kept.retain(|value| *value > 99);
            invariants_hold(&kept);
            prop_assert!(kept.into_iter().eq(expected.into_iter().filter(|(_, value)| *value > 99)));
        }
    }
}
