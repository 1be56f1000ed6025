//! Observed-remove maps and sets, in which an add wins over a concurrent remove.

use core::borrow::Borrow;
use core::fmt::Debug;

use keypact_ordering::clock::ReplicaId;

use crate::causal::{Causal, CausalDelta, DotMap, DotSet, DotStore, Event};
use crate::codec::Codec;

/// An observed-remove map whose values are [`DotStore`]s: registers, counters, flags, sets or maps. All of
/// them share one causal context.
///
/// A key is present while it has a live dot. Removing a key removes only what the replica has observed under
/// it, so a concurrent update keeps the key with the data that it wrote.
pub type OrMap<K, S> = Causal<DotMap<K, S>>;

/// An observed-remove set. An add wins over a concurrent remove of the same element.
pub type OrSet<E> = Causal<DotMap<E, DotSet>>;

impl<K: Ord + Clone + Debug + Codec, S: DotStore> OrMap<K, S> {
    /// The store under `key`, if it is present. O(log n).
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&S>
    where
        K: Borrow<Q>,
    {
        self.store().get(key)
    }

    /// Whether the map has this key, or the set this element. O(log n).
    #[must_use]
    pub fn contains<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.store().get(key).is_some()
    }

    /// The map's keys or the set's elements, in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.store().iter().map(|(key, _)| key)
    }

    /// The number of keys or elements.
    #[must_use]
    pub fn len(&self) -> usize {
        self.store().len()
    }

    /// Whether there are no keys or elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.store().is_empty()
    }

    /// Mutates the value under `key` on behalf of `replica`, and returns the map's delta. `mutate` receives
    /// the current value, or an empty store if the key is absent, and returns that value's delta.
    pub fn update(
        &mut self,
        key: K,
        replica: ReplicaId,
        mutate: impl FnOnce(&S, &mut Event) -> S,
    ) -> CausalDelta<DotMap<K, S>> {
        let delta = self.mutate(replica, |store, event| store.update(key, event, mutate));
        assert!(delta.store().len() <= 1, "one key is changed, or none");
        delta
    }

    /// Removes a key with everything observed under it, or an element, on behalf of `replica`. Returns the
    /// delta, which is empty if the key was absent.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q, replica: ReplicaId) -> CausalDelta<DotMap<K, S>>
    where
        K: Borrow<Q>,
    {
        let delta = self.mutate(replica, |store, event| store.remove(key, event));
        assert!(!self.contains(key), "the key is now absent");
        delta
    }

    /// Removes all observed keys or elements on behalf of `replica`, and returns the delta. The delta lists
    /// every key, so its size is O(n).
    pub fn clear(&mut self, replica: ReplicaId) -> CausalDelta<DotMap<K, S>> {
        let delta = self.mutate(replica, DotMap::clear);
        assert!(self.is_empty(), "the map is now empty");
        delta
    }
}

impl<E: Ord + Clone + Debug + Codec> OrSet<E> {
    /// The elements, in order.
    ///
    /// ```
    /// use keypact_crdt::{OrSet, ReplicaId};
    ///
    /// let mut set = OrSet::new();
    /// set.add(7_u32, ReplicaId(1));
    /// set.add(3, ReplicaId(1));
    /// assert!(set.iter().eq(&[3, 7]));
    /// ```
    pub fn iter(&self) -> impl Iterator<Item = &E> {
        self.keys()
    }

    /// Adds an element on behalf of `replica`, and returns the delta. Adding an element that is already
    /// present still creates a new dot, so that it survives a concurrent remove.
    pub fn add(&mut self, element: E, replica: ReplicaId) -> CausalDelta<DotMap<E, DotSet>> {
        let delta = self.update(element, replica, DotSet::renew);
        assert!(delta.store().len() == 1 && !self.is_empty(), "an add always adds a dot");
        delta
    }
}
