//! One index at one replica: its queue of updates and queries, its build, and its alterations.
//!
//! `FT.ALTER` keeps the index, and scans all keys again. Every document has the earlier fields throughout, so their queries need not wait.

use std::collections::VecDeque;
use std::sync::Arc;

use keypact_catalog::Indexes;
use keypact_data::{Command, Partition};
use keypact_protocol::Bug;
use keypact_resp::Value;
use keypact_search::{Definition, Footprint, Index, Question, Update, index_of_part, needs_added_field};
use keypact_shared::api::io::LogLevel;
use keypact_shared::api::job::JobId;
use keypact_shared::env::completion::{Ending, Ticket};
use keypact_shared::env::{Env, Shared};
use keypact_shared::jobs::{Lane, Owner, QueryOwner};
use keypact_shared::peers::builds::BuildState;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::activity::IndexMemory;
use super::parts::{Answered, Parts};
use super::{Circumstances, Job, Running, SearchFigures, can_ask_leader, lacks_memory, step_keys};
use crate::replica::Core;
use crate::replica::core::loan::loan_overdue_ns;
use crate::requests::{Read, Requests};

/// The estimated time of one update in the background.
const UPDATE_NS: u64 = 20 * MS;
/// The steps after `FT.ALTER` are shorter, because a query may wait for one of each partition.
const ALTERATION_STEP_NS: u64 = 5 * MS;
/// The lowest estimate for a step of a build. The simulator takes it as the step's duration, so that its small builds overlap queries.
const BUILD_STEP_NS: u64 = 8 * MS;
/// A few changed keys wait this long for others, with which they then share a job.
const GATHER_NS: u64 = 10 * MS;
const RETRY_NS: u64 = 100 * MS;
/// A query's job becomes overdue as if it had this estimate.
const QUERY_NS: u64 = 15_000 * MS;

enum Task {
    Update(Update),
    /// An update that continues the scan.
    Step(Update),
    Redefine(Arc<Definition>),
    /// It follows the last update of a scan.
    EndBuild,
    Question(Ticket, Box<Question>),
}

enum IndexState {
    Here(Index),
    /// This job is applying an update to it.
    Lent(JobId),
}

pub(super) struct Indexer {
    definition: Arc<Definition>,
    /// After an alteration, the definition whose tracker has yet to be replaced.
    tracked: Option<Arc<Definition>>,
    /// During the scan after an alteration, the definition whose fields all documents have.
    complete: Option<Arc<Definition>>,
    index: IndexState,
    queue: VecDeque<Task>,
    /// The queries that wait for the build, or for a long backlog.
    waiting: Vec<Read>,
    /// Whether one of them waits for a backlog, and so perhaps not for the build.
    is_backlog_awaited: bool,
    /// When the changed keys are taken, however few they are.
    due_ns: Option<u64>,
    is_building: bool,
    /// The scan has ended, but its last updates are not applied yet.
    is_finishing: bool,
    /// Whether the other replicas can be expected to have what a build here lacks.
    is_rebuild: bool,
    /// Whether changed keys have waited for an update for longer than they are gathered.
    has_backlog: bool,
    unscanned_keys: u64,
    failures: u64,
    /// When the documents whose values were damaged are tried again.
    damage_retry_ns: u64,
    /// The size of the partition when no key last waited for an update.
    indexed_data_bytes: u64,
    /// The index after its last update, and the removals that its backlog had counted at the last flush.
    footprint: Footprint,
    removals: u64,
    bytes: u64,
}

impl Indexer {
    pub(super) fn new(definition: &Arc<Definition>, is_rebuild: bool) -> Indexer {
        Indexer {
            definition: Arc::clone(definition),
            tracked: None,
            complete: None,
            index: IndexState::Here(Index::new(Arc::clone(definition))),
            queue: VecDeque::new(),
            waiting: Vec::new(),
            is_backlog_awaited: false,
            due_ns: None,
            is_building: true,
            is_finishing: false,
            is_rebuild,
            has_backlog: false,
            unscanned_keys: 0,
            failures: 0,
            damage_retry_ns: 0,
            indexed_data_bytes: 0,
            footprint: Footprint::default(),
            removals: 0,
            bytes: Indexes::EMPTY_BYTES,
        }
    }

