//! What unbuilt search indexes mean for readiness, and for stopping a node.

use keypact_protocol::{GroupId, NodeId};
use keypact_shared::peers::builds::{BuildReport, BuildState};
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::{PartitionLayout, Snapshot};
use crate::Node;

/// A replica that has not heard its leader yet looks like one of an unavailable partition. It gets this long to do so.
const CONTACT_NS: u64 = 5_000 * MS;

/// Why a node that has just started should wait for its indexes before it is ready. It does not wait unless another node can take its
/// clients, whose writes need no index. `waited_ns` counts from the first call.
pub fn awaited_build(node: &Node, waited_ns: u64) -> Option<String> {
    let shared = &node.shared;
    let builds = &shared.peers.builds;
    let least = if waited_ns < CONTACT_NS { BuildState::Loading } else { BuildState::Rebuilding };
    let first_rebuilding = |report: &BuildReport| {
        let (group, _) =
            report.iter().find(|(_, build)| (least..=BuildState::Rebuilding).contains(&build.state))?;
        Some(GroupId(*group))
    };
    let reported = |id: NodeId| builds.report_of(id).and_then(first_rebuilding);
    // Until the node has reported the end of its builds, the others would refuse to hand it a leadership.
    let group = first_rebuilding(builds.local()).or_else(|| reported(node.id()))?;
    let can_take_clients = |id| {
        shared.peers.is_alive(id) && !shared.catalog.topology().may_be_absent(id) && reported(id).is_none()
    };
    (shared.peers.others().any(can_take_clients) && !NodeBug::ReadyWhileBuilding.is_planted())
        .then(|| format!("the replica of {} is building its search indexes", shared.partition_name(group)))
}

pub(super) fn unbuilt(report: &BuildReport) -> Vec<(u64, BuildState)> {
    report
        .iter()
        .map(|(group, build)| (*group, build.state))
        .filter(|(_, state)| *state < BuildState::Built)
        .collect()
}

/// Why the partition's queries could have to wait for a build without `nodes`.
pub(super) fn obstacle(snapshot: &Snapshot, partition: &PartitionLayout, nodes: &[u64]) -> Option<String> {
    let state = |id| {
        let listed = snapshot.observation(id).map_or(&[][..], |observation| &observation.indexes);
        listed
            .binary_search_by_key(&partition.group, |(group, _)| *group)
            .map_or(BuildState::Built, |at| listed[at].1)
    };
    let placed = partition.holders().chain(partition.joining.iter().copied());
    let node = placed.filter(|id| nodes.contains(id)).max_by_key(|id| state(*id))?;
    let others =
        || partition.holders().filter(|id| !nodes.contains(id) && snapshot.defect(partition, *id).is_none());
    let trails = |id: &u64| state(*id) < state(node);
    if let Some(id) = others().filter(trails).find(|id| state(*id) != BuildState::Stalled) {
        return Some(format!("is still building its search indexes on node {id}"));
    }
    let stalled = others().next().filter(|_| others().all(|id| trails(&id)))?;
    Some(format!("has its search indexes only on node {node}; the build on node {stalled} has stalled"))
}
