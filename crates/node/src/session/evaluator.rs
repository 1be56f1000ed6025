//! Scripts at a partition's leader.
//!
//! A script holds back the group's later writes. Once all earlier proposals are applied, the queue is evaluated
//! and its effects are proposed as one entry. A group has one such batch in flight, and the next gathers meanwhile.

use std::collections::{BTreeMap, VecDeque};

use keypact_data::script::{self, Attempt, Called, Engine, Environment, Evaluation};
use keypact_data::{Command, Limits, entry};
use keypact_protocol::{GroupId, RequestId};
use keypact_resp::Value;

use super::pacing::PacedEngine;
use super::tag;
use crate::LogLevel;
use crate::catalog::Catalog;
use crate::pubsub::PubSub;
use crate::services::{Outcome, Services};

const MAX_BATCH_REQUESTS: usize = 1024;

#[derive(Default)]
struct Queue {
    requests: VecDeque<(RequestId, Command)>,
    /// Covers the first `replies.len()` requests.
    in_flight: Option<Evaluation>,
    /// The next request to be evaluated ran out of time in its first attempt.
    has_timed_out: bool,
}

impl Queue {
    fn give_back(&mut self, cx: &mut Services<'_>, group: GroupId) {
        for (id, command) in self.requests.drain(..) {
            cx.give_back(group, id, command);
        }
    }

    /// Proposes the writes at the front that share no batch with a script. Returns the length of the next batch.
    fn next_batch(&mut self, cx: &mut Services<'_>, group: GroupId) -> usize {
        while !self.requests.is_empty() {
            let (mut length, mut has_script) = (0, false);
            for (id, command) in self
                .requests
                .iter()
                .take(MAX_BATCH_REQUESTS)
                .take_while(|(_, c)| script::is_call(c) || entry::can_evaluate(c))
            {
                length += 1;
                has_script |= script::is_call(command);
                // That read must not see a later write of its own connection.
                if cx.has_reads_behind(group, *id) {
                    break;
                }
            }
            if has_script {
                return length;
            }
            for (id, command) in self.requests.drain(..length.max(1)) {
                cx.resume(group, id, &command);
            }
        }
        0
    }
}

fn is_settled(cx: &Services<'_>, group: GroupId) -> bool {
    cx.view(group).is_some_and(|view| !view.paused && view.last == view.applied)
}

pub(super) struct Evaluator {
    queues: BTreeMap<GroupId, Queue>,
    seed: u64,
    /// The commands of committed scripts; `None` until the driver first asks for them.
    called: Option<Vec<Called>>,
    is_monitored: bool,
}

impl Evaluator {
    pub(super) fn new(seed: u64) -> Evaluator {
        Evaluator { queues: BTreeMap::new(), seed, called: None, is_monitored: false }
    }

    pub(super) fn take_called(&mut self, is_monitored: bool) -> Vec<Called> {
        self.is_monitored = is_monitored;
        self.called.replace(Vec::new()).unwrap_or_default()
    }

    pub(super) fn push(&mut self, group: GroupId, id: RequestId, command: Command) {
        self.queues.entry(group).or_default().requests.push_back((id, command));
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>, lua: &mut PacedEngine, pubsub: &PubSub) {
        for (&group, queue) in self.queues.iter_mut().filter(|(_, queue)| queue.in_flight.is_none()) {
            if !super::leads(cx, group) {
                queue.give_back(cx, group);
            } else if is_settled(cx, group)
                && is_routed(cx.catalog(), group)
                && let length @ 1.. = queue.next_batch(cx, group)
                && is_settled(cx, group)
                && let source_bytes =
                    lua.longest_uncompiled(queue.requests.iter().take(length).map(|(_, command)| command))
                && let attempt = lua.attempt(cx, queue.has_timed_out)
                && match attempt {
                    Attempt::Second => lua.is_ready_to_stall(cx),
                    _ => lua.is_ready_to_compile(cx, source_bytes),
                }
            {
                self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
                let mut requests = queue.requests.iter().take(length).map(|(_, command)| command);
                let run = Run { seed: self.seed, is_monitored: self.is_monitored, attempt };
                queue.in_flight = evaluate(cx, group, lua.engine(), pubsub, run, &mut requests);
                let batch = queue.in_flight.as_ref();
                queue.has_timed_out =
                    attempt == Attempt::First && batch.is_some_and(|batch| batch.has_timed_out);
                if attempt == Attempt::Second && batch.is_some_and(|batch| batch.has_exceeded_limit) {
                    lua.note_runaway(cx.now_ns());
                }
                match queue.in_flight.as_ref().map(|evaluation| &evaluation.entry) {
                    Some(Some(entry)) => cx.propose(group, tag::EVALUATOR, entry),
                    Some(None) => cx.read_barrier(group, tag::EVALUATOR),
                    None => {}
                }
            }
        }
        self.queues.retain(|_, queue| !queue.requests.is_empty());
    }

