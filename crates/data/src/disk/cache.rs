//! Keeps the runs of pages that commands have read from spill files, up to a limit that all partitions of a node share.
//!
//! A cached run is unchanged and still has its place on disk, so evicting it costs no write. The cache only keeps the pages alive. Their
//! readers find them through weak references.

use core::panic::{RefUnwindSafe, UnwindSafe};
use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::Relaxed;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::lock::{Lock, lock};

/// Names an entry. Tickets ascend in the order of use, and the default names none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Ticket(u64);

struct Entry {
    _pages: Arc<dyn Send + Sync + UnwindSafe + RefUnwindSafe>,
    bytes: u64,
}

#[derive(Default)]
struct Entries {
    by_use: BTreeMap<Ticket, Entry>,
    last: Ticket,
}

impl Entries {
    fn push(&mut self, entry: Entry) -> Ticket {
        self.last.0 += 1;
        self.by_use.insert(self.last, entry);
        self.last
    }
}

/// A cache that evicts its least recently used entry. Its limit is 0 at first.
#[derive(Default)]
pub(crate) struct Cache {
    entries: Lock<Entries>,
    bytes: AtomicU64,
    limit_bytes: AtomicU64,
}

impl Cache {
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Evicts what exceeds the new limit.
    pub(crate) fn set_limit(&self, bytes: u64) {
        self.limit_bytes.store(bytes, Relaxed);
        self.trim();
    }

    pub(crate) fn insert(
        &self,
        pages: Arc<dyn Send + Sync + UnwindSafe + RefUnwindSafe>,
        bytes: u64,
    ) -> Ticket {
        if bytes > self.limit_bytes.load(Relaxed) {
            return Ticket::default();
        }
        self.bytes.fetch_add(bytes, Relaxed);
        let ticket = lock(&self.entries).push(Entry { _pages: pages, bytes });
        self.trim();
        ticket
    }

    /// Makes an entry the most recently used one, unless it was evicted. Returns its new ticket.
    pub(crate) fn touch(&self, ticket: Ticket) -> Ticket {
        let mut entries = lock(&self.entries);
        if ticket == entries.last {
            return ticket;
        }
        entries.by_use.remove(&ticket).map_or_else(Ticket::default, |entry| entries.push(entry))
    }

    pub(crate) fn remove(&self, ticket: Ticket) {
        if ticket != Ticket::default() {
            let removed = lock(&self.entries).by_use.remove(&ticket);
            self.bytes.fetch_sub(removed.map_or(0, |entry| entry.bytes), Relaxed);
        }
    }

    fn trim(&self) {
        while self.bytes() > self.limit_bytes.load(Relaxed) {
            // The pages are freed after the lock is released.
            let Some((_, oldest)) = lock(&self.entries).by_use.pop_first() else { return };
            self.bytes.fetch_sub(oldest.bytes, Relaxed);
        }
    }
}

impl core::fmt::Debug for Cache {
    fn fmt(&self, out: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(out, "Cache({} bytes)", self.bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entry_is_evicted() {
        let cache = Cache::default();
        cache.set_limit(20);
        let pages = [Arc::new(1), Arc::new(2), Arc::new(3), Arc::new(4)];
        let kept = || pages.each_ref().map(|pages| Arc::strong_count(pages) > 1);
        let first = cache.insert(pages[0].clone(), 10);
        let second = cache.insert(pages[1].clone(), 10);
        let first = cache.touch(first);
        cache.insert(pages[2].clone(), 10);
        cache.insert(pages[3].clone(), 21);
        assert_eq!((kept(), cache.touch(second)), ([true, false, true, false], Ticket::default()));
        cache.remove(first);
        assert_eq!((kept(), cache.bytes()), ([false, false, true, false], 10));
        cache.set_limit(0);
        assert_eq!((kept(), cache.bytes()), ([false; 4], 0));
    }
}
