//! Keeps a replica's search indexes up to date, and answers the parts of queries from them. No job here borrows the partition.
//!
//! Each index has a queue. A query adds an update with all keys that have changed, and then itself, so it sees exactly the state at which
//! it was confirmed. Updates run one at a time. A query that is not short runs in a job, on a clone of the index.
//!
//! A query that needs a build goes to the leader, and waits only there. It is then routed again, because the partition may have given keys
//! away meanwhile. The replica [reports](keypact_shared::peers::builds) its builds, so that one with complete indexes leads.
//!
//! Invariant: the log takes no entries while many keys or bytes wait for an index. So a follower, or the target of a relocation, is never far behind.

mod activity;
mod indexer;
mod parts;

use std::sync::Arc;

use activity::{Activity, IndexMemory};
use indexer::Indexer;
use keypact_data::Command;
use keypact_data::internal::spill::Occupancy;
use keypact_resp::Value;
use keypact_search::{CancelGuard, Definition, QueryMemory, Question, index_of_part};
use keypact_shared::api::job::JobId;
use keypact_shared::env::completion::{Ending, Origin, Ticket};
use keypact_shared::env::{Env, Shared};
use keypact_shared::jobs::{Output, QueryOwner};
use keypact_shared::peers::builds::{BuildState, ReplicaBuild};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;
use keypact_support::table::Table;
use parts::{Answered, Parts};

use crate::replica::Core;
use crate::requests::{Read, Requests};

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
pub struct SearchFigures {
    /// The number of indexes that the cluster has.
    pub defined: usize,
    /// The memory that their definitions and the local indexes take.
    pub bytes: u64,
    /// How many are being built. Each replica counts by itself.
    pub building: u64,
    /// About how many keys those builds have yet to visit.
    pub unscanned_keys: u64,
    /// The parts of queries that wait for a build, or for a long backlog.
    pub waiting_queries: u64,
    /// The documents that the local indexes leave out because of an error.
    pub failures: u64,
    /// The memory that queries and their cursors hold.
    pub query_bytes: u64,
    /// The most that one of them may hold.
    pub query_limit_bytes: u64,
}

/// What the other components know about the replica.
#[derive(Clone, Copy)]
pub(crate) struct Circumstances {
    pub(crate) refuses_writes: bool,
    /// It applies no entries until an operator acts.
    pub(crate) is_stopped: bool,
    pub(crate) is_installing: bool,
    /// It is the target of a relocation before the switch.
    pub(crate) is_filling: bool,
}

/// A new or restarted replica builds only once it has its keys. Otherwise its whole log would become a backlog, and hold up writes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Startup {
    #[default]
    Loading,
    /// It has yet to apply the entries up to this index.
    Applying(u64),
    Done,
}

impl Startup {
    fn advance(self, core: &Core) -> Startup {
        match self {
            Startup::Loading if core.view.serves_stale => Startup::Applying(core.view.commit).advance(core),
            Startup::Applying(index) => {
                let reachable = if core.view.leader.is_some() { core.view.commit } else { core.view.last };
                if core.view().applied >= index.min(reachable) { Startup::Done } else { self }
            }
            Startup::Loading | Startup::Done => self,
        }
    }
}

/// A job in progress.
struct Job {
    /// Its query, unless it is an update or the query was cancelled.
    query: Option<(Ticket, CancelGuard)>,
    overdue_ns: u64,
}

type Running = SortedMap<JobId, Job>;

#[derive(Default)]
pub struct Searches {
    /// By the ids of their definitions.
    indexers: SortedMap<u64, Indexer>,
    running: Running,
    parts: Parts,
    /// The memory of the indexes, as of the last flush.
    memory: IndexMemory,
    activity: Activity,
    is_behind: bool,
    startup: Startup,
    /// What the node reports about this replica.
    state: Option<BuildState>,
}

impl Searches {
    #[inline]
    pub fn has_indexes(&self) -> bool {
        !self.indexers.is_empty()
    }

    /// Whether the log must wait for the indexes.
    #[inline]
    pub(crate) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// How much of the replica's data is in memory, with the indexes counted as data.
    #[inline]
    pub(crate) fn occupancy_with(&self, core: &Core) -> Occupancy {
        match core.partition.occupancy() {
            Some(own) => Occupancy { resident_bytes: own.resident_bytes + self.memory.bytes, ..own },
            None => Occupancy { resident_bytes: core.memory_bytes(), ..Occupancy::default() },
        }
    }

    #[inline]
    pub(crate) fn memory(&self) -> IndexMemory {
        self.memory
    }

    pub fn add_figures(&self, figures: &mut SearchFigures) {
        self.indexers.values().for_each(|indexer| indexer.add_figures(figures));
    }

