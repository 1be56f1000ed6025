//! `CLIENT LIST`, `KILL` and `UNBLOCK`. With `cluster_clients`, every live node runs the command, and the caller's adds the results up.
//!
//! The cores of a service always do that among themselves, and also [repeat](super::tasks::Task::Repeat) a few other commands this way.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::sorted::{CompactSort, SortedMap};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use serde::{Deserialize, Serialize};

use super::Outcome;
use super::client_filter::Filter;
use super::tasks::{Caller, Task};
use crate::connection::number::is_client_of;
use crate::host::messages::MessageKind;
use crate::host::{Host, description};
use crate::regions::longest_round_trip;
use crate::text::{NOT_AN_INTEGER, Reply, SYNTAX, argument, integer, keyword, number, verbatim};
use crate::users::Users;

/// A node that sends nothing for this long is left out.
const SILENCE_NS: u64 = 1_000_000_000;
/// Between regions it gets this many round trips more, which covers two retransmissions.
const SILENCE_ROUND_TRIPS: u64 = 4;
/// Lines in one message, which keeps it below 1 MiB even with the longest names.
const PART_LINES: usize = 64;
/// The longest command that is sent to other nodes.
pub(super) const COMMAND_BYTES_MAX: usize = 1 << 20;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Run { id: u64, words: Vec<Vec<u8>> },
    Part { id: u64, tally: Tally, is_last: bool },
}

/// The other nodes that run a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    Cluster,
    /// The other cores of this node's service.
    Siblings,
}

impl Audience {
    pub(crate) fn live_peers(self, host: &Host) -> impl Iterator<Item = NodeId> {
        let members = host.node.members();
        let own = host.node.id();
        members
            .live_peers()
            .filter(move |peer| self == Audience::Cluster || members.share_service(*peer, own))
    }
}

/// What a command has found or done.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    /// Connections that were closed or unblocked.
    count: u64,
    lines: Vec<String>,
}

/// The result of a command at one node.
#[derive(Default)]
pub(crate) struct Executed {
    pub(crate) tally: Tally,
    /// The caller's own connection must be closed after its reply.
    pub(crate) closes_caller: bool,
}

/// Turns the sum of the tallies into the reply.
pub(crate) type Finish = fn(Tally) -> Reply;

struct Query {
    caller: Caller,
    finish: Finish,
    tallies: SortedMap<NodeId, Tally>,
    /// The nodes that have not finished, and when each last sent a part.
    awaited: SortedMap<NodeId, u64>,
    /// The caller has closed its own connection.
    closes_caller: bool,
}

/// At most one for each connection.
#[derive(Default)]
pub(crate) struct Queries(SortedMap<u64, Query>);

/// A command that has been sent to the peers that it concerns.
pub(crate) struct Asked {
    id: u64,
    peers: Vec<NodeId>,
}

pub(crate) enum Request<'a> {
    List(Filter<'a>),
    Kill(Filter<'a>),
    Unblock { number: u64, with_error: bool },
}

impl Request<'_> {
    pub(crate) fn covers(command: &Command) -> bool {
        matches!(command.spec().name, "client|list" | "client|kill" | "client|unblock")
    }

    pub(crate) fn parse<'a>(
        users: &Users,
        command: &'a Command,
    ) -> Result<(Request<'a>, Finish), ErrorReply> {
        let count: Finish = |tally| Ok(integer(tally.count));
        let lines: Finish = |tally| Ok(verbatim(tally.lines.concat()));
        let ok_if_any: Finish = |tally| {
            if tally.count == 0 { Err(ErrorReply::err("No such client")) } else { Ok(Value::ok()) }
        };
        Ok(match (command.spec().name, command.arguments().len()) {
            ("client|list", _) => (Request::List(Filter::parse(users, command)?), lines),
            ("client|kill", 3) => (Request::Kill(Filter::parse(users, command)?), ok_if_any),
            ("client|kill", _) => (Request::Kill(Filter::parse(users, command)?), count),
            (_, length) => {
                let with_error = match (keyword(command, 3).as_str(), length) {
                    (_, 3) | ("timeout", 4) => false,
                    ("error", 4) => true,
                    (_, 4) => {
                        return Err(ErrorReply::err("CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
                    }
                    _ => return Err(SYNTAX),
                };
                let number: i64 = number(argument(command, 2)).ok_or(NOT_AN_INTEGER)?;
                (Request::Unblock { number: number.cast_unsigned(), with_error }, count)
            }
        })
    }

    /// Whether a client of this node can be meant.
    fn concerns(&self, node: NodeId) -> bool {
        match self {
            Request::List(filter) | Request::Kill(filter) => {
                filter.ids().is_none_or(|ids| ids.iter().any(|id| is_client_of(node, *id)))
            }
            Request::Unblock { number, .. } => is_client_of(node, *number),
        }
    }

    /// Runs it on this node's connections.
    pub(crate) fn run(&self, host: &mut Host, caller: Option<SessionId>) -> Executed {
        let selected = |host: &Host, filter: &Filter<'_>| {
            let others = host.world.clients.iter().filter(|c| !(filter.skips_caller && Some(c.id) == caller));
            let mut found: Vec<_> =
                others.filter(|c| filter.matches(host, c)).map(|c| (c.number, c.id)).collect();
            found.compact_sort();
            found.into_iter().map(|(_, id)| id).collect::<Vec<_>>()
        };
        match self {
            Request::List(filter) => {
                let connections =
                    selected(host, filter).into_iter().filter_map(|id| host.world.clients.get(id));
                let lines = connections.map(|c| description::describe(host, c)).collect();
                Executed { tally: Tally { count: 0, lines }, closes_caller: false }
            }
            Request::Kill(filter) => {
                let victims = selected(host, filter);
                let mut closes_caller = false;
                for &id in &victims {
                    if Some(id) == caller {
                        closes_caller = true;
                    } else {
                        host.close(id);
                    }
                }
                let tally = Tally { count: victims.len() as u64, lines: Vec::new() };
                Executed { tally, closes_caller }
            }
            Request::Unblock { number, with_error } => {
                let id = host.world.clients.iter().find(|c| c.number == *number).map(|c| c.id);
                let Some(id) = id else { return Executed::default() };
                let was_blocked = host.node.unblock(id, *with_error, host.context, &mut host.world);
                let tally = Tally { count: was_blocked.into(), lines: Vec::new() };
                Executed { tally, closes_caller: false }
            }
        }
    }

    /// Sends the command to the live peers whose clients it may concern.
    pub(crate) fn ask_peers(&self, host: &mut Host, command: &Command, audience: Audience) -> Asked {
        let peers = audience.live_peers(host).filter(|node| self.concerns(*node)).collect();
        Asked::send(host, command, peers)
    }
}

