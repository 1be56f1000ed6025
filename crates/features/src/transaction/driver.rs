//! Runs one client's transaction at the client's node: plans attempts, retries them, and enforces the deadline.

use std::sync::Arc;

use keypact_catalog::{Attachment, CATALOG, coordinators};
use keypact_data::internal::account::{Purpose, Reservation};
use keypact_data::transaction::Request;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::errors;
use keypact_shared::jobs::{Claim, Lane, Owner};
use keypact_support::units::MS;

use super::attempt::Attempt;
use super::barriers::Barriers;
use super::computation::Computed;
use super::link::live_leader;
use super::marker::{Finding, Marker};
use super::message::{AttemptId, Response};
use super::plan::{Obstacle, covers_keyspace};
use super::planning::{self, Planned};
use super::shares::Shares;
use super::{Common, tag};
use crate::command::Caller;

/// The pause before a retry doubles up to 2 to this power, in milliseconds.
const BACKOFF_DOUBLINGS: u16 = 5;
/// From this many failed attempts on, only slow disks extend the deadline, which otherwise counts from the first failure.
const FAILURES_MAX: u16 = 5;

/// Waiting for a relocation's fence extends the deadline for this long, like that of a held command.
const FENCE_PATIENCE_NS: u64 = 10_000 * MS;

/// Work with the coordinator logs up to twice as many records in turn as the rest of a transaction. That includes its creation, its
/// election and the first records of its term.
const COORDINATOR_PATIENCE_FACTOR: u64 = 3;
/// Usually only the evaluation shows that a transaction needs a coordinator. One that takes this long to get there does not wait for that.
const SLOW_LOCKING_NS: u64 = 1_000 * MS;

/// How an attempt ends.
pub(super) enum Ending {
    Committed(Value),
    /// The token was known.
    Repeated(Value),
    Aborted(Value),
    Uncertain,
    /// The rest have applied nothing, and are retried.
    Conflict,
    NoCoordinator,
    /// Other transactions hold the memory for its values.
    ShortOfMemory(Lane, Claim),
    Failed,
}

enum DriverPhase {
    Waiting {
        until_ns: u64,
    },
    /// A job is making the plan.
    Planning,
    /// It holds neither memory nor locks, and waits for its turn.
    AwaitingMemory,
    Locked(Box<Attempt>),
    Divided(Box<Shares>),
    /// The outcome was not reported, so the attempt's marker is looked up.
    InDoubt(Box<Attempt>),
    /// Committed, but not known to be applied in every partition.
    Applying(Box<Barriers>),
    Done,
}

pub(super) struct Driver {
    id: AttemptId,
    caller: Caller,
    /// The epoch of a follower's connection. A remainder has none, because the rest of its request is applied.
    attachment: Option<Attachment>,
    /// The stream of its [markers](super::marker).
    pub(super) slot: u64,
    /// Set if it runs a share of another driver's request, which gets the reply under this tag.
    parent_tag: Option<u64>,
    request: Arc<Request>,
    /// A job's plan for the next attempt.
    planned: Option<Box<Planned>>,
    state: DriverPhase,
    /// The memory for the values that its attempts carry between rounds, if those are large.
    memory: Option<Reservation>,
    arrived_ns: u64,
    /// When the request arrived, or last showed progress. The deadline counts from then.
    progress_ns: u64,
    /// The group without a leader that keeps attempts from starting, and since when.
    leaderless: Option<(GroupId, u64)>,
    /// How many attempts have failed, and when the first did.
    failures: Option<(u16, u64)>,
    /// The last attempt that a relocation stopped. The pauses between later ones start from the shortest.
    fenced_attempt: u16,
    /// Only the first plan counts as progress, because every retry makes another.
    has_planned: bool,
    is_ordered: bool,
    needs_coordinator: bool,
}

impl Driver {
    pub(super) fn new(
        cx: &Services<'_>,
        (number, slot): (u64, u64),
        caller: Caller,
        parent_tag: Option<u64>,
        request: Request,
    ) -> Driver {
        Driver {
            id: AttemptId { node: cx.id(), boot_id: cx.boot_id(), driver: number, attempt: 0 },
            caller,
            attachment: cx.connections().attachment(caller.session).filter(|_| parent_tag.is_none()),
            slot,
            parent_tag,
            request: Arc::new(request),
            planned: None,
            state: DriverPhase::Waiting { until_ns: 0 },
            memory: None,
            arrived_ns: cx.now_ns(),
            progress_ns: cx.now_ns(),
            leaderless: None,
            failures: None,
            fenced_attempt: 0,
            has_planned: false,
            is_ordered: false,
            needs_coordinator: false,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.state, DriverPhase::Done)
    }

