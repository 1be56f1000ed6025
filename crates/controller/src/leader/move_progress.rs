//! Follows how much of their partitions the joining replicas have, and estimates when the moves will end.
//!
//! Each replica reports the size of its data, which is compared with the size at the group's leader. Unlike the bytes that were sent, that
//! holds for every protocol, and for a copy by snapshot, by log or by repair.

use keypact_catalog::{Catalog, Feature, GroupDescriptor, PlacementState};
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_support::sorted::SortedMap;

use super::nodes::Nodes;
use crate::controller::MILLISECOND_NS;
use crate::forecast::Forecast;
use crate::message::Message;

const ASK_NS: u64 = 250 * MILLISECOND_NS;

#[derive(Debug, Default)]
struct RunningMove {
    /// The size that each joining replica has last reported.
    held_bytes: SortedMap<NodeId, u64>,
    forecast: Forecast,
}

#[derive(Debug, Default)]
pub(super) struct MoveProgress {
    running: SortedMap<GroupId, RunningMove>,
    /// Of the running and the queued moves together.
    overall: Forecast,
    overall_left_bytes: u64,
    ask_ns: u64,
}

fn joining(group: &GroupDescriptor) -> impl Iterator<Item = NodeId> {
    let placements = group.replicas.iter().filter(|placement| placement.state == PlacementState::Joining);
    placements.map(|placement| placement.node)
}

impl MoveProgress {
    pub(super) fn follow_catalog(&mut self, catalog: &Catalog) {
        let mut earlier = core::mem::take(&mut self.running);
        for group in catalog.groups().filter(|group| joining(group).next().is_some()) {
            let mut running = earlier.remove(&group.id).unwrap_or_default();
            running.held_bytes.retain(|node, _| joining(group).any(|other| other == *node));
            self.running.insert(group.id, running);
        }
    }

    /// Takes a sample of the progress so far, and asks for the next.
    pub(super) fn tick(&mut self, cx: &mut Services<'_>, nodes: &Nodes) {
        let now_ns = cx.now_ns();
        if now_ns < self.ask_ns || !cx.catalog().supports(Feature::MoveProgress) {
            return;
        }
        self.ask_ns = now_ns + ASK_NS;
        let mut questions = SortedMap::<NodeId, Vec<u64>>::new();
        let mut overall_left_bytes = queued_bytes(cx.catalog(), nodes);
        for (id, running) in &mut self.running {
            let Some(group) = cx.catalog().group(*id) else { continue };
            let left_bytes = running.left_bytes(group, nodes);
            running.forecast.record(-i128::from(left_bytes), now_ns);
            overall_left_bytes = overall_left_bytes.saturating_add(left_bytes);
            for node in joining(group).filter(|node| nodes.is_alive(*node)) {
                questions.entry(node).or_default().push(id.0);
            }
        }
        self.overall.record(-i128::from(overall_left_bytes), now_ns);
        self.overall_left_bytes = overall_left_bytes;
        for (node, groups) in questions {
            Message::AskHeldBytes(groups).send(cx, node);
        }
    }

    pub(super) fn record(&mut self, from: NodeId, sizes: &[(u64, u64)]) {
        for (group, bytes) in sizes {
            if let Some(running) = self.running.get_mut(&GroupId(*group)) {
                running.held_bytes.insert(from, *bytes);
            }
        }
    }

    /// What the group's joining replicas have, or `None` if none of them has reported.
    pub(super) fn copied_bytes(&self, group: &GroupDescriptor, nodes: &Nodes) -> Option<u64> {
        let running = self.running.get(&group.id).filter(|running| !running.held_bytes.is_empty())?;
        Some(running.copied_bytes(group, nodes))
    }

    pub(super) fn remaining_seconds(
        &self,
        group: &GroupDescriptor,
        nodes: &Nodes,
        now_ns: u64,
    ) -> Option<u64> {
        let running = self.running.get(&group.id)?;
        running.forecast.remaining_seconds(running.left_bytes(group, nodes), now_ns)
    }

    /// The time until all running and queued moves have copied their data.
    pub(super) fn overall_remaining_seconds(&self, now_ns: u64) -> Option<u64> {
        self.overall.remaining_seconds(self.overall_left_bytes, now_ns)
    }
}

impl RunningMove {
    fn copied_bytes(&self, group: &GroupDescriptor, nodes: &Nodes) -> u64 {
        let sizes = joining(group).filter_map(|node| self.held_bytes.get(&node));
        sizes.map(|bytes| nodes.bytes(group.id).min(*bytes)).fold(0, u64::saturating_add)
    }

    fn left_bytes(&self, group: &GroupDescriptor, nodes: &Nodes) -> u64 {
        let total = nodes.bytes(group.id).saturating_mul(joining(group).count() as u64);
        total - self.copied_bytes(group, nodes)
    }
}

/// What the moves that have not started will copy.
fn queued_bytes(catalog: &Catalog, nodes: &Nodes) -> u64 {
    let sizes = catalog.topology().plan().iter().filter_map(|(id, targets)| {
        let group = catalog.group(*id)?;
        let added = targets.iter().filter(|node| group.placement(**node).is_none()).count();
        Some(nodes.bytes(*id).saturating_mul(added as u64))
    });
    sizes.fold(0, u64::saturating_add)
}
