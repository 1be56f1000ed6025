//! The transactions that hold or await locks at a partition's leader and are not yet prepared.
//!
//! Nothing here is logged. A reservation may end at any time: its transaction then fails to prepare or confirm, and is tried again.

use std::collections::BTreeMap;

use keypact_coordination::two_phase_commit::{Lock, Mode, TransactionId, Work};
use keypact_data::transaction::{Trial, partition_lock, token_lock};
use keypact_data::{Command, entry, script};
use keypact_protocol::{Bug, GroupId, NodeId};
use keypact_resp::Value;

use super::link::Link;
use super::message::{AttemptId, Call, Claim, Reply, Response};
use crate::errors;
use crate::services::Services;
use crate::session::Sessions;

/// A reservation ends after this many ticks without a renewal. Counting ticks excuses a stall of this node.
const LEASE_TICKS: u32 = 10;
/// Among many keys, one may expire during every attempt. From this attempt on that is tolerated, and exclusive locks hide it.
const TOLERANT_ATTEMPT: u16 = 3;
const RESERVATIONS_MAX: usize = 16_384;
/// Room in an entry for a record's header and its list of writers.
const RECORD_OVERHEAD_BYTES: usize = 1024 + 8 * super::PARTITIONS_MAX;

struct Reservation {
    id: AttemptId,
    claim: Box<Claim>,
    /// The claim's keys, and the locks on its token and the partition.
    locks: Vec<Lock>,
    /// `None` until the locks are granted.
    trial: Option<Trial>,
    commands: Vec<Command>,
    owes_response: bool,
    idle_ticks: u32,
}

impl Reservation {
    /// Checks what must hold before the first round.
    fn begin(&self, cx: &Services<'_>, group: GroupId) -> Result<Trial, Response> {
        let span_revision = cx.span_revision(group).ok_or(Response::Failed)?;
        let (partition, claim, keys) =
            (cx.partition(group).ok_or(Response::Failed)?, &self.claim, &self.claim.keys);
        if !keys.iter().all(|lock| partition.owns(&lock.key))
            || (claim.is_whole && claim.revision < span_revision)
            || cx.holds().is_restoring
        {
            return Err(Response::Failed);
        }
        let new = if self.id.attempt >= TOLERANT_ATTEMPT { Trial::tolerating_expiry } else { Trial::new };
        let trial = new(partition, cx.group_wall_ms(group), keys);
        if let Some(reply) = claim.token.as_ref().and_then(|token| trial.check_token(partition, token)) {
            return Err(Response::Repeat(Reply(reply)));
        }
        if !claim.watches.iter().all(|id| trial.is_watched(partition, *id))
            && !Bug::WatchNotChecked.is_planted()
        {
            return Err(Response::Refused(Reply(Value::NullArray)));
        }
        if claim.grows && cx.is_out_of_memory(group) {
            return Err(Response::Refused(Reply(errors::out_of_memory())));
        }
        Ok(trial)
    }

    /// An error ends the reservation.
    fn evaluate(
        &mut self,
        cx: &mut Services<'_>,
        group: GroupId,
        sessions: &mut Sessions,
        seed: u64,
    ) -> Result<Response, Response> {
        let mut trial = self.trial.take().map_or_else(|| self.begin(cx, group), Ok)?;
        let is_fenced = cx.is_any_fenced(group, &self.commands).ok_or(Response::Failed)?;
        if !trial.is_valid(cx.group_wall_ms(group)) || is_fenced {
            return Err(Response::Failed);
        }
        let commands = core::mem::take(&mut self.commands);
        let (replies, messages) = if commands.iter().any(script::is_call) {
            sessions.evaluate_scripts(cx, group, &mut trial, seed, &commands).ok_or(Response::Failed)?
        } else {
            (
                Value::Array(trial.evaluate(
                    cx.partition_mut(group).ok_or(Response::Failed)?,
                    seed,
                    &commands,
                )),
                Vec::new(),
            )
        };
        let Value::Array(each) = &replies else { return Err(Response::Refused(Reply(replies))) };
        let (writes, config) = (trial.bytes() > 0, &cx.options().config);
        if each.iter().any(entry::is_wrong_partition) || (writes && cx.is_backpressured(group)) {
            return Err(Response::Failed);
        }
        let bytes = trial.bytes()
            + self.locks.iter().map(|lock| lock.key.len() + 8).sum::<usize>()
            + RECORD_OVERHEAD_BYTES;
        if bytes > config.command_limit_bytes().min(super::WORK_BYTES_MAX) {
            return Err(Response::Refused(Reply(errors::too_large())));
        }
        (self.trial, self.owes_response) = (Some(trial), false);
        Ok(Response::Evaluated { replies: Reply(replies), messages, writes })
    }
}

pub(super) struct Reservations {
    group: GroupId,
    by_owner: BTreeMap<TransactionId, Reservation>,
    to_evaluate: Vec<TransactionId>,
    to_confirm: Vec<TransactionId>,
    /// By the tag of their read barrier.
    confirming: BTreeMap<u64, Vec<TransactionId>>,
}

