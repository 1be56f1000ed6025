//! Decides which trees of a collection leave memory in [runs](crate::containers::tree::runs).
//!
//! The items do, and so does a sorted set's index of names. A stream's consumer groups and a hash's deadlines stay, because blocked clients
//! and expiry need them on the main thread.

use core::ops::Range;
use std::sync::Arc;

use super::{Collection, Items};
use crate::containers::Item;
use crate::containers::tree::Tree;
use crate::containers::tree::runs::{Part, RunFiles, Usage};
use crate::disk::SpillArea;
use crate::values::spec::Index;

/// A smaller collection leaves memory whole, which frees its branches too.
const RUNS_BYTES_MIN: usize = 128 << 10;
/// The same in tests, whose values are small.
const TINY_RUNS_BYTES_MIN: usize = 768;
/// A hash that leaves whole also frees its deadlines, so it does that up to so many times the size.
const DEADLINES_FACTOR: usize = 16;
/// It is enough for a stream's header, and a few groups and consumers.
const SMALL_INDEX_BYTES: usize = 1 << 10;

impl Collection<'_> {
    /// Whether some of it is in runs, so that a lookup may need the disk.
    #[inline(always)]
    pub(crate) fn has_runs(&self) -> bool {
        matches!(&self.items, Items::Paged(items) if items.has_runs() || self.index.has_runs())
    }

    /// Whether it leaves memory in runs, and not whole.
    pub(crate) fn leaves_in_runs(&self, area: &SpillArea) -> bool {
        let spec = self.kind.spec();
        let min_bytes = if area.takes_any_size() { TINY_RUNS_BYTES_MIN } else { RUNS_BYTES_MIN };
        let factor = if self.deadline_count() > 0 { DEADLINES_FACTOR } else { 1 };
        spec.runs.is_some()
            && (!spec.may_spill || self.has_runs() || self.memory_bytes() >= factor * min_bytes)
    }

    /// The part of [`Collection::memory_bytes`] that belongs to runs.
    pub(crate) fn sealed_bytes(&self) -> usize {
        self.trees().map_or(0, |[items, index]| items.sealed_memory_bytes() + index.sealed_memory_bytes())
    }

    /// The part of [`Collection::memory_bytes`] that could still be sealed.
    pub(crate) fn sealable_bytes(&self) -> usize {
        let Some([items, index]) = self.trees().filter(|_| self.kind.spec().runs.is_some()) else { return 0 };
        let index_bytes = if self.has_index_of_names() { index.memory_bytes() } else { 0 };
        items.memory_bytes() + index_bytes - self.sealed_bytes()
    }

    /// The memory of an index that stays while the items leave, beyond what any small stream has.
    #[inline]
    pub(crate) fn bookkeeping_bytes(&self) -> usize {
        let bytes = self.index.memory_bytes().saturating_sub(SMALL_INDEX_BYTES);
        let spec = self.kind.spec();
        let stays =
            || spec.runs.is_some() && !self.has_index_of_names() && (!spec.may_spill || self.has_runs());
        if bytes > 0 && stays() { bytes } else { 0 }
    }

    fn has_index_of_names(&self) -> bool {
        self.kind.spec().layout.index == Index::Names
    }

    /// Seals pages that take about `bytes` of memory, or all that it can. The ends stay unless `takes_ends` is set, or nothing else is left.
    pub(crate) fn seal(&mut self, bytes: usize, takes_ends: bool, files: &Arc<RunFiles>) {
        let has_names = self.has_index_of_names();
        let (Some(usage), Some([items, index])) = (self.kind.spec().runs, self.trees_mut()) else { return };
        let mut sealed_bytes = 0;
        for part in [Part::UnsharedMiddle, Part::Middle, Part::All] {
            if sealed_bytes >= bytes || (part == Part::All && sealed_bytes > 0 && !takes_ends) {
                break;
            }
            sealed_bytes += items.seal(part, bytes - sealed_bytes, usage, files);
            if has_names && sealed_bytes < bytes {
                sealed_bytes += index.seal(part, bytes - sealed_bytes, Usage::Map, files);
            }
        }
    }

    /// Ends metered work at once if it could not hold the items at `ranks`.
    #[inline(always)]
    pub(crate) fn require_room_for(&self, ranks: Range<usize>) {
        if let Items::Paged(items) = &self.items
            && items.has_runs()
        {
            items.require_room_for(ranks);
        }
    }

    /// Whether a lookup or a write has used a run through this clone of it.
    #[inline(always)]
    pub(crate) fn has_used_runs(&self) -> bool {
        matches!(&self.items, Items::Paged(items) if items.has_used_runs() || self.index.has_used_runs())
    }

    /// Releases what lookups have borrowed from runs.
    pub(crate) fn release_runs(&mut self) {
        self.trees_mut().into_iter().flatten().for_each(Tree::release_runs);
    }

    /// The ranks of the items at `ranks` that `matches` accepts, from the last to the first if `reverse` is set. It holds one run at a time.
    pub(crate) fn positions(
        &self,
        ranks: Range<usize>,
        reverse: bool,
        matches: impl Fn(Item<'_>) -> bool + Copy,
    ) -> impl Iterator<Item = usize> {
        fn scan(
            collection: &Collection<'_>,
            ranks: Range<usize>,
            reverse: bool,
            matches: impl Fn(Item<'_>) -> bool,
        ) -> impl Iterator<Item = usize> {
            let found =
                collection.range(ranks.clone(), reverse).enumerate().filter(move |(_, item)| matches(*item));
            found.map(
                move |(distance, _)| if reverse { ranks.end - 1 - distance } else { ranks.start + distance },
            )
        }

        let with_runs = self.trees().map(|[items, _]| items).filter(|items| items.has_runs());
        let mut direct = scan(self, if with_runs.is_some() { 0..0 } else { ranks.clone() }, reverse, matches);
        let mut by_windows = with_runs.map(|items| {
            items
                .windows(ranks, reverse)
                .flat_map(move |window| scan(&self.clone(), window, reverse, matches).collect::<Vec<_>>())
        });
        core::iter::from_fn(move || match &mut by_windows {
            Some(found) => found.next(),
            None => direct.next(),
        })
    }
}
