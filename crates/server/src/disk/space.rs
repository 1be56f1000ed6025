//! Measures the free space of the data directory's file system, for the front end to act on.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use keypact_front::disk::DiskUsage;

use crate::Limits;
use crate::runtime::engine::Engine;

const MIB: u64 = 1 << 20;
/// The next measurement comes before writes at this rate could reach the reserve, within [`INTERVAL_MS`].
const FASTEST_BYTES_PER_MS: u64 = 4 * MIB;

const INTERVAL_MS: (u64, u64) = (20, 250);

pub(crate) fn measure(directory: &Path) -> io::Result<DiskUsage> {
    let statistics = rustix::fs::statvfs(directory)?;
    if statistics.f_blocks == 0 {
        return Err(io::Error::other("the file system reports no size"));
    }
    let bytes = |blocks: u64| blocks.saturating_mul(statistics.f_frsize);
    Ok(DiskUsage { available_bytes: bytes(statistics.f_bavail), total_bytes: bytes(statistics.f_blocks) })
}

/// Scales the default sizes of the log down to a small file system, which they would fill by themselves. Returns how far the
/// log's limit may grow with the data; one that the operator has set does not.
pub(crate) fn fit_log(usage: DiskUsage, limits: &mut Limits) -> u64 {
    let defaults = Limits::default();
    if limits.segment_bytes == defaults.segment_bytes {
        limits.segment_bytes = (usage.total_bytes / 32 / MIB * MIB).clamp(MIB, defaults.segment_bytes);
    }
    if limits.log_bytes != defaults.log_bytes {
        return 0;
    }
    limits.log_bytes =
        (usage.total_bytes / 8).max(limits.segment_bytes.saturating_mul(2)).min(defaults.log_bytes);
    usage.total_bytes / 4
}

impl Engine {
    pub(crate) async fn watch_space(self: Rc<Self>, directory: PathBuf) {
        loop {
            let (directory, mut wait_ms) = (directory.clone(), INTERVAL_MS.1);
            // A network file system can take long to answer.
            if let Ok(Ok(usage)) = tokio::task::spawn_blocking(move || measure(&directory)).await {
                let core = &mut *self.core.borrow_mut();
                core.front.space.update(usage, &mut core.front.host, &core.front.setup);
                wait_ms = usage.available_bytes.saturating_sub(core.front.space.reserve_bytes)
                    / FASTEST_BYTES_PER_MS;
                if core.io().links.has_work() || !core.front.host.inbox.is_empty() {
                    self.touch();
                }
            }
            tokio::time::sleep(Duration::from_millis(wait_ms.clamp(INTERVAL_MS.0, INTERVAL_MS.1))).await;
        }
    }
}
