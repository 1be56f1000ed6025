//! Starts [admitted](super::admission) commands, and decides how each ends.
//!
//! A write becomes a proposal, and a read a request for confirmation. Both
//! wait in [`Requests`](crate::requests::Requests), with the requests of the other components. When the protocol delivers, confirms or
//! refuses one, the replica gives the result to the component or client that requested it.
//!
//! Invariant: a write is reported as applied only after its entry was delivered, and as not applied only if it had no effect.

use keypact_data::internal::sequence;
use keypact_data::{Command, Flags, Partition, once, script};
use keypact_protocol::{Draft, DraftArena, ReadLevel, Refusal, Reply, Request, RequestId};
use keypact_resp::Value;
use keypact_search::is_part;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Completion, Ending, Origin, Ticket};
use keypact_shared::env::notices::{Module, Notice, Outcome};
use keypact_shared::errors;
use keypact_shared::wire::Token;

use super::admission::{Candidate, Reason};
use super::core::entries::Applied;
use super::{Freshness, Replica};
use crate::changes::tracking::Client;
use crate::protocols::adapter::Step;
use crate::protocols::readers::staleness::answer_probe;
use crate::requests::reads::is_incremental;
use crate::requests::{Admitted, Pending, Read, redundant};
use crate::scripts::is_evaluated;

/// A larger command gets its own buffer, which the shared arena would keep alive.
const ARENA_BYTES_MAX: usize = 64 << 10;

impl Replica {
    /// Answers a read at once if nothing has to be waited for. Its stream must have nothing in flight, and the replica must have been
    /// activated for this read alone.
    #[inline]
    pub fn read_directly(
        &mut self,
        read: Candidate<'_>,
        freshness: Freshness,
        env: &mut Env<'_>,
    ) -> Option<Value> {
        let clearance = self.reads.clearance(freshness, &self.core, &self.staleness, env.context)?;
        if is_incremental(read.command) || self.declines_read(read, env.shared) {
            return None;
        }
        let value = self.reads.answer_directly(read.command, clearance, &self.core, env)?;
        self.monitor.count_operation();
        Some(value)
    }

    /// [`Replica::execute`] for a write that [`Replica::admits_in_burst`] has accepted.
    #[inline(always)]
    pub fn write_in_burst(&mut self, ticket: Ticket, client: Client, command: &Command, env: &mut Env<'_>) {
        self.monitor.count_operation();
        // A protocol may allow direct reads only while it has no write in flight.
        self.reads.cleared = None;
        self.propose_write(ticket, client, command, env);
    }

    /// Answers a write that would change nothing. The write must be free of locks, and its stream must have nothing in flight.
    #[inline]
    pub fn answer_redundant(&mut self, command: &Command, env: &Env<'_>) -> Option<(Value, Token)> {
        let answer = redundant::answer(command, &self.core, &self.evictions, env)?;
        self.monitor.count_operation();
        Some(answer)
    }

    /// Starts an admitted command. Its end is queued as a [`Completion`].
    pub fn execute(
        &mut self,
        ticket: Ticket,
        client: Client,
        mut command: Command,
        freshness: Freshness,
        env: &mut Env<'_>,
    ) {
        self.monitor.count_operation();
        let group = self.core.group;
        if self.quarantine.turns_away(&command) {
            let ending = Ending::Reply(crate::health::quarantine::stopped(), None);
            return env.shared.completions.push_back(Completion { group, ticket, ending });
        }
        if Reason::ClaimedPrefix.applies(self, Candidate::new(client.1, &command, env), env.shared) {
            let Some(resolution) = self.core.resolution_of(&command) else {
                let ending = Ending::WrongPartition(Box::new(command));
                return env.shared.completions.push_back(Completion { group, ticket, ending });
            };
            command = resolution;
        }
        let has_log = self.core.partition.exists();
        if has_log && !command.spec().is_write() {
            return self.begin_read(ticket, command, freshness, env);
        }
        let write = Candidate::new(client.1, &command, env);
        if let Some(ending) = self.end_without_entry(ticket.origin, write, env) {
            return env.shared.completions.push_back(Completion { group, ticket, ending });
        }
        if has_log
            && !Reason::QueuedScripts.applies(self, write, env.shared)
            && !is_evaluated(&command, &self.core, env)
        {
            return self.propose_write(ticket, client, &command, env);
        }
        let (id, _) = self.requests.begin_write(
            ticket.origin,
            Pending::Write { ticket, client, term: self.core.view.term, reads: Vec::new() },
        );
        if !has_log {
            let counters = &mut env.shared.counters;
            *if command.spec().is_write() {
                &mut counters.writes_applied
            } else {
                &mut counters.reads_answered
            } += 1;
            self.drive(env, |adapter, fx| {
                adapter
                    .own_state_mut()
                    .expect("commands are routed to data groups")
                    .execute(id, &command, fx);
            });
        } else {
            if once::is_resend(&command) {
                self.maintenance.keep_replies_for(id);
            }
            self.evictions.note_held_growth(id, &command, &self.core, env.shared);
            self.scripts.hold(id, command, self.core.view.term);
        }
    }

