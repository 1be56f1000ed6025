//! A map from keys to dot stores.

use core::borrow::Borrow;
use core::fmt::Debug;
use core::mem;

use alloc::vec::Vec;

use keypact_ordering::clock::{Dot, DotContext};
use keypact_protocol::DecodeError;

use super::sorted_map::{Merge, SortedMap};
use super::{DotStore, Event, Sides};
use crate::codec::{Codec, Reader};

/// A map from keys to nested dot stores. All levels share the causal context of the enclosing
/// [`Causal`](super::Causal).
///
/// In a state, a key is present while it has a live dot. In a delta, a key may have no dots, which marks a
/// removal under it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DotMap<K, S> {
    entries: SortedMap<K, S>,
}

impl<K, S> Default for DotMap<K, S> {
    fn default() -> DotMap<K, S> {
        DotMap { entries: SortedMap::default() }
    }
}

impl<K: Ord + Clone + Debug + Codec, S: DotStore> DotMap<K, S> {
    /// The store under `key`, if any. O(log n).
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&S>
    where
        K: Borrow<Q>,
    {
        let place = self.entries.find(key).ok()?;
        Some(&self.entries.at(place).1)
    }

    /// The keys with their stores, in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &S)> {
        self.entries.iter()
    }

    pub(crate) fn nth(&self, index: usize) -> Option<&(K, S)> {
        self.entries.nth(index)
    }

    /// The number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the map has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the delta of a mutation under `key`. `mutate` receives the current store, or an empty one if
    /// the key is absent, and returns that store's delta.
    #[must_use]
    pub fn update(
        &self,
        key: K,
        event: &mut Event,
        mutate: impl FnOnce(&S, &mut Event) -> S,
    ) -> DotMap<K, S> {
        let inner = match self.get(&key) {
            Some(held) => mutate(held, event),
            None => mutate(&S::default(), event),
        };
        DotMap { entries: SortedMap::of(key, inner) }
    }

    /// Returns the delta that removes everything observed under `key`. Concurrent updates survive.
    #[must_use]
    pub fn remove<Q: Ord + ?Sized>(&self, key: &Q, event: &mut Event) -> DotMap<K, S>
    where
        K: Borrow<Q>,
    {
        let mut delta = DotMap::default();
        if let Ok(place) = self.entries.find(key) {
            let (key, held) = self.entries.at(place);
            event.supersede(held);
            delta.entries.push(key.clone(), held.emptied());
        }
        assert!(delta.len() <= 1, "one key is removed");
        delta
    }

    /// Returns the delta that removes everything observed under all keys.
    #[must_use]
    pub fn clear(&self, event: &mut Event) -> DotMap<K, S> {
        event.supersede(self);
        self.emptied()
    }

    /// Joins only the keys that `other` lists. O(keys of `other` · log keys).
    fn join_listed(&mut self, other: DotMap<K, S>, sides: &Sides<'_>) -> bool {
        let mut changed = false;
        let len_max = self.entries.len() + other.entries.len();
        for (key, mut theirs) in other.entries {
            match self.entries.find(&key) {
                Ok(place) => {
                    let held = self.entries.value_mut(place);
                    changed |= held.join(theirs, sides);
                    if held.is_bottom() && !sides.hints {
                        self.entries.remove(place);
                    }
                }
                Err(place) => {
                    theirs.drop_seen(sides.ours, sides.hints);
                    let lives = !theirs.is_bottom();
                    changed |= lives;
                    if lives || sides.hints {
                        self.entries.insert(place, key, theirs);
                    }
                }
            }
        }
        assert!(self.entries.len() <= len_max, "keys come from one side or the other");
        changed
    }

    /// Joins all keys of both maps in one ordered pass, and returns whether this map changed. O(keys of
    /// both).
    fn join_all(&mut self, other: DotMap<K, S>, sides: &Sides<'_>) -> bool {
        let mut changed = false;
        self.entries = mem::take(&mut self.entries).merged(other.entries, |entry| {
            let store = match entry {
                Merge::Ours(store) => {
                    changed |= store.drop_seen(sides.theirs, sides.hints);
                    store
                }
                Merge::Theirs(store) => {
                    store.drop_seen(sides.ours, sides.hints);
                    changed |= !store.is_bottom();
                    store
                }
                Merge::Both(store, theirs) => {
                    changed |= store.join(theirs, sides);
                    store
                }
            };
            sides.hints || !store.is_bottom()
        });
        changed
    }
}

