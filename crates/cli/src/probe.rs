//! Asking nodes how they are, each by itself: `KEYPACT STATUS` on the clients' port.

mod routes;

use std::sync::Once;
use std::thread;
use std::time::Duration;

use keypact_client::{Connection, Timeouts, Value};
use keypact_migrate::host::Reachability;
use keypact_node::internal::health::{Layout, Observation};
use keypact_node::internal::sorted::SortedMap;
use keypact_node::internal::{Core, CoreRow};
use serde::{Deserialize, Serialize};

pub(crate) use self::routes::{Channel, Indirect, indirect_members, only_heard};
use crate::connect::{Credentials, denial, wants_password};
use crate::failure::Failure;
use crate::output::note;
use crate::regions::Site;

/// If a node does not answer, those whose ports are at most so far away are asked.
const NEIGHBOURS: u16 = 2;

/// A command that asks again and again says once whom it could not ask, and once whom it asks in its place.
static NOT_ASKED: Once = Once::new();
static ASKED_INSTEAD: Once = Once::new();

/// One node's own answer; fields that nobody here reads are left out.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Answer {
    /// The cluster's name.
    pub(crate) cluster: String,
    /// Absent in the answers of earlier releases.
    pub(crate) cluster_id: Option<String>,
    /// Who answers.
    pub(crate) node: u64,
    /// All nodes of the cluster.
    pub(crate) nodes: Vec<Member>,
    /// The gateways, which are not among `nodes` and are never queried.
    #[serde(default)]
    pub(crate) gateways: Vec<Gateway>,
    /// Nodes that were removed.
    pub(crate) gone: Vec<Gone>,
    /// Nodes that ask to be let in, and that the cluster does not know.
    pub(crate) asking: Vec<u64>,
    /// All groups, as it sees them.
    pub(crate) groups: Vec<Group>,
    /// Absent, like the next two, in the answer of a node that supports only version 1.
    pub(crate) cluster_version: Option<u32>,
    /// Why the node is not ready, if it is not.
    pub(crate) not_ready: Option<String>,
    #[serde(default)]
    pub(crate) disk_full: bool,
    #[serde(default)]
    pub(crate) restoring: bool,
    /// The details of `groups`, in the same order.
    #[serde(default)]
    pub(crate) replicas: Vec<Replica>,
    /// The running changes of keyspaces.
    #[serde(default)]
    pub(crate) changes: Vec<serde_json::Value>,
    /// The members that are cores of a service.
    #[serde(default)]
    pub(crate) cores: Vec<CoreRow>,
    /// The members that have a region.
    #[serde(default)]
    pub(crate) locations: Vec<Located>,
    #[serde(default)]
    pub(crate) region_round_trips: Vec<RoundTrip>,
    /// Present, like the next, if [`Asking::observing`] asked and the node's release has it.
    pub(crate) observation: Option<Observation>,
    pub(crate) layout: Option<Layout>,
    /// The address at which it answered, or that of the node that relayed the answer.
    #[serde(skip)]
    pub(crate) address: String,
    /// Present if the answer was relayed.
    #[serde(skip)]
    pub(crate) indirect: Option<Indirect>,
    /// The members that gave no answer of their own, but that this node hears. Only [`Asking::ask_cluster`] fills it.
    #[serde(skip)]
    pub(crate) heard: Vec<Indirect>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Located {
    node: u64,
    #[serde(flatten)]
    site: Site,
}

/// A gateway as the answering node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gateway {
    pub(crate) id: u64,
    pub(crate) incarnation: u64,
    pub(crate) resp: String,
    pub(crate) alive: bool,
}

/// Between two regions, in either direction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoundTrip {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) ms: u64,
}

/// A replica on the answering node.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Replica {
    pub(crate) group: u64,
    pub(crate) keyspace: String,
    pub(crate) partition: Option<u32>,
    /// `new` or `old` if the replica serves no keys, during a change.
    pub(crate) copy: Option<String>,
    pub(crate) replication: String,
    pub(crate) role: String,
    pub(crate) applied: u64,
    /// At the leader, the other members.
    pub(crate) peers: Vec<Progress>,
    /// Index and value of the latest state hash.
    pub(crate) state_hash: Option<(u64, u64)>,
}

/// A member as its leader sees it.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Progress {
    pub(crate) node: u64,
    pub(crate) voter: bool,
    pub(crate) lag: u64,
    pub(crate) stalled: bool,
}

