//! `CLIENT LIST`, `KILL` and `UNBLOCK`. With `cluster_clients`, every live node runs the command, and the caller's adds the results up.

use std::collections::BTreeMap;

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use serde::{Deserialize, Serialize};

use super::client_filter::Filter;
use super::tasks::{Caller, Task};
use super::{
    NOT_AN_INTEGER, Outcome, Reply, SYNTAX, argument, clients, console, integer, keyword, number, verbatim,
};
use crate::client::is_client_of;
use crate::platform::random;
use crate::runtime::Core;

/// A node that sends nothing for this long is left out.
const SILENCE_NS: u64 = 1_000_000_000;
/// Between regions it gets this many round trips more, which covers two retransmissions.
const SILENCE_ROUND_TRIPS: u64 = 4;
/// Lines in one message, which keeps it below 1 MiB even with the longest names.
const PART_LINES: usize = 64;
/// The longest command that is sent to other nodes.
const COMMAND_BYTES_MAX: usize = 1 << 20;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    Run { id: u64, words: Vec<Vec<u8>> },
    Part { id: u64, tally: Tally, is_last: bool },
}

/// What a command has found or done.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Tally {
    /// Connections that were closed or unblocked.
    count: u64,
    lines: Vec<String>,
}

/// Turns the sum of the tallies into the reply.
type Finish = fn(Tally) -> Reply;

struct Query {
    caller: Caller,
    finish: Finish,
    tallies: BTreeMap<NodeId, Tally>,
    /// The nodes that have not finished, and when each was last heard.
    awaited: BTreeMap<NodeId, u64>,
    /// The caller has closed its own connection.
    closes_caller: bool,
}

/// At most one for each connection.
#[derive(Default)]
pub(super) struct Queries(BTreeMap<u64, Query>);

