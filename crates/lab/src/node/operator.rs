//! An operator beside each simulated node, who acts where that node leads. It admits new nodes, removes some, transfers leadership,
//! and stops the node as `SIGTERM` does.

use std::collections::BTreeMap;

use keypact_coordination::raft::Role;
use keypact_node::{CATALOG, DEFAULT, GROUPS, Member, Node, NodeIo, Order, PeerMessage};
use keypact_protocol::{Context, GroupId, NodeId};
use keypact_simulator::{Counters, MILLISECOND_NS, Random};

use crate::node::process::NodeSetup;

/// No removal leaves fewer voters than this.
const VOTERS_MIN: usize = 3;
/// A node that is asked to stop tries for at most this long to transfer its leadership.
const LEAVE_MAX_NS: u64 = 3_000 * MILLISECOND_NS;

/// One node's operator.
#[derive(Debug)]
pub(crate) struct Operator {
    gap_ns: u64,
    next_ns: u64,
    random: Random,
    begun: u64,
    refused: u64,
    added: u64,
    removed: u64,
    /// Since when the node is asked to stop.
    leaves_since_ns: Option<u64>,
    handed_over: u64,
    /// The nodes that have a data directory and ask to join.
    applicants: BTreeMap<u64, Member>,
}

impl Operator {
    pub(crate) fn new(setup: &NodeSetup, seed: u64, now_ns: u64) -> Operator {
        let gap_ns = setup.operator_ms * MILLISECOND_NS;
        Operator {
            gap_ns,
            next_ns: now_ns + gap_ns,
            random: Random::new(seed ^ 0x6f70_6572),
            begun: 0,
            refused: 0,
            added: 0,
            removed: 0,
            leaves_since_ns: None,
            handed_over: 0,
            applicants: BTreeMap::new(),
        }
    }

    /// Takes a message from a node that is not a member, and notes whether it asks to join.
    pub(crate) fn receive_from_stranger(&mut self, message: PeerMessage) {
        if let PeerMessage::Members { joins: Some(member), .. } = message {
            self.applicants.insert(member.id, member);
        }
    }

    /// Acts if it is time. Returns whether the node must stop now.
    pub(crate) fn act(&mut self, node: &mut Node, context: Context, out: &mut dyn NodeIo) -> bool {
        if let Some(since_ns) = self.leaves_since_ns {
            let is_transferring = node.transfer_leadership(context, out);
            if is_transferring && context.now_ns < since_ns + LEAVE_MAX_NS {
                return false;
            }
            if !GROUPS.iter().any(|group| leads(node, *group)) {
                self.handed_over += 1;
            }
            return true;
        }
        if self.gap_ns == 0 || context.now_ns < self.next_ns {
            return false;
        }
        self.next_ns = context.now_ns + self.gap_ns / 2 + self.random.below(self.gap_ns);
        if leads(node, DEFAULT) && self.random.chance(10_000) {
            self.leaves_since_ns = Some(context.now_ns);
            return false;
        }
        let Some(order) = self.draw_order(node) else { return false };
        match node.execute_order(&order, context, out) {
            Ok(()) => {
                self.begun += 1;
                match order {
                    Order::Add(_) => self.added += 1,
                    Order::Remove(_) => self.removed += 1,
                    _ => {}
                }
            }
            Err(_) => self.refused += 1,
        }
        false
    }

    fn draw_order(&mut self, node: &Node) -> Option<Order> {
        let group = self.random.pick(&GROUPS);
        if leads(node, group) && self.random.chance(150_000) {
            let to = NodeId(self.random.between(1, 5));
            return Some(Order::Transfer { group, to });
        }
        if !leads(node, CATALOG) {
            return None;
        }
        self.applicants.retain(|_, applicant| node.roster().node(applicant.node_id()).is_none());
        if !self.applicants.is_empty() && self.random.chance(500_000) {
            let at = self.random.index(self.applicants.len());
            return self.applicants.values().nth(at).cloned().map(Order::Add);
        }
        let nodes = node.catalog().nodes();
        if nodes.is_empty() {
            return None;
        }
        // A new member may not vote yet. If another were removed now, one lost directory could end the group.
        let voters =
            GROUPS.iter().filter_map(|group| node.raft(*group)).map(|raft| raft.membership().voters());
        let fewest = voters.min().unwrap_or_default().min(nodes.len());
        if fewest > VOTERS_MIN && self.random.chance(200_000) {
            let at = self.random.index(nodes.len());
            return Some(Order::Remove(nodes[at].node_id()));
        }
        // This order must be refused, because the node is a member already.
        self.random.chance(20_000).then(|| Order::Add(nodes[0].clone()))
    }

    pub(crate) fn count(&self, counters: &mut Counters) {
        counters.add("order-begun", self.begun);
        counters.add("order-refused", self.refused);
        counters.add("node-added", self.added);
        counters.add("node-removed", self.removed);
        counters.add("stopped-after-handing-over", self.handed_over);
    }
}

fn leads(node: &Node, group: GroupId) -> bool {
    node.raft(group).is_some_and(|raft| raft.role() == Role::Leader)
}
