//! Which nodes have a full disk, and which groups continue without them.
//!
//! A group *bypasses* a full node if its other members can commit by themselves. The node then gives up its role, gets no entries and
//! forwards its clients' commands. To the protocols that is a planned handover and message loss, so safety does not depend on it.
//!
//! A group that cannot bypass its full nodes replicates to them out of their reserve, and takes only writes that free space.
//! Workers' scripts may also add a little, which a [`DiskCredit`] bounds.

use keypact_data::internal::{DiskCredit, DiskDebt};
use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use crate::wire::capacity::DiskSpace;

/// A message of this size is taken even by an exhausted disk: elections and `FLUSHALL` need no more.
const SMALL_MESSAGE_BYTES: u64 = 4 << 10;
/// An incoming snapshot leaves this much of the disk free.
const SNAPSHOT_MARGIN_BYTES: u64 = 1 << 20;
/// A disk that is full but not exhausted has at least this much free.
const FULL_DISK_BYTES_MIN: u64 = 2 << 20;
/// Writes that were admitted before a disk became full may arrive for this long.
const SETTLING_NS: u64 = 1_000 * MS;
/// Less growth than this never stops a worker.
const HARMLESS_GROWTH_BYTES: u64 = 512 << 10;

/// What a node reports besides the state of its disk.
#[derive(Clone, Copy, Debug)]
pub struct Reserve {
    pub available_bytes: u64,
    /// A group that the node leads has grown so far into a reserve that the rest is kept for removals.
    pub is_overgrown: bool,
}

impl Reserve {
    /// That of a peer before cluster version 6, which does not report it. With less space, its disk would be exhausted.
    pub fn assumed(log_segment_bytes: u64) -> Reserve {
        Reserve { available_bytes: log_segment_bytes + FULL_DISK_BYTES_MIN, is_overgrown: false }
    }
}

#[derive(Debug)]
pub struct FullPeer {
    pub space: DiskSpace,
    pub available_bytes: u64,
    pub shrunk_groups: SortedSet<GroupId>,
    pub reported_ns: u64,
}

/// The groups that a node leads and that write to a full disk.
pub struct LedGroups {
    pub groups: Vec<GroupId>,
    pub data_bytes: u64,
    /// The least free space among those disks.
    pub available_bytes: u64,
}

#[derive(Debug, Default)]
pub struct Disks {
    pub own: DiskSpace,
    /// As last measured, less the snapshot chunks taken since.
    pub available_bytes: u64,
    /// The free space above the reserve, if the driver measures it.
    pub headroom_bytes: Option<u64>,
    /// The size of the entries taken since the disk became exhausted.
    overdraft_bytes: u64,
    /// Bypassing groups from which this node takes data nevertheless, because catching up frees space.
    pub shrunk_groups: SortedSet<GroupId>,
    /// `own` has changed since the last tick.
    has_changed: bool,
    /// What the peers were last told.
    pub announced: DiskSpace,
    pub has_announced_overgrowth: bool,
    /// Some local replica has yet to rejoin its group.
    pub has_bypassed_replicas: bool,
    pub peers: SortedMap<NodeId, FullPeer>,
    /// The leaders that have reported overgrown groups, and when. Their own disks may have space.
    pub overgrown_peers: SortedMap<NodeId, u64>,
    debt: DiskDebt,
    /// The size of the node's data when it last had no debt.
    debt_free_data_bytes: u64,
    /// The groups that this node leads and that write to a full disk, when their earlier writes have arrived, and the least size of their data since.
    led_groups: Vec<GroupId>,
    settled_ns: u64,
    least_data_bytes: u64,
    is_overgrown: bool,
}

impl Disks {
    pub fn set_own(&mut self, space: DiskSpace, available_bytes: u64) {
        self.available_bytes = available_bytes;
        if self.own != space {
            self.own = space;
            self.has_changed = true;
            self.overdraft_bytes = 0;
        }
    }

    #[inline]
    pub fn take_change(&mut self) -> bool {
        core::mem::take(&mut self.has_changed)
    }

    /// Whether an exhausted disk takes entries or a snapshot chunk of this size. A node that has fallen behind may be sent far more than
    /// fits, and a failed write would stop it. Entries go into log segments that are already allocated.
    pub(crate) fn take_exhausted(&mut self, bytes: u64, is_snapshot: bool, log_segment_bytes: u64) -> bool {
        if is_snapshot {
            let fits = bytes + SNAPSHOT_MARGIN_BYTES <= self.available_bytes;
            self.available_bytes -= if fits { bytes } else { 0 };
            fits
        } else {
            let fits = bytes <= SMALL_MESSAGE_BYTES || self.overdraft_bytes + bytes <= log_segment_bytes / 2;
            self.overdraft_bytes += if fits { bytes } else { 0 };
            fits
        }
    }

