//! The [`GroupController`] of a leader-follower group.

use bytes::Bytes;
use keypact_catalog::{Feature, GroupDescriptor};
use keypact_protocol::{DecodeError, NodeId, Wire};
use keypact_replication::control::{Decisions, FailoverError, Frame, Lease};
use keypact_replication::leader_follower::{Controller, Message, Succession, SuccessionConfig};
use keypact_resp::Value;
use keypact_router::replica::{LISTED_BYTES_MAX, leader_follower_durability};
use keypact_support::plant::NodeBug;

use super::monitor::Leasing;
use super::{Transfer, all_stay, distance_ms, encoded, losses, node_list, nodes, placements, send_orders};
use crate::groups::{GroupContext, GroupController};

/// Epochs and losses kept per group. With the listed entries, the saved state stays below 64 KiB.
const HISTORY_MAX: usize = 128;
const LOSSES_MAX: usize = 128;

pub(super) struct LeaderFollowerController {
    controller: Controller,
    /// The version of the descriptor that the controller follows.
    version: Option<u64>,
    /// The revision of the impaired nodes and the builds, by which it ranks successors.
    ranking: u64,
    /// The epoch and leader last logged.
    logged: (u64, Option<NodeId>),
    transfer: Option<Transfer>,
}

impl LeaderFollowerController {
    pub(super) fn new(
        lease: Lease,
        granted_ns: u64,
        saved: Option<&Bytes>,
        cx: &mut GroupContext<'_>,
    ) -> Result<Self, DecodeError> {
        let group = match saved {
            Some(saved) => Succession::decode(saved.clone())?,
            None => {
                let members = nodes(cx.descriptor);
                let acks = usize::from(cx.descriptor.policy.acks).min(members.len() - 1);
                let defaults = SuccessionConfig::new(members, acks);
                Succession::new(SuccessionConfig {
                    history_max: HISTORY_MAX,
                    losses_max: LOSSES_MAX,
                    ..defaults
                })
            }
        };
        // A sealing that is in progress gives its members the full time to answer.
        let granted_ns = if group.sealing().is_some() { cx.now_ns } else { granted_ns };
        let controller = Controller::new(group, lease, granted_ns);
        let logged = (controller.succession().current().epoch, controller.leader());
        Ok(LeaderFollowerController { controller, version: None, ranking: 0, logged, transfer: None })
    }

    /// The sync time of the disks that the controller's orders and their answers wait for. No disk explains the silence of a dead node.
    fn awaited_sync_ms(&self, cx: &GroupContext<'_>) -> u64 {
        let delays = &cx.peers.delays;
        if delays.is_empty() {
            return 0;
        }
        let group = self.controller.succession();
        let awaits_live_node = match group.sealing() {
            Some(sealing) => {
                group.config().members.iter().any(|node| !sealing.has(*node) && cx.is_alive(*node))
            }
            None => cx.is_alive(group.current().leader),
        };
        if !awaits_live_node {
            return 0;
        }
        let voters = || cx.peers.others().chain([cx.config.id]).filter(|node| cx.catalog.is_voter(*node));
        delays.sync_ms(voters(), voters().count() / 2 + 1).max(delays.group_sync_ms(cx.descriptor))
    }

    fn follow(&mut self, cx: &mut GroupContext<'_>) {
        let GroupDescriptor { version, policy, .. } = cx.descriptor;
        self.controller.set_sync_time(self.awaited_sync_ms(cx));
        if cx.catalog.supports(Feature::Learners) && !NodeBug::JoinersVote.is_planted() {
            self.controller.add_members_as_learners();
        }
        self.controller.hold_removals(cx.peers.move_awaits_build(cx.descriptor));
        let ranking = cx.peers.impairment_revision() + cx.peers.builds.revision();
        if self.version != Some(*version) || self.ranking != ranking {
            self.version = Some(*version);
            self.ranking = ranking;
            let acks = usize::from(policy.acks);
            let durability = leader_follower_durability(policy.durability);
            let decisions = self.controller.set_target(placements(cx), acks, durability, cx.now_ns);
            self.apply(&decisions, cx);
        }
    }

    fn apply(&mut self, decisions: &Decisions<Message>, cx: &mut GroupContext<'_>) {
        if decisions.save {
            // Among close nodes with fast disks a commit is quick, and a leader that never renews then has a lower bound on its loss.
            if distance_ms(cx) > 0 || cx.peers.delays.longest_sync_ms() > 0 {
                self.controller.reserve_allowance();
            }
            self.controller.trim_listed(LISTED_BYTES_MAX);
            cx.save(encoded(self.controller.succession()));
            self.log_change(cx);
        }
        send_orders(decisions, cx);
    }

