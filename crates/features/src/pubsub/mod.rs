//! Publish/subscribe across nodes. Outside [`topics`], nothing is logged and delivery is at most once.
//!
//! A node delivers to its own subscribers. `PUBLISH` and `PUBSUB` go to every reachable node and the answers are
//! added up, so a confirmed subscription is never missed for lack of propagation. [Distant](distance) nodes get every
//! message too, but are not awaited: the [`census`] stands in for their answers.

mod census;
mod distance;
mod notifications;
mod scripted;
mod subscriptions;
pub(crate) mod topics;

use std::collections::VecDeque;

use bytes::Bytes;
use census::Census;
use keypact_catalog::{Catalog, Member};
use keypact_data::Command;
use keypact_data::internal::glob::{Budget, TooCostly};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::env::notices::Notice;
use keypact_shared::ids::SessionId;
use keypact_shared::interpreters::SubscriptionKind as Kind;
use keypact_shared::peers::inquiry::{Inquiry, Outstanding};
use keypact_shared::wire::script_messages::Slice;
use keypact_shared::wire::session::{Message, Tally};
use keypact_support::sorted::{SortedMap, SortedSet};
pub(crate) use notifications::Notifications;
use scripted::Scripted;
use subscriptions::Subscriptions;
use topics::{Delay, Topics};

use crate::command::{Caller, Completion, Started, require_upgrade, tag};
use crate::session::message::send_message;

/// How long a node's answer is awaited.
const ANSWER_NS: u64 = 1_000_000_000;

struct Query {
    caller: Caller,
    command: Command,
    tally: Tally,
    inquiry: Inquiry,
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
            // The count is that of the nodes which could not list their channels.
            _ if counts.any(|count| count != Value::Integer(0)) => subscriptions::TOO_COSTLY.into(),
            _ => Value::Array(self.tally.names.into_iter().map(Value::bulk).collect()),
        };
        (self.caller, reply)
    }
}

/// A command that cannot start yet, or follows one.
struct Delayed {
    caller: Caller,
    command: Command,
    deadline_ns: u64,
}

pub(crate) struct PubSub {
    topics: Topics,
    delayed: SortedMap<SessionId, VecDeque<Delayed>>,
    subscriptions: Subscriptions,
    census: Census,
    scripted: Scripted,
    queries: Outstanding<Query>,
    /// Nodes that missed a deadline. They still get messages, but are not awaited until they answer one.
    silent: SortedSet<NodeId>,
    has_timer: bool,
}

impl PubSub {
    /// The seed keeps query ids apart from those used before a restart.
    pub(crate) fn new(seed: u64) -> PubSub {
        PubSub {
            topics: Topics::default(),
            delayed: SortedMap::new(),
            subscriptions: Subscriptions::default(),
            census: Census::default(),
            scripted: Scripted::default(),
            queries: Outstanding::after(seed >> 1),
            silent: SortedSet::new(),
            has_timer: false,
        }
    }

    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    pub(crate) fn close(&mut self, session: SessionId) {
        self.subscriptions.close(session);
        self.delayed.remove(&session);
        self.topics.close(session);
    }

    /// Whether [`PubSub::notice`] must see the router's reply to this command.
    pub(crate) fn captures(&mut self, session: SessionId, command: &Command) -> bool {
        self.topics.captures(session, command)
    }

    /// Sees every notice of the session module first. Returns whether it has consumed it.
    pub(crate) fn notice(&mut self, cx: &mut Services<'_>, notice: &mut Notice) -> bool {
        self.scripted.notice(cx, &self.subscriptions, notice);
        self.census.notice(cx, &self.subscriptions, notice) || self.topics.notice(cx, notice)
    }

    /// Call it until it returns `None`.
    pub(crate) fn flush(&mut self, cx: &mut Services<'_>) -> Option<Vec<Completion>> {
        self.census.send_changes(cx, &self.subscriptions);
        self.subscriptions.report_changes(cx);
        let mut done = self.topics.flush(cx, &mut self.subscriptions, !self.delayed.is_empty())?;
        for session in self.delayed.keys().copied().collect::<Vec<_>>() {
            while let Some((caller, result)) = self.resume(cx, session) {
                match result {
                    Ok(Started::Answered(confirmation @ Value::Push(_))) => {
                        // It must reach the subscriber before any message does.
                        done.insert(0, (caller, confirmation));
                        self.topics.wake();
                        return Some(done);
                    }
                    Ok(Started::Answered(value)) => done.push((caller, value)),
                    Ok(_) => {}
                    Err(error) => done.push((caller, error.into())),
                }
            }
        }
        Some(done)
    }

