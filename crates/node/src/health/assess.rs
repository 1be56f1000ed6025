//! Derives the conditions from the layout and the nodes' observations.

use keypact_catalog::CATALOG;
use keypact_replica::StoppedEntry;
use keypact_shared::wire::slowness::Symptom;
use keypact_support::sorted::{CompactSort, SortedMap, SortedSet};
use keypact_support::unknown_variant;
use keypact_support::wording::counted;

use super::{
    Condition, CrowdedHost, Fault, Health, KeyspaceLayout, Kind, Layout, Observation, PartitionLayout, Quorum,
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
    nodes: SortedMap<u64, NodeState>,
    /// By group and node.
    faults: SortedSet<(u64, u64, Fault)>,
    slow: SortedMap<u64, Symptom>,
    /// Each with its node.
    pub(super) stops: Vec<(u64, StoppedEntry)>,
}

/// A condition of a partition: its kind, the node at fault, and the message after the partition's name.
pub(super) type Verdict = (Kind, Option<u64>, String);

impl Snapshot {
    /// A member that `nodes` lacks counts as down.
    pub fn new(layout: Layout, mut nodes: SortedMap<u64, NodeState>) -> Snapshot {
        let state = |id: &u64| (*id, nodes.remove(id).unwrap_or(NodeState::Down(None)));
        let nodes = layout.nodes.iter().map(state).collect();
        let mut snapshot =
            Snapshot { layout, nodes, faults: SortedSet::new(), slow: SortedMap::new(), stops: Vec::new() };
        let stops = snapshot
            .observations()
            .flat_map(|(node, seen)| seen.stopped.iter().map(move |entry| (node, entry.clone())));
        snapshot.stops = stops.collect();
        let findings = snapshot.observations().flat_map(|(_, observation)| &observation.findings);
        snapshot.faults = findings.map(|finding| (finding.group, finding.node, finding.fault)).collect();
        let slow = snapshot.observations().flat_map(|(_, observation)| observation.slow.iter().copied());
        snapshot.slow = slow.filter(|(node, _)| snapshot.is_up(*node)).collect();
        snapshot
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
        let mut health = Health { conditions: self.node_conditions(), ..Health::default() };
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
            let stopped = super::quarantine::outage(self, &keyspace.name, partition);
            let verdicts = match stopped.or_else(|| self.outage(partition, grants_leases)) {
                Some(outage) => {
                    grants_leases &= partition.group != CATALOG.0 || outage.0 == Kind::NoSpace;
                    health.unavailable_partitions += 1;
                    vec![outage]
                }
                None => {
                    let mut verdicts = self.shortfall(partition);
                    for verdict in super::quarantine::left_behind(self, partition) {
                        // It also lags, but that is only an effect.
                        verdicts.retain(|(_, node, _)| *node != verdict.1);
                        verdicts.push(verdict);
                    }
                    health.under_replicated_partitions += usize::from(!verdicts.is_empty());
                    verdicts.extend(self.memory_limits(partition));
                    verdicts.extend(partition.crowded.iter().map(CrowdedHost::verdict));
                    verdicts
                }
            };
            health.conditions.extend(verdicts.into_iter().map(|(kind, node, text)| Condition {
                keyspace: Some(keyspace.name.clone()),
                partition: keyspace.number(at),
                ..Condition::new(kind, node, format!("{} {text}", keyspace.partition_name(at)))
            }));
        }
        health.conditions.extend(self.layout.keyspaces.iter().filter_map(reduced_by_draining));
        health.conditions.extend(self.layout.keyspaces.iter().filter_map(unmet_placement));
        if is_offline {
            health.conditions.push(self.offline_condition());
        }
        health.conditions.compact_sort_by_key(|condition| condition.kind);
        health.causes = self.causes(&health.conditions);
        health
    }

    fn node_conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        if self.observations().any(|(_, observation)| observation.is_restoring) {
            let text = "a restore is unfinished, so its keyspaces refuse data commands; if it was interrupted, run \
                        `keypact restore` again, or `keypact restore --abort`";
            conditions.push(Condition::new(Kind::Restoring, None, text.to_owned()));
        }
        conditions.extend(super::tools::conditions(self.observations().map(|(_, observation)| observation)));
        conditions.extend(self.slow.iter().map(|(node, symptom)| slow_node(*node, *symptom)));
        let is_offline = self.is_offline_edge();
        for (id, state) in &self.nodes {
            let texts = match state {
                NodeState::Down(_) if is_offline || self.layout.edges.contains(id) => Vec::new(),
                NodeState::Down(Some(error)) if self.refuses_password(*id) => {
                    let text = format!(
                        "runs, but does not accept the password ({error}); give all nodes the same one"
                    );
                    vec![(Kind::NodeDown, text)]
                }
                NodeState::Down(error) => {
                    let cause = error.as_ref().map_or(String::new(), |error| format!(": {error}"));
                    vec![(
                        Kind::NodeDown,
                        format!("does not answer{cause}; start it, or replace it if it is lost"),
                    )]
                }
                NodeState::Unobserved => Vec::new(),
                NodeState::Observed(observation) => self.own_conditions(*id, observation),
            };
            let condition = |(kind, text)| Condition::new(kind, Some(*id), format!("node {id} {text}"));
            conditions.extend(texts.into_iter().map(condition));
        }
        conditions
    }

    fn own_conditions(&self, node: u64, observation: &Observation) -> Vec<(Kind, String)> {
        let flags = [
            (
                observation.is_disk_full,
                Kind::DiskFull,
                "has a nearly full disk, so its replicas take no writes; free space or enlarge the volume",
            ),
            (
                observation.is_disk_low && !observation.is_disk_full,
                Kind::DiskLow,
                "is low on disk space; free space or enlarge the volume before it is full",
            ),
            (
                observation.is_open,
                Kind::NoPassword,
                "listens beyond loopback and needs no password for some user; `ACL LIST` marks such users nopass, and \
                 `ACL SETUSER NAME >PASSWORD` closes them",
            ),
        ];
        let flagged = flags.into_iter().filter(|(holds, ..)| *holds);
        let mut texts: Vec<_> = flagged.map(|(_, kind, text)| (kind, text.to_owned())).collect();
        texts.extend(
            observation.not_ready.iter().map(|why| (Kind::NodeNotReady, format!("is not ready: {why}"))),
        );
        texts.extend(observation.damaged.iter().map(|name| {
            (
                Kind::FileDamaged,
                format!("is replacing its damaged file {name}; do not stop it meanwhile, and check its disk"),
            )
        }));
        texts.extend(observation.overcommit.map(|it| (Kind::MemoryOvercommitted, it.to_string())));
        let needs_link = |peer: &u64| !self.layout.edges.iter().any(|edge| *edge == node || edge == peer);
        for peer in observation.unreachable.iter().filter(|peer| self.is_up(**peer) && needs_link(peer)) {
            texts.push((Kind::LinkDown, format!("cannot reach node {peer}; check the network between them")));
        }
        for (peer, via) in observation.relayed.iter().filter(|(peer, _)| needs_link(peer)) {
            let text = format!("reaches node {peer} only through node {via}; check the network between them");
            texts.push((Kind::LinkRelayed, text));
        }
        texts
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
        let (kind, text) = match partition.quorum {
            _ if is_short => {
                let serving = up().filter(is_member).count();
                let members = counted(members, "replica");
                let text = format!(
                    "has no quorum: it needs {needed} of its {members} and has {serving}; start the nodes \
                     that are down, or use `keypact recover` if they are lost"
                );
                (Kind::NoQuorum, text)
            }
            Quorum::Chain | Quorum::Leased(_) if !grants_leases => (
                Kind::NoLeader,
                "has no leader while the catalog grants no leases; repair the catalog".to_owned(),
            ),
            Quorum::External if !is_led => {
                (Kind::NoLeader, "has no leader; check that etcd runs and that the nodes reach it".to_owned())
            }
            Quorum::Majority | Quorum::Chain | Quorum::Leased(_) if !is_led => {
                let text =
                    "has no leader; if that lasts, start the nodes that are down and check the network";
                (Kind::NoLeader, text.to_owned())
            }
            _ if self.lacks_space(partition) => {
                let text = "refuses writes, because too few of its nodes have disk space; free space on them";
                (Kind::NoSpace, text.to_owned())
            }
            _ => {
                let node = stuck?;
                let text = format!(
                    "is stuck: node {node} leads it but commits nothing; check the network between its replicas, \
                     and their disks"
                );
                return Some((Kind::Stuck, Some(node), text));
            }
        };
        Some((kind, None, text))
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

    /// Why a replica does not count towards its partition's redundancy: the kind, its state, and what to do.
    pub(super) fn defect(&self, partition: &PartitionLayout, node: u64) -> Option<(Kind, &str, &str)> {
        let has = |fault| self.has(partition, node, fault);
        Some(if !self.is_up(node) {
            (Kind::ReplicaDown, "is down", "start or replace that node")
        } else if self.is_disk_full(node) && partition.quorum != Quorum::External {
            (Kind::ReplicaLagging, "has no disk space", "free space on that node")
        } else if has(Fault::Rebuilding) && partition.quorum == Quorum::Chain && self.slow.contains_key(&node)
        {
            (Kind::ReplicaLagging, "is out of the chain", "it returns once that node is no longer slow")
        } else if has(Fault::Rebuilding) || partition.joining.contains(&node) {
            (Kind::ReplicaRebuilding, "is being rebuilt", "wait for it before you stop a node")
        } else if has(Fault::NoLeader) {
            (Kind::ReplicaLagging, "reaches no leader", "if that lasts, check that node's network")
        } else if has(Fault::Lagging) {
            (Kind::ReplicaLagging, "is behind", "if that lasts, check that node's disk, CPU and network")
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
            let (kind, state, advice) = self.defect(partition, *node)?;
            Some((
                kind,
                Some(*node),
                format!("is under-replicated: its replica on node {node} {state}; {advice}"),
            ))
        };
        let mut verdicts: Vec<Verdict> = placed().filter_map(verdict).collect();
        let count = placed().count();
        let wanted = partition.wanted;
        if count < wanted {
            let advice = match self.layout.nodes.len() - self.layout.drained.len() < wanted {
                true => "add a node, or lower REPLICAS",
                false => "`KEYSPACE MOVES` shows the repair",
            };
            let text =
                format!("is under-replicated: it has {count} of {}; {advice}", counted(wanted, "replica"));
            verdicts.push((Kind::ReplicaMissing, None, text));
        }
        verdicts
    }

    fn memory_limits(&self, partition: &PartitionLayout) -> impl Iterator<Item = Verdict> {
        partition.holders().filter(|node| self.has(partition, *node, Fault::MemoryFull)).map(|node| {
            let text = format!(
                "refuses writes at a memory limit on node {node}; delete keys, choose an EVICTION policy, or raise \
                 the node's maxmemory or the keyspace's MAXMEMORY"
            );
            (Kind::MemoryFull, Some(node), text)
        })
    }
}

#[warn(clippy::wildcard_enum_match_arm)]
fn slow_node(node: u64, symptom: Symptom) -> Condition {
    let suspects = match symptom {
        Symptom::Responses => "CPU limit, its host and its network",
        Symptom::Disk => "disk",
        _ => unknown_variant(),
    };
    let message = format!(
        "node {node} {}, so it gives up its roles where it can; check its {suspects}",
        symptom.describe()
    );
    Condition::new(Kind::NodeSlow, Some(node), message)
}

fn reduced_by_draining(keyspace: &KeyspaceLayout) -> Option<Condition> {
    let KeyspaceLayout { name, replicas, partitions, .. } = keyspace;
    let kept = partitions.iter().map(|partition| partition.wanted).min().filter(|kept| kept < replicas)?;
    let message = format!(
        "keyspace {name} keeps only {kept} of its {}, because nodes are drained; add a node, or \
         run `keypact node drain --cancel`",
        counted(*replicas, "replica")
    );
    Some(Condition { keyspace: Some(name.clone()), ..Condition::new(Kind::ReplicasReduced, None, message) })
}

fn unmet_placement(KeyspaceLayout { name, unmet, .. }: &KeyspaceLayout) -> Option<Condition> {
    let message = format!(
        "keyspace {name} is not placed as its options ask, and keeps its replicas until you correct the nodes' \
         `region`, add a node or alter it: {}",
        unmet.as_ref()?
    );
    Some(Condition { keyspace: Some(name.clone()), ..Condition::new(Kind::PlacementUnmet, None, message) })
}