    /// How a write ends if it is refused, or is a script that turns out to write nothing.
    #[inline]
    fn end_without_entry(
        &mut self,
        origin: Origin,
        write: Candidate<'_>,
        env: &mut Env<'_>,
    ) -> Option<Ending> {
        let command = write.command;
        let is_repeat =
            |partition: &Partition| partition.is_repeat(command, self.core.context(env.context).wall_ms);
        if Reason::OutOfMemory.applies(self, write, env.shared)
            && command.spec().flags.contains(Flags::DENYOOM)
            && !self.core.partition().is_some_and(is_repeat)
            // Its first copy may be in the log.
            && !is_resent_write(command)
        {
            return Some(Ending::Reply(errors::out_of_memory(), None));
        }
        if Reason::FeedSetting.applies(self, write, env.shared)
            && !self.log_feed_setting(env)
            && Reason::FeedSetting.applies(self, write, env.shared)
        {
            return Some(Ending::Overloaded);
        }
        if Reason::UnconfirmedTime.applies(self, write, env.shared)
            && !self.begin_provisional_time(env)
            && Reason::UnconfirmedTime.applies(self, write, env.shared)
        {
            return Some(Ending::Overloaded);
        }
        if !script::is_call(command) || !self.requests.is_idle(origin) {
            return None;
        }
        let ending =
            self.scripts.evaluate_under_lease(command, &mut self.core, &self.tracking, &self.evictions, env);
        self.stop_if_in_doubt(env);
        ending
    }

    fn propose_write(&mut self, ticket: Ticket, client: Client, command: &Command, env: &mut Env<'_>) {
        let id = self.requests.next_id();
        let term = self.core.view.term;
        let entry = draft(command, env);
        let delivered = self.core.output.deliveries.len();
        self.core.propose(id, entry, env);
        self.after_call(delivered);
        self.evictions.note_growth(command, &self.core, env.shared);
        self.locks.note_command(&self.core);
        let pending = Pending::Write { ticket, client, term, reads: Vec::new() };
        if self.core.output.is_empty() {
            return self.requests.push_without_lane(pending);
        }
        // The protocol has refused the entry or delivered it at once, or earlier entries wait for a job.
        env.shared.burst.end();
        let (_, previous) = self.requests.begin_write(ticket.origin, pending);
        let is_redirect = |reply: &mut Reply| matches!(*reply, Reply::Refused { id: refused, why: Refusal::NotLeader { .. } | Refusal::NoQuorum } if refused == id);
        if self.core.output.replies.pop_if(is_redirect).is_some() {
            self.give_back(id, command.clone(), env);
        }
        self.absorb(env);
        if !self.requests.contains(id) {
            self.requests.restore_last_write(ticket.origin, previous);
        }
    }

    fn begin_read(&mut self, ticket: Ticket, command: Command, freshness: Freshness, env: &mut Env<'_>) {
        self.reads.allow_direct(env.now_ns());
        // A read behind a write takes its time from that write's entry.
        if self.requests.reads_behind_write(ticket.origin).is_none()
            && self.core.needs_tick(&command, freshness, env)
        {
            env.shared.counters.ticks += 1;
            let (id, previous) =
                self.requests.begin_write(ticket.origin, Pending::Tick { reads: vec![(ticket, command)] });
            self.step(Step::Request(Request::Propose { id, command: Draft::copy_of(&[]) }), env);
            if !self.requests.contains(id) {
                self.requests.restore_last_write(ticket.origin, previous);
            }
            return;
        }
        let is_unlocked = is_part(&command) && self.core.leads() && !self.locks.is_recovering();
        let admitted = Admitted {
            unlocked_in: is_unlocked.then_some(self.core.view.term),
            is_relaxed: self.staleness.is_relaxed(freshness, &self.core),
            routed_since: self.ownership.routed_since(&self.core),
        };
        let id = self.requests.begin_read(ticket, command, admitted);
        let level = self.staleness.read_level(freshness, &self.core);
        self.step(Step::Request(Request::Read { id, level }), env);
    }

