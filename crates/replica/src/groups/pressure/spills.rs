//! Chooses the replicas of disk keyspaces that write values to disk, when those take more than [their memory](keypact_shared::resources::capacity::spills).

use keypact_shared::env::Env;
use keypact_support::sorted::CompactSort;

use crate::groups::Groups;

/// The most replicas that write at a time.
const WRITERS_MAX: usize = 4;

/// Asks the replicas that have the most, and the longest unused, values in memory. It takes O(1) time unless there is a surplus.
pub(super) fn request(groups: &mut Groups, env: &mut Env<'_>) {
    let shared = &mut *env.shared;
    let now_ns = env.context.now_ns;
    shared.spills.update(&shared.options, shared.memory.budget(), &mut shared.used_memory);
    let mut surplus_bytes = shared.spills.surplus_bytes;
    let mut writers = 0;
    let mut candidates = Vec::new();
    if surplus_bytes == 0 {
        return;
    }
    for replica in shared.spills.groups.iter().filter_map(|group| groups.get(*group)) {
        let bytes = replica.evictions.spillable_bytes();
        if let Some(freed_bytes) = replica.residency.freeing_bytes() {
            // A job may keep the partition for long, so nothing waits for such a replica.
            if !replica.core.is_lent() {
                surplus_bytes = surplus_bytes.saturating_sub(freed_bytes);
                writers += 1;
            }
        } else if let Some(idle_ns) = replica.residency.idle_ns(now_ns).filter(|_| bytes > 0) {
            candidates.push((u128::from(bytes) * u128::from(idle_ns), replica.group(), bytes));
        }
    }
    candidates.compact_sort();
    for (_, group, bytes) in candidates.into_iter().rev().take(WRITERS_MAX.saturating_sub(writers)) {
        if surplus_bytes > 0 {
            let replica = groups.activate(group, shared).expect("it was just listed");
            surplus_bytes -= replica.residency.request_spill(surplus_bytes.min(bytes));
        }
    }
}