impl Queries {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

enum Request<'a> {
    List(Filter<'a>),
    Kill(Filter<'a>),
    Unblock { number: u64, with_error: bool },
}

impl Request<'_> {
    fn parse<'a>(core: &Core, command: &'a Command) -> Result<(Request<'a>, Finish), ErrorReply> {
        let count: Finish = |tally| Ok(integer(tally.count));
        Ok(match (command.spec().name, command.arguments().len()) {
            ("client|list", _) => {
                (Request::List(Filter::parse(core, command)?), |tally| Ok(verbatim(tally.lines.concat())))
            }
            ("client|kill", 3) => (Request::Kill(Filter::parse(core, command)?), |tally| {
                if tally.count == 0 { Err(ErrorReply::err("No such client")) } else { Ok(Value::ok()) }
            }),
            ("client|kill", _) => (Request::Kill(Filter::parse(core, command)?), count),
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

    /// Runs it on this node's connections. Also returns whether the caller's must be closed.
    fn run(&self, core: &mut Core, caller: Option<SessionId>) -> (Tally, bool) {
        let selected = |core: &Core, filter: &Filter<'_>| {
            let others = core.world.clients.iter().filter(|c| !(filter.skips_caller && Some(c.id) == caller));
            let mut found: Vec<_> =
                others.filter(|c| filter.matches(core, c)).map(|c| (c.number, c.id)).collect();
            found.sort_unstable();
            found.into_iter().map(|(_, id)| id).collect::<Vec<_>>()
        };
        match self {
            Request::List(filter) => {
                let connections =
                    selected(core, filter).into_iter().filter_map(|id| core.world.clients.get(id));
                (Tally { count: 0, lines: connections.map(|c| clients::describe(core, c)).collect() }, false)
            }
            Request::Kill(filter) => {
                let victims = selected(core, filter);
                victims.iter().filter(|id| Some(**id) != caller).for_each(|id| core.close(*id));
                // At once, so that a blocked victim takes nothing from the caller's next command.
                core.step_inbox();
                let tally = Tally { count: victims.len() as u64, lines: Vec::new() };
                (tally, caller.is_some_and(|caller| victims.contains(&caller)))
            }
            Request::Unblock { number, with_error } => {
                let id = core.world.clients.iter().find(|c| c.number == *number).map(|c| c.id);
                let was_blocked =
                    id.is_some_and(|id| core.node.unblock(id, *with_error, core.context, &mut core.world));
                (Tally { count: was_blocked.into(), lines: Vec::new() }, false)
            }
        }
    }
}

pub(super) fn execute(core: &mut Core, id: SessionId, command: &Command) -> Result<Outcome, ErrorReply> {
    if !core.options.cluster_clients || !core.node.has_client_controls() {
        return run_here(core, id, command).map(Outcome::Reply);
    }
    if command.arguments().buffer.len() > COMMAND_BYTES_MAX {
        return Err(ErrorReply::err(format!(
            "with cluster_clients, this command has at most {COMMAND_BYTES_MAX} bytes"
        )));
    }
    Request::parse(core, command).map(|_| Outcome::Later(Task::Clients(command.clone())))
}

pub(super) fn run_here(core: &mut Core, id: SessionId, command: &Command) -> Reply {
    let (request, finish) = Request::parse(core, command)?;
    let (tally, closes_caller) = request.run(core, Some(id));
    if closes_caller {
        core.world.clients.current(id).close_after_replies();
    }
    finish(tally)
}

pub(super) fn start(core: &mut Core, caller: Caller, command: &Command) {
    let (request, finish) = Request::parse(core, command).expect("it has just been checked");
    let peers: Vec<NodeId> = core.node.live_peers().filter(|node| request.concerns(*node)).collect();
    // Random, so that an answer to an earlier process matches nothing.
    let id = random::number();
    for &peer in &peers {
        let words = command.arguments().iter().map(<[u8]>::to_vec).collect();
        console::send_to_clients(core, peer, Message::Run { id, words });
    }
    let (tally, closes_caller) = request.run(core, Some(caller.0));
    let awaited = peers.into_iter().map(|peer| (peer, core.context.now_ns)).collect();
    let query = Query { caller, finish, tallies: [(core.node.id(), tally)].into(), awaited, closes_caller };
    core.tasks.queries.0.insert(id, query);
}

pub(super) fn receive(core: &mut Core, from: NodeId, message: Message) {
    match message {
        Message::Run { id, words } => {
            let command = Command::from_parts(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()).ok();
            // A user that this node does not know yet has no connections here.
            let request = command.as_ref().and_then(|command| Request::parse(core, command).ok());
            let Tally { count, lines } =
                request.map(|(request, _)| request.run(core, None).0).unwrap_or_default();
            for part in lines.chunks(PART_LINES) {
                let tally = Tally { count: 0, lines: vec![part.concat()] };
                console::send_to_clients(core, from, Message::Part { id, tally, is_last: false });
            }
            let tally = Tally { count, lines: Vec::new() };
            console::send_to_clients(core, from, Message::Part { id, tally, is_last: true });
        }
        Message::Part { id, tally, is_last } => {
            let query = core.tasks.queries.0.get_mut(&id).filter(|query| query.awaited.contains_key(&from));
            let Some(query) = query else { return };
            query.tallies.entry(from).or_default().add(tally);
            query.awaited.insert(from, core.context.now_ns);
            if is_last {
                query.awaited.remove(&from);
                core.tasks.poll_soon();
            }
        }
    }
}

impl Tally {
    fn add(&mut self, other: Tally) {
        self.count += other.count;
        self.lines.extend(other.lines);
    }
}

/// Answers the queries that wait for no node any more.
pub(super) fn poll(core: &mut Core) {
    let (live, now_ns): (Vec<NodeId>, _) = (core.node.live_peers().collect(), core.context.now_ns);
    let silence_ns = SILENCE_NS + SILENCE_ROUND_TRIPS * core.longest_round_trip().as_nanos() as u64;
    let is_done = |_: &u64, query: &mut Query| {
        query.awaited.retain(|node, heard_ns| live.contains(node) && now_ns < *heard_ns + silence_ns);
        query.awaited.is_empty()
    };
    for (_, query) in core.tasks.queries.0.extract_if(.., is_done) {
        let (mut sum, (id, seq)) = (Tally::default(), query.caller);
        query.tallies.into_values().for_each(|tally| sum.add(tally));
        if let Some(connection) = core.world.clients.get_mut(id).filter(|_| query.closes_caller) {
            connection.close_after_replies();
        }
        core.world.clients.reply(id, seq, (query.finish)(sum).unwrap_or_else(Value::Error));
    }
}
