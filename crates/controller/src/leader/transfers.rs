//! Moves the leadership of groups to chosen nodes. Best effort: each attempt has a deadline, and none outlives this catalog leader.
//!
//! Leaders outside their `HOME` and chains out of order are found by comparison with the catalog, so those attempts are repeated.
//! So are leaders that must [build indexes](keypact_shared::peers::builds) which another replica has. A transfer waits for the build of its target.

use keypact_catalog::{GroupDescriptor, Indexes, PlacementState, Replication};
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_support::sorted::{Entry, SortedMap, SortedSet};

use super::nodes::Nodes;
use super::roles::Roles;
use crate::commands::cluster::default_groups;
use crate::controller::{MILLISECOND_NS, SECOND_NS};
use crate::message::Message;
use crate::placement::has_movable_leader;

const TRANSFER_NS: u64 = 5 * SECOND_NS;
/// A node that returns gets its Raft leaderships back once it has stayed up this long.
const STABLE_NS: u64 = 30 * SECOND_NS;
const AT_ONCE: u64 = 0;
/// How often groups are compared with their regions.
const RECONCILE_NS: u64 = SECOND_NS / 4;
/// A leader or chain stays out of place for this long, so that a manual failover can report its result and a flapping node gets no role.
const GRACE_NS: u64 = 2 * SECOND_NS;
/// A failed transfer may pause writes, so one for the sake of an index is not repeated sooner.
const REPLACE_AGAIN_NS: u64 = 30 * SECOND_NS;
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
    running: SortedMap<GroupId, Transfer>,
    /// When each node is to get the leaderships that prefer it, if it is alive by then.
    returned: SortedMap<NodeId, u64>,
    /// Those of them that were slow. They get their leader-follower groups back too.
    slow: SortedSet<NodeId>,
    tenures: SortedMap<GroupId, Tenure>,
    reconcile_due_ns: u64,
    /// When each leader without its indexes was last to be replaced.
    replaced_ns: SortedMap<(GroupId, NodeId), u64>,
}

