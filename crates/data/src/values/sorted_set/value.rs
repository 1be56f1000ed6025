//! In a sorted set, an item's key is the encoded score followed by the member. The encoding sets the sign bit of a
//! non-negative score and inverts all bits of a negative one, so that byte order is numeric order:
//!
//! ```text
//! -1.0   40 0f ff ff ff ff ff ff
//!  0.0   80 00 00 00 00 00 00 00
//!  1.0   bf f0 00 00 00 00 00 00
//! ```

use core::cmp::Ordering::{Greater, Less};
use core::ops::Range;

use crate::account::meter;
use crate::containers::tree::{MIN_BULK_ITEMS, Pages, Tree};
use crate::containers::{Joined, compare, join, tail, u64_at};
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::values::collection::map::{self, HASH_BYTES, distinct_order, hashed, tree_order};

/// What a member takes in the pages and the index of a sorted set, besides its name.
const MEMBER_OVERHEAD_BYTES: usize = 48;

/// A member and its score.
pub(crate) type Scored<'a> = (&'a [u8], f64);

const SIGN: u64 = 1 << 63;
/// Redis returns a sorted set of up to this many members in one `ZSCAN` call, in score order.
const SCAN_WHOLE: usize = 128;
/// From a set with runs, up to so many members are always removed one by one.
pub(super) const SINGLE_REMOVALS: usize = 256;
/// Beyond that, one pass through the index is quicker once a member is removed for each this many of its bytes.
const INDEX_BYTES_PER_REMOVAL: usize = 16 << 10;

