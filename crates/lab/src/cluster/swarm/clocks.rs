//! Tells the workloads when a node did not know the cluster's time, so that they excuse only what the manual allows for that.

use std::collections::BTreeSet;

use keypact_protocol::NodeId;
use keypact_simulator::{Observer, Violation};

use super::stage::Shared;
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;
use crate::node::driver::CLOCK_REBASED;

/// The cluster version from which a feed repeats its times after a rebase.
const RECORDED_REBASES_VERSION: u32 = 4;
/// The cluster version from which deadlines can be provisional.
const CLUSTER_TIME_VERSION: u32 = 5;

pub(crate) struct ClockWatch {
    stage: Shared,
    /// The nodes whose time was confirmed at the end of their last step.
    confirmed: BTreeSet<NodeId>,
}

impl ClockWatch {
    pub(super) fn new(stage: Shared, disks: &[NodeDisk]) -> ClockWatch {
        stage.borrow_mut().wrong_clock = disks.iter().position(|disk| disk.clock_error_ms != 0).unwrap_or(0);
        ClockWatch { stage, confirmed: BTreeSet::new() }
    }
}

impl Observer<ClusterProcess> for ClockWatch {
    fn started(&mut self, _: u64, id: NodeId, _: &ClusterProcess, _: &NodeDisk) -> Result<(), Violation> {
        self.confirmed.remove(&id);
        Ok(())
    }

    fn stepped(
        &mut self,
        now_ns: u64,
        id: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let node = process.node();
        stage.has_unrecorded_rebase |=
            node.cluster_version() < RECORDED_REBASES_VERSION && process.logged(CLOCK_REBASED) > 0;
        // A command can come in the same step as the confirmation, but before it.
        if !self.confirmed.contains(&id) {
            stage.last_unconfirmed_ns = Some(now_ns);
            if node.cluster_version() < CLUSTER_TIME_VERSION {
                stage.last_guess_ns = Some(now_ns);
            }
            self.confirmed.extend(node.members().is_time_confirmed().then_some(id));
        }
        Ok(())
    }
}
