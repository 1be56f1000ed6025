//! Lends a replica's partition to a job.
//!
//! While the partition is away, the protocol keeps running. Deliveries queue, and commands, checkpoints and other modules wait for it.
//! A loan begins only in a flush, so a partition that has returned stays until the batch's notices and commands have had their turn.
//!
//! Invariant: lending changes no result. It only delays.

use keypact_catalog::KeyspaceId;
use keypact_data::internal::account::Purpose;
use keypact_data::internal::spill::Occupancy;
use keypact_data::{ListingId, Partition, Statistics};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::api::io::LogLevel;
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Origin, Ticket};
use keypact_shared::env::notices::{Call, Module, Notice};
use keypact_shared::interpreters::RunId;
use keypact_shared::jobs::{Claim, Lane, Output, Owner};
use keypact_shared::resources::budgets::CHUNK_BYTES;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;

use crate::checkpoints::{Checkpoints, Encoded, encode_ahead};
use crate::health::obstruction::Culprit;
use crate::maintenance::catch_up_on_background_work;
use crate::requests::origins::Origins;

/// A job is overdue after [`keypact_shared::api::options::NodeOptions::job_timeout_ms`] plus this multiple of its estimate.
const ESTIMATE_FACTOR: u64 = 4;
/// How often a leader with an overdue job tries to transfer its leadership.
pub(crate) const STEP_DOWN_NS: u64 = 1_000 * MS;
/// Once this many notices wait for a stopped replica, further messages are dropped.
const QUARANTINE_NOTICES_MAX: usize = 256;

/// When a job of this cost that is submitted now becomes overdue.
pub fn loan_overdue_ns(cost_ns: u64, env: &Env<'_>) -> u64 {
    let allowed_ns = env.shared.options.job_timeout_ms.saturating_mul(MS);
    env.now_ns().saturating_add(allowed_ns).saturating_add(cost_ns.saturating_mul(ESTIMATE_FACTOR))
}

/// Who gets the result of a job that borrows the partition.
#[derive(Clone, Copy)]
pub(crate) enum Borrower {
    /// The job applies delivered entries.
    Entries,
    Read(Ticket),
    Scripts(RunId),
    /// The job only encodes chunks and does background work, and has no other result.
    Checkpoint,
    /// A feature gets the result as [`Notice::JobDone`] with this tag.
    Module(Module, u64),
    /// The state is lost until the [quarantine](crate::health::quarantine) has reloaded it.
    Quarantine,
}

/// What a loan is for, and what it is expected to cost.
pub(crate) struct Terms {
    borrower: Borrower,
    cost_ns: u64,
    /// The job encodes this many chunks of a checkpoint before its own work.
    chunk_count: usize,
    claim: Option<Claim>,
}

impl Terms {
    pub(crate) fn new(borrower: Borrower, cost_ns: u64, checkpoints: &Checkpoints, env: &Env<'_>) -> Terms {
        Terms { borrower, cost_ns, chunk_count: checkpoints.chunks_to_encode(cost_ns, env), claim: None }
    }

    /// Has the job run under a meter, once so much memory is free.
    pub(crate) fn metered(self, purpose: Purpose, bytes: usize) -> Terms {
        Terms { claim: Some(Claim { purpose, bytes }), ..self }
    }
}

/// Where a replica's partition is.
pub enum Holding {
    /// The catalog and gossip have none.
    Absent,
    Here(Box<Partition>),
    Lent(Box<Loan>),
}

/// The figures of a partition that are needed while it is away.
#[derive(Clone, Copy)]
pub(crate) struct Summary {
    pub(crate) applied_index: u64,
    pub(crate) applied_stamp_ms: u64,
    pub(crate) clock_offset_ms: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) occupancy: Occupancy,
    pub(crate) feed_bytes: u64,
    staged_bytes: u64,
    pub(crate) statistics: Statistics,
    pub(crate) finished_hash: Option<(u64, u64)>,
}

