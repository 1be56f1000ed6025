//! How far the replicas of all nodes have built their search indexes, and what that means for leaderships and moves.
//!
//! The states are hints. They may be late or missing, and only postpone changes that are voluntary. No election and no commit depends on
//! them. Each rule compares two replicas, so none applies while all are in the same state, as they are after `FT.CREATE`.

use keypact_catalog::{GroupDescriptor, PlacementState};
use keypact_protocol::{GroupId, NodeId};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

/// A report is forgotten unless it is repeated within this time.
const EXPIRY_NS: u64 = 5_000 * MS;

/// The state of a replica's least advanced index, from worst to best. Variants are encoded by position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BuildState {
    /// The build needs memory or an operator, so waiting does not help.
    Stalled,
    /// The replica is still receiving its keys.
    Loading,
    /// It lacks an index that is older than its copy of the keys, after a restart, a move or a snapshot.
    Rebuilding,
    /// It lacks only what the other replicas must build too, such as a new index or field.
    Building,
    /// No query waits.
    Built,
}

impl BuildState {
    /// Whether the replica will reach a better state by itself.
    pub fn is_advancing(self) -> bool {
        matches!(self, BuildState::Rebuilding | BuildState::Building)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaBuild {
    pub generation: u64,
    pub state: BuildState,
}

/// A node's replicas that have indexes, by group.
pub type BuildReport = SortedMap<u64, ReplicaBuild>;

#[derive(Debug, Default)]
pub struct Builds {
    local: BuildReport,
    has_unreported_change: bool,
    /// The last report of each node, this one included, and when it arrived.
    reports: SortedMap<NodeId, (BuildReport, u64)>,
    revision: u64,
}

impl Builds {
    /// `None` stands for a replica without indexes.
    pub fn set_local(&mut self, group: GroupId, build: Option<ReplicaBuild>) {
        let before = match build {
            Some(build) => self.local.insert(group.0, build),
            None => self.local.remove(&group.0),
        };
        self.has_unreported_change |= before != build;
    }

    pub fn local(&self) -> &BuildReport {
        &self.local
    }

    /// Whether the local states have changed since the last call.
    pub fn take_change(&mut self) -> bool {
        core::mem::take(&mut self.has_unreported_change)
    }

    pub fn record(&mut self, node: NodeId, report: BuildReport, now_ns: u64) {
        if self.report_of(node) != Some(&report) {
            self.revision += 1;
        }
        self.reports.insert(node, (report, now_ns));
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        if self.reports.remove(&node).is_some() {
            self.revision += 1;
        }
    }

    pub fn expire(&mut self, now_ns: u64) {
        self.revision +=
            self.reports.extract_if(.., |_, (_, at_ns)| now_ns >= *at_ns + EXPIRY_NS).count() as u64;
    }

    /// It changes whenever a report does.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn report_of(&self, node: NodeId) -> Option<&BuildReport> {
        self.reports.get(&node).map(|(report, _)| report)
    }

    /// Whether the node has reported that its replica is not built.
    pub fn is_unbuilt(&self, group: GroupId, node: NodeId) -> bool {
        let build = self.report_of(node).and_then(|report| report.get(&group.0));
        build.is_some_and(|build| build.state < BuildState::Built)
    }

    /// A replica without a report counts as loading. So all replicas of a group without indexes are equal.
    pub fn state(&self, group: &GroupDescriptor, node: NodeId) -> BuildState {
        let build = self.report_of(node).and_then(|report| report.get(&group.id.0));
        let is_current = |build: &&ReplicaBuild| {
            group.placement(node).is_some_and(|placement| placement.generation.0 == build.generation)
        };
        build.filter(is_current).map_or(BuildState::Loading, |build| build.state)
    }

    /// Whether queries would wait at `node` that `leader` answers.
    pub fn trails(&self, group: &GroupDescriptor, node: NodeId, leader: NodeId) -> bool {
        let wanted = self.state(group, leader);
        wanted > BuildState::Loading
            && self.state(group, node) < wanted
            && !NodeBug::LeaderIgnoresBuild.is_planted()
    }

    /// Whether an operator's transfer to `node` is refused. The protocol itself judges a replica that may lack keys.
    pub fn refuses_transfer(&self, group: &GroupDescriptor, node: NodeId, leader: NodeId) -> bool {
        self.trails(group, node, leader) && self.state(group, node) != BuildState::Loading
    }

    /// Whether `node` is so far ahead of `leader` that a transfer is worth its pause.
    pub fn should_replace(&self, group: &GroupDescriptor, node: NodeId, leader: NodeId) -> bool {
        match self.state(group, leader) {
            _ if NodeBug::LeaderIgnoresBuild.is_planted() => false,
            BuildState::Rebuilding => self.state(group, node) >= BuildState::Building,
            // A replica that is still building would probably stall too.
            BuildState::Stalled => self.state(group, node) == BuildState::Built,
            BuildState::Loading | BuildState::Building | BuildState::Built => false,
        }
    }

    /// Whether a move must keep its leaving replicas for their indexes. A repair never waits, and any failure makes a move a repair.
    pub(super) fn holds_move(&self, group: &GroupDescriptor, is_sound: impl Fn(NodeId) -> bool) -> bool {
        let leaving = group.replicas.iter().filter(|replica| replica.state == PlacementState::Leaving);
        let Some(wanted) = leaving.map(|replica| self.state(group, replica.node)).min() else { return false };
        let is_awaited = |node| (BuildState::Loading..wanted).contains(&self.state(group, node));
        let mut joining = group.staying().filter(|replica| replica.state == PlacementState::Joining);
        wanted > BuildState::Loading
            && (joining.any(|replica| is_awaited(replica.node))
                || group.staying().all(|replica| is_awaited(replica.node)))
            && group.replicas.iter().all(|replica| is_sound(replica.node))
            && !NodeBug::MoveIgnoresBuild.is_planted()
    }
}