/// A member as another sees it.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Member {
    /// Its id.
    pub(crate) id: u64,
    /// Which life of its folder.
    pub(crate) incarnation: u64,
    /// Where clients reach it.
    pub(crate) resp: String,
    /// Where peers reach it.
    pub(crate) peer: String,
    /// Its admin HTTP.
    pub(crate) http: String,
    /// Whether the answering node hears it.
    pub(crate) alive: bool,
    /// Its part in group `default`: its own word only in its own answer.
    pub(crate) role: String,
}

/// A group as the answering node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Group {
    /// `catalog`, or the keyspace's name.
    pub(crate) name: String,
    /// The term.
    pub(crate) term: u64,
    /// The leader, if one is known.
    pub(crate) leader: Option<u64>,
    /// Index up to which the log is committed.
    pub(crate) commit: u64,
    /// Index up to which it is applied there.
    pub(crate) applied: u64,
    /// On the leader: how many entries the slowest member lacks.
    pub(crate) lag: u64,
    /// Its members, by the last configuration in the log there.
    pub(crate) members: Vec<Seat>,
}

impl Group {
    pub(crate) fn has_member(&self, node: u64) -> bool {
        self.members.iter().any(|seat| seat.node == node)
    }
}

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seat {
    /// The node.
    pub(crate) node: u64,
    /// Under which life of its folder.
    pub(crate) incarnation: u64,
    /// `voter`, `learner`, `joining` or `leaving`.
    pub(crate) seat: String,
    /// As the leader sees it: how many entries it lacks.
    pub(crate) missing: Option<u64>,
}

/// A life of a node's folder that was removed, and all before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gone {
    /// The node.
    pub(crate) node: u64,
    /// The last of its lives that is over.
    pub(crate) incarnation: u64,
}

/// The group of keyspace `default`, whose leader people ask for.
pub(crate) const DEFAULT_GROUP: &str = "default";

impl Answer {
    /// A gateway also lists itself among the nodes.
    fn received_from(mut self, address: &str) -> Answer {
        self.nodes.retain(|node| self.gateways.iter().all(|gateway| gateway.id != node.id));
        Answer { address: address.to_owned(), ..self }
    }

    pub(crate) fn site(&self, node: u64) -> Site {
        self.locations.iter().find(|row| row.node == node).map(|row| row.site.clone()).unwrap_or_default()
    }

    /// A member's place in its service, if that uses several cores.
    pub(crate) fn core(&self, node: u64) -> Option<&Core> {
        self.cores.iter().find(|row| row.node == node).map(|row| &row.core)
    }

    /// The members as the catalog has them. There, a service's first core has the shared address and not its own.
    pub(crate) fn members(&self) -> Vec<keypact_node::Member> {
        let member = |row: &Member| {
            let shared = self.core(row.id).filter(|core| core.is_first()).map(|core| &core.shared_address);
            keypact_node::Member {
                id: row.id,
                incarnation: row.incarnation,
                resp: shared.unwrap_or(&row.resp).clone(),
                peer: row.peer.clone(),
                http: row.http.clone(),
            }
        };
        self.nodes.iter().map(member).collect()
    }

    /// Whether a member is a core other than the first of its service.
    pub(crate) fn is_further_core(&self, node: u64) -> bool {
        self.core(node).is_some_and(|core| !core.is_first())
    }

    /// Whether a member is an edge node that the answering node does not hear. Asking it would only wait for a timeout.
    pub(crate) fn is_absent(&self, member: &Member) -> bool {
        !member.alive && self.site(member.id).edge
    }

    /// This node's own word on its part in `default`.
    pub(crate) fn role(&self) -> Option<&str> {
        self.nodes.iter().find(|member| member.id == self.node).map(|member| member.role.as_str())
    }

    /// Whether this life of a node's folder was removed.
    pub(crate) fn is_gone(&self, node: u64, incarnation: u64) -> bool {
        self.gone.iter().any(|gone| gone.node == node && incarnation <= gone.incarnation)
    }

