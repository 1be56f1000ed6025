//! Keeps alive what lookups have borrowed from runs, until the tree that they were made on is dropped or changed.
//!
//! Pins belong to one clone of a tree, and its own clones begin without any. A command reads through a clone of its collection, so it holds
//! what it has read for only as long as it runs.

use core::sync::atomic::Ordering::Relaxed;
use core::sync::atomic::{AtomicBool, AtomicU64};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use xxhash_rust::xxh3::xxh3_64;

use super::Run;
use crate::account::meter;
use crate::containers::tree::leaf::Leaf;
use crate::containers::tree::{Node, Subtree};
use crate::disk::lock::{Lock, lock};

/// So many of the runs that were used last are kept whole, in case the cache has no capacity for them.
const RECENT_RUNS: usize = 4;
/// About the memory that a pin takes besides its items.
const PIN_BYTES: u64 = 192;
/// A node of the trie uses this many bits of a key's hash.
const TRIE_BITS: u32 = 2;

#[derive(Default)]
pub(in crate::containers::tree) struct Pins(OnceLock<Box<PinnedRuns>>);

impl Clone for Pins {
    #[inline(always)]
    fn clone(&self) -> Pins {
        Pins::default()
    }
}

#[derive(Default)]
struct PinnedRuns {
    /// The root of a hash trie. It only grows, so it can lend its leaves while it takes further ones.
    trie: OnceLock<Box<Pin>>,
    pinned_bytes: AtomicU64,
    recent: Lock<VecDeque<Arc<Node>>>,
    /// The memory of the runs that were unsealed.
    unsealed_bytes: AtomicU64,
    has_read_disk: AtomicBool,
}

impl Drop for PinnedRuns {
    fn drop(&mut self) {
        meter::refund(*self.pinned_bytes.get_mut() as usize);
    }
}

/// What is pinned of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// The leaf whose first item has this rank in the run.
    Leaf(usize),
    /// A copy of the item with this rank in the run.
    Item(usize),
}

struct Pin {
    key: (u64, Target),
    leaf: Arc<Node>,
    children: [OnceLock<Box<Pin>>; 1 << TRIE_BITS],
}

impl Pins {
    fn state(&self) -> &PinnedRuns {
        self.0.get_or_init(Box::default)
    }

    #[inline(always)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.get().is_none()
    }

    /// [`Run::fetch`] for this clone of a tree.
    pub(super) fn fetch(
        &self,
        run: &Arc<Run>,
        following: impl FnOnce() -> Vec<Arc<Run>>,
    ) -> Option<Arc<Node>> {
        run.resident().or_else(|| {
            let pages = run.fetch(following)?;
            let state = self.state();
            state.has_read_disk.store(true, Relaxed);
            let mut recent = lock(&state.recent);
            recent.truncate(RECENT_RUNS - 1);
            recent.push_front(Arc::clone(&pages));
            Some(pages)
        })
    }

    /// Returns the leaf that is pinned for the target. `make` gives one if there is none.
    pub(super) fn pin(&self, run: &Run, target: Target, make: impl FnOnce() -> Subtree) -> &Leaf {
        let state = self.state();
        let (Target::Leaf(rank) | Target::Item(rank)) = target;
        let mut hash = xxh3_64([run.id, rank as u64].map(u64::to_le_bytes).as_flattened());
        let key = (run.id, target);
        let mut make = Some(make);
        let mut cell = &state.trie;
        loop {
            let pin = cell.get_or_init(|| {
                let leaf = make.take().expect("the search ends at a new pin")();
                let bytes = leaf.bytes as u64 + PIN_BYTES;
                meter::charge(bytes as usize);
                state.pinned_bytes.fetch_add(bytes, Relaxed);
                Box::new(Pin { key, leaf: leaf.node, children: Default::default() })
            });
            if pin.key == key {
                return pin.leaf.leaf();
            }
            cell = &pin.children[hash as usize % pin.children.len()];
            hash = hash.rotate_right(TRIE_BITS);
        }
    }

    /// Releases what is pinned, and keeps the counts.
    pub(super) fn unpin(&mut self) {
        if let Some(state) = self.0.get_mut() {
            state.trie.take();
            meter::refund(core::mem::take(state.pinned_bytes.get_mut()) as usize);
        }
    }

    pub(super) fn count_unsealed(&self, bytes: u64) {
        self.state().unsealed_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns the memory of the unsealed runs and starts its count over, if it has reached `min_bytes` and some run came from disk.
    pub(super) fn take_unsealed(&mut self, min_bytes: u64) -> Option<u64> {
        let state = self.0.get_mut()?;
        let is_due =
            *state.unsealed_bytes.get_mut() >= min_bytes && core::mem::take(state.has_read_disk.get_mut());
        is_due.then(|| core::mem::take(state.unsealed_bytes.get_mut()))
    }
}
