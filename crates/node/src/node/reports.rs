//! What a node reports about its groups.
//!
//! Every data directory starts with a Raft replica of the catalog and of group 2, before it knows whether it is a member of either.
//! On a node that is not, they receive nothing, so their state says nothing about the group. The unused replica of group 2 is left
//! out, and the catalog is reported as the node follows it without a vote.

use keypact_catalog::{CATALOG, DEFAULT, Member};
use keypact_features::{RetentionReport, TrackingStats};
use keypact_protocol::Context;
use keypact_replica::{Replica, ReplicaReport, replica_status};
use keypact_shared::api::status::{GroupStatus, SeatStatus};
use keypact_shared::jobs::JobReport;
use keypact_shared::resources::budgets::background::BackgroundReport;

use super::Node;
use super::replicas::Replicas;

/// The role in the catalog of a node without a vote.
const SUBSCRIBER: &str = "subscriber";

/// The catalog as a node without a vote knows it.
struct Subscription {
    /// The latest that it has heard of.
    term: u64,
    leader: Option<u64>,
    /// Only committed entries are sent to a subscriber, so this is also its commit index.
    applied: u64,
}

/// The figures that a node's components keep.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct NodeFigures {
    /// How often a client's command was sent again because its outcome was unknown.
    pub resent_commands: u64,
    /// The frames that were passed on between other nodes.
    pub relayed_frames: u64,
    /// The work of the worker threads.
    pub jobs: JobReport,
    /// The allowance for background work.
    pub background: BackgroundReport,
    /// The size of the tracking table.
    pub tracking: TrackingStats,
    /// What is kept on disk for the named readers of change feeds.
    pub feed_retention: RetentionReport,
}

impl Node {
    /// The state of each local replica, by group.
    #[must_use]
    pub fn replica_reports(&self, context: Context) -> Vec<ReplicaReport> {
        let report = |replica: &Replica| {
            let mut report = replica.report(&self.shared, context.now_ns);
            let Some(Subscription { term, leader, applied }) = self.replicas().subscription(replica) else {
                return report;
            };
            report.role = SUBSCRIBER;
            report.term = term;
            report.leader = leader;
            report.last = applied;
            report.commit = applied;
            report.applied = applied;
            report.lag = 0;
            report.stalled_ms = 0;
            report
        };
        self.replicas().used_replicas().map(report).collect()
    }

    /// How far this node's wall clock is ahead of the cluster's time.
    #[must_use]
    pub fn clock_ahead_ms(&self, context: Context) -> i64 {
        self.shared.peers.clock.ahead_ms(context)
    }

    /// The figures that the node's components keep.
    #[doc(hidden)]
    #[must_use]
    pub fn figures(&self) -> NodeFigures {
        NodeFigures {
            resent_commands: self.shared.resent_count,
            relayed_frames: self.shared.peers.relayed_frames(),
            jobs: self.shared.jobs.report(),
            background: self.shared.budgets.background.report(),
            tracking: self.sessions.tracking_stats(),
            feed_retention: self.feeds.retention_report(),
        }
    }
}

impl<'a> Replicas<'a> {
    /// In the order of [`Node::replica_reports`].
    pub(super) fn group_statuses(self) -> Vec<GroupStatus> {
        let seat = |member: &Member| SeatStatus {
            node: member.id,
            incarnation: member.incarnation,
            seat: "voter",
            missing: None,
        };
        let status = |replica: &Replica| {
            let status = replica_status(&replica.core, self.shared);
            let Some(Subscription { term, leader, applied }) = self.subscription(replica) else {
                return status;
            };
            let members = self.catalog_voters().map(seat).collect();
            GroupStatus { term, leader, commit: applied, applied, lag: 0, members, ..status }
        };
        self.used_replicas().map(status).collect()
    }

    fn used_replicas(self) -> impl Iterator<Item = &'a Replica> {
        self.plane.groups.iter().filter(move |replica| self.is_used(replica))
    }

    pub(super) fn is_used(self, replica: &Replica) -> bool {
        let is_unused = replica.group() == DEFAULT
            && self.shared.catalog.group(DEFAULT).is_some_and(|group| group.placement(self.id()).is_none())
            && self
                .plane
                .groups
                .get(DEFAULT)
                .and_then(|replica| replica.core.raft())
                .is_some_and(|raft| raft.membership().members().is_empty());
        !is_unused
    }

    fn catalog_voters(self) -> impl Iterator<Item = &'a Member> {
        self.shared
            .catalog
            .nodes()
            .iter()
            .filter(move |member| self.shared.catalog.is_voter(member.node_id()))
    }

    /// `None` unless this is the catalog's Raft replica on a node without a vote. A leader that has lost its vote is still a member.
    fn subscription(self, replica: &Replica) -> Option<Subscription> {
        let is_subscriber = replica.group() == CATALOG
            && replica.core.raft().is_some()
            && !replica.core.leads()
            && !self.shared.catalog.is_voter(self.id());
        is_subscriber.then(|| {
            let leader = self.controller.catalog_leader();
            Subscription {
                term: self.controller.announced_term().max(replica.core.view().term),
                leader: leader.map(|leader| leader.0),
                applied: self.shared.catalog.applied_index(),
            }
        })
    }
}
