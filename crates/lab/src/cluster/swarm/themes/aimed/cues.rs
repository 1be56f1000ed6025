//! Tells the clients where something has just changed.

use std::collections::BTreeMap;

use keypact_protocol::{GroupId, NodeId};
use keypact_simulator::{Observer, Violation};

use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::cluster::swarm::stage::Shared;
use crate::node::disk::NodeDisk;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Event {
    /// A replica has become a leader, or the head of a chain.
    Leads,
    /// A replica has become the tail of a chain, or catches up in order to.
    EndsChain,
    /// A replica has started, or has taken any other role.
    Follows,
    /// A replica has applied the prepare of a transaction.
    Prepared,
    /// A node has learned of the fence or the switch of a relocation.
    Relocates,
    /// A fault is about to hit a node.
    Struck,
    /// A node has been cut off, so it will not learn of its successors.
    Isolated,
    /// A write is about to stop a partition of the keyspace.
    Panics,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::swarm) struct Cue {
    pub(super) event: Event,
    pub(super) node: NodeId,
    /// Its index on the stage.
    pub(super) keyspace: usize,
}

/// What one node showed after its last step.
#[derive(Default)]
struct Seen {
    roles: BTreeMap<u64, &'static str>,
    prepared_counts: BTreeMap<u64, usize>,
    relocation_version: u64,
}

/// Adds to the stage's cues, if the seed has any use for them.
pub(crate) struct CueWatch {
    stage: Shared,
    nodes: BTreeMap<NodeId, Seen>,
}

impl CueWatch {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> CueWatch {
        CueWatch { stage, nodes: BTreeMap::new() }
    }
}

impl Observer<ClusterProcess> for CueWatch {
    fn stepped(
        &mut self,
        _: u64,
        node: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let Some(cues) = &mut stage.cues else { return Ok(()) };
        let seen = self.nodes.entry(node).or_default();
        let partitions: Vec<_> = process.node().partitions().collect();
        for report in process.data_replicas() {
            let Some(keyspace) = stage.keyspaces.iter().position(|each| each.name == report.keyspace) else {
                continue;
            };
            let previous_role = seen.roles.insert(report.group, report.role);
            if previous_role != Some(report.role) {
                let event = match report.role {
                    "leader" | "head" => Event::Leads,
                    "tail" | "syncing" => Event::EndsChain,
                    _ => Event::Follows,
                };
                cues.push(Cue { event, node, keyspace });
            }
            if let Some((_, partition)) = partitions.iter().find(|(group, _)| *group == GroupId(report.group))
            {
                let count = partition.prepared_count();
                let previous_count = seen.prepared_counts.insert(report.group, count).unwrap_or(0);
                if count > previous_count {
                    cues.push(Cue { event: Event::Prepared, node, keyspace });
                }
            }
        }
        for state in process.node().catalog().topology().relocation_states() {
            if (state.is_fenced || state.is_switched) && state.version > seen.relocation_version {
                seen.relocation_version = state.version;
                let mut changing = process.data_replicas().filter(|report| report.copy.is_some());
                let keyspace = changing
                    .find_map(|report| stage.keyspaces.iter().position(|each| each.name == report.keyspace));
                cues.push(Cue { event: Event::Relocates, node, keyspace: keyspace.unwrap_or(stage.focus) });
            }
        }
        Ok(())
    }

    fn crashed(&mut self, _: u64, node: NodeId, _: &NodeDisk) -> Result<(), Violation> {
        self.nodes.remove(&node);
        Ok(())
    }
}