    fn log_change(&mut self, cx: &mut GroupContext<'_>) {
        let group = self.controller.succession();
        let current = group.current();
        let config = group.config();
        let state = (current.epoch, self.controller.leader());
        if self.logged == state {
            return;
        }
        self.logged = state;
        let epoch = current.epoch;
        let leader = current.leader.0;
        if group.sealing().is_some() {
            return cx.log(format!("epoch {epoch} of node {leader} ends; collecting log positions"));
        }
        let mut members = node_list(group.voters());
        let is_learner = |node: &NodeId| group.voters().all(|voter| voter != *node);
        let learners = node_list(config.members.iter().copied().filter(is_learner));
        if !learners.is_empty() {
            members += &format!("; learners {learners}");
        }
        let warning =
            if current.forced { "; acknowledged writes may be lost, see KEYSPACE LOSSES" } else { "" };
        cx.log(format!(
            "epoch {epoch}: node {leader} leads (members {members}; acks {}){warning}",
            config.acks
        ));
    }
}

impl Leasing for LeaderFollowerController {
    fn restart_timeouts(&mut self, now_ns: u64) {
        self.controller.restart_timeouts(now_ns);
    }

    fn resize_lease(&mut self, duration_ns: u64, now_ns: u64) {
        self.controller.resize_lease(duration_ns, now_ns);
    }

    fn presume_failed(&mut self, node: NodeId, until_ns: u64, cx: &mut GroupContext<'_>) {
        self.follow(cx);
        let decisions = self.controller.presume_failed(node, until_ns, cx.now_ns);
        self.apply(&decisions, cx);
    }

    fn is_transferring(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.result(self.leader()).is_none())
    }

    /// A group settles only on its leader's report of progress in the current epoch.
    fn is_epoch_adopted(&self) -> bool {
        self.controller.is_settled()
    }
}

impl GroupController for LeaderFollowerController {
    fn report(&mut self, from: NodeId, report: Bytes, cx: &mut GroupContext<'_>) {
        self.follow(cx);
        match Frame::decode(report) {
            Ok(frame) => {
                self.controller.limit_grants(cx.grant_limit_ns);
                let decisions = self.controller.report(from, &frame, cx.now_ns);
                self.apply(&decisions, cx);
            }
            Err(error) => cx.log(format!("ignored a report from node {}: {error}", from.0)),
        }
    }

    fn tick(&mut self, cx: &mut GroupContext<'_>) {
        self.follow(cx);
        // Among close nodes, sealing takes no time worth saving.
        if let Some(heard_ns) = self.leader().and_then(|leader| cx.peers.silent_since_ns(leader))
            && distance_ms(cx) > 0
        {
            let decisions = self.controller.suspect_leader(heard_ns, cx.now_ns);
            self.apply(&decisions, cx);
        }
        let decisions = self.controller.tick(cx.now_ns);
        self.apply(&decisions, cx);
        if let Some(transfer) = &mut self.transfer {
            transfer.tick(cx.now_ns);
        }
    }

    fn leader(&self) -> Option<NodeId> {
        self.controller.leader()
    }

    fn is_settled(&self, descriptor: &GroupDescriptor) -> bool {
        self.version == Some(descriptor.version) && self.controller.is_settled()
    }

    fn has_removed_leaving(&self, descriptor: &GroupDescriptor) -> bool {
        let members = self.controller.succession().config().members.iter().copied();
        self.version == Some(descriptor.version) && self.leader().is_some() && all_stay(members, descriptor)
    }

    fn is_changing_acks(&self, descriptor: &GroupDescriptor) -> bool {
        self.version != Some(descriptor.version) || self.controller.is_changing_acks()
    }

    fn failover(&mut self, to: Option<NodeId>, force: bool, cx: &mut GroupContext<'_>) -> Result<(), String> {
        self.follow(cx);
        let transfer = Transfer::new(self.leader(), to, cx);
        let decisions = self.controller.failover(to, force, cx.now_ns).map_err(|error| match error {
            FailoverError::WouldLoseWrites => {
                format!("{error}; wait for more replicas, or add FORCE to accept the loss")
            }
            error => error.to_string(),
        })?;
        self.transfer = Some(transfer);
        self.apply(&decisions, cx);
        Ok(())
    }

    fn failover_result(&mut self) -> Option<Result<NodeId, String>> {
        self.transfer.as_ref()?.result(self.leader())
    }

    fn losses(&self) -> Vec<Value> {
        losses::describe(self.controller.succession())
    }
}
