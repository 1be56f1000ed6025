//! Tells the workloads which clocks were wrong, so that they excuse only what the manual allows for that.

use std::collections::BTreeSet;

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Observer, Violation};

use super::features::Feature;
use super::stage::{Shared, Stage};
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::{NodeDisk, WALL_START_MS};
use crate::node::driver::CLOCK_REBASED;

/// The cluster version from which a feed repeats its times after a rebase.
const RECORDED_REBASES_VERSION: u32 = 4;
/// The cluster version from which deadlines can be provisional.
pub(super) const CLUSTER_TIME_VERSION: u32 = 5;
/// A clock counts as right within this error.
const RIGHT_WITHIN_MS: u64 = 50;

pub(crate) struct ClockWatch {
    stage: Shared,
    /// The nodes whose time was confirmed at the end of their last step.
    confirmed: BTreeSet<NodeId>,
    /// In a seed whose clocks jump, the nodes whose clock has been wrong.
    wrong: BTreeSet<NodeId>,
}

/// Whether the other clocks are no majority. Edges and gateways do not count.
fn are_too_many(wrong: &BTreeSet<NodeId>, stage: &Stage) -> bool {
    let is_edge =
        |node: &NodeId| stage.geography.as_ref().is_some_and(|geography| geography.location(*node).is_edge());
    let counted = || (1..=stage.nodes).map(NodeId).filter(|node| !is_edge(node));
    2 * counted().filter(|node| wrong.contains(node)).count() >= counted().count()
}

impl ClockWatch {
    pub(super) fn new(stage: Shared, disks: &[NodeDisk]) -> ClockWatch {
        stage.borrow_mut().wrong_clock = disks.iter().position(|disk| disk.clock_error_ms != 0).unwrap_or(0);
        ClockWatch { stage, confirmed: BTreeSet::new(), wrong: BTreeSet::new() }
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
        if process.logged(CLOCK_REBASED) > 0 && stage.may_have_rebased() {
            stage.has_rebased = true;
            stage.has_unrecorded_rebase |= node.cluster_version() < RECORDED_REBASES_VERSION;
        }
        let error_ms = process.context.wall_ms.abs_diff(WALL_START_MS + now_ns / MILLISECOND_NS);
        if stage.clocks_jump && error_ms > RIGHT_WITHIN_MS {
            self.wrong.insert(id);
            // A node that has to guess takes its own clock for the majority's.
            let is_guessing = || {
                stage.has(Feature::Upgrade)
                    && node.cluster_version() < CLUSTER_TIME_VERSION
                    && stage.faults.may_lack_time(now_ns, now_ns)
            };
            stage.were_most_clocks_wrong =
                stage.were_most_clocks_wrong || is_guessing() || are_too_many(&self.wrong, stage);
        }
        // A command can come in the same step as the confirmation, but before it.
        if !self.confirmed.contains(&id) {
            stage.last_unconfirmed_ns = Some(now_ns);
            stage.faults.delays.stepped_unconfirmed(id, &process.deliveries.frames, now_ns);
            if node.members().is_time_confirmed() {
                self.confirmed.insert(id);
            }
        }
        Ok(())
    }
}
