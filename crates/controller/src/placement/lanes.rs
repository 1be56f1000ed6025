//! Keeps each partition within one lane: on the cores that have the same number in their services.
//!
//! A node then replicates with as few peers as without cores, so its messages stay large. The hosts of a partition are chosen like those of
//! any other, and a change of lane keeps them.

use keypact_catalog::Core;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::{Candidate, Load, Partition, Planner};

/// The candidates that are the cores of each service, by lane. A service is missing while one of its cores is down, drained or has yet to
/// join, so that partitions change their lane once and not after each start.
#[derive(Debug, Default)]
pub(super) struct Lanes(SortedMap<usize, Vec<usize>>);

impl Lanes {
    pub(super) fn new(candidates: &[Candidate]) -> Lanes {
        let firsts = candidates.iter().filter_map(|each| Some((each.service, each.location.core()?)));
        let complete = firsts.filter(|(_, core)| core.is_first()).filter_map(|(service, first)| {
            let in_lane = |lane: u8| {
                candidates.iter().position(|it| it.service == service && it.lane() == lane && it.is_alive)
            };
            Some((service, (1..=first.count).map(in_lane).collect::<Option<Vec<usize>>>()?))
        });
        Lanes(complete.collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Candidate {
    fn lane(&self) -> u8 {
        self.location.core().map_or(1, |core: &Core| core.number)
    }
}

impl Planner<'_> {
    fn others<'a>(&'a self, nodes: &'a [usize], node: usize) -> impl Iterator<Item = &'a Candidate> {
        nodes.iter().filter(move |other| **other != node).map(|other| &self.candidates[*other])
    }

    /// How many of the other `nodes` are cores of this node's service.
    pub(super) fn beside_in_service(&self, nodes: &[usize], node: usize) -> usize {
        self.others(nodes, node).filter(|other| other.service == self.candidates[node].service).count()
    }

    /// How many of the other `nodes` are in another lane than this one.
    pub(super) fn outside_lane(&self, nodes: &[usize], node: usize) -> usize {
        self.others(nodes, node).filter(|other| other.lane() != self.candidates[node].lane()).count()
    }

    /// Moves the partition to the lane with the least load, if that is strictly better. Only an operator's rebalance counts the replicas
    /// of other keyspaces, so creating one keyspace moves no other.
    pub(super) fn choose_lane(&self, partition: &mut Partition, counts_all_keyspaces: bool) {
        if self.lanes.is_empty() || NodeBug::LanesIgnored.is_planted() {
            return;
        }
        let cost = |nodes: &[usize]| {
            let beside: usize = nodes.iter().map(|node| self.beside_in_service(nodes, *node)).sum();
            let outside: usize = nodes.iter().map(|node| self.outside_lane(nodes, *node)).sum();
            let load = self.load_of(partition, nodes);
            (beside, outside, Load { total: if counts_all_keyspaces { load.total } else { 0 }, ..load })
        };
        let cores_of = |node: &usize| self.lanes.0.get(&self.candidates[*node].service);
        let lanes = partition.nodes.iter().filter_map(cores_of).map(Vec::len).max().unwrap_or(0);
        let in_lane = |lane: usize| {
            let core = |node: &usize| cores_of(node)?.get(lane).copied();
            let is_free = |core: &usize| !partition.barred.contains(core) && !partition.nodes.contains(core);
            let mut nodes = partition.nodes.clone();
            for place in 0..nodes.len() {
                let core = core(&nodes[place]).filter(|core| is_free(core) && !nodes.contains(core));
                nodes[place] = core.unwrap_or(nodes[place]);
            }
            nodes
        };
        let best = (0..lanes).map(in_lane).min_by_key(|nodes| cost(nodes));
        if let Some(nodes) = best.filter(|nodes| cost(nodes) < cost(&partition.nodes)) {
            partition.nodes = nodes;
        }
    }

    /// The sum of the nodes' loads. On a ring, it is the distance of the nearest.
    fn load_of(&self, partition: &Partition, nodes: &[usize]) -> Load {
        if let Some(order) = &partition.order {
            return Load { keyspace: nodes.iter().map(|node| order[*node]).min().unwrap_or(0), total: 0 };
        }
        let loads = || nodes.iter().map(|node| self.candidates[*node].replicas);
        Load {
            keyspace: loads().map(|load| load.keyspace).sum(),
            total: loads().map(|load| load.total).sum(),
        }
    }
}