    /// Whether the part of a query needs an index or a field that is being built.
    pub(crate) fn awaits_build(&self, part: &Command) -> bool {
        self.indexers.get(&index_of_part(part).0).is_some_and(|indexer| indexer.awaits_build(part))
    }

    pub fn tickets(&self) -> impl Iterator<Item = Ticket> {
        self.activity
            .busy()
            .iter()
            .flat_map(|id| self.indexers[id].tickets())
            .chain(self.running.values().filter_map(|job| Some(job.query.as_ref()?.0)))
            .chain(self.parts.tickets())
    }

    /// Whether queries wait for jobs that can be expected to end.
    pub(crate) fn is_working(&self, now_ns: u64) -> bool {
        self.running.values().any(|job| now_ns < job.overdue_ns) && self.tickets().next().is_some()
    }

    pub(crate) fn has_job(&self, job: JobId) -> bool {
        self.running.contains_key(&job) || self.parts.has_job(job)
    }

    /// Creates and drops indexes until they match the catalog's for the replica's keyspace.
    pub(crate) fn follow_catalog(&mut self, core: &mut Core, requests: &mut Requests, env: &mut Env<'_>) {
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
        // A replica without indexes does not follow its startup.
        if self.indexers.is_empty() && core.descriptor.is_some() && core.view.serves_stale {
            self.startup = Startup::Done;
        }
        let mut dropped = core::mem::take(&mut self.indexers);
        let mut added = Vec::new();
        for definition in
            indexes.follow(catalog).definitions(catalog.databases().number_of(keyspace)).filter(overlaps)
        {
            match dropped.remove(&definition.id()) {
                Some(indexer) => _ = self.indexers.insert(definition.id(), indexer),
                None => added.push(Arc::clone(definition)),
            }
        }
        for definition in added {
            let earlier =
                dropped.extract_if(.., |_, indexer| definition.extends(indexer.definition())).next();
            let indexer = match earlier {
                Some((_, mut indexer)) => {
                    indexer.alter(&definition, requests, env);
                    indexer
                }
                None => Indexer::new(&definition, self.startup != Startup::Done),
            };
            self.indexers.insert(definition.id(), indexer);
        }
        self.activity.wake_all(&mut self.indexers);
        if !dropped.is_empty() {
            self.memory = self.activity.memory(&self.indexers);
            self.is_behind = false;
        }
        dropped.into_values().for_each(|indexer| indexer.remove(core, requests, env));
        if self.indexers.is_empty() {
            self.publish(None, core, env.shared);
        }
    }

    fn publish(&mut self, state: Option<BuildState>, core: &Core, shared: &mut Shared) {
        if core::mem::replace(&mut self.state, state) != state {
            let generation = core.generation().0;
            shared.peers.builds.set_local(core.group, state.map(|state| ReplicaBuild { generation, state }));
        }
    }

    /// Takes a confirmed part of a query. The partition must be here.
    pub(crate) fn answer(&mut self, read: Read, core: &mut Core, requests: &mut Requests, env: &mut Env<'_>) {
        let shared = match read.0.origin {
            Origin::Local(session) => env.shared.jobs.query_of(QueryOwner::Session(session)),
            Origin::Remote(_) => None,
        };
        let memory = shared.unwrap_or_else(|| env.shared.jobs.open_query());
        self.answer_with(read, &memory, core, requests, env);
    }

    fn answer_with(
        &mut self,
        (ticket, part): Read,
        memory: &Arc<QueryMemory>,
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        let (id, _) = index_of_part(&part);
        self.activity.wake(id, &mut self.indexers);
        let wall_ms = core.context(env.context).wall_ms;
        let (Some(indexer), Some(partition)) = (self.indexers.get_mut(&id), core.partition_mut()) else {
            return requests.complete(ticket, Ending::WrongPartition(Box::new(part)), env);
        };
        self.startup = Startup::Done;
        if !indexer.catch_up(&part, partition, env.shared) {
            watch(core, env);
            return indexer.hold((ticket, part));
        }
        // Each forwarded part is a copy of the command.
        let account = memory.account();
        let charged =
            account.add(if matches!(ticket.origin, Origin::Remote(_)) { part.encoded_len() } else { 0 });
        match (Question::new(partition, wall_ms, &part), charged) {
            (Some(question), Ok(())) => indexer.ask(ticket, question.charged_to(account)),
            (Some(_), Err(error)) => {
                self.parts.finish(
                    ticket,
                    Answered { answer: error.into(), part, account },
                    core,
                    requests,
                    env,
                );
            }
            (None, _) => requests.complete(ticket, Ending::WrongPartition(Box::new(part)), env),
        }
        indexer.run_queue(&mut self.running, &mut self.parts, core, requests, env);
        if !self.running.is_empty() || indexer.tickets().next().is_some() {
            watch(core, env);
        }
    }

