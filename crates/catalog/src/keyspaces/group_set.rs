//! A set of group ids, stored as ranges. The partitions of a keyspace mostly have consecutive ids.

use core::ops::Range;

use keypact_protocol::GroupId;
use keypact_support::sorted::CompactSort;
use serde::{Deserialize, Serialize};

/// Invariant: the ranges are sorted, not empty, and separated by gaps.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupSet(Vec<Range<u64>>);

impl GroupSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, group: GroupId) -> bool {
        self.index_of(group).is_some()
    }

    fn index_of(&self, group: GroupId) -> Option<usize> {
        let index = self.0.partition_point(|range| range.end <= group.0);
        self.0.get(index)?.contains(&group.0).then_some(index)
    }

    fn from_ranges(mut ranges: Vec<Range<u64>>) -> GroupSet {
        ranges.compact_sort_by_key(|range| range.start);
        let mut merged: Vec<Range<u64>> = Vec::new();
        for range in ranges {
            assert!(!range.is_empty(), "a set has no empty range");
            match merged.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => merged.push(range),
            }
        }
        GroupSet(merged)
    }

    pub fn union<'a>(sets: impl IntoIterator<Item = &'a GroupSet>) -> GroupSet {
        GroupSet::from_ranges(sets.into_iter().flat_map(|set| set.0.iter().cloned()).collect())
    }

    pub fn remove(&mut self, group: GroupId) {
        if let Some(index) = self.index_of(group) {
            let Range { start, end } = self.0[index];
            let rest = [start..group.0, group.0 + 1..end];
            self.0.splice(index..=index, rest.into_iter().filter(|range| !range.is_empty()));
        }
    }

    /// Fills the lowest gaps until at most `count` ranges are left. The result is a superset.
    pub(crate) fn limit_ranges(&mut self, count: usize) {
        assert!(count > 0, "a superset needs a range");
        let surplus = self.0.len().saturating_sub(count);
        if surplus > 0 {
            self.0[surplus].start = self.0[0].start;
            self.0.drain(..surplus);
        }
    }
}

impl FromIterator<GroupId> for GroupSet {
    fn from_iter<T: IntoIterator<Item = GroupId>>(groups: T) -> GroupSet {
        GroupSet::from_ranges(groups.into_iter().map(|group| group.0..group.0 + 1).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_of(bits: u32) -> GroupSet {
        (0..8).rev().filter(|id| bits >> id & 1 == 1).map(GroupId).collect()
    }

    #[test]
    fn it_behaves_like_a_bit_set() {
        for bits in 0..64 {
            for other in 0..64 {
                assert_eq!(GroupSet::union([&set_of(bits), &set_of(other)]), set_of(bits | other));
            }
            for id in 0..7 {
                let mut set = set_of(bits);
                assert_eq!(set.contains(GroupId(id)), bits >> id & 1 == 1);
                set.remove(GroupId(id));
                assert_eq!(set, set_of(bits & !(1 << id)));
            }
        }
    }

    #[test]
    fn the_limit_fills_the_lowest_gaps() {
        for (count, expected) in [(5, 0b1010_1010), (4, 0b1010_1010), (3, 0b1010_1110), (1, 0b1111_1110)] {
            let mut set = set_of(0b1010_1010);
            set.limit_ranges(count);
            assert_eq!(set, set_of(expected));
        }
    }
}
