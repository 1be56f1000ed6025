//! Keeps every host from having so many of a group's replicas that its loss would stop the group, or lose its writes.

use keypact_catalog::{MAJORITY_HOSTS, Policy};
use keypact_protocol::NodeId;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};

use super::{Partition, Planner};

impl Planner<'_> {
    /// The partition's other replicas on the node's host.
    pub(super) fn beside_on_host(&self, partition: &Partition, node: usize) -> usize {
        let host = self.candidates[node].host;
        partition
            .nodes
            .iter()
            .filter(|other| **other != node && self.candidates[**other].host == host)
            .count()
    }

    /// It is 0 if the node's host may have this replica, and grows with each further share that the host has already.
    pub(super) fn host_crowding(&self, partition: &Partition, node: usize) -> usize {
        match self.beside_on_host(partition, node) {
            0 => 0,
            beside => beside / partition.policy.replicas_per_host(partition.wanted),
        }
    }

    /// Whether a host has too many of the replicas, in a cluster that has others.
    pub(super) fn crowds_a_host(&self, partition: &Partition) -> bool {
        self.host_count > 1
            && !partition.is_impossible
            && partition.nodes.iter().any(|node| self.host_crowding(partition, *node) > 0)
            && !NodeBug::CrowdedHostKept.is_planted()
    }

    /// Replaces replicas on crowded hosts by live nodes on others. The leader is replaced last, and a node that is down keeps its replica.
    pub(super) fn separate_hosts(&self, partition: &mut Partition) {
        for place in (0..partition.nodes.len()).rev() {
            let current = partition.nodes.remove(place);
            let better = self.best_addition(partition).filter(|best| {
                self.candidates[current].is_alive
                    && self.candidates[*best].is_alive
                    && self.host_crowding(partition, *best) < self.host_crowding(partition, current)
            });
            partition.nodes.insert(place, better.unwrap_or(current));
        }
    }

    /// The most members, up to `most`, with which a group that grows with the cluster outlives any host. A node that is down counts only
    /// if it is one of the `current` members, so the result does not fall during a restart, and never waits for a node to start.
    pub(super) fn members_for_hosts(&self, policy: &Policy, most: usize, current: &[NodeId]) -> usize {
        if !self.votes_by_hosts || NodeBug::VotesIgnoreHosts.is_planted() {
            return most;
        }
        let admitted = self.candidates.iter().filter(|each| policy.admits_member(&each.location));
        let present = admitted.filter(|each| each.is_alive || current.contains(&each.id));
        let mut nodes_per_host = SortedMap::<usize, usize>::new();
        for (host, _) in present.map(|each| (each.host, each.service)).collect::<SortedSet<_>>() {
            *nodes_per_host.entry(host).or_default() += 1;
        }
        let can_spread = |members: &usize| {
            let limit = policy.replicas_per_host(*members);
            nodes_per_host.values().map(|nodes| limit.min(*nodes)).sum::<usize>() >= *members
        };
        let available = most.min(nodes_per_host.values().sum());
        match (MAJORITY_HOSTS..=available).rev().find(can_spread) {
            Some(members) if members < available => members,
            // The hosts are no reason to have fewer members than now.
            _ => available.max(current.len()).max(MAJORITY_HOSTS).min(most),
        }
    }
}
