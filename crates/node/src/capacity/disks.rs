//! Which nodes have a full disk, and which groups continue without them.
//!
//! A group *bypasses* a full node if its other members can commit by themselves. The node then gives up its role, gets no entries and
//! forwards its clients' commands. To the protocols that is a planned handover and message loss, so safety does not depend on it.
//!
//! A group that cannot bypass its full nodes replicates to them out of their reserve, and takes only writes that free space.

use std::collections::{BTreeMap, BTreeSet};

use keypact_protocol::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use super::Message;
use crate::catalog::{GroupDescriptor, PlacementState, Replication};
use crate::env::{Env, Shared};

/// A message of this size is taken even by an exhausted disk: elections and `FLUSHALL` need no more.
const SMALL_MESSAGE_BYTES: u64 = 4 << 10;
/// An incoming snapshot leaves this much of the disk free.
const SNAPSHOT_MARGIN_BYTES: u64 = 1 << 20;

/// How much room a node's disk has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DiskSpace {
    /// More than its reserve.
    #[default]
    Ample,
    /// Less than its reserve.
    Full,
    /// Too little for another log segment.
    Exhausted,
}

#[derive(Debug)]
pub(crate) struct FullPeer {
    pub(crate) space: DiskSpace,
    pub(crate) shrunk_groups: BTreeSet<GroupId>,
    pub(crate) heard_ns: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Disks {
    pub(crate) own: DiskSpace,
    /// As last measured, less the snapshot chunks taken since.
    pub(crate) available_bytes: u64,
    /// The free space above the reserve, if the driver measures it.
    pub(crate) headroom_bytes: Option<u64>,
    /// The size of the entries taken since the disk became exhausted.
    overdraft_bytes: u64,
    /// Bypassing groups from which this node takes data nevertheless, because catching up frees space.
    pub(crate) shrunk_groups: BTreeSet<GroupId>,
    /// `own` has changed since the last tick.
    has_changed: bool,
    /// What the peers were last told.
    pub(crate) announced: DiskSpace,
    /// Some local replica has yet to rejoin its group.
    pub(crate) has_bypassed_replicas: bool,
    pub(crate) peers: BTreeMap<NodeId, FullPeer>,
}

impl Disks {
    pub(crate) fn set_own(&mut self, space: DiskSpace, available_bytes: u64) {
        self.available_bytes = available_bytes;
        if core::mem::replace(&mut self.own, space) != space {
            (self.has_changed, self.overdraft_bytes) = (true, 0);
        }
    }

    #[inline]
    pub(crate) fn take_change(&mut self) -> bool {
        core::mem::take(&mut self.has_changed)
    }

    pub(crate) fn is_own_full(&self) -> bool {
        self.own != DiskSpace::Ample
    }

    #[inline]
    pub(crate) fn is_own_exhausted(&self) -> bool {
        self.own == DiskSpace::Exhausted
    }

    #[inline]
    pub(crate) fn is_any_full(&self) -> bool {
        self.is_own_full() || !self.peers.is_empty()
    }
}

impl Shared {
    /// A peer that is down counts as having space: its groups fare as they do without a full disk.
    pub(crate) fn disk_space(&self, node: NodeId) -> DiskSpace {
        if node == self.options.config.id {
            return self.disks.own;
        }
        let peer = self.disks.peers.get(&node).filter(|_| self.peers.is_alive(node));
        peer.map_or(DiskSpace::Ample, |peer| peer.space)
    }

    /// Whether the node is alive and has space.
    pub(crate) fn can_store(&self, node: NodeId) -> bool {
        self.disk_space(node) == DiskSpace::Ample
            && (node == self.options.config.id || self.peers.is_alive(node))
    }

    /// Whether the members with space can commit by themselves, both before and after a move that is in progress.
    fn has_quorum_with_space(&self, descriptor: &GroupDescriptor) -> bool {
        [PlacementState::Joining, PlacementState::Leaving].into_iter().all(|absent| {
            let members = || descriptor.replicas.iter().filter(|placement| placement.state != absent);
            let count = members().count();
            let needed = match descriptor.policy.replication {
                Replication::Raft => count / 2 + 1,
                // A chain could shrink to one member, but should not give up most of its copies unasked.
                Replication::Chain => count.div_ceil(2),
                Replication::LeaderFollower | Replication::Gossip => {
                    count.min(usize::from(descriptor.policy.acks) + 1)
                }
            };
            members().filter(|placement| self.can_store(placement.node)).count() >= needed
        })
    }

    /// The state of the fullest disk that a write to the group would reach.
    pub(crate) fn group_disk_space(&self, group: GroupId) -> DiskSpace {
        let descriptor =
            self.catalog.group(group).filter(|descriptor| !self.has_quorum_with_space(descriptor));
        let members = descriptor.into_iter().flat_map(|descriptor| &descriptor.replicas);
        members.map(|placement| self.disk_space(placement.node)).max().unwrap_or_default()
    }

    pub(crate) fn bypasses(&self, group: GroupId, node: NodeId) -> bool {
        self.disk_space(node) != DiskSpace::Ample
            && self.catalog.group(group).is_some_and(|descriptor| self.has_quorum_with_space(descriptor))
    }

    /// Whether the group's entries and snapshots are kept from this peer.
    #[inline]
    pub(crate) fn withholds(&self, group: GroupId, to: NodeId) -> bool {
        self.disks.peers.get(&to).is_some_and(|peer| !peer.shrunk_groups.contains(&group))
            && self.bypasses(group, to)
    }

    /// Whether a node with an exhausted disk takes entries or a snapshot chunk of this size. One that has fallen behind may be sent
    /// far more than fits, and a failed write would stop it. Entries go into log segments that are already allocated.
    pub(crate) fn exhausted_disk_takes(&mut self, bytes: u64, is_snapshot: bool) -> bool {
        let disks = &mut self.disks;
        if !super::is_supported(&self.catalog) {
            true
        } else if is_snapshot {
            let fits = bytes + SNAPSHOT_MARGIN_BYTES <= disks.available_bytes;
            disks.available_bytes -= if fits { bytes } else { 0 };
            fits
        } else {
            let fits = bytes <= SMALL_MESSAGE_BYTES
                || disks.overdraft_bytes + bytes <= self.options.log_segment_bytes / 2;
            disks.overdraft_bytes += if fits { bytes } else { 0 };
            fits
        }
    }
}

/// Tells a peer that has just connected, before it starts to send what this node has missed.
pub(crate) fn greet(peer: NodeId, env: &mut Env<'_>) {
    if env.shared.disks.is_own_full() && super::is_supported(&env.shared.catalog) {
        report(env.shared).send(peer, env);
    }
}

pub(crate) fn report(shared: &Shared) -> Message {
    let shrunk_groups = shared.disks.shrunk_groups.iter().map(|group| group.0).collect();
    Message::Disk { space: shared.disks.own, shrunk_groups }
}
