//! Groups conditions by their cause, so that a lost node, host, zone or region is one line, however many partitions it affects.

use keypact_support::sorted::{CompactSort, SortedMap, SortedSet};
use keypact_support::wording::{agreeing, counted};
use serde::Serialize;

use super::condition::{runs, summarize};
use super::{Condition, Kind, Message, NodeState, PartitionLayout, Quorum, Severity, Snapshot, Summary};

/// The most keyspaces that a message names.
const NAMED_MAX: usize = 4;

/// One thing to repair, with all conditions that follow from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Cause {
    pub kind: Kind,
    /// The worst among its conditions.
    pub severity: Severity,
    /// The nodes at fault.
    pub nodes: Vec<u64>,
    /// What is wrong, what follows from it, and what to do.
    pub message: String,
    #[serde(flatten)]
    pub parts: Message,
    /// The Unix time at which a node first saw one of its conditions.
    pub since_ms: Option<u64>,
    pub conditions: Vec<Summary>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    /// All of them together, since a partition loses its quorum to several at once.
    NodesDown,
    /// The same trouble of one node, or of none, in any number of keyspaces.
    Shared(Kind, Option<u64>),
    /// The same, as far as the next command and the culprit's command are the same too. Otherwise one would hide another.
    Remedy(Kind, Option<u64>, String, Option<String>),
    /// The condition at this position stands alone.
    Alone(usize),
}

impl Snapshot {
    /// Each condition belongs to exactly one cause. The worst come first. O(conditions).
    pub(super) fn causes(&self, conditions: &[Condition]) -> Vec<Cause> {
        let has_lost_leader = |name: &str| {
            let mut outages =
                conditions.iter().filter(|it| matches!(it.kind, Kind::NoQuorum | Kind::NoLeader));
            outages.any(|it| it.keyspace.as_deref() == Some(name) && self.misses_a_node(it))
        };
        let is_catalog_lost = has_lost_leader("catalog");
        let is_default_lost = has_lost_leader("default");
        let needs_lease =
            |it| matches!(self.partition_of(it).map(|it| it.quorum), Some(Quorum::Chain | Quorum::Leased(_)));
        let is_full = |node: Option<u64>| node.is_some_and(|node| self.is_disk_full(node));
        let mut groups = SortedMap::<Origin, Vec<&Condition>>::new();
        for (at, condition) in conditions.iter().enumerate() {
            let origin = match condition.kind {
                Kind::NodeDown => Origin::NodesDown,
                Kind::ReplicaDown | Kind::NoQuorum | Kind::NoLeader if self.misses_a_node(condition) => {
                    Origin::NodesDown
                }
                Kind::NoLeader if is_catalog_lost && needs_lease(condition) => Origin::NodesDown,
                Kind::NodeNotReady if is_default_lost => Origin::NodesDown,
                Kind::DiskFull | Kind::ReplicaLagging if is_full(condition.node) => {
                    Origin::Shared(Kind::DiskFull, condition.node)
                }
                Kind::PlacementUnmet | Kind::ReplicasReduced | Kind::FollowerOmitsKeyspace => {
                    Origin::Alone(at)
                }
                Kind::PartitionStalled | Kind::MemoryFull | Kind::MemoryLow => {
                    let next_command = condition.parts.next_command.clone();
                    Origin::Remedy(
                        condition.kind,
                        condition.node,
                        next_command,
                        condition.fields.command.clone(),
                    )
                }
                kind if condition.keyspace.is_some() => Origin::Shared(kind, condition.node),
                _ => Origin::Alone(at),
            };
            groups.entry(origin).or_default().push(condition);
        }
        let mut causes: Vec<Cause> =
            groups.iter().map(|(origin, members)| self.cause(origin, members)).collect();
        causes.compact_sort_by_key(|cause| (cause.severity, cause.kind != Kind::NodeDown, cause.kind));
        causes
    }

    fn partition_of(&self, condition: &Condition) -> Option<&PartitionLayout> {
        let keyspace =
            self.layout.keyspaces.iter().find(|it| Some(&it.name) == condition.keyspace.as_ref())?;
        keyspace.partitions.get(condition.partition.unwrap_or(0) as usize)
    }

    /// Whether the condition's partition has a replica on a node that should be up, and is not.
    fn misses_a_node(&self, condition: &Condition) -> bool {
        let is_lost = |node: u64| !self.is_up(node) && !self.layout.edges.contains(&node);
        let partition = self.partition_of(condition).filter(|it| it.quorum != Quorum::External);
        !self.is_offline_edge()
            && partition.is_some_and(|it| it.holders().chain(it.joining.iter().copied()).any(is_lost))
    }

    /// `members` is ordered by kind, and not empty.
    fn cause(&self, origin: &Origin, members: &[&Condition]) -> Cause {
        let first = members[0];
        let conditions = summarize(members.iter().copied());
        let down: Vec<u64> =
            members.iter().filter(|it| it.kind == Kind::NodeDown).filter_map(|it| it.node).collect();
        let mut parts = conditions[0].parts.clone();
        match (origin, &conditions[1..]) {
            (Origin::NodesDown, _) if !down.is_empty() => parts = self.outage_message(&down, members),
            (_, []) => {}
            (Origin::Shared(Kind::DiskFull, _), _) => parts.append(&format!("; {}", impact(members))),
            (_, others) => {
                parts.append(&format!("; the same holds in {}", names(others.iter().map(|it| &it.keyspace))));
            }
        }
        let since_ms = members.iter().filter_map(|it| it.since_ms).min();
        let (kind, nodes) = if down.is_empty() {
            (first.kind, first.node.into_iter().collect())
        } else {
            (Kind::NodeDown, down)
        };
        Cause {
            kind,
            severity: first.severity,
            nodes,
            message: parts.to_string(),
            parts,
            since_ms,
            conditions,
        }
    }

