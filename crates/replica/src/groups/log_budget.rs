//! Chooses the groups to checkpoint when the logs of all groups together outgrow their share of the memory budget, or would take
//! too long to replay.

use core::cmp::Reverse;

use keypact_shared::env::Env;
use keypact_support::sorted::CompactSort;
use keypact_support::units::MS;

use super::Groups;
use crate::checkpoints::replay::CHECKPOINT_OVERHEAD_BYTES;

/// The time between two choices, each of which looks at all groups, unless the logs grow fast.
const INTERVAL_NS: u64 = 10 * MS;
/// A node that stops writes no checkpoints to save less than this fraction of the limit on replay.
const STOP_DIVISOR: u64 = 20;

impl Groups {
    /// Once replay would exceed its limit, halves it by checkpoints of the groups that contribute the most.
    pub(super) fn shorten_replay(&mut self, env: &mut Env<'_>) {
        let limit_ns = env.shared.options.replay_limit_ms.saturating_mul(MS);
        if self.replay_ns <= limit_ns {
            return;
        }
        let costly = self.slots.iter().filter(|(_, slot)| slot.replay_ns > 0);
        let mut costly: Vec<_> = costly.map(|(group, slot)| (Reverse(slot.replay_ns), *group)).collect();
        costly.compact_sort();
        let mut left_ns = self.replay_ns;
        for (Reverse(replay_ns), group) in costly {
            let replica = self.activate(group, env.shared).expect("it was just listed");
            if replica.storage.is_sending_links(&replica.core, env) {
                replica.storage.checkpoints.replay.on_requested(replica.core.applied_cost_ns);
            } else {
                replica.shorten_replay(env);
            }
            left_ns -= replay_ns;
            if left_ns <= limit_ns / 2 {
                break;
            }
        }
    }

    /// Requests the checkpoints that shorten the next start. Returns how many remain, and the replay that they save.
    pub fn checkpoint_before_stop(&mut self, env: &mut Env<'_>) -> (usize, u64) {
        let all = self.unordered_mut().map(|replica| {
            (replica.group(), replica.storage.checkpoints.replay.after_stop_ns(&replica.core))
        });
        let mut costly: Vec<_> = all.filter(|(_, replay_ns)| *replay_ns > 0).collect();
        let total_ns = costly.iter().fold(0, |sum: u64, (_, replay_ns)| sum.saturating_add(*replay_ns));
        if total_ns / MS < env.shared.options.replay_limit_ms / STOP_DIVISOR {
            return (0, 0);
        }
        costly.compact_sort_by_key(|(group, replay_ns)| (Reverse(*replay_ns), *group));
        for (group, _) in &costly {
            let replica = self.activate(*group, env.shared).expect("it was just listed");
            if !replica.storage.checkpoints.is_in_progress() {
                replica.shorten_replay(env);
            }
        }
        (costly.len(), total_ns)
    }

    /// Checkpoints the groups that release the most log for each byte written.
    pub(super) fn shorten_logs(&mut self, env: &mut Env<'_>) {
        let mut excess = env.shared.memory.excess_log_bytes();
        let (next_ns, next_excess) = self.next_shortening;
        if excess == 0 || (env.now_ns() < next_ns && excess < next_excess) {
            return;
        }
        self.next_shortening = (env.now_ns() + INTERVAL_NS, excess + env.shared.memory.budget().logs / 16);
        let candidates = self.iter().filter_map(|replica| {
            let bytes = replica.account.releasable_log_bytes(&replica.core, &env.shared.memory)?;
            let gain = (u128::from(bytes) << 32)
                / u128::from(replica.core.checkpoint_bytes() + CHECKPOINT_OVERHEAD_BYTES);
            Some((Reverse(gain), replica.group(), bytes))
        });
        let mut candidates: Vec<_> = candidates.collect();
        candidates.compact_sort();
        for (_, group, bytes) in candidates {
            self.activate(group, env.shared).expect("it was just listed").force_checkpoint(env);
            excess = excess.saturating_sub(bytes);
            if excess == 0 {
                break;
            }
        }
    }
}
