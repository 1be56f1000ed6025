//! Starts [admitted](super::admission) commands.
//!
//! A write becomes a proposal, and a read a request for confirmation. Both then wait in the
//! [executor](crate::executor), which decides how each ends.

use keypact_catalog::CATALOG;
use keypact_data::{Command, Flags, Partition, once, script};
use keypact_protocol::{Draft, DraftArena, ReadLevel, Refusal, Reply, Request, RequestId};
use keypact_resp::Value;
use keypact_search::is_part;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Completion, Ending, Origin, Ticket};
use keypact_shared::env::notices::Module;
use keypact_shared::errors;
use keypact_shared::wire::Token;

use super::admission::{Candidate, Reason};

use super::{Freshness, Replica};
use crate::changes::tracking::Client;
use crate::protocols::adapter::Step;

use crate::requests::reads::is_incremental;
use crate::requests::{Admitted, Pending, redundant};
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
        let clearance = self.short_path.clearance(freshness, &self.core, &self.staleness, env.context)?;
        if is_incremental(read.command) || self.declines_read(read, env.shared) {
            return None;
        }
        let value = self.short_path.answer_directly(read.command, clearance, &self.core, env)?;
        self.monitor.count_operation();
        Some(value)
    }

    /// [`Replica::execute`] for a write that [`Replica::admits_in_burst`] has accepted.
    #[inline(always)]
    pub fn write_in_burst(&mut self, ticket: Ticket, client: Client, command: &Command, env: &mut Env<'_>) {
        self.monitor.count_operation();
        self.short_path.note_write();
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
            let ending = Ending::Reply(self.quarantine.refusal(), None);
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
        let pending = Pending::Write { ticket, client, term: self.core.view.term, reads: Vec::new() };
        let (id, _) = self.executor.requests.begin_write(ticket.origin, pending);
        if !has_log {
            return self.execute_without_log(id, &command, env);
        }
        if once::is_resend(&command) {
            self.maintenance.keep_replies_for(id);
        }
        self.evictions.note_held_growth(id, &command, &self.core, env.shared);
        self.executor.scripts.hold(id, command, self.core.view.term);
    }

    /// Gives a read or write to a protocol that keeps its own state.
    #[inline]
    fn execute_without_log(&mut self, id: RequestId, command: &Command, env: &mut Env<'_>) {
        if command.spec().is_write() {
            env.shared.counters.writes_applied += 1;
        } else {
            env.shared.counters.reads_answered += 1;
        }
        self.drive(env, |adapter, fx| {
            let state = adapter.own_state_mut().expect("commands are routed to data groups");
            state.execute(id, command, fx);
        });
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
        if Reason::OutOfMemory.applies(self, write, env.shared) && self.needs_memory(command, env) {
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
        if !script::is_call(command) || !self.executor.requests.is_idle(origin) {
            return None;
        }
        let ending = self.executor.scripts.evaluate_under_lease(
            command,
            &mut self.core,
            &self.tracking,
            &self.evictions,
            env,
        );
        self.stop_if_in_doubt(env);
        ending
    }

    /// Whether a write is refused while memory is full.
    #[cold]
    fn needs_memory(&mut self, write: &Command, env: &Env<'_>) -> bool {
        self.evictions.limit_bookkeeping(&mut self.core, env.shared);
        if self.evictions.has_room_for_restore(env.shared) {
            return false;
        }
        let wall_ms = self.core.context(env.context).wall_ms;
        let exceeds = |partition: &Partition| partition.storage().exceeds_bookkeeping(write, wall_ms);
        let is_repeat = |partition: &Partition| partition.is_repeat(write, wall_ms);
        (write.spec().flags.contains(Flags::DENYOOM) || self.core.partition().is_some_and(exceeds))
            && !self.core.partition().is_some_and(is_repeat)
            // Its first copy may be in the log.
            && !is_resent_write(write)
    }

    fn propose_write(&mut self, ticket: Ticket, client: Client, command: &Command, env: &mut Env<'_>) {
        let id = self.executor.requests.next_id();
        let term = self.core.view.term;
        let entry = draft(command, env);
        let delivered = self.core.output.deliveries.len();
        self.core.propose(id, entry, env);
        self.after_call(delivered);
        self.evictions.note_growth(command, &self.core, env.shared);
        self.locks.note_command(&self.core);
        let pending = Pending::Write { ticket, client, term, reads: Vec::new() };
        if self.core.output.is_empty() {
            return self.executor.requests.push_without_lane(pending);
        }
        // The protocol has refused the entry or delivered it at once, or earlier entries wait for a job.
        env.shared.burst.end();
        let (registered, previous) = self.executor.requests.begin_write(ticket.origin, pending);
        debug_assert!(registered == id, "no request begins while the protocol takes a proposal");
        let is_redirect = |reply: &mut Reply| match reply {
            Reply::Refused { id: refused, why: Refusal::NotLeader { .. } | Refusal::NoQuorum } => {
                *refused == id
            }
            _ => false,
        };
        // The protocol's refusal does not carry the command, so only here can it be given back for another leader.
        if self.core.output.replies.pop_if(is_redirect).is_some() {
            self.executor.give_back(id, command.clone(), &self.core, env);
        }
        self.absorb(env);
        if !self.executor.requests.contains(id) {
            self.executor.requests.restore_last_write(ticket.origin, previous);
        }
    }

    fn begin_read(&mut self, ticket: Ticket, command: Command, freshness: Freshness, env: &mut Env<'_>) {
        self.short_path.allow_direct(env.now_ns());
        // A read behind a write takes its time from that write's entry.
        if self.executor.requests.reads_behind_write(ticket.origin).is_none()
            && self.core.needs_tick(&command, freshness, env)
        {
            env.shared.counters.ticks += 1;
            let tick = Pending::Tick { reads: vec![(ticket, command)] };
            let (id, previous) = self.executor.requests.begin_write(ticket.origin, tick);
            self.step(Step::Request(Request::Propose { id, command: Draft::copy_of(&[]) }), env);
            if !self.executor.requests.contains(id) {
                self.executor.requests.restore_last_write(ticket.origin, previous);
            }
            return;
        }
        let is_unlocked = is_part(&command) && self.core.leads() && !self.locks.is_recovering();
        let admitted = Admitted {
            unlocked_in: is_unlocked.then_some(self.core.view.term),
            is_relaxed: self.staleness.is_relaxed(freshness, &self.core),
            routed_since: self.ownership.routed_since(&self.core),
        };
        let id = self.executor.requests.begin_read(ticket, command, admitted);
        let level = self.staleness.read_level(freshness, &self.core);
        self.step(Step::Request(Request::Read { id, level }), env);
    }

    /// Proposes an entry for another module or, without one, confirms that the applied state is current. The module gets [`Notice::Done`](keypact_shared::env::notices::Notice::Done).
    pub fn request_for(&mut self, module: Module, tag: u64, entry: Option<Draft>, env: &mut Env<'_>) {
        if entry.is_some() {
            self.log_feed_setting(env);
            self.begin_provisional_time(env);
        }
        let id = self.executor.requests.insert(Pending::Module { module, tag });
        let request = match entry {
            Some(command) => Request::Propose { id, command },
            // A confirmation of the catalog then rests on no clock, also if this node was paused.
            None if self.core.group == CATALOG && env.shared.leases.catalog.has_round_trips => {
                Request::Read { id, level: ReadLevel::Linearizable }
            }
            None => Request::Read { id, level: self.core.barrier_level() },
        };
        self.step(Step::Request(request), env);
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