    /// `down` is not empty, and `members` has a condition for each of these nodes.
    fn outage_message(&self, down: &[u64], members: &[&Condition]) -> Message {
        let of_nodes: Vec<&Message> =
            members.iter().filter(|it| it.kind == Kind::NodeDown).map(|it| &it.parts).collect();
        let places = of_nodes.iter().flat_map(|message| message.places.clone()).collect();
        let first = Message { places, ..of_nodes[0].clone() };
        if down.iter().all(|node| self.refuses_password(*node)) {
            let refusals: Vec<&str> = of_nodes.iter().map(|message| message.problem.as_str()).collect();
            return Message { problem: refusals.join("; "), ..first };
        }
        let (subjects, count) = self.lost_places(down);
        let error = match (down, self.state(down[0])) {
            ([_], Some(NodeState::Down(Some(error)))) => format!(": {error}"),
            _ => String::new(),
        };
        let (them, are) = agreeing_pronouns(down.len());
        let advice = match members.iter().any(|it| it.kind == Kind::NoQuorum) {
            true => format!(
                "start {them} or repair the network, and use `keypact recover` only if {are} lost for good"
            ),
            false => format!("start {them}, or replace {them} if {are} lost"),
        };
        let mut problem =
            format!("{} {} not answer{error}", listed(&subjects), agreeing(count, "does", "do"));
        let impact = impact(members);
        if !impact.is_empty() {
            problem = format!("{problem}; {impact}");
        }
        Message { problem, advice, ..first }
    }

    /// The regions, zones and hosts that are down as a whole, then the other nodes; and how many things that names.
    fn lost_places(&self, down: &[u64]) -> (Vec<String>, usize) {
        let mut places = SortedMap::<(&str, Option<&str>), Vec<u64>>::new();
        for site in self.layout.sites.iter().filter(|site| !self.layout.edges.contains(&site.node)) {
            let region = (!site.region.is_empty()).then_some((site.region.as_str(), None));
            let zone = (!site.zone.is_empty()).then_some((site.region.as_str(), Some(site.zone.as_str())));
            region.into_iter().chain(zone).for_each(|place| places.entry(place).or_default().push(site.node));
        }
        let mut rest = down.iter().copied().collect::<SortedSet<u64>>();
        let mut subjects = Vec::new();
        // A region precedes its zones, and takes their nodes.
        for ((region, zone), nodes) in places {
            let name = match zone {
                _ if !nodes.iter().all(|node| rest.contains(node)) => continue,
                // The loss of a zone's only node says nothing about the zone.
                Some(_) if nodes.len() == 1 => continue,
                Some(zone) if region.is_empty() => format!("zone {zone}"),
                Some(zone) => format!("zone {zone} of region {region}"),
                None => format!("region {region}"),
            };
            rest.retain(|node| !nodes.contains(node));
            subjects.push(format!("{name} ({})", numbered(&nodes)));
        }
        for host in self.layout.hosts.iter().filter(|host| host.nodes.len() > 1) {
            if host.nodes.iter().all(|node| rest.contains(node)) {
                rest.retain(|node| !host.nodes.contains(node));
                subjects.push(host.describe());
            }
        }
        let count = subjects.len() + rest.len();
        let rest = Vec::from_iter(rest);
        if !rest.is_empty() {
            subjects.push(numbered(&rest));
        }
        (subjects, count)
    }
}

fn agreeing_pronouns(nodes: usize) -> (&'static str, &'static str) {
    (agreeing(nodes, "it", "them"), agreeing(nodes, "it is", "they are"))
}

pub(super) fn numbered(nodes: &[u64]) -> String {
    format!("{} {}", agreeing(nodes.len(), "node", "nodes"), runs(nodes))
}

/// What these conditions mean for partitions; empty if nothing.
fn impact(members: &[&Condition]) -> String {
    let states = [(Severity::Critical, "unavailable"), (Severity::Degraded, "under-replicated")];
    let clause = |(severity, state): (Severity, &str)| {
        let affected = members.iter().filter(|it| it.severity == severity && it.keyspace.is_some());
        let partitions: SortedSet<_> = affected.map(|it| (&it.keyspace, it.partition)).collect();
        let count = partitions.len();
        let keyspaces = names(partitions.iter().map(|(keyspace, _)| *keyspace));
        (count > 0).then(|| {
            format!("{} {} {state} ({keyspaces})", counted(count, "partition"), agreeing(count, "is", "are"))
        })
    };
    listed(&states.into_iter().filter_map(clause).collect::<Vec<_>>())
}

fn names<'a>(keyspaces: impl Iterator<Item = &'a Option<String>>) -> String {
    // The system's own keyspaces come last.
    let all: SortedSet<(bool, &String)> =
        keyspaces.flatten().map(|name| (name.starts_with('$'), name)).collect();
    let mut named: Vec<String> = all.iter().take(NAMED_MAX).map(|(_, name)| (*name).clone()).collect();
    if all.len() > NAMED_MAX {
        named.push(format!("{} more", all.len() - NAMED_MAX));
    }
    listed(&named)
}

/// `a`, `a and b`, `a, b and c`.
fn listed(items: &[String]) -> String {
    match items {
        [most @ .., last] if !most.is_empty() => format!("{} and {last}", most.join(", ")),
        _ => items.concat(),
    }
}
