//! Decides which work runs on the main thread, and shares the workers among the rest.
//!
//! A turn may spend [`NodeOptions::inline_budget_ns`] on work that is not trivial. What does not fit becomes a job. Jobs wait in lanes,
//! and the lane with the fewest running jobs goes next. A lane's first job does not wait for the other lanes, so slow work in one keyspace
//! cannot delay another. A job that runs a request first waits in the [`MemoryQueue`], if it needs much memory. Other work
//! with large values waits in the [`TurnQueue`].

mod memory_queue;
pub mod progress;
mod reply_memory;
mod turn_queue;

use core::any::Any;
use core::fmt;
use std::collections::VecDeque;
use std::sync::{Arc, PoisonError};

use keypact_catalog::KeyspaceId;
use keypact_data::internal::account::{Account, Purpose, Reservation};
use keypact_data::internal::spill::unless_read_fails;
use keypact_protocol::GroupId;
use keypact_search::QueryMemory;
use keypact_support::sorted::SortedMap;
use memory_queue::MemoryQueue;
pub use memory_queue::{AccountReport, Claim, Holder, QueryOwner};
pub use reply_memory::ReplyMemory;
use turn_queue::TurnQueue;

use crate::api::job::{Job, JobId};
use crate::api::options::NodeOptions;
use crate::ids::{Module, SessionId};

/// The most jobs that run at once, and so the most threads that a driver needs.
pub const JOBS_MAX: usize = 64;
/// Work below this fraction of the budget is trivial: handing it over would cost as much as doing it.
const TRIVIAL_DIVISOR: u64 = 40;
/// A request that is estimated to take less stays within the limits of the version 5 mark, whose least headroom is four times this.
const UNMETERED_BYTES_MAX: usize = 16 << 20;

/// Who receives a job's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owner {
    Nobody,
    Replica(GroupId),
    /// A replica, for a read or write of its spill files.
    SpillFiles(GroupId),
    /// The module gets `Notice::JobDone` with this tag.
    Module(Module, u64),
    /// The router's state of a client connection.
    Connection(SessionId),
    /// The job writes blocks to spill files.
    Blocks,
    FrameEncoder,
    FrameDecoder,
    RetiredTables,
}

impl Owner {
    fn group(self) -> Option<GroupId> {
        if let Owner::Replica(group) | Owner::SpillFiles(group) = self { Some(group) } else { None }
    }
}

/// Jobs of one lane start in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Lane {
    /// Jobs that have borrowed a partition of this keyspace.
    Loans(KeyspaceId),
    /// Reads of cloned values. They have their own lane because nothing else waits for them.
    Reads(KeyspaceId),
    /// Updates of search indexes.
    Indexes(KeyspaceId),
    /// Queries on clones of search indexes.
    Queries(KeyspaceId),
    /// Compilation of scripts and libraries.
    Compilation,
    /// Read-only scripts in databases that have no keyspace.
    UnusedDatabases,
    /// Encoding, decoding, dividing and merging of large commands and replies.
    Payloads,
    Freeing,
    /// Reads of spill files that commands wait for.
    Misses,
    /// Reads of spill files for checkpoints and other walks.
    ReadAhead,
    Spills,
}

impl Lane {
    fn keyspace(self) -> Option<KeyspaceId> {
        match self {
            Lane::Loans(keyspace)
            | Lane::Reads(keyspace)
            | Lane::Indexes(keyspace)
            | Lane::Queries(keyspace) => Some(keyspace),
            _ => None,
        }
    }

    /// How many of its jobs may run, if they mostly wait for the disk. Such jobs do not count as workers.
    fn disk_depth(self) -> Option<usize> {
        match self {
            Lane::Misses => Some(24),
            Lane::ReadAhead | Lane::Spills => Some(4),
            Lane::Loans(_)
            | Lane::Reads(_)
            | Lane::Indexes(_)
            | Lane::Queries(_)
            | Lane::Compilation
            | Lane::UnusedDatabases
            | Lane::Payloads
            | Lane::Freeing => None,
        }
    }
}