    /// Whether the answering node was removed itself. It then no longer follows the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.nodes.iter().any(|member| member.id == self.node && self.is_gone(member.id, member.incarnation))
    }

    /// Whether a group still has a seat for this life of a node, and may need its vote.
    pub(crate) fn needs(&self, node: u64, incarnation: u64) -> bool {
        let mut seats = self.groups.iter().flat_map(|group| &group.members);
        seats.any(|seat| seat.node == node && seat.incarnation == incarnation)
    }

    /// The first life under which this node may come, as far as this answer tells.
    pub(crate) fn next_life(&self, node: u64) -> u64 {
        let gone = self.gone.iter().filter(|gone| gone.node == node).map(|gone| gone.incarnation);
        let there = self.nodes.iter().filter(|member| member.id == node).map(|member| member.incarnation);
        gone.chain(there).max().unwrap_or(0) + 1
    }

    /// Where to ask a member. The node that answered may be reachable only at the address that was given for it.
    pub(crate) fn address_of<'a>(&'a self, member: &'a Member) -> &'a str {
        // A shared address would reach any core next time.
        if member.id == self.node && self.core(member.id).is_none() { &self.address } else { &member.resp }
    }

    /// The replication of a local group.
    pub(crate) fn replication(&self, name: &str) -> Option<&str> {
        let at = self.groups.iter().position(|group| group.name == name)?;
        Some(self.replicas.get(at).map_or("raft", |replica| &replica.replication))
    }

    /// The local groups with their ids. A node of version 1 has the catalog and `default`, and reports no ids.
    pub(crate) fn groups_by_id(&self) -> impl Iterator<Item = (u64, &Group)> {
        let id = |at: usize| self.replicas.get(at).map_or(at as u64 + 1, |replica| replica.group);
        self.groups.iter().enumerate().map(move |(at, group)| (id(at), group))
    }

    /// Leaves out the replicas that a change of their keyspace fills, or has replaced.
    pub(crate) fn forget_copies(&mut self) {
        let mut replicas = self.replicas.iter();
        self.groups.retain(|_| replicas.next().is_none_or(|replica| replica.copy.is_none()));
        self.replicas.retain(|replica| replica.copy.is_none());
    }

    /// A group by its name.
    pub(crate) fn group(&self, name: &str) -> Option<&Group> {
        self.groups.iter().find(|group| group.name == name)
    }
}

/// Queries the status of a cluster's nodes.
#[derive(Clone)]
pub(crate) struct Asking {
    credentials: Credentials,
    /// For connecting, and for each reply.
    timeout: Duration,
    is_observing: bool,
    reachability: Reachability,
}

impl std::ops::Deref for Asking {
    type Target = Credentials;

    fn deref(&self) -> &Credentials {
        &self.credentials
    }
}

impl Asking {
    pub(crate) fn new(credentials: Credentials, timeout: Duration) -> Asking {
        Asking { credentials, timeout, is_observing: false, reachability: Reachability::default() }
    }

    /// Shares what is known of the advertised addresses with the command's other queries.
    pub(crate) fn sharing(self, reachability: &Reachability) -> Asking {
        Asking { reachability: reachability.clone(), ..self }
    }

    /// Also asks for what the model of health needs. Earlier releases ignore the request.
    pub(crate) fn observing(self) -> Asking {
        Asking { is_observing: true, ..self }
    }

    /// Asks one node.
    ///
    /// # Errors
    /// Why there is no answer, in words.
    pub(crate) fn ask(&self, address: &str) -> Result<Answer, String> {
        self.ask_on(self.open(address)?.into(), address)
    }

    fn ask_on(&self, mut channel: Channel, address: &str) -> Result<Answer, String> {
        let words: &[&[u8]] = &[b"KEYPACT", b"STATUS", b"OBSERVED"];
        match channel.call(&words[..2 + usize::from(self.is_observing)]).map_err(|error| error.to_string())? {
            Value::Bulk(json) => serde_json::from_slice(&json)
                .map(|answer: Answer| answer.received_from(address))
                .map_err(|error| format!("not a Keypact status reply: {error}")),
            Value::Error(reply) => Err(reply.to_string()),
            _ => Err(String::from("not a Keypact status reply")),
        }
    }

    /// A connection on which commands can be called.
    ///
    /// # Errors
    /// Why there is none, in words.
    pub(crate) fn open(&self, address: &str) -> Result<Connection, String> {
        let timeouts = Timeouts { connect: self.timeout, answer: self.timeout };
        match self.credentials.open(address, timeouts).map_err(|error| error.to_string()) {
            // A cluster that has lost its password must still be able to report that.
            Err(error) if self.is_observing && error.contains("without any password configured") => {
                let anonymous = Credentials { password: None, ..self.credentials.clone() };
                anonymous.open(address, timeouts).map_err(|error| error.to_string())
            }
            result => result,
        }
    }

