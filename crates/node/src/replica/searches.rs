//! Keeps a replica's search indexes up to date, and answers the parts of queries from them. No job here borrows the partition.
//!
//! Each index has a queue. A query adds an update with all keys that have changed, and then itself, so it sees exactly the state at which
//! it was confirmed. Updates run one at a time. A query that is not short runs in a job, on a clone of the index.
//!
//! A query waits for an index that is being built. It is then routed again, because the partition may have given keys away meanwhile.
//!
//! Invariant: the log takes no entries while many keys or bytes wait for an index. So a follower, or the target of a relocation, is never far behind.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use keypact_data::Partition;
use keypact_data::internal::spill::Occupancy;
use keypact_protocol::Bug;
use keypact_resp::Value;
use keypact_search::{Account, CancelGuard, Definition, Index, Question, Update, index_of_part};

use super::Core;
use super::loan::overdue_ns;
use super::requests::{Ending, Origin, Read, Requests, Ticket};
use crate::LogLevel;
use crate::api::job::JobId;
use crate::catalog::Indexes;
use crate::env::{Env, Shared};
use crate::jobs::{Lane, Output, Owner};
use crate::plant::NodeBug;
use crate::table::Table;
use crate::timers::{ReplicaTimer, TimerKey};
use crate::units::MS;

/// The estimated time of one update in the background.
const UPDATE_NS: u64 = 20 * MS;
/// The lowest estimate for a step of a build. The simulator takes it as the step's duration, so that its small builds overlap queries.
const BUILD_STEP_NS: u64 = 8 * MS;
/// A few changed keys wait this long for others, with which they then share a job.
const GATHER_NS: u64 = 10 * MS;
const RETRY_NS: u64 = 100 * MS;
/// A query's job becomes overdue as if it had this estimate.
const QUERY_NS: u64 = 15_000 * MS;

/// The keys that the main thread may collect in one step. Writes are paced at twice as many, and a query waits at four times as many.
fn step_keys(shared: &Shared) -> usize {
    const KEY_NS: u64 = 250;
    (shared.options.inline_budget_ns / KEY_NS).clamp(4, 4_096) as usize
}

/// A build may exceed `maxmemory` by an eighth, so that a node which was full before a restart gets its indexes back.
fn lacks_memory(shared: &Shared) -> bool {
    let limit = shared.options.maxmemory_bytes;
    limit > 0 && shared.counted_memory() > limit.saturating_add(limit / 8)
}

/// How much a partition may grow before its indexes follow. They can take many times as much as the text, so this shrinks as the node
/// fills, and writes are refused before the indexes are too large.
fn unindexed_bytes_max(shared: &Shared) -> u64 {
    const EXPANSION: u64 = 8;
    const LEAST_BYTES: u64 = 64 << 10;
    let limit = shared.memory.budget().data;
    let free = limit / 8 + limit.saturating_sub(shared.counted_memory());
    (free / EXPANSION / shared.catalog.groups().len().max(1) as u64).max(LEAST_BYTES)
}

/// Figures on search indexes.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct SearchFigures {
    /// The number of indexes that the cluster has.
    pub defined: usize,
    /// The memory that their definitions and the local indexes take.
    pub bytes: u64,
    /// How many are being built. Each replica counts by itself.
    pub building: u64,
    /// The memory that queries hold.
    pub query_bytes: u64,
    /// Their share of the budget.
    pub query_limit_bytes: u64,
}

enum Task {
    Update(Update),
    Question(Ticket, Box<Question>),
}

enum IndexState {
    Here(Index),
    /// This job is applying an update to it.
    Lent(JobId),
}

struct Indexer {
    definition: Arc<Definition>,
    index: IndexState,
    queue: VecDeque<Task>,
    /// The queries that wait for the build, or for a long backlog.
    waiting: Vec<Read>,
    /// When the changed keys are taken, however few they are.
    due_ns: Option<u64>,
    is_building: bool,
    /// The size of the partition when no key last waited for an update.
    indexed_data_bytes: u64,
    bytes: u64,
}

/// A job in progress.
struct Job {
    /// Its query, unless it is an update or the query was cancelled.
    query: Option<(Ticket, CancelGuard)>,
    overdue_ns: u64,
}