/// A chain's head, or a leader outside its `HOME`.
#[derive(Clone, Copy, Debug)]
struct Tenure {
    leader: NodeId,
    since_ns: u64,
    /// The transfers to `HOME` that were begun. Each tries the next member, in case one has not caught up.
    attempts: usize,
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

/// Whether the node would hand a leadership straight back.
fn refuses_roles(cx: &Services<'_>, node: NodeId) -> bool {
    cx.has_full_disk(node) || cx.peers().is_impaired(node)
}

fn deadline_ns(cx: &Services<'_>) -> u64 {
    cx.now_ns() + TRANSFER_NS + cx.peers().delays.patience_ms() * MILLISECOND_NS
}

impl Transfer {
    /// Whether the target lacks indexes that the leader has. The deadline does not run while it builds them.
    fn awaits_build(&mut self, cx: &Services<'_>, nodes: &Nodes, group: GroupId) -> bool {
        let Some(group) = cx.catalog().group(group) else { return false };
        let builds = &cx.peers().builds;
        let waits = current_leader(nodes, group).is_some_and(|leader| builds.trails(group, self.to, leader));
        if waits && builds.state(group, self.to).is_advancing() {
            self.deadline_ns = deadline_ns(cx);
        }
        waits
    }
}

impl Transfers {
    pub(super) fn begin(&mut self, cx: &Services<'_>, group: GroupId, to: NodeId) {
        self.running.insert(group, Transfer { to, deadline_ns: deadline_ns(cx), is_delegated: false });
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

    /// Returns leaders to their `HOME`, and chains to their order.
    fn reconcile(&mut self, cx: &mut Services<'_>, nodes: &Nodes, roles: &mut Roles) {
        let catalog = cx.catalog();
        let now_ns = cx.now_ns();
        let before = core::mem::take(&mut self.tenures);
        if catalog.nodes().iter().all(|member| catalog.locations().region_of(member.node_id()).is_empty()) {
            return;
        }
        let is_stable =
            |node: &NodeId| nodes.alive_since_ns(*node).is_some_and(|since_ns| now_ns >= since_ns + GRACE_NS);
        let mut chains = Vec::new();
        for group in catalog.groups().filter(|group| group.policy.replication != Replication::Gossip) {
            let is_chain = group.policy.replication == Replication::Chain;
            let is_away = |node: &NodeId| catalog.locations().is_outside_home(group, *node);
            let Some(leader) = current_leader(nodes, group).filter(|leader| is_chain || is_away(leader))
            else {
                continue;
            };
            let known = before.get(&group.id).copied().filter(|tenure| tenure.leader == leader);
            let tenure = self.tenures.entry(group.id).or_insert(known.unwrap_or(Tenure {
                leader,
                since_ns: now_ns,
                attempts: 0,
            }));
            if now_ns < tenure.since_ns + GRACE_NS || self.running.contains_key(&group.id) {
                continue;
            }
            let active = group.replicas.iter().filter(|replica| replica.state == PlacementState::Active);
            let mut members: Vec<NodeId> = active
                .map(|replica| replica.node)
                .filter(|node| nodes.is_alive(*node) && !refuses_roles(cx, *node))
                .collect();
            if !is_chain {
                members.retain(|node| is_stable(node) && !is_away(node));
                if let Some(at) = tenure.attempts.checked_rem(members.len()) {
                    tenure.attempts += 1;
                    self.begin(cx, group.id, members[at]);
                }
            } else if let Some(head) = members.iter().position(|node| !is_away(node))
                && members.iter().all(is_stable)
                && !group.is_moving()
                && !members.iter().any(|node| cx.peers().builds.trails(group, *node, leader))
            {
                members[..=head].rotate_right(1);
                chains.push((group.id, members));
            }
        }
        for (group, order) in chains {
            roles.with(cx, group, |controller, context| controller.reorder(&order, context));
        }
    }

    /// An election ignores indexes, so that writes resume as early as possible. This corrects its choice afterwards.
    fn replace_unbuilt_leaders(&mut self, cx: &Services<'_>, nodes: &Nodes) {
        let catalog = cx.catalog();
        self.replaced_ns.retain(|_, at_ns| cx.now_ns() < *at_ns + REPLACE_AGAIN_NS);
        if !Indexes::exist(catalog.tables(), None) {
            return;
        }
        for group in catalog.groups() {
            let Some(leader) = current_leader(nodes, group) else { continue };
            let is_better = |node: &NodeId| {
                cx.peers().builds.should_replace(group, *node, leader)
                    && nodes.is_alive(*node)
                    && !refuses_roles(cx, *node)
                    && (!catalog.locations().is_outside_home(group, *node)
                        || catalog.locations().is_outside_home(group, leader))
            };
            if let Some(to) = group.staying().map(|replica| replica.node).find(is_better)
                && let Entry::Vacant(attempt) = self.replaced_ns.entry((group.id, leader))
            {
                attempt.insert(cx.now_ns());
                self.begin(cx, group.id, to);
            }
        }
    }

    pub(super) fn tick(
        &mut self,
        cx: &mut Services<'_>,
        nodes: &Nodes,
        roles: &mut Roles,
        keeps_default_leader: bool,
    ) {
        let now_ns = cx.now_ns();
        self.note_refusing_nodes(cx);
        self.return_leaderships(cx, nodes, keeps_default_leader);
        if now_ns >= self.reconcile_due_ns {
            self.reconcile_due_ns = now_ns + RECONCILE_NS;
            self.reconcile(cx, nodes, roles);
        }
        self.replace_unbuilt_leaders(cx, nodes);
        // This follows the steps that begin transfers, so that none is requested for a node that cannot take it.
        self.running.retain(|group, transfer| {
            let is_pending = |group| current_leader(nodes, group) != Some(transfer.to);
            now_ns < transfer.deadline_ns
                && nodes.is_alive(transfer.to)
                && !refuses_roles(cx, transfer.to)
                && cx.catalog().group(*group).is_some_and(is_pending)
        });
        self.request_transfers(cx, nodes, roles);
    }

    /// A node that refuses roles gets its leaderships back only after it has stopped refusing for [`STABLE_NS`].
    fn note_refusing_nodes(&mut self, cx: &Services<'_>) {
        let members = cx.peers().roster().nodes().iter().map(|member| member.node_id());
        for node in members.filter(|node| refuses_roles(cx, *node)) {
            if cx.peers().slowness(node).is_some() {
                self.slow.insert(node);
            }
            self.returned.insert(node, cx.now_ns() + STABLE_NS);
        }
    }

    /// Begins the transfers to the nodes that have been back for long enough.
    fn return_leaderships(&mut self, cx: &mut Services<'_>, nodes: &Nodes, keeps_default_leader: bool) {
        let now_ns = cx.now_ns();
        let stable: Vec<(NodeId, u64)> =
            self.returned.extract_if(.., |node, due_ns| now_ns >= *due_ns && nodes.is_alive(*node)).collect();
        for (node, due_ns) in stable {
            let keeps_default = keeps_default_leader && due_ns != AT_ONCE;
            let kept = if keeps_default { default_groups(cx).first().copied() } else { None };
            let was_slow = self.slow.remove(&node);
            for group in cx.catalog().groups() {
                let replication = group.policy.replication;
                let returns = replication == Replication::Raft
                    || (was_slow && replication == Replication::LeaderFollower);
                if returns && Some(group.id) != kept && displaced_leader(nodes, group) == Some(node) {
                    self.begin(cx, group.id, node);
                }
            }
        }
    }

    fn request_transfers(&mut self, cx: &mut Services<'_>, nodes: &Nodes, roles: &mut Roles) {
        let mut requested = 0;
        for (&group, transfer) in &mut self.running {
            if transfer.is_delegated || transfer.awaits_build(cx, nodes, group) || requested == BATCH {
                continue;
            }
            requested += 1;
            let to = transfer.to;
            let failover =
                roles.with(cx, group, |controller, context| controller.failover(Some(to), false, context));
            if let Some(result) = failover {
                transfer.is_delegated = result.is_ok();
            } else if let Some(sample) = nodes.sample(group) {
                Message::Transfer(group, to).send(cx, sample.leader);
            }
        }
    }
}
