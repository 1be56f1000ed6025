//! The slow syncs and stalls that the nodes report of themselves (`docs/decisions/0130-timeouts-follow-syncs.md`).
//!
//! Timeouts that span a sync follow these sync times, so that slow disks are not taken for failed ones. No lease depends on them.

use keypact_catalog::{GroupDescriptor, Replication};
use keypact_protocol::NodeId;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use crate::api::options::NodeOptions;
use crate::wire::slowness::DelayReport;

/// A report counts for this many election timeouts, in case the one that withdraws it is lost.
const FRESH_TIMEOUTS: u64 = 5;
/// A failover or a transaction logs this many records in turn, and each may wait for two syncs.
const PATIENCE_RECORDS: u64 = 4;
/// Earlier syncs say nothing about one that has run this many times as long.
const HUNG_FACTOR: u64 = 3;

#[derive(Debug)]
pub struct Delays {
    own: NodeId,
    fresh_ns: u64,
    /// Timeouts follow syncs up to the commands' deadline. No client would see the end of a longer one.
    sync_ms_max: u64,
    /// The reports of the live nodes that have delays, each with the time of its arrival.
    reports: SortedMap<NodeId, (DelayReport, u64)>,
    /// The peers that were not alive in the last round.
    absent: SortedSet<NodeId>,
    /// The longest sync time of any node in that round.
    longest_ms: u64,
}

impl Delays {
    pub(super) fn new(options: &NodeOptions) -> Delays {
        Delays {
            own: options.config.id,
            fresh_ns: FRESH_TIMEOUTS * options.config.election_timeout_ms * MS,
            sync_ms_max: if NodeBug::TimeoutsIgnoreSyncs.is_planted() {
                0
            } else {
                options.command_timeout_ms
            },
            reports: SortedMap::new(),
            absent: SortedSet::new(),
            longest_ms: 0,
        }
    }

    /// Takes the report of a peer, or of this node.
    pub fn record(&mut self, node: NodeId, mut report: DelayReport, now_ns: u64) {
        report.synced_ms = report.synced_ms.min(self.sync_ms_max);
        report.syncing_ms = report.syncing_ms.min(self.sync_ms_max);
        self.reports.insert(node, (report, now_ns));
    }

    /// Forgets the reports that no longer count.
    pub fn end_round(&mut self, absent: SortedSet<NodeId>, now_ns: u64) {
        self.reports.retain(|node, (report, at_ns)| {
            *report != DelayReport::default() && now_ns < *at_ns + self.fresh_ns && !absent.contains(node)
        });
        self.absent = absent;
        self.longest_ms = self.sync_ms(self.reports.keys().copied(), usize::MAX);
    }

    /// Whether no node has reported a delay, or withdrawn one since the last round.
    pub fn is_empty(&self) -> bool {
        self.reports.is_empty()
    }

    pub fn of(&self, node: NodeId) -> DelayReport {
        self.reports.get(&node).map(|(report, _)| *report).unwrap_or_default()
    }

    /// How long this node's syncs take, including one that may never end.
    pub fn own_sync_ms(&self) -> u64 {
        at_least_ms(&self.of(self.own))
    }

    /// Whether this node's running sync has taken `limit_ms` longer than slow disks can explain.
    pub fn hangs_alone(&self, limit_ms: u64) -> bool {
        self.of(self.own).syncing_ms > limit_ms + HUNG_FACTOR * self.longest_ms
    }

    /// How long a sync takes on the `needed` fastest of these nodes, or on all live ones if they are fewer. 0 if their disks are fast.
    ///
    /// A running sync counts only as far as a second node is as slow, so a disk that hangs alone extends no timeout.
    pub fn sync_ms(&self, nodes: impl Iterator<Item = NodeId>, needed: usize) -> u64 {
        if self.is_empty() {
            return 0;
        }
        let live = nodes.filter(|node| !self.absent.contains(node));
        let mut reports: Vec<DelayReport> = live.map(|node| self.of(node)).collect();
        reports.sort_unstable_by_key(at_least_ms);
        let shared_ms = reports.iter().nth_back(1).map_or(0, at_least_ms);
        let counted_ms = |report: &DelayReport| {
            let may_hang = report.syncing_ms > HUNG_FACTOR * report.synced_ms;
            report.syncing_ms.min(shared_ms).max(if may_hang { 0 } else { report.synced_ms })
        };
        reports.iter().take(needed).map(counted_ms).max().unwrap_or(0)
    }

    /// The longest sync that a write to this group may wait for.
    pub fn group_sync_ms(&self, group: &GroupDescriptor) -> u64 {
        let count = group.replicas.len();
        let needed = if group.policy.replication == Replication::Raft { count / 2 + 1 } else { count };
        self.sync_ms(group.replicas.iter().map(|replica| replica.node), needed)
    }

    /// The longest sync time in the cluster.
    pub fn longest_sync_ms(&self) -> u64 {
        self.longest_ms
    }

    /// What to add to a timeout for work that may involve any node's disk. It is at most twice the commands' deadline.
    pub fn patience_ms(&self) -> u64 {
        2 * (PATIENCE_RECORDS * self.longest_ms).min(self.sync_ms_max)
    }
}

fn at_least_ms(report: &DelayReport) -> u64 {
    report.synced_ms.max(report.syncing_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_sync_counts_only_if_a_second_disk_is_as_slow() {
        // Each node's last and running sync, and the sync times of the fastest one, two and three.
        let cases = [
            ("all turn slow", [(0, 700), (0, 800), (0, 900)], [700, 800, 800]),
            ("one hangs", [(0, 0), (0, 0), (0, 9_000)], [0, 0, 0]),
            ("one is slow", [(0, 0), (0, 0), (900, 400)], [0, 0, 900]),
            ("a slow one hangs", [(0, 0), (0, 0), (900, 3_000)], [0, 0, 0]),
            ("one of three slow ones hangs", [(600, 0), (600, 0), (600, 9_000)], [600, 600, 600]),
        ];
        for (name, syncs, expected_ms) in cases {
            let mut delays = Delays {
                own: NodeId(1),
                fresh_ns: 0,
                sync_ms_max: 10_000,
                reports: SortedMap::new(),
                absent: SortedSet::new(),
                longest_ms: 0,
            };
            for (node, (synced_ms, syncing_ms)) in (1..).zip(syncs) {
                delays.record(NodeId(node), DelayReport { synced_ms, syncing_ms, stalled_percent: 0 }, 0);
            }
            assert_eq!(
                [1, 2, 3].map(|needed| delays.sync_ms((1..=3).map(NodeId), needed)),
                expected_ms,
                "{name}"
            );
        }
    }
}