    pub(super) fn definition(&self) -> &Definition {
        &self.definition
    }

    pub(super) fn memory(&self) -> IndexMemory {
        let releasing_bytes = self.footprint.releasing_bytes(self.removals);
        let evictable_bytes = self.footprint.document_bytes() - releasing_bytes;
        IndexMemory { bytes: self.bytes, evictable_bytes, releasing_bytes }
    }

    /// Whether only a changed key or a query can give it work.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.index, IndexState::Here(_))
            && !self.is_building
            && self.queue.is_empty()
            && self.waiting.is_empty()
    }

    /// Ends an idle period, in which the partition has reached this size.
    pub(super) fn resume(&mut self, data_bytes: u64) {
        self.indexed_data_bytes = data_bytes;
    }

    pub(super) fn add_figures(&self, figures: &mut SearchFigures) {
        figures.bytes += self.bytes;
        figures.building += u64::from(self.is_building || self.is_finishing);
        figures.unscanned_keys += self.unscanned_keys;
        figures.failures += self.failures;
        figures.waiting_queries += self.waiting.len() as u64;
    }

    pub(super) fn state(&self, is_filling: bool, shared: &Shared) -> BuildState {
        match self.is_building || self.is_finishing {
            true if self.is_building && lacks_memory(shared) => BuildState::Stalled,
            true if self.is_rebuild => BuildState::Rebuilding,
            true => BuildState::Building,
            // The keys of a relocation arrive as writes.
            false if is_filling && self.has_backlog => BuildState::Building,
            false => BuildState::Built,
        }
    }

    /// Takes a definition with further fields.
    pub(super) fn alter(&mut self, definition: &Arc<Definition>, requests: &mut Requests, env: &mut Env<'_>) {
        let earlier = core::mem::replace(&mut self.definition, Arc::clone(definition));
        if !core::mem::replace(&mut self.is_building, true) {
            self.complete = (!NodeBug::AlterEmptiesIndex.is_planted()).then(|| Arc::clone(&earlier));
            self.is_rebuild = false;
        }
        self.tracked.get_or_insert(earlier);
        self.end_waiting(Ending::WrongPartition, requests, env);
    }

    /// Begins the scan after an alteration. This is a step of its own, because a job may have had the partition then.
    fn replace_tracker(&mut self, partition: &mut Partition) {
        let Some(tracked) = self.tracked.take() else { return };
        if self.complete.is_some() {
            // The scan would not find the keys that were deleted.
            self.take_backlog(partition, &tracked, 0);
        }
        partition.trackers().forget(tracked.id());
        self.queue.push_back(Task::Redefine(Arc::clone(&self.definition)));
        if self.complete.is_some() {
            let mut first = Update::take(partition, self.definition.as_ref(), 0, UPDATE_NS);
            first.is_reset = false;
            self.queue.push_back(Task::Update(first));
        }
    }

    /// Drops the index, and has its queries routed again.
    pub(super) fn remove(mut self, core: &mut Core, requests: &mut Requests, env: &mut Env<'_>) {
        let id = self.tracked.as_ref().unwrap_or(&self.definition).id();
        core.partition.adjust(move |partition| partition.trackers().forget(id));
        self.clear_queue();
        self.end_waiting(Ending::WrongPartition, requests, env);
        env.shared.jobs.discard(self);
    }

    /// Whether a query needs the rest of the scan, as of the last flush.
    pub(super) fn awaits_build(&self, part: &Command) -> bool {
        (self.is_building || self.is_finishing) && self.needs_scan(part)
    }

    fn needs_scan(&self, part: &Command) -> bool {
        self.complete.as_ref().is_none_or(|complete| {
            needs_added_field(part, complete, &self.definition)
                && !NodeBug::AddedFieldServedEarly.is_planted()
        })
    }

    /// Queues the updates that a query must see. Returns false if those are too many, so that it must [wait](Indexer::hold).
    pub(super) fn catch_up(&mut self, part: &Command, partition: &mut Partition, shared: &Shared) -> bool {
        self.replace_tracker(partition);
        let definition = Arc::clone(&self.definition);
        let step = step_keys(shared);
        if partition.trackers().backlog(definition.id()).noted > 4 * step {
            self.is_backlog_awaited = true;
            return false;
        }
        // This comes first, because it reveals whether a snapshot has replaced the partition.
        if !Bug::QuerySkipsNotedKeys.is_planted() {
            self.take_backlog(partition, &definition, 0);
        }
        if self.complete.is_none()
            && partition.len() <= step
            && !lacks_memory(shared)
            && self.is_scanning(partition)
        {
            self.take_backlog(partition, &definition, step);
        }
        let (_, needs_all) = index_of_part(part);
        !(needs_all && self.is_scanning(partition) && self.needs_scan(part))
            || Bug::QueryDuringBuild.is_planted()
    }

    fn is_scanning(&self, partition: &mut Partition) -> bool {
        partition.trackers().backlog(self.definition.id()).scanned.is_some()
    }

    pub(super) fn hold(&mut self, read: Read) {
        self.waiting.push(read);
    }

    pub(super) fn ask(&mut self, ticket: Ticket, question: Question) {
        self.queue.push_back(Task::Question(ticket, Box::new(question)));
    }

    pub(super) fn cancel(&mut self, is_cancelled: impl Fn(&Ticket) -> bool) {
        self.queue.retain(|task| !matches!(task, Task::Question(ticket, _) if is_cancelled(ticket)));
        self.waiting.retain(|(ticket, _)| !is_cancelled(ticket));
    }

    fn end_waiting(
        &mut self,
        ending: impl Fn(Box<Command>) -> Ending,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        for (ticket, part) in self.waiting.drain(..) {
            requests.complete(ticket, ending(Box::new(part)), env);
        }
    }

    /// Starts the work that is due. Returns the number of changed keys that it has yet to index, unless a job has the partition.
    pub(super) fn flush(
        &mut self,
        circumstances: Circumstances,
        (running, parts): (&mut Running, &mut Parts),
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) -> Option<usize> {
        // A build queues its next step first, or constant queries would keep the index busy.
        if !self.is_building || core.partition().is_none() {
            self.run_queue(running, parts, core, requests, env);
        }
        let timer = TimerKey::Replica(core.group, ReplicaTimer::Background);
        let partition = core.partition_mut()?;
        self.replace_tracker(partition);
        if self.failures > 0 {
            self.retry_damaged(partition, env.now_ns());
        }
        if let Some(at_ns) = self.take_update(partition, env) {
            env.shared.timers.set_no_later(timer, at_ns);
        }
        let backlog = partition.trackers().backlog(self.definition.id());
        self.removals = backlog.removals;
        let was_building = core::mem::replace(&mut self.is_building, backlog.scanned.is_some());
        self.has_backlog = self.due_ns.is_some_and(|at_ns| env.now_ns() >= at_ns);
        self.unscanned_keys = (partition.len() as f64 * (1.0 - backlog.scanned.unwrap_or(1.0))) as u64;
        if was_building && !self.is_building {
            self.complete = None;
            self.is_finishing = true;
            self.queue.push_back(Task::EndBuild);
        }
        self.run_queue(running, parts, core, requests, env);
        let unindexed_keys = backlog.noted + self.queued_keys();
        if unindexed_keys == 0 {
            self.indexed_data_bytes = core.memory_bytes();
        }
        let may_answer = !self.is_building || self.is_backlog_awaited;
        if (may_answer && backlog.noted <= 3 * step_keys(env.shared)) || can_ask_leader(core, env.shared) {
            self.is_backlog_awaited = false;
            self.end_waiting(Ending::Retry, requests, env);
        } else if self.is_building && circumstances.refuses_writes && lacks_memory(env.shared) {
            let error = Value::error(
                "OOM",
                "the index cannot be built within 'maxmemory'; raise that, or drop the index",
            );
            self.end_waiting(|_| Ending::Reply(error.clone(), None), requests, env);
        }
        Some(unindexed_keys)
    }

    /// An error of the disk may have gone away, and queries fail until the index has read those documents.
    #[cold]
    fn retry_damaged(&mut self, partition: &mut Partition, now_ns: u64) {
        const RETRY_NS: u64 = 1_000 * MS;
        const RETRIED_KEYS_MAX: usize = 1_024;
        if let IndexState::Here(index) = &self.index
            && now_ns >= self.damage_retry_ns
        {
            self.damage_retry_ns = now_ns + RETRY_NS;
            index.damaged_keys().take(RETRIED_KEYS_MAX).for_each(|key| partition.trackers().repeat(key));
        }
    }

    /// How much the partition has grown since no key waited for an update.
    pub(super) fn unindexed_bytes(&self, core: &Core) -> u64 {
        core.memory_bytes().saturating_sub(self.indexed_data_bytes)
    }

    pub(super) fn is_lent_to(&self, job: JobId) -> bool {
        matches!(self.index, IndexState::Lent(to) if to == job)
    }

    pub(super) fn on_returned(&mut self, index: Index, core: &mut Core, env: &mut Env<'_>) {
        self.index = IndexState::Here(index);
        self.on_updated(core, env);
    }

    pub(super) fn tickets(&self) -> impl Iterator<Item = Ticket> {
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
                self.waiting.push((ticket, question.into_parts().0));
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
        self.failures = index.failure_count();
        let bytes = Indexes::EMPTY_BYTES + index.memory_bytes();
        self.footprint = index.footprint();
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
            index.redefine(Arc::clone(&self.definition));
        }
        self.resize(Indexes::EMPTY_BYTES, env.shared);
        self.footprint = Footprint::default();
        let message = format!("rebuilding index '{}' {reason}", self.definition.name().escape_ascii());
        env.log(LogLevel::Warn, "index", Some(core.group), message);
        if !NodeBug::IndexNotRebuilt.is_planted() {
            let id = self.definition.id();
            core.partition.adjust(move |partition| partition.trackers().forget(id));
        }
        self.clear_queue();
        self.is_building = true;
        self.complete = None;
        // The other replicas meet the same documents.
        self.is_rebuild = false;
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

    /// Takes an update from the tracker of `definition`.
    fn take(&mut self, partition: &mut Partition, definition: &Definition, scanned_keys: usize) -> Update {
        let limit_ns =
            if self.complete.is_some() && scanned_keys > 0 { ALTERATION_STEP_NS } else { UPDATE_NS };
        let update = Update::take(partition, definition, scanned_keys, limit_ns);
        self.is_building |= scanned_keys > 0;
        if update.is_reset && self.complete.take().is_some() {
            self.is_rebuild = true;
        }
        update
    }

    /// Queues all noted keys, and with `scanned_keys` the rest of the scan. It makes several updates, so that memory is checked between them.
    fn take_backlog(&mut self, partition: &mut Partition, definition: &Definition, scanned_keys: usize) {
        loop {
            let backlog = partition.trackers().backlog(definition.id());
            if backlog.noted == 0 && (scanned_keys == 0 || backlog.scanned.is_none()) {
                return;
            }
            let update = self.take(partition, definition, scanned_keys);
            self.queue.push_back(Task::Update(update));
        }
    }

    /// Queues an update if the index is idle and one is due. Returns when it must be called again, if no job will cause that.
    fn take_update(&mut self, partition: &mut Partition, env: &Env<'_>) -> Option<u64> {
        let backlog = partition.trackers().backlog(self.definition.id());
        let step = step_keys(env.shared);
        let now_ns = env.now_ns();
        let may_scan = backlog.scanned.is_some() && !lacks_memory(env.shared);
        self.due_ns = (backlog.noted > 0).then(|| self.due_ns.unwrap_or(now_ns + GATHER_NS));
        if matches!(self.index, IndexState::Lent(_))
            || self.queue.iter().any(|task| matches!(task, Task::Step(_)))
        {
            return None;
        } else if !may_scan && backlog.noted < step / 2 && self.due_ns.is_none_or(|at_ns| now_ns < at_ns) {
            return self.due_ns.or(backlog.scanned.map(|_| now_ns + RETRY_NS));
        }
        let definition = Arc::clone(&self.definition);
        let update = self.take(partition, &definition, if may_scan { step } else { 0 });
        self.queue.push_back(if may_scan { Task::Step(update) } else { Task::Update(update) });
        self.due_ns.take_if(|_| partition.trackers().backlog(definition.id()).noted == 0);
        self.due_ns
    }

    pub(super) fn run_queue(
        &mut self,
        running: &mut Running,
        parts: &mut Parts,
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
            index.set_limits(env.shared.jobs.account(), budget.indexed_document_bytes());
            let jobs = &mut env.shared.jobs;
            let is_step = self.is_building && matches!(task, Task::Step(_));
            match task {
                Task::EndBuild => {
                    self.is_finishing = false;
                    self.is_rebuild |= !self.is_building;
                }
                Task::Redefine(definition) => index.redefine(definition),
                // The steps of a build are always jobs, because the end of a job is what tells waiting queries of progress.
                Task::Update(update) | Task::Step(update)
                    if !is_step && !update.reads_disk && jobs.is_trivial(index.cost_ns(&update)) =>
                {
                    index.apply(update);
                    self.on_updated(core, env);
                }
                Task::Update(update) | Task::Step(update) => {
                    let least_ns = if is_step { BUILD_STEP_NS } else { 0 };
                    let cost_ns = index.cost_ns(&update).clamp(least_ns, QUERY_NS);
                    let mut index = index.clone();
                    // The job starts after this batch, and by then it has the only reference.
                    let job = jobs.submit(owner, Lane::Indexes(keyspace), cost_ns, move || {
                        index.apply(update);
                        index
                    });
                    self.index = IndexState::Lent(job);
                    running.insert(job, Job { query: None, overdue_ns: loan_overdue_ns(cost_ns, env) });
                }
                Task::Question(ticket, question) => {
                    let budget_ns =
                        if jobs.has_time_left() { env.shared.options.inline_budget_ns / 4 } else { 0 };
                    let (answer, spent_ns) = question.try_answer(index, budget_ns);
                    jobs.charge(spent_ns);
                    if let Some(answer) = answer {
                        let (part, account) = question.into_parts();
                        parts.finish(ticket, Answered { answer, part, account }, core, requests, env);
                        continue;
                    }
                    let index = index.clone();
                    let query = Some((ticket, question.account().cancel_guard()));
                    let memory = question.account().memory().cloned();
                    let job = jobs.submit(owner, Lane::Queries(keyspace), MS, move || {
                        let answer = question.answer(index);
                        let (part, account) = question.into_parts();
                        Answered { answer, part, account }
                    });
                    if let Some(memory) = memory {
                        jobs.register_query(QueryOwner::Job(job), &memory, Some(keyspace));
                    }
                    running.insert(job, Job { query, overdue_ns: loan_overdue_ns(QUERY_NS, env) });
                }
            }
        }
    }
}
