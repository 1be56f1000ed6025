//! Describes a partition's keys as of one point of its feed, in bounded steps, while writes continue.

use bytes::Bytes;

use super::effects::Progress;
use super::record::{Cause, Changes};
use crate::Partition;
use crate::store::contents::is_huge;
use crate::store::garbage::Garbage;
use crate::store::slot::Slot;
use crate::store::walk::Walk;

/// A page ends with the change that reaches this size, or after looking at this many keys.
const PAGE_BYTES: usize = 256 << 10;
const VISITED_MAX: usize = 4_096;

/// Local to one replica.
pub(crate) struct Scan {
    id: u64,
    pub(crate) walk: Walk,
    /// The rest of the last bucket. The last entry is described next.
    queue: Vec<Slot>,
    progress: Progress,
    clock_offset_ms: u64,
    /// The next page, if a job has prepared it.
    prepared: Option<Bytes>,
}

impl Scan {
    pub(crate) fn has_long_step(&self) -> bool {
        self.prepared.is_none() && self.queue.last().is_some_and(is_huge)
    }

    pub(crate) fn take_long_step(&mut self, garbage: &mut Garbage) {
        if self.has_long_step() {
            let mut out = Changes { cause: Cause::Scan, ..Changes::default() };
            self.describe_next(&mut out, garbage);
            self.prepared = Some(out.bytes.into());
        }
    }

    fn describe_next(&mut self, out: &mut Changes, garbage: &mut Garbage) {
        if let Some(slot) =
            self.queue.pop_if(|slot| out.continue_value(slot, &mut self.progress, self.clock_offset_ms))
        {
            self.progress = Progress::default();
            garbage.add_slot(slot);
        }
    }
}

/// A part of a scan.
#[derive(Clone, Debug, Default)]
pub struct ScanPage {
    /// For [`super::changes`]. May be empty before the last page.
    pub changes: Bytes,
    /// Whether the scan ends with it.
    pub is_last: bool,
}

#[doc(hidden)]
impl Partition {
    /// Starts a scan of the current state, replacing one with the same `id`. Until it ends, the old value of each overwritten key is kept.
    pub fn begin_feed_scan(&mut self, id: u64) {
        self.end_feed_scan(id);
        let (walk, queue, progress) = Default::default();
        self.store.feed.scans.push(Scan {
            id,
            walk,
            queue,
            progress,
            prepared: None,
            clock_offset_ms: self.store.clock_offset_ms,
        });
    }

    /// Whether the scan's next page would be empty because it waits for values from disk.
    #[doc(hidden)]
    pub fn feed_scan_awaits_disk(&self, id: u64) -> bool {
        let waits = |walk: &Walk| !walk.can_step() && !walk.cold.has_ready() && !walk.cold.is_empty();
        self.store.feed.scans.iter().any(|scan| scan.id == id && scan.queue.is_empty() && waits(&scan.walk))
    }

    /// The number of scans that have not ended.
    pub fn feed_scan_count(&self) -> usize {
        self.store.feed.scans.len()
    }

    /// About `count` further changes, for the keys that `is_wanted` accepts. `None` if the scan has ended, as it does with its last page and
    /// when a snapshot is installed.
    pub fn feed_scan_page(
        &mut self,
        id: u64,
        count: usize,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Option<ScanPage> {
        let store = &mut self.store;
        assert!(!store.is_evaluating(), "a scan must not see evaluated writes");
        let scan = store.feed.scans.iter_mut().find(|scan| scan.id == id)?;
        scan.take_long_step(&mut store.garbage);
        if let Some(changes) = scan.prepared.take() {
            return Some(ScanPage { changes, is_last: false });
        }
        let (mut out, mut visited) = (Changes { cause: Cause::Scan, ..Changes::default() }, 0);
        while out.count < count && out.bytes.len() < PAGE_BYTES && !scan.has_long_step() {
            let Scan { walk, queue, .. } = scan;
            if !queue.is_empty() {
                scan.describe_next(&mut out, &mut store.garbage);
            } else if let Some((_, value)) = walk.cold.pop() {
                queue.push(value);
            } else if !walk.can_step() || visited >= VISITED_MAX {
                break;
            } else {
                walk.step(&store.contents, &mut store.garbage, &mut |slots| {
                    visited += slots.len();
                    queue.extend(slots.into_iter().filter(|slot| is_wanted(slot.key())).cloned());
                });
                queue.extract_if(.., |slot| slot.is_cold()).for_each(|stub| walk.cold.push(stub));
            }
        }
        let is_last = scan.queue.is_empty() && scan.walk.is_finished() && scan.walk.cold.is_empty();
        if is_last {
            self.end_feed_scan(id);
        }
        Some(ScanPage { changes: out.bytes.into(), is_last })
    }

    /// Ends a scan, if it has not ended.
    pub fn end_feed_scan(&mut self, id: u64) {
        for mut scan in self.store.feed.scans.extract_if(.., |scan| scan.id == id) {
            scan.walk.release(&mut self.store.garbage);
            scan.queue.into_iter().for_each(|slot| self.store.garbage.add_slot(slot));
        }
    }
}