    /// What requests may take of the reserves of these nodes, if one is full. An exhausted one does not count, since its groups bypass
    /// it or take no writes.
    pub(crate) fn credit(&self, nodes: impl Iterator<Item = NodeId>, own_id: NodeId) -> Option<DiskCredit> {
        let disk_of = |node: NodeId| match node == own_id {
            true => Some((self.own, self.available_bytes)),
            false => self.peers.get(&node).map(|peer| (peer.space, peer.available_bytes)),
        };
        let full = nodes.filter_map(disk_of).filter(|(space, _)| *space == DiskSpace::Full);
        let available_bytes = full.map(|(_, bytes)| bytes.max(FULL_DISK_BYTES_MIN)).min()?;
        Some(DiskCredit { available_bytes, debt: self.debt.clone() })
    }

    /// Takes from the scripts' debt what other commands have freed, given the size of the node's data. It ends when all disks have space.
    pub fn settle_debt(&mut self, data_bytes: u64) {
        let growth_bytes = data_bytes.saturating_sub(self.debt_free_data_bytes);
        self.debt.limit_to(if self.is_any_full() { growth_bytes } else { 0 });
        if self.debt.bytes() == 0 {
            self.debt_free_data_bytes = data_bytes;
        }
    }

    /// Follows the data of the groups that this node leads and that write to a full disk. Taking jobs can grow that without end too, for
    /// example under ever new keys. Followers do not measure it, because they also grow when they catch up.
    pub fn follow_growth(&mut self, led: LedGroups, log_segment_bytes: u64, now_ns: u64) {
        let LedGroups { groups: led, data_bytes, available_bytes } = led;
        if led != self.led_groups {
            self.led_groups = led;
            self.settled_ns = now_ns + SETTLING_NS;
        }
        let is_settled = now_ns >= self.settled_ns;
        self.least_data_bytes = if is_settled { self.least_data_bytes.min(data_bytes) } else { data_bytes };
        let usable_bytes = available_bytes.saturating_sub(log_segment_bytes + FULL_DISK_BYTES_MIN);
        // What is added must be logged, and then written to a checkpoint.
        let growth_bytes_max = (usable_bytes / 4).max(HARMLESS_GROWTH_BYTES);
        self.is_overgrown = data_bytes - self.least_data_bytes > growth_bytes_max;
    }

    /// What the log may take of this node's disk while a checkpoint of this size is written, so that it does not become exhausted. The
    /// disk need not be full yet, since the checkpoint itself may fill it.
    ///
    /// `None` if the free space is unknown, or if the checkpoint may never end, so that nothing should wait for it.
    pub fn log_bytes_beside(&self, checkpoint_bytes: u64, log_segment_bytes: u64) -> Option<u64> {
        let left_bytes = self.available_bytes.checked_sub(checkpoint_bytes).filter(|bytes| *bytes > 0)?;
        // One segment must stay free, and the log allocates another ahead of its use.
        let usable_bytes = left_bytes.saturating_sub(2 * log_segment_bytes + FULL_DISK_BYTES_MIN);
        Some(usable_bytes.max(log_segment_bytes / 2))
    }

    pub fn own_reserve(&self) -> Reserve {
        Reserve { available_bytes: self.available_bytes, is_overgrown: self.is_overgrown }
    }

    /// Whether some full disk takes nothing but removals.
    pub fn is_any_overgrown(&self) -> bool {
        self.is_overgrown || !self.overgrown_peers.is_empty()
    }

    pub fn is_own_full(&self) -> bool {
        self.own != DiskSpace::Ample
    }

    #[inline]
    pub fn is_own_exhausted(&self) -> bool {
        self.own == DiskSpace::Exhausted
    }

    #[inline]
    pub fn is_any_full(&self) -> bool {
        self.is_own_full() || !self.peers.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_checkpoint_that_will_fill_the_disk_limits_the_log() {
        let mut disks = Disks::default();
        assert_eq!(disks.log_bytes_beside(0, 2 * MIB), None);
        disks.set_own(DiskSpace::Ample, 36 * MIB);
        assert_eq!(disks.log_bytes_beside(20 * MIB, 2 * MIB), Some(10 * MIB));
        assert_eq!(disks.log_bytes_beside(40 * MIB, 2 * MIB), None);
    }
}