impl Summary {
    pub(crate) fn of(partition: &Partition) -> Summary {
        Summary {
            applied_index: partition.applied_index(),
            applied_stamp_ms: partition.applied_stamp_ms(),
            clock_offset_ms: partition.clock_offset_ms(),
            memory_bytes: partition.memory_bytes(),
            occupancy: partition.storage().occupancy(),
            feed_bytes: partition.feed().bytes(),
            staged_bytes: partition.storage().staged_bytes(),
            statistics: partition.statistics(),
            finished_hash: partition.finished_hash(),
        }
    }
}

/// What a job brings back: its own result, and those of the partition's background work.
pub(crate) struct Results {
    pub(crate) own: Output,
    pub(crate) listings: Vec<(ListingId, Value)>,
    pub(crate) chunks: Vec<Encoded>,
}

type Adjustment = Box<dyn FnOnce(&mut Partition) + Send>;

pub struct Loan {
    /// `None` while the partition is in quarantine.
    job: Option<JobId>,
    pub(crate) borrower: Borrower,
    /// The request that the job runs. The queue of scripts knows its own.
    pub(crate) culprit: Option<Culprit>,
    summary: Summary,
    overdue_ns: u64,
    /// How long the job may take.
    allowed_ns: u64,
    /// Whether the job was overdue, so that the replica gave up leading.
    pub(crate) is_reported: bool,
    /// The streams that wait for the partition.
    streams: Origins,
    adjustments: Vec<Adjustment>,
    notices: Vec<(Module, Notice)>,
}

impl Loan {
    fn new(job: Option<JobId>, borrower: Borrower, summary: Summary, overdue_ns: u64) -> Box<Loan> {
        Box::new(Loan {
            job,
            borrower,
            culprit: None,
            summary,
            overdue_ns,
            allowed_ns: 0,
            is_reported: false,
            streams: Origins::default(),
            adjustments: Vec::new(),
            notices: Vec::new(),
        })
    }

    pub(crate) fn job(&self) -> Option<JobId> {
        self.job
    }

    pub(crate) fn has_waiting_streams(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Tells the modules and the streams that the partition is back.
    pub(crate) fn announce_return(mut self, group: GroupId, env: &mut Env<'_>) {
        env.shared.calls.extend(self.notices.into_iter().map(|(to, notice)| Call::Notice(to, notice)));
        env.notify_all(Notice::Returned { group });
        self.streams.resume(group, env);
    }
}

impl Holding {
    pub(crate) fn exists(&self) -> bool {
        !matches!(self, Holding::Absent)
    }

    #[inline]
    pub(crate) fn here(&self) -> Option<&Partition> {
        if let Holding::Here(partition) = self { Some(partition) } else { None }
    }

    #[inline]
    pub(crate) fn here_mut(&mut self) -> Option<&mut Partition> {
        if let Holding::Here(partition) = self { Some(partition) } else { None }
    }

    /// Leaves [`Holding::Absent`].
    pub(crate) fn take(&mut self) -> Option<Box<Partition>> {
        match core::mem::replace(self, Holding::Absent) {
            Holding::Here(partition) => Some(partition),
            Holding::Absent | Holding::Lent(_) => None,
        }
    }

    /// The figures are current if the partition is here, and otherwise as of the start of the loan.
    pub(crate) fn summary(&self) -> Option<Summary> {
        self.figure(Summary::of, |summary| *summary)
    }

    #[inline]
    pub(crate) fn applied_index(&self) -> Option<u64> {
        self.figure(Partition::applied_index, |summary| summary.applied_index)
    }

    #[inline]
    pub(crate) fn clock_offset_ms(&self) -> Option<u64> {
        self.figure(Partition::clock_offset_ms, |summary| summary.clock_offset_ms)
    }

    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        self.figure(Partition::memory_bytes, |summary| summary.memory_bytes)
    }

    #[inline]
    pub(crate) fn occupancy(&self) -> Option<Occupancy> {
        self.figure(|partition| partition.storage().occupancy(), |summary| summary.occupancy)
    }

    pub(crate) fn feed_bytes(&self) -> Option<u64> {
        self.figure(|partition| partition.feed().bytes(), |summary| summary.feed_bytes)
    }

