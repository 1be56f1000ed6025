//! Checks that the indexes and counts agree with the live items.

use super::{Entry, Items, NEVER, Section, compare_cell, dot_order};

impl Items {
    /// O(items).
    pub(in super::super) fn assert_invariants(&self) {
        let by_dot = || self.by_dot.iter_from(0);
        assert!(by_dot().all(|entry| entry.order == dot_order(entry.item.dot)), "`by_dot` is keyed by dot");
        assert!(by_dot().is_sorted_by(|a, b| a.order < b.order), "each dot has at most one live item");
        assert_eq!(self.by_key.len(), self.by_dot.len(), "both indexes hold the same items");

        let compare = |a: &Entry, b: &Entry| compare_cell(a, b.order, b.item.cell());
        let neighbours = || self.by_key.iter_from(0).zip(self.by_key.iter_from(1));
        assert!(
            neighbours().all(|(a, b)| compare(a, b).then(a.item.dot.cmp(&b.item.dot)).is_lt()),
            "`by_key` is sorted by cell and dot"
        );
        let duplicates = neighbours().filter(|(a, b)| b.item.section.is_value() && compare(a, b).is_eq());
        assert_eq!(self.duplicates.len(), duplicates.count(), "all but a cell's first value are duplicates");

        assert_eq!(self.measure(|_| true), (self.keys, self.bytes), "keys and bytes are counted");
        let resets = by_dot().filter(|entry| entry.item.section > Section::LAST_VALUE);
        assert_eq!(self.resets, resets.count(), "resets are counted");
        let deadlines = by_dot().filter(|entry| entry.item.deadline().is_some_and(|it| it.at_ms != NEVER));
        assert_eq!(self.deadlines.len(), deadlines.count(), "every deadline is listed");
        assert!(self.deadlines.iter_from(0).is_sorted_by_key(|entry| entry.order), "deadlines are sorted");
    }
}
