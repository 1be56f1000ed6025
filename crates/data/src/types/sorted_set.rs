//! Sorted sets. An item's key is the score, encoded so that byte order is numeric order, followed by the member.

use core::ops::Range;

use super::collection::Collection;
use super::map::{self, hashed};
use super::tree::Tree;
use super::{join, tail, u64_at};

/// A member and its score.
pub(crate) type Scored<'a> = (&'a [u8], f64);

const SIGN: u64 = 1 << 63;
/// Redis returns a sorted set of up to this many members in one `ZSCAN` call, in score order.
const SCAN_WHOLE: usize = 128;

fn encode(score: f64) -> u64 {
    // Adding zero turns -0 into 0, so that the two sort as equal.
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

fn decode(bytes: &[u8]) -> f64 {
    let bits = u64_at(bytes, 0);
    f64::from_bits(if bits & SIGN == 0 { !bits } else { bits & !SIGN })
}

impl Collection<'_> {
    pub(crate) fn score(&self, member: &[u8]) -> Option<f64> {
        match self.is_packed() {
            true => self.iter().find(|item| tail(item.0, 8) == member).map(|item| decode(item.0)),
            false => self.index.get(&hashed(member)).map(decode),
        }
    }

    pub(crate) fn scored(&self, ranks: Range<usize>, reverse: bool) -> impl Iterator<Item = Scored<'_>> {
        self.range(ranks, reverse).map(|(key, _)| (tail(key, 8), decode(key)))
    }

    pub(crate) fn member_rank(&self, member: &[u8], score: f64) -> usize {
        self.rank_of(&join(&[&encode(score).to_be_bytes(), member]))
    }

    /// The number of members with a score below `score`, or also equal to it.
    pub(crate) fn count_below_score(&self, score: f64, or_equal: bool) -> usize {
        self.rank_of(&encode(score).saturating_add(or_equal.into()).to_be_bytes())
    }

    /// The same by member, for a set whose members ascend with their ranks.
    pub(crate) fn count_below_member(&self, member: &[u8], or_equal: bool) -> usize {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            let other = self.at(middle).map_or(member, |item| tail(item.0, 8));
            (low, high) = if other < member || (or_equal && other == member) {
                (middle + 1, high)
            } else {
                (low, middle)
            };
        }
        low
    }

    /// Adds or moves a member. `old` is its current score.
    pub(crate) fn set_score(&mut self, member: &[u8], old: Option<f64>, score: f64) {
        if let Some(old) = old {
            self.remove_item(member, old);
        }
        let key = join(&[&encode(score).to_be_bytes(), member]);
        if !self.is_packed() {
            self.index.put(&hashed(member), &key[..8]);
        }
        self.insert(self.rank_of(&key), (&key, &[]));
    }

    /// Returns whether the member existed.
    pub(crate) fn remove_member(&mut self, member: &[u8]) -> bool {
        let Some(score) = self.score(member) else { return false };
        self.remove_item(member, score);
        self.index.delete(&hashed(member));
        true
    }

    fn remove_item(&mut self, member: &[u8], score: f64) {
        let rank = self.member_rank(member, score);
        self.remove(rank..self.len().min(rank + 1));
    }

    pub(crate) fn remove_members(&mut self, ranks: Range<usize>) {
        if let Some([items, index]) = self.trees_mut() {
            if ranks.len() > items.len() / 2 {
                *index = Tree::default();
                for (key, _) in items.range(0..ranks.start).chain(items.range(ranks.end..items.len())) {
                    index.put(&hashed(tail(key, 8)), &u64_at(key, 0).to_be_bytes());
                }
            } else {
                for (key, _) in items.range(ranks.clone()) {
                    index.delete(&hashed(tail(key, 8)));
                }
            }
        }
        self.remove(ranks);
    }

    /// One step of `ZSCAN`.
    pub(crate) fn scan_members(&self, cursor: u64, count: usize) -> (Vec<Scored<'_>>, u64) {
        if self.is_packed() || (cursor == 0 && self.len() <= SCAN_WHOLE) {
            return (self.scored(0..self.len(), false).collect(), 0);
        }
        let (items, next) = map::scan(&self.index, cursor, count);
        (items.into_iter().map(|(member, score)| (member, decode(score))).collect(), next)
    }
}
