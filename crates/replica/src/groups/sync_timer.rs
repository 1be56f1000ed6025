//! Times the syncs of the write-ahead log, by which the peers recognize a [slow disk](keypact_shared::peers::slowness), and which the
//! [timeouts follow](keypact_shared::peers::delays).

use keypact_shared::peers::slowness::Samples;
use keypact_support::units::MS;

/// A large write is no sign of a slow disk, so each byte may take this long: 20 MB a second.
const BYTE_NS: u64 = 50;
/// The configured timeouts cover shorter syncs.
const SLOW_MS: u64 = 100;
/// A slow disk counts as fast again once it has been idle for this long.
const REMEMBERED_NS: u64 = 30_000 * MS;

#[derive(Debug, Default)]
pub struct SyncTimer {
    /// Since when a group has waited for the next sync.
    began_ns: Option<u64>,
    /// What was logged during the previous sync, and is therefore part of this one.
    carried_bytes: usize,
    pub samples: Samples,
    /// The most time that the running sync can have taken, unless the process was paused meanwhile.
    observed_ns: u64,
    /// The whole durations of the recent syncs without such pauses, and that of the last.
    durations: Samples,
    last_ms: u64,
}

impl SyncTimer {
    #[inline]
    pub(super) fn is_running(&self) -> bool {
        self.began_ns.is_some()
    }

    pub(super) fn begin(&mut self, now_ns: u64) {
        self.began_ns = Some(now_ns);
    }

    /// Call it once in each round of pings. Returns for how long the current sync has run, or 0 if it is not slow yet.
    pub fn observe(&mut self, round_ns: u64, now_ns: u64) -> u64 {
        let Some(began_ns) = self.began_ns else { return 0 };
        self.observed_ns += 2 * round_ns;
        if_slow(now_ns.saturating_sub(began_ns).min(self.observed_ns) / MS)
    }

    /// How long the recent syncs took, or 0 if they were fast. One slow sync counts at once, and only until the next.
    pub fn slow_sync_ms(&self, now_ns: u64) -> u64 {
        let median_ms = self.durations.median_ms(now_ns.saturating_sub(REMEMBERED_NS));
        median_ms.map_or(0, |median_ms| if_slow(median_ms.max(self.last_ms)))
    }

    /// A sync has ended. `bytes` were logged since the previous one.
    pub(super) fn end(&mut self, bytes: usize, now_ns: u64) {
        let allowed_ns = (core::mem::replace(&mut self.carried_bytes, bytes) + bytes) as u64 * BYTE_NS;
        if let Some(began_ns) = self.began_ns.take() {
            self.samples.record(now_ns.saturating_sub(began_ns + allowed_ns) / MS, now_ns);
            self.last_ms = now_ns.saturating_sub(began_ns).min(core::mem::take(&mut self.observed_ns)) / MS;
            self.durations.record(self.last_ms, now_ns);
        }
    }
}

fn if_slow(sync_ms: u64) -> u64 {
    if sync_ms < SLOW_MS { 0 } else { sync_ms }
}