    /// Ends these of its [tickets](Searches::tickets). A job that works on one stops at its next charge.
    pub fn cancel(&mut self, tickets: &[Ticket], requests: &mut Requests, env: &mut Env<'_>) {
        let cancelled: Table<_, ()> =
            tickets.iter().map(|ticket| ((ticket.origin, ticket.number), ())).collect();
        let is_cancelled = |ticket: &Ticket| cancelled.contains_key(&(ticket.origin, ticket.number));
        self.indexers.values_mut().for_each(|indexer| indexer.cancel(is_cancelled));
        for job in self.running.values_mut() {
            job.query.take_if(|(ticket, _)| is_cancelled(ticket));
        }
        self.parts.cancel(is_cancelled, env);
        // Only a node that was silent for long can still be waiting for this.
        let error =
            Value::error("TRYAGAIN", "the query was ended, because a partition lost contact with this node");
        for ticket in tickets {
            requests.complete(*ticket, Ending::Reply(error.clone(), None), env);
        }
    }

    /// Refuses these of the parts that wait for memory. Their queries then start over.
    pub fn refuse_waiting(&mut self, tickets: &[Ticket], requests: &mut Requests, env: &mut Env<'_>) {
        self.parts.refuse(tickets, requests, env);
    }

    /// The parts that have waited for memory for a while.
    pub fn long_waiting(&self, now_ns: u64) -> impl Iterator<Item = Ticket> {
        self.parts.long_waiting(now_ns)
    }

    /// Starts the work that is due.
    pub(crate) fn flush(
        &mut self,
        circumstances: Circumstances,
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        self.startup = self.startup.advance(core);
        let mut state = match self.startup {
            _ if circumstances.is_stopped => BuildState::Stalled,
            _ if circumstances.is_installing => BuildState::Loading,
            Startup::Loading => BuildState::Loading,
            Startup::Applying(_) => BuildState::Rebuilding,
            Startup::Done => BuildState::Built,
        };
        if self.startup != Startup::Done {
            return self.publish(Some(state), core, env.shared);
        }
        if let Some(partition) = core.partition_mut() {
            self.activity.follow(partition, &mut self.indexers);
        }
        let mut is_behind = false;
        let unindexed_keys_max = 2 * step_keys(env.shared);
        let unindexed_bytes_max = unindexed_bytes_max(env.shared) / self.activity.busy().len().max(1) as u64;
        self.activity.run(&mut self.indexers, |indexer| {
            let unindexed_keys =
                indexer.flush(circumstances, (&mut self.running, &mut self.parts), core, requests, env);
            if let Some(keys) = unindexed_keys {
                is_behind |= keys > unindexed_keys_max || indexer.unindexed_bytes(core) > unindexed_bytes_max;
            }
            state = state.min(indexer.state(circumstances.is_filling, env.shared));
            unindexed_keys == Some(0) && indexer.is_idle()
        });
        self.publish(Some(state), core, env.shared);
        // Paced writes would otherwise wait for the router's next sweep.
        let has_caught_up = self.is_behind && !is_behind;
        env.shared.routes_changed |= has_caught_up;
        self.is_behind = is_behind;
        self.memory = self.activity.memory(&self.indexers);
    }

    /// Takes the result of one of its jobs. The flush that follows continues the queue.
    pub(crate) fn on_job_done(
        &mut self,
        job: JobId,
        output: Output,
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        if let Some((read, is_current)) = self.parts.take_granted(job, core) {
            if !is_current || core.partition().is_none() {
                return requests.complete(read.0, Ending::Retry(Box::new(read.1)), env);
            }
            return self.answer_with(read, &output.take(), core, requests, env);
        }
        if let Some((ticket, _)) = self.running.remove(&job).and_then(|job| job.query) {
            return self.parts.finish(ticket, output.take(), core, requests, env);
        }
        let lender = self.activity.busy().iter().find(|id| self.indexers[id].is_lent_to(job));
        match lender.and_then(|id| self.indexers.get_mut(id)) {
            Some(indexer) => indexer.on_returned(output.take(), core, env),
            None => env.shared.jobs.discard(output),
        }
    }
}

/// Whether another node leads the group, so that a query need not wait here.
pub(crate) fn can_ask_leader(core: &Core, shared: &Shared) -> bool {
    core.view.leader.is_some_and(|leader| shared.peers.is_alive(leader))
        && !NodeBug::QueryStaysAtFollower.is_planted()
}

/// Has the node check from time to time whether the replica's queries are still awaited.
fn watch(core: &Core, env: &mut Env<'_>) {
    env.shared.queries.watch(core.group, &mut env.shared.timers, env.context.now_ns);
}
