//! How long a restart would spend applying a replica's log, and when that justifies a checkpoint.

use super::Replica;
use crate::env::Env;

/// A checkpoint must save this much replay for each byte of state. That is about twice what writing the byte takes.
const SAVED_NS_PER_BYTE: u64 = 10;
/// What a checkpoint costs besides its data, as bytes written: creating, syncing and renaming a file.
pub(crate) const CHECKPOINT_OVERHEAD_BYTES: u64 = 1 << 20;

/// Values of [`Replica::applied_cost_ns`].
#[derive(Debug, Default)]
pub(super) struct Replay {
    /// At the checkpoint on disk, and at the newest one that was captured.
    durable: u64,
    captured: u64,
    /// At that capture, or at a later request for a checkpoint.
    requested: u64,
    /// When the node began to write its last checkpoints.
    stopping: Option<u64>,
}

impl Replay {
    pub(super) fn on_captured(&mut self, cost_ns: u64) {
        (self.captured, self.requested) = (cost_ns, cost_ns);
    }

    pub(super) fn on_checkpointed(&mut self) {
        self.durable = self.captured;
    }

    pub(super) fn on_installed(&mut self, cost_ns: u64) {
        self.on_captured(cost_ns);
        self.on_checkpointed();
    }
}

impl Replica {
    fn least_saving_ns(&self) -> u64 {
        (self.checkpoint_bytes() + CHECKPOINT_OVERHEAD_BYTES) * SAVED_NS_PER_BYTE
    }

    /// The replay that a new checkpoint would save; 0 unless one can begin and is worth its cost.
    #[inline]
    pub(crate) fn avoidable_replay_ns(&self) -> u64 {
        let replay_ns = self.applied_cost_ns.wrapping_sub(self.replay.requested);
        let is_worthwhile = replay_ns >= self.least_saving_ns() && !self.is_checkpointing();
        if is_worthwhile { replay_ns.min(u64::from(u32::MAX) << 16) } else { 0 }
    }

    pub(crate) fn shorten_replay(&mut self, env: &mut Env<'_>) {
        self.replay.requested = self.applied_cost_ns;
        self.compact(env);
    }

    /// The replay of the entries applied before the first call, if a checkpoint takes less time than that; otherwise 0.
    pub(crate) fn replay_after_stop_ns(&mut self) -> u64 {
        let stopping = *self.replay.stopping.get_or_insert(self.applied_cost_ns);
        let replay_ns = (stopping.wrapping_sub(self.replay.durable) as i64).max(0) as u64;
        if replay_ns >= self.least_saving_ns() / 2 { replay_ns } else { 0 }
    }
}
