//! The storage of a map: a sorted vector, which divides into chunks as it grows.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::mem;
use std::ops::Bound;

use super::iter::{IterMut, Range};

/// An insertion or a removal moves at most this many entries.
pub(super) const CHUNK_MAX: usize = 64;

/// The place of an entry. Only the end of the map lies behind the last entry of a chunk.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    chunk: usize,
    index: usize,
}

/// Invariant: a chunk is empty only if it is the only one, and two neighbors hold over half of `CHUNK_MAX` together.
#[derive(Clone)]
pub(super) struct Chunks<K, V> {
    earlier: Vec<Vec<(K, V)>>,
    /// A small map needs only this one.
    last: Vec<(K, V)>,
    len: usize,
}

impl<K, V> Chunks<K, V> {
    pub(super) const fn new() -> Self {
        Chunks { earlier: Vec::new(), last: Vec::new(), len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    fn chunk(&self, chunk: usize) -> &Vec<(K, V)> {
        if chunk < self.earlier.len() { &self.earlier[chunk] } else { &self.last }
    }

    fn chunk_mut(&mut self, chunk: usize) -> &mut Vec<(K, V)> {
        if chunk < self.earlier.len() { &mut self.earlier[chunk] } else { &mut self.last }
    }

    pub(super) fn at(&self, position: Position) -> &(K, V) {
        &self.chunk(position.chunk)[position.index]
    }

    pub(super) fn at_mut(&mut self, position: Position) -> &mut (K, V) {
        &mut self.chunk_mut(position.chunk)[position.index]
    }

    pub(super) fn end(&self) -> Position {
        Position { chunk: self.earlier.len(), index: self.last.len() }
    }

    pub(super) fn after(&self, position: Position) -> Position {
        self.normalized(Position { index: position.index + 1, ..position })
    }

    fn normalized(&self, position: Position) -> Position {
        if position.chunk < self.earlier.len() && position.index == self.earlier[position.chunk].len() {
            return Position { chunk: position.chunk + 1, index: 0 };
        }
        position
    }

    /// The position of the key, or the one at which it would be inserted.
    pub(super) fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let chunk = if self.earlier.is_empty() { 0 } else { self.search_chunk(key) };
        let entries = self.chunk(chunk).as_slice();
        let mut low = 0;
        let mut high = entries.len();
        while low < high {
            let index = (low + high) / 2;
            match entries[index].0.borrow().cmp(key) {
                Ordering::Less => low = index + 1,
                Ordering::Equal => return Ok(Position { chunk, index }),
                Ordering::Greater => high = index,
            }
        }
        Err(Position { chunk, index: low })
    }

    #[inline(never)]
    fn search_chunk<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        let mut low = 0;
        let mut high = self.earlier.len();
        while low < high {
            let chunk = (low + high) / 2;
            match self.earlier[chunk].as_slice() {
                [.., (greatest, _)] if greatest.borrow().cmp(key).is_lt() => low = chunk + 1,
                _ => high = chunk,
            }
        }
        low
    }

    /// The position of the first entry that a lower bound admits.
    pub(super) fn start_of<Q: Ord + ?Sized>(&self, bound: Bound<&Q>) -> Position
    where
        K: Borrow<Q>,
    {
        let (Bound::Included(key) | Bound::Excluded(key)) = bound else {
            return Position::default();
        };
        match self.search(key) {
            Ok(position) if matches!(bound, Bound::Excluded(_)) => self.after(position),
            Ok(position) | Err(position) => position,
        }
    }

    /// Returns the entry's position, which differs from the given one if the chunk was full.
    #[inline(never)]
    pub(super) fn insert(&mut self, mut position: Position, entry: (K, V)) -> Position {
        if self.chunk(position.chunk).len() == CHUNK_MAX {
            position = self.divide(position);
        }
        debug_assert!(self.chunk(position.chunk).len() < CHUNK_MAX, "a divided chunk has capacity");
        self.chunk_mut(position.chunk).insert(position.index, entry);
        self.len += 1;
        position
    }