#[expect(clippy::disallowed_types, reason = "carries a result from a worker; never contended")]
type Slot = std::sync::Mutex<Option<Box<dyn Any + Send>>>;

/// The result of a job. Clones refer to the same result, which can be taken once.
#[derive(Clone, Default)]
pub struct Output(Arc<Slot>);

impl Output {
    pub fn of<T: Send + 'static>(value: T) -> Output {
        let output = Output::default();
        output.put(value);
        output
    }

    fn put<T: Send + 'static>(&self, value: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(value));
    }

    /// Takes the result if it has this type.
    fn take_if<T: 'static>(&self) -> Option<T> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slot.take_if(|value| value.is::<T>())?.downcast().ok().map(|value| *value)
    }

    /// `T` is the type that the job's closure returned.
    pub fn take<T: 'static>(self) -> T {
        let value = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        *value.expect("a result is taken once, after its job").downcast().expect("the owner knows the type")
    }
}

impl fmt::Debug for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Output")
    }
}

struct Entry {
    owner: Owner,
    lane: Lane,
    output: Output,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Job>,
    running: usize,
    /// The value of [`Jobs::started`] when a job of this lane last started.
    served: u64,
    /// The long jobs that are running, each with the size that its reply would have if it is a read.
    replies: Vec<(JobId, usize)>,
}

impl Queue {
    /// The position of the job to start next. Reads with short replies pass those that wait for memory.
    fn next_position(&self, lane: Lane, replies: &ReplyMemory, memory: &MemoryQueue) -> Option<usize> {
        let running_bytes = self.replies.iter().map(|(_, bytes)| bytes).sum();
        self.waiting.iter().position(|job| {
            !matches!(lane, Lane::Reads(_))
                || replies.admits(job.cost_ns, running_bytes)
                || memory.has_reserved(job.id)
        })
    }
}

/// Figures for `INFO` and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct JobReport {
    /// Jobs that wait for a worker.
    pub waiting: u64,
    /// Jobs at the workers.
    pub running: u64,
    /// Jobs handed to the workers since the node started.
    pub started: u64,
}

pub struct Jobs {
    workers: usize,
    budget_ns: u64,
    /// What this turn has left of the budget.
    left_ns: u64,
    lanes: SortedMap<Lane, Queue>,
    /// Waiting and running jobs.
    entries: SortedMap<JobId, Entry>,
    running: usize,
    started: u64,
    last_id: u64,
    memory: MemoryQueue,
    turns: TurnQueue,
    pub replies: ReplyMemory,
}

impl Jobs {
    pub fn new(options: &NodeOptions) -> Jobs {
        let memory = MemoryQueue::default();
        Jobs {
            workers: options.workers.clamp(1, JOBS_MAX),
            budget_ns: options.inline_budget_ns,
            left_ns: options.inline_budget_ns,
            lanes: SortedMap::new(),
            entries: SortedMap::new(),
            running: 0,
            started: 0,
            last_id: 0,
            replies: ReplyMemory::new(&memory.account),
            memory,
            turns: TurnQueue::default(),
        }
    }

    #[inline]
    pub fn is_trivial(&self, cost_ns: u64) -> bool {
        cost_ns <= self.budget_ns / TRIVIAL_DIVISOR
    }

    /// Whether work of this cost may run on the main thread now. If so, it is charged to the turn.
    #[inline]
    pub fn admit_inline(&mut self, cost_ns: u64) -> bool {
        self.is_trivial(cost_ns) || self.try_charge(cost_ns)
    }

    /// [`Jobs::admit_inline`] for a read, which also needs memory for its reply.
    #[inline]
    pub fn admit_read(&mut self, cost_ns: u64) -> bool {
        self.is_trivial(cost_ns) || self.admit_long_read(cost_ns)
    }

    #[inline(never)]
    fn admit_long_read(&mut self, cost_ns: u64) -> bool {
        self.replies.admits(cost_ns, 0) && self.try_charge(cost_ns)
    }

