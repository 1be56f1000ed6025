//! Measures how much of a second copy a node can hold, and explains why a relocation does not fit.

use keypact_catalog::{Purpose, Relocation};
use keypact_router::Services;
use serde::{Deserialize, Serialize};

/// A disk that fills up is blamed on a copy only from this size on.
const DISK_SUSPECT_BYTES: u64 = 1 << 20;
/// The copy is in the log and in a checkpoint for a while.
const DISK_FACTOR: u64 = 2;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Headroom {
    /// The node's data, including the copies that are being made, but not those that are about to be dropped.
    pub(crate) used_bytes: u64,
    /// The most data that it can hold, if it knows a limit.
    pub(crate) limit_bytes: Option<u64>,
    /// Otherwise the limit follows from the memory of the machine or cgroup.
    is_maxmemory: bool,
    /// The free disk space above the reserve, if it is measured.
    pub(crate) disk_bytes: Option<u64>,
}

impl Headroom {
    pub(crate) fn local(cx: &Services<'_>) -> Headroom {
        let options = cx.options();
        let resources = cx.resources();
        let limit_bytes = resources.data_limit_bytes;
        Headroom {
            used_bytes: resources.lasting_bytes,
            limit_bytes: (options.maxmemory_bytes > 0 || options.memory_limit_bytes > 0)
                .then_some(limit_bytes),
            is_maxmemory: limit_bytes == options.maxmemory_bytes,
            disk_bytes: resources.disk_headroom_bytes,
        }
    }

    fn describe_limit(&self, limit_bytes: u64) -> String {
        match self.is_maxmemory {
            true => format!("its maxmemory is {}", size(limit_bytes)),
            false => format!("its memory allows {} of data", size(limit_bytes)),
        }
    }

    /// Why a copy of `stored_bytes`, of which `bytes` stay in memory, does not fit on the node.
    pub(crate) fn shortage(&self, node: u64, bytes: u64, stored_bytes: u64) -> Option<String> {
        let is_exceeded = |limit: &u64| bytes > 0 && self.used_bytes.saturating_add(bytes) > *limit;
        if let Some(limit) = self.limit_bytes.filter(is_exceeded) {
            let needed = size(bytes);
            let used = size(self.used_bytes);
            let limit = self.describe_limit(limit);
            return Some(format!(
                "the change does not fit in memory: node {node} needs {needed} for the second copy, uses {used}, and {limit}"
            ));
        }
        let needed =
            stored_bytes.saturating_mul(DISK_FACTOR).saturating_add(stored_bytes.saturating_sub(bytes));
        let free = self.disk_bytes.filter(|free| needed > *free)?;
        let needed = size(needed);
        let free = size(free);
        Some(format!(
            "the change does not fit on disk: node {node} needs {needed}, and has {free} free above its reserve"
        ))
    }
}

/// Splits keep partitions small, so they go on near a limit, like the merges that undo them.
pub(crate) fn must_fit(purpose: &Purpose) -> bool {
    !purpose.is_automatic() && !matches!(purpose, Purpose::Split { .. })
}

/// Why this node cannot hold its part of a running copy any more. It takes O(1) while the copy fits.
pub(super) fn exhaustion(cx: &Services<'_>, relocation: &Relocation) -> Option<String> {
    let headroom = Headroom::local(cx);
    let node = cx.id().0;
    let exceeded = headroom.limit_bytes.filter(|limit| headroom.used_bytes > *limit);
    if !must_fit(&relocation.purpose) || (exceeded.is_none() && !cx.has_full_disk(cx.id())) {
        return None;
    }
    let targets = relocation.targets.iter().filter_map(|target| cx.replica(*target));
    let bytes: u64 = targets.map(|target| target.core.memory_bytes()).sum();
    match exceeded {
        Some(limit) if bytes > 0 => Some(format!(
            "node {node} ran out of memory: it uses {}, of which the second copy takes {}, and {}",
            size(headroom.used_bytes),
            size(bytes),
            headroom.describe_limit(limit)
        )),
        _ => (bytes >= DISK_SUSPECT_BYTES).then(|| format!("node {node} ran out of disk space")),
    }
}

/// Such as `1.5 GiB`.
pub(crate) fn size(bytes: u64) -> String {
    let unit = [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(|(shift, _)| bytes >> shift > 0);
    unit.map_or(format!("{bytes} B"), |(shift, unit)| {
        let tenths = (u128::from(bytes) * 10 + (1 << (shift - 1))) >> shift;
        format!("{}.{} {unit}", tenths / 10, tenths % 10)
    })
}