impl Asked {
    pub(crate) fn send(host: &mut Host, command: &Command, peers: Vec<NodeId>) -> Asked {
        // The id is random, so that an answer to an earlier process matches nothing.
        let id = host.platform.random_number();
        for &peer in &peers {
            let words = command.arguments().iter().map(<[u8]>::to_vec).collect();
            host.send(peer, MessageKind::Clients, &Message::Run { id, words });
        }
        Asked { id, peers }
    }
}

/// Checks a command that other nodes are to run too.
pub(crate) fn task(users: &Users, command: &Command, audience: Audience) -> Result<Outcome, ErrorReply> {
    if command.arguments().buffer.len() > COMMAND_BYTES_MAX {
        return Err(ErrorReply::err(format!(
            "with cluster_clients or cores, this command has at most {COMMAND_BYTES_MAX} bytes"
        )));
    }
    Request::parse(users, command)?;
    Ok(Outcome::Later(Task::Clients(command.clone(), audience)))
}

impl Tally {
    pub(crate) fn add(&mut self, other: Tally) {
        self.count += other.count;
        self.lines.extend(other.lines);
    }

    /// Answers a peer's [`Message::Run`].
    pub(crate) fn send(self, host: &mut Host, to: NodeId, id: u64) {
        for part in self.lines.chunks(PART_LINES) {
            let tally = Tally { count: 0, lines: vec![part.concat()] };
            host.send(to, MessageKind::Clients, &Message::Part { id, tally, is_last: false });
        }
        let tally = Tally { count: self.count, lines: Vec::new() };
        host.send(to, MessageKind::Clients, &Message::Part { id, tally, is_last: true });
    }
}

impl Queries {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Begins to wait for the peers. `own` is the result of [`Request::run`] at this node.
    pub(crate) fn insert(
        &mut self,
        host: &Host,
        asked: Asked,
        caller: Caller,
        finish: Finish,
        own: Executed,
    ) {
        let Executed { tally, closes_caller } = own;
        let awaited = asked.peers.into_iter().map(|peer| (peer, host.context.now_ns)).collect();
        let tallies = [(host.node.id(), tally)].into();
        self.0.insert(asked.id, Query { caller, finish, tallies, awaited, closes_caller });
    }

    /// Takes a [`Message::Part`]. Returns whether an awaited peer has finished with it.
    pub(crate) fn add_part(
        &mut self,
        from: NodeId,
        id: u64,
        tally: Tally,
        is_last: bool,
        now_ns: u64,
    ) -> bool {
        let query = self.0.get_mut(&id).filter(|query| query.awaited.contains_key(&from));
        let Some(query) = query else { return false };
        query.tallies.entry(from).or_default().add(tally);
        if is_last {
            query.awaited.remove(&from);
        } else {
            query.awaited.insert(from, now_ns);
        }
        is_last
    }

    /// Answers the queries that wait for no node any more.
    pub(super) fn poll(&mut self, host: &mut Host) {
        let live: Vec<NodeId> = host.node.members().live_peers().collect();
        let now_ns = host.context.now_ns;
        let silence_ns = SILENCE_NS + SILENCE_ROUND_TRIPS * longest_round_trip(&host.node).as_nanos() as u64;
        for query in self.0.values_mut() {
            query
                .awaited
                .retain(|node, received_ns| live.contains(node) && now_ns < *received_ns + silence_ns);
        }
        for (_, query) in self.0.extract_if(.., |_, query| query.awaited.is_empty()) {
            let mut sum = Tally::default();
            let (id, seq) = query.caller;
            for tally in query.tallies.into_values() {
                sum.add(tally);
            }
            if query.closes_caller
                && let Some(connection) = host.world.clients.get_mut(id)
            {
                connection.close_after_replies();
            }
            let reply = (query.finish)(sum).unwrap_or_else(Value::Error);
            host.world.clients.reply(id, seq, reply);
        }
    }
}
