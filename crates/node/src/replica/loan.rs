//! Lends a replica's partition to a job.
//!
//! While the partition is away, the protocol keeps running. Deliveries queue, and commands, checkpoints and other modules wait for it.
//! A loan begins only in a flush, so a partition that has returned stays until the batch's notices and commands have had their turn.
//!
//! Invariant: lending changes no result. It only delays.

use keypact_data::{ListingId, Partition, Statistics};
use keypact_resp::Value;

use super::Replica;
use super::checkpoint::{Encoded, encode_ahead};
use super::maintenance::catch_up_on_background_work;
use super::origins::Origins;
use super::requests::Origin;
use crate::LogLevel;
use crate::api::job::JobId;
use crate::catalog::{DEFAULT_KEYSPACE, KeyspaceId};
use crate::env::{Call, Env, MS};
use crate::jobs::{Lane, Output, Owner};
use crate::notices::{Module, Notice};
use crate::timers::{ReplicaTimer, TimerKey};

/// A job is overdue after [`crate::NodeOptions::job_timeout_ms`] plus this multiple of its estimate.
const ESTIMATE_FACTOR: u64 = 4;
/// How often a leader with an overdue job tries to hand over.
const STEP_DOWN_NS: u64 = 1_000 * MS;
/// The staging of effects may pause for this long, for a checkpoint, and still count as progress.
const STAGING_PAUSE_NS: u64 = 10_000 * MS;

/// Where a replica's partition is.
pub(super) enum Holding {
    /// The catalog and gossip have none.
    Absent,
    Here(Box<Partition>),
    Lent(Box<Loan>),
}

/// The figures of a partition that are needed while it is away.
#[derive(Clone, Copy)]
pub(super) struct Summary {
    pub(super) applied_index: u64,
    pub(super) applied_stamp_ms: u64,
    pub(super) clock_offset_ms: u64,
    pub(super) memory_bytes: u64,
    pub(super) feed_bytes: u64,
    pub(super) statistics: Statistics,
    pub(super) finished_hash: Option<(u64, u64)>,
}

impl Summary {
    fn of(partition: &Partition) -> Summary {
        Summary {
            applied_index: partition.applied_index(),
            applied_stamp_ms: partition.applied_stamp_ms(),
            clock_offset_ms: partition.clock_offset_ms(),
            memory_bytes: partition.memory_bytes(),
            feed_bytes: partition.feed_bytes(),
            statistics: partition.statistics(),
            finished_hash: partition.finished_hash(),
        }
    }
}

/// What a job brings back: its own result, and those of the partition's background work.
struct Returned {
    partition: Box<Partition>,
    result: Output,
    listings: Vec<(ListingId, Value)>,
    chunks: Vec<Encoded>,
}