    pub(super) fn caller(&self) -> Caller {
        self.caller
    }

    /// The catalog has changed, so what waits for it need not wait longer.
    pub(super) fn follow_catalog(&mut self, cx: &mut Services<'_>, common: &mut Common) {
        match &mut self.state {
            DriverPhase::Waiting { until_ns } => {
                *until_ns = 0;
                self.wake(cx, common);
            }
            DriverPhase::Applying(barriers) => barriers.submit(cx),
            _ => {}
        }
    }

    /// Starts the next attempt if it is due, or looks for the confirmation that barriers wait for.
    pub(super) fn wake(&mut self, cx: &mut Services<'_>, common: &mut Common) {
        match self.state {
            DriverPhase::Waiting { until_ns } if cx.now_ns() < until_ns => self.wait(cx, until_ns),
            DriverPhase::Waiting { .. } if cx.now_ns() < cx.holds().transactions_until_ns => {
                self.wait(cx, cx.now_ns() + MS)
            }
            DriverPhase::Waiting { .. } => {
                let ending = self.start(cx, common).unwrap_or_else(|group| self.await_leader(cx, group));
                self.end(cx, common, ending);
            }
            DriverPhase::Applying(ref mut barriers) => {
                let ending = barriers.poll(cx);
                self.end(cx, common, ending);
            }
            _ => {}
        }
    }

    pub(super) fn planned(&mut self, cx: &mut Services<'_>, common: &mut Common, planned: Planned) {
        assert!(matches!(self.state, DriverPhase::Planning), "a driver waits for its plan");
        if !self.has_planned {
            self.has_planned = true;
            self.progress_ns = cx.now_ns();
        }
        self.planned = Some(Box::new(planned));
        self.state = DriverPhase::Waiting { until_ns: 0 };
        self.wake(cx, common);
    }

    /// Starts the next attempt with the memory that the last one lacked.
    pub(super) fn on_memory(&mut self, cx: &mut Services<'_>, common: &mut Common, memory: Reservation) {
        assert!(matches!(self.state, DriverPhase::AwaitingMemory), "a driver waits for its memory");
        self.memory = Some(memory);
        self.progress_ns = cx.now_ns();
        self.state = DriverPhase::Waiting { until_ns: 0 };
        self.wake(cx, common);
    }

    fn wait(&mut self, cx: &mut Services<'_>, until_ns: u64) {
        self.state = DriverPhase::Waiting { until_ns };
        super::wake_by(cx, tag::RETRY, until_ns);
    }

    fn await_leader(&mut self, cx: &mut Services<'_>, group: GroupId) -> Option<Ending> {
        self.leaderless.take_if(|(earlier, _)| *earlier != group);
        let (_, since_ns) = *self.leaderless.get_or_insert((group, cx.now_ns()));
        self.wait(cx, cx.now_ns() + 10 * MS);
        let hold_ms = cx.options().config.hold_ms + cx.peers().delays.patience_ms();
        // Creating a database or the coordinator takes several commits and an election, so only the deadline limits that.
        let is_late = group != CATALOG && cx.now_ns() > since_ns + hold_ms * MS;
        is_late.then(|| Ending::Aborted(cx.no_leader_error(group)))
    }

    /// Whether it covers a database in which a new keyspace may be in use already, although the local catalog has no route to it.
    fn may_miss_keyspace(&self, cx: &Services<'_>) -> bool {
        // An edge may stay offline, so its reads do not wait.
        cx.catalog().routes().is_creating_keyspace()
            && cx.leases().catalog_confirmed_ns() < Some(self.arrived_ns)
            && covers_keyspace(&self.request)
            && (!cx.options().location.is_edge() || self.is_write())
    }

