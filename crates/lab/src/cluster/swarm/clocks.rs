//! Tells the workloads when the documented limits of decision 0014 apply, so that they excuse a wrong time only then.

use std::collections::BTreeMap;

use keypact_protocol::NodeId;
use keypact_simulator::{Observer, Violation};

use super::stage::Shared;
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;
use crate::node::driver::CLOCK_REBASED;

/// The cluster version from which a feed repeats its times after a rebase.
const RECORDED_REBASES_VERSION: u32 = 4;

pub(crate) struct ClockWatch {
    stage: Shared,
    /// The node whose clock is hours wrong.
    wrong: Option<NodeId>,
    /// The other clocks that each node had heard at the end of its last step.
    heard: BTreeMap<NodeId, Vec<NodeId>>,
}

impl ClockWatch {
    pub(super) fn new(stage: Shared, disks: &[NodeDisk]) -> ClockWatch {
        let wrong = (1..).zip(disks).find(|(_, disk)| disk.clock_error_ms != 0).map(|(id, _)| NodeId(id));
        ClockWatch { stage, wrong, heard: BTreeMap::new() }
    }
}

/// Whether the wrong clock can decide a gossip replica's time during a step, given the other clocks that its node had heard before
/// and after it. A write can come at any point among the step's inputs.
fn is_misled(node: NodeId, [before, after]: [&[NodeId]; 2], wrong: NodeId, is_ahead: bool) -> bool {
    match (node == wrong, is_ahead) {
        // Its own clock counts until it has heard two others.
        (true, true) => before.len() < 2,
        (false, true) => before.iter().all(|peer| *peer == wrong) && after.contains(&wrong),
        (true, false) => before.is_empty(),
        (false, false) => false,
    }
}

impl Observer<ClusterProcess> for ClockWatch {
    fn started(&mut self, _: u64, id: NodeId, _: &ClusterProcess, _: &NodeDisk) -> Result<(), Violation> {
        self.heard.remove(&id);
        Ok(())
    }

    fn stepped(
        &mut self,
        now_ns: u64,
        id: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let (stage, node) = (&mut *self.stage.borrow_mut(), process.node());
        stage.has_unrecorded_rebase |=
            node.cluster_version() < RECORDED_REBASES_VERSION && process.logged(CLOCK_REBASED) > 0;
        if let Some(wrong) = self.wrong {
            let heard: Vec<NodeId> = node.members().peers_with_known_clocks().collect();
            let before = self.heard.insert(id, heard).unwrap_or_default();
            if is_misled(id, [&before, &self.heard[&id]], wrong, stage.clock_error_ms > 0) {
                stage.last_misled_ns = Some(now_ns);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_is_excused_only_until_enough_others_are_heard() {
        // Node 1 has the wrong clock. Each row has a node, whom it has heard, and the result if ahead and if behind.
        let rows: [(u64, &[u64], [bool; 2]); 7] = [
            (1, &[], [true, true]),
            (1, &[2], [true, false]),
            (1, &[2, 3], [false, false]),
            (1, &[2, 3, 4], [false, false]),
            (2, &[], [false, false]),
            (2, &[1], [true, false]),
            (2, &[1, 3], [false, false]),
        ];
        for (node, heard, expected) in rows {
            let heard: Vec<NodeId> = heard.iter().copied().map(NodeId).collect();
            let found =
                [true, false].map(|ahead| is_misled(NodeId(node), [&heard, &heard], NodeId(1), ahead));
            assert_eq!(found, expected, "node {node} has heard {heard:?}");
        }
    }

    /// In seeds 521758307 and 521759935, a write came in the same step as the clocks, but before them.
    #[test]
    fn a_node_is_misled_up_to_the_step_in_which_it_hears_enough_clocks() {
        let [first, second, wrong] = [1, 2, 3].map(NodeId);
        assert!(is_misled(wrong, [&[first], &[first, second]], wrong, true));
        assert!(!is_misled(wrong, [&[first, second]; 2], wrong, true));
        assert!(is_misled(first, [&[], &[second, wrong]], wrong, true));
        assert!(!is_misled(first, [&[second], &[second, wrong]], wrong, true));
    }
}