type Running = BTreeMap<JobId, Job>;

#[derive(Default)]
pub(crate) struct Searches {
    /// By the ids of their definitions.
    indexers: BTreeMap<u64, Indexer>,
    running: Running,
    /// The memory of the indexes, as of the last flush.
    bytes: u64,
    is_behind: bool,
}

impl Searches {
    #[inline]
    pub(crate) fn has_indexes(&self) -> bool {
        !self.indexers.is_empty()
    }

    /// Whether the log must wait for the indexes.
    #[inline]
    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// How much of the replica's data is in memory, with the indexes counted as data.
    #[inline]
    pub(super) fn occupancy_with(&self, core: &Core) -> Occupancy {
        match core.partition.occupancy() {
            Some(own) => Occupancy { resident_bytes: own.resident_bytes + self.bytes, ..own },
            None => Occupancy { resident_bytes: core.memory_bytes(), ..Occupancy::default() },
        }
    }

    pub(crate) fn add_figures(&self, figures: &mut SearchFigures) {
        for indexer in self.indexers.values() {
            figures.bytes += indexer.bytes;
            figures.building += u64::from(indexer.is_building);
        }
    }

    pub(crate) fn tickets(&self) -> impl Iterator<Item = Ticket> {
        self.indexers
            .values()
            .flat_map(Indexer::tickets)
            .chain(self.running.values().filter_map(|job| Some(job.query.as_ref()?.0)))
    }

    /// Whether queries wait for jobs that can be expected to end.
    pub(super) fn is_working(&self, now_ns: u64) -> bool {
        self.running.values().any(|job| now_ns < job.overdue_ns) && self.tickets().next().is_some()
    }

    pub(super) fn has_job(&self, job: JobId) -> bool {
        self.running.contains_key(&job)
    }

    /// Creates and drops indexes until they match the catalog's for the replica's keyspace.
    pub(super) fn follow_catalog(&mut self, core: &mut Core, requests: &mut Requests, env: &mut Env<'_>) {
        let Shared { catalog, indexes, .. } = &mut *env.shared;
        let keyspace = catalog.group(core.group).and_then(|group| catalog.keyspace(group.keyspace));
        let Some(keyspace) = keyspace.filter(|keyspace| !keyspace.is_system() && core.partition.exists())
        else {
            return;
        };
        let own = keyspace.prefix().unwrap_or_default().into_bytes();
        let overlaps = |definition: &&Arc<Definition>| {
            definition.prefixes().iter().any(|it| it.starts_with(&own) || own.starts_with(it))
        };
        let mut dropped = core::mem::take(&mut self.indexers);
        for definition in indexes.follow(catalog).definitions(catalog.database_of(keyspace)).filter(overlaps)
        {
            self.indexers.entry(definition.id()).or_insert_with(|| {
                dropped.remove(&definition.id()).unwrap_or_else(|| Indexer::new(definition))
            });
        }
        for (id, mut indexer) in dropped {
            core.partition.adjust(move |partition| partition.trackers().forget(id));
            self.bytes = self.indexers.values().map(|indexer| indexer.bytes).sum();
            self.is_behind = false;
            indexer.clear_queue();
            for (ticket, part) in indexer.waiting.drain(..) {
                requests.complete(ticket, Ending::WrongPartition(Box::new(part)), env);
            }
            env.shared.jobs.discard(indexer);
        }
    }

