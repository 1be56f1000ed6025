//! Publish/subscribe across nodes. Nothing is logged, and delivery is at most once.
//!
//! A node knows only its own subscribers. `PUBLISH` and `PUBSUB` go to every reachable node and the answers are
//! added up, so a confirmed subscription is never missed for lack of propagation.

mod notifications;
mod subscriptions;

use std::collections::{BTreeMap, BTreeSet};

use keypact_data::{Command, glob};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use serde::{Deserialize, Serialize};

pub(crate) use self::notifications::Notifications;
use self::subscriptions::{Kind, Subscriptions};
use crate::services::Services;
use crate::session::message::Message;
use crate::session::{Caller, Completion, Started, require_upgrade, tag};
use crate::{Member, SessionId};

/// How long a node's answer is awaited.
const ANSWER_NS: u64 = 1_000_000_000;

/// One node's part of a reply, or the sum of several.
#[derive(Default, Debug, Serialize, Deserialize)]
pub(crate) struct Tally {
    counts: Vec<u32>,
    names: BTreeSet<Vec<u8>>,
}

struct Query {
    caller: Caller,
    command: Command,
    tally: Tally,
    awaited: Vec<NodeId>,
    deadline_ns: u64,
}

impl Query {
    fn finish(self) -> Completion {
        let mut counts = self.tally.counts.into_iter().map(|count| Value::Integer(count.into()));
        let reply = match self.command.spec().name {
            "publish" | "spublish" => counts.next().expect("the local tally has a count"),
            "pubsub|numpat" => Value::Integer(self.tally.names.len() as i64),
            "pubsub|numsub" | "pubsub|shardnumsub" => {
                let name = |index| Value::Bulk(self.command.arguments().slice(index));
                Value::Array(counts.zip(2..).flat_map(|(count, index)| [name(index), count]).collect())
            }
            _ => Value::Array(self.tally.names.into_iter().map(Value::bulk).collect()),
        };
        (self.caller, reply)
    }
}

pub(crate) struct PubSub {
    subscriptions: Subscriptions,
    queries: BTreeMap<u64, Query>,
    last_id: u64,
    /// Nodes that missed a deadline. They still get messages, but are not awaited until they answer one.
    silent: BTreeSet<NodeId>,
    has_timer: bool,
}

impl PubSub {
    /// The seed keeps query ids apart from those used before a restart.
    pub(crate) fn new(seed: u64) -> PubSub {
        PubSub {
            subscriptions: Subscriptions::default(),
            queries: BTreeMap::new(),
            last_id: seed >> 1,
            silent: BTreeSet::new(),
            has_timer: false,
        }
    }

    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    pub(crate) fn close(&mut self, session: SessionId) {
        self.subscriptions.close(session);
    }

    pub(crate) fn command(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: &Command,
    ) -> Result<Started, ErrorReply> {
        require_upgrade(cx)?;
        let name = command.spec().name;
        if name.ends_with("subscribe") {
            let mut confirmations = self.subscriptions.change(caller.session, command)?;
            let last = confirmations.pop().expect("every change is confirmed");
            confirmations.into_iter().for_each(|confirmation| cx.push(caller.session, confirmation));
            return Ok(Started::Answered(last));
        }
        if name.ends_with("channels") && command.arguments().len() > 3 {
            let name = name.trim_start_matches("pubsub|");
            return Err(ErrorReply::err(format!(
                "unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP."
            )));
        }
        self.last_id += 1;
        let mut awaited = peers(cx);
        Message::Ask { id: Some(self.last_id) }.send(cx, &awaited, Some(command));
        awaited.retain(|node| !self.silent.contains(node));
        let deadline_ns = cx.now_ns() + ANSWER_NS;
        let query =
            Query { caller, command: command.clone(), tally: self.run(cx, command), awaited, deadline_ns };
        if query.awaited.is_empty() {
            return Ok(Started::Answered(query.finish().1));
        }
        if !std::mem::replace(&mut self.has_timer, true) {
            cx.set_timer(tag::PUBSUB, deadline_ns);
        }
        self.queries.insert(self.last_id, query);
        Ok(Started::Pending)
    }

