//! Which nodes have a full disk, and which groups continue without them.
//!
//! A group *bypasses* a full node if its other members can commit by themselves. The node then gives up its role, gets no entries and
//! forwards its clients' commands. To the protocols that is a planned handover and message loss, so safety does not depend on it.
//!
//! A group that cannot bypass its full nodes replicates to them out of their reserve, and takes only writes that free space.

use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::{SortedMap, SortedSet};

use crate::wire::capacity::DiskSpace;

/// A message of this size is taken even by an exhausted disk: elections and `FLUSHALL` need no more.
const SMALL_MESSAGE_BYTES: u64 = 4 << 10;
/// An incoming snapshot leaves this much of the disk free.
const SNAPSHOT_MARGIN_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub struct FullPeer {
    pub space: DiskSpace,
    pub shrunk_groups: SortedSet<GroupId>,
    pub reported_ns: u64,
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
    /// Some local replica has yet to rejoin its group.
    pub has_bypassed_replicas: bool,
    pub peers: SortedMap<NodeId, FullPeer>,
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
