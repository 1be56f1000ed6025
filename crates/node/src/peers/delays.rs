//! The slow syncs and stalls that the nodes report of themselves (`docs/decisions/0130-timeouts-follow-syncs.md`).
//!
//! Timeouts that span a sync follow these sync times, so that slow disks are not taken for failed ones. No lease depends on them.

use std::collections::{BTreeMap, BTreeSet};

use keypact_protocol::NodeId;

use crate::NodeOptions;
use crate::plant::NodeBug;
use crate::units::MS;
use crate::wire::slowness::DelayReport;

/// A report counts for this many election timeouts, in case the one that withdraws it is lost.
const FRESH_TIMEOUTS: u64 = 5;
/// A failover or a transaction logs this many records in turn, and each may wait for two syncs.
const PATIENCE_RECORDS: u64 = 4;

#[derive(Debug)]
pub(crate) struct Delays {
    own: NodeId,
    fresh_ns: u64,
    /// Timeouts follow syncs up to the commands' deadline. No client would see the end of a longer one.
    sync_ms_max: u64,
    /// The reports of the live nodes that have delays, each with the time of its arrival.
    reports: BTreeMap<NodeId, (DelayReport, u64)>,
    /// The peers that were not alive in the last round.
    absent: BTreeSet<NodeId>,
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
            reports: BTreeMap::new(),
            absent: BTreeSet::new(),
            longest_ms: 0,
        }
    }

    /// Takes the report of a peer, or of this node.
    pub(crate) fn record(&mut self, node: NodeId, mut report: DelayReport, now_ns: u64) {
        report.synced_ms = report.synced_ms.min(self.sync_ms_max);
        report.syncing_ms = report.syncing_ms.min(self.sync_ms_max);
        self.reports.insert(node, (report, now_ns));
    }

    /// Forgets the reports that no longer count.
    pub(crate) fn end_round(&mut self, absent: BTreeSet<NodeId>, now_ns: u64) {
        self.reports.retain(|node, (report, at_ns)| {
            *report != DelayReport::default() && now_ns < *at_ns + self.fresh_ns && !absent.contains(node)
        });
        self.absent = absent;
        self.longest_ms = self.sync_ms(self.reports.keys().copied(), usize::MAX);
    }

    /// Whether no node has reported a delay, or withdrawn one since the last round.
    pub(crate) fn is_empty(&self) -> bool {
        self.reports.is_empty()
    }

    pub(crate) fn of(&self, node: NodeId) -> DelayReport {
        self.reports.get(&node).map(|(report, _)| *report).unwrap_or_default()
    }

    /// How long this node's syncs take, including one that may never end.
    pub(crate) fn own_sync_ms(&self) -> u64 {
        at_least_ms(&self.of(self.own))
    }

    /// How long a sync takes on the `needed` fastest of these nodes, or on all live ones if they are fewer. 0 if their disks are fast.
    ///
    /// A running sync counts only as far as a second node is as slow, so a disk that hangs alone extends no timeout.
    pub(crate) fn sync_ms(&self, nodes: impl Iterator<Item = NodeId>, needed: usize) -> u64 {
        if self.is_empty() {
            return 0;
        }
        let live = nodes.filter(|node| !self.absent.contains(node));
        let mut reports: Vec<DelayReport> = live.map(|node| self.of(node)).collect();
        reports.sort_unstable_by_key(at_least_ms);
        let shared_ms = reports.iter().nth_back(1).map_or(0, at_least_ms);
        let counted_ms = |report: &DelayReport| report.synced_ms.max(report.syncing_ms.min(shared_ms));
        reports.iter().take(needed).map(counted_ms).max().unwrap_or(0)
    }

    /// The longest sync time in the cluster.
    pub(crate) fn longest_sync_ms(&self) -> u64 {
        self.longest_ms
    }

    /// What to add to a timeout for work that may involve any node's disk.
    pub(crate) fn patience_ms(&self) -> u64 {
        2 * PATIENCE_RECORDS * self.longest_ms
    }
}

fn at_least_ms(report: &DelayReport) -> u64 {
    report.synced_ms.max(report.syncing_ms)
}
