//! Tells an outage from the moment without a leader that every restart, failover and new partition has.
//!
//! Commands wait through that moment, so it is no critical condition. It still shows, as the defects of the partition's replicas, and
//! therefore fails `status --check` and `can-stop`.

use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::condition::Verdict;
use super::observe::LIMIT_TIMEOUTS;
use super::{Fault, Fields, Kind, Observation, PartitionLayout, Snapshot};
use crate::Node;

/// Since when a node has been running, and since when its replicas have been waiting for a leader or for their data.
#[derive(Debug, Default)]
pub struct Settling {
    started_ns: Option<u64>,
    /// By group and fault.
    since_ns: SortedMap<(u64, Fault), u64>,
}

impl Settling {
    /// Notes in the node's own observation what is too recent to be an outage. It must be called about once a second.
    pub fn annotate(&mut self, observation: &mut Observation, node: &Node, now_ns: u64) {
        let limit_ns = LIMIT_TIMEOUTS * node.config().election_timeout_ms * MS;
        let is_recent = |since_ns: u64| now_ns.saturating_sub(since_ns) < limit_ns;
        let started_ns = *self.started_ns.get_or_insert(now_ns);
        observation.is_connecting = is_recent(started_ns);

        let before = core::mem::take(&mut self.since_ns);
        let mut electing = SortedSet::new();
        for finding in observation.findings.iter().filter(|finding| finding.node == node.id().0) {
            if !matches!(finding.fault, Fault::NoLeader | Fault::Rebuilding) {
                continue;
            }
            let key = (finding.group, finding.fault);
            let since_ns = before.get(&key).copied().unwrap_or(now_ns);
            self.since_ns.insert(key, since_ns);
            if is_recent(since_ns) {
                electing.insert(finding.group);
            }
        }
        observation.electing = electing.into_iter().collect();
    }
}

impl Snapshot {
    /// Whether this is the view of a node that has just started, and may not have reached its peers yet.
    pub(super) fn is_connecting(&self) -> bool {
        self.observations().any(|(_, observation)| observation.is_connecting)
    }

    /// Whether the partition's outage is too recent to be told from normal operation.
    pub(super) fn is_settling(&self, partition: &PartitionLayout, outage: &Verdict) -> bool {
        let kind = outage.case.kind();
        if kind == Kind::NoLeader && self.is_electing(partition) {
            return true;
        }
        matches!(kind, Kind::NoLeader | Kind::NoQuorum) && self.is_connecting()
    }

    /// Whether a replica has only just begun to wait, and no member of the group has lacked a leader for long.
    fn is_electing(&self, partition: &PartitionLayout) -> bool {
        let is_recent = |node: u64| {
            self.observation(node).is_some_and(|seen| seen.electing.binary_search(&partition.group).is_ok())
        };
        let is_overdue = |node: u64| {
            self.has(partition, node, Fault::NoLeader)
                && !self.has(partition, node, Fault::Rebuilding)
                && !is_recent(node)
        };
        replicas(partition).any(is_recent) && !replicas(partition).any(is_overdue)
    }

    /// What to report of a partition that is settling. `replica_down` is left out, because it implies that the partition serves.
    pub(super) fn replica_defects(&self, partition: &PartitionLayout) -> Vec<Verdict> {
        let verdict = |node: u64| {
            let (case, _) = self.defect(partition, node)?;
            Some(Verdict::at(node, case, Fields::default()))
        };
        replicas(partition).filter(|node| self.is_up(*node)).filter_map(verdict).collect()
    }
}

fn replicas(partition: &PartitionLayout) -> impl Iterator<Item = u64> {
    partition.holders().chain(partition.joining.iter().copied())
}
