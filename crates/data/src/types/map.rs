//! Hashes and sets. A set is a hash with empty values.
//!
//! Paged fields are sorted by a 32-bit hash, which is the cursor of `HSCAN`, `SSCAN` and `ZSCAN`. The hash needs no
//! secret: colliding fields are ordered by their bytes, so lookups stay logarithmic.

use xxhash_rust::xxh3::xxh3_64;

use super::collection::{Collection, Items};
use super::packed::Reader;
use super::tree::Tree;
use super::{Item, Joined, Kind, join, tail};
use crate::integer::integer;

const HASH_BYTES: usize = 4;

/// The tree key of a field.
pub(super) fn hashed(field: &[u8]) -> Joined {
    join(&[&(xxh3_64(field) as u32).to_be_bytes(), field])
}

/// About `count` fields from `cursor` on, and the next cursor. Fields with equal hashes stay together.
pub(super) fn scan(tree: &Tree, cursor: u64, count: usize) -> (Vec<Item<'_>>, u64) {
    let start = u32::try_from(cursor).map_or(tree.len(), |hash| tree.search(&hash.to_be_bytes()).0);
    let (mut found, mut previous) = (Vec::new(), 0);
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

impl Collection<'_> {
    fn find_field(&self, field: &[u8]) -> (usize, Option<&[u8]>) {
        match &self.items {
            Items::Paged(tree) => tree.search(&hashed(field)),
            Items::Packed { data, len } => Reader(data)
                .enumerate()
                .find(|(_, (key, _))| key.last() == field.last() && *key == field)
                .map_or((*len, None), |(rank, (_, value))| (rank, Some(value))),
        }
    }

    pub(crate) fn field(&self, field: &[u8]) -> Option<&[u8]> {
        self.find_field(field).1
    }

    fn without_hash<'i>(&self, (key, value): Item<'i>) -> Item<'i> {
        (if self.is_packed() { key } else { tail(key, HASH_BYTES) }, value)
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = Item<'_>> {
        self.iter().map(|item| self.without_hash(item))
    }

    pub(crate) fn field_at(&self, rank: usize) -> Option<Item<'_>> {
        self.at(rank).map(|item| self.without_hash(item))
    }

    /// Returns whether the field is new.
    pub(crate) fn set_field(&mut self, field: &[u8], value: &[u8]) -> bool {
        let (mut rank, old) = self.find_field(field);
        let is_new = old.is_none();
        if self.kind() == Kind::Set {
            if !is_new {
                return false;
            }
            // Redis lists a small set of integers in ascending order.
            if let Some(number) = integer(field).filter(|_| self.is_packed()) {
                rank = self
                    .iter()
                    .take_while(|item| integer(item.0).is_some_and(|other| other < number))
                    .count();
            }
        }
        let key = if self.is_packed() { field } else { &hashed(field) };
        match is_new {
            true => self.insert(rank, (key, value)),
            false => self.replace(rank, (key, value)),
        }
        is_new
    }

    /// Returns whether the field existed.
    pub(crate) fn remove_field(&mut self, field: &[u8]) -> bool {
        let (rank, Some(_)) = self.find_field(field) else { return false };
        self.remove(rank..rank + 1);
        true
    }

    /// One step of `HSCAN` or `SSCAN`. A packed collection is returned whole.
    pub(crate) fn scan_fields(&self, cursor: u64, count: usize) -> (Vec<Item<'_>>, u64) {
        match &self.items {
            Items::Packed { data, .. } => (Reader(data).collect(), 0),
            Items::Paged(tree) => scan(tree, cursor, count),
        }
    }
}