impl<K: Ord + Clone + Debug + Codec, S: DotStore> DotStore for DotMap<K, S> {
    #[inline]
    fn is_bottom(&self) -> bool {
        self.entries.is_empty()
    }

    fn for_each_dot(&self, visit: &mut dyn FnMut(Dot)) {
        self.entries.iter().for_each(|(_, store)| store.for_each_dot(visit));
    }

    fn join(&mut self, other: DotMap<K, S>, sides: &Sides<'_>) -> bool {
        if sides.whole { self.join_all(other, sides) } else { self.join_listed(other, sides) }
    }

    fn drop_seen(&mut self, seen: &DotContext, hints: bool) -> bool {
        let mut changed = false;
        self.entries.retain(|store| {
            changed |= store.drop_seen(seen, hints);
            hints || !store.is_bottom()
        });
        changed
    }

    fn emptied(&self) -> DotMap<K, S> {
        let mut entries = SortedMap::default();
        self.entries.iter().for_each(|(key, store)| entries.push(key.clone(), store.emptied()));
        assert!(entries.len() == self.entries.len(), "every key is kept");
        DotMap { entries }
    }

    fn unseen(&self, seen: &DotContext) -> DotMap<K, S> {
        let mut entries = SortedMap::default();
        for (key, store) in self.entries.iter() {
            let part = store.unseen(seen);
            if !part.is_bottom() {
                entries.push(key.clone(), part);
            }
        }
        assert!(entries.len() <= self.entries.len(), "the result is a subset");
        DotMap { entries }
    }

    fn split(self, bytes_max: usize, part: &mut dyn FnMut(DotMap<K, S>)) {
        // The count takes at len_max five bytes for any map that fits into memory.
        let (mut piece, mut bytes) = (DotMap::default(), 5);
        for (key, store) in self.entries {
            let key_len = key.encoded_len();
            let len = key_len + store.encoded_len();
            if bytes + len > bytes_max && !piece.entries.is_empty() {
                part(mem::take(&mut piece));
                bytes = 5;
            }
            if bytes + len <= bytes_max {
                piece.entries.push(key, store);
                bytes += len;
            } else {
                let inner_max = bytes_max.saturating_sub(5 + key_len).max(1);
                store.split(inner_max, &mut |inner| {
                    part(DotMap { entries: SortedMap::of(key.clone(), inner) });
                });
            }
        }
        if !piece.entries.is_empty() {
            part(piece);
        }
    }

    fn put(&self, out: &mut Vec<u8>) {
        (self.entries.len() as u64).put(out);
        for (key, store) in self.entries.iter() {
            key.put(out);
            store.put(out);
        }
    }

    fn take(input: &mut Reader, hints: bool) -> Result<DotMap<K, S>, DecodeError> {
        let count = input.count(1)?;
        input.nested(|input| {
            let mut entries: SortedMap<K, S> = SortedMap::default();
            for _ in 0..count {
                let key = K::take(input)?;
                if entries.last_key().is_some_and(|before| *before >= key) {
                    return Err(DecodeError::new("keys in order"));
                }
                let store = S::take(input, hints)?;
                if store.is_bottom() && !hints {
                    return Err(DecodeError::new("keys with dots"));
                }
                entries.push(key, store);
            }
            assert!(entries.len() == count, "all entries were read");
            assert!(entries.len() == count, "all entries were read");
            Ok(DotMap { entries })
        })
    }

    fn encoded_len(&self) -> usize {
        let entries = self.entries.iter().map(|(key, store)| key.encoded_len() + store.encoded_len());
        (self.entries.len() as u64).encoded_len() + entries.sum::<usize>()
    }
}