    /// The error is a group that must have a leader first.
    fn start(&mut self, cx: &mut Services<'_>, common: &mut Common) -> Result<Option<Ending>, GroupId> {
        if self.may_miss_keyspace(cx) {
            cx.confirm_catalog();
            return Err(CATALOG);
        }
        let planned = self.planned.take();
        let Some(plan) = planning::obtain(cx, self.id.driver, &self.request, planned) else {
            self.state = DriverPhase::Planning;
            return Ok(None);
        };
        let mut plan = match plan {
            _ if cx.catalog().routes().restoring().is_cluster => {
                return Ok(Some(Ending::Aborted(errors::loading())));
            }
            _ if self.attachment.is_some_and(|attachment| attachment.is_fenced(cx.catalog())) => {
                return Ok(Some(Ending::Aborted(errors::fenced())));
            }
            _ if self.id.attempt == u16::MAX => return Ok(Some(self.time_out(cx))),
            Ok(plan) if plan.claims.keys().any(|group| cx.catalog().restores(*group)) => {
                return Ok(Some(Ending::Aborted(errors::loading())));
            }
            Ok(plan) => plan,
            Err(Obstacle::Refused(error)) => return Ok(Some(Ending::Aborted(error))),
            Err(Obstacle::NoDatabase(database)) => {
                cx.ensure_database(database);
                return Err(CATALOG);
            }
        };
        if self.attachment.is_some()
            && let Some(group) =
                plan.claims.keys().find(|group| cx.catalog().followers().awaits_late_fence(**group))
        {
            return Err(*group);
        }
        // The new id precedes every call, so that late responses to an earlier attempt match nothing.
        self.id.attempt += 1;
        if !plan.needs_locks {
            self.state =
                DriverPhase::Divided(Box::new(Shares::start(cx, self.id.driver, &self.request, plan)));
            return Ok(None);
        }
        if self.needs_coordinator {
            let Some(coordinator) = coordinators::group_for(cx.catalog(), plan.claims.keys().copied()) else {
                common.create_coordinator(cx);
                return Err(CATALOG);
            };
            live_leader(cx, coordinator).ok_or(coordinator)?;
        }
        let marker = Marker::add_to(&mut plan, self.id, self.slot, cx);
        let mut attempt =
            Box::new(Attempt::new(cx, self.id, self.caller.session, plan, marker, self.is_ordered)?);
        let ending = attempt.advance(cx, &mut common.link, &self.request);
        self.state = DriverPhase::Locked(attempt);
        self.leaderless = None;
        Ok(ending)
    }

    pub(super) fn respond(
        &mut self,
        cx: &mut Services<'_>,
        common: &mut Common,
        group: GroupId,
        id: AttemptId,
        response: Response,
    ) {
        if let DriverPhase::Locked(attempt) = &mut self.state
            && id == self.id
        {
            let ending = attempt
                .respond(cx, group, response)
                .or_else(|| reserve(&mut self.memory, attempt, cx))
                .or_else(|| attempt.advance(cx, &mut common.link, &self.request));
            self.end(cx, common, ending);
        }
    }

    /// Takes the result of a job between two rounds, unless its attempt has ended.
    pub(super) fn computed(
        &mut self,
        cx: &mut Services<'_>,
        common: &mut Common,
        id: AttemptId,
        result: &mut Option<Computed>,
    ) {
        if let DriverPhase::Locked(attempt) = &mut self.state
            && id == self.id
        {
            self.progress_ns = cx.now_ns();
            let ending = attempt
                .accept(result.take())
                .or_else(|| attempt.advance(cx, &mut common.link, &self.request));
            self.end(cx, common, ending);
        }
    }

    pub(super) fn replied(&mut self, cx: &mut Services<'_>, common: &mut Common, tag: u64, reply: Value) {
        let ending = match &mut self.state {
            DriverPhase::Divided(shares) => {
                shares.replied(cx, self.caller.session, tag, reply, &mut common.remainders)
            }
            DriverPhase::Applying(barriers) => barriers.replied(cx, self.caller.session, tag, &reply),
            DriverPhase::InDoubt(attempt) => {
                match attempt.marker.as_mut().and_then(|it| it.replied(cx, &reply)) {
                    Some(Finding::Committed) => attempt.committed(cx),
                    Some(Finding::Aborted) => Some(Ending::Failed),
                    Some(Finding::Unknown) => Some(Ending::Uncertain),
                    None => None,
                }
            }
            _ => None,
        };
        self.end(cx, common, ending);
    }

    pub(super) fn frames_lost(&mut self, peer: NodeId, now_ns: u64) {
        if let DriverPhase::Locked(attempt) = &mut self.state {
            attempt.frames_lost(peer, now_ns);
        }
    }

    fn is_late(&self, cx: &Services<'_>) -> bool {
        cx.now_ns() > self.progress_ns + cx.options().command_timeout_ms * MS
    }

    /// A transaction logs several records in turn. Slow disks may need until this time for them, which counts as progress.
    fn synced_ns(&self, cx: &Services<'_>) -> u64 {
        let is_committing = matches!(&self.state, DriverPhase::Locked(attempt) if attempt.is_committing());
        let factor = if self.needs_coordinator || is_committing { COORDINATOR_PATIENCE_FACTOR } else { 1 };
        let patience_ms = (factor * cx.peers().delays.patience_ms()).min(2 * cx.options().command_timeout_ms);
        self.arrived_ns + patience_ms * MS
    }

