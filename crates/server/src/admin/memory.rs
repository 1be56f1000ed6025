//! The memory budget and its use, for `INFO` and the metrics.

use keypact_node::internal::MemoryReport;

use crate::runtime::Core;

/// One use of the budget.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    pub(super) name: &'static str,
    pub(super) budget_bytes: u64,
    pub(super) used_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryFigures {
    pub(super) node: MemoryReport,
    /// The cgroup's limit or physical memory; 0 if unknown.
    pub(super) limit_bytes: u64,
    pub(super) shares: [Share; 4],
}

impl MemoryFigures {
    pub(super) fn of(core: &Core) -> MemoryFigures {
        let (node, clients) = (core.node.memory_report(), &core.world.clients);
        let shares = [
            ("logs", node.budget.logs, node.log_bytes),
            ("snapshots", node.budget.snapshots, node.snapshot_bytes),
            ("clients", node.budget.clients, (clients.buffered_bytes + clients.in_flight_bytes) as u64),
            ("peers", node.budget.peers, core.world.links.queued_bytes() as u64),
        ];
        MemoryFigures {
            node,
            limit_bytes: core.node.options().memory_limit_bytes,
            shares: shares.map(|(name, budget_bytes, used_bytes)| Share { name, budget_bytes, used_bytes }),
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.shares.iter().map(|share| share.used_bytes).sum()
    }
}
