//! A sort that is cheap to compile: its algorithm for long slices exists only once.

use std::cmp::Ordering;

/// Up to this length, the standard library also sorts by insertion.
const INSERTION_MAX: usize = 20;

/// Stable sorts with the results of `sort`, `sort_by` and `sort_by_key`.
///
/// The items of a long slice are compared through a pointer, so use the standard library where sorting is most of the work.
pub trait CompactSort<T> {
    fn compact_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn compact_sort(&mut self)
    where
        T: Ord,
    {
        self.compact_sort_by(T::cmp);
    }

    fn compact_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.compact_sort_by(|a, b| key(a).cmp(&key(b)));
    }
}

impl<T> CompactSort<T> for [T] {
    fn compact_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() > INSERTION_MAX {
            let swaps = swaps(self.len(), &mut |a, b| compare(&self[a], &self[b]));
            return apply(self, swaps);
        }
        for mut index in 1..self.len() {
            while index > 0 && compare(&self[index], &self[index - 1]).is_lt() {
                self.swap(index, index - 1);
                index -= 1;
            }
        }
    }
}

#[inline(never)]
fn apply<T>(items: &mut [T], swaps: Vec<(usize, usize)>) {
    for (a, b) in swaps {
        items.swap(a, b);
    }
}

/// The swaps that sort a slice, given a comparison of its items by their indexes. A sorted slice needs no allocation.
#[inline(never)]
fn swaps(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    let mut swaps = Vec::new();
    if (1..len).all(|index| compare(index - 1, index).is_le()) {
        return swaps;
    }
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|a, b| compare(*a, *b));
    // Each cycle of the permutation is followed once. A place that holds its item becomes its own source.
    for start in 0..len {
        let mut place = start;
        loop {
            let source = std::mem::replace(&mut sources[place], place);
            if source == start {
                break;
            }
            swaps.push((place, source));
            place = source;
        }
    }
    swaps
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_result_is_that_of_a_stable_sort(mut items in vec(any::<u8>(), 0..4 * INSERTION_MAX)) {
            let mut expected = items.clone();
            expected.sort_by_key(|item| item / 8);
            items.compact_sort_by_key(|item| item / 8);
            prop_assert_eq!(items, expected);
        }
    }
}