    pub(crate) fn staged_bytes(&self) -> u64 {
        self.figure(|partition| partition.storage().staged_bytes(), |summary| summary.staged_bytes)
            .unwrap_or(0)
    }

    pub(crate) fn assert_invariants(&self) {
        match self {
            Holding::Absent => {}
            Holding::Here(partition) => partition.assert_invariants(),
            Holding::Lent(loan) => loan.streams.assert_invariants(),
        }
    }

    #[inline]
    fn figure<T>(&self, here: impl FnOnce(&Partition) -> T, lent: impl FnOnce(&Summary) -> T) -> Option<T> {
        match self {
            Holding::Absent => None,
            Holding::Here(partition) => Some(here(partition)),
            Holding::Lent(loan) => Some(lent(&loan.summary)),
        }
    }

    /// Whether a job has had the partition for so long that its worker is presumed stuck.
    pub fn is_overdue(&self, now_ns: u64) -> bool {
        matches!(self, Holding::Lent(loan) if now_ns >= loan.overdue_ns)
    }

    pub(crate) fn is_lent_to(&self, job: JobId) -> bool {
        matches!(self, Holding::Lent(loan) if loan.job == Some(job))
    }

    /// Runs `attempt` on a worker. The partition must be here. A [metered](Terms::metered) attempt that has lacked memory returns `None`,
    /// and is repeated.
    pub(crate) fn lend<T: Send + 'static>(
        &mut self,
        group: GroupId,
        keyspace: KeyspaceId,
        Terms { borrower, cost_ns, chunk_count, claim }: Terms,
        env: &mut Env<'_>,
        mut attempt: impl FnMut(&mut Partition) -> Option<T> + Send + 'static,
    ) -> JobId {
        let partition = self.take().expect("only a partition that is here can be lent");
        let summary = Summary::of(&partition);
        let chunk_bytes = env.shared.options.checkpoint_chunk_bytes.min(CHUNK_BYTES);
        let mut lent = Some(partition);
        let mut background = None;
        let mut work = move || {
            let partition = lent.as_mut().expect("a job ends once");
            background.get_or_insert_with(|| {
                let chunks = encode_ahead(partition, chunk_count, chunk_bytes);
                (chunks, catch_up_on_background_work(partition))
            });
            let own = Output::of(attempt(partition)?);
            let (chunks, listings) = background.take()?;
            Some((lent.take()?, Results { own, listings, chunks }))
        };
        let owner = Owner::Replica(group);
        let lane = Lane::Loans(keyspace);
        let jobs = &mut env.shared.jobs;
        let job = match claim {
            Some(claim) => jobs.submit_metered(owner, lane, cost_ns, claim, work),
            None => {
                jobs.submit(owner, lane, cost_ns, move || work().expect("only a metered job is repeated"))
            }
        };
        *self = Holding::Lent(Loan::new(Some(job), borrower, summary, 0));
        self.allow(loan_overdue_ns(cost_ns, env) - env.now_ns(), group, env);
        job
    }

    /// Gives the job that has the partition so much more time, and counts all of its time from now.
    fn allow(&mut self, more_ns: u64, group: GroupId, env: &mut Env<'_>) {
        let Holding::Lent(loan) = self else { unreachable!("the caller found it lent") };
        loan.allowed_ns = loan.allowed_ns.saturating_add(more_ns);
        loan.overdue_ns = env.now_ns().saturating_add(loan.allowed_ns);
        env.shared.timers.set(TimerKey::Replica(group, ReplicaTimer::Loan), loan.overdue_ns);
    }

    /// Extends the loan that has just begun, because its job runs a script, which may use its whole time limit.
    pub fn allow_for_script(&mut self, group: GroupId, env: &mut Env<'_>) {
        self.allow(env.shared.options.script_limits.time_ms().saturating_mul(MS), group, env);
    }

    /// Records the request for which the loan has just begun.
    pub fn attribute(&mut self, culprit: Culprit) {
        let Holding::Lent(loan) = self else { unreachable!("the caller has just lent it") };
        loan.culprit = Some(culprit);
    }

    /// Keeps a job from becoming overdue while it waits for memory.
    pub fn excuse_wait(&mut self, job: JobId, group: GroupId, env: &mut Env<'_>) {
        if self.is_lent_to(job) && !self.is_overdue(env.now_ns()) {
            self.allow(0, group, env);
        }
    }

    /// Takes the partition back from the output of the job that has it.
    pub(crate) fn take_back(
        &mut self,
        group: GroupId,
        output: Output,
        env: &mut Env<'_>,
    ) -> (Box<Loan>, Results) {
        let (partition, results): (Box<Partition>, Results) = output.take();
        env.shared.timers.cancel(TimerKey::Replica(group, ReplicaTimer::Loan));
        (self.put_back(partition), results)
    }

    /// Takes away a partition whose state is lost. To the other components, this is a loan that is overdue.
    pub(crate) fn withdraw(&mut self, summary: Summary) -> Box<Partition> {
        let partition = self.take().expect("an entry fails while the partition is here");
        *self = Holding::Lent(Loan::new(None, Borrower::Quarantine, summary, 0));
        partition
    }

    /// Sets the time from which commands no longer expect the partition back.
    pub(crate) fn set_overdue_at(&mut self, overdue_ns: u64) {
        if let Holding::Lent(loan) = self {
            loan.overdue_ns = overdue_ns;
        }
    }

    /// Ends a loan, and makes the adjustments that have waited.
    pub(crate) fn put_back(&mut self, mut partition: Box<Partition>) -> Box<Loan> {
        let Holding::Lent(mut loan) = core::mem::replace(self, Holding::Absent) else {
            unreachable!("the loan was just matched");
        };
        assert!(partition.applied_index() >= loan.summary.applied_index, "a job never undoes an entry");
        loan.adjustments.drain(..).for_each(|adjust| adjust(&mut partition));
        *self = Holding::Here(partition);
        loan
    }

    /// Whether the partition is away. If so, the stream is resumed when it returns.
    #[inline]
    pub(crate) fn waits_for_return(&mut self, origin: Origin) -> bool {
        let Holding::Lent(loan) = self else { return false };
        loan.streams.insert(origin);
        true
    }

    /// Lets the streams and modules that wait look again, because the leader has changed or the replica is stopping.
    pub(crate) fn resume_waiters(&mut self, group: GroupId, env: &mut Env<'_>) {
        if let Holding::Lent(loan) = self {
            loan.streams.resume(group, env);
            env.shared.calls.extend(loan.notices.drain(..).map(|(to, notice)| Call::Notice(to, notice)));
        }
    }

    /// Changes the partition's local settings, now or when it returns.
    pub fn adjust(&mut self, change: impl FnOnce(&mut Partition) + Send + 'static) {
        match self {
            Holding::Absent => {}
            Holding::Here(partition) => change(partition),
            Holding::Lent(loan) => loan.adjustments.push(Box::new(change)),
        }
    }

    /// Delivers a notice again when the partition, which must be away, may have returned.
    pub fn postpone(&mut self, module: Module, notice: Notice) {
        let Holding::Lent(loan) = self else { unreachable!("the caller found it lent") };
        // A quarantine can last for days. A message may be lost in any case, so its sender repeats it.
        let is_full =
            matches!(loan.borrower, Borrower::Quarantine) && loan.notices.len() >= QUARANTINE_NOTICES_MAX;
        if !(is_full && matches!(notice, Notice::Message { .. })) {
            loan.notices.push((module, notice));
        }
    }

    /// Logs, once for each loan, that its job is overdue. Returns whether the partition is still away.
    pub(crate) fn report_overdue(&mut self, group: GroupId, env: &mut Env<'_>) -> bool {
        let Holding::Lent(loan) = self else { return false };
        if !core::mem::replace(&mut loan.is_reported, true) {
            let message = String::from("a job is overdue; this replica gives up leading until the job ends");
            env.log(LogLevel::Warn, "job", Some(group), message);
        }
        true
    }
}