type Adjustment = Box<dyn FnOnce(&mut Partition) + Send>;
type Continuation = Box<dyn FnOnce(&mut Replica, Output, &mut Env<'_>) + Send>;

pub(super) struct Loan {
    job: JobId,
    on_return: Continuation,
    summary: Summary,
    overdue_ns: u64,
    is_reported: bool,
    /// The streams that wait.
    streams: Origins,
    adjustments: Vec<Adjustment>,
    notices: Vec<(Module, Notice)>,
}

impl Holding {
    pub(super) fn exists(&self) -> bool {
        !matches!(self, Holding::Absent)
    }

    #[inline]
    pub(super) fn here(&self) -> Option<&Partition> {
        if let Holding::Here(partition) = self { Some(partition) } else { None }
    }

    #[inline]
    pub(super) fn here_mut(&mut self) -> Option<&mut Partition> {
        if let Holding::Here(partition) = self { Some(partition) } else { None }
    }

    /// Leaves [`Holding::Absent`].
    pub(super) fn take(&mut self) -> Option<Box<Partition>> {
        match core::mem::replace(self, Holding::Absent) {
            Holding::Here(partition) => Some(partition),
            Holding::Absent | Holding::Lent(_) => None,
        }
    }

    /// Current if the partition is here; otherwise as of the start of the loan.
    pub(super) fn summary(&self) -> Option<Summary> {
        self.figure(Summary::of, |summary| *summary)
    }

    #[inline]
    pub(super) fn applied_index(&self) -> Option<u64> {
        self.figure(Partition::applied_index, |summary| summary.applied_index)
    }

    #[inline]
    pub(super) fn clock_offset_ms(&self) -> Option<u64> {
        self.figure(Partition::clock_offset_ms, |summary| summary.clock_offset_ms)
    }

    pub(super) fn memory_bytes(&self) -> Option<u64> {
        self.figure(Partition::memory_bytes, |summary| summary.memory_bytes)
    }

    pub(super) fn feed_bytes(&self) -> Option<u64> {
        self.figure(Partition::feed_bytes, |summary| summary.feed_bytes)
    }

    pub(super) fn assert_invariants(&self) {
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
}

impl Replica {
    #[inline]
    pub(crate) fn is_lent(&self) -> bool {
        matches!(self.partition, Holding::Lent(_))
    }

    /// Whether a job has had the partition for so long that its worker is presumed stuck.
    pub(crate) fn is_overdue(&self, now_ns: u64) -> bool {
        matches!(&self.partition, Holding::Lent(loan) if now_ns >= loan.overdue_ns)
    }

    /// Whether the replica waits for jobs that can be expected to end.
    pub(crate) fn is_working(&self, now_ns: u64) -> bool {
        if let Some(state) = self.adapter.own_state() {
            return state.is_working(now_ns);
        }
        let is_staging = self.scripts.is_staging_since(now_ns.saturating_sub(STAGING_PAUSE_NS));
        (self.is_lent() || self.has_backlog() || is_staging || self.reads_at_work.is_working(now_ns))
            && !self.is_overdue(now_ns)
    }

    pub(super) fn keyspace(&self) -> KeyspaceId {
        self.descriptor.as_ref().map_or(DEFAULT_KEYSPACE, |descriptor| descriptor.keyspace)
    }

    /// When a job of this cost that is submitted now becomes overdue.
    pub(crate) fn overdue_ns(cost_ns: u64, env: &Env<'_>) -> u64 {
        let allowed_ns = env.shared.options.job_timeout_ms.saturating_mul(MS);
        env.now_ns().saturating_add(allowed_ns).saturating_add(cost_ns.saturating_mul(ESTIMATE_FACTOR))
    }

    /// Runs `work` on a worker, and `on_return` with its result unless the replica is dropped first. The partition must be here.
    pub(super) fn lend<T: Send + 'static>(
        &mut self,
        cost_ns: u64,
        env: &mut Env<'_>,
        work: impl FnOnce(&mut Partition) -> T + Send + 'static,
        on_return: impl FnOnce(&mut Replica, T, &mut Env<'_>) + Send + 'static,
    ) -> JobId {
        let mut partition = self.partition.take().expect("only a partition that is here can be lent");
        let (summary, overdue_ns) = (Summary::of(&partition), Replica::overdue_ns(cost_ns, env));
        let (owner, lane) = (Owner::Replica(self.group), Lane::Loans(self.keyspace()));
        let chunk_count = self.chunks_to_encode(cost_ns, env);
        let job = env.shared.jobs.submit(owner, lane, cost_ns, move || {
            let chunks = encode_ahead(&mut partition, chunk_count);
            let listings = catch_up_on_background_work(&mut partition);
            let result = Output::of(work(&mut partition));
            Returned { partition, listings, result, chunks }
        });
        self.partition = Holding::Lent(Box::new(Loan {
            job,
            on_return: Box::new(|replica, result, env| on_return(replica, result.take(), env)),
            summary,
            overdue_ns,
            is_reported: false,
            streams: Origins::default(),
            adjustments: Vec::new(),
            notices: Vec::new(),
        }));
        env.shared.timers.set(TimerKey::Replica(self.group, ReplicaTimer::Loan), overdue_ns);
        job
    }

    /// The job that has just borrowed the partition runs a script, which may use its whole time limit.
    pub(crate) fn allow_for_script(&mut self, env: &mut Env<'_>) {
        let Holding::Lent(loan) = &mut self.partition else { unreachable!("it was just lent") };
        let limit_ns = env.shared.options.script_limits.time_ms().saturating_mul(MS);
        loan.overdue_ns = loan.overdue_ns.saturating_add(limit_ns);
        env.shared.timers.set(TimerKey::Replica(self.group, ReplicaTimer::Loan), loan.overdue_ns);
    }

    /// Lends the partition for a module, which gets the result as [`Notice::JobDone`], or [`Notice::Leadership`] if the replica is dropped.
    pub(crate) fn lend_for<T: Send + 'static>(
        &mut self,
        (module, tag): (Module, u64),
        cost_ns: u64,
        env: &mut Env<'_>,
        work: impl FnOnce(&mut Partition) -> T + Send + 'static,
    ) {
        self.lend(cost_ns, env, work, move |_, result, env| {
            env.notify(module, Notice::JobDone { tag, output: Output::of(result) })
        });
    }

    /// Takes the result of a job. It may be one of an earlier replica of the group.
    pub(crate) fn on_job_done(&mut self, job: JobId, output: Output, env: &mut Env<'_>) {
        if self.adapter.own_state().is_some() {
            self.drive(env, |adapter, fx| {
                adapter.own_state_mut().map(|state| state.on_job_done(job, output, fx))
            });
            return;
        }
        if !matches!(&self.partition, Holding::Lent(loan) if loan.job == job) {
            return self.on_read_done(job, output, env);
        }
        let Returned { mut partition, listings, result, chunks } = output.take();
        let Holding::Lent(mut loan) = core::mem::replace(&mut self.partition, Holding::Absent) else {
            unreachable!("the loan was just matched");
        };
        assert!(partition.applied_index() >= loan.summary.applied_index, "a job never undoes an entry");
        loan.adjustments.into_iter().for_each(|adjust| adjust(&mut partition));
        self.partition = Holding::Here(partition);
        env.shared.timers.cancel(TimerKey::Replica(self.group, ReplicaTimer::Loan));
        self.continue_checkpoint(chunks, env);
        listings.into_iter().for_each(|(id, value)| self.end_listing(id, value, env));
        (loan.on_return)(self, result, env);
        if loan.is_reported && !self.is_bypassed && !env.shared.is_leaving {
            self.drive(env, |adapter, fx| adapter.rejoin(fx));
        }
        self.behind_since_ns = None;
        self.locks.reexamine();
        self.advance(env);
        // A module may borrow the partition again before the next flush.
        self.advance_locks(env);
        env.shared.calls.extend(loan.notices.into_iter().map(|(to, notice)| Call::Notice(to, notice)));
        env.notify_all(Notice::Returned { group: self.group });
        loan.streams.resume(self.group, env);
    }

    /// Whether the partition is away. If so, the stream is resumed when it returns.
    #[inline]
    pub(super) fn waits_for_return(&mut self, origin: Origin) -> bool {
        let Holding::Lent(loan) = &mut self.partition else { return false };
        loan.streams.insert(origin);
        true
    }

    /// Lets the streams and modules that wait look again, because the leader has changed or the replica is stopping.
    pub(super) fn resume_loan_waiters(&mut self, env: &mut Env<'_>) {
        if let Holding::Lent(loan) = &mut self.partition {
            loan.streams.resume(self.group, env);
            env.shared.calls.extend(loan.notices.drain(..).map(|(to, notice)| Call::Notice(to, notice)));
        }
    }

    /// Changes the partition's local settings, now or when it returns.
    pub(crate) fn adjust(&mut self, change: impl FnOnce(&mut Partition) + Send + 'static) {
        match &mut self.partition {
            Holding::Absent => {}
            Holding::Here(partition) => change(partition),
            Holding::Lent(loan) => loan.adjustments.push(Box::new(change)),
        }
    }

    /// Delivers a notice again when the partition, which must be away, may have returned.
    pub(crate) fn postpone(&mut self, module: Module, notice: Notice) {
        let Holding::Lent(loan) = &mut self.partition else { unreachable!("the caller found it lent") };
        loan.notices.push((module, notice));
    }

    /// A leader whose worker is stuck still sends heartbeats, so nobody else would replace it.
    pub(super) fn on_loan_overdue(&mut self, env: &mut Env<'_>) {
        let Holding::Lent(loan) = &mut self.partition else { return };
        if !core::mem::replace(&mut loan.is_reported, true) {
            let message = String::from("a job is overdue; this replica gives up leading until the job ends");
            env.log(LogLevel::Warn, "job", Some(self.group), message);
        }
        let peers = &env.shared.peers;
        let alive: Vec<_> = peers.others().filter(|peer| peers.is_alive(*peer)).chain([self.node]).collect();
        self.drive(env, |adapter, fx| adapter.bypass(&alive, false, fx));
        let again_ns = env.now_ns() + STEP_DOWN_NS;
        env.shared.timers.set(TimerKey::Replica(self.group, ReplicaTimer::Loan), again_ns);
    }
}
