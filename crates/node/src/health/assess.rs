//! Derives the conditions from the layout and the nodes' observations.

use keypact_catalog::CATALOG;
use keypact_replica::StoppedEntry;
use keypact_shared::wire::slowness::Symptom;
use keypact_support::sorted::{CompactSort, SortedMap, SortedSet};
use keypact_support::wording::counted;

use super::condition::{Subject, Verdict};
use super::{
    Case, Condition, CrowdedHost, Fault, Fields, Health, KeyspaceLayout, Kind, Layout, Message, Observation,
    PartitionLayout, Quorum, Viewer,
};

#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one for each node, and most are observed")]
pub enum NodeState {
    /// With the error of the attempt to ask it, if there was one.
    Down(Option<String>),
    /// Up, but its own view is not known. Its replicas count as current unless their leaders say otherwise.
    Unobserved,
    Observed(Observation),
}

/// The cluster as one node or one run of the command line sees it.
#[derive(Debug)]
pub struct Snapshot {
    pub(super) layout: Layout,
    pub(super) nodes: SortedMap<u64, NodeState>,
    /// By group and node.
    faults: SortedSet<(u64, u64, Fault)>,
    pub(super) slow: SortedMap<u64, Symptom>,
    /// Each with its node.
    pub(super) stops: Vec<(u64, StoppedEntry)>,
    /// What the nodes have reported of partitions, by group.
    reported: SortedMap<u64, Vec<Verdict>>,
    /// The earliest that any node knows, by kind, node and keyspace.
    starts: SortedMap<(Kind, Option<u64>, Option<String>), u64>,
}

impl Snapshot {
    /// A member that `nodes` lacks counts as down. The snapshot keeps only what the viewer may see.
    pub fn new(layout: Layout, mut nodes: SortedMap<u64, NodeState>, viewer: &dyn Viewer) -> Snapshot {
        for state in nodes.values_mut() {
            if let NodeState::Observed(observation) = state {
                observation.filter(viewer);
            }
        }
        let state = |id: &u64| (*id, nodes.remove(id).unwrap_or(NodeState::Down(None)));
        let nodes = layout.nodes.iter().map(state).collect();
        let mut snapshot = Snapshot {
            layout,
            nodes,
            faults: SortedSet::new(),
            slow: SortedMap::new(),
            stops: Vec::new(),
            reported: SortedMap::new(),
            starts: SortedMap::new(),
        };
        let stops = snapshot
            .observations()
            .flat_map(|(node, seen)| seen.stopped.iter().map(move |entry| (node, entry.clone())));
        snapshot.stops = stops.collect();
        let findings = snapshot.observations().flat_map(|(_, observation)| &observation.findings);
        snapshot.faults = findings.map(|finding| (finding.group, finding.node, finding.fault)).collect();
        let slow = snapshot.observations().flat_map(|(_, observation)| observation.slow.iter().copied());
        snapshot.slow = slow.filter(|(node, _)| snapshot.is_up(*node)).collect();
        snapshot.reported = snapshot.reports_by_group();
        snapshot.starts = snapshot.earliest_starts();
        snapshot
    }

    fn reports_by_group(&self) -> SortedMap<u64, Vec<Verdict>> {
        let mut reported = SortedMap::<u64, Vec<Verdict>>::new();
        for (node, observation) in self.observations() {
            for report in &observation.reports {
                let (Some(group), Some(case)) = (report.group, report.case()) else { continue };
                reported.entry(group).or_default().push(Verdict::at(node, case, report.fields.clone()));
            }
        }
        reported
    }

    fn earliest_starts(&self) -> SortedMap<(Kind, Option<u64>, Option<String>), u64> {
        let mut starts = SortedMap::new();
        for start in self.observations().flat_map(|(_, observation)| &observation.starts) {
            let Some(kind) = Kind::from_name(&start.kind) else { continue };
            let earliest_ms = starts.entry((kind, start.node, start.keyspace.clone())).or_insert(u64::MAX);
            *earliest_ms = start.since_ms.min(*earliest_ms);
        }
        starts
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(super) fn observations(&self) -> impl Iterator<Item = (u64, &Observation)> {
        self.nodes.keys().filter_map(|id| Some((*id, self.observation(*id)?)))
    }

    pub(super) fn observation(&self, node: u64) -> Option<&Observation> {
        if let NodeState::Observed(observation) = self.nodes.get(&node)? { Some(observation) } else { None }
    }

    pub(super) fn state(&self, node: u64) -> Option<&NodeState> {
        self.nodes.get(&node)
    }

    pub(super) fn is_up(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|state| !matches!(state, NodeState::Down(_)))
    }

