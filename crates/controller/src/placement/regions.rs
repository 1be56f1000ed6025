//! What a policy's regional options mean for placement, and which placements are impossible.

use keypact_catalog::{Catalog, Feature, Policy, Replication, Survive};
use keypact_protocol::NodeId;
use keypact_support::sorted::{CompactSort, SortedMap, SortedSet};
use keypact_support::wording::counted;

use super::{Candidate, Moves, Partition, Planner, target_nodes};

/// Round trips that differ by less than this are no reason to move a replica.
const DISTANCE_STEP_MS: u32 = 20;
/// Stands for a round trip that has not been measured.
const UNKNOWN_MS: u32 = 10_000;
/// A majority of the catalog's voters outlives a region only if they are in this many.
pub(super) const MAJORITY_REGIONS: usize = 3;

/// How badly a replica's region suits its policy, the gravest point first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Misfit {
    /// What the policy demands. For these, even a node that is down is better.
    pub(super) demands: (usize, bool),
    pub(super) preferences: (bool, usize, u32),
}

/// The most of a partition's replicas that one region may have if the rest are to continue without it.
fn region_limit(policy: &Policy, replicas: usize) -> usize {
    (1..replicas).rev().find(|lost| policy.continues_without(*lost, replicas)).unwrap_or(0)
}

fn distance_ms(catalog: &Catalog, a: &str, b: &str) -> u32 {
    catalog.distances().round_trip_ms(a, b).unwrap_or(UNKNOWN_MS)
}

