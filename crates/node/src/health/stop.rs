//! Whether nodes can stop without making a partition unavailable.

use keypact_support::plant::NodeBug;
use keypact_support::wording::counted;
use serde::Serialize;

use super::{Fault, PartitionLayout, Quorum, Snapshot, builds};

/// A partition that cannot do without the nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Obstacle {
    pub keyspace: String,
    pub partition: Option<u32>,
    /// The partition has too few other replicas even when it is healthy, so waiting does not help.
    pub permanent: bool,
    pub message: String,
}

/// Too few of a partition's voters would remain.
struct Shortage {
    needed: usize,
    /// The voters that would remain, and are current.
    current: usize,
    /// The most of those that reach each other.
    remaining: usize,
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
            let needed =
                if partition.quorum == Quorum::Majority { partition.holders().count() / 2 + 1 } else { 1 };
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
        let state = |id: u64| self.state_of(partition, id);
        let Some(Shortage { needed, current, remaining }) = self.shortage(partition, nodes) else {
            return builds::obstacle(self, partition, nodes).map(|text| (false, text));
        };
        let others = || placed().chain(partition.leaving.iter().copied()).filter(|id| !nodes.contains(id));
        let mut causes: Vec<String> =
            others().filter_map(|id| Some(format!("the replica on node {id} {}", state(id)?))).collect();
        if remaining < current {
            causes.push("the others do not reach each other".to_owned());
        }
        let lost = placed().filter(|id| nodes.contains(id)).count().max(1);
        let size = partition.wanted.max(others().count() + lost);
        let is_being_relieved = partition.crowded.as_ref().is_some_and(|crowded| crowded.is_being_relieved);
        let permanent = size - lost < partition.quorum.survivors(size) && !is_being_relieved;
        if is_being_relieved {
            causes.push("its replicas are still moving to other hosts".to_owned());
        } else if permanent && lost > 1 {
            causes.push(format!("{lost} of its replicas are on these nodes; run nodes on more hosts"));
        } else if permanent {
            causes.push("it has none to spare; add replicas, or drain the node".to_owned());
        } else if causes.is_empty() && !partition.leaving.is_empty() {
            causes.push("its replicas are moving".to_owned());
        } else if causes.is_empty() {
            causes.push("replicas are missing".to_owned());
        }
        let needed = counted(needed, "current replica");
        Some((permanent, format!("needs {needed} and would have {remaining}: {}", causes.join(", "))))
    }

    /// What keeps a replica from counting.
    fn state_of(&self, partition: &PartitionLayout, node: u64) -> Option<&str> {
        match self.observation(node) {
            Some(observation) if observation.is_stopping => Some("is stopping"),
            None if NodeBug::StopCountsLostReplica.is_planted() => None,
            _ => self.defect(partition, node).map(|(_, state)| state),
        }
    }

    /// A move goes on between the answer and the stop, so the voters after it must suffice too.
    fn shortage(&self, partition: &PartitionLayout, stopped: &[u64]) -> Option<Shortage> {
        let staying: Vec<u64> = partition.active.iter().chain(&partition.joining).copied().collect();
        let holders: Vec<u64> = partition.holders().collect();
        let (voters, count) = match partition.quorum {
            _ if !partition.voters.is_empty() => (&partition.voters, partition.voters.len()),
            // In an earlier release, a joining replica counts from the start.
            Quorum::Leased(_) => (&holders, holders.len() + partition.joining.len()),
            // Raft may count a lost replica as a voter until it is rebuilt, or may have promoted a joining one.
            _ => (&holders, holders.len().max(staying.len())),
        };
        let is_placed = |node: &u64| holders.contains(node) || staying.contains(node);
        let is_current = |node: &u64| is_placed(node) && self.state_of(partition, *node).is_none();
        let present =
            self.shortage_among(partition, voters.iter().copied().filter(is_current), count, stopped);
        if present.is_some() || !self.may_replace_voters(partition) {
            return present;
        }
        // A joining replica takes over only when it has caught up.
        let will_be_current = |node: &u64| is_current(node) || self.is_catching_up(partition, *node);
        self.shortage_among(
            partition,
            staying.iter().copied().filter(will_be_current),
            staying.len(),
            stopped,
        )
    }

    fn is_catching_up(&self, partition: &PartitionLayout, node: u64) -> bool {
        partition.joining.contains(&node)
            && self.is_up(node)
            && self.observation(node).is_none_or(|seen| !seen.is_stopping)
    }

    /// Whether the leaving replicas may be out of the group, now or soon. They stay while a joiner that is down has no vote.
    fn may_replace_voters(&self, partition: &PartitionLayout) -> bool {
        let has_no_vote = |node: u64| match partition.voters.is_empty() {
            true => self.has(partition, node, Fault::Rebuilding),
            false => !partition.voters.contains(&node),
        };
        let holds_move = |node: &u64| !self.is_up(*node) && has_no_vote(*node);
        !partition.leaving.is_empty() && !partition.joining.iter().any(holds_move)
    }

    /// Applies the protocol's rule to a group of `voters`, of which these are `current`.
    fn shortage_among(
        &self,
        partition: &PartitionLayout,
        current: impl Iterator<Item = u64>,
        voters: usize,
        stopped: &[u64],
    ) -> Option<Shortage> {
        let current: Vec<u64> = current.filter(|node| !stopped.contains(node)).collect();
        let connected_to = |a: &u64| current.iter().filter(|b| self.are_linked(*a, **b, stopped)).count();
        let mut remaining = current.iter().map(connected_to).max().unwrap_or(0);
        if matches!(partition.quorum, Quorum::Leaderless(_)) {
            remaining = remaining.min(self.layout.count_services(current.iter().copied()));
        }
        let needed = partition.quorum.survivors(voters);
        (remaining < needed).then_some(Shortage { needed, current: current.len(), remaining })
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
