//! The node's memory and disks.

use keypact_catalog::{Eviction, KeyspaceDescriptor};
use keypact_data::internal::DiskCredit;
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::resources::capacity;
use keypact_shared::resources::capacity::spills::ResidencyFigures;
use keypact_shared::resources::memory::{FeatureUsage, Memory};
use keypact_shared::wire::capacity::DiskSpace;

use super::Services;

#[derive(Clone, Copy)]
pub struct Resources {
    /// The memory of the local data, without the copies that a switch has made redundant and the values that can move to disk.
    pub lasting_bytes: u64,
    /// The most data that this node can hold.
    pub data_limit_bytes: u64,
    /// The free disk space above the reserve, if the driver measures it.
    pub disk_headroom_bytes: Option<u64>,
}

impl Services<'_> {
    #[inline]
    pub fn memory(&self) -> &Memory {
        &self.env.shared.memory
    }

    /// Where a feature charges the budget for the memory that it holds.
    pub fn feature_usage(&mut self) -> &mut FeatureUsage {
        &mut self.env.shared.memory.features
    }

    pub fn resources(&self) -> Resources {
        let shared = &*self.env.shared;
        Resources {
            lasting_bytes: shared.used_memory
                - shared.spills.spillable_bytes
                - shared.second_copies.redundant_bytes,
            data_limit_bytes: shared.memory.budget().data,
            disk_headroom_bytes: shared.disks.headroom_bytes,
        }
    }

    /// Whether an export that keeps this much of old values should copy ahead of its reader now.
    pub fn may_copy_ahead(&self, old_value_bytes: u64) -> bool {
        self.env.shared.should_copy_ahead(old_value_bytes, self.now_ns())
            && !self.env.shared.memory.blocks.is_behind()
    }

    /// Returns `None` unless this node has a replica of the group, and that belongs to a disk keyspace.
    pub fn residency(&self, group: GroupId) -> Option<ResidencyFigures> {
        self.plane.groups.get(group)?.residency_figures()
    }

    /// The keyspace's own `EVICTION`, or else this node's `maxmemory_policy`.
    pub fn eviction_of(&self, keyspace: &KeyspaceDescriptor) -> Eviction {
        self.env.shared.configured_eviction(keyspace)
    }

    /// What a write to the group may take of the reserves, if it would reach a full disk.
    pub fn disk_credit(&self, group: GroupId) -> Option<DiskCredit> {
        self.env.shared.disk_credit(group)
    }

    /// Whether the node is this one or a live peer, and has a full disk. Its replicas then fall behind.
    pub fn has_full_disk(&self, node: NodeId) -> bool {
        capacity::is_supported(self.catalog()) && self.env.shared.disk_space(node) != DiskSpace::Ample
    }
}
