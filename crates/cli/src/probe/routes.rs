//! Reaches a member at its advertised address, or else through the node that has answered first.
//!
//! Behind a forwarded port, an advertised address may be refused, stay silent, or lead to another server. So a command is sent only on a
//! route on which that very member has just given its status (`docs/decisions/0165-one-forwarded-port.md`).

use std::time::Duration;

use keypact_client::{ClientError, Connection, Value};
use keypact_migrate::host::Unreachable;
use keypact_node::internal::Feature;
use keypact_node::internal::sorted::SortedMap;
use serde::Serialize;

use super::{Answer, Asking, Member, in_parallel};
use crate::connect::wants_password;
use crate::health::Answers;

/// The relaying node waits about this long for the other, and its own error says more than a timeout here.
const RELAY_PATIENCE: Duration = Duration::from_secs(3);

/// A running member that gave no answer at its advertised address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Indirect {
    pub(crate) node: u64,
    pub(crate) address: String,
    /// Why that address was of no use.
    pub(crate) error: String,
    /// The node that reaches it.
    pub(crate) through: u64,
    /// Why it gave no answer of its own through that node either.
    pub(crate) relay_error: Option<String>,
}

/// A connection on which one member runs commands.
pub(crate) struct Channel {
    connection: Connection,
    /// The member, if the connection leads to a node that relays to it.
    relayed_to: Option<u64>,
}

impl From<Connection> for Channel {
    fn from(connection: Connection) -> Channel {
        Channel { connection, relayed_to: None }
    }
}

impl Channel {
    pub(crate) fn call(&mut self, words: &[&[u8]]) -> Result<Value, ClientError> {
        let Some(node) = self.relayed_to else { return self.connection.call(words) };
        let node = node.to_string();
        let prefix: [&[u8]; 3] = [b"KEYPACT", b"RELAY", node.as_bytes()];
        self.connection.call(&[&prefix, words].concat())
    }

    pub(crate) fn set_reply_timeout(&mut self, timeout: Duration) -> Result<(), ClientError> {
        self.connection.set_reply_timeout(timeout)
    }

    /// Asks for replies in RESP3, which tells maps from lists.
    pub(crate) fn use_resp3(&mut self) -> Result<(), ClientError> {
        self.connection.call(&[b"HELLO", b"3"]).map(drop)
    }
}

/// Why a member gave no status.
struct Silence {
    direct: String,
    /// Absent if the cluster cannot relay.
    relayed: Option<String>,
}

impl Silence {
    /// Whether a server at the member's address has refused this client.
    fn is_refusal(&self) -> bool {
        wants_password(&self.direct) || self.direct.contains("max number of clients")
    }

    /// Whether no request has been passed on to the member, so that its silence says nothing about it.
    fn was_not_relayed(&self) -> bool {
        let is_own_refusal =
            |error: &String| ["NOPERM", "UNSUPPORTED"].iter().any(|code| error.starts_with(code));
        self.relayed.as_ref().is_none_or(is_own_refusal)
    }

    /// The error that says most about the member itself. Behind a forwarded port, the direct one may come from any server.
    fn cause(&self, first: &Answer) -> &str {
        match &self.relayed {
            Some(relayed) if wants_password(relayed) || first.is_forwarded() => {
                relayed.strip_prefix("NODEDOWN ").unwrap_or(relayed)
            }
            None if first.is_forwarded() && wants_password(&self.direct) => "another server has its address",
            _ => &self.direct,
        }
    }
}

impl Answer {
    fn can_relay(&self) -> bool {
        self.cluster_version.is_some_and(|version| Feature::HostFigures.is_in(version))
    }

    /// Whether the node has answered at a port that it does not advertise.
    pub(crate) fn is_forwarded(&self) -> bool {
        let port = |address: &str| address.rsplit(':').next().map(str::to_owned);
        let members = self.nodes.iter().filter(|row| row.id == self.node).map(|row| &row.resp);
        let gateways = self.gateways.iter().filter(|row| row.id == self.node).map(|row| &row.resp);
        let shared = self.core(self.node).map(|core| &core.shared_address);
        members.chain(gateways).chain(shared).all(|address| port(address) != port(&self.address))
    }

    /// Two clusters can have the same name, but nodes of earlier releases report nothing else.
    pub(crate) fn is_of_cluster(&self, other: &Answer) -> bool {
        let has_same_id = match (&self.cluster_id, &other.cluster_id) {
            (Some(own), Some(others)) => own == others,
            _ => !self.can_relay() && !other.can_relay(),
        };
        has_same_id && self.cluster == other.cluster
    }