    /// Whether a write has long been waiting for its locks, and has no coordinator. On slow disks, the wait and the creation can each take
    /// a third of the deadline, and the locks must then be taken again.
    fn may_need_new_coordinator(&self, cx: &Services<'_>) -> bool {
        let DriverPhase::Locked(attempt) = &self.state else { return false };
        cx.now_ns() >= self.arrived_ns + SLOW_LOCKING_NS
            && coordinators::group_for(cx.catalog(), attempt.groups()).is_none()
            && self.is_write()
    }

    fn is_write(&self) -> bool {
        self.request.commands.iter().any(|(_, command)| command.spec().is_write())
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, common: &mut Common) {
        self.progress_ns = self.progress_ns.max(match &self.state {
            DriverPhase::Locked(attempt) => attempt.progress_ns(cx, |times| times.leader_ns),
            DriverPhase::Divided(shares) => shares.progress_ns(cx),
            DriverPhase::Applying(barriers) => barriers.progress_ns(cx),
            DriverPhase::InDoubt(attempt) => {
                attempt.marker.as_ref().map_or(0, |marker| marker.progress_ns(cx))
            }
            // Those that hold the memory have deadlines of their own.
            DriverPhase::AwaitingMemory => cx.now_ns(),
            DriverPhase::Waiting { .. } | DriverPhase::Planning | DriverPhase::Done => 0,
        });
        self.progress_ns = self.progress_ns.max(self.synced_ns(cx).min(cx.now_ns()));
        if self.progress_ns > self.arrived_ns {
            cx.client(self.caller.session).note_progress(self.progress_ns);
        }
        if self.may_need_new_coordinator(cx) {
            common.create_coordinator(cx);
        }
        let is_late = self.is_late(cx);
        let ending = match &mut self.state {
            DriverPhase::Locked(attempt) if !is_late || attempt.is_committing() => {
                attempt.tick(cx, &mut common.link, is_late)
            }
            DriverPhase::Applying(barriers) if !is_late => {
                barriers.submit(cx);
                barriers.poll(cx)
            }
            DriverPhase::InDoubt(attempt) if !is_late => {
                attempt.marker.iter_mut().for_each(|marker| marker.look_up(cx, self.id.driver));
                None
            }
            _ if !is_late => None,
            DriverPhase::InDoubt(_) => Some(Ending::Uncertain),
            DriverPhase::Applying(_) => Some(unapplied(cx)),
            DriverPhase::Divided(_) => Some(Ending::Aborted(cx.write_timeout_error())),
            _ => Some(self.time_out(cx)),
        };
        self.end(cx, common, ending);
    }

    /// Waits for the switch or the thaw. This node's catalog may be behind, so it also tries again from time to time.
    fn await_fence(&mut self, cx: &mut Services<'_>) {
        self.progress_ns = self.progress_ns.max(cx.now_ns().min(self.arrived_ns + FENCE_PATIENCE_NS));
        self.failures = None;
        self.fenced_attempt = self.id.attempt;
        self.wait(cx, cx.now_ns() + super::TICK_NS);
    }

    /// Counts a failed attempt. Returns whether to stop retrying.
    fn note_failure(&mut self, cx: &Services<'_>) -> bool {
        let synced_ns = self.synced_ns(cx);
        let (count, first_ns) = self.failures.get_or_insert((0, cx.now_ns()));
        *count = count.saturating_add(1);
        *count >= FAILURES_MAX
            && cx.now_ns() > synced_ns.max(*first_ns) + cx.options().command_timeout_ms * MS
    }

    fn time_out(&self, cx: &mut Services<'_>) -> Ending {
        Ending::Aborted(match self.leaderless {
            Some((group, _)) => cx.no_leader_error(group),
            _ => Value::error(
                "TRYAGAIN",
                "the transaction's keys stayed locked or unavailable until the timeout; nothing was applied; see TXN LIST",
            ),
        })
    }

    /// Returns the ending, unless the attempt has more to wait for.
    fn end_attempt(&mut self, cx: &mut Services<'_>, common: &mut Common, ending: Ending) -> Option<Ending> {
        assert!(!self.is_done(), "a transaction is answered once");
        let state = core::mem::replace(&mut self.state, DriverPhase::Done);
        let attempt = match state {
            DriverPhase::Locked(mut attempt) => {
                attempt.release(cx, &mut common.link);
                if let (Ending::Uncertain, Some(marker), false) =
                    (&ending, &mut attempt.marker, self.is_late(cx))
                {
                    marker.look_up(cx, self.id.driver);
                    debug_assert!(
                        attempt.is_committing(),
                        "only an attempt that asked to commit can be in doubt"
                    );
                    self.state = DriverPhase::InDoubt(attempt);
                    return None;
                }
                attempt
            }
            DriverPhase::InDoubt(attempt) => attempt,
            _ => return Some(ending),
        };
        if matches!(ending, Ending::Failed) && attempt.meets_fence(cx) {
            self.await_fence(cx);
            return None;
        }
        match attempt.barriers(&ending) {
            barriers if barriers.is_empty() => Some(ending),
            _ if self.is_late(cx) => Some(unapplied(cx)),
            barriers => {
                let barriers = Barriers::start(cx, self.id.driver, barriers, attempt.witnesses(), ending);
                self.state = DriverPhase::Applying(Box::new(barriers));
                None
            }
        }
    }