    /// Starts or fails a connection's first delayed command, if it is due.
    fn resume(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
    ) -> Option<(Caller, Result<Started, ErrorReply>)> {
        let queue = self.delayed.get_mut(&session)?;
        let delay = self.topics.delay(cx, session, &queue.front()?.command);
        if delay.is_some() && cx.now_ns() < queue.front()?.deadline_ns {
            return None;
        }
        let Delayed { caller, command, .. } = queue.pop_front()?;
        if queue.is_empty() {
            self.delayed.remove(&session);
        }
        Some(match delay {
            Some(Delay::Blocked(error)) => (caller, Err(error)),
            Some(Delay::CatchingUp) | None => (caller, self.start(cx, caller, &command)),
        })
    }

    pub(crate) fn command(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: &Command,
    ) -> Result<Started, ErrorReply> {
        require_upgrade(cx)?;
        if !self.delayed.contains_key(&caller.session)
            && self.topics.delay(cx, caller.session, command).is_none()
        {
            return self.start(cx, caller, command);
        }
        let delayed = Delayed { caller, command: command.clone(), deadline_ns: topics::deadline_ns(cx) };
        self.delayed.entry(caller.session).or_default().push_back(delayed);
        self.topics.wake();
        Ok(Started::Pending)
    }

    fn start(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: &Command,
    ) -> Result<Started, ErrorReply> {
        if let Some(order) = topics::order_of(cx.catalog(), command) {
            return self.topics.publish(cx, &self.census, order, caller, command);
        }
        let name = command.spec().name;
        if name.starts_with("topic") {
            return self.topics.command(cx, &self.subscriptions, caller, command);
        }
        if name.ends_with("subscribe") {
            let mut confirmations = self.subscriptions.change(caller.session, command)?;
            let last = confirmations.pop().expect("every change is confirmed");
            confirmations.into_iter().for_each(|confirmation| cx.client(caller.session).push(confirmation));
            return Ok(Started::Answered(last));
        }
        if name.ends_with("channels") && command.arguments().len() > 3 {
            let name = name.trim_start_matches("pubsub|");
            return Err(ErrorReply::err(format!(
                "unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP."
            )));
        }
        let id = self.queries.reserve();
        let mut awaited = peers(cx);
        let unasked: Vec<NodeId> = awaited.extract_if(.., |node| !distance::is_awaited(cx, *node)).collect();
        if name.ends_with("publish") {
            self.scripted.release_from(cx, &self.subscriptions, cx.id());
            send_message(cx, &Message::Ask { id: None }, &unasked, Some(command));
        }
        send_message(cx, &Message::Ask { id: Some(id) }, &awaited, Some(command));
        awaited.retain(|node| !self.silent.contains(node));
        let deadline_ns = cx.now_ns() + ANSWER_NS;
        let query = Query {
            caller,
            command: command.clone(),
            tally: self.run(cx, command, &unasked),
            inquiry: Inquiry::new(awaited, deadline_ns),
        };
        if query.inquiry.is_complete() {
            return Ok(Started::Answered(query.finish().1));
        }
        if !self.has_timer {
            self.has_timer = true;
            cx.set_timer(tag::PUBSUB, deadline_ns);
        }
        self.queries.insert(id, query);
        Ok(Started::Pending)
    }

    /// Publishes without counting the receivers.
    pub(crate) fn broadcast(&self, cx: &mut Services<'_>, publish: &Command) {
        send_message(cx, &Message::Ask { id: None }, &peers(cx), Some(publish));
        self.subscriptions.deliver_command(cx, publish);
    }

    pub(crate) fn publish_locally(
        &self,
        cx: &mut Services<'_>,
        channel: &Bytes,
        payload: &Bytes,
        to_catch_alls: bool,
    ) {
        let accepts = |pattern: &Bytes| to_catch_alls || !pattern.starts_with(b"*");
        self.subscriptions.deliver_filtered(cx, Kind::Channel, channel, payload, accepts);
    }

