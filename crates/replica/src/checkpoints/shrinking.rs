//! Gives a disk keyspace its disk space back after deletes, by replacing a checkpoint that is much larger than a new one would be, or
//! that keeps spill files which are no longer in use.
//!
//! Otherwise only the growth of the log causes a checkpoint, and a few deletes can remove gigabytes. A queue that is being drained would
//! outdate one checkpoint after the other, so the replica waits until its data has stopped shrinking quickly.
//!
//! A keyspace in memory does the same where disk space is short.

use keypact_data::Partition;
use keypact_shared::env::{Env, Shared};
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;

use crate::replica::Core;

/// The data is shrinking quickly if it loses over `1 / QUICK_DIVISOR` of its size in this time.
const INTERVAL_NS: u64 = 2_000 * MS;
const QUICK_DIVISOR: u64 = 64;
/// A checkpoint must free at least this fraction of `checkpoint_after_bytes`, or of the free space if that is short.
const GAIN_DIVISOR: u64 = 16;

/// Whether the disk is full, but has room for a checkpoint. One that does not fit would take the rest of it.
#[inline]
pub(crate) fn relieves_full_disk(core: &Core, shared: &Shared) -> bool {
    shared.disks.is_own_full() && has_room(core, shared)
}

fn has_room(core: &Core, shared: &Shared) -> bool {
    core.checkpoint_bytes() < shared.disks.available_bytes / 2
}

#[derive(Debug, Default)]
pub struct Shrinking {
    /// The size of the data in the checkpoint on disk.
    stored_bytes: u64,
    /// While that is too large: when to look again, and the size of the data at the last look.
    next_look: Option<(u64, u64)>,
    /// The size of the values on disk, and the time by which jobs should have given up the files of those that were deleted.
    linked_bytes: u64,
    settled_ns: u64,
}

/// Whether a checkpoint would free spill files of over `bytes`, or files that must go whatever their size.
fn frees_files(core: &Core, bytes: u64) -> bool {
    let storage = core.partition().filter(|_| core.links_checkpoints).map(Partition::storage);
    storage.is_some_and(|storage| storage.retired_file_bytes() > bytes || storage.has_retired_all_condemned())
}

impl Shrinking {
    /// The checkpoint on disk now has data of this size.
    pub fn on_stored(&mut self, bytes: u64) {
        self.stored_bytes = bytes;
        self.next_look = None;
    }

    /// Whether the checkpoint on disk takes space that is missed, and another would fit. A disk stops being full long before a queue has
    /// drained, so it is enough that the checkpoint is large beside the free space.
    #[inline]
    pub(crate) fn is_space_short(&self, core: &Core, shared: &Shared) -> bool {
        let is_large = self.stored_bytes > shared.disks.available_bytes / GAIN_DIVISOR;
        (is_large || shared.disks.is_own_full()) && has_room(core, shared)
    }

    /// The least that replacing the checkpoint must free.
    fn gain_bytes_min(&self, core: &Core, env: &Env<'_>) -> u64 {
        let mut scale_bytes = env.config().checkpoint_after_bytes as u64;
        if self.is_space_short(core, env.shared) {
            scale_bytes = scale_bytes.min(env.shared.disks.available_bytes);
        }
        (core.checkpoint_bytes() / 2).max(scale_bytes / GAIN_DIVISOR)
    }

    /// Jobs free deleted values, and tell nobody when that leaves a file unused. So an idle replica must wake once more to look.
    fn follow_deletions(&mut self, core: &Core, env: &mut Env<'_>) {
        let linked_bytes = core.linked_bytes();
        if linked_bytes < self.linked_bytes {
            self.settled_ns = env.now_ns() + INTERVAL_NS;
        }
        self.linked_bytes = linked_bytes;
        if env.now_ns() < self.settled_ns {
            env.shared
                .timers
                .set_no_later(TimerKey::Replica(core.group, ReplicaTimer::Background), self.settled_ns);
        }
    }

    /// Whether a checkpoint should be requested now. None may be in progress.
    pub(crate) fn take_due(&mut self, core: &Core, env: &mut Env<'_>) -> bool {
        self.follow_deletions(core, env);
        // A partition that is lent cannot tell which files it has given up.
        if core.is_lent() {
            return false;
        }
        let bytes = core.checkpoint_bytes();
        let gain_bytes_min = self.gain_bytes_min(core, env);
        let is_urgent = relieves_full_disk(core, env.shared) && frees_files(core, 0);
        if self.stored_bytes <= bytes + gain_bytes_min && !is_urgent && !frees_files(core, bytes / 2) {
            self.next_look = None;
            return false;
        }
        let earlier = self.next_look.take_if(|(at_ns, _)| *at_ns <= env.now_ns());
        let (at_ns, _) = *self.next_look.get_or_insert((env.now_ns() + INTERVAL_NS, bytes));
        env.shared.timers.set_no_later(TimerKey::Replica(core.group, ReplicaTimer::Background), at_ns);
        earlier.is_some_and(|(_, earlier_bytes)| {
            is_urgent || earlier_bytes - earlier_bytes / QUICK_DIVISOR <= bytes
        })
    }
}
