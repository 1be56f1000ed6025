//! Decides which groups continue without a node whose [disk is full](crate::resources::capacity::disks).
//!
//! The answer depends on the disks' reports, the peers' liveness and the catalog. For example, a Raft group of three bypasses one full
//! node, but not while another member is down.

use keypact_catalog::GroupDescriptor;
use keypact_data::internal::DiskCredit;
use keypact_protocol::{GroupId, NodeId};

use super::Shared;
use crate::resources::capacity;
use crate::wire::capacity::DiskSpace;

impl Shared {
    /// Whether a backup or scan that keeps this much of old values should copy its partition to disk, ahead of its reader.
    pub fn should_copy_ahead(&self, old_value_bytes: u64, now_ns: u64) -> bool {
        self.options.spill_area.is_some()
            && self.memory.has_excess_old_values(old_value_bytes, &self.options)
            && self.memory.blocks.can_spill(now_ns)
            && !self.disks.is_own_full()
    }

    /// A peer that is down counts as having space: its groups fare as they do without a full disk.
    pub fn disk_space(&self, node: NodeId) -> DiskSpace {
        if node == self.options.config.id {
            return self.disks.own;
        }
        let peer = self.disks.peers.get(&node).filter(|_| self.peers.is_alive(node));
        peer.map_or(DiskSpace::Ample, |peer| peer.space)
    }

    /// Whether the node is alive and has space.
    pub fn can_store(&self, node: NodeId) -> bool {
        self.disk_space(node) == DiskSpace::Ample
            && (node == self.options.config.id || self.peers.is_alive(node))
    }

    fn has_quorum_with_space(&self, descriptor: &GroupDescriptor) -> bool {
        descriptor.has_quorum_among(&|node| self.can_store(node))
    }

    /// The state of the fullest disk that a write to the group would reach.
    pub fn group_disk_space(&self, group: GroupId) -> DiskSpace {
        let descriptor =
            self.catalog.group(group).filter(|descriptor| !self.has_quorum_with_space(descriptor));
        let members = descriptor.into_iter().flat_map(|descriptor| &descriptor.replicas);
        members.map(|placement| self.disk_space(placement.node)).max().unwrap_or_default()
    }

    /// What a write to the group may take of the reserves, if it would reach a full disk.
    #[inline]
    pub fn disk_credit(&self, group: GroupId) -> Option<DiskCredit> {
        if self.disks.is_any_full() { self.credit_of_members(group) } else { None }
    }

    #[cold]
    fn credit_of_members(&self, group: GroupId) -> Option<DiskCredit> {
        if capacity::is_supported(&self.catalog) && self.group_disk_space(group) == DiskSpace::Ample {
            return None;
        }
        let members = self.catalog.group(group)?.replicas.iter().map(|placement| placement.node);
        let full = members.filter(|node| self.disk_space(*node) != DiskSpace::Ample);
        self.disks.credit(full, self.options.config.id)
    }

    pub fn bypasses(&self, group: GroupId, node: NodeId) -> bool {
        self.disk_space(node) != DiskSpace::Ample
            && self.catalog.group(group).is_some_and(|descriptor| self.has_quorum_with_space(descriptor))
    }

    /// Whether the group's entries and snapshots are kept from this peer.
    #[inline]
    pub fn withholds(&self, group: GroupId, to: NodeId) -> bool {
        self.disks.peers.get(&to).is_some_and(|peer| !peer.shrunk_groups.contains(&group))
            && self.bypasses(group, to)
    }

    /// Whether this node, whose disk is exhausted, takes entries or a snapshot chunk of this size.
    pub fn exhausted_disk_takes(&mut self, bytes: u64, is_snapshot: bool) -> bool {
        !capacity::is_supported(&self.catalog)
            || self.disks.take_exhausted(bytes, is_snapshot, self.options.log_segment_bytes)
    }
}
