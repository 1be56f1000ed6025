//! Chooses the nodes of each partition.
//!
//! A candidate is ranked by what the policy demands of its [region](regions), whether another core of its service has a replica, whether it
//! is alive, and whether its [host](hosts) has too many of the partition's replicas. Then come the preferred regions, the replicas that share
//! its host or zone, and its [lane](lanes). Last comes load: replicas of the same keyspace first, then all replicas. In a ring-partitioned
//! keyspace the ring's order replaces load.

mod control;
mod hosts;
mod lanes;
mod regions;
pub(crate) mod unmet;

use keypact_catalog::{
    Catalog, DEFAULT, GroupDescriptor, Hosts, KeyspaceDescriptor, KeyspaceState, Layout, Location, Member,
    Partitioning, PlacementState, Policy, REPLICAS_MAX, Replication, Service, Survive, voters_wanted,
};
use keypact_partitioning::ring::{Point, Ring, RingConfig};
use keypact_protocol::{Bug, GroupId, NodeId, Wire};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{CompactSort, SortedMap};
use lanes::Lanes;

/// Replicas per partition, unless the policy names a number.
pub(crate) const DEFAULT_REPLICAS: usize = 3;
/// Keeps the ring of the largest cluster within one small catalog entry.
const TOKENS_PER_NODE: u32 = 16;
/// 2^64 divided by the golden ratio: any number of its multiples is spread evenly around the ring.
const POINT_STRIDE: u64 = 0x9E37_79B9_7F4A_7C15;
/// Each pass only improves the placement; few are needed.
const PASSES_MAX: usize = 16;

/// The nodes that groups are to have, the preferred leader first.
pub(crate) type Moves = Vec<(GroupId, Vec<NodeId>)>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    keyspace: u32,
    total: u32,
}

impl Load {
    fn add(&mut self, count: i32) {
        self.keyspace = self.keyspace.saturating_add_signed(count);
        self.total = self.total.saturating_add_signed(count);
    }
}

/// A node that may hold replicas.
#[derive(Debug)]
struct Candidate {
    id: NodeId,
    location: Location,
    zone: usize,
    host: usize,
    /// The same for all cores of a service.
    service: usize,
    /// Whether it is the one candidate by which its service is counted.
    is_counted: bool,
    is_alive: bool,
    replicas: Load,
    leaders: Load,
}

/// One partition while it is being placed. Nodes are indexes into the candidates.
#[derive(Debug, Default)]
struct Partition {
    nodes: Vec<usize>,
    wanted: usize,
    policy: Policy,
    /// Replicas that `wanted` does not count: gossip's beyond `REPLICAS`, and those that [displaced](unmet) nodes keep.
    extra: Vec<NodeId>,
    /// Nodes that are giving this partition up, and cannot take it until they have.
    barred: Vec<usize>,
    /// A rank for each candidate, which replaces its load. On a ring, the distance from the partition's point.
    order: Option<Vec<u32>>,
    /// Whether the controller can move its leadership.
    has_movable_leader: bool,
    /// No placement meets the policy, so none is better than the present one.
    is_impossible: bool,
}

#[derive(Debug)]
pub(crate) struct Planner<'a> {
    catalog: &'a Catalog,
    /// By id.
    candidates: Vec<Candidate>,
    tokens: Vec<(Point, usize)>,
    has_regions: bool,
    /// The number of the candidates' hosts.
    host_count: usize,
    votes_by_hosts: bool,
    lanes: Lanes,
}

/// Whether the controller spreads this group's leadership. That of group 2 belongs to `keypact node transfer`, unless it has a home.
pub(crate) fn has_movable_leader(group: &GroupDescriptor) -> bool {
    (group.id != DEFAULT || group.policy.home().is_some()) && group.policy.replication != Replication::Gossip
}

/// The nodes of a group once its running and queued moves have ended.
pub fn target_nodes(catalog: &Catalog, group: &GroupDescriptor) -> Vec<NodeId> {
    let queued = catalog.topology().plan().get(&group.id).cloned();
    queued.unwrap_or_else(|| group.staying().map(|placement| placement.node).collect())
}