    fn hears(&self, node: u64) -> bool {
        self.nodes.iter().any(|member| member.id == node && member.alive)
    }
}

impl Asking {
    /// What all nodes say that `first` knows of, itself included. Its own entry lists those that only it [hears](Answer::heard).
    pub(crate) fn ask_cluster(&self, first: &Answer) -> Answers {
        let (absent, others): (Vec<&Member>, Vec<&Member>) =
            first.nodes.iter().filter(|node| node.id != first.node).partition(|node| first.is_absent(node));
        let mut answers: Answers =
            absent.iter().map(|node| (node.id, Err("the edge node is absent".to_owned()))).collect();
        let mut silent = Vec::new();
        let results = in_parallel(&others, |member| Ok(self.reach(first, member)));
        for (member, result) in others.into_iter().zip(results) {
            match result.unwrap_or_else(|direct| Err(Silence { direct, relayed: None })) {
                Ok(answer) => drop(answers.insert(member.id, Ok(answer))),
                Err(silence) => silent.push((member, silence)),
            }
        }
        // If another member can be reached from here, this machine's place in the network does not explain a silent one.
        let reaches_others = answers.values().flatten().any(|answer| answer.indirect.is_none())
            || silent.iter().any(|(_, silence)| silence.is_refusal());
        let is_excused = first.is_forwarded() || !reaches_others;
        let heard = if is_excused { self.still_heard(first, &silent) } else { Vec::new() };
        answers
            .extend(silent.iter().map(|(member, silence)| (member.id, Err(silence.cause(first).to_owned()))));
        answers.insert(first.node, Ok(Answer { heard, ..first.clone() }));
        answers
    }

    /// Those of the silent members that `first` hears even now. When it answered, it may not have noticed a failure yet.
    fn still_heard(&self, first: &Answer, silent: &[(&Member, Silence)]) -> Vec<Indirect> {
        let candidates: Vec<_> = silent
            .iter()
            .filter(|(member, silence)| member.alive && silence.was_not_relayed())
            .filter(|(_, silence)| !wants_password(silence.cause(first)))
            .collect();
        if candidates.is_empty() {
            return Vec::new();
        }
        let Some(current) = self.ask(&first.address).ok().filter(|answer| answer.is_of_cluster(first)) else {
            return Vec::new();
        };
        let indirect = |(member, silence): &(&Member, Silence)| Indirect {
            node: member.id,
            address: member.resp.clone(),
            error: silence.direct.clone(),
            through: first.node,
            relay_error: Some(
                silence.relayed.clone().unwrap_or_else(|| "relaying needs cluster version 6".to_owned()),
            ),
        };
        candidates.into_iter().filter(|(member, _)| current.hears(member.id)).map(indirect).collect()
    }

    /// As [`Asking::ask_cluster`], with a new answer from the first node too.
    pub(crate) fn ask_again(&self, first: &Answer) -> Answers {
        let mut answers = self.ask_cluster(first);
        let heard = answers.remove(&first.node).and_then(Result::ok).map(|own| own.heard).unwrap_or_default();
        let own = match first.nodes.iter().find(|member| member.id == first.node) {
            Some(member) => self.ask_member(first, member),
            None => self.ask(&first.address),
        };
        answers.insert(first.node, own.map(|own| Answer { heard, ..own }));
        answers
    }

    /// The answers of the other members that can take the place of `first`, which are those that answer at their own addresses.
    pub(crate) fn ask_substitutes(&self, first: &Answer) -> Vec<Answer> {
        let others: Vec<&Member> = first.nodes.iter().filter(|member| member.resp != first.address).collect();
        in_parallel(&others, |member| self.ask_directly(first, member, &member.resp))
            .into_iter()
            .flatten()
            .collect()
    }

    /// A connection on which this member, and no other server, runs commands.
    ///
    /// # Errors
    /// Why there is none, in words.
    pub(crate) fn open_member(&self, first: &Answer, member: &Member) -> Result<Channel, String> {
        let answer = self.ask_member(first, member)?;
        match answer.indirect {
            Some(_) => self.open_relay(&answer.address, answer.node),
            None => self.open(&answer.address).map(Channel::from),
        }
    }

    fn open_relay(&self, address: &str, node: u64) -> Result<Channel, String> {
        let mut connection = self.open(address)?;
        connection.set_reply_timeout(self.timeout.max(RELAY_PATIENCE)).map_err(|error| error.to_string())?;
        Ok(Channel { connection, relayed_to: Some(node) })
    }

