//! `KEYSPACE PROFILE` and `KEYSPACE RESETPROFILE`: asks every live node, and answers once each has replied or fallen silent.

pub(crate) mod dry_run;

use std::sync::Arc;

use keypact_data::Command;
use keypact_data::internal::usage::PREFIX_BYTES_MAX;
use keypact_node::SessionId;
use keypact_node::internal::Feature;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use serde::{Deserialize, Serialize};

use self::dry_run::Check;
use crate::host::Host;
use crate::host::messages::MessageKind;
use crate::regions::peer_round_trips;
use crate::traffic::reply::{self, Answer, Member, sees_prefix};
use crate::traffic::table::{REST, Subject};
use crate::traffic::{indexes, summary};
use crate::users::Account;

/// A node that has not answered after this long is reported as missing.
const PATIENCE_NS: u64 = 2_000_000_000;
/// Of the console, whose requests no connection limits.
const CONSOLE_QUERIES_MAX: usize = 256;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Ask {
        id: u64,
        question: Question,
    },
    /// Without an answer if the sender's profile is off.
    Answer {
        id: u64,
        answer: Option<Box<Answer>>,
    },
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Question {
    List,
    Show(Subject),
    Reset(Option<Subject>),
}

/// A command whose arguments are valid.
pub struct Query {
    question: Question,
    name: Vec<u8>,
    is_keyspace: bool,
    viewer: Arc<Account>,
}

pub enum Asker {
    /// A connection, and the number of its command.
    Client((SessionId, u64)),
    Console(Box<dyn FnOnce(Value)>),
    DryRun(Box<Check>),
}

struct Pending {
    asker: Asker,
    query: Query,
    answers: SortedMap<NodeId, Box<Answer>>,
    awaited: SortedSet<NodeId>,
    deadline_ns: u64,
}

#[derive(Default)]
pub struct Gathering {
    /// At most one for each connection.
    pending: SortedMap<u64, Pending>,
}

