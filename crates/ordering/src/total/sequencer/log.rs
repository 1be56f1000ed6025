//! The entries since the last checkpoint, in memory.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use keypact_protocol::{Lsn, RequestId};

use super::record::{Entry, Viewstamp};

/// An entry, the LSN of its record, and the local request that it answers.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) entry: Entry,
    pub(super) lsn: Lsn,
    pub(super) request: Option<RequestId>,
}

/// The consecutive entries that follow the checkpoint.
#[derive(Debug)]
pub(super) struct Log {
    base: Viewstamp,
    base_stamp_ms: u64,
    slots: VecDeque<Slot>,
    bytes: usize,
    /// The highest position that is durable on this member.
    durable: u64,
}

impl Log {
    pub(super) fn new(base: Viewstamp, base_stamp_ms: u64) -> Log {
        Log { base, base_stamp_ms, slots: VecDeque::new(), bytes: 0, durable: base.position }
    }

    pub(super) fn base(&self) -> Viewstamp {
        self.base
    }

    pub(super) fn base_stamp_ms(&self) -> u64 {
        self.base_stamp_ms
    }

    pub(super) fn last(&self) -> Viewstamp {
        self.slots.back().map_or(self.base, |slot| slot.entry.at)
    }

    pub(super) fn last_stamp_ms(&self) -> u64 {
        self.slots.back().map_or(self.base_stamp_ms, |slot| slot.entry.stamp_ms)
    }

    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    fn offset(&self, position: u64) -> Option<usize> {
        usize::try_from(position.checked_sub(self.base.position + 1)?).ok()
    }

    pub(super) fn slot(&self, position: u64) -> Option<&Slot> {
        self.slots.get(self.offset(position)?)
    }

    pub(super) fn take_request(&mut self, position: u64) -> Option<RequestId> {
        let offset = self.offset(position)?;
        self.slots.get_mut(offset)?.request.take()
    }

    /// Removes and returns all pending requests, in log order.
    pub(super) fn take_requests(&mut self) -> Vec<RequestId> {
        let requests = self.slots.iter_mut().filter_map(|slot| slot.request.take()).collect();
        assert!(self.slots.iter().all(|slot| slot.request.is_none()), "no request is still pending");
        requests
    }

    /// The viewstamp at `position`, if that is in the log or is the checkpoint's last.
    pub(super) fn at(&self, position: u64) -> Option<Viewstamp> {
        if position == self.base.position {
            return Some(self.base);
        }
        self.slot(position).map(|slot| slot.entry.at)
    }

    pub(super) fn push(&mut self, entry: Entry, lsn: Lsn, request: Option<RequestId>) {
        let last = self.last();
        assert!(entry.at.position == last.position + 1, "the log has no gap");
        assert!(entry.at.epoch >= last.epoch, "epochs never decrease along the log");
        assert!(self.slots.back().is_none_or(|slot| slot.lsn < lsn), "records are in log order");
        self.bytes += entry.len_bytes();
        self.slots.push_back(Slot { entry, lsn, request });
    }

    /// Removes the entries from `position` on, and returns their number.
    pub(super) fn truncate_from(&mut self, position: u64) -> u64 {
        let offset = self.offset(position).expect("compacted entries are never truncated");
        let cut = self.slots.drain(offset.min(self.slots.len())..);
        let mut count = 0;
        for slot in cut {
            assert!(slot.request.is_none(), "a truncated entry has no request");
            self.bytes -= slot.entry.len_bytes();
            count += 1;
        }
        self.durable = self.durable.min(position - 1);
        assert!(self.last().position < position, "the suffix was removed");
        count
    }

    /// Marks the entries whose records are at or before `lsn` as durable.
    pub(super) fn written(&mut self, lsn: Lsn) {
        while self.slot(self.durable + 1).is_some_and(|slot| slot.lsn <= lsn) {
            self.durable += 1;
        }
        assert!(self.durable <= self.last().position, "durable entries are in the log");
    }

    /// Removes the entries up to `position`, which a checkpoint now covers.
    pub(super) fn compact(&mut self, position: u64) {
        assert!(position <= self.durable, "a checkpoint covers only durable entries");
        while self.slots.front().is_some_and(|slot| slot.entry.at.position <= position) {
            let slot = self.slots.pop_front().expect("the log is not empty");
            assert!(slot.request.is_none(), "a compacted entry was delivered");
            self.bytes -= slot.entry.len_bytes();
            (self.base, self.base_stamp_ms) = (slot.entry.at, slot.entry.stamp_ms);
        }
        assert!(self.base.position == position, "a checkpoint ends at an entry");
    }

    /// Replaces the log with an empty one that follows a snapshot ending at `base`.
    pub(super) fn reset(&mut self, base: Viewstamp, stamp_ms: u64) {
        assert!(self.slots.iter().all(|slot| slot.request.is_none()), "a replaced entry has no request");
        *self = Log::new(base, stamp_ms);
        assert!(self.is_empty() && self.bytes == 0, "the log is empty after a snapshot");
    }

    /// Up to `max_count` entries from position `from` that fit in `max_bytes`. The first is included whatever
    /// its size.
    pub(super) fn batch(&self, from: u64, max_bytes: usize, max_count: u64) -> Vec<Entry> {
        let Some(offset) = self.offset(from) else { return Vec::new() };
        let mut bytes = 0;
        let mut batch = Vec::new();
        for slot in self.slots.iter().skip(offset).take(usize::try_from(max_count).unwrap_or(usize::MAX)) {
            bytes += slot.entry.len_bytes();
            if bytes > max_bytes && !batch.is_empty() {
                break;
            }
            batch.push(slot.entry.clone());
        }
        assert!(batch.len() as u64 <= max_count, "a batch is within its limit");
        assert!(
            batch.first().is_none_or(|entry: &Entry| entry.at.position == from),
            "a batch starts at `from`"
        );
        batch
    }

    pub(super) fn assert_invariants(&self) {
        let len = self.slots.len() as u64;
        assert!(self.last().position == self.base.position + len, "positions have no gap");
        assert!(
            self.base.position <= self.durable && self.durable <= self.last().position,
            "the durable position is within the log"
        );
        assert!(self.bytes >= self.slots.len(), "each entry has bytes");
        assert!(self.base_stamp_ms <= self.last_stamp_ms(), "timestamps never decrease along the log");
        assert!(self.base.epoch <= self.last().epoch, "epochs never decrease along the log");
    }
}
