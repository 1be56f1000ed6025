//! Collects what `keypact node can-stop` does: each node's observation, and the newest layout.

use std::collections::BTreeMap;

use keypact_node::internal::health::{
    self, Layout, NodeState, Observation, Obstacle, Snapshot, Unrestricted,
};
use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Observer, Violation};

use super::stage::Shared;
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;

/// A node is asked again after this long, so an answer is about as old as those that the command line acts on.
const REFRESH_NS: u64 = 20 * MILLISECOND_NS;

/// What the running nodes have last said.
#[derive(Default)]
pub(super) struct Reports {
    layout: Layout,
    /// The applied index of the catalog that it comes from.
    catalog_index: u64,
    observations: BTreeMap<NodeId, Observation>,
}

impl Reports {
    /// The first reason for which `can-stop` refuses the node's service.
    pub(super) fn obstacle_to_stopping(&self, node: NodeId) -> Option<Obstacle> {
        let state = |(node, seen): (&NodeId, &Observation)| (node.0, NodeState::Observed(seen.clone()));
        let snapshot =
            Snapshot::new(self.layout.clone(), self.observations.iter().map(state).collect(), &Unrestricted);
        snapshot.obstacles_to_stopping(&[node.0]).into_iter().next()
    }

    pub(super) fn has_moves(&self) -> bool {
        self.layout.partitions().any(|(.., partition)| !partition.leaving.is_empty())
    }
}

/// Keeps the stage's reports up to date, if the seed has any use for them.
pub(crate) struct HealthWatch {
    stage: Shared,
    /// Each with the time at which it is next used.
    observers: BTreeMap<NodeId, (health::Observer, u64)>,
}

impl HealthWatch {
    pub(super) fn new(stage: Shared) -> HealthWatch {
        HealthWatch { stage, observers: BTreeMap::new() }
    }
}

impl Observer<ClusterProcess> for HealthWatch {
    fn stepped(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let Some(reports) = &mut stage.reports else { return Ok(()) };
        let (observer, due_ns) = self.observers.entry(node).or_default();
        if now_ns < *due_ns {
            return Ok(());
        }
        *due_ns = now_ns + REFRESH_NS;
        reports.observations.insert(node, observer.observe(process.node(), process.context));
        let index = process.node().catalog().applied_index();
        if index > reports.catalog_index {
            reports.catalog_index = index;
            reports.layout = Layout::of(process.node());
        }
        Ok(())
    }

    fn crashed(&mut self, _: u64, node: NodeId, _: &NodeDisk) -> Result<(), Violation> {
        self.observers.remove(&node);
        if let Some(reports) = &mut self.stage.borrow_mut().reports {
            reports.observations.remove(&node);
        }
        Ok(())
    }
}