    fn end(&mut self, cx: &mut Services<'_>, common: &mut Common, ending: Option<Ending>) {
        let Some(mut ending) = ending.and_then(|ending| self.end_attempt(cx, common, ending)) else { return };
        debug_assert!(self.is_done(), "the attempt is gone before its driver answers or starts another");
        if matches!(ending, Ending::Failed) && self.note_failure(cx) {
            ending = self.time_out(cx);
        }
        let stats = &mut common.stats;
        let (counter, reply) = match ending {
            Ending::Committed(reply) => (&mut stats.committed, reply),
            Ending::Aborted(reply) if errors::has_code(&reply, "UNCERTAIN") => (&mut stats.uncertain, reply),
            Ending::Aborted(reply) => (&mut stats.aborted, reply),
            Ending::Repeated(reply) => {
                cx.notify(Module::Session, Notice::Repeated(self.caller.session));
                (&mut stats.repeated, reply)
            }
            Ending::Uncertain => {
                cx.counters().uncertain += 1;
                let text = "the commit was not confirmed; the transaction takes effect in all of its partitions or in none";
                (&mut stats.uncertain, Value::error("UNCERTAIN", text))
            }
            Ending::Failed => {
                stats.retries += 1;
                let doublings = (self.id.attempt - 1).saturating_sub(self.fenced_attempt);
                return self.wait(cx, cx.now_ns() + (MS << doublings.min(BACKOFF_DOUBLINGS)));
            }
            Ending::ShortOfMemory(lane, claim) => {
                stats.retries += 1;
                self.memory = None;
                self.state = DriverPhase::AwaitingMemory;
                return self.await_memory(cx, lane, claim);
            }
            Ending::Conflict | Ending::NoCoordinator => {
                stats.retries += 1;
                self.is_ordered |= matches!(ending, Ending::Conflict);
                self.needs_coordinator |= matches!(ending, Ending::NoCoordinator);
                self.state = DriverPhase::Waiting { until_ns: 0 };
                return self.wake(cx, common);
            }
        };
        if let Some(tag) = self.parent_tag {
            return cx.notify(Module::Transactions, Notice::Reply { tag, value: reply });
        }
        *counter += 1;
        cx.reply(self.caller.session, self.caller.seq, reply);
    }

    /// Queues for memory behind the other transactions. The job's result is this driver's id with the reservation.
    fn await_memory(&self, cx: &mut Services<'_>, lane: Lane, claim: Claim) {
        let owner = Owner::Module(Module::Transactions, tag::MEMORY);
        let driver = self.id.driver;
        cx.jobs_mut().submit_in_turn(owner, lane, 0, claim, move |reservation| (driver, reservation));
    }
}

/// Makes `memory` cover the attempt's replies, or else ends the attempt. Waiting while it has them would save nothing.
fn reserve(memory: &mut Option<Reservation>, attempt: &Attempt, cx: &mut Services<'_>) -> Option<Ending> {
    let bytes = attempt.reply_bytes();
    let jobs = cx.jobs();
    if bytes <= jobs.account().small_bytes() {
        return None;
    }
    let reservation = memory.get_or_insert_with(|| jobs.account().open(Purpose::Transactions));
    if jobs.try_grow_in_turn(reservation, bytes) {
        return None;
    }
    // Doubling bounds the number of attempts, because a large transaction runs alone.
    let claim = Claim { purpose: Purpose::Transactions, bytes: bytes.max(2 * reservation.bytes()) };
    Some(Ending::ShortOfMemory(attempt.lane(cx), claim))
}

/// An acknowledgement would promise that the connection's next read sees the transaction, which a follower could not honour.
fn unapplied(cx: &mut Services<'_>) -> Ending {
    cx.counters().uncertain += 1;
    let text = "the transaction is committed, but a partition has not confirmed it in time; it takes effect in all of its partitions";
    Ending::Aborted(Value::error("UNCERTAIN", text))
}