    /// The answer of the node at `host:port`, or else of one whose port is near.
    ///
    /// # Errors
    /// None of them answers, or the first one wants another password: its neighbours would, too.
    pub(crate) fn ask_near(&self, host: &str, port: u16) -> Result<Answer, Failure> {
        let address = |port: u16| format!("{host}:{port}");
        let error = match self.ask(&address(port)) {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if wants_password(&error) {
            return Err(Failure::wrong(denial(&address(port), &error)));
        }
        if ["TLS", "NOPERM ", "fatal alert"].iter().any(|cause| error.contains(cause))
            && !error.contains("timed out")
        {
            return Err(Failure::wrong(format!("{}: {error}", address(port))));
        }
        NOT_ASKED.call_once(|| note(format!("{} does not answer: {error}", address(port))));
        let near = |distance: u16| [port.checked_add(distance), port.checked_sub(distance)];
        let ports = (1..=NEIGHBOURS).flat_map(near).flatten().filter(|port| *port > 0);
        let addresses: Vec<String> = ports.map(address).collect();
        for (address, answer) in addresses.iter().zip(self.ask_all(&addresses)) {
            if let Ok(answer) = answer {
                let port = address.rsplit(':').next().unwrap_or(address);
                ASKED_INSTEAD.call_once(|| {
                    note(format!("asked {address} instead (node {}): --port {port}", answer.node));
                });
                return Ok(answer);
            }
        }
        Err(Failure::wrong(format!(
            "no node answers at {}, nor at the neighbouring ports: is the cluster up? Name a node with --host and --port",
            address(port)
        )))
    }

    /// Asks several nodes at the same time; answers in the order of the addresses.
    pub(crate) fn ask_all(&self, addresses: &[String]) -> Vec<Result<Answer, String>> {
        in_parallel(addresses, |address| self.ask(address))
    }
}

/// Runs a query for each item at the same time, so that those that hang cost one timeout together. The results have the items' order.
pub(crate) fn in_parallel<I: Sync, T: Send>(
    items: &[I],
    query: impl Fn(&I) -> Result<T, String> + Sync,
) -> Vec<Result<T, String>> {
    let query = &query;
    thread::scope(|scope| {
        let threads: Vec<_> = items
            .iter()
            .map(|item| thread::Builder::new().spawn_scoped(scope, move || query(item)))
            .collect();
        let result = |thread: std::io::Result<thread::ScopedJoinHandle<'_, _>>| match thread {
            Ok(thread) => {
                thread.join().unwrap_or_else(|_| Err(String::from("the query panicked, which is a bug")))
            }
            Err(error) => Err(format!("cannot start a thread: {error}")),
        };
        threads.into_iter().map(result).collect()
    })
}

/// A group as its leader sees it; without one, as the member with the newest term and commit does.
pub(crate) fn best_view<'a>(name: &str, told: &[&'a Answer]) -> Option<&'a Group> {
    let views = told.iter().filter_map(|answer| answer.group(name).map(|group| (answer.node, group)));
    let rank = |(node, group): &(u64, &Group)| {
        (group.term, group.leader == Some(*node), group.has_member(*node), group.commit)
    };
    views.max_by_key(rank).map(|(_, group)| group)
}

/// Whether all of these nodes answer and are ready, and the members of each group agree on its leader.
pub(crate) fn all_serve(answers: &[Result<Answer, String>]) -> bool {
    let mut leaders = SortedMap::new();
    let catalog = best_view("catalog", &answers.iter().flatten().collect::<Vec<_>>());
    for answer in answers {
        let Some(answer) = answer.as_ref().ok().filter(|answer| answer.not_ready.is_none()) else {
            return false;
        };
        for (at, group) in answer.groups.iter().enumerate() {
            let key = (&group.name, answer.replicas.get(at).map(|replica| replica.group));
            // Every node lists the catalog, also one that has no seat in it. A former voter's log may end before its removal.
            let lacks_node = |view: &Group| !view.has_member(answer.node);
            let is_outside = group.name == "catalog"
                && (lacks_node(group)
                    || catalog.is_some_and(|view| view.leader.is_some() && lacks_node(view)));
            if (is_outside && answer.cluster_version >= Some(2))
                || answer.replication(&group.name) == Some("gossip")
            {
                continue;
            }
            if group.leader.is_none() || *leaders.entry(key).or_insert(group.leader) != group.leader {
                return false;
            }
        }
    }
    !answers.is_empty()
}