impl Reservations {
    pub(super) fn new(group: GroupId) -> Reservations {
        let (by_owner, to_evaluate, to_confirm, confirming) = Default::default();
        Reservations { group, by_owner, to_evaluate, to_confirm, confirming }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_owner.is_empty()
    }

    pub(super) fn call(&mut self, cx: &mut Services<'_>, link: &mut Link, id: AttemptId, call: Call) {
        let (owner, has_room) = (id.owner(), self.by_owner.len() < RESERVATIONS_MAX);
        match (call, self.by_owner.get_mut(&owner)) {
            (Call::Lock(claim, commands), None) if has_room => self.lock(cx, link, id, claim, commands),
            (Call::Release, _) => self.end(cx, owner),
            (Call::Cancel, Some(_)) => {
                self.end(cx, owner);
                link.respond(cx, self.group, id, Response::Aborted);
            }
            (Call::Renew { calls }, Some(reservation)) => {
                reservation.idle_ticks = 0;
                if !reservation.owes_response {
                    link.respond(cx, self.group, id, Response::Idle { calls });
                }
            }
            (Call::Evaluate(commands), Some(reservation)) if !reservation.owes_response => {
                (reservation.commands, reservation.owes_response) = (commands, true);
                self.to_evaluate.push(owner);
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
        locks.extend(
            claim.token.as_ref().map(token_lock).into_iter().chain(claim.is_whole.then(partition_lock)),
        );
        if !cx.reserve_locks(self.group, id.owner(), &locks, claim.may_wait) {
            return link.respond(cx, self.group, id, Response::Conflict);
        }
        let reservation =
            Reservation { id, claim, locks, trial: None, commands, owes_response: true, idle_ticks: 0 };
        self.by_owner.insert(id.owner(), reservation);
    }

    pub(super) fn flush(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        sessions: &mut Sessions,
        last_tag: &mut u64,
    ) {
        let granted = cx.take_granted_locks(self.group);
        for owner in granted.into_iter().chain(core::mem::take(&mut self.to_evaluate)) {
            let Some(reservation) = self.by_owner.get_mut(&owner) else { continue };
            *last_tag += 1;
            let (id, seed) = (reservation.id, cx.boot_id() ^ last_tag.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let response = reservation.evaluate(cx, self.group, sessions, seed).unwrap_or_else(|failure| {
                self.end(cx, owner);
                failure
            });
            if Bug::ReadLockNotKept.is_planted()
                && matches!(response, Response::Evaluated { writes: false, .. })
            {
                self.release_if_shared(cx, owner);
            }
            link.respond(cx, self.group, id, response);
        }
        if !self.to_confirm.is_empty() {
            *last_tag += 1;
            self.confirming.insert(*last_tag, core::mem::take(&mut self.to_confirm));
            cx.read_barrier(self.group, *last_tag);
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
            let Some(Reservation { id, trial, .. }) = self.by_owner.remove(&owner) else { continue };
            let is_held =
                has_passed && trial.is_some_and(|trial| trial.is_valid(cx.group_wall_ms(self.group)));
            link.respond(cx, self.group, id, if is_held { Response::Confirmed } else { Response::Failed });
            self.unlock(cx, owner);
        }
    }

    /// Turns a reservation into work to prepare. Its locks stay until the caller calls [`Reservations::unlock`].
    pub(super) fn take_work(&mut self, cx: &Services<'_>, id: AttemptId) -> Option<Work> {
        let trial = self
            .by_owner
            .get(&id.owner())?
            .trial
            .as_ref()
            .filter(|trial| trial.is_valid(cx.group_wall_ms(self.group)))?;
        let operations = trial.operations(cx.partition(self.group)?);
        let mut work = Work { locks: self.by_owner.remove(&id.owner())?.locks, operations };
        if !work.writes() {
            // The participant logs only work with an exclusive lock.
            work.locks.push(Lock { key: format!("\0(read) {}", id.owner()).into(), mode: Mode::Exclusive });
        }
        Some(work)
    }

    pub(super) fn unlock(&self, cx: &mut Services<'_>, owner: TransactionId) {
        cx.release_locks(self.group, owner);
    }

    fn end(&mut self, cx: &mut Services<'_>, owner: TransactionId) {
        if self.by_owner.remove(&owner).is_some() {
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

    pub(super) fn expire(&mut self, cx: &mut Services<'_>) {
        self.by_owner.values_mut().for_each(|reservation| reservation.idle_ticks += 1);
        self.end_where(cx, &|reservation| reservation.idle_ticks > LEASE_TICKS);
    }

    pub(super) fn end_all_of(&mut self, cx: &mut Services<'_>, node: NodeId) {
        self.end_where(cx, &|reservation| reservation.id.node == node);
    }

    /// The replica has dropped all reservations.
    pub(super) fn stop(self, cx: &Services<'_>, link: &mut Link) {
        self.by_owner
            .into_values()
            .for_each(|reservation| link.respond(cx, self.group, reservation.id, Response::Failed));
    }
}