pub(crate) fn encode(score: f64) -> u64 {
    // Adding zero turns -0 into 0, so that the two sort as equal.
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

pub(crate) fn decode(bytes: &[u8]) -> f64 {
    let bits = u64_at(bytes, 0);
    f64::from_bits(if bits & SIGN == 0 { !bits } else { bits & !SIGN })
}

#[inline]
pub(super) fn item_key(member: &[u8], score: f64) -> Joined {
    join(&[&encode(score).to_be_bytes(), member])
}

/// Orders members as a sorted set does.
pub(crate) fn sort(members: &mut [Scored<'_>]) {
    members.sort_unstable_by(|a, b| encode(a.1).cmp(&encode(b.1)).then_with(|| a.0.cmp(b.0)));
}

/// Adds or removes items. Each change is an encoded score, a member, and whether to add it.
fn edit_items(items: &mut Tree, mut changes: Vec<(u64, &[u8], bool)>) {
    changes.sort_unstable();
    let edit =
        |(score, member, adds): (u64, _, bool)| (join(&[&score.to_be_bytes(), member]), adds.then_some([]));
    items.edit_sorted(changes.into_iter().map(edit), |_, _| {});
}

/// Removes the members at `ranks` from the index, in one pass through it.
fn retain_others(index: &mut Tree, items: &Tree, ranks: Range<usize>) {
    let [first, last] = [ranks.start, ranks.end - 1]
        .map(|rank| items.at(rank).map_or((0, &[][..]), |(key, _)| (u64_at(key, 0), tail(key, 8))));
    index.retain(|(key, score)| !(first..=last).contains(&(u64_at(score, 0), tail(key, HASH_BYTES))));
}

/// Removes the members at `ranks` from the index of a set that may not fit in memory.
fn unindex_in_runs(index: &mut Tree, items: &Tree, ranks: Range<usize>) {
    if ranks.len() == items.len() {
        *index = Tree::default();
    } else if ranks.len() > SINGLE_REMOVALS.max(index.memory_bytes() / INDEX_BYTES_PER_REMOVAL) {
        retain_others(index, items, ranks);
    } else {
        for window in items.windows(ranks, false) {
            for (key, _) in items.clone().range(window) {
                index.delete(&hashed(tail(key, 8)));
            }
        }
    }
}

impl Collection<'_> {
    /// A sorted set of distinct members. It is quickest if they are in order.
    pub(crate) fn of_members(mut members: Vec<Scored<'_>>) -> Collection<'static> {
        if meter::is_in_command() {
            // A sorted set holds each member by score and by name.
            meter::charge(members.iter().map(|(member, _)| 2 * member.len() + MEMBER_OVERHEAD_BYTES).sum());
        }
        sort(&mut members);
        let mut pages = Pages::default();
        members.iter().for_each(|(member, score)| pages.push((&item_key(member, *score), &[])));
        let mut set = Collection::of_pages(Kind::SortedSet, pages);
        if !set.is_packed() {
            let mut index = Pages::default();
            for entry in tree_order(0..members.len(), |position| members[position].0) {
                let (member, score) = members[entry.position()];
                index.push((&entry.key(member), &encode(score).to_be_bytes()));
            }
            set.index = index.into_tree();
        }
        set
    }

    /// All members. Those of a paged set come in the order of its index, in which looking them up in another
    /// collection touches each page once.
    pub(crate) fn members_by_hash(&self) -> impl Iterator<Item = Scored<'_>> {
        let packed = self.scored(0..if self.is_packed() { self.len() } else { 0 }, false);
        packed.chain(self.index.iter().map(|(key, score)| (tail(key, HASH_BYTES), decode(score))))
    }

    /// For each of `members` in turn, passes its current score and the given one to `decide`, and sets the score that
    /// it returns, if any. Different members may come in any order.
    pub(crate) fn set_scores(
        &mut self,
        mut members: &[Scored<'_>],
        mut decide: impl FnMut(Option<f64>, f64) -> Option<f64>,
    ) {
        while self.is_packed() || members.len() < MIN_BULK_ITEMS {
            let Some(&(member, given)) = members.split_off_first() else { return };
            self.update_score(member, |old| decide(old, given));
        }
        let (mut entries, mut changes) = (Vec::new(), Vec::new());
        let member = |entry: &map::Hashed| members[entry.position()].0;
        let order = tree_order(0..members.len(), |position| members[position].0);
        for repeats in order.chunk_by(|a, b| a.hash() == b.hash() && member(a) == member(b)) {
            let (entry, member) = (repeats[0], member(&repeats[0]));
            let old = self.index.get(&entry.key(member)).map(decode);
            let mut score = old;
            for repeat in repeats {
                let new = decide(score, members[repeat.position()].1);
                (score, self.changed) = (new.or(score), self.changed || new.is_some());
            }
            if let Some(score) = score.filter(|score| old != Some(*score)).map(encode) {
                entries.push((entry, member, score));
                changes.extend(
                    old.map(|old| (encode(old), member, false)).into_iter().chain([(score, member, true)]),
                );
            }
        }
        let [items, index] = self.trees_mut().expect("the set is paged");
        let entries =
            entries.into_iter().map(|(entry, member, score)| (entry.key(member), Some(score.to_be_bytes())));
        index.edit_sorted(entries, |_, _| {});
        edit_items(items, changes);
    }

    /// Removes `count` members. Returns how many existed.
    pub(crate) fn remove_named<'m>(&mut self, count: usize, member: impl Fn(usize) -> &'m [u8]) -> usize {
        let Some([items, index]) = self.trees_mut().filter(|_| count >= MIN_BULK_ITEMS) else {
            return (0..count).filter(|position| self.remove_member(member(*position))).count();
        };
        let (order, mut changes) = (distinct_order(0..count, &member), Vec::new());
        let keys = order.iter().map(|entry| (entry.key(member(entry.position())), None::<&[u8]>));
        index.edit_sorted(keys, |at, score| {
            changes.push((u64_at(score, 0), member(order[at].position()), false))
        });
        let removed = changes.len();
        edit_items(items, changes);
        self.changed |= removed > 0;
        removed
    }

    pub(crate) fn score(&self, member: &[u8]) -> Option<f64> {
        match self.is_packed() {
            true => self.packed_score(member).map(decode),
            false => self.index.get(&hashed(member)).map(decode),
        }
    }

    pub(crate) fn scored(&self, ranks: Range<usize>, reverse: bool) -> impl Iterator<Item = Scored<'_>> {
        self.range(ranks, reverse).map(|(key, _)| (tail(key, 8), decode(key)))
    }

    /// The members at `ranks`, which are below the length. It is quickest if they ascend.
    pub(crate) fn scored_at(&self, ranks: impl Iterator<Item = usize>) -> impl Iterator<Item = Scored<'_>> {
        let mut picker = self.picker();
        ranks.filter_map(move |rank| picker.at(rank).map(|(key, _)| (tail(key, 8), decode(key))))
    }

    pub(crate) fn member_rank(&self, member: &[u8], score: f64) -> usize {
        self.rank_of(&item_key(member, score))
    }

    /// The number of members with a score below `score`, or also equal to it.
    pub(crate) fn count_below_score(&self, score: f64, or_equal: bool) -> usize {
        self.rank_of(&encode(score).saturating_add(or_equal.into()).to_be_bytes())
    }

    /// The number of members that sort below the given member, or also equal to it. The members must ascend with their ranks.
    pub(crate) fn count_below_member(&self, member: &[u8], or_equal: bool) -> usize {
        let score_at = |rank| self.at(rank).map(|(key, _)| u64_at(key, 0));
        if let Some(score) = score_at(0).filter(|first| score_at(self.len() - 1) == Some(*first)) {
            // With equal scores, the keys are in the order of the members. A zero byte gives the next possible key.
            return self.rank_of(&join(&[&score.to_be_bytes(), member, &[0][..usize::from(or_equal)]]));
        }
        let (mut low, mut high, mut picker) = (0, self.len(), self.picker());
        while low < high {
            let middle = low.midpoint(high);
            let other = picker.at(middle).map_or(member, |item| tail(item.0, 8));
            (low, high) = if compare(other, member).then(if or_equal { Less } else { Greater }).is_lt() {
                (middle + 1, high)
            } else {
                (low, middle)
            };
        }
        low
    }

    /// Passes a member's current score to `decide`, and gives it the score that this returns, if any.
    pub(crate) fn update_score(&mut self, member: &[u8], decide: impl FnOnce(Option<f64>) -> Option<f64>) {
        if self.is_packed() {
            let old = self.score(member);
            return decide(old).into_iter().for_each(|score| self.move_item(member, old, score));
        }
        let key = hashed(member);
        let (rank, old) = self.index.search(&key);
        let old = old.map(decode);
        let Some(score) = decide(old) else { return };
        match old {
            Some(_) => self.index.replace(rank, (&key, &encode(score).to_be_bytes())),
            None => self.index.insert(rank, (&key, &encode(score).to_be_bytes())),
        }
        self.move_item(member, old, score);
    }

    /// Adds or moves a member's item. `old` is its current score.
    fn move_item(&mut self, member: &[u8], old: Option<f64>, score: f64) {
        if let Some(old) = old {
            self.remove_item(member, old);
        }
        self.insert_sorted((&item_key(member, score), &[]));
    }

    /// Returns whether the member existed.
    pub(crate) fn remove_member(&mut self, member: &[u8]) -> bool {
        let score = if self.is_packed() {
            self.score(member)
        } else {
            let (rank, score) = self.index.search(&hashed(member));
            score.map(decode).inspect(|_| self.index.remove(rank..rank + 1))
        };
        score.inspect(|score| self.remove_item(member, *score)).is_some()
    }

    fn remove_item(&mut self, member: &[u8], score: f64) {
        let rank = self.member_rank(member, score);
        self.remove(rank..self.len().min(rank + 1));
    }

    pub(crate) fn remove_members(&mut self, ranks: Range<usize>) {
        if let Some([items, index]) = self.trees_mut() {
            let kept = items.len() - ranks.len();
            if items.has_runs() || index.has_runs() {
                unindex_in_runs(index, items, ranks.clone());
            } else if kept < ranks.len() && !index.prefers_rebuild(kept) {
                *index = Tree::default();
                for (key, _) in items.range(0..ranks.start).chain(items.range(ranks.end..items.len())) {
                    index.put(&hashed(tail(key, 8)), &u64_at(key, 0).to_be_bytes());
                }
            } else if index.prefers_rebuild(ranks.len()) {
                retain_others(index, items, ranks.clone());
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