    /// Takes a confirmed part of a query. The partition must be here.
    pub(super) fn answer(
        &mut self,
        (ticket, part): Read,
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        let ((id, needs_all), wall_ms, step) =
            (index_of_part(&part), core.context(env.context).wall_ms, step_keys(env.shared));
        let (Some(indexer), Some(partition)) = (self.indexers.get_mut(&id), core.partition_mut()) else {
            return requests.complete(ticket, Ending::WrongPartition(Box::new(part)), env);
        };
        let backlog = partition.trackers().backlog(id);
        let is_small = partition.len() <= step && !lacks_memory(env.shared);
        let awaits_build =
            needs_all && backlog.scanned.is_some() && !is_small && !Bug::QueryDuringBuild.is_planted();
        if awaits_build || backlog.noted > 4 * step {
            watch(core, env);
            return indexer.waiting.push((ticket, part));
        }
        if backlog.scanned.is_some() || (backlog.noted > 0 && !Bug::QuerySkipsNotedKeys.is_planted()) {
            indexer.take_backlog(partition, if is_small { step } else { 0 });
        }
        // Each forwarded part is a copy of the command.
        let account = env.shared.queries.memory(env.shared.memory.budget()).account();
        let charged =
            account.add(if matches!(ticket.origin, Origin::Remote(_)) { part.encoded_len() } else { 0 });
        match (Question::new(partition, wall_ms, &part), charged) {
            (Some(question), Ok(())) => {
                indexer.queue.push_back(Task::Question(ticket, Box::new(question.charged_to(account))))
            }
            (Some(_), Err(error)) => reply(ticket, error.into(), requests, env),
            (None, _) => requests.complete(ticket, Ending::WrongPartition(Box::new(part)), env),
        }
        indexer.run_queue(&mut self.running, core, requests, env);
        if !(self.running.is_empty() && indexer.waiting.is_empty()) {
            watch(core, env);
        }
    }

    /// Ends these of its [tickets](Searches::tickets). A job that works on one stops at its next charge.
    pub(crate) fn cancel(&mut self, tickets: &[Ticket], requests: &mut Requests, env: &mut Env<'_>) {
        let cancelled: Table<_, ()> =
            tickets.iter().map(|ticket| ((ticket.origin, ticket.number), ())).collect();
        let is_cancelled = |ticket: &Ticket| cancelled.contains_key(&(ticket.origin, ticket.number));
        for indexer in self.indexers.values_mut() {
            indexer.queue.retain(|task| !matches!(task, Task::Question(ticket, _) if is_cancelled(ticket)));
            indexer.waiting.retain(|(ticket, _)| !is_cancelled(ticket));
        }
        for job in self.running.values_mut() {
            job.query.take_if(|(ticket, _)| is_cancelled(ticket));
        }
        // Only a node that was silent for long can still be waiting for this.
        let error =
            Value::error("TRYAGAIN", "the query was ended, because a partition lost contact with this node");
        for ticket in tickets {
            requests.complete(*ticket, Ending::Reply(error.clone(), None), env);
        }
    }

    /// Starts the work that is due.
    pub(super) fn flush(
        &mut self,
        refuses_writes: bool,
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        let group = core.group;
        let step = step_keys(env.shared);
        let mut is_behind = false;
        let unindexed_bytes_max = unindexed_bytes_max(env.shared) / self.indexers.len().max(1) as u64;
        for (id, indexer) in &mut self.indexers {
            indexer.run_queue(&mut self.running, core, requests, env);
            let Some(partition) = core.partition_mut() else { continue };
            let wake_ns = indexer.take_update(partition, env);
            let backlog = partition.trackers().backlog(*id);
            wake_ns.inspect(|at_ns| {
                env.shared.timers.set_no_later(TimerKey::Replica(group, ReplicaTimer::Background), *at_ns)
            });
            indexer.is_building = backlog.scanned.is_some();
            indexer.run_queue(&mut self.running, core, requests, env);
            let unindexed_keys = backlog.noted + indexer.queued_keys();
            if unindexed_keys == 0 {
                indexer.indexed_data_bytes = core.memory_bytes();
            }
            is_behind |= unindexed_keys > 2 * step
                || core.memory_bytes() > indexer.indexed_data_bytes + unindexed_bytes_max;
            if !indexer.is_building && backlog.noted <= 3 * step {
                indexer
                    .waiting
                    .drain(..)
                    .for_each(|(ticket, part)| requests.complete(ticket, Ending::Retry(Box::new(part)), env));
            } else if indexer.is_building && refuses_writes && lacks_memory(env.shared) {
                let error = Value::error(
                    "OOM",
                    "the index cannot be built within 'maxmemory'; raise that, or drop the index",
                );
                indexer.waiting.drain(..).for_each(|(ticket, _)| {
                    requests.complete(ticket, Ending::Reply(error.clone(), None), env)
                });
            }
        }
        // Paced writes would otherwise wait for the router's next sweep.
        env.shared.routes_changed |= core::mem::replace(&mut self.is_behind, is_behind) && !is_behind;
        self.bytes = self.indexers.values().map(|indexer| indexer.bytes).sum();
    }

