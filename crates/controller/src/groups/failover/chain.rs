//! The [`GroupController`] of a chain.

use bytes::Bytes;
use keypact_catalog::GroupDescriptor;
use keypact_protocol::{DecodeError, NodeId, Wire};
use keypact_replication::chain::{Controller, Layout, MemberState, Message};
use keypact_replication::control::{Decisions, FailoverError, Frame, Lease};
use keypact_support::sorted::SortedSet;

use super::monitor::Leasing;
use super::{Transfer, all_stay, encoded, node_list, nodes, placements, send_orders};
use crate::groups::{GroupContext, GroupController};

pub(super) struct ChainController {
    controller: Controller,
    /// The version of the descriptor that the controller follows.
    version: Option<u64>,
    transfer: Option<Transfer>,
    /// The members that have reported in the current epoch.
    adopters: SortedSet<NodeId>,
}

impl ChainController {
    pub(super) fn new(
        lease: Lease,
        granted_ns: u64,
        saved: Option<&Bytes>,
        cx: &mut GroupContext<'_>,
    ) -> Result<Self, DecodeError> {
        let layout = saved.cloned().map_or_else(|| Ok(Layout::new(&nodes(cx.descriptor))), Layout::decode)?;
        let controller = Controller::new(cx.descriptor.id, layout, lease, granted_ns);
        Ok(ChainController { controller, version: None, transfer: None, adopters: SortedSet::new() })
    }

    fn follow(&mut self, cx: &GroupContext<'_>) {
        self.controller.hold_removals(cx.peers.move_awaits_build(cx.descriptor));
        if self.version != Some(cx.descriptor.version) {
            self.version = Some(cx.descriptor.version);
            self.controller.set_target(placements(cx));
        }
    }

    fn apply(&mut self, decisions: &Decisions<Message>, cx: &mut GroupContext<'_>) {
        if decisions.save {
            self.adopters.clear();
            cx.save(encoded(self.controller.layout()));
            cx.log(format!("epoch {}: {}", self.controller.layout().epoch, self.describe()));
        }
        send_orders(decisions, cx);
    }

    fn describe(&self) -> String {
        let members = &self.controller.layout().members;
        let list = |state| {
            node_list(members.iter().filter(|member| member.state == state).map(|member| member.node))
        };
        match (list(MemberState::Serving), list(MemberState::Syncing)) {
            (serving, _) if serving.is_empty() => {
                format!(
                    "the chain is down until one of its last members returns (node {})",
                    list(MemberState::LastServer)
                )
            }
            (serving, syncing) if syncing.is_empty() => format!("the chain is {serving}"),
            (serving, syncing) => format!("the chain is {serving}; node {syncing} is syncing"),
        }
    }
}

impl Leasing for ChainController {
    fn restart_timeouts(&mut self, now_ns: u64) {
        self.controller.restart_timeouts(now_ns);
    }

    fn resize_lease(&mut self, duration_ns: u64, now_ns: u64) {
        self.controller.resize_lease(duration_ns, now_ns);
    }

    fn presume_failed(&mut self, node: NodeId, until_ns: u64, _: &mut GroupContext<'_>) {
        self.controller.presume_failed(node, until_ns);
    }

    fn is_transferring(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.result(self.leader()).is_none())
    }

    fn is_epoch_adopted(&self) -> bool {
        self.controller.layout().members.iter().all(|member| self.adopters.contains(&member.node))
    }
}

impl GroupController for ChainController {
    fn report(&mut self, from: NodeId, report: Bytes, cx: &mut GroupContext<'_>) {
        self.follow(cx);
        match Frame::<Message>::decode(report) {
            Ok(frame) => {
                // This precedes the decisions, because saving a new layout clears the adopters.
                if frame.message().is_some_and(|message| message.epoch == self.controller.layout().epoch) {
                    self.adopters.insert(from);
                }
                self.controller.limit_grants(cx.grant_limit_ns);
                let decisions = self.controller.report(from, &frame, cx.now_ns);
                self.apply(&decisions, cx);
            }
            Err(error) => cx.log(format!("ignored a report from node {}: {error}", from.0)),
        }
    }

    fn tick(&mut self, cx: &mut GroupContext<'_>) {
        self.follow(cx);
        let decisions = self.controller.tick(cx.now_ns);
        self.apply(&decisions, cx);
        if let Some(transfer) = &mut self.transfer {
            transfer.tick(cx.now_ns);
        }
    }

    fn leader(&self) -> Option<NodeId> {
        self.controller.head()
    }

    fn is_settled(&self, descriptor: &GroupDescriptor) -> bool {
        self.version == Some(descriptor.version) && self.controller.is_settled()
    }

    fn has_removed_leaving(&self, descriptor: &GroupDescriptor) -> bool {
        let members = self.controller.layout().members.iter().map(|member| member.node);
        self.version == Some(descriptor.version) && self.leader().is_some() && all_stay(members, descriptor)
    }

    fn failover(
        &mut self,
        to: Option<NodeId>,
        _force: bool,
        cx: &mut GroupContext<'_>,
    ) -> Result<(), String> {
        self.follow(cx);
        let transfer = Transfer::new(self.leader(), to, cx);
        let decisions = self.controller.failover(to, cx.now_ns).map_err(|error| match error {
            FailoverError::WouldLoseWrites => format!("{}; a chain cannot be forced", self.describe()),
            error => error.to_string(),
        })?;
        self.transfer = Some(transfer);
        self.apply(&decisions, cx);
        Ok(())
    }

    fn reorder(&mut self, order: &[NodeId], cx: &mut GroupContext<'_>) {
        // The order within a region is not worth a member's absence.
        let regions =
            self.controller.layout().serving().map(|member| cx.catalog.locations().region_of(member.node));
        if regions.ne(order.iter().map(|node| cx.catalog.locations().region_of(*node))) {
            send_orders(&self.controller.reorder(order), cx);
        }
    }

    fn failover_result(&mut self) -> Option<Result<NodeId, String>> {
        self.transfer.as_ref()?.result(self.leader())
    }
}
