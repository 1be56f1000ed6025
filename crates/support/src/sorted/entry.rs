//! A place in a map, for a change that needs only one search.

use super::chunks::{Chunks, Position};

pub enum Entry<'a, K, V> {
    Occupied(OccupiedEntry<'a, K, V>),
    Vacant(VacantEntry<'a, K, V>),
}

impl<'a, K, V> Entry<'a, K, V> {
    pub fn or_insert(self, value: V) -> &'a mut V {
        match self {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(value),
        }
    }

    pub fn or_insert_with(self, make: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(make()),
        }
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    pub fn and_modify(mut self, change: impl FnOnce(&mut V)) -> Self {
        if let Entry::Occupied(entry) = &mut self {
            change(entry.get_mut());
        }
        self
    }
}

pub struct OccupiedEntry<'a, K, V> {
    pub(super) chunks: &'a mut Chunks<K, V>,
    pub(super) position: Position,
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    pub fn key(&self) -> &K {
        &self.chunks.at(self.position).0
    }

    pub fn get(&self) -> &V {
        &self.chunks.at(self.position).1
    }

    pub fn get_mut(&mut self) -> &mut V {
        &mut self.chunks.at_mut(self.position).1
    }

    pub fn into_mut(self) -> &'a mut V {
        &mut self.chunks.at_mut(self.position).1
    }

    pub fn remove(mut self) -> V {
        self.chunks.remove(&mut self.position).1
    }
}

pub struct VacantEntry<'a, K, V> {
    pub(super) chunks: &'a mut Chunks<K, V>,
    pub(super) position: Position,
    pub(super) key: K,
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    pub fn insert(self, value: V) -> &'a mut V {
        let position = self.chunks.insert(self.position, (self.key, value));
        &mut self.chunks.at_mut(position).1
    }
}
