//! Has the allocator return its free memory at once while the process is near its ceiling.
//!
//! An allocator keeps free pages for a second or so, in case they are needed again. In that time, large commands can free and allocate
//! more than the whole budget. They do so on workers too, so a thread of its own watches the resident size.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use keypact_front::intake::claims::ceiling_bytes;
use keypact_node::NodeOptions;

use crate::platform;

/// Purging begins this far below the ceiling, or at seven eighths of it if that is lower.
const MARGIN_BYTES: u64 = 96 << 20;
/// The thread looks again before a process that grows this fast has reached that level.
const GROWTH_BYTES_PER_MS: u64 = 4 << 20;
const INTERVAL_MS: (u64, u64) = (5, 250);

/// The thread ends when this is dropped.
#[derive(Default)]
pub(crate) struct Purger {
    level_bytes: Arc<AtomicU64>,
}

impl Purger {
    pub(super) fn start(&self, purge: fn(), options: &NodeOptions) -> io::Result<()> {
        self.follow(options);
        let level_bytes = Arc::downgrade(&self.level_bytes);
        std::thread::Builder::new()
            .name("memory".to_owned())
            .spawn(move || watch(&level_bytes, purge))
            .map(drop)
    }

    /// Follows a change of the limits.
    pub(super) fn follow(&self, options: &NodeOptions) {
        let ceiling = ceiling_bytes(options);
        self.level_bytes.store(ceiling - MARGIN_BYTES.clamp(ceiling / 8, ceiling / 2), Relaxed);
    }
}

fn watch(level_bytes: &Weak<AtomicU64>, purge: fn()) {
    let mut purged_bytes = 0;
    while let Some(level_bytes) = level_bytes.upgrade().map(|level| level.load(Relaxed)) {
        let resident_bytes = platform::memory::resident_bytes().unwrap_or(0);
        // A process that is large but steady is reusing its free pages.
        if resident_bytes > level_bytes.max(purged_bytes + GROWTH_BYTES_PER_MS) {
            purge();
            purged_bytes = platform::memory::resident_bytes().unwrap_or(0);
        }
        purged_bytes = purged_bytes.min(resident_bytes);
        let interval_ms = level_bytes.saturating_sub(resident_bytes) / GROWTH_BYTES_PER_MS;
        std::thread::sleep(Duration::from_millis(interval_ms.clamp(INTERVAL_MS.0, INTERVAL_MS.1)));
    }
}