/// Whether a node that answers was never let into the cluster: it has no seat that it knows of, and no other node knows it.
pub(crate) fn is_stranger<'a>(id: u64, mut told: impl Iterator<Item = &'a Answer> + Clone) -> bool {
    let mut others = told.clone().filter(|answer| answer.node != id).peekable();
    let has_seat = |own: &Answer| own.groups.iter().any(|group| group.has_member(id));
    told.any(|answer| answer.node == id && !has_seat(answer))
        && others.peek().is_some()
        && others.all(|answer| answer.nodes.iter().all(|member| member.id != id))
}

/// A node's CPU time in its reply to `INFO cpu`, if its system reports that.
pub(crate) fn cpu_seconds(info: &str) -> Option<f64> {
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok());
    Some(field("used_cpu_sys:")? + field("used_cpu_user:")?)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A node's answer in a cluster of three.
    pub(crate) fn answer(node: u64, role: &str, term: u64, leader: Option<u64>) -> Answer {
        let member = |id| Member {
            id,
            resp: format!("127.0.0.1:{}", 7000 + id),
            peer: format!("127.0.0.1:{}", 7100 + id),
            http: format!("127.0.0.1:{}", 7200 + id),
            incarnation: 1,
            alive: true,
            role: if id == node { role.to_owned() } else { "follower".to_owned() },
        };
        let seat = |node| Seat { node, incarnation: 1, seat: "voter".to_owned(), missing: None };
        let group = |name: &str| Group {
            name: name.to_owned(),
            term,
            leader,
            commit: 9,
            applied: 9,
            lag: 0,
            members: (1..=3).map(seat).collect(),
        };
        Answer {
            cluster_id: None,
            indirect: None,
            heard: Vec::new(),
            gateways: Vec::new(),
            changes: Vec::new(),
            cores: Vec::new(),
            locations: Vec::new(),
            region_round_trips: Vec::new(),
            cluster: "c".to_owned(),
            node,
            gone: Vec::new(),
            asking: Vec::new(),
            cluster_version: None,
            not_ready: None,
            disk_full: false,
            restoring: false,
            replicas: Vec::new(),
            observation: None,
            layout: None,
            address: String::new(),
            nodes: (1..=3).map(member).collect(),
            groups: vec![group("catalog"), group(DEFAULT_GROUP)],
        }
    }

    #[test]
    fn all_serve_once_they_agree_on_a_leader() {
        let (one, two) = (answer(1, "leader", 2, Some(1)), answer(2, "follower", 2, Some(1)));
        assert!(all_serve(&[Ok(one.clone()), Ok(two.clone())]));
        assert!(!all_serve(&[Ok(one.clone()), Ok(answer(2, "follower", 1, None))]));
        assert!(!all_serve(&[Ok(one.clone()), Ok(answer(2, "leader", 3, Some(2)))]));
        assert!(!all_serve(&[Ok(one), Err("gone".to_owned())]));
        assert!(!all_serve(&[]));
    }

    #[test]
    fn a_former_voter_needs_no_leader_of_the_catalog() {
        let (mut leader, mut former) = (answer(1, "leader", 2, Some(1)), answer(3, "follower", 2, Some(1)));
        (former.cluster_version, former.groups[0].leader) = (Some(3), None);
        assert!(!all_serve(&[Ok(leader.clone()), Ok(former.clone())]));
        leader.groups[0].members.pop();
        assert!(all_serve(&[Ok(leader), Ok(former)]));
    }

    #[test]
    fn a_stranger_knows_no_seat_and_is_known_to_nobody() {
        let (one, mut four) = (answer(1, "leader", 2, Some(1)), answer(4, "follower", 0, None));
        assert!(!is_stranger(3, [&one, &four].into_iter()), "it may yet answer");
        assert!(!is_stranger(1, [&one, &four].into_iter()));
        four.groups.iter_mut().for_each(|group| group.members.clear());
        assert!(is_stranger(4, [&one, &four].into_iter()));
        assert!(!is_stranger(4, [&four].into_iter()), "the others may know it");
        let mut knows = one.clone();
        knows.nodes[2].id = 4;
        assert!(!is_stranger(4, [&knows, &four].into_iter()), "it is let in, and has not heard of it");
    }

    #[test]
    fn of_two_leaders_the_one_with_the_higher_term_counts() {
        let (old, new) = (answer(1, "leader", 2, Some(1)), answer(3, "leader", 5, Some(3)));
        for answers in [[&old, &new], [&new, &old]] {
            assert_eq!(best_view(DEFAULT_GROUP, &answers).unwrap().leader, Some(3));
        }
    }
}
