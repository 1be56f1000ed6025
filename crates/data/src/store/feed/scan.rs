//! Describes a partition's keys as of one point of its feed, in bounded steps, while writes continue.

use bytes::Bytes;

use super::effects::Progress;
use super::record::{Cause, Changes};
use crate::disk::damage::Damage;
use crate::store::Store;
use crate::store::contents::{Contents, is_huge};
use crate::store::garbage::Garbage;
use crate::store::slot::Slot;
use crate::store::spill::copy_ahead::{CopyAhead, Labels};
use crate::store::walk::Walk;
use crate::store::walks::{Walker, Walks};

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
    pub(crate) ahead: CopyAhead,
    /// Whether the walk has run ahead of the reader, so that `queue` may have unwanted keys.
    is_ahead: bool,
}

impl Scan {
    pub(crate) fn old_value_bytes(&self, store: &Store) -> u64 {
        self.walk.old_value_bytes() + store.outdated_bytes(self.queue.iter())
    }

    fn can_step(&self) -> bool {
        let has_work = !self.queue.is_empty() || self.walk.cold.has_ready() || self.walk.can_step();
        has_work && !self.walk.cold.awaits_runs()
    }

    pub(crate) fn has_long_step(&self) -> bool {
        self.is_at_huge_value() || self.ahead.is_awaited() || (self.ahead.step_bytes > 0 && self.can_step())
    }

    /// It may block.
    pub(crate) fn take_long_step(&mut self, live: &Contents, garbage: &mut Garbage) {
        self.copy_huge_value(garbage);
        self.ahead.load();
        let mut labels = Labels::default();
        let mut out = Changes { cause: Cause::Scan, ..Changes::default() };
        while out.bytes.len() < self.ahead.step_bytes && self.can_step() {
            self.is_ahead = true;
            if let Some(key) = self.queue.last().map(|slot| slot.key().to_vec()) {
                let start = out.bytes.len();
                self.describe_next(&mut out, garbage);
                if out.bytes.len() > start {
                    labels.push(&key, core::mem::take(&mut out.count), out.bytes.len() - start);
                }
            } else {
                self.refill_queue(live, garbage, &|_| true);
            }
        }
        self.ahead.push(labels, out.bytes);
    }

