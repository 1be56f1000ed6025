//! When the nodes' copies of the committed catalog last showed an upgrade, a restore or a relocation. Exemptions are limited to those times.

use std::collections::BTreeMap;

use keypact_node::Node;
use keypact_protocol::{GroupId, NodeId};
use keypact_simulator::{Observer, Violation};

use super::stage::Shared;
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;

/// What a node's catalog said at the end of a step.
#[derive(Default)]
struct Seen {
    index: u64,
    version: u32,
    is_restoring: bool,
    is_relocating: bool,
    groups: Vec<GroupId>,
}

impl Seen {
    fn of(node: &Node) -> Seen {
        let catalog = node.catalog();
        Seen {
            index: catalog.applied_index(),
            version: node.cluster_version(),
            is_restoring: node.is_restoring(),
            is_relocating: catalog.topology().relocation_states().next().is_some(),
            groups: catalog.topology().group_layouts().map(|layout| layout.group).collect(),
        }
    }
}

#[derive(Default)]
pub(super) struct Conditions {
    nodes: BTreeMap<NodeId, Seen>,
    /// The highest index of the catalog that a node has applied.
    pub(super) newest_index: u64,
    /// By cluster version, when a node last ran with it.
    version_ns: BTreeMap<u32, u64>,
    /// When a node last knew of an unfinished restore.
    pub(super) restoring_ns: Option<u64>,
    /// When a node last knew of a relocation, or learned that partitions were added or dropped.
    pub(super) relocating_ns: Option<u64>,
}

impl Conditions {
    /// Call after a node's start and each of its steps. Commands may have run by the catalog before the step, or by the one after it.
    fn observe(&mut self, node: &Node, now_ns: u64) {
        let seen = self.nodes.entry(node.id()).or_insert_with(|| Seen::of(node));
        let has_changed =
            seen.index != node.catalog().applied_index() || seen.version != node.cluster_version();
        let mut before = None;
        if has_changed {
            before = Some(std::mem::replace(seen, Seen::of(node)));
        }
        self.newest_index = self.newest_index.max(seen.index);
        for each in before.iter().chain([&*seen]) {
            self.version_ns.insert(each.version, now_ns);
            if each.is_restoring {
                self.restoring_ns = Some(now_ns);
            }
            if each.is_relocating || has_changed && each.groups != seen.groups {
                self.relocating_ns = Some(now_ns);
            }
        }
    }

    pub(super) fn was_below(&self, version: u32, since_ns: u64) -> bool {
        self.version_ns.range(..version).any(|(_, at_ns)| *at_ns >= since_ns)
    }
}

pub(crate) struct ConditionWatch(pub(super) Shared);

impl Observer<ClusterProcess> for ConditionWatch {
    fn started(
        &mut self,
        now_ns: u64,
        _: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        self.0.borrow_mut().conditions.observe(process.node(), now_ns);
        Ok(())
    }

    fn stepped(
        &mut self,
        now_ns: u64,
        _: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        self.0.borrow_mut().conditions.observe(process.node(), now_ns);
        Ok(())
    }
}