    pub(super) fn has(&self, partition: &PartitionLayout, node: u64, fault: Fault) -> bool {
        self.faults.contains(&(partition.group, node, fault))
    }

    /// Whether the node counts as down only because the client that queried it could not authenticate.
    pub(super) fn refuses_password(&self, node: u64) -> bool {
        let Some(NodeState::Down(Some(error))) = self.nodes.get(&node) else { return false };
        ["WRONGPASS", "NOAUTH"].iter().any(|code| error.contains(code))
    }

    pub(super) fn is_disk_full(&self, node: u64) -> bool {
        self.observation(node).is_some_and(|observation| observation.is_disk_full)
    }

    /// O(replicas).
    pub fn assess(&self) -> Health {
        let mut health = Health { conditions: super::nodes::conditions(self), ..Health::default() };
        let mut grants_leases = true;
        let is_offline = self.is_offline_edge();
        for (keyspace, at, partition) in self.layout.partitions() {
            health.partitions += 1;
            let is_away = |node: u64| self.layout.edges.contains(&node) && !self.is_up(node);
            if partition.holders().next().is_some() && partition.holders().all(is_away) {
                continue;
            }
            if is_offline && !partition.holders().any(|node| self.layout.edges.contains(&node)) {
                health.unavailable_partitions += usize::from(!self.edges_take_writes(partition));
                continue;
            }
            let stopped = super::quarantine::outage(self, partition);
            let verdicts = match stopped.or_else(|| self.outage(partition, grants_leases)) {
                Some(outage) if self.is_settling(partition, &outage) => {
                    health.unavailable_partitions += 1;
                    self.replica_defects(partition)
                }
                Some(outage) => {
                    grants_leases &= partition.group != CATALOG.0 || outage.case == Case::NoSpace;
                    health.unavailable_partitions += 1;
                    // Its locks may be why commands for other partitions wait.
                    let doubts = self.reported(partition).filter(|it| it.case == Case::TransactionInDoubt);
                    [outage].into_iter().chain(doubts.cloned()).collect()
                }
                None => {
                    let mut verdicts = self.shortfall(partition);
                    for verdict in super::quarantine::left_behind(self, partition) {
                        // It also lags, but that is only an effect.
                        verdicts.retain(|other| other.node != verdict.node);
                        verdicts.push(verdict);
                    }
                    let stall = self.stall(partition);
                    if stall.is_some_and(|stall| blocks_all_writes(stall, partition)) {
                        health.unavailable_partitions += 1;
                    } else {
                        health.under_replicated_partitions += usize::from(!verdicts.is_empty());
                    }
                    verdicts.extend(stall.cloned());
                    verdicts.extend(super::memory::refusals(self, &keyspace.name, partition));
                    verdicts.extend(self.reported(partition).filter(|it| !is_stall(it)).cloned());
                    verdicts.extend(partition.crowded.iter().map(CrowdedHost::verdict));
                    verdicts
                }
            };
            let subject = Subject::Partition(keyspace, at);
            health.conditions.extend(verdicts.into_iter().map(|verdict| self.condition(&subject, verdict)));
        }
        for keyspace in &self.layout.keyspaces {
            let subject = Subject::Keyspace(&keyspace.name);
            let verdicts = self.reduced_by_draining(keyspace).into_iter().chain(unmet_placement(keyspace));
            health.conditions.extend(verdicts.map(|verdict| self.condition(&subject, verdict)));
        }
        if is_offline {
            health.conditions.push(self.condition(&Subject::Cluster, self.offline_verdict()));
        }
        health.conditions.compact_sort_by_key(|condition| condition.kind);
        health.causes = self.causes(&health.conditions);
        health
    }