    /// Publishes without counting the receivers.
    pub(crate) fn broadcast(&self, cx: &mut Services<'_>, publish: &Command) {
        Message::Ask { id: None }.send(cx, &peers(cx), Some(publish));
        self.deliver(cx, publish);
    }

    pub(crate) fn asked(&self, cx: &mut Services<'_>, from: NodeId, id: Option<u64>, command: &Command) {
        let tally = self.run(cx, command);
        if let Some(id) = id {
            Message::Answer { id, tally }.send(cx, &[from], None);
        }
    }

    pub(crate) fn answered(&mut self, from: NodeId, id: u64, mut tally: Tally) -> Option<Completion> {
        self.silent.remove(&from);
        let query = self.queries.get_mut(&id)?;
        query.awaited.swap_remove(query.awaited.iter().position(|&node| node == from)?);
        query.tally.names.append(&mut tally.names);
        for (sum, count) in query.tally.counts.iter_mut().zip(tally.counts) {
            *sum = sum.saturating_add(count);
        }
        if query.awaited.is_empty() { self.queries.remove(&id).map(Query::finish) } else { None }
    }

    pub(crate) fn stop_waiting_for(&mut self, node: NodeId) -> Vec<Completion> {
        let finished = self.queries.extract_if(.., |_, query| {
            query.awaited.retain(|&awaited| awaited != node);
            query.awaited.is_empty()
        });
        finished.map(|(_, query)| query.finish()).collect()
    }

    pub(crate) fn tick(&mut self, cx: &mut Services<'_>) -> Vec<Completion> {
        let mut done = Vec::new();
        while let Some((_, oldest)) = self.queries.first_key_value() {
            if oldest.deadline_ns > cx.now_ns() {
                cx.set_timer(tag::PUBSUB, oldest.deadline_ns);
                break;
            }
            let node = oldest.awaited[0];
            self.silent.insert(node);
            done.extend(self.stop_waiting_for(node));
        }
        self.has_timer = !self.queries.is_empty();
        done
    }

    /// This node's part of a publish or `PUBSUB` command.
    fn run(&self, cx: &mut Services<'_>, command: &Command) -> Tally {
        let name = command.spec().name;
        let kind = if name.contains("shard") { Kind::Shard } else { Kind::Channel };
        let mut tally = Tally::default();
        match name {
            "publish" | "spublish" => tally.counts.push(self.deliver(cx, command)),
            "pubsub|numpat" => {
                tally.names.extend(self.subscriptions.names(Kind::Pattern).map(<[u8]>::to_vec))
            }
            "pubsub|numsub" | "pubsub|shardnumsub" => {
                let channels = command.arguments().iter().skip(2);
                tally
                    .counts
                    .extend(channels.map(|channel| self.subscriptions.subscribers(kind, channel) as u32));
            }
            _ => {
                let matches =
                    |name: &&[u8]| command.argument(2).is_none_or(|pattern| glob::matches(pattern, name));
                tally.names.extend(self.subscriptions.names(kind).filter(matches).map(<[u8]>::to_vec));
            }
        }
        tally
    }

    fn deliver(&self, cx: &mut Services<'_>, publish: &Command) -> u32 {
        let plain = if publish.spec().name == "spublish" { "smessage" } else { "message" };
        let mut count = 0;
        for (session, pattern) in self.subscriptions.receivers(publish) {
            let mut parts = Vec::with_capacity(4);
            parts.push(Value::bulk(if pattern.is_some() { "pmessage" } else { plain }));
            parts.extend(pattern.cloned().map(Value::Bulk));
            parts.extend([1, 2].map(|index| Value::Bulk(publish.arguments().slice(index))));
            cx.push(session, Value::Push(parts));
            count += 1;
        }
        count
    }
}

fn peers(cx: &Services<'_>) -> Vec<NodeId> {
    cx.roster().nodes().iter().map(Member::node_id).filter(|&node| cx.is_reachable(node)).collect()
}
