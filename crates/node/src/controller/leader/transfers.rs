//! Moves the leadership of groups to chosen nodes. Best effort: each attempt has a deadline, and none outlives this catalog leader.

use std::collections::BTreeMap;

use keypact_protocol::{GroupId, NodeId};

use super::nodes::Nodes;
use super::roles::Roles;
use crate::catalog::{GroupDescriptor, Replication};
use crate::controller::SECOND_NS;
use crate::controller::cluster::default_groups;
use crate::controller::message::Message;
use crate::controller::placement::has_movable_leader;
use crate::services::Services;

const TRANSFER_NS: u64 = 5 * SECOND_NS;
/// A node that returns gets its Raft leaderships back once it has stayed up this long.
const STABLE_NS: u64 = 30 * SECOND_NS;
const AT_ONCE: u64 = 0;
/// The most transfers requested per tick.
const BATCH: usize = 256;

#[derive(Debug)]
struct Transfer {
    to: NodeId,
    deadline_ns: u64,
    /// Chain and leader-follower: the group's controller has taken over.
    is_delegated: bool,
}

#[derive(Debug, Default)]
pub(super) struct Transfers {
    running: BTreeMap<GroupId, Transfer>,
    /// When each node is to get the leaderships that prefer it, if it is alive by then.
    returned: BTreeMap<NodeId, u64>,
}

pub(super) fn current_leader(nodes: &Nodes, group: &GroupDescriptor) -> Option<NodeId> {
    match group.policy.replication {
        Replication::Raft => nodes.sample(group.id).map(|sample| sample.leader),
        _ => group.leader,
    }
}

/// The leader that the local replica knows, if that of a Raft group has not reported yet. In a new cluster that takes seconds.
pub(super) fn unreported_leader(cx: &Services<'_>, nodes: &Nodes, group: GroupId) -> Option<NodeId> {
    let is_raft = cx.catalog().group(group)?.policy.replication == Replication::Raft;
    let leader = cx.view(group)?.leader?;
    (is_raft && nodes.sample(group).is_none() && nodes.is_alive(leader)).then_some(leader)
}

/// The preferred leader of a group, if it is alive and does not lead.
pub(super) fn displaced_leader(nodes: &Nodes, group: &GroupDescriptor) -> Option<NodeId> {
    let preferred = group.staying().next()?.node;
    (has_movable_leader(group)
        && nodes.is_alive(preferred)
        && current_leader(nodes, group) != Some(preferred))
    .then_some(preferred)
}

impl Transfers {
    pub(super) fn begin(&mut self, cx: &Services<'_>, group: GroupId, to: NodeId) {
        self.running
            .insert(group, Transfer { to, deadline_ns: cx.now_ns() + TRANSFER_NS, is_delegated: false });
    }

    /// Moves a group's leadership to its preferred leader.
    pub(super) fn restore(&mut self, cx: &Services<'_>, nodes: &Nodes, group: GroupId) {
        if let Some(to) = cx.catalog().group(group).and_then(|group| displaced_leader(nodes, group)) {
            self.begin(cx, group, to);
        }
    }

    pub(super) fn target(&self, group: GroupId) -> Option<NodeId> {
        self.running.get(&group).map(|transfer| transfer.to)
    }

    pub(super) fn node_returned(&mut self, cx: &Services<'_>, node: NodeId) {
        let due_ns = self.returned.entry(node).or_insert(u64::MAX);
        if *due_ns != AT_ONCE {
            *due_ns = cx.now_ns() + STABLE_NS;
        }
    }

    /// `default` is active from the first entry, so no creation spreads its leaders. Each founder gets its share as soon as it runs.
    pub(super) fn cluster_founded(&mut self, cx: &Services<'_>) {
        self.returned = cx.catalog().nodes().iter().map(|member| (member.node_id(), AT_ONCE)).collect();
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, nodes: &Nodes, roles: &mut Roles) {
        let now_ns = cx.now_ns();
        // A node with a full disk would hand its leaderships straight back.
        let members = cx.roster().nodes().iter().map(|member| member.node_id());
        for node in members.filter(|node| cx.has_full_disk(*node)) {
            self.returned.insert(node, now_ns + STABLE_NS);
        }
        let stable: Vec<(NodeId, u64)> =
            self.returned.extract_if(.., |node, due_ns| now_ns >= *due_ns && nodes.is_alive(*node)).collect();
        for (node, due_ns) in stable {
            let kept = default_groups(cx)
                .first()
                .copied()
                .filter(|_| due_ns != AT_ONCE && cx.keeps_default_leader());
            let raft_groups =
                cx.catalog().groups().filter(|group| group.policy.replication == Replication::Raft);
            let movable = raft_groups.filter(|group| Some(group.id) != kept);
            for group in movable.filter(|group| displaced_leader(nodes, group) == Some(node)) {
                self.begin(cx, group.id, node);
            }
        }
        self.running.retain(|group, transfer| {
            let is_pending = |group| current_leader(nodes, group) != Some(transfer.to);
            now_ns < transfer.deadline_ns
                && nodes.is_alive(transfer.to)
                && !cx.has_full_disk(transfer.to)
                && cx.catalog().group(*group).is_some_and(is_pending)
        });
        for (&group, transfer) in
            self.running.iter_mut().filter(|(_, transfer)| !transfer.is_delegated).take(BATCH)
        {
            let to = transfer.to;
            match roles.with(cx, group, |controller, context| controller.failover(Some(to), false, context)) {
                Some(result) => transfer.is_delegated = result.is_ok(),
                None => nodes
                    .sample(group)
                    .into_iter()
                    .for_each(|sample| Message::Transfer(group, to).send(cx, sample.leader)),
            }
        }
    }
}
