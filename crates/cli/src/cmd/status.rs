//! `keypact status`: what each node says of itself, and what they say of the groups.

use std::time::Duration;

use clap::Args;
use keypact_node::internal::Core;
use keypact_node::internal::health::{Health, Kind, Layout, Severity, Snapshot};
use keypact_node::internal::sorted::{CompactSort, SortedMap, SortedSet};
use serde::Serialize;

use super::keyspace::change::describe;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::health::reported::Reported;
use crate::health::{self, Answers};
use crate::output::{counted, grouped, note, say, say_json, table};
use crate::probe::{Answer, Asking, DEFAULT_GROUP, Group, Indirect, RoundTrip, best_view, indirect_members};
use crate::regions::{Site, node_table};

const AFTER: &str = "\
Examples:
  keypact status
  keypact status --check
  keypact status --port 7601 --json
  KEYPACT_PASSWORD=... keypact status --host db1

Gets the members from one node, then queries each, through the first if need be. If the first is down, adjacent ports are tried.
Exit code 1: no node answers, or a partition of `default` has no leader; with --check, any condition worse than a warning.";

/// How long a node may take.
const PATIENCE: Duration = Duration::from_secs(2);

/// Show node health, leaders and replication progress
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Status {
    #[command(flatten)]
    target: Target,
    /// Exit with 1 if anything refuses commands or reduces redundancy
    #[arg(long)]
    check: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct Target {
    #[command(flatten)]
    connect: Connect,
}

impl Target {
    /// The answer of the named node or a neighbour.
    pub(super) fn connect(&self) -> Result<(Asking, Answer), Failure> {
        let asking = self.connect.asking(PATIENCE)?.observing();
        self.connect.nearest_answer(&asking).map(|first| (asking, first))
    }
}

/// A cluster as its nodes tell it.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct View {
    cluster: String,
    nodes: Vec<Node>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gateways: Vec<crate::probe::Gateway>,
    groups: Vec<GroupRow>,
    cluster_version: u32,
    /// Whether any node knows of a restore that is running or was interrupted.
    restoring: bool,
    /// What `--check` fails on.
    problems: Vec<String>,
    #[serde(skip)]
    health: Health,
    /// Takes the place of `health` if some running nodes gave no observation.
    #[serde(skip)]
    reported: Option<Reported>,
    /// Running nodes that did not answer at their advertised addresses.
    indirect: Vec<Indirect>,
    changes: Vec<serde_json::Value>,
    region_round_trips: Vec<RoundTrip>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct GroupRow {
    #[serde(flatten)]
    group: Group,
    replication: String,
    #[serde(rename = "group")]
    id: u64,
    keyspace: String,
    partition: Option<u32>,
    /// `new` or `old` if no keys are routed to it, during a change.
    #[serde(skip_serializing_if = "Option::is_none")]
    copy: Option<String>,
    /// The partition's name for people.
    #[serde(skip)]
    label: String,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Node {
    id: u64,
    resp: String,
    peer: String,
    http: String,
    /// Whether it answered just now, or the node that was asked hears it.
    alive: bool,
    /// Its own word on its part in `default`; none from a node that does not answer.
    role: Option<String>,
    /// Which life of its folder belongs to the cluster.
    incarnation: u64,
    /// Its seat in `default` under that life, as the leader knows it: `voter`, `learner`, `joining`, `leaving`, or none.
    seat: Option<String>,
    /// Index up to which it has applied `default`'s log.
    applied: Option<u64>,
    /// Why it does not answer.
    error: Option<String>,
    ready: bool,
    /// Committed entries that its replicas have not applied, summed over all groups.
    lag: Option<u64>,
    /// A node of an earlier release names none.
    host: Option<String>,
    /// Its place in a service that uses several cores.
    core: Option<Core>,
    #[serde(flatten)]
    site: Site,
}

impl Status {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let (asking, first) = self.target.connect()?;
        let mut answers = asking.ask_cluster(&first);
        let snapshot = health::snapshot(&asking, &answers);
        name_groups(&mut answers);
        let mut view = View::new(&first, &answers, &snapshot);
        if view.indirect.iter().any(|row| row.relay_error.is_some())
            && let Some(reported) = Reported::by(&asking, &first)
        {
            view.adopt(reported);
        }
        match self.json {
            true => view.say_json()?,
            false => view.say(if asking.tls.is_some() { "https" } else { "http" }),
        }
        if !self.json {
            view.note_routes(&first);
        }
        if view.lacks_default_leader() {
            if view.health.conditions.iter().any(|condition| condition.kind == Kind::EdgeOffline) {
                return Err(Failure::wrong(format!(
                    "this edge site is offline, so it reaches no leader of keyspace {DEFAULT_GROUP}"
                )));
            }
            return Err(Failure::wrong(format!(
                "keyspace {DEFAULT_GROUP} has no leader: {} of {} answer, and a majority must reach each other to elect one",
                view.nodes.iter().filter(|node| node.alive).count(),
                counted(view.nodes.len(), "node")
            )));
        }
        match view.problems.first().filter(|_| self.check) {
            Some(problem) => Err(Failure::wrong(format!("the cluster is not healthy: {problem}"))),
            None => Ok(()),
        }
    }
}

/// Partitions share their keyspace's name. Where there are several, appends the group id, as the JSON field `name` always has.
fn name_groups(answers: &mut Answers) {
    let mut ids: SortedMap<String, SortedSet<u64>> = SortedMap::new();
    let replicas = || answers.values().flatten().flat_map(|answer| &answer.replicas);
    for replica in replicas().filter(|replica| replica.copy.is_none()) {
        ids.entry(replica.keyspace.clone()).or_default().insert(replica.group);
    }
    for answer in answers.values_mut().flatten() {
        for (group, replica) in answer.groups.iter_mut().zip(&answer.replicas) {
            if ids.get(&replica.keyspace).is_none_or(|ids| ids.len() > 1 || !ids.contains(&replica.group)) {
                group.name = format!("{}/{}", group.name, replica.group);
            }
        }
    }
}

/// The rows in the order of the layout, each with its partition's number.
fn group_rows(told: &[&Answer], layout: &Layout) -> Vec<GroupRow> {
    let places: SortedMap<u64, _> = layout
        .partitions()
        .enumerate()
        .map(|(rank, (keyspace, at, partition))| (partition.group, (rank, keyspace, at)))
        .collect();
    let names: SortedMap<u64, &str> = told
        .iter()
        .flat_map(|answer| answer.groups_by_id())
        .map(|(id, group)| (id, group.name.as_str()))
        .collect();
    let row = |(id, name): (u64, &str)| {
        let mut row = GroupRow::new(name, told)?;
        row.id = id;
        let mut replicas =
            told.iter().flat_map(|answer| &answer.replicas).filter(|replica| replica.group == id);
        let place = places.get(&id);
        row.copy = place.is_none().then(|| replicas.find_map(|replica| replica.copy.clone())).flatten();
        if let Some(copy) = &row.copy {
            row.label = format!("{}/{copy}", row.keyspace);
        }
        if let Some((_, keyspace, at)) = place {
            (row.partition, row.label) = (keyspace.number(*at), keyspace.partition_name(*at));
        }
        Some(row)
    };
    let mut rows: Vec<GroupRow> = names.into_iter().filter_map(row).collect();
    rows.compact_sort_by_key(|row| places.get(&row.id).map_or(usize::MAX, |(rank, ..)| *rank));
    rows
}

impl GroupRow {
    /// The group as its leader sees it, checked against what the members report.
    fn new(name: &str, told: &[&Answer]) -> Option<GroupRow> {
        let mut group = best_view(name, told)?.clone();
        let leads = |answer: &&Answer| {
            group.leader == Some(answer.node)
                && answer.group(name).is_some_and(|own| own.leader == group.leader)
        };
        // A leader that runs but cannot be asked has only its members as witnesses.
        let is_heard =
            |leader: &u64| told.iter().flat_map(|answer| &answer.heard).any(|row| row.node == *leader);
        group.leader = group.leader.filter(|leader| told.iter().any(leads) || is_heard(leader));
        let replication = told.iter().find_map(|answer| answer.replication(name))?.to_owned();
        let keyspace = name.split('/').next().unwrap_or(name).to_owned();
        // A partition that is being created or split off has no number yet.
        let label = format!("{keyspace}/new");
        let mut row = GroupRow { group, replication, id: 0, keyspace, partition: None, copy: None, label };
        row.group.lag = told.iter().map(|answer| row.lag_of(answer)).fold(row.group.lag, u64::max);
        Some(row)
    }

    /// How far a member is behind the leader. Gossip replicas have no common index.
    fn lag_of(&self, answer: &Answer) -> u64 {
        let is_member = self.replication != "gossip" && self.group.has_member(answer.node);
        answer
            .group(&self.group.name)
            .filter(|_| is_member)
            .map_or(0, |own| self.group.commit.saturating_sub(own.applied))
    }
}

fn dash() -> String {
    "-".to_owned()
}

impl Node {
    /// The cells `host` and `core`.
    fn place(&self) -> Vec<String> {
        let core = self.core.as_ref().map(|core| format!("{} of {}", core.number, core.count));
        vec![self.host.clone().unwrap_or_else(dash), core.unwrap_or_else(dash)]
    }

    fn row(&self, scheme: &str, is_indirect: bool) -> Vec<String> {
        vec![
            self.id.to_string(),
            self.resp.clone(),
            self.peer.clone(),
            format!("{scheme}://{}", self.http),
            if is_indirect { "indirect" } else { self.site.liveness(self.alive) }.to_owned(),
            self.seat.clone().unwrap_or_else(dash),
            self.role.clone().unwrap_or_else(dash),
            self.applied.map_or_else(dash, grouped),
            self.lag.map_or_else(dash, grouped),
        ]
    }
}

impl View {
    fn new(first: &Answer, answers: &Answers, snapshot: &Snapshot) -> View {
        let told: Vec<&Answer> = answers.values().flatten().collect();
        let default = best_view(DEFAULT_GROUP, &told).or_else(|| best_view("catalog", &told));
        let (groups, health) = (group_rows(&told, snapshot.layout()), snapshot.assess());
        let mut summaries = health.summaries();
        // `--check` names the first problem, and a node that is down usually explains the others.
        summaries.compact_sort_by_key(|row| row.kind != Kind::NodeDown);
        let problems = summaries.into_iter().filter(|row| row.severity != Severity::Warning);
        let hosts = &snapshot.layout().hosts;
        let nodes = first.nodes.iter().map(|member| {
            let seats = default.into_iter().flat_map(|group| &group.members);
            let mut seats = seats.filter(|s| s.node == member.id && s.incarnation == member.incarnation);
            let answer = answers.get(&member.id);
            let own = answer.and_then(|answer| answer.as_ref().ok());
            Node {
                id: member.id,
                resp: member.resp.clone(),
                peer: member.peer.clone(),
                http: member.http.clone(),
                alive: health::is_running(answers, member.id),
                host: hosts.iter().find(|host| host.nodes.contains(&member.id)).map(|host| host.name.clone()),
                core: first.core(member.id).cloned(),
                site: first.site(member.id),
                incarnation: member.incarnation,
                seat: seats.next().map(|seat| seat.seat.clone()),
                role: own.and_then(|told| told.role().map(ToOwned::to_owned)),
                applied: own.and_then(|told| told.group(DEFAULT_GROUP)).map(|group| group.applied),
                error: answer.and_then(|answer| answer.as_ref().err().cloned()),
                ready: own.is_some_and(|own| own.not_ready.is_none()),
                lag: own.map(|own| groups.iter().map(|row| row.lag_of(own)).sum()),
            }
        });
        View {
            cluster: first.cluster.clone(),
            cluster_version: told.iter().filter_map(|answer| answer.cluster_version).max().unwrap_or(1),
            restoring: told.iter().any(|answer| answer.restoring),
            nodes: nodes.collect(),
            gateways: first.gateways.clone(),
            problems: problems.map(|row| row.message).collect(),
            health,
            reported: None,
            indirect: indirect_members(answers),
            groups,
            changes: first.changes.clone(),
            region_round_trips: first.region_round_trips.clone(),
        }
    }

    /// Takes a node's own judgement of the cluster.
    fn adopt(&mut self, reported: Reported) {
        self.problems = reported.problems();
        for node in self.nodes.iter_mut().filter(|node| node.alive && node.error.is_some()) {
            node.ready = reported.is_ready(node.id);
        }
        self.reported = Some(reported);
    }

    fn lacks_default_leader(&self) -> bool {
        if let Some(reported) = &self.reported {
            return reported.lacks_leader(DEFAULT_GROUP);
        }
        let serving = self.groups.iter().filter(|row| row.copy.is_none());
        let mut default = serving.filter(|row| row.keyspace == DEFAULT_GROUP).map(|row| &row.group);
        default.clone().next().is_none() || default.any(|group| group.leader.is_none())
    }

    fn say_json(&self) -> Result<(), Failure> {
        #[derive(Serialize)]
        struct Judged<'a, H> {
            #[serde(flatten)]
            view: &'a View,
            health: &'a H,
        }
        match &self.reported {
            Some(reported) => say_json(&Judged { view: self, health: &reported.json }),
            None => say_json(&Judged { view: self, health: &self.health }),
        }
    }

    /// Says what this machine's place in the network has to do with the result.
    fn note_routes(&self, first: &Answer) {
        health::note_indirect(&self.indirect);
        let others: Vec<&Node> = self.nodes.iter().filter(|node| node.id != first.node).collect();
        if first.is_forwarded() && !others.is_empty() && others.iter().all(|node| !node.alive) {
            note(format!(
                "note: node {} reaches no other node, so it may be the one that is cut off; forward another node's port to be sure",
                first.node
            ));
        }
    }

    /// Whether the table of nodes is grouped by host. A trial with all nodes on one machine has nothing to group.
    fn shares_hosts(&self) -> bool {
        let hosts: SortedSet<_> = self.nodes.iter().filter_map(|node| node.host.as_ref()).collect();
        self.nodes.iter().any(|node| node.core.is_some()) || (2..self.nodes.len()).contains(&hosts.len())
    }

    fn node_table(&self, scheme: &str) -> String {
        let mut header = vec!["node", "RESP", "peer", "HTTP", "alive", "member", "role", "applied", "lag"];
        let mut nodes: Vec<&Node> = self.nodes.iter().collect();
        let is_by_host = self.shares_hosts();
        if is_by_host {
            header.splice(..0, ["host", "core"]);
            nodes.compact_sort_by_key(|node| {
                (&node.host, node.core.as_ref().map(|it| (&it.shared_address, it.number)))
            });
        }
        let row = |node: &&Node| {
            let place = if is_by_host { node.place() } else { Vec::new() };
            let is_indirect = self.indirect.iter().any(|row| row.node == node.id);
            [place, node.row(scheme, is_indirect)].concat()
        };
        let rows = nodes.iter().map(row).collect();
        node_table(&header, &["node", "applied", "lag"], rows, nodes.iter().map(|node| &node.site))
    }

    /// `scheme` is that of the HTTP ports, which use TLS exactly if the client ports do.
    fn say(&self, scheme: &str) {
        say(format!("cluster {}, version {}\n", self.cluster, self.cluster_version));
        say(self.node_table(scheme));
        crate::regions::say_gateways(&self.gateways);
        self.say_round_trips();
        let rows: Vec<Vec<String>> = self
            .groups
            .iter()
            .map(|GroupRow { group, replication, label, .. }| {
                let leader =
                    group.leader.filter(|_| replication != "gossip").map_or_else(dash, |id| id.to_string());
                let numbers = [group.commit, group.applied, group.lag].map(grouped);
                [
                    vec![label.clone(), group.term.to_string(), leader],
                    numbers.to_vec(),
                    vec![replication.clone()],
                ]
                .concat()
            })
            .collect();
        say("");
        let header = ["partition", "term", "leader", "commit", "applied", "lag", "replication"];
        say(table(&header, &["term", "leader", "commit", "applied", "lag"], &rows));
        self.say_changes();
        match &self.reported {
            Some(reported) => reported.say(),
            None => health::say(&self.health),
        }
    }

    fn say_round_trips(&self) {
        let row = |trip: &RoundTrip| vec![trip.from.clone(), trip.to.clone(), format!("{} ms", trip.ms)];
        let rows: Vec<_> = self.region_round_trips.iter().map(row).collect();
        if !rows.is_empty() {
            say(format!("\n{}", table(&["between", "and", "round trip"], &["round trip"], &rows)));
        }
    }

    fn say_changes(&self) {
        for change in &self.changes {
            let word = |name| change[name].as_str().unwrap_or("?");
            say(format!("\n{} of keyspace {}: {}", word("kind"), word("keyspace"), describe(change)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::tests::answer;

    fn view(first: &Answer, answers: &Answers) -> View {
        View::new(first, answers, &health::legacy::snapshot(answers, &[]))
    }

    #[test]
    fn each_node_speaks_for_itself() {
        let first = answer(2, "follower", 4, Some(3));
        let mut answers = SortedMap::new();
        answers.insert(1, Err("connection refused".to_owned()));
        answers.insert(3, Ok(answer(3, "leader", 4, Some(3))));
        answers.insert(2, Ok(first.clone()));
        let view = view(&first, &answers);
        let seen: Vec<_> = view.nodes.iter().map(|node| (node.alive, node.role.as_deref())).collect();
        assert_eq!(seen, [(false, None), (true, Some("follower")), (true, Some("leader"))]);
        assert_eq!(view.nodes[0].error.as_deref(), Some("connection refused"));
    }

    #[test]
    fn lag_and_leadership_are_checked_against_the_members() {
        let (leader, mut follower) = (answer(3, "leader", 4, Some(3)), answer(2, "follower", 4, Some(3)));
        follower.groups[1].applied = 2;
        assert_eq!(GroupRow::new(DEFAULT_GROUP, &[&leader, &follower]).unwrap().group.lag, 7);
        let view = view(&follower, &[(2, Ok(follower.clone()))].into());
        assert!(view.groups.iter().all(|row| row.group.leader.is_none()));
        let outages: Vec<_> =
            view.problems.iter().filter_map(|text| text.split_once(" has no quorum")).collect();
        assert!(matches!(outages[..], [("catalog", _), ("default", _)]), "{:?}", view.problems);
    }

    #[test]
    fn a_group_is_shown_as_its_leader_sees_it() {
        let mut leader = answer(3, "leader", 4, Some(3));
        leader.groups[1].lag = 17;
        let mut deposed = answer(1, "leader", 3, Some(1));
        deposed.groups[1].commit = 99;
        let follower = answer(2, "follower", 4, Some(3));
        let best = best_view(DEFAULT_GROUP, &[&deposed, &leader, &follower]).unwrap();
        assert_eq!((best.term, best.lag), (4, 17));
        assert_eq!(best_view(DEFAULT_GROUP, &[&deposed]).unwrap().commit, 99);
        assert!(best_view("cart", &[&leader]).is_none());
    }
}
