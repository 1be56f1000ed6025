//! Gives a disk keyspace its disk space back after deletes, by replacing a checkpoint that is much larger than the data.
//!
//! Otherwise only the growth of the log causes a checkpoint, and a few deletes can remove gigabytes. A queue that is being drained would
//! outdate one checkpoint after the other, so the replica waits until its data has stopped shrinking quickly.

use keypact_shared::env::Env;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;

use crate::replica::Core;

/// The data is shrinking quickly if it loses over `1 / QUICK_DIVISOR` of its size in this time.
const INTERVAL_NS: u64 = 2_000 * MS;
const QUICK_DIVISOR: u64 = 64;
/// A checkpoint must free at least this fraction of `checkpoint_after_bytes`.
const GAIN_DIVISOR: u64 = 16;

#[derive(Debug, Default)]
pub struct Shrinking {
    /// The size of the data in the checkpoint on disk.
    stored_bytes: u64,
    /// While that is too large: when to look again, and the size of the data at the last look.
    next_look: Option<(u64, u64)>,
}

impl Shrinking {
    /// The checkpoint on disk now has data of this size.
    pub fn on_stored(&mut self, bytes: u64) {
        *self = Shrinking { stored_bytes: bytes, next_look: None };
    }

    /// Whether a checkpoint should be requested now. None may be in progress.
    pub(crate) fn take_due(&mut self, core: &Core, env: &mut Env<'_>) -> bool {
        let bytes = core.checkpoint_bytes();
        let gain_bytes_min = (bytes / 2).max(env.config().checkpoint_after_bytes as u64 / GAIN_DIVISOR);
        if self.stored_bytes <= bytes + gain_bytes_min {
            self.next_look = None;
            return false;
        }
        let earlier = self.next_look.take_if(|(at_ns, _)| *at_ns <= env.now_ns());
        let (at_ns, _) = *self.next_look.get_or_insert((env.now_ns() + INTERVAL_NS, bytes));
        env.shared.timers.set_no_later(TimerKey::Replica(core.group, ReplicaTimer::Background), at_ns);
        earlier.is_some_and(|(_, earlier_bytes)| earlier_bytes - earlier_bytes / QUICK_DIVISOR <= bytes)
    }
}
