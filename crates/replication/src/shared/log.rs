//! Creating and batching log entries.

use alloc::vec::Vec;

use keypact_log::{Entry, Tail};

/// The entries from index `next` on that fit in `max_bytes`. The first is included whatever its size.
pub(crate) fn batch(tail: &Tail, next: u64, max_bytes: usize) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    for slot in tail.slots_from(next).expect("the next entry is in the in-memory log") {
        bytes += slot.entry.len_bytes();
        if !entries.is_empty() && bytes > max_bytes {
            break;
        }
        entries.push(slot.entry.clone());
    }
    assert!(entries.first().is_some_and(|first| first.index() == next), "a batch starts at `next`");
    entries
}

/// Advances `state` and returns the random seed for a new entry. SplitMix64 (Steele, Lea & Flood, 2014).
pub(crate) fn next_seed(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