    /// Takes the result of one of its jobs. The flush that follows continues the queue.
    pub(super) fn on_job_done(
        &mut self,
        job: JobId,
        output: Output,
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        if let Some((ticket, _)) = self.running.remove(&job).and_then(|job| job.query) {
            let (answer, account): (Value, Account) = output.take();
            if let Origin::Remote(stream) = ticket.origin {
                env.shared.queries.hold_until_sent(
                    stream,
                    account,
                    &mut env.shared.timers,
                    env.context.now_ns,
                );
            }
            return reply(ticket, answer, requests, env);
        }
        match self
            .indexers
            .values_mut()
            .find(|indexer| matches!(indexer.index, IndexState::Lent(to) if to == job))
        {
            Some(indexer) => {
                indexer.index = IndexState::Here(output.take());
                indexer.on_updated(core, env);
            }
            None => env.shared.jobs.discard(output),
        }
    }
}

/// Has the node check from time to time whether the replica's queries are still awaited.
fn watch(core: &Core, env: &mut Env<'_>) {
    env.shared.queries.watch(core.group, &mut env.shared.timers, env.context.now_ns);
}

fn reply(ticket: Ticket, value: Value, requests: &mut Requests, env: &mut Env<'_>) {
    env.shared.counters.reads_answered += 1;
    requests.complete(ticket, Ending::Reply(value, None), env);
}

impl Indexer {
    fn new(definition: &Arc<Definition>) -> Indexer {
        Indexer {
            definition: Arc::clone(definition),
            index: IndexState::Here(Index::new(Arc::clone(definition))),
            queue: VecDeque::new(),
            waiting: Vec::new(),
            due_ns: None,
            is_building: true,
            indexed_data_bytes: 0,
            bytes: Indexes::EMPTY_BYTES,
        }
    }

    fn tickets(&self) -> impl Iterator<Item = Ticket> {
        let queued = self
            .queue
            .iter()
            .filter_map(|task| if let Task::Question(ticket, _) = task { Some(*ticket) } else { None });
        queued.chain(self.waiting.iter().map(|(ticket, _)| *ticket))
    }

    /// Drops the queued updates, and lets the queries among them wait.
    fn clear_queue(&mut self) {
        for task in core::mem::take(&mut self.queue) {
            if let Task::Question(ticket, question) = task {
                self.waiting.push((ticket, question.into_part()));
            }
        }
    }

    /// Accounts for an update, and starts over if it has panicked or taken too much memory.
    fn on_updated(&mut self, core: &mut Core, env: &mut Env<'_>) {
        let IndexState::Here(index) = &self.index else { return };
        if index.is_in_doubt() {
            return self.rebuild(
                "after an internal error; FT.INFO names a document that is left out",
                core,
                env,
            );
        }
        let bytes = Indexes::EMPTY_BYTES + index.memory_bytes();
        let has_grown = bytes > self.bytes;
        // Writes that were applied cannot be refused any more, but a build can wait for memory.
        if self.resize(bytes, env.shared) > env.shared.memory.budget().indexed_document_bytes() as u64
            && has_grown
        {
            self.rebuild("because it has outgrown 'maxmemory'", core, env);
        }
    }

    /// Returns how much the node's indexes have grown while it lacked memory.
    fn resize(&mut self, bytes: u64, shared: &mut Shared) -> u64 {
        let lacks_memory = lacks_memory(shared);
        shared.queries.note_index_size(core::mem::replace(&mut self.bytes, bytes), bytes, lacks_memory)
    }

    fn rebuild(&mut self, reason: &str, core: &mut Core, env: &mut Env<'_>) {
        if let IndexState::Here(index) = &mut self.index {
            env.shared.jobs.discard(index.take());
        }
        self.resize(Indexes::EMPTY_BYTES, env.shared);
        let message = format!("rebuilding index '{}' {reason}", self.definition.name().escape_ascii());
        env.log(LogLevel::Warn, "index", Some(core.group), message);
        if !NodeBug::IndexNotRebuilt.is_planted() {
            let id = self.definition.id();
            core.partition.adjust(move |partition| partition.trackers().forget(id));
        }
        self.clear_queue();
        self.is_building = true;
        env.shared
            .timers
            .set_no_later(TimerKey::Replica(core.group, ReplicaTimer::Background), env.context.now_ns + MS);
    }