    pub(super) fn done(&mut self, cx: &mut Services<'_>, group: GroupId, outcome: Outcome, pubsub: &PubSub) {
        let Some(queue) = self.queues.get_mut(&group) else { return };
        let Some(mut batch) = queue.in_flight.take() else { return };
        match outcome {
            Outcome::Applied(reply) if entry::is_stale(&reply) => return,
            Outcome::Applied(error @ Value::Error(_)) => batch.replies.fill(error),
            Outcome::Applied(_) => {
                batch.messages.iter().for_each(|message| pubsub.broadcast(cx, message));
                if let Some(called) = &mut self.called {
                    called.append(&mut batch.called);
                }
            }
            Outcome::Uncertain if batch.entry.is_some() => {
                batch.replies.fill(Value::error(
                    "UNCERTAIN",
                    "the leader changed; the command may or may not have been applied",
                ));
            }
            // Routed again, the batch would come straight back and be refused for the same reason.
            Outcome::NotApplied if super::leads(cx, group) && is_settled(cx, group) => {
                batch.replies.fill(Value::error("TRYAGAIN", "the log refused the entry; nothing was applied"))
            }
            Outcome::Uncertain | Outcome::NotApplied => return queue.give_back(cx, group),
        }
        for ((id, command), reply) in queue.requests.drain(..batch.replies.len()).zip(batch.replies) {
            if entry::is_wrong_partition(&reply) {
                cx.reroute(group, id, command);
            } else {
                cx.finish(group, id, reply);
            }
        }
    }
}

/// Another node may learn first that a new group is active. Until this one has too, the group's keys would look foreign to a script.
pub(super) fn is_routed(catalog: &Catalog, group: GroupId) -> bool {
    let keyspace = catalog.group(group).and_then(|descriptor| catalog.keyspace(descriptor.keyspace));
    keyspace.is_none_or(|keyspace| catalog.database_groups(keyspace.database).contains(&group))
}

/// How one batch is evaluated.
#[derive(Clone, Copy)]
pub(super) struct Run {
    pub(super) seed: u64,
    pub(super) is_monitored: bool,
    pub(super) attempt: Attempt,
}

pub(super) fn evaluate(
    cx: &mut Services<'_>,
    group: GroupId,
    engine: &mut Engine,
    pubsub: &PubSub,
    run: Run,
    requests: &mut dyn Iterator<Item = &Command>,
) -> Option<Evaluation> {
    let (stamp_ms, is_out_of_memory) = (cx.group_wall_ms(group), cx.is_out_of_memory(group));
    let limits = Limits { max_value_bytes: cx.options().config.value_limit_bytes as u32 };
    let (partition, catalog) = cx.partition_and_catalog(group)?;
    let keyspace = catalog.group(group).and_then(|descriptor| catalog.keyspace(descriptor.keyspace));
    let (database, partitions) =
        keyspace.map_or((0, 1), |keyspace| (keyspace.database, keyspace.groups.len()));
    let leader = Leader { catalog, pubsub, group, database, partitions, is_out_of_memory, run, limits };
    let mut evaluation = engine.evaluate(partition, &leader, stamp_ms, run.seed, requests);
    for (origin, denial) in &evaluation.denials {
        crate::acl::report_denial(cx, *origin, denial);
    }
    for line in evaluation.log.drain(..) {
        cx.log(LogLevel::Info, "script", Some(group), line);
    }
    Some(evaluation)
}

struct Leader<'a> {
    catalog: &'a Catalog,
    pubsub: &'a PubSub,
    group: GroupId,
    database: u8,
    /// Of the group's keyspace.
    partitions: usize,
    limits: Limits,
    is_out_of_memory: bool,
    run: Run,
}

impl Environment for Leader<'_> {
    fn is_local(&self, command: &Command) -> bool {
        let spans_keyspace = command.spec().is_keyspace_wide() || command.reads_undeclared_keys();
        let is_here = |key: &[u8]| self.catalog.resolve(self.database, key) == Some(self.group);
        let names_this_keyspace = || {
            let named = self.catalog.keyspace_named(command.argument(1).unwrap_or_default());
            named.is_some_and(|keyspace| keyspace.groups.contains(&self.group))
        };
        (self.partitions == 1 || !spans_keyspace)
            && (command.spec().name != "keyrange" || names_this_keyspace())
            && command.sort_prefixes().iter().all(|prefix| is_here(prefix.as_slice()))
            && command.keys().all(is_here)
    }

    fn database(&self) -> u8 {
        self.database
    }

    fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory
    }

    fn value_limits(&self) -> Limits {
        self.limits
    }

    fn is_monitored(&self) -> bool {
        self.run.is_monitored
    }

    fn attempt(&self) -> Attempt {
        self.run.attempt
    }

    fn check_publish(&self, publish: &Command) -> Result<(), keypact_resp::ErrorReply> {
        crate::pubsub::check_script_publish(self.catalog, publish)
    }

    fn receivers(&self, publish: &Command) -> usize {
        self.pubsub.subscriptions().receivers(publish).count()
    }
}
