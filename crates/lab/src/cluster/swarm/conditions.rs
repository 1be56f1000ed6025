//! When the nodes were last in each of the conditions for which the manual weakens a guarantee. Exemptions are limited to those times.

use std::collections::BTreeMap;

use keypact_node::Node;
use keypact_protocol::{GroupId, NodeId};
use keypact_simulator::SECOND_NS;

/// A crashed node restarts sooner, unless it has lost its data.
const RESTART_MAX_NS: u64 = 4 * SECOND_NS;
/// A node that runs takes steps more often.
const STEP_GAP_MAX_NS: u64 = SECOND_NS / 2;

/// What a node's catalog said at the end of a step.
#[derive(Default)]
struct Seen {
    at_ns: u64,
    index: u64,
    version: u32,
    is_restoring: bool,
    is_relocating: bool,
    groups: Vec<GroupId>,
}

impl Seen {
    fn of(node: &Node, at_ns: u64) -> Seen {
        let catalog = node.catalog();
        Seen {
            at_ns,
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
    /// When a node last started, or applied a change of the catalog.
    pub(super) changed_ns: u64,
    /// When a node last ran with an older catalog than another has had.
    pub(super) lagging_ns: Option<u64>,
    /// By node, when the network last dropped a frame of its links, or it ran while a peer did not.
    pub(super) cut_off_ns: BTreeMap<NodeId, u64>,
    /// When a replica was last quarantined because of a bug, and so dropped its state in memory.
    pub(super) quarantined_ns: Option<u64>,
    /// By node, the events of quarantine that it has logged since its start.
    quarantine_events: BTreeMap<NodeId, u64>,
}

impl Conditions {
    /// Call after a node's start and each of its steps. Commands may have run by the catalog before the step, or by the one after it.
    pub(super) fn observe(&mut self, node: &Node, now_ns: u64) {
        let seen = self.nodes.entry(node.id()).or_insert_with(|| Seen::of(node, now_ns));
        let has_changed =
            seen.index != node.catalog().applied_index() || seen.version != node.cluster_version();
        let mut before = None;
        if has_changed {
            before = Some(std::mem::replace(seen, Seen::of(node, now_ns)));
            self.changed_ns = now_ns;
        }
        seen.at_ns = now_ns;
        self.newest_index = self.newest_index.max(seen.index);
        for each in before.iter().chain([&*seen]) {
            self.version_ns.insert(each.version, now_ns);
            if each.is_restoring {
                self.restoring_ns = Some(now_ns);
            }
            if each.is_relocating || has_changed && each.groups != seen.groups {
                self.relocating_ns = Some(now_ns);
            }
            if each.index < self.newest_index {
                self.lagging_ns = Some(now_ns);
            }
        }
        if self.nodes.values().any(|peer| peer.at_ns + STEP_GAP_MAX_NS < now_ns) {
            self.cut_off_ns.insert(node.id(), now_ns);
        }
    }

    /// Call after each step of a node, with the number of its events of quarantine.
    pub(super) fn observe_quarantines(&mut self, node: NodeId, events: u64, now_ns: u64) {
        let earlier_events = self.quarantine_events.insert(node, events).unwrap_or(0);
        if events > earlier_events {
            self.quarantined_ns = Some(now_ns);
        }
    }

    pub(super) fn was_below(&self, version: u32, since_ns: u64) -> bool {
        self.version_ns.range(..version).any(|(_, at_ns)| *at_ns >= since_ns)
    }

    /// The nodes that have not run for longer than a restart takes.
    pub(super) fn failed_nodes(&self, now_ns: u64) -> Vec<NodeId> {
        self.nodes
            .iter()
            .filter(|(_, seen)| seen.at_ns + RESTART_MAX_NS < now_ns)
            .map(|(id, _)| *id)
            .collect()
    }
}
