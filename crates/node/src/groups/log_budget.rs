//! Chooses the groups to checkpoint when the logs of all groups together outgrow their share of the memory budget.

use core::cmp::Reverse;

use super::Groups;
use crate::env::{Env, MS};

/// The time between two choices, each of which looks at all groups, unless the logs grow fast.
const INTERVAL_NS: u64 = 10 * MS;
/// What a checkpoint costs besides its data, as bytes written: creating, syncing and renaming a file.
const CHECKPOINT_OVERHEAD_BYTES: u64 = 1 << 20;

impl Groups {
    /// Checkpoints the groups that release the most log for each byte written.
    pub(super) fn shorten_logs(&mut self, env: &mut Env<'_>) {
        let mut excess = env.shared.memory.excess_log_bytes();
        let (next_ns, next_excess) = self.next_shortening;
        if excess == 0 || (env.now_ns() < next_ns && excess < next_excess) {
            return;
        }
        self.next_shortening = (env.now_ns() + INTERVAL_NS, excess + env.shared.memory.budget().logs / 16);
        let candidates = self.iter().filter_map(|replica| {
            let bytes = replica.releasable_log_bytes(&env.shared.memory)?;
            let gain =
                (u128::from(bytes) << 32) / u128::from(replica.memory_bytes() + CHECKPOINT_OVERHEAD_BYTES);
            Some((Reverse(gain), replica.group(), bytes))
        });
        let mut candidates: Vec<_> = candidates.collect();
        candidates.sort_unstable();
        for (_, group, bytes) in candidates {
            self.activate(group, env.shared).expect("it was just listed").force_checkpoint(env);
            excess = excess.saturating_sub(bytes);
            if excess == 0 {
                break;
            }
        }
    }
}