    pub(super) fn condition(&self, subject: &Subject<'_>, verdict: Verdict) -> Condition {
        let kind = verdict.case.kind();
        let keyspace = subject.keyspace().map(str::to_owned);
        let parts = Message::new(&self.layout, subject, &verdict);
        Condition {
            kind,
            severity: kind.severity(),
            node: verdict.node,
            since_ms: self.starts.get(&(kind, verdict.node, keyspace.clone())).copied(),
            keyspace,
            partition: subject.partition_number(),
            message: parts.to_string(),
            parts,
            fields: verdict.fields,
        }
    }

    fn reported(&self, partition: &PartitionLayout) -> impl Iterator<Item = &Verdict> {
        self.reported.get(&partition.group).into_iter().flatten()
    }

    /// Followers may report the same stall as the leader, but only the leader knows its client.
    fn stall(&self, partition: &PartitionLayout) -> Option<&Verdict> {
        let stalls = self.reported(partition).filter(|verdict| is_stall(verdict));
        stalls.min_by_key(|stall| (stall.fields.nodes.is_empty(), stall.fields.command.is_none()))
    }

    /// The holders that are down, or all of them if none is.
    fn suspects(&self, partition: &PartitionLayout) -> Fields {
        let down = Fields::nodes(partition.holders().filter(|node| !self.is_up(*node)));
        if down.nodes.is_empty() { Fields::nodes(partition.holders()) } else { down }
    }

    /// Why the partition takes no writes, if it does not.
    fn outage(&self, partition: &PartitionLayout, grants_leases: bool) -> Option<Verdict> {
        let members = partition.holders().count();
        let needed = partition.quorum.size(members);
        let up = || partition.holders().filter(|node| self.is_up(*node));
        let is_member = |node: &u64| !self.has(partition, *node, Fault::Rebuilding);
        // A replica that is joining or leaving by the catalog may already or still be the one that leads.
        let all = || up().chain(partition.joining.iter().copied().filter(|node| self.is_up(*node)));
        let knows_none = |node: u64| self.has(partition, node, Fault::NoLeader);
        let witnesses = || all().filter(is_member).filter(|node| !knows_none(*node));
        let is_led = witnesses().any(|node| self.observation(node).is_some())
            || (witnesses().count() >= needed && !partition.active.iter().any(|node| knows_none(*node)));
        // Raft's own membership decides, which the catalog runs ahead of.
        let is_short = match partition.quorum {
            Quorum::Majority | Quorum::External => !is_led && up().count() < needed,
            Quorum::Chain | Quorum::Leased(_) => all().count() < needed,
            Quorum::Leaderless(_) => all().chain(self.edges_up(partition)).filter(is_member).count() < needed,
        };
        let stuck = all().find(|node| self.has(partition, *node, Fault::Stuck));
        let case = match partition.quorum {
            _ if is_short => {
                let serving = up().filter(is_member).count();
                let fields = Fields {
                    nodes: self.suspects(partition).nodes,
                    detail: Some(counted(members, "replica")),
                    ..Fields::measured(serving as u64, needed as u64)
                };
                return Some(Verdict::new(Case::NoQuorum, fields));
            }
            Quorum::Chain | Quorum::Leased(_) if !grants_leases => Case::NoLeases,
            Quorum::External if !is_led => Case::NoEtcd,
            Quorum::Majority | Quorum::Chain | Quorum::Leased(_) if !is_led => Case::NoLeader,
            _ if self.lacks_space(partition) => {
                let full = partition.holders().filter(|node| self.is_disk_full(*node));
                return Some(Verdict::new(Case::NoSpace, Fields::nodes(full)));
            }
            _ => return Some(Verdict::at(stuck?, Case::Stuck, Fields::nodes(partition.holders()))),
        };
        Some(Verdict::new(case, self.suspects(partition)))
    }

