//! The transactions that hold or await locks at a partition's leader and are not yet prepared.
//!
//! Nothing here is logged. A reservation may end at any time: its transaction then fails to prepare or confirm, and is tried again.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use keypact_catalog::Feature;
use keypact_coordination::two_phase_commit::{Lock, Mode, TransactionId, Work};
use keypact_data::internal::account::{self, Purpose};
use keypact_data::internal::spill::Needs;
use keypact_data::internal::{STAGED_BYTES_MAX, Staging};
use keypact_data::script::Called;
use keypact_data::transaction::{Trial, partition_lock, token_lock};
use keypact_data::{Command, Partition};
use keypact_protocol::{Bug, GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::errors;
use keypact_shared::interpreters::RunId;
use keypact_shared::jobs::progress::Cause;
use keypact_shared::peers::inquiry::Ids;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::link::Link;
use super::message::{AttemptId, Call, Claim, Reply, Response};
use super::proposals::StagedWrites;
use super::round::{self, DiskLimit, Encoding, Evaluated, Round, Start};
use super::runs::{self, Finished, Started};

/// A reservation ends after this many ticks without a renewal. Counting ticks excuses a stall of this node.
const LEASE_TICKS: u32 = 10;
/// Large frames from the driver's node excuse at most this many ticks without a renewal, because they may be other clients'.
const EXCUSED_TICKS_MAX: u32 = 600;
/// Among many keys, one may expire during every attempt. From this attempt on that is tolerated, and exclusive locks hide it.
const TOLERANT_ATTEMPT: u16 = 3;
const RESERVATIONS_MAX: usize = 16_384;
/// A reservation keeps its scripts' commands from further rounds until it has this many.
const CALLED_MAX: usize = 65_536;
/// The space in an entry for a record's header, its marker and its list of writers.
const RECORD_OVERHEAD_BYTES: usize = 1024 + 8 * super::PARTITIONS_MAX;

struct Reservation {
    id: AttemptId,
    /// Until the first round.
    claim: Option<Box<Claim>>,
    /// The claim's keys, and the locks on its token and the partition.
    locks: Vec<Lock>,
    /// `None` before the first round, and while a job has it.
    trial: Option<Trial>,
    /// The time of the first round, which is the trial's.
    started_ms: Option<u64>,
    /// The trial's writes, if they must be staged.
    operations: Option<Bytes>,
    /// The memory of those two, if they are large.
    memory: Option<account::Reservation>,
    commands: Vec<Command>,
    /// The estimated cost of the rounds so far, whose writes each further round repeats.
    spent_ns: u64,
    /// The size of the deletions in its rounds on a full disk.
    deletion_bytes: usize,
    /// Its scripts, while a job runs them.
    scripts: Option<RunId>,
    /// The commands that its scripts have run. They count once it is prepared or confirmed.
    called: Vec<Called>,
    /// The load of the values on disk that its next round needs.
    load: Option<u64>,
    owes_response: bool,
    idle_ticks: u32,
    excused_ticks: u32,
}

impl Reservation {
    /// Nobody wants their result, and they may never end.
    fn kill_scripts(&self, cx: &mut Services<'_>) {
        if let Some(run) = self.scripts {
            cx.interpreters_mut().kill(run);
        }
    }

    /// The values on disk that its next round uses.
    fn needs<'a>(&self, partition: &'a Partition) -> Needs<'a> {
        let mut needs = Needs::new(&partition.storage());
        // The round repeats the earlier writes first.
        self.trial.iter().for_each(|trial| needs.add_trial(trial));
        self.commands.iter().for_each(|command| needs.add(command));
        if let Some(claim) = self.claim.as_ref().filter(|_| self.id.attempt >= TOLERANT_ATTEMPT) {
            claim.keys.iter().for_each(|lock| needs.add_if_expiring(&lock.key));
        }
        needs
    }

    /// An error ends the reservation.
    fn take_round(&mut self, cx: &Services<'_>, group: GroupId, seed: u64) -> Result<Round, Response> {
        let is_out_of_memory = cx.is_out_of_memory(group);
        let start = match self.claim.take() {
            Some(claim) => {
                let replica = cx.replica(group).ok_or(Response::Failed)?;
                let span_revision = replica.ownership.span_revision(replica.core);
                if (claim.is_whole && claim.revision < span_revision)
                    || cx.catalog().is_renumbered_since(group, claim.revision)
                    || cx.may_have_moved_since(group, claim.revision)
                    || cx.catalog().restores(group)
                {
                    return Err(Response::Failed);
                }
                let tolerates_expiry = self.id.attempt >= TOLERANT_ATTEMPT;
                Start::First {
                    claim,
                    tolerates_expiry,
                    cluster_version: cx.catalog().version(),
                    is_out_of_memory,
                }
            }
            None => Start::Later(self.trial.take().expect("a round follows the response to the last")),
        };
        let ownership = cx.replica(group).ok_or(Response::Failed)?.ownership;
        let stamp_ms = cx.group_wall_ms(group);
        let started_ms = *self.started_ms.get_or_insert(stamp_ms);
        let credit = cx.disk_credit(group);
        let disk_limit =
            credit.and_then(|credit| DiskLimit::of_round(credit, &self.commands, &mut self.deletion_bytes));
        Ok(Round {
            start,
            disk_limit,
            is_out_of_memory,
            is_fenced: self.commands.iter().any(|command| ownership.is_fenced(command)),
            commands: core::mem::take(&mut self.commands),
            stamp_ms,
            started_ms,
            seed,
            encoding: Encoding {
                replies: self.id.node != cx.id(),
                operations_over_bytes: match cx.catalog().supports(Feature::StagedOperations) {
                    true => super::part_bytes(cx),
                    false => usize::MAX,
                },
            },
        })
    }

    /// An error ends the reservation.
    fn accept(
        &mut self,
        cx: &mut Services<'_>,
        group: GroupId,
        round: Evaluated,
    ) -> Result<Response, Response> {
        let Evaluated { trial, operations, replies, messages, called } = round;
        let mut called = called.into_vec();
        if self.called.len() < CALLED_MAX {
            self.called.append(&mut called);
        } else {
            cx.record_tentative_calls(&mut called);
        }
        let writes = trial.bytes() > 0;
        let config = &cx.options().config;
        if writes && (cx.is_backpressured(group) || super::lacks_followers(cx, group)) {
            return Err(Response::Failed);
        }
        if trial.bytes() > STAGED_BYTES_MAX {
            let text = "a transaction across partitions may write at most 768 MiB in one partition; nothing was applied";
            return Err(Response::Refused(Reply(Value::error("ERR", text))));
        }
        let bytes = if operations.is_some() { 0 } else { trial.bytes() }
            + self.locks.iter().map(|lock| lock.key.len() + 8).sum::<usize>()
            + RECORD_OVERHEAD_BYTES;
        if bytes > config.command_limit_bytes().min(super::WORK_BYTES_MAX) {
            return Err(Response::Refused(Reply(errors::too_large())));
        }
        let held_bytes = trial.bytes() + operations.as_ref().map_or(0, Bytes::len);
        let account = cx.jobs().account();
        self.memory =
            (held_bytes > account.small_bytes()).then(|| account.occupy(Purpose::Transactions, held_bytes));
        self.trial = Some(trial);
        self.operations = operations;
        self.owes_response = false;
        Ok(Response::Evaluated { replies, messages, writes })
    }
}