    /// Proposes an entry for another module or, without one, confirms that the applied state is current. The module gets [`Notice::Done`].
    pub fn request_for(&mut self, module: Module, tag: u64, entry: Option<Draft>, env: &mut Env<'_>) {
        if entry.is_some() {
            self.log_feed_setting(env);
            self.begin_provisional_time(env);
        }
        let id = self.requests.insert(Pending::Module { module, tag });
        let request = match entry {
            Some(command) => Request::Propose { id, command },
            // A confirmation of the catalog then rests on no clock, also if this node was paused.
            None if self.core.group == keypact_catalog::CATALOG
                && env.shared.leases.catalog.has_round_trips =>
            {
                Request::Read { id, level: ReadLevel::Linearizable }
            }
            None => Request::Read { id, level: self.core.barrier_level() },
        };
        self.step(Step::Request(request), env);
    }

    /// Answers a write that has no entry of its own, and took effect by `index`.
    pub(crate) fn finish(&mut self, id: RequestId, index: u64, value: Value, env: &mut Env<'_>) {
        if errors::has_code(&value, "UNCERTAIN")
            && self.core.partition.exists()
            && !sequence::is_reply_lost(&value)
        {
            return self.fail(id, Some(Ending::Uncertain), env);
        }
        self.end_request(id, Applied::without_command(index, value), env);
    }

    /// Returns a write that was not applied to its router.
    pub(crate) fn give_back(&mut self, id: RequestId, command: Command, env: &mut Env<'_>) {
        // A resent write leaves the partition only after a look-up.
        let is_owned = is_resent_write(&command)
            || self.core.partition().is_none_or(|partition| command.keys().all(|key| partition.owns(key)));
        let ending = if is_owned { Ending::Retry } else { Ending::WrongPartition };
        let Some(&mut Pending::Write { ticket, .. }) = self.requests.at(id) else { return };
        self.fail(id, Some(ending(Box::new(command))), env);
        // Later reads must not be answered before the write is retried.
        if is_owned {
            self.requests.retry_reads_after(ticket.origin, id, env);
        }
    }

    /// Gives the result of an entry to the request that proposed it.
    #[inline(always)]
    pub(crate) fn on_applied(&mut self, id: RequestId, applied: Applied, env: &mut Env<'_>) {
        let is_plain = applied.has_command && applied.misrouted.is_none();
        let Some((ticket, client, term)) = is_plain.then(|| self.requests.pop_without_lane(id)).flatten()
        else {
            return self.end_request(id, applied, env);
        };
        self.tracking.note_writer(applied.index, client);
        env.shared.counters.writes_applied += 1;
        let ending = Ending::Reply(applied.value, Some(Token { term, index: applied.index }));
        env.shared.completions.push_back(Completion { group: self.core.group, ticket, ending });
    }

    /// [`Replica::on_applied`] for any request.
    fn end_request(&mut self, id: RequestId, applied: Applied, env: &mut Env<'_>) {
        let Applied { index, value, has_command, misrouted } = applied;
        let reads = match self.requests.remove(id) {
            Some(Pending::Write { ticket, client, term, reads }) => {
                if has_command {
                    self.tracking.note_writer(index, client);
                }
                let token = self.core.partition.exists().then_some(Token { term, index });
                env.shared.counters.writes_applied += u64::from(token.is_some());
                let ending = match misrouted {
                    Some(command) => Ending::WrongPartition(command),
                    None => Ending::Reply(value, token),
                };
                self.requests.complete(ticket, ending, env);
                if reads.is_empty() {
                    return;
                }
                reads
            }
            Some(Pending::Tick { reads }) => {
                // The tick was proposed after the stream's earlier reads, so its commit confirms them too.
                while let Some(read) = self.requests.pop_unconfirmed(reads[0].0.origin, id) {
                    self.answer_read(read, env);
                }
                reads
            }
            Some(Pending::Module { module, tag }) => {
                return env.notify(
                    module,
                    Notice::Done { group: self.core.group, tag, outcome: Outcome::Applied(value) },
                );
            }
            Some(Pending::Scripts) => {
                if has_command
                    && self.tracking.is_logging()
                    && let Some(client) = self.scripts.sole_client(id, &self.requests)
                {
                    self.tracking.note_writer(index, client);
                }
                return self.scripts.end(id, Outcome::Applied(value));
            }
            Some(Pending::Probe { from, probe }) => {
                return answer_probe(from, probe, &self.core, &self.ownership, env);
            }
            Some(Pending::Maintenance) | None => return,
            Some(Pending::Read { .. }) => unreachable!("a read is never proposed"),
        };
        reads.into_iter().for_each(|read| self.answer_read(read, env));
    }

