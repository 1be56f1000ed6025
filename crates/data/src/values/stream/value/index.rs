//! These operations on a stream's index save searches, which are most of the cost of a command on a group.

use core::ops::Range;

use crate::containers::tree::Tree;

/// Stepping over this many keys is quicker than a search.
const MAX_STEPS: usize = 3;

/// Returns the same ranks as [`Tree::with_prefix`], but needs no second search if they are few.
pub(super) fn few_with_prefix(index: &Tree, prefix: &[u8]) -> Range<usize> {
    let start = index.search(prefix).0;
    let steps = index.range(start..start + MAX_STEPS).take_while(|(key, _)| key.starts_with(prefix)).count();
    start..if steps < MAX_STEPS { start + steps } else { index.prefix_end(prefix) }
}

/// Removes the keys that start with `prefix`, and returns whether there were any.
pub(super) fn remove_with_prefix(index: &mut Tree, prefix: &[u8]) -> bool {
    let ranks = few_with_prefix(index, prefix);
    let existed = !ranks.is_empty();
    index.remove(ranks);
    existed
}

/// Sets a key to what `change` makes of its old value.
pub(super) fn update<V: AsRef<[u8]>>(index: &mut Tree, key: &[u8], change: impl FnOnce(Option<&[u8]>) -> V) {
    let (rank, old) = index.search(key);
    match (old.is_some(), change(old)) {
        (true, value) => index.replace(rank, (key, value.as_ref())),
        (false, value) => index.insert(rank, (key, value.as_ref())),
    }
}

/// Removes a key, and returns what `read` makes of its value.
pub(super) fn take<T>(index: &mut Tree, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> Option<T> {
    let (rank, value) = index.search(key);
    let taken = read(value?);
    index.remove(rank..rank + 1);
    Some(taken)
}
