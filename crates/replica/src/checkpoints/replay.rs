//! Estimates how long a restart would spend applying a replica's log, and decides when that justifies a checkpoint.
//!
//! A log can be short and still slow to replay: a few `SUNIONSTORE`s of large sets take little space. So the replica adds up the estimated
//! cost of its entries, and [`Replay`] remembers that sum at each checkpoint. The difference is what a new checkpoint would save.

use crate::replica::Core;

/// A checkpoint must save this much replay for each byte of state. That is about twice what writing the byte takes.
const SAVED_NS_PER_BYTE: u64 = 10;
/// What a checkpoint costs besides its data, as bytes written: creating, syncing and renaming a file.
pub(crate) const CHECKPOINT_OVERHEAD_BYTES: u64 = 1 << 20;

/// Each field is the value that [`Core::applied_cost_ns`] had at some moment.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    /// At the checkpoint on disk, and at the newest one that was captured.
    durable: u64,
    captured: u64,
    /// At that capture, or at a later request for a checkpoint.
    requested: u64,
    /// When the node began to write its last checkpoints.
    stopping: Option<u64>,
}

impl Replay {
    pub(crate) fn on_captured(&mut self, cost_ns: u64) {
        self.captured = cost_ns;
        self.requested = cost_ns;
    }

    pub(crate) fn on_checkpointed(&mut self) {
        self.durable = self.captured;
    }

    pub(crate) fn on_installed(&mut self, cost_ns: u64) {
        self.on_captured(cost_ns);
        self.on_checkpointed();
    }

    pub(crate) fn on_requested(&mut self, cost_ns: u64) {
        self.requested = cost_ns;
    }

    /// The replay that a new checkpoint would save, or 0 if that is not worth its cost.
    #[inline]
    pub(crate) fn avoidable_ns(&self, core: &Core) -> u64 {
        let replay_ns = core.applied_cost_ns.wrapping_sub(self.requested);
        if replay_ns >= least_saving_ns(core) { replay_ns.min(u64::from(u32::MAX) << 16) } else { 0 }
    }

    /// The replay of the entries applied before the first call, if a checkpoint takes less time than that; otherwise 0.
    pub(crate) fn after_stop_ns(&mut self, core: &Core) -> u64 {
        let stopping = *self.stopping.get_or_insert(core.applied_cost_ns);
        let replay_ns = (stopping.wrapping_sub(self.durable) as i64).max(0) as u64;
        if replay_ns >= least_saving_ns(core) / 2 { replay_ns } else { 0 }
    }
}

fn least_saving_ns(core: &Core) -> u64 {
    (core.checkpoint_bytes() + CHECKPOINT_OVERHEAD_BYTES) * SAVED_NS_PER_BYTE
}
