//! Invariants of whole nodes: Raft's invariants in both groups, equal states, and that each start recovers all that was durable.

use std::collections::BTreeMap;

use keypact_coordination::raft::Membership;
use keypact_node::GROUPS;
use keypact_protocol::{Incarnation, NodeId};
use keypact_simulator::{Counters, Observer, Violation};

use crate::node::process::{NodeDisk, NodeProcess};
use crate::node::states::StateWatch;
use crate::stamps::StampWatch;
use crate::watch::RaftWatch;

/// A removed node may have answered clients from entries that the others do not yet know to be committed. So it is compared with them
/// for this long, until they have found that out.
const GONE_AFTER_NS: u64 = 5_000_000_000;

/// Checks the invariants of whole nodes.
#[derive(Debug)]
pub struct NodeWatch {
    groups: [RaftWatch; GROUPS.len()],
    stamps: StampWatch,
    states: StateWatch,
    starts: u64,
    recovered: u64,
    /// By node and incarnation, when the first node learned of its removal.
    gone: BTreeMap<(u64, u64), u64>,
}

impl NodeWatch {
    /// Nodes `1..=nodes`, none of which has started yet, whose clocks may be off by `drift_max_ppm` at most. The first `founders` form the
    /// cluster, others may join.
    #[must_use]
    pub fn new(nodes: usize, founders: usize, drift_max_ppm: u32) -> NodeWatch {
        assert!(
            (1..=nodes).contains(&founders),
            "the number of founding members is between 1 and the number of nodes"
        );
        let members: Vec<NodeId> = (1..=nodes as u64).map(NodeId).collect();
        let founding: Vec<_> = members[..founders].iter().map(|id| (*id, Incarnation(1))).collect();
        let founding = Membership::founding(&founding);
        NodeWatch {
            groups: GROUPS.map(|_| RaftWatch::of(&members, &founding)),
            // Two clocks can drift apart at twice the rate of one.
            stamps: StampWatch::new(nodes, u64::from(drift_max_ppm) * 2 + 100),
            states: StateWatch::default(),
            starts: 0,
            recovered: 0,
            gone: BTreeMap::new(),
        }
    }
}

impl Observer<NodeProcess> for NodeWatch {
    fn started(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &NodeProcess,
        disk: &NodeDisk,
    ) -> Result<(), Violation> {
        self.starts += 1;
        if disk.durable().0 > 0 {
            self.recovered += 1;
        }
        if process.durable() < disk.durable() {
            let has = process.durable();
            let had = disk.durable();
            let detail = format!("{node} recovered its log up to {has:?}, but it was durable up to {had:?}");
            return Err(Violation::new("acknowledged-is-durable", detail));
        }
        for (watch, group) in self.groups.iter_mut().zip(GROUPS) {
            if let Some(raft) = process.node().raft(group) {
                watch.started(node, raft)?;
            }
        }
        self.stamps.stepped(now_ns, node, process)
    }

    fn stepped(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &NodeProcess,
        _disk: &NodeDisk,
    ) -> Result<(), Violation> {
        for (watch, group) in self.groups.iter_mut().zip(GROUPS) {
            if let Some(raft) = process.node().raft(group) {
                watch.stepped(node, raft)?;
            }
        }
        if let Some(detail) = process.expired_read() {
            return Err(Violation::new("expired-is-gone", detail));
        }
        for removed in process.node().roster().gone() {
            self.gone.entry(*removed).or_insert(now_ns);
        }
        self.stamps.stepped(now_ns, node, process)?;
        self.states.stepped(node, &process.seen().samples, process.has_jobs())
    }

    fn crashed(&mut self, _now_ns: u64, node: NodeId, _disk: &NodeDisk) -> Result<(), Violation> {
        self.states.crashed(node);
        Ok(())
    }

    fn ended(&mut self, _node: NodeId, process: &NodeProcess) {
        for (watch, group) in self.groups.iter_mut().zip(GROUPS) {
            if let Some(raft) = process.node().raft(group) {
                watch.ended(raft);
            }
        }
    }

    fn is_dismissed(&self, now_ns: u64, node: NodeId, process: &NodeProcess) -> bool {
        let own = process.node().config().incarnation.0;
        let mut removals = self.gone.range((node.0, own)..=(node.0, u64::MAX));
        removals.any(|(_, since_ns)| now_ns >= since_ns + GONE_AFTER_NS)
    }

    fn count(&self, counters: &mut Counters) {
        for watch in &self.groups {
            watch.count(counters);
        }
        self.stamps.count(counters);
        counters.add("started", self.starts);
        counters.add("recovered-from-log", self.recovered);
        self.states.count(counters);
    }
}
