//! Whether nodes can stop without making a partition unavailable.

use keypact_support::wording::counted;
use serde::Serialize;

use super::{PartitionLayout, Snapshot, builds};

/// A partition that cannot do without the nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Obstacle {
    pub keyspace: String,
    pub partition: Option<u32>,
    /// The partition has too few other replicas even when it is healthy, so waiting does not help.
    pub permanent: bool,
    pub message: String,
}

impl Snapshot {
    /// The partitions that would lack a quorum of current, connected replicas without `nodes`, or their search indexes. The
    /// other cores of their services stop with them. O(replicas).
    pub fn obstacles_to_stopping(&self, nodes: &[u64]) -> Vec<Obstacle> {
        let is_stopped = |node: &u64| {
            !self.is_up(*node)
                && self.observations().all(|(_, observation)| observation.unreachable.contains(node))
        };
        let mut running = self.layout.with_siblings(nodes);
        running.retain(|node| !is_stopped(node));
        let obstacles = self.layout.partitions().filter_map(|(keyspace, at, partition)| {
            let (permanent, text) = self.obstacle(partition, &running)?;
            let message = format!("{} {text}", keyspace.partition_name(at));
            Some(Obstacle {
                keyspace: keyspace.name.clone(),
                partition: keyspace.number(at),
                permanent,
                message,
            })
        });
        obstacles.collect()
    }

    /// Names a partition that the other nodes could not rebuild now, if `node` gave up its data.
    pub fn obstacle_to_rebuilding(&self, node: u64) -> Option<String> {
        let mut held =
            self.layout.partitions().filter(|(.., partition)| partition.holders().any(|id| id == node));
        held.find_map(|(keyspace, at, partition)| {
            let current =
                partition.holders().filter(|id| *id != node && self.defect(partition, *id).is_none()).count();
            let needed = if partition.quorum == super::Quorum::Majority {
                partition.holders().count() / 2 + 1
            } else {
                1
            };
            let name = keyspace.partition_name(at);
            let replicas = counted(needed, "current replica");
            (current < needed).then(|| format!("{name} needs {replicas} on other nodes, and has {current}"))
        })
    }

    fn obstacle(&self, partition: &PartitionLayout, nodes: &[u64]) -> Option<(bool, String)> {
        let placed = || partition.active.iter().chain(&partition.joining).copied();
        if !partition.holders().chain(placed()).any(|id| nodes.contains(&id)) {
            return None;
        }
        // Raft may count a lost replica as a voter until it is rebuilt, or may have promoted a joining one.
        let needed = partition.quorum.size(partition.holders().count().max(placed().count()));
        let state = |id: u64| match self.observation(id) {
            Some(observation) if observation.is_stopping => Some("is stopping"),
            _ => self.defect(partition, id).map(|(_, state, _)| state),
        };
        let current: Vec<u64> =
            partition.holders().filter(|id| !nodes.contains(id) && state(*id).is_none()).collect();
        let connected_to = |a: &u64| current.iter().filter(|b| self.are_linked(*a, **b, nodes)).count();
        let remaining = current.iter().map(connected_to).max().unwrap_or(0);
        if remaining >= needed {
            return builds::obstacle(self, partition, nodes).map(|text| (false, text));
        }
        let others = || placed().chain(partition.leaving.iter().copied()).filter(|id| !nodes.contains(id));
        let mut causes: Vec<String> =
            others().filter_map(|id| Some(format!("the replica on node {id} {}", state(id)?))).collect();
        if remaining < current.len() {
            causes.push("the others do not reach each other".to_owned());
        }
        let lost = placed().filter(|id| nodes.contains(id)).count().max(1);
        let size = partition.wanted.max(others().count() + lost);
        let is_being_relieved = partition.crowded.as_ref().is_some_and(|crowded| crowded.is_being_relieved);
        let permanent = size - lost < partition.quorum.size(size) && !is_being_relieved;
        if is_being_relieved {
            causes.push("its replicas are still moving to other hosts".to_owned());
        } else if permanent && lost > 1 {
            causes.push(format!("{lost} of its replicas are on these nodes; run nodes on more hosts"));
        } else if permanent {
            causes.push("it has none to spare; add replicas, or drain the node".to_owned());
        } else if causes.is_empty() {
            causes.push("replicas are missing".to_owned());
        }
        let needed = counted(needed, "current replica");
        Some((permanent, format!("needs {needed} and would have {remaining}: {}", causes.join(", "))))
    }

    /// Whether two nodes reach each other without the help of those that are `stopped`.
    fn are_linked(&self, a: u64, b: u64, stopped: &[u64]) -> bool {
        [(a, b), (b, a)].into_iter().all(|(from, to)| {
            self.observation(from).is_none_or(|seen| {
                !seen.unreachable.contains(&to)
                    && !stopped.iter().any(|via| seen.relayed.contains(&(to, *via)))
            })
        })
    }
}