    pub(crate) fn on_reply(&mut self, reply: Reply, env: &mut Env<'_>) {
        match reply {
            Reply::ReadFrom { id, index } if self.reads.can_read_at(index, &self.core) => {
                self.confirm_read(id, env)
            }
            // If a script whose undo has failed waited for the reload, a new leader might get it, and have to reload too.
            Reply::ReadFrom { id, index } if self.is_barrier_of_stopped_scripts(id, index) => {
                self.confirm_read(id, env)
            }
            Reply::ReadFrom { id, index } => self.reads.enqueue(index, id),
            Reply::Uncertain { id } => self.fail(id, Some(Ending::Uncertain), env),
            Reply::Refused { id, why } => {
                let ending = match why {
                    Refusal::Overloaded => Some(Ending::Overloaded),
                    Refusal::TooLarge => Some(Ending::Reply(errors::too_large(), None)),
                    Refusal::Lost => Some(Ending::Reply(errors::lost_write(), None)),
                    Refusal::NotLeader { .. } | Refusal::NoQuorum | Refusal::NotYet => None,
                };
                self.fail(id, ending, env);
            }
        }
    }

    /// A batch has its replies already, so its barrier needs no partition.
    fn is_barrier_of_stopped_scripts(&mut self, id: RequestId, index: u64) -> bool {
        self.quarantine.entry().is_some()
            && index <= self.core.applied_index()
            && matches!(self.requests.at(id), Some(Pending::Scripts))
    }

    pub(crate) fn retry_queued_reads(&mut self, env: &mut Env<'_>) {
        while let Some(id) = self.reads.pop_queued() {
            self.fail(id, None, env);
        }
    }

    /// Takes the confirmation of a client's read, or of a read barrier.
    pub(crate) fn confirm_read(&mut self, id: RequestId, env: &mut Env<'_>) {
        let Some(&mut Pending::Read { ticket: Ticket { origin, .. }, .. }) = self.requests.at(id) else {
            return self.finish(id, self.core.applied_index(), Value::ok(), env);
        };
        // This also confirms the earlier reads of its stream.
        while let Some((first, read, admitted)) = self.requests.pop_admitted(origin, id) {
            if let Some(reads) = self.requests.reads_behind_write(origin) {
                env.shared.counters.reads_after_own_write += 1;
                reads.push(read);
            } else if (!admitted.is_relaxed
                && self.core.meets_prepared(&read.1)
                && admitted.unlocked_in != Some(self.core.view.term))
                || admitted.routed_since < self.ownership.routed_since(&self.core)
            {
                // A prepare or a swap's entry was applied after the read began. Routed again, the read waits for the outcome.
                self.requests.retry_read(first, read, env);
            } else {
                self.answer_read(read, env);
            }
        }
        self.requests.unblock(origin, env);
    }

    pub(crate) fn answer_read(&mut self, read: Read, env: &mut Env<'_>) {
        self.reads.answer(read, &mut self.core, &mut self.requests, &mut self.searches, env);
    }

    /// Ends a request that will not be applied or confirmed here. Without an `ending`, a read is routed again.
    pub(crate) fn fail(&mut self, id: RequestId, ending: Option<Ending>, env: &mut Env<'_>) {
        let is_uncertain = matches!(ending, Some(Ending::Uncertain));
        let ending_of_read = |ending: Option<Ending>| ending.filter(|_| !is_uncertain);
        let outcome = if is_uncertain { Outcome::Uncertain } else { Outcome::NotApplied };
        let reads = match self.requests.remove(id) {
            Some(Pending::Read { ticket, command, .. }) => {
                return match ending_of_read(ending) {
                    Some(ending) => self.requests.complete(ticket, ending, env),
                    None => self.requests.retry_read(id, (ticket, *command), env),
                };
            }
            Some(Pending::Write { ticket, reads, .. }) => {
                self.requests.complete(ticket, ending.unwrap_or(Ending::Overloaded), env);
                reads
            }
            Some(Pending::Tick { mut reads }) => {
                // A retry would be refused for the same reason.
                if let Some(ending) = ending_of_read(ending) {
                    self.requests.complete(reads.remove(0).0, ending, env);
                }
                reads
            }
            Some(Pending::Module { module, tag }) => {
                return env.notify(module, Notice::Done { group: self.core.group, tag, outcome });
            }
            Some(Pending::Scripts) => return self.scripts.end(id, outcome),
            Some(Pending::Maintenance | Pending::Probe { .. }) | None => return,
        };
        self.requests.fail_reads_behind(id, reads, env);
    }
}

/// Whether the command is a write with a trailer, of which an earlier copy may have been applied.
#[inline]
pub(crate) fn is_resent_write(command: &Command) -> bool {
    command.sequence().is_some_and(|sequence| sequence.is_resend()) && command.spec().is_write()
}

/// Encodes a command as the payload of an entry.
#[inline]
pub fn draft(command: &Command, env: &mut Env<'_>) -> Draft {
    let bytes = command.encoded_len();
    if bytes > ARENA_BYTES_MAX {
        return DraftArena::default().draft(bytes, |buffer| command.encode(buffer));
    }
    let draft = env.shared.arena.draft(bytes, |buffer| command.append_to(buffer));
    assert!(draft.command_len() == bytes, "a command's encoded length is known in advance");
    draft
}