    pub(crate) fn on_scripted(&mut self, cx: &mut Services<'_>, from: NodeId, session: u64, slice: Slice) {
        self.scripted.receive(cx, &self.subscriptions, (from, session), slice);
    }

    pub(crate) fn asked(&mut self, cx: &mut Services<'_>, from: NodeId, id: Option<u64>, command: &Command) {
        self.scripted.release_from(cx, &self.subscriptions, from);
        let tally = self.run(cx, command, &[]);
        if let Some(id) = id {
            send_message(cx, &Message::Answer { id, tally }, &[from], None);
        }
    }

    pub(crate) fn answered(&mut self, from: NodeId, id: u64, mut tally: Tally) -> Option<Completion> {
        self.silent.remove(&from);
        let query = self.queries.get_mut(id)?;
        if !query.inquiry.accept(from) {
            return None;
        }
        query.tally.names.append(&mut tally.names);
        for (sum, count) in query.tally.counts.iter_mut().zip(tally.counts) {
            *sum = sum.saturating_add(count);
        }
        if query.inquiry.is_complete() { self.queries.end(id).map(Query::finish) } else { None }
    }

    pub(crate) fn stop_waiting_for(&mut self, node: NodeId) -> Vec<Completion> {
        let finished = self.queries.end_if(|query| {
            query.inquiry.give_up_on(node);
            query.inquiry.is_complete()
        });
        finished.map(Query::finish).collect()
    }

    pub(crate) fn tick(&mut self, cx: &mut Services<'_>) -> Vec<Completion> {
        let mut done = Vec::new();
        while let Some(oldest) = self.queries.first() {
            if !oldest.inquiry.is_overdue(cx.now_ns()) {
                cx.set_timer(tag::PUBSUB, oldest.inquiry.deadline_ns);
                break;
            }
            let node = oldest.inquiry.awaited()[0];
            self.silent.insert(node);
            done.extend(self.stop_waiting_for(node));
        }
        self.has_timer = !self.queries.is_empty();
        done
    }

    /// This node's part of a publish or `PUBSUB` command, and what it knows of the parts of the `unasked` peers.
    fn run(&self, cx: &mut Services<'_>, command: &Command, unasked: &[NodeId]) -> Tally {
        let name = command.spec().name;
        let kind = if name.contains("shard") { Kind::Shard } else { Kind::Channel };
        let names = |kind| {
            self.subscriptions
                .names(kind)
                .chain(self.census.of(unasked).flat_map(move |peer| peer.names(kind)))
        };
        let mut tally = Tally::default();
        match name {
            "publish" | "spublish" => {
                let expected = self.census.receivers(
                    unasked,
                    Kind::of(command),
                    command.argument(1).unwrap_or_default(),
                );
                tally.counts.push(self.subscriptions.deliver_command(cx, command).saturating_add(expected));
            }
            "pubsub|numpat" => tally.names.extend(names(Kind::Pattern).map(<[u8]>::to_vec)),
            "pubsub|numsub" | "pubsub|shardnumsub" => {
                tally.counts.extend(command.arguments().iter().skip(2).map(|channel| {
                    let distant = self.census.of(unasked).map(|peer| peer.subscribers(kind, channel));
                    distant.fold(self.subscriptions.subscribers(kind, channel) as u32, u32::saturating_add)
                }));
            }
            _ => {
                let listed = matching_names(command.argument(2), names(kind));
                tally.counts.push(listed.is_err().into());
                tally.names.extend(listed.into_iter().flatten().map(<[u8]>::to_vec));
            }
        }
        tally
    }
}

fn matching_names<'a>(
    pattern: Option<&[u8]>,
    names: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<&'a [u8]>, TooCostly> {
    let mut budget = Budget::default();
    let mut matching = Vec::new();
    for name in names {
        if pattern.map_or(Ok(true), |pattern| budget.matches(pattern, name))? {
            matching.push(name);
        }
    }
    Ok(matching)
}

/// Whether a `PUBLISH` goes to an ordered topic.
pub fn is_to_topic(catalog: &Catalog, publish: &Command) -> bool {
    topics::order_of(catalog, publish).is_some()
}

fn peers(cx: &Services<'_>) -> Vec<NodeId> {
    let members = cx.peers().roster().nodes().iter().map(Member::node_id);
    members.filter(|&node| cx.peers().is_reachable(node)).collect()
}
