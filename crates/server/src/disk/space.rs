//! Measures the free space of the data directory's file system, for the front end to act on.

use std::io;
use std::path::Path;

use keypact_front::disk::DiskUsage;

use crate::Limits;

const MIB: u64 = 1 << 20;

/// With less free space than this, the disk could be full before the log has grown.
const SCARCE_BYTES: u64 = 1 << 30;

/// Whether the logs of `cores` nodes should each take the space of two segments now. They do not take the last of it, which
/// checkpoints need too.
pub(crate) fn should_preallocate(
    usage: DiskUsage,
    reserve_bytes: u64,
    segment_bytes: u64,
    cores: u64,
) -> bool {
    let is_scarce = usage.available_bytes < SCARCE_BYTES.max(reserve_bytes.saturating_mul(2));
    is_scarce && usage.available_bytes / cores >= segment_bytes.saturating_mul(4)
}

pub(crate) fn measure(directory: &Path) -> io::Result<DiskUsage> {
    let statistics = rustix::fs::statvfs(directory)?;
    if statistics.f_blocks == 0 {
        return Err(io::Error::other("the file system reports no size"));
    }
    let bytes = |blocks: u64| blocks.saturating_mul(statistics.f_frsize);
    Ok(DiskUsage { available_bytes: bytes(statistics.f_bavail), total_bytes: bytes(statistics.f_blocks) })
}

/// Scales the default sizes of the log down to a small file system, which they would fill by themselves. Returns how far the
/// log's limit may grow with the data; one that the operator has set does not. The logs of `cores` nodes share the file system.
pub(crate) fn fit_log(usage: DiskUsage, cores: u64, limits: &mut Limits) -> u64 {
    let defaults = Limits::default();
    let share_bytes = usage.total_bytes / cores;
    if limits.segment_bytes == defaults.segment_bytes {
        limits.segment_bytes = (share_bytes / 32 / MIB * MIB).clamp(MIB, defaults.segment_bytes);
    }
    if limits.log_bytes != defaults.log_bytes {
        return 0;
    }
    limits.log_bytes = (share_bytes / 8).max(limits.segment_bytes.saturating_mul(2)).min(defaults.log_bytes);
    share_bytes / 4
}