    fn lacks_space(&self, partition: &PartitionLayout) -> bool {
        let members = partition.holders().count();
        let needed = match partition.quorum {
            Quorum::External => 0,
            _ if !self.layout.tolerates_full_disks => members,
            Quorum::Chain => members.div_ceil(2),
            quorum => quorum.size(members),
        };
        partition.holders().any(|node| self.is_disk_full(node))
            && partition.holders().filter(|node| self.is_up(*node) && !self.is_disk_full(*node)).count()
                < needed
    }

    /// Why a replica does not count towards its partition's redundancy, and its state in words.
    pub(super) fn defect(&self, partition: &PartitionLayout, node: u64) -> Option<(Case, &str)> {
        let has = |fault| self.has(partition, node, fault);
        Some(if !self.is_up(node) {
            (Case::ReplicaDown, "is down")
        } else if self.is_disk_full(node) && partition.quorum != Quorum::External {
            (Case::ReplicaWithoutSpace, "has no disk space")
        } else if has(Fault::Rebuilding) && partition.quorum == Quorum::Chain && self.slow.contains_key(&node)
        {
            (Case::ReplicaOutOfChain, "is out of the chain")
        } else if has(Fault::Rebuilding) || partition.joining.contains(&node) {
            (Case::ReplicaRebuilding, "is being rebuilt")
        } else if has(Fault::NoLeader) {
            (Case::ReplicaWithoutLeader, "reaches no leader")
        } else if has(Fault::Lagging) {
            (Case::ReplicaBehind, "is behind")
        } else {
            return None;
        })
    }

    /// What an available partition lacks. A move is not a shortfall, since the leaving replica stays until it has been replaced.
    fn shortfall(&self, partition: &PartitionLayout) -> Vec<Verdict> {
        let current = partition.active.iter().filter(|node| self.defect(partition, **node).is_none()).count();
        let leaving = partition.leaving.iter().filter(|node| self.is_up(**node)).count();
        if current + leaving.min(partition.joining.len()) >= partition.wanted {
            return Vec::new();
        }
        let placed = || partition.active.iter().chain(&partition.joining);
        let verdict = |node: &u64| {
            let (case, _) = self.defect(partition, *node)?;
            Some(Verdict::at(*node, case, Fields::default()))
        };
        let mut verdicts: Vec<Verdict> = placed().filter_map(verdict).collect();
        let count = placed().count();
        if count < partition.wanted {
            let has_too_few_nodes = self.layout.nodes.len() - self.layout.drained.len() < partition.wanted;
            let case = if has_too_few_nodes { Case::TooFewNodes } else { Case::RepairPending };
            let nodes = placed().copied().collect();
            let fields = Fields { nodes, ..Fields::measured(count as u64, partition.wanted as u64) };
            verdicts.push(Verdict::new(case, fields));
        }
        verdicts
    }

    fn reduced_by_draining(&self, keyspace: &KeyspaceLayout) -> Option<Verdict> {
        let wanted = keyspace.partitions.iter().map(|partition| partition.wanted);
        let kept = wanted.min().filter(|kept| *kept < keyspace.replicas)?;
        let counts = Fields::measured(kept as u64, keyspace.replicas as u64);
        Some(Verdict::new(Case::ReplicasReduced, Fields { nodes: self.layout.drained.clone(), ..counts }))
    }
}

fn is_stall(verdict: &Verdict) -> bool {
    verdict.case.kind() == Kind::PartitionStalled
}

/// Locks and reads from disk hold back only the commands for their keys, and any other gossip replica takes writes.
fn blocks_all_writes(stall: &Verdict, partition: &PartitionLayout) -> bool {
    let is_partial = matches!(stall.case, Case::StalledByLocks | Case::StalledByDisk);
    !is_partial && !matches!(partition.quorum, Quorum::Leaderless(_))
}

fn unmet_placement(keyspace: &KeyspaceLayout) -> Option<Verdict> {
    let reason = keyspace.unmet.as_ref()?;
    let holders: SortedSet<u64> = keyspace.partitions.iter().flat_map(PartitionLayout::holders).collect();
    Some(Verdict::new(
        Case::PlacementUnmet,
        Fields { detail: Some(reason.clone()), ..Fields::nodes(holders) },
    ))
}