    fn ask_member(&self, first: &Answer, member: &Member) -> Result<Answer, String> {
        self.reach(first, member).map_err(|silence| match silence.relayed {
            None if member.alive && member.id != first.node => format!(
                "{}; node {} reaches it, but relays only from cluster version 6 on",
                silence.direct, first.node
            ),
            _ => silence.cause(first).to_owned(),
        })
    }

    fn reach(&self, first: &Answer, member: &Member) -> Result<Answer, Silence> {
        let direct = match self.ask_directly(first, member, first.address_of(member)) {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let is_first = member.id == first.node && first.address_of(member) == first.address;
        if !first.can_relay() || is_first {
            return Err(Silence { direct, relayed: None });
        }
        let channel = self.open_relay(&first.address, member.id);
        let relayed = channel.and_then(|channel| self.ask_on(channel, &first.address));
        match relayed.and_then(|answer| expected(answer, member.id, first)) {
            Ok(answer) => {
                let indirect = Indirect {
                    node: member.id,
                    address: member.resp.clone(),
                    error: direct,
                    through: first.node,
                    relay_error: None,
                };
                Ok(Answer { indirect: Some(indirect), ..answer })
            }
            Err(error) => Err(Silence { direct, relayed: Some(error) }),
        }
    }

    /// An address that has cost a wait, or has led to another server, is asked again only in the background.
    fn ask_directly(&self, first: &Answer, member: &Member, address: &str) -> Result<Answer, String> {
        let id = member.id;
        if address == first.address {
            return self.ask(address).and_then(|answer| expected(answer, id, first));
        }
        let Some(obstacle) = self.reachability.obstacle(address) else {
            return self.reachability.attempt(address, || self.identify(address, id, first));
        };
        let asking = self.clone();
        let probed = address.to_owned();
        let first = first.clone();
        self.reachability.probe(address, move || asking.identify(&probed, id, &first).map(drop));
        Err(obstacle)
    }

    fn identify(&self, address: &str, id: u64, first: &Answer) -> Result<Answer, Unreachable> {
        let answer = self.ask(address).map_err(|cause| Unreachable { cause, is_foreign: false })?;
        expected(answer, id, first).map_err(|cause| Unreachable { cause, is_foreign: true })
    }
}

/// At a member's address there must be that member.
fn expected(answer: Answer, id: u64, first: &Answer) -> Result<Answer, String> {
    let Answer { node, cluster, .. } = &answer;
    match answer.is_of_cluster(first) {
        true if *node == id => Ok(answer),
        false if *cluster == first.cluster => Err(format!("node {node} of another cluster answers there")),
        _ => Err(format!("node {node} of cluster {cluster} answers there")),
    }
}

/// The members that have not answered at their advertised addresses, although they run.
pub(crate) fn indirect_members(answers: &Answers) -> Vec<Indirect> {
    let rows = answers.values().flatten().flat_map(|answer| answer.indirect.iter().chain(&answer.heard));
    let by_node: SortedMap<u64, &Indirect> = rows.map(|row| (row.node, row)).collect();
    by_node.into_values().cloned().collect()
}

/// The member, if it has given no answer of its own, but the node that was asked first hears it.
pub(crate) fn only_heard(answers: &Answers, node: u64) -> Option<&Indirect> {
    answers.values().flatten().flat_map(|answer| &answer.heard).find(|row| row.node == node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::tests::answer;

    #[test]
    fn a_stranger_at_a_members_address_is_not_that_member() {
        let of = |node, cluster: &str, id: Option<&str>, version| Answer {
            cluster: cluster.to_owned(),
            cluster_id: id.map(str::to_owned),
            cluster_version: Some(version),
            ..answer(node, "follower", 1, None)
        };
        let first = of(1, "c", Some("a"), 6);
        assert!(expected(of(2, "c", Some("a"), 6), 2, &first).is_ok());
        assert!(expected(of(2, "c", Some("a"), 6), 3, &first).unwrap_err().contains("node 2 of cluster c"));
        assert!(expected(of(2, "other", Some("a"), 6), 2, &first).is_err());
        assert!(expected(of(2, "c", Some("b"), 6), 2, &first).unwrap_err().contains("another cluster"));
        assert!(expected(of(2, "c", None, 5), 2, &first).is_err(), "version 6 has no earlier release");
        assert!(expected(of(2, "c", None, 5), 2, &of(1, "c", Some("a"), 5)).is_ok(), "an upgrade");
    }

    #[test]
    fn only_another_port_shows_that_it_is_forwarded() {
        let at = |address: &str| Answer { address: address.to_owned(), ..answer(1, "leader", 1, Some(1)) };
        assert!(!at("localhost:7001").is_forwarded());
        assert!(at("127.0.0.1:17001").is_forwarded());
    }
}