    /// Divides a full chunk. Keys that arrive in ascending order leave full chunks behind.
    #[cold]
    fn divide(&mut self, Position { chunk, index }: Position) -> Position {
        let is_append = index == CHUNK_MAX;
        let kept = if is_append { CHUNK_MAX } else { CHUNK_MAX / 2 };
        let entries = self.chunk_mut(chunk);
        let upper = entries.split_off(kept);
        let lower = mem::replace(entries, upper);
        self.earlier.insert(chunk, lower);
        if index < kept {
            Position { chunk, index }
        } else {
            Position { chunk: chunk + 1, index: index - kept }
        }
    }

    /// Leaves `position` at the entry that follows.
    #[inline(never)]
    pub(super) fn remove(&mut self, position: &mut Position) -> (K, V) {
        let entry = self.chunk_mut(position.chunk).remove(position.index);
        self.len -= 1;
        if !self.earlier.is_empty() {
            *position = self.mend(*position);
        }
        entry
    }

    /// Restores the invariant after a chunk has shrunk, and returns where the position lies then.
    #[cold]
    fn mend(&mut self, mut position: Position) -> Position {
        self.join(position.chunk);
        if let Some(chunk) = position.chunk.checked_sub(1) {
            // The length must be read before the join, which removes that chunk.
            let index = self.earlier[chunk].len() + position.index;
            let is_joined = self.join(chunk);
            if is_joined {
                position = Position { chunk, index };
            }
        }
        self.normalized(position)
    }

    /// Joins a chunk with the next one if they break the invariant.
    #[inline(never)]
    fn join(&mut self, chunk: usize) -> bool {
        if chunk >= self.earlier.len() {
            return false;
        }
        let lower_len = self.earlier[chunk].len();
        let upper_len = self.chunk(chunk + 1).len();
        if lower_len > 0 && upper_len > 0 && lower_len + upper_len > CHUNK_MAX / 2 {
            return false;
        }
        let mut joined = self.earlier.remove(chunk);
        let upper = self.chunk_mut(chunk);
        joined.append(upper);
        *upper = joined;
        true
    }

    pub(super) fn all(&self) -> Range<'_, K, V> {
        Range { front: &[], middle: &self.earlier, back: &self.last }
    }

    pub(super) fn between(&self, start: Position, end: Position) -> Range<'_, K, V> {
        let back = &self.chunk(end.chunk)[..end.index];
        if start.chunk >= end.chunk {
            let skipped = if start < end { start.index } else { end.index };
            return Range { front: &[], middle: &[], back: &back[skipped..] };
        }
        let front = &self.earlier[start.chunk][start.index..];
        Range { front, middle: &self.earlier[start.chunk + 1..end.chunk], back }
    }

    pub(super) fn all_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut { front: &mut [], middle: &mut self.earlier, back: &mut self.last, len: self.len }
    }

    #[inline(never)]
    pub(super) fn into_vec(mut self) -> Vec<(K, V)> {
        if self.earlier.is_empty() {
            return self.last;
        }
        let mut all = Vec::with_capacity(self.len);
        for chunk in 0..self.earlier.len() + 1 {
            all.append(self.chunk_mut(chunk));
        }
        all
    }

    #[cfg(test)]
    pub(super) fn assert_invariants(&self) {
        let sizes: Vec<usize> = self.earlier.iter().chain([&self.last]).map(Vec::len).collect();
        assert_eq!(sizes.iter().sum::<usize>(), self.len);
        assert!(sizes == [0] || sizes.iter().all(|size| (1..=CHUNK_MAX).contains(size)), "{sizes:?}");
        assert!(sizes.windows(2).all(|pair| pair[0] + pair[1] > CHUNK_MAX / 2), "{sizes:?}");
    }
}
