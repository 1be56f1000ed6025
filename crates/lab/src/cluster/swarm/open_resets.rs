//! Finds the moments at which resets take effect, so that the workloads' checks hold at all other times.
//!
//! A reset is *open* from its request until a definite reply, and for ever without one. Only an open reset can end an epoch. So an effect
//! after a refusal, or a second one after `OK`, fails the workloads' checks. The drop of a keyspace that is not linearizable also
//! counts as open at each node whose catalog lacks it, as it may again after a restart.
//!
//! | reset | the epoch ends | the keyspace is not intact |
//! |---|---|---|
//! | flush | whenever a replica executes one | |
//! | drop, swap | whenever a node routes its keys to another group | while running nodes route them differently |
//! | restore | | while a running node knows of an unfinished restore |

use std::collections::{BTreeMap, BTreeSet};

use keypact_data::containment::injected::take_flush;
use keypact_protocol::{GroupId, NodeId};
use keypact_simulator::{Observer, Violation};

use super::features::Feature;
use super::stage::{Shared, Stage};
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;

/// What one node's catalog says.
#[derive(Default)]
struct View {
    index: u64,
    /// By keyspace, the group of its first key.
    routes: Vec<Option<GroupId>>,
    is_restoring: bool,
}

pub(crate) struct ResetWatch {
    stage: Shared,
    /// Those of the running nodes.
    views: BTreeMap<NodeId, View>,
    newest_index: u64,
    /// The indices of the keyspaces that are not intact.
    changing: BTreeSet<usize>,
}

impl ResetWatch {
    pub(super) fn new(stage: Shared) -> ResetWatch {
        ResetWatch { stage, views: BTreeMap::new(), newest_index: 0, changing: BTreeSet::new() }
    }

    fn read_catalog(&mut self, id: NodeId, process: &ClusterProcess, stage: &mut Stage) {
        let catalog = process.node().catalog();
        let view = self.views.entry(id).or_default();
        if view.index == catalog.applied_index() && view.routes.len() == stage.keyspaces.len() {
            return;
        }
        let previous_index = view.index;
        view.index = catalog.applied_index();
        view.is_restoring = process.node().is_restoring();
        view.routes.resize(stage.keyspaces.len(), None);
        self.newest_index = self.newest_index.max(view.index);
        for (keyspace, known) in stage.keyspaces.iter_mut().zip(&mut view.routes) {
            let route = catalog.resolve(keyspace.database, format!("{}:", keyspace.prefix).as_bytes());
            let is_rerouted = *known != route;
            *known = route;
            if is_rerouted && keyspace.may_be_rerouted(previous_index) {
                keyspace.end_epoch();
            }
            if view.index == self.newest_index
                && keyspace.open_resets.contains(&Feature::Swap)
                && let Some((name, _)) = catalog.database_policy(keyspace.database)
            {
                name.clone_into(&mut keyspace.name);
            }
        }
    }

    fn is_changing(&self, at: usize, stage: &Stage) -> bool {
        let keyspace = &stage.keyspaces[at];
        let routes = || self.views.values().map(|view| view.routes.get(at));
        let routes_differ = routes().min() != routes().max();
        let is_rerouting =
            routes_differ && self.views.values().any(|view| keyspace.may_be_rerouted(view.index));
        let may_restore = keyspace.open_resets.contains(&Feature::Restore);
        is_rerouting || (may_restore && self.views.values().any(|view| view.is_restoring))
    }
}

impl Observer<ClusterProcess> for ResetWatch {
    /// It runs before any reply of the step reaches its client.
    fn stepped(
        &mut self,
        _: u64,
        id: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let shared = Shared::clone(&self.stage);
        let stage = &mut *shared.borrow_mut();
        self.read_catalog(id, process, stage);
        let has_flushed = take_flush();
        for at in 0..stage.keyspaces.len() {
            let keyspace = &mut stage.keyspaces[at];
            if keyspace.open_resets.is_empty() && keyspace.dropped_index == 0 && !keyspace.is_being_reset() {
                continue;
            }
            if has_flushed && keyspace.open_resets.contains(&Feature::Flush) {
                keyspace.end_epoch();
            }
            let was_changing = self.changing.contains(&at);
            let is_changing = self.is_changing(at, stage);
            if is_changing && !was_changing {
                self.changing.insert(at);
                stage.begin_reset(&[at]);
            } else if was_changing && !is_changing {
                self.changing.remove(&at);
                stage.end_reset(&[at]);
            }
        }
        Ok(())
    }

    fn crashed(&mut self, _: u64, id: NodeId, _: &NodeDisk) -> Result<(), Violation> {
        self.views.remove(&id);
        Ok(())
    }
}