impl<'a> Planner<'a> {
    /// Places on all data nodes that are not draining, and not `excluded`.
    pub(crate) fn new(
        catalog: &'a Catalog,
        is_alive: &dyn Fn(NodeId) -> bool,
        excluded: &[NodeId],
    ) -> Planner<'a> {
        let topology = catalog.topology();
        let members = catalog
            .nodes()
            .iter()
            .filter(|member| {
                !catalog.topology().is_gateway(member.node_id()) || NodeBug::GatewayGetsReplicas.is_planted()
            })
            .filter(|member| {
                !topology.is_draining(member.node_id()) && !excluded.contains(&member.node_id())
            });
        let members: Vec<_> =
            members.map(|member| (member, topology.locations().get(member.node_id()))).collect();
        Planner::with_members(catalog, &members, is_alive)
    }

    pub(crate) fn with_members(
        catalog: &'a Catalog,
        members: &[(&Member, Option<&Location>)],
        is_alive: &dyn Fn(NodeId) -> bool,
    ) -> Planner<'a> {
        let hosts = Hosts::new(members.iter().copied());
        let mut zones = SortedMap::new();
        let mut services = SortedMap::new();
        let candidates = members.iter().enumerate().map(|(index, &(member, location))| {
            let zone =
                *zones.entry(location.map_or(("", ""), |it| (it.region(), it.zone()))).or_insert(index);
            let id = member.node_id();
            let host = hosts.index_of(id).expect("the hosts are those of the members");
            let service = *services.entry(Service::of(id, location)).or_insert(index);
            Candidate {
                id,
                location: location.cloned().unwrap_or_default(),
                zone,
                host,
                service,
                is_counted: service == index,
                is_alive: is_alive(id),
                replicas: Load::default(),
                leaders: Load::default(),
            }
        });
        let has_regions =
            members.iter().any(|(_, location)| location.is_some_and(|it| !it.region().is_empty()));
        let mut planner = Planner {
            catalog,
            candidates: candidates.collect(),
            tokens: Vec::new(),
            has_regions,
            host_count: hosts.all().len(),
            votes_by_hosts: catalog.votes_by_hosts(),
            lanes: Lanes::default(),
        };
        planner.candidates.compact_sort_by_key(|candidate| candidate.id);
        planner.lanes = Lanes::new(&planner.candidates);
        for group in catalog.groups() {
            let nodes = planner.indexes(target_nodes(catalog, group));
            planner.count(
                &Partition { nodes, has_movable_leader: has_movable_leader(group), ..Partition::default() },
                1,
            );
            planner.count_extra_copies(group.readers.iter().map(|reader| reader.node));
        }
        planner
    }

    /// Counts the node that leads group 2 now, which no plan changes.
    pub(crate) fn with_fixed_leader(mut self, leader: Option<NodeId>) -> Planner<'a> {
        if let Some(index) = leader.and_then(|leader| self.index(leader)) {
            self.candidates[index].leaders.total += 1;
        }
        self
    }

    /// How many nodes can hold replicas.
    pub(crate) fn nodes(&self) -> usize {
        self.candidates.len()
    }

    /// The catalog's ring, brought up to date with the candidates.
    pub(crate) fn ring(&self) -> Ring {
        let config = RingConfig { tokens_per_weight: TOKENS_PER_NODE, ..RingConfig::default() };
        // The catalog has no ring before the first ring-partitioned keyspace.
        let mut ring =
            Ring::decode(self.catalog.topology().ring().clone()).unwrap_or_else(|_| Ring::new(config));
        let present: Vec<NodeId> = ring.members().iter().map(|member| member.node).collect();
        for node in present.iter().filter(|node| self.index(**node).is_none()) {
            ring.leave(*node).expect("it is in the ring");
        }
        for candidate in self.candidates.iter().filter(|candidate| !present.contains(&candidate.id)) {
            ring.join(keypact_partitioning::Member::alone(candidate.id))
                .expect("it is new, and the ring has room for a whole cluster");
        }
        ring
    }

    /// Other nodes for a group that was bootstrapped before any location was known, if they separate its failure domains better or replace
    /// drained nodes. Load is no reason.
    pub(crate) fn separate(&self, current: &[NodeId], wanted: usize, policy: Policy) -> Option<Vec<NodeId>> {
        let order = Some(vec![0; self.nodes()]);
        let mut partition = Partition {
            nodes: self.members(&policy, current.to_vec()),
            wanted,
            policy,
            order,
            ..Partition::default()
        };
        self.resize(&mut partition);
        self.improve(&mut partition, &|_| true);
        Some(self.ids(&partition))
            .filter(|nodes| nodes.len() == wanted)
            .filter(|nodes| wanted != current.len() || nodes.iter().any(|node| !current.contains(node)))
    }

    /// Places a new keyspace.
    pub(crate) fn layout(mut self, name: &str, policy: Policy) -> Layout {
        self.begin_keyspace(&[]);
        let mut nodes = Vec::new();
        let (placed_by, automatic) = self.placed_by(name, &policy, &[]);
        for index in 0..policy.partitions as usize {
            let mut partition = Partition {
                wanted: self.wanted_replicas(&placed_by, automatic),
                policy: placed_by.clone(),
                extra: self.extra_copies(&policy, &[], &|_| policy.replication == Replication::Gossip),
                order: self.ring_order(name, &policy, index),
                has_movable_leader: true,
                ..Partition::default()
            };
            self.resize(&mut partition);
            self.choose_lane(&mut partition, true);
            self.choose_leader(&mut partition);
            self.order_chain(&mut partition);
            self.count_extra_copies(partition.extra.clone());
            self.count(&partition, 1);
            nodes.push(self.ids(&partition));
        }
        Layout { policy, nodes }
    }

    /// The moves that give every partition its number of replicas, on nodes that may hold them, and without too many on one host.
    /// They also spread each keyspace over the lanes.
    pub(crate) fn repair(&mut self) -> Moves {
        self.plan(false)
    }

    /// The moves that also separate failure domains, and even out replicas and leaders.
    pub(crate) fn rebalance(&mut self) -> Moves {
        self.plan(true)
    }

    fn plan(&mut self, optimize: bool) -> Moves {
        let catalog = self.catalog;
        let groups =
            |keyspace: &'a KeyspaceDescriptor| keyspace.groups.iter().filter_map(|id| catalog.group(*id));
        let active =
            catalog.topology().keyspaces().filter(|keyspace| keyspace.state == KeyspaceState::Active);
        let mut keyspaces: Vec<(_, Vec<Partition>)> = active
            .map(|keyspace| {
                (keyspace, groups(keyspace).map(|group| self.partition(keyspace, group)).collect())
            })
            .collect();
        // Wide keyspaces must spread anyway. Narrow ones then move only for the imbalance that remains.
        keyspaces.compact_sort_by_key(|(_, partitions)| core::cmp::Reverse(partitions.len()));
        for _ in 0..PASSES_MAX {
            let mut changed = false;
            for (keyspace, partitions) in &mut keyspaces {
                let needs_repair = |partition: &Partition| {
                    partition.nodes.len() != partition.wanted || self.crowds_a_host(partition)
                };
                let may_improve = optimize || self.has_regions || !self.lanes.is_empty();
                if may_improve || partitions.iter().any(needs_repair) {
                    changed |= self.plan_keyspace(keyspace, partitions, optimize);
                }
            }
            if !changed {
                break;
            }
        }
        let all = keyspaces.iter().flat_map(|(keyspace, partitions)| groups(keyspace).zip(partitions));
        let placed = all.map(|(group, partition)| (group, self.ids(partition)));
        let moved = placed.filter(|(group, nodes)| {
            !nodes.is_empty() && *nodes != target_nodes(catalog, group) && self.may_move(group, nodes)
        });
        moved.map(|(group, nodes)| (group.id, nodes)).collect()
    }

    /// Returns whether anything changed.
    fn plan_keyspace(
        &mut self,
        keyspace: &KeyspaceDescriptor,
        partitions: &mut [Partition],
        optimize: bool,
    ) -> bool {
        self.begin_keyspace(partitions);
        for (index, partition) in partitions.iter_mut().enumerate() {
            partition.order = self.ring_order(&keyspace.name, &keyspace.policy, index);
        }
        // While that helps, only the fullest nodes give replicas up. Otherwise one could give too many and need others back.
        let mut fullest_only = optimize && keyspace.policy.partitioning != Partitioning::Ring;
        let mut any_changed = false;
        for pass in 0..PASSES_MAX {
            let mut changed = false;
            for partition in partitions.iter_mut() {
                let before = partition.nodes.clone();
                let most = self.candidates.iter().map(|candidate| candidate.replicas).max();
                let fullest =
                    before.iter().copied().find(|node| Some(self.candidates[*node].replicas) == most);
                self.count(partition, -1);
                self.resize(partition);
                if self.follows_regions(&partition.policy) && !partition.is_impossible {
                    self.follow_regions(partition);
                }
                if self.crowds_a_host(partition) {
                    self.separate_hosts(partition);
                }
                if optimize && !partition.is_impossible {
                    self.improve(partition, &|node| !fullest_only || Some(node) == fullest);
                }
                self.choose_lane(partition, optimize);
                let is_away =
                    partition.nodes.first().is_some_and(|first| self.is_away(&partition.policy, *first));
                if partition.has_movable_leader && (optimize || is_away || partition.nodes != before) {
                    self.choose_leader(partition);
                }
                self.order_chain(partition);
                self.count(partition, 1);
                changed |= partition.nodes != before;
            }
            any_changed |= changed;
            if !changed && !fullest_only {
                break;
            }
            fullest_only &= changed && pass < PASSES_MAX / 2;
        }
        any_changed
    }

    /// Whether a keyspace moves to better regions without an operator's rebalance. Gossip is to serve in each.
    fn follows_regions(&self, policy: &Policy) -> bool {
        let is_everywhere = policy.replication == Replication::Gossip && policy.replicas.is_none();
        self.has_regions && (policy.geography().places_replicas() || is_everywhere)
    }

    /// The members of each partition, as far as nodes are eligible.
    pub(crate) fn wanted_replicas(&self, policy: &Policy, automatic: usize) -> usize {
        self.asked_replicas(policy, automatic).min(self.eligible(policy).count())
    }

    fn asked_replicas(&self, policy: &Policy, mut automatic: usize) -> usize {
        automatic = automatic.max(usize::from(policy.acks) + 1);
        if policy.replication == Replication::Gossip {
            automatic = automatic.max(self.eligible_regions(policy).len());
        }
        if policy.survive() == Some(Survive::Region) {
            let mut counts =
                (DEFAULT_REPLICAS..=automatic).rev().chain(automatic..=usize::from(REPLICAS_MAX));
            automatic = counts.find(|count| self.can_spread(policy, *count)).unwrap_or(automatic);
        }
        policy.replicas.map_or(automatic, usize::from)
    }

    fn partition(&self, keyspace: &KeyspaceDescriptor, group: &GroupDescriptor) -> Partition {
        let nodes = target_nodes(self.catalog, group);
        let (mut policy, mut automatic) = self.placed_by(&keyspace.name, &group.policy, &nodes);
        // Group 2 grows with the cluster, as the catalog's own group does, until it is told where to be.
        if group.id == DEFAULT && !policy.geography().places_replicas() {
            let most = nodes.len().max(voters_wanted(self.catalog.voting_nodes()));
            automatic = self.members_for_hosts(&policy, most, &nodes);
        }
        let leaving = group.replicas.iter().filter(|placement| placement.state == PlacementState::Leaving);
        if keyspace.is_system() && self.eligible(&policy).next().is_none() {
            // A regional coordinator holds no keys, and must not keep the last node of its region from leaving.
            policy.take_regional_options();
        }
        if Bug::RegionsIgnoredByMoves.is_planted() {
            policy.geography_mut().regions.clear();
        }
        let mut extra = Vec::new();
        if policy.replication == Replication::Gossip {
            // A move waits for the nodes that it adds, and an edge node may be away for long.
            let may_add =
                |candidate: &Candidate| candidate.is_alive && group.placement(candidate.id).is_none();
            extra = self.extra_copies(&policy, &nodes, &may_add);
            self.keep_displaced(group, &nodes, &mut extra);
        }
        let mut displaced = self.displaced_members(group, &nodes);
        let members = self.members(&policy, nodes);
        let is_impossible = self.is_impossible(keyspace);
        displaced.retain(|node| members.iter().all(|member| self.candidates[*member].id != *node));
        if is_impossible {
            automatic = automatic.max(members.len() + displaced.len());
        }
        let wanted = self.wanted_replicas(&policy, automatic);
        displaced.truncate(self.asked_replicas(&policy, automatic) - wanted);
        Partition {
            nodes: members,
            wanted,
            policy,
            extra: [displaced, extra].concat(),
            barred: self.indexes(leaving.map(|placement| placement.node).collect()),
            order: None,
            has_movable_leader: has_movable_leader(group),
            is_impossible,
        }
    }

    fn ring_order(&mut self, keyspace: &str, policy: &Policy, partition: usize) -> Option<Vec<u32>> {
        if policy.partitioning != Partitioning::Ring {
            return None;
        }
        if self.tokens.is_empty() {
            self.tokens =
                self.ring().tokens().filter_map(|(point, node)| Some((point, self.index(node)?))).collect();
        }
        let point =
            Point(Point::of(keyspace.as_bytes()).0.wrapping_add(POINT_STRIDE.wrapping_mul(partition as u64)));
        let (before, after) = self.tokens.split_at(self.tokens.partition_point(|(token, _)| *token < point));
        let mut order = vec![u32::MAX; self.nodes()];
        for (distance, (_, node)) in (0..).zip(after.iter().chain(before)) {
            order[*node] = order[*node].min(distance);
        }
        Some(order)
    }

    /// What it costs to have a replica on `node`, beside the partition's other replicas. Lower is better.
    fn cost(&self, partition: &Partition, node: usize) -> impl Ord + use<> {
        let candidate = &self.candidates[node];
        let others =
            || partition.nodes.iter().filter(|other| **other != node).map(|other| &self.candidates[*other]);
        let load = partition
            .order
            .as_ref()
            .map_or(candidate.replicas, |order| Load { keyspace: order[node], total: 0 });
        let in_zone = others().filter(|other| other.zone == candidate.zone).count();
        let on_host = self.beside_on_host(partition, node);
        let crowding = self.host_crowding(partition, node);
        let misfit = self.misfit(partition, node);
        let in_service = self.beside_in_service(&partition.nodes, node);
        let spread = (on_host, in_zone, self.outside_lane(&partition.nodes, node));
        (misfit.demands, in_service, !candidate.is_alive, crowding, misfit.preferences, spread, load)
    }

    fn best_addition(&self, partition: &Partition) -> Option<usize> {
        let free = (0..self.nodes())
            .filter(|node| !partition.nodes.contains(node) && !partition.barred.contains(node));
        free.filter(|node| self.is_eligible(&partition.policy, *node))
            .min_by_key(|node| self.cost(partition, *node))
    }

    fn resize(&self, partition: &mut Partition) {
        while partition.nodes.len() > partition.wanted {
            // A node that is down may only be restarting, so a crowded host gives up its replica first.
            let worst = partition.nodes.iter().copied().max_by_key(|node| {
                let demands = self.misfit(partition, *node).demands;
                (demands, self.host_crowding(partition, *node), self.cost(partition, *node))
            });
            partition.nodes.retain(|node| Some(*node) != worst);
        }
        while partition.nodes.len() < partition.wanted
            && let Some(best) = self.best_addition(partition)
        {
            partition.nodes.push(best);
        }
    }

    /// Replaces replicas by strictly better ones, the worst first. A node that is down keeps its replicas: it may only be restarting.
    fn improve(&self, partition: &mut Partition, may_give: &dyn Fn(usize) -> bool) {
        let mut places: Vec<usize> = (0..partition.nodes.len()).collect();
        places.retain(|place| {
            self.candidates[partition.nodes[*place]].is_alive && may_give(partition.nodes[*place])
        });
        places.compact_sort_by_key(|place| self.cost(partition, partition.nodes[*place]));
        for place in places.into_iter().rev() {
            let current = partition.nodes.remove(place);
            let better = self
                .best_addition(partition)
                .filter(|best| self.cost(partition, *best) < self.cost(partition, current));
            partition.nodes.insert(place, better.unwrap_or(current));
        }
    }

    fn choose_leader(&self, partition: &mut Partition) {
        let costs = partition.nodes.iter().map(|node| {
            (
                self.is_away(&partition.policy, *node),
                !self.candidates[*node].is_alive,
                self.candidates[*node].leaders,
            )
        });
        if let Some((place, _)) = costs.enumerate().min_by_key(|(_, cost)| *cost) {
            // A rotation also spreads the tails of chains.
            partition.nodes.rotate_left(place);
        }
    }

    /// Sets the per-keyspace loads to those of these partitions, which the totals include already.
    fn begin_keyspace(&mut self, partitions: &[Partition]) {
        partitions.iter().for_each(|partition| self.count(partition, -1));
        for candidate in &mut self.candidates {
            candidate.replicas.keyspace = 0;
            candidate.leaders.keyspace = 0;
        }
        partitions.iter().for_each(|partition| self.count(partition, 1));
    }

    fn count(&mut self, partition: &Partition, count: i32) {
        partition.nodes.iter().for_each(|node| self.candidates[*node].replicas.add(count));
        if let Some(leader) = partition.nodes.first().filter(|_| partition.has_movable_leader) {
            self.candidates[*leader].leaders.add(count);
        }
    }

    fn index(&self, node: NodeId) -> Option<usize> {
        self.candidates.binary_search_by_key(&node, |candidate| candidate.id).ok()
    }

    fn indexes(&self, nodes: Vec<NodeId>) -> Vec<usize> {
        nodes.into_iter().filter_map(|node| self.index(node)).collect()
    }

    /// Those of the nodes that may stay members.
    fn members(&self, policy: &Policy, nodes: Vec<NodeId>) -> Vec<usize> {
        self.indexes(nodes).into_iter().filter(|node| self.is_eligible(policy, *node)).collect()
    }

    fn ids(&self, partition: &Partition) -> Vec<NodeId> {
        partition
            .nodes
            .iter()
            .map(|node| self.candidates[*node].id)
            .chain(partition.extra.iter().copied())
            .collect()
    }
}

#[cfg(test)]
mod tests;
