//! The view from an edge site that reaches no other node. That is expected of it, and says nothing about the rest of the cluster.

use super::condition::Verdict;
use super::{Case, Fields, KeyspaceLayout, PartitionLayout, Quorum, Snapshot};

/// The most keyspaces that a message lists.
const NAMED_MAX: usize = 12;

impl Snapshot {
    /// Whether the cluster has other nodes, and only edge nodes are up.
    pub(super) fn is_offline_edge(&self) -> bool {
        let nodes = &self.layout.nodes;
        let edges = &self.layout.edges;
        edges.len() < nodes.len()
            && edges.iter().any(|node| self.is_up(*node))
            && nodes.iter().all(|node| !self.is_up(*node) || edges.contains(node))
            && !self.is_connecting()
    }

    /// The running edge nodes that have a copy of the partition.
    pub(super) fn edges_up(&self, partition: &PartitionLayout) -> impl Iterator<Item = u64> {
        partition.edges.iter().copied().filter(|node| self.is_up(*node))
    }

    fn copies_up(&self, partition: &PartitionLayout) -> usize {
        self.edges_up(partition).count() + partition.holders().filter(|node| self.is_up(*node)).count()
    }

    pub(super) fn edges_take_writes(&self, partition: &PartitionLayout) -> bool {
        matches!(partition.quorum, Quorum::Leaderless(needed) if self.copies_up(partition) >= needed)
    }

    pub(super) fn offline_verdict(&self) -> Verdict {
        let is_writable =
            |keyspace: &KeyspaceLayout| keyspace.partitions.iter().all(|each| self.edges_take_writes(each));
        let held = self
            .layout
            .keyspaces
            .iter()
            .filter(|keyspace| keyspace.partitions.iter().all(|partition| self.copies_up(partition) > 0));
        let (writable, readable): (Vec<_>, Vec<_>) = held.partition(|keyspace| is_writable(keyspace));
        let (bounded, readable): (Vec<_>, Vec<_>) =
            readable.into_iter().partition(|keyspace| keyspace.max_staleness_ms.is_some());
        let served = [("reads and writes of", writable), ("stale reads of", readable)];
        let served: Vec<String> = served
            .iter()
            .filter(|(_, keyspaces)| !keyspaces.is_empty())
            .map(|(what, keyspaces)| format!("{what} {}", names(keyspaces)))
            .collect();
        let mut detail = if served.is_empty() { "only Pub/Sub".to_owned() } else { served.join(", and ") };
        if !bounded.is_empty() {
            detail += &format!(
                "; it refuses reads of {} once it has been offline for MAXSTALENESS",
                names(&bounded)
            );
        }
        let running = self.layout.edges.iter().copied().filter(|node| self.is_up(*node));
        Verdict::new(Case::EdgeOffline, Fields { detail: Some(detail), ..Fields::nodes(running) })
    }
}

fn names(keyspaces: &[&KeyspaceLayout]) -> String {
    let named: Vec<&str> = keyspaces.iter().take(NAMED_MAX).map(|keyspace| keyspace.name.as_str()).collect();
    match keyspaces.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