impl Gathering {
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

pub fn parse(host: &mut Host, command: &Command, viewer: Arc<Account>) -> Result<Query, ErrorReply> {
    let name = command.spec().name;
    if command.arguments().len() > 3 {
        return Err(ErrorReply::err(format!("wrong number of arguments for '{name}' command")));
    }
    if !host.world.clients.profiler.is_on {
        return Err(ErrorReply::err("the profile is off at this node; use CONFIG SET keypact-profile 1"));
    }
    host.world.clients.profiler.follow_claims(&host.node);
    let is_reset = name == "keyspace|resetprofile";
    let Some(given) = command.argument(2) else {
        let question = if is_reset { Question::Reset(None) } else { Question::List };
        return Ok(Query { question, name: Vec::new(), is_keyspace: false, viewer });
    };
    let name = given.strip_suffix(b":*").or(given.strip_suffix(b":")).unwrap_or(given);
    if !(1..=PREFIX_BYTES_MAX).contains(&name.len()) || name.contains(&b':') {
        return Err(ErrorReply::err(format!(
            "expected a keyspace, or a prefix: the 1 to {PREFIX_BYTES_MAX} bytes before a key's first colon"
        )));
    }
    let keyspace = host.world.clients.profiler.table.subject_of_keyspace(name);
    let keyspace = keyspace.filter(|subject| name == given || matches!(subject, Subject::Prefix(_)));
    let is_keyspace = keyspace.is_some();
    if !is_keyspace && !sees_prefix(&*viewer, name) {
        return Err(ErrorReply::fixed("NOPERM", "No permissions to access the keys with this prefix"));
    }
    let subject = keyspace.unwrap_or_else(|| Subject::Prefix(name.to_vec()));
    let question = if is_reset { Question::Reset(Some(subject)) } else { Question::Show(subject) };
    Ok(Query { question, name: name.to_vec(), is_keyspace, viewer })
}

/// The reply follows from `poll`.
pub fn start(host: &mut Host, gathering: &mut Gathering, asker: Asker, query: Query) {
    if matches!(asker, Asker::Console(_)) && gathering.pending.len() >= CONSOLE_QUERIES_MAX {
        return;
    }
    let awaited = host.peers_supporting(Feature::Profiles);
    // Random, so that an answer to an earlier process matches nothing.
    let id = host.platform.random_number();
    for &peer in &awaited {
        host.send(peer, MessageKind::Profiles, &Message::Ask { id, question: query.question.clone() });
    }
    let mut answers = SortedMap::new();
    if let Some(own) = answer(host, &query.question) {
        answers.insert(host.node.id(), own);
    }
    let deadline_ns = host.platform.now_ns() + PATIENCE_NS;
    gathering.pending.insert(id, Pending { asker, query, answers, awaited, deadline_ns });
    host.poll_timer.poll_soon();
}

fn answer(host: &mut Host, question: &Question) -> Option<Box<Answer>> {
    host.world.clients.profiler.follow_claims(&host.node);
    let now_ns = host.platform.now_ns();
    let profiler = &mut host.world.clients.profiler;
    let trips =
        peer_round_trips(&host.node).map(|(peer, time)| (peer.0, time.as_nanos().div_ceil(1_000) as u64));
    let mut answer = Answer { round_trips: trips.collect(), ..Answer::default() };
    match question {
        _ if !profiler.is_on => return None,
        Question::List => {
            answer.rows = summary::rows(&mut profiler.table, now_ns);
            answer.summary.observed_ms = summary::observed_ms(&profiler.table.entries[REST], now_ns);
        }
        Question::Show(subject) => answer.summary = summary::summarize(&mut profiler.table, subject, now_ns),
        Question::Reset(subject) => profiler.table.reset(subject.as_ref(), now_ns),
    }
    Some(Box::new(answer))
}

pub(crate) fn receive(host: &mut Host, gathering: &mut Gathering, from: NodeId, message: Message) {
    match message {
        Message::Ask { id, question } => {
            let mut answer = answer(host, &question);
            if let Some(answer) = &mut answer
                && !host.node.supports(Feature::CommandSpans)
            {
                answer.summary.usage.forget_spans();
            }
            host.send(from, MessageKind::Profiles, &Message::Answer { id, answer });
        }
        Message::Answer { id, answer } => {
            let Some(pending) = gathering.pending.get_mut(&id) else { return };
            let was_awaited = pending.awaited.remove(&from);
            if !was_awaited {
                return;
            }
            if let Some(answer) = answer {
                pending.answers.insert(from, answer);
            }
            host.poll_timer.poll_soon();
        }
    }
}

/// Answers the queries that wait for no node any more.
pub(crate) fn poll(host: &mut Host, gathering: &mut Gathering) {
    let live: Vec<NodeId> = host.node.members().live_peers().collect();
    let now_ns = host.context.now_ns;
    let is_done = |_: &u64, pending: &mut Pending| {
        now_ns >= pending.deadline_ns || !pending.awaited.iter().any(|node| live.contains(node))
    };
    let done: Vec<_> = gathering.pending.extract_if(.., is_done).collect();
    for (_, pending) in done {
        let value = finish(host, &pending);
        match pending.asker {
            Asker::Client((id, seq)) => host.world.clients.reply(id, seq, value),
            Asker::Console(answer) => answer(value),
            Asker::DryRun(check) => check.take_profile(host, gathering, &value),
        }
    }
}

fn finish(host: &Host, Pending { query, answers, .. }: &Pending) -> Value {
    let roster = host.node.roster().nodes().iter().map(|member| member.node_id());
    let roster =
        roster.filter(|id| !host.node.members().is_gateway(*id) || host.node.members().is_alive(*id));
    let ids: SortedSet<NodeId> = roster.chain([host.node.id()]).collect();
    let member = |id: NodeId| Member {
        id: id.0,
        zone: host.node.members().zone_of(id),
        answer: answers.get(&id).map(|it| &**it),
    };
    let members: Vec<Member<'_>> = ids.into_iter().map(member).collect();
    match query.question {
        Question::List => reply::list(&members, &*query.viewer),
        Question::Show(_) => {
            let mut profile = reply::profile(&query.name, query.is_keyspace, &members, &*query.viewer);
            if let Value::Map(fields) = &mut profile {
                let indexes = indexes::covering(&host.node, &query.name, &*query.viewer);
                fields.push((Value::bulk("indexes"), indexes));
            }
            profile
        }
        Question::Reset(_) => reply::reset(&members),
    }
}