impl Planner<'_> {
    /// Whether the node may have one of the replicas that `REPLICAS` counts.
    pub(super) fn is_eligible(&self, policy: &Policy, node: usize) -> bool {
        policy.admits_member(&self.candidates[node].location)
    }

    /// One eligible candidate of each service.
    pub(super) fn eligible(&self, policy: &Policy) -> impl Iterator<Item = &Candidate> + Clone {
        self.candidates.iter().filter(move |each| each.is_counted && policy.admits_member(&each.location))
    }

    /// The region of each eligible node that has one. A node without one may be in any, so it adds none.
    fn known_regions(&self, policy: &Policy) -> Vec<&str> {
        let eligible =
            self.candidates.iter().filter(|each| each.is_counted && policy.admits_member(&each.location));
        eligible.map(|each| each.location.region()).filter(|region| !region.is_empty()).collect()
    }

    pub(super) fn eligible_regions(&self, policy: &Policy) -> SortedSet<&str> {
        self.known_regions(policy).into_iter().collect()
    }

    fn region(&self, node: usize) -> &str {
        self.candidates[node].location.region()
    }

    /// With a home, replicas fill the nearest regions as far as any one of those can be lost. Without, they are spread evenly.
    pub(super) fn misfit(&self, partition: &Partition, node: usize) -> Misfit {
        if !self.has_regions {
            return Misfit::default();
        }
        let policy = &partition.policy;
        let region = self.region(node);
        let others =
            || partition.nodes.iter().filter(|other| **other != node).map(|other| self.region(*other));
        let beside = match region {
            // It may be in the region of any other replica.
            "" => partition.wanted.saturating_sub(1),
            _ => others().filter(|other| *other == region).count(),
        };
        if policy.geography().is_empty() {
            return Misfit { preferences: (false, beside, 0), ..Misfit::default() };
        }
        let excess = beside / region_limit(policy, partition.wanted).max(1);
        let must_survive = policy.survive() == Some(Survive::Region);
        let lacks_home =
            policy.home().is_some_and(|home| region != home && others().all(|other| other != home));
        let is_for_readers = policy.geography().has_readers_in(region) && policy.home() != Some(region);
        let (crowding, distance) = match policy.home().filter(|_| policy.replication != Replication::Gossip) {
            Some(home) => (excess, distance_ms(self.catalog, home, region).div_ceil(DISTANCE_STEP_MS)),
            None => (beside, 0),
        };
        Misfit {
            demands: (if must_survive { excess } else { 0 }, lacks_home),
            preferences: (is_for_readers, crowding, distance),
        }
    }

    /// Replaces replicas by live nodes in better regions, the worst first.
    pub(super) fn follow_regions(&self, partition: &mut Partition) {
        let mut places: Vec<usize> = (0..partition.nodes.len()).collect();
        places.compact_sort_by_key(|place| self.misfit(partition, partition.nodes[*place]));
        for place in places.into_iter().rev() {
            let current = partition.nodes.remove(place);
            let better = self.best_addition(partition).filter(|best| {
                self.candidates[*best].is_alive
                    && self.misfit(partition, *best) < self.misfit(partition, current)
            });
            partition.nodes.insert(place, better.unwrap_or(current));
        }
    }

    pub(super) fn is_away(&self, policy: &Policy, node: usize) -> bool {
        policy.home().is_some_and(|home| self.region(node) != home)
    }

    /// Orders a chain so that each member is followed by the nearest that remains. Without a home, any member may become the head.
    pub(super) fn order_chain(&self, partition: &mut Partition) {
        if partition.policy.replication != Replication::Chain || !self.has_regions {
            return;
        }
        let hop = |from: usize, to: usize| {
            distance_ms(self.catalog, self.region(from), self.region(to)).div_ceil(DISTANCE_STEP_MS)
        };
        let path_from = |head: usize| {
            let mut path = partition.nodes.clone();
            path[..=head].rotate_right(1);
            for at in 1..path.len() {
                let previous = path[at - 1];
                path[at..].compact_sort_by_key(|next| hop(previous, *next));
            }
            path
        };
        let heads =
            (0..partition.nodes.len()).take(if partition.policy.home().is_some() { 1 } else { usize::MAX });
        let paths = [partition.nodes.clone()].into_iter().chain(heads.map(path_from));
        let length = |path: &Vec<usize>| path.windows(2).map(|pair| hop(pair[0], pair[1])).sum::<u32>();
        partition.nodes = paths.min_by_key(length).expect("the current order is among them");
    }

    /// The copies beyond `REPLICAS`: one node in each region of `READERS`, and its edge nodes. Gossip also gets all other edge nodes that
    /// it may use. A node keeps its copy while it is down, but gets a new one only if `may_add`.
    pub(super) fn extra_copies(
        &self,
        policy: &Policy,
        current: &[NodeId],
        may_add: &dyn Fn(&Candidate) -> bool,
    ) -> Vec<NodeId> {
        let geography = policy.geography();
        let is_gossip = policy.replication == Replication::Gossip;
        let usable = || self.candidates.iter().filter(|each| current.contains(&each.id) || may_add(each));
        let edges = usable().filter(|Candidate { location, .. }| {
            let region = location.region();
            location.is_edge()
                && (geography.has_readers_in(region) || (is_gossip && geography.admits(region)))
        });
        let one_in = |region: &String| {
            let local = usable().filter(|Candidate { location, .. }| {
                location.region() == region
                    && !location.is_edge()
                    && !(is_gossip && policy.admits_member(location))
            });
            local.min_by_key(|each| (!current.contains(&each.id), !each.is_alive, each.replicas.total))
        };
        geography.readers.iter().filter_map(one_in).chain(edges).map(|candidate| candidate.id).collect()
    }

    pub(super) fn count_extra_copies(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.indexes(nodes.into_iter().collect())
            .into_iter()
            .for_each(|node| self.candidates[node].replicas.total += 1);
    }

    /// The groups whose readers must change, with the nodes that are to have them.
    pub(crate) fn place_readers(&mut self) -> Moves {
        let catalog = self.catalog;
        let mut changed = Moves::new();
        for group in catalog.groups().filter(|group| group.policy.replication != Replication::Gossip) {
            if group.readers.is_empty() && group.policy.readers().is_empty() {
                continue;
            }
            let current: Vec<NodeId> = group.readers.iter().map(|reader| reader.node).collect();
            let planned = target_nodes(catalog, group);
            let is_free =
                |each: &Candidate| !planned.contains(&each.id) && group.placement(each.id).is_none();
            let mut nodes = self.extra_copies(&group.policy, &current, &is_free);
            self.keep_displaced(group, &current, &mut nodes);
            if SortedSet::from_iter(&nodes) != SortedSet::from_iter(&current) {
                self.count_extra_copies(nodes.iter().copied().filter(|node| !current.contains(node)));
                changed.push((group.id, nodes));
            }
        }
        changed
    }

    /// Whether this many replicas can be placed so that any one region can be lost.
    pub(super) fn can_spread(&self, policy: &Policy, replicas: usize) -> bool {
        let mut nodes: SortedMap<&str, usize> = SortedMap::new();
        self.known_regions(policy).into_iter().for_each(|region| *nodes.entry(region).or_default() += 1);
        nodes.values().map(|count| region_limit(policy, replicas).min(*count)).sum::<usize>() >= replicas
    }

    /// The policy as this cluster would apply it, or why it cannot be placed.
    pub(crate) fn fit(&self, policy: Policy) -> Result<Policy, String> {
        if !policy.geography().is_empty() && !self.catalog.supports(Feature::Regions) {
            return Err(
                "HOME, REGIONS, SURVIVE, READERS and MAXSTALENESS need cluster version 3: upgrade all \
                        nodes first"
                    .to_owned(),
            );
        }
        self.check_regions(&policy)?;
        let nodes = self.capacity(&policy);
        Ok(policy.for_cluster(nodes)?)
    }

    /// Checks that the policy's regions have the nodes that it needs.
    pub(crate) fn check_regions(&self, policy: &Policy) -> Result<(), String> {
        let geography = policy.geography();
        let mut known: SortedSet<&str> = self.candidates.iter().map(|each| each.location.region()).collect();
        known.remove("");
        let mut named = geography.home.iter().chain(&geography.regions).chain(&geography.readers);
        if let Some(region) = named.find(|region| !known.contains(region.as_str())) {
            return Err(match known.is_empty() {
                true => format!("no node is in region {region}; give the nodes the setting `region`"),
                false => format!(
                    "no node is in region {region}; the regions are {}",
                    Vec::from_iter(known).join(", ")
                ),
            });
        }
        self.check_survival(policy)
    }

    /// How many nodes can be members of the policy's groups.
    pub(crate) fn capacity(&self, policy: &Policy) -> usize {
        let is_gossip = policy.replication == Replication::Gossip;
        self.eligible(policy).count() + self.extra_copies(policy, &[], &|_| is_gossip).len()
    }

    /// Checks that `HOME` and `SURVIVE` can be honoured.
    fn check_survival(&self, policy: &Policy) -> Result<(), String> {
        let regions = self.eligible_regions(policy);
        let is_gossip = policy.replication == Replication::Gossip;
        if let Some(home) = policy.home().filter(|home| !is_gossip && !regions.contains(home)) {
            return Err(format!(
                "HOME {home} has no node that can lead; edge nodes and drained nodes cannot"
            ));
        }
        if self.capacity(policy) == 0 && self.has_regions {
            return Err("no node may hold the keyspace; edge nodes host only gossip and READERS".to_owned());
        }
        let replicas = self.wanted_replicas(policy, super::DEFAULT_REPLICAS);
        let replication = policy.replication.name();
        let voting = self.eligible_regions(&Policy::default()).len();
        match policy.survive() {
            Some(Survive::Region) if !is_gossip && voting < MAJORITY_REGIONS => Err(format!(
                "SURVIVE region needs voting nodes in {MAJORITY_REGIONS} regions, so that a majority remains; the \
                 cluster has them in {voting}"
            )),
            Some(Survive::Region) if !self.can_spread(policy, replicas) => Err(format!(
                "SURVIVE region is impossible: {replication} with {} can lose {} of them, and the \
                 nodes in {} cannot hold them that thinly; add nodes or regions, or change REPLICAS",
                counted(replicas, "replica"),
                region_limit(policy, replicas),
                Vec::from_iter(regions).join(", ")
            )),
            Some(Survive::Zone) if policy.replicas.is_none() => self.check_zones(policy),
            _ => Ok(()),
        }
    }

    /// A node without a zone counts as a zone of its own.
    fn check_zones(&self, policy: &Policy) -> Result<(), String> {
        let zone = |each: &Candidate| (each.zone, each.location.zone().is_empty().then_some(each.id));
        let zones = self.eligible(policy).map(zone).collect::<SortedSet<_>>().len();
        let needed =
            (2..usize::MAX).find(|count| policy.continues_without(1, *count)).expect("ACKS is finite");
        if zones >= needed {
            return Ok(());
        }
        Err(format!(
            "SURVIVE zone needs nodes in {} of the home region, which has {zones}; add nodes there, or \
             give REPLICAS to accept fewer",
            counted(needed, "zone")
        ))
    }

    /// The same nodes under the next leader that the policy allows.
    pub(crate) fn with_next_leader(&self, policy: &Policy, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        let may_lead = |node: &NodeId| {
            policy.home().is_none_or(|home| self.catalog.locations().region_of(*node) == home)
        };
        let keeps_order = policy.replication == Replication::Chain && self.has_regions;
        let next = nodes.iter().skip(1).position(may_lead).filter(|_| !keeps_order);
        nodes.rotate_left(next.map_or(0, |at| at + 1));
        nodes
    }
}