    /// Charges the turn, unless it has less left.
    #[inline]
    pub fn try_charge(&mut self, cost_ns: u64) -> bool {
        let Some(left_ns) = self.left_ns.checked_sub(cost_ns) else { return false };
        self.left_ns = left_ns;
        true
    }

    /// Whether work of unknown cost may start on the main thread. Its caller must stop it in time, and then [charge](Jobs::charge) it.
    pub fn has_time_left(&self) -> bool {
        self.left_ns > 0
    }

    pub fn charge(&mut self, spent_ns: u64) {
        self.left_ns = self.left_ns.saturating_sub(spent_ns);
    }

    pub fn end_turn(&mut self) {
        self.left_ns = self.budget_ns;
    }

    /// Queues a job. It starts at the end of the batch, or when its lane's turn comes.
    pub fn submit<T: Send + 'static>(
        &mut self,
        owner: Owner,
        lane: Lane,
        cost_ns: u64,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JobId {
        let (id, output) = self.add_entry(owner, lane);
        // After a failed read of a spill file, the node takes no job's result.
        let work = Box::new(move || _ = unless_read_fails(|| output.put(work())));
        self.lanes.entry(lane).or_default().waiting.push_back(Job { id, cost_ns, work });
        id
    }

    /// Queues a job that runs under a [meter](keypact_data::internal::account::meter), once its claim is free.
    ///
    /// `attempt` returns `None` if it has lacked memory that others hold. It must then have had no effect, and is called again later.
    pub fn submit_metered<T: Send + 'static>(
        &mut self,
        owner: Owner,
        lane: Lane,
        cost_ns: u64,
        claim: Claim,
        mut attempt: impl FnMut() -> Option<T> + Send + 'static,
    ) -> JobId {
        let (id, output) = self.add_entry(owner, lane);
        let result = output.clone();
        let attempt = Box::new(move || {
            let Some(value) = attempt() else { return false };
            result.put(value);
            true
        });
        if let Some(job) = self.memory.add(id, (lane, cost_ns), claim, output, attempt) {
            self.lanes.entry(lane).or_default().waiting.push_back(job);
        }
        id
    }

    /// Queues a job that [takes turns](turn_queue) with others of its purpose. `work` gets the reservation, and may pass it on.
    pub fn submit_in_turn<T: Send + 'static>(
        &mut self,
        owner: Owner,
        lane: Lane,
        cost_ns: u64,
        claim: Claim,
        work: impl FnOnce(Reservation) -> T + Send + 'static,
    ) -> JobId {
        let takes_turns =
            matches!(claim.purpose, Purpose::Transactions | Purpose::Spills | Purpose::ReadAhead);
        assert!(takes_turns, "no other purpose is admitted");
        let (id, output) = self.add_entry(owner, lane);
        let work = Box::new(move |reservation| _ = unless_read_fails(|| output.put(work(reservation))));
        self.turns.add(id, lane, cost_ns, claim, work);
        id
    }

    /// Raises the reservation of work that takes turns, unless it would have to wait.
    pub fn try_grow_in_turn(&self, reservation: &Reservation, bytes: usize) -> bool {
        self.turns.try_grow(reservation, bytes)
    }

    /// The memory for the first attempt of a query, or of a part from another node.
    pub fn open_query(&self) -> Arc<QueryMemory> {
        self.memory.open_query()
    }

    /// Tells the queue who holds this memory. A job is forgotten when it ends.
    pub fn register_query(
        &mut self,
        owner: QueryOwner,
        memory: &Arc<QueryMemory>,
        keyspace: Option<KeyspaceId>,
    ) {
        self.memory.register_query(owner, memory, keyspace);
    }

    pub fn forget_query(&mut self, owner: QueryOwner) {
        self.memory.forget_query(owner);
    }

    pub fn query_of(&self, owner: QueryOwner) -> Option<Arc<QueryMemory>> {
        self.memory.query_of(owner)
    }

    /// Whether the query of a local connection holds much memory, although no thread works on it.
    pub fn has_idle_query(&self) -> bool {
        self.memory
            .large_queries()
            .any(|(owner, memory)| matches!(owner, QueryOwner::Session(_)) && !memory.is_working())
    }

    /// Queues a query that has dropped all its memory. The job's result is an `Arc<QueryMemory>` with at least `needed_bytes`, and with
    /// more if the query `is_growing`. It takes the `place` of an earlier such job that has ended.
    pub fn await_memory(
        &mut self,
        owner: Owner,
        keyspace: Option<KeyspaceId>,
        place: Option<JobId>,
        needed_bytes: usize,
        is_growing: bool,
    ) -> JobId {
        let lane = keyspace.map_or(Lane::Payloads, Lane::Queries);
        let id = place.unwrap_or_else(|| self.next_id());
        let output = Output::default();
        let earlier = self.entries.insert(id, Entry { owner, lane, output: output.clone() });
        assert!(earlier.is_none(), "a place is taken by one job at a time");
        self.memory.add_query(id, lane, output, needed_bytes, is_growing);
        id
    }

    /// Withdraws such a job. If it has its memory already, its owner still gets that, and drops it.
    pub fn cancel_wait(&mut self, id: JobId) {
        if self.memory.cancel(id) {
            self.entries.remove(&id);
        }
    }

    fn next_id(&mut self) -> JobId {
        self.last_id += 1;
        JobId(self.last_id)
    }

    fn add_entry(&mut self, owner: Owner, lane: Lane) -> (JobId, Output) {
        let id = self.next_id();
        let output = Output::default();
        self.entries.insert(id, Entry { owner, lane, output: output.clone() });
        (id, output)
    }

    /// The memory of the node's requests.
    #[inline]
    pub fn account(&self) -> &Account {
        &self.memory.account
    }

    /// Sets what a job may take beyond the account's capacity while no other holds memory.
    #[inline]
    pub fn set_margin(&mut self, bytes: usize) {
        self.memory.margin_bytes = bytes;
    }

    /// The estimate from which a write or a round of a transaction must run under a meter.
    #[inline]
    pub fn unmetered_bytes_max(&self) -> usize {
        UNMETERED_BYTES_MAX.min(self.account().request_bytes_max() / 4)
    }

    /// Moves the jobs whose memory is free now to their lanes.
    #[inline]
    pub fn admit_waiters(&mut self, now_ns: u64) {
        if self.turns.is_empty() {
            self.admit_requests(now_ns);
        } else {
            self.admit_turns_and_requests(now_ns);
        }
    }

    #[inline]
    fn admit_requests(&mut self, now_ns: u64) {
        while let Some((lane, job)) = self.memory.admit_next(now_ns) {
            self.add_admitted(lane, job);
        }
    }

    /// Requests get their chance between two reads of a checkpoint, or a long one would hold their memory without a pause.
    #[inline(never)]
    fn admit_turns_and_requests(&mut self, now_ns: u64) {
        self.admit_turns(Purpose::Transactions, now_ns);
        self.admit_turns(Purpose::Spills, now_ns);
        self.admit_requests(now_ns);
        self.admit_turns(Purpose::ReadAhead, now_ns);
        let arrivals = self.turns.stamp_arrivals(now_ns);
        self.memory.count_waits(arrivals);
    }

    fn admit_turns(&mut self, purpose: Purpose, now_ns: u64) {
        while let Some((lane, job)) = self.turns.admit_next(purpose, &self.memory.account, now_ns) {
            self.add_admitted(lane, job);
        }
    }

    /// The job holds memory, so it goes before the younger jobs of its lane.
    fn add_admitted(&mut self, lane: Lane, job: Job) {
        let waiting = &mut self.lanes.entry(lane).or_default().waiting;
        let position = waiting.partition_point(|other| other.id < job.id);
        waiting.insert(position, job);
    }

    /// Frees something large on a worker.
    pub fn discard(&mut self, garbage: impl Send + 'static) {
        self.submit(Owner::Nobody, Lane::Freeing, 0, move || drop(garbage));
    }

    /// The next job that may start. O(lanes with jobs).
    #[inline]
    pub fn start_next(&mut self) -> Option<Job> {
        if self.entries.len() == self.running || self.running == JOBS_MAX {
            return None;
        }
        let computing = self.lanes.iter().filter(|(lane, _)| lane.disk_depth().is_none());
        let has_worker = computing.map(|(_, queue)| queue.running).sum::<usize>() < self.workers;
        let may_start = |lane: &Lane, running| match lane.disk_depth() {
            Some(depth) => running < depth,
            // A lane's first job does not wait for the other lanes.
            None => has_worker || running == 0,
        };
        let open = self.lanes.iter_mut().filter(|(lane, queue)| may_start(lane, queue.running));
        let ready = open.filter_map(|(lane, queue)| {
            let position = queue.next_position(*lane, &self.replies, &self.memory)?;
            Some((position, queue))
        });
        let (position, queue) = ready.min_by_key(|(_, queue)| (queue.running, queue.served))?;
        let job = queue.waiting.remove(position).expect("the position is that of a waiting job");
        self.running += 1;
        self.started += 1;
        debug_assert!(self.running <= JOBS_MAX, "a driver has a thread for each running job");
        queue.running += 1;
        queue.served = self.started;
        let reply_bytes = ReplyMemory::expected_bytes(job.cost_ns);
        if reply_bytes > 0 {
            queue.replies.push((job.id, reply_bytes));
        }
        Some(job)
    }

    /// Ends a job that has run. If it must run again, nobody gets a result yet.
    pub fn finish(&mut self, id: JobId) -> (Owner, Output) {
        let lane = self.entries.get(&id).expect("a job finishes once").lane;
        let queue = self.lanes.get_mut(&lane).expect("a running job has a lane");
        queue.replies.retain(|(job, _)| *job != id);
        queue.running -= 1;
        self.running -= 1;
        if queue.running == 0 && queue.waiting.is_empty() {
            self.lanes.remove(&lane);
        }
        let has_result = self.memory.on_finished(id);
        if !has_result {
            return (Owner::Nobody, Output::default());
        }
        let Entry { owner, output, .. } = self.entries.remove(&id).expect("it was just found");
        assert!(self.running <= self.entries.len(), "each running job has an entry");
        (owner, output)
    }

    /// Whether no job waits or runs.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether a spill has had its turn, and has not ended yet.
    pub fn is_spilling(&self) -> bool {
        self.lanes.contains_key(&Lane::Spills)
    }

    /// The group of each waiting or running job that belongs to a replica.
    pub fn replicas(&self) -> impl Iterator<Item = GroupId> {
        self.entries.values().filter_map(|entry| entry.owner.group())
    }

    /// The oldest job that reads values which a command of this group waits for.
    pub fn oldest_disk_read(&self, group: GroupId) -> Option<JobId> {
        let is_read = |entry: &Entry| entry.lane == Lane::Misses && entry.owner.group() == Some(group);
        self.entries.iter().find(|(_, entry)| is_read(entry)).map(|(id, _)| *id)
    }

    /// Whether the job has its memory, and waits for its lane's turn.
    pub fn awaits_worker(&self, id: JobId) -> bool {
        let queue = self.entries.get(&id).and_then(|entry| self.lanes.get(&entry.lane));
        queue.is_some_and(|queue| queue.waiting.iter().any(|job| job.id == id))
    }

    pub fn has_memory_waiters(&self) -> bool {
        self.memory.has_waiters()
    }

    /// The jobs of replicas that wait for memory.
    pub fn awaiting_memory(&self) -> impl Iterator<Item = (GroupId, JobId)> {
        self.memory.waiters().filter_map(|id| Some((self.entries[&id].owner.group()?, id)))
    }

    pub fn account_report(&self) -> AccountReport {
        let mut report = self.memory.report();
        report.waiters.extend(self.turns.waiters());
        report
    }

    pub fn report(&self) -> JobReport {
        let running = self.running as u64;
        let started = self.started;
        JobReport { waiting: self.entries.len() as u64 - running, running, started }
    }
}