    fn queued_keys(&self) -> usize {
        self.queue
            .iter()
            .map(|task| if let Task::Update(update) = task { update.changes.len() } else { 0 })
            .sum()
    }

    /// Queues all noted keys, and with `scanned_keys` the rest of the scan. It makes several updates, so that memory is checked between them.
    fn take_backlog(&mut self, partition: &mut Partition, scanned_keys: usize) {
        loop {
            self.queue.push_back(Task::Update(Update::take(
                partition,
                self.definition.as_ref(),
                scanned_keys,
                UPDATE_NS,
            )));
            let backlog = partition.trackers().backlog(self.definition.id());
            if backlog.noted == 0 && (scanned_keys == 0 || backlog.scanned.is_none()) {
                return;
            }
        }
    }

    /// Queues an update if the index is idle and one is due. Returns when it must be called again, if no job will cause that.
    fn take_update(&mut self, partition: &mut Partition, env: &Env<'_>) -> Option<u64> {
        let backlog = partition.trackers().backlog(self.definition.id());
        let step = step_keys(env.shared);
        let now_ns = env.now_ns();
        let may_scan = backlog.scanned.is_some() && !lacks_memory(env.shared);
        self.due_ns = (backlog.noted > 0).then(|| self.due_ns.unwrap_or(now_ns + GATHER_NS));
        if let IndexState::Lent(_) = self.index {
            return None;
        } else if !may_scan && backlog.noted < step / 2 && self.due_ns.is_none_or(|at_ns| now_ns < at_ns) {
            return self.due_ns.or(backlog.scanned.map(|_| now_ns + RETRY_NS));
        }
        self.queue.push_back(Task::Update(Update::take(
            partition,
            self.definition.as_ref(),
            if may_scan { step } else { 0 },
            UPDATE_NS,
        )));
        self.due_ns.take_if(|_| partition.trackers().backlog(self.definition.id()).noted == 0);
        self.due_ns
    }

    fn run_queue(
        &mut self,
        running: &mut Running,
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        let owner = Owner::Replica(core.group);
        let keyspace = core.keyspace();
        while let IndexState::Here(index) = &mut self.index
            && let Some(task) = self.queue.pop_front()
        {
            let budget = env.shared.memory.budget();
            index.set_limits(env.shared.queries.memory(budget), budget.indexed_document_bytes());
            let jobs = &mut env.shared.jobs;
            match task {
                // The steps of a build are always jobs, because the end of a job is what tells waiting queries of progress.
                Task::Update(update)
                    if !self.is_building && !update.reads_disk && jobs.is_trivial(index.cost_ns(&update)) =>
                {
                    index.apply(update);
                    self.on_updated(core, env);
                }
                Task::Update(update) => {
                    let least_ns = if self.is_building { BUILD_STEP_NS } else { 0 };
                    let cost_ns = index.cost_ns(&update).clamp(least_ns, QUERY_NS);
                    let mut index = index.clone();
                    // The job starts after this batch, and by then it has the only reference.
                    let job = jobs.submit(owner, Lane::Indexes(keyspace), cost_ns, move || {
                        index.apply(update);
                        index
                    });
                    self.index = IndexState::Lent(job);
                    running.insert(job, Job { query: None, overdue_ns: overdue_ns(cost_ns, env) });
                }
                Task::Question(ticket, question) => {
                    let budget_ns =
                        if jobs.has_time_left() { env.shared.options.inline_budget_ns / 4 } else { 0 };
                    let (answer, spent_ns) = question.try_answer(index, budget_ns);
                    jobs.charge(spent_ns);
                    if let Some(value) = answer {
                        reply(ticket, value, requests, env);
                        continue;
                    }
                    let index = index.clone();
                    let query = Some((ticket, question.account().cancel_guard()));
                    let job = jobs.submit(owner, Lane::Queries(keyspace), MS, move || {
                        (question.answer(index), question.into_account())
                    });
                    running.insert(job, Job { query, overdue_ns: overdue_ns(QUERY_NS, env) });
                }
            }
        }
    }
}