    /// Takes a value from disk, or else the next bucket. Returns the number of keys that it has looked at.
    fn refill_queue(
        &mut self,
        live: &Contents,
        garbage: &mut Garbage,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> usize {
        let Scan { walk, queue, .. } = self;
        if let Some((_, value)) = walk.cold.pop() {
            queue.extend(Some(value).filter(|value| is_wanted(value.key())));
            return 1;
        }
        let mut visited = 0;
        walk.step(live, garbage, &mut |slots| {
            visited += slots.len();
            queue.extend(slots.into_iter().filter(|slot| is_wanted(slot.key())).cloned());
        });
        queue.extract_if(.., |slot| slot.is_cold()).for_each(|stub| walk.cold.push(stub));
        visited
    }

    /// About `count` of the changes that were copied ahead.
    fn take_copied(&mut self, count: usize, is_wanted: &dyn Fn(&[u8]) -> bool) -> Bytes {
        let mut out = Changes::default();
        let pieces = core::iter::from_fn(|| self.ahead.pop()).take(VISITED_MAX);
        for piece in pieces.filter(|piece| is_wanted(&piece.key)) {
            // A large change becomes the next page, so that it need not be copied.
            if piece.bytes.len() >= PAGE_BYTES {
                self.prepared = Some(piece.bytes);
                break;
            }
            out.bytes.extend_from_slice(&piece.bytes);
            out.count += piece.count as usize;
            if out.count >= count || out.bytes.len() >= PAGE_BYTES {
                break;
            }
        }
        out.bytes.into()
    }

    /// Drops the unwanted keys that the walk has taken while it was ahead.
    fn follow_reader(&mut self, garbage: &mut Garbage, is_wanted: &dyn Fn(&[u8]) -> bool) {
        if core::mem::take(&mut self.is_ahead) {
            if self.queue.last().is_some_and(|slot| !is_wanted(slot.key())) {
                self.progress = Progress::default();
            }
            self.queue.extract_if(.., |slot| !is_wanted(slot.key())).for_each(|slot| garbage.add_slot(slot));
        }
    }

    fn is_at_huge_value(&self) -> bool {
        !self.is_ahead && self.prepared.is_none() && self.queue.last().is_some_and(is_huge) && self.can_step()
    }

    fn copy_huge_value(&mut self, garbage: &mut Garbage) {
        if self.is_at_huge_value() {
            let mut out = Changes { cause: Cause::Scan, ..Changes::default() };
            self.describe_next(&mut out, garbage);
            self.prepared = Some(out.bytes.into());
        }
    }

    fn describe_next(&mut self, out: &mut Changes, garbage: &mut Garbage) {
        let Some(slot) = self.queue.last() else { return };
        let before = (self.progress, out.bytes.len(), out.count);
        match self.walk.cold.attempt(slot.key(), slot.has_runs(), || {
            out.continue_value(slot, &mut self.progress, self.clock_offset_ms)
        }) {
            Some(false) => {}
            Some(true) => {
                self.progress = Progress::default();
                self.walk.cold.release_runs();
                self.queue.pop().into_iter().for_each(|slot| garbage.add_slot(slot));
            }
            None => {
                let (progress, length, count) = before;
                self.progress = progress;
                out.bytes.truncate(length);
                out.count = count;
            }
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

impl Walks {
    /// Whether the scan's next page would be empty because it waits for values from disk.
    pub fn feed_scan_awaits_disk(&self, id: u64) -> bool {
        let waits = |scan: &Scan| scan.ahead.is_empty() && !scan.can_step() && !scan.walk.cold.is_empty();
        self.scans.iter().any(|scan| scan.id == id && waits(scan))
    }

    /// The damaged value without which the scan cannot end.
    pub fn feed_scan_damage(&self, id: u64) -> Option<&Damage> {
        self.scans.iter().find(|scan| scan.id == id)?.walk.cold.damage()
    }

    /// The number of scans that have not ended.
    pub fn feed_scan_count(&self) -> usize {
        self.scans.len()
    }
}

impl Walker<'_> {
    /// Starts a scan of the current state, replacing one with the same `id`. Until it ends, the old value of each overwritten key is kept.
    pub fn begin_feed_scan(&mut self, id: u64) {
        self.end_feed_scan(id);
        let (walk, queue, progress) = Default::default();
        self.store.walks.scans.push(Scan {
            id,
            walk,
            queue,
            progress,
            prepared: None,
            ahead: CopyAhead::default(),
            is_ahead: false,
            clock_offset_ms: self.store.clock_offset_ms,
        });
    }

    /// About `count` further changes, for the keys that `is_wanted` accepts. `None` if the scan has ended, as it does with its last page and
    /// when a snapshot is installed.
    pub fn feed_scan_page(
        &mut self,
        id: u64,
        count: usize,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Option<ScanPage> {
        let store = &mut *self.store;
        assert!(!store.is_evaluating(), "a scan must not see evaluated writes");
        let scan = store.walks.scans.iter_mut().find(|scan| scan.id == id)?;
        scan.copy_huge_value(&mut store.garbage);
        if let Some(changes) = scan.prepared.take() {
            return Some(ScanPage { changes, is_last: false });
        }
        if !scan.ahead.is_empty() {
            return Some(ScanPage { changes: scan.take_copied(count, is_wanted), is_last: false });
        }
        scan.follow_reader(&mut store.garbage, is_wanted);
        let mut out = Changes { cause: Cause::Scan, ..Changes::default() };
        let mut visited = 0;
        while out.count < count && out.bytes.len() < PAGE_BYTES && !scan.is_at_huge_value() {
            if !scan.can_step() {
                break;
            } else if !scan.queue.is_empty() {
                scan.describe_next(&mut out, &mut store.garbage);
            } else if visited < VISITED_MAX {
                visited += scan.refill_queue(&store.contents, &mut store.garbage, is_wanted);
            } else {
                break;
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
        for mut scan in self.store.walks.scans.extract_if(.., |scan| scan.id == id) {
            scan.walk.release(&mut self.store.garbage);
            scan.queue.into_iter().for_each(|slot| self.store.garbage.add_slot(slot));
        }
    }
}