pub(super) struct Reservations {
    group: GroupId,
    by_owner: BTreeMap<TransactionId, Reservation>,
    /// Those that may not wait for locks, and came while the partition was lent. Only the partition knows whether the locks are free.
    to_lock: Vec<TransactionId>,
    to_evaluate: VecDeque<TransactionId>,
    to_confirm: Vec<TransactionId>,
    /// By the tag of their read barrier.
    confirming: SortedMap<u64, Vec<TransactionId>>,
    /// A round has borrowed the partition.
    has_loan: bool,
    /// A round had the last loan, so the replica's backlog gets the next.
    owes_turn: bool,
}

impl Reservations {
    pub(super) fn new(group: GroupId) -> Reservations {
        Reservations {
            group,
            by_owner: BTreeMap::new(),
            to_lock: Vec::new(),
            to_evaluate: VecDeque::new(),
            to_confirm: Vec::new(),
            confirming: SortedMap::new(),
            has_loan: false,
            owes_turn: false,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_owner.is_empty()
    }

    pub(super) fn call(&mut self, cx: &mut Services<'_>, link: &mut Link, id: AttemptId, call: Call) {
        let owner = id.owner();
        let has_room = self.by_owner.len() < RESERVATIONS_MAX;
        match (call, self.by_owner.get_mut(&owner)) {
            (Call::Lock(claim, commands), None) if has_room => self.lock(cx, link, id, claim, commands),
            (Call::Working, _) => cx.note_progress(self.group, Cause::Locks),
            (Call::Release, _) => self.end(cx, owner),
            (Call::Cancel, Some(_)) => {
                self.end(cx, owner);
                link.respond(cx, self.group, id, Response::Aborted);
            }
            (Call::Renew { calls }, Some(reservation)) => {
                reservation.idle_ticks = 0;
                reservation.excused_ticks = 0;
                if !reservation.owes_response {
                    link.respond(cx, self.group, id, Response::Idle { calls });
                }
            }
            (Call::Evaluate(commands), Some(reservation)) if !reservation.owes_response => {
                reservation.commands = commands;
                reservation.owes_response = true;
                self.to_evaluate.push_back(owner);
            }
            (Call::Confirm, Some(reservation)) if !reservation.owes_response => {
                reservation.owes_response = true;
                self.to_confirm.push(owner);
            }
            _ => link.respond(cx, self.group, id, Response::Failed),
        }
    }

    fn lock(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        id: AttemptId,
        claim: Box<Claim>,
        commands: Vec<Command>,
    ) {
        let mut locks = claim.keys.clone();
        if id.attempt >= TOLERANT_ATTEMPT {
            locks.iter_mut().for_each(|lock| lock.mode = Mode::Exclusive);
        }
        let token = claim.token.as_ref().filter(|token| !token.is_stream());
        locks.extend(token.map(token_lock));
        if claim.is_whole {
            locks.push(partition_lock());
        }
        let owner = id.owner();
        let may_wait = claim.may_wait;
        let reservation = Reservation {
            id,
            claim: Some(claim),
            locks,
            trial: None,
            started_ms: None,
            operations: None,
            memory: None,
            commands,
            spent_ns: 0,
            deletion_bytes: 0,
            scripts: None,
            called: Vec::new(),
            load: None,
            owes_response: true,
            idle_ticks: 0,
            excused_ticks: 0,
        };
        self.by_owner.insert(owner, reservation);
        if may_wait || !cx.is_lent(self.group) {
            self.reserve(cx, link, owner, may_wait);
        } else {
            self.to_lock.push(owner);
        }
    }

    fn reserve(&mut self, cx: &mut Services<'_>, link: &mut Link, owner: TransactionId, may_wait: bool) {
        let Some(Reservation { id, locks, .. }) = self.by_owner.get(&owner) else { return };
        let is_reserved =
            cx.activate(self.group).is_some_and(|it| it.locks.reserve(owner, locks, may_wait, it.core));
        if !is_reserved {
            link.respond(cx, self.group, *id, Response::Conflict);
            self.by_owner.remove(&owner);
        }
    }

    /// The partition is back from a job.
    pub(super) fn returned(&mut self, cx: &mut Services<'_>, link: &mut Link) {
        self.owes_turn = core::mem::take(&mut self.has_loan);
        for owner in core::mem::take(&mut self.to_lock) {
            self.reserve(cx, link, owner, false);
        }
    }

    /// Takes the first due round that does not wait for values from disk.
    fn pop_loaded(&mut self, cx: &Services<'_>) -> Option<TransactionId> {
        let is_loading = |load| cx.replica(self.group).is_some_and(|replica| replica.misses.is_loading(load));
        let awaits_disk = |owner| self.by_owner.get(owner).and_then(|it| it.load).is_some_and(is_loading);
        let position = self.to_evaluate.iter().position(|owner| !awaits_disk(owner))?;
        self.to_evaluate.remove(position)
    }

    /// Evaluates the rounds that are due, in order, until one needs a job.
    fn evaluate(&mut self, cx: &mut Services<'_>, link: &mut Link, tags: &mut Ids) {
        let group = self.group;
        while let Some(partition) = cx.partition(group)
            && let Some(owner) = self.pop_loaded(cx)
        {
            let Some(reservation) = self.by_owner.get_mut(&owner) else { continue };
            let needs = reservation.needs(partition);
            if needs.bytes() > 0 && reservation.load.is_none() {
                reservation.load = Some(cx.load(group, needs.into_load()));
                self.to_evaluate.push_back(owner);
                continue;
            }
            let is_in_memory = needs.is_empty();
            drop(needs);
            let own_ns = round::cost_ns(partition, reservation.claim.as_deref(), &reservation.commands);
            let cost_ns = own_ns.saturating_add(reservation.spent_ns);
            let bytes = round::limited_bytes(partition, &reservation.commands);
            let is_small = is_in_memory && bytes <= cx.jobs().unmetered_bytes_max();
            let is_inline = is_small && cx.jobs_mut().admit_inline(cost_ns);
            let may_lend = !is_inline || reservation.commands.iter().any(keypact_data::script::is_call);
            if may_lend && self.owes_turn && cx.has_backlog(group) {
                return self.to_evaluate.push_front(owner);
            }
            reservation.load = None;
            reservation.spent_ns = cost_ns;
            let seed = cx.boot_id() ^ tags.allocate().wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let started = match reservation.take_round(cx, group, seed) {
                Ok(round) => runs::start(cx, group, reservation.id, round, (!is_inline).then_some(cost_ns)),
                Err(failure) => Started::Ended(Err(failure)),
            };
            cx.stop_if_in_doubt(group);
            match started {
                Started::Ended(result) => {
                    self.finish(cx, link, Finished { group, owner, result, added_bytes: 0 })
                }
                Started::InJob(scripts) => {
                    // Later rounds repeat the scripts' writes, whose cost is not estimated.
                    reservation.spent_ns += scripts.map_or(0, |_| cx.options().inline_budget_ns);
                    reservation.scripts = scripts;
                    self.has_loan = true;
                }
            }
        }
    }

    /// Responds with a round's result, unless the reservation has ended meanwhile.
    pub(super) fn finish(&mut self, cx: &mut Services<'_>, link: &mut Link, finished: Finished) {
        let owner = finished.owner;
        let Some(reservation) = self.by_owner.get_mut(&owner) else { return cx.jobs_mut().discard(finished) };
        let id = reservation.id;
        let is_large = finished.result.is_ok() && finished.added_bytes > cx.jobs().account().small_bytes();
        if is_large && cx.catalog().supports(Feature::MeteredRequests) {
            link.respond(cx, self.group, id, Response::Adds { bytes: finished.added_bytes as u64 });
        }
        let result = finished.result.and_then(|round| reservation.accept(cx, self.group, round));
        let response = result.unwrap_or_else(|failure| {
            self.end(cx, owner);
            failure
        });
        if Bug::ReadLockNotKept.is_planted() && matches!(response, Response::Evaluated { writes: false, .. })
        {
            self.release_if_shared(cx, owner);
        }
        link.respond(cx, self.group, id, response);
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>, link: &mut Link, tags: &mut Ids) {
        if let Some(replica) = cx.replica_mut(self.group) {
            self.to_evaluate.extend(replica.locks.take_granted());
        }
        self.evaluate(cx, link, tags);
        if !self.to_confirm.is_empty() {
            let tag = tags.allocate();
            let owners = core::mem::take(&mut self.to_confirm);
            self.confirming.insert(tag, owners);
            if NodeBug::ReadOnlyCommitUnproven.is_planted() {
                return self.confirmed(cx, link, tag, true);
            }
            cx.read_barrier(self.group, tag);
        }
    }

    /// For an injected bug.
    fn release_if_shared(&self, cx: &mut Services<'_>, owner: TransactionId) {
        if self.by_owner[&owner].locks.iter().all(|lock| lock.mode == Mode::Shared) {
            self.unlock(cx, owner);
        }
    }

    /// A read barrier ended. If it passed, this node still led after the drivers held all their locks.
    pub(super) fn confirmed(&mut self, cx: &mut Services<'_>, link: &mut Link, tag: u64, has_passed: bool) {
        for owner in self.confirming.remove(&tag).unwrap_or_default() {
            let Some(Reservation { id, trial, mut called, .. }) = self.by_owner.remove(&owner) else {
                continue;
            };
            let is_held =
                has_passed && trial.is_some_and(|trial| trial.is_valid(cx.group_wall_ms(self.group)));
            if is_held {
                cx.interpreters_mut().record_called(&mut called);
            } else {
                cx.record_tentative_calls(&mut called);
            }
            link.respond(cx, self.group, id, if is_held { Response::Confirmed } else { Response::Failed });
            self.unlock(cx, owner);
        }
    }

    /// Turns a reservation into work to prepare, and the operations to stage before that. Its locks stay until the caller calls [`Reservations::unlock`].
    pub(super) fn take_work(
        &mut self,
        cx: &mut Services<'_>,
        id: AttemptId,
    ) -> Option<(Work, Option<StagedWrites>)> {
        let owner = id.owner();
        if !self.by_owner.get(&owner)?.trial.as_ref()?.is_valid(cx.group_wall_ms(self.group)) {
            return None;
        }
        let Reservation { trial, operations, memory, locks, mut called, .. } =
            self.by_owner.remove(&owner)?;
        cx.interpreters_mut().record_called(&mut called);
        let staged = operations.map(|operations| {
            // The trial is dropped, and only its encoded writes remain.
            memory.iter().for_each(|memory| memory.set(operations.len()));
            StagedWrites { staging: Staging::new(owner, operations), _memory: memory }
        });
        let operations = match &staged {
            Some(staged) => staged.staging.reference(),
            None => trial?.to_operations(),
        };
        let mut work = Work { locks, operations };
        if !work.writes() {
            // The participant logs only work with an exclusive lock.
            work.locks.push(Lock { key: format!("\0(read) {}", id.owner()).into(), mode: Mode::Exclusive });
        }
        Some((work, staged))
    }

    pub(super) fn unlock(&self, cx: &mut Services<'_>, owner: TransactionId) {
        if let Some(replica) = cx.activate(self.group) {
            replica.locks.release(owner);
        }
    }

    fn end(&mut self, cx: &mut Services<'_>, owner: TransactionId) {
        if let Some(mut reservation) = self.by_owner.remove(&owner) {
            cx.record_tentative_calls(&mut reservation.called);
            reservation.kill_scripts(cx);
            self.unlock(cx, owner);
        }
    }

    fn end_where(&mut self, cx: &mut Services<'_>, is_over: &dyn Fn(&Reservation) -> bool) {
        let owners: Vec<TransactionId> = self
            .by_owner
            .values()
            .filter(|reservation| is_over(reservation))
            .map(|over| over.id.owner())
            .collect();
        owners.into_iter().for_each(|owner| self.end(cx, owner));
    }

    pub(super) fn expire(&mut self, cx: &mut Services<'_>, link: &mut Link) {
        // Renewals may be queued behind a large message that is being decoded, or is still arriving.
        for reservation in
            self.by_owner.values_mut().filter(|reservation| !link.is_decoding(reservation.id.node))
        {
            let is_arriving = cx.is_recent(cx.peers().part_received_ns(reservation.id.node));
            if is_arriving && reservation.excused_ticks < EXCUSED_TICKS_MAX {
                reservation.excused_ticks += 1;
            } else {
                reservation.idle_ticks += 1;
            }
        }
        self.end_where(cx, &|reservation| reservation.idle_ticks > LEASE_TICKS);
        if super::lacks_followers(cx, self.group) {
            // Before its first round, a reservation may be waiting for entries that cannot commit. Its driver keeps its locks in other
            // partitions until it gets a response.
            let is_waiting = |reservation: &Reservation| reservation.claim.is_some();
            for reservation in self.by_owner.values().filter(|reservation| is_waiting(reservation)) {
                link.respond(cx, self.group, reservation.id, Response::Failed);
            }
            self.end_where(cx, &is_waiting);
        }
    }

    pub(super) fn end_all_of(&mut self, cx: &mut Services<'_>, node: NodeId) {
        self.end_where(cx, &|reservation| reservation.id.node == node);
    }

    /// The replica has dropped all reservations.
    pub(super) fn stop(self, cx: &mut Services<'_>, link: &mut Link) {
        for reservation in self.by_owner.into_values() {
            reservation.kill_scripts(cx);
            link.respond(cx, self.group, reservation.id, Response::Failed);
        }
    }
}
