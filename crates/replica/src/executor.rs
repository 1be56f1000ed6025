//! Owns the commands that have started at a replica, and decides how each ends.
//!
//! A command waits in [`Requests`], with the requests of the other components. When the protocol delivers, confirms or refuses one, the
//! executor gives the result to the client or component that asked for it. A confirmed read continues in [`Reads`] or [`Searches`], and a
//! script waits for its batch in [`Scripts`]. Ending a command never steps the protocol.
//!
//! Invariant: a write is reported as applied only after its entry was delivered, and as not applied only if it had no effect.

use bytes::Bytes;
use keypact_data::internal::sequence;
use keypact_data::{Command, entry};
use keypact_protocol::{GroupId, Refusal, Reply, RequestId};
use keypact_resp::Value;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Completion, Ending, Ticket};
use keypact_shared::env::notices::{Notice, Outcome};
use keypact_shared::errors;
use keypact_shared::wire::Token;
use keypact_shared::wire::script_messages::Numbering;

use crate::changes::tracking::{Client, Tracking};
use crate::health::quarantine::Quarantine;
use crate::protocols::readers::staleness::answer_probe;
use crate::replica::core::entries::Applied;
use crate::replica::{Core, is_resent_write};
use crate::requests::reads::{Reads, ending_of};
use crate::requests::relocation::Ownership;
use crate::requests::{Pending, Read, Requests};
use crate::scripts::{Answer, Scripts};
use crate::searches::Searches;

pub struct CommandExecutor {
    group: GroupId,
    pub requests: Requests,
    pub(crate) reads: Reads,
    pub searches: Searches,
    pub(crate) scripts: Scripts,
    script_messages: Numbering,
}

impl CommandExecutor {
    pub(crate) fn new(group: GroupId) -> CommandExecutor {
        CommandExecutor {
            group,
            requests: Requests::new(group),
            reads: Reads::default(),
            searches: Searches::default(),
            scripts: Scripts::default(),
            script_messages: Numbering::default(),
        }
    }

    /// Whether a script or a read is making progress outside the main thread's turn.
    pub(crate) fn is_working(&self, now_ns: u64) -> bool {
        self.scripts.is_staging_actively(now_ns)
            || self.reads.is_working(now_ns)
            || self.searches.is_working(now_ns)
    }

    /// Ends all commands, because the replica is being dropped.
    pub(crate) fn abandon(&mut self, env: &mut Env<'_>) {
        for id in self.requests.ids() {
            self.fail(id, Some(Ending::Uncertain), env);
        }
        self.abandon_listings(env);
        for ticket in self.searches.tickets() {
            self.requests.lose_read(ticket, env);
        }
        self.reads.abandon(&mut self.requests, env);
    }

    /// Ends the listings, because their partition is being replaced or dropped.
    pub(crate) fn abandon_listings(&mut self, env: &mut Env<'_>) {
        self.reads.abandon_listings(&mut self.requests, env);
    }

    pub(crate) fn assert_invariants(&self) {
        let running = self.reads.tickets().chain(self.searches.tickets());
        self.requests.assert_invariants(running);
    }

    /// Answers a write that has no entry of its own, and took effect by `index`.
    pub(crate) fn finish(
        &mut self,
        id: RequestId,
        index: u64,
        value: Value,
        core: &mut Core,
        ownership: &Ownership,
        env: &mut Env<'_>,
    ) {
        if errors::has_code(&value, "UNCERTAIN")
            && core.partition.exists()
            && !sequence::is_reply_lost(&value)
        {
            return self.fail(id, Some(Ending::Uncertain), env);
        }
        self.end_request(id, Applied::without_command(index, value), core, ownership, env);
    }

    /// Returns a write that was not applied to its router.
    pub(crate) fn give_back(&mut self, id: RequestId, command: Command, core: &Core, env: &mut Env<'_>) {
        // A resent write leaves the partition only after a look-up.
        let is_owned = is_resent_write(&command)
            || core.partition().is_none_or(|partition| command.keys().all(|key| partition.owns(key)));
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
    pub(crate) fn on_applied(
        &mut self,
        id: RequestId,
        applied: Applied,
        tracking: &mut Tracking,
        core: &mut Core,
        ownership: &Ownership,
        env: &mut Env<'_>,
    ) {
        let is_plain = applied.has_command && applied.misrouted.is_none();
        let write = if is_plain { self.requests.pop_without_lane(id) } else { None };
        let Some((ticket, client, term)) = write else {
            // The request leaves the table when it ends, so its client is looked up first.
            if tracking.is_logging()
                && applied.has_command
                && let Some(client) = self.writer_of(id)
            {
                tracking.note_writer(applied.index, client);
            }
            return self.end_request(id, applied, core, ownership, env);
        };
        tracking.note_writer(applied.index, client);
        env.shared.counters.writes_applied += 1;
        let ending = Ending::Reply(applied.value, Some(Token { term, index: applied.index }));
        env.shared.completions.push_back(Completion { group: self.group, ticket, ending });
    }

    /// The client whose commands are in this request's entry, if they all have the same.
    fn writer_of(&self, id: RequestId) -> Option<Client> {
        match self.requests.get(id)? {
            Pending::Write { client, .. } => Some(*client),
            Pending::Scripts => self.scripts.sole_client(id, &self.requests),
            _ => None,
        }
    }

    /// [`CommandExecutor::on_applied`] for any request.
    fn end_request(
        &mut self,
        id: RequestId,
        applied: Applied,
        core: &mut Core,
        ownership: &Ownership,
        env: &mut Env<'_>,
    ) {
        let Applied { index, value, misrouted, .. } = applied;
        let reads = match self.requests.remove(id) {
            Some(Pending::Write { ticket, term, reads, .. }) => {
                let token = core.partition.exists().then_some(Token { term, index });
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
                    self.answer_read(read, core, env);
                }
                reads
            }
            Some(Pending::Module { module, tag }) => {
                return env.notify(
                    module,
                    Notice::Done { group: self.group, tag, outcome: Outcome::Applied(value) },
                );
            }
            Some(Pending::Scripts) => return self.scripts.end(id, Outcome::Applied(value)),
            Some(Pending::Probe { from, probe }) => {
                return answer_probe(from, probe, core, ownership, env);
            }
            Some(Pending::Maintenance) | None => return,
            Some(Pending::Read { .. }) => unreachable!("a read is never proposed"),
        };
        for read in reads {
            self.answer_read(read, core, env);
        }
    }

    /// Takes the protocol's confirmation or refusal of a request.
    pub(crate) fn on_reply(
        &mut self,
        reply: Reply,
        quarantine: &Quarantine,
        core: &mut Core,
        ownership: &Ownership,
        env: &mut Env<'_>,
    ) {
        match reply {
            Reply::ReadFrom { id, index } if self.reads.can_read_at(index, core) => {
                self.confirm_read(id, core, ownership, env)
            }
            // If a script whose undo has failed waited for the reload, a new leader might get it, and have to reload too.
            Reply::ReadFrom { id, index }
                if self.is_barrier_of_stopped_scripts(id, index, quarantine, core) =>
            {
                self.confirm_read(id, core, ownership, env)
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
    fn is_barrier_of_stopped_scripts(
        &self,
        id: RequestId,
        index: u64,
        quarantine: &Quarantine,
        core: &Core,
    ) -> bool {
        quarantine.entry().is_some()
            && index <= core.applied_index()
            && matches!(self.requests.get(id), Some(Pending::Scripts))
    }

    pub(crate) fn retry_queued_reads(&mut self, env: &mut Env<'_>) {
        while let Some(id) = self.reads.pop_queued() {
            self.fail(id, None, env);
        }
    }

    /// Continues the queued reads and barriers whose index has been applied.
    #[inline]
    pub(crate) fn confirm_readable(&mut self, core: &mut Core, ownership: &Ownership, env: &mut Env<'_>) {
        while let Some(id) = self.reads.pop_readable(core) {
            self.confirm_read(id, core, ownership, env);
        }
    }

    /// Takes the confirmation of a client's read, or of a read barrier.
    fn confirm_read(&mut self, id: RequestId, core: &mut Core, ownership: &Ownership, env: &mut Env<'_>) {
        let Some(&mut Pending::Read { ticket: Ticket { origin, .. }, .. }) = self.requests.at(id) else {
            return self.finish(id, core.applied_index(), Value::ok(), core, ownership, env);
        };
        // This also confirms the earlier reads of its stream.
        while let Some((first, read, admitted)) = self.requests.pop_admitted(origin, id) {
            if let Some(reads) = self.requests.reads_behind_write(origin) {
                env.shared.counters.reads_after_own_write += 1;
                reads.push(read);
            } else if admitted.is_outdated(&read.1, core, ownership) {
                // Routed again, the read waits for the outcome.
                self.requests.retry_read(first, read, env);
            } else {
                self.answer_read(read, core, env);
            }
        }
        self.requests.unblock(origin, env);
    }

    fn answer_read(&mut self, read: Read, core: &mut Core, env: &mut Env<'_>) {
        self.reads.answer(read, core, &mut self.requests, &mut self.searches, env);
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
                return env.notify(module, Notice::Done { group: self.group, tag, outcome });
            }
            Some(Pending::Scripts) => return self.scripts.end(id, outcome),
            Some(Pending::Maintenance | Pending::Probe { .. }) | None => return,
        };
        self.requests.fail_reads_behind(id, reads, env);
    }

    /// Answers the first held request, and the reads behind it.
    pub(crate) fn answer_held(
        &mut self,
        answer: Answer,
        index: u64,
        core: &mut Core,
        ownership: &Ownership,
        env: &mut Env<'_>,
    ) {
        let Answer { mut reply, read_replies } = answer;
        self.script_messages.number(&mut reply, core.view.term);
        let (id, command) = self.scripts.pop_held().expect("a batch's requests stay queued");
        // The present state cannot answer a read behind an uncertain write.
        let is_uncertain = read_replies.is_empty() && errors::has_code(&reply, "UNCERTAIN");
        let reads = if is_uncertain { Vec::new() } else { self.requests.take_reads_behind(id) };
        match entry::is_wrong_partition(&reply) {
            // Later writes of its stream may have been applied.
            true => self.fail(id, Some(Ending::WrongPartition(Box::new(command))), env),
            false => self.finish(id, index, reply, core, ownership, env),
        }
        let mut read_replies = read_replies.into_iter();
        for (ticket, read) in reads {
            match read_replies.next() {
                Some(reply) => {
                    env.shared.counters.reads_answered += 1;
                    self.requests.complete(ticket, ending_of(read, reply), env);
                }
                // The batch has no later write of its stream.
                None => self.answer_read((ticket, read), core, env),
            }
        }
    }

    /// Returns all held requests to their routers.
    pub(crate) fn give_back_held(&mut self, core: &Core, env: &mut Env<'_>) {
        while let Some((id, command)) = self.scripts.pop_held() {
            self.give_back_with_reads(id, command, core, env);
        }
    }

    /// Returns to their routers the clients' commands whose proposals never reached the protocol. Other proposals end by their refusals.
    #[cold]
    pub(crate) fn give_back_unproposed(&mut self, core: &mut Core, env: &mut Env<'_>) {
        let unproposed = std::mem::take(&mut core.output.unproposed);
        // A batch that has begun may yet be applied, so nothing before it may be retried.
        if !self.scripts.is_idle() {
            return;
        }
        for (id, entry) in unproposed {
            match self.requests.at(id) {
                Some(Pending::Write { .. }) => {
                    let bytes = Bytes::copy_from_slice(entry.command());
                    let command = Command::decode(bytes).expect("a write's entry is its encoded command");
                    self.give_back_with_reads(id, command, core, env);
                }
                // Its refusal alone would fail the reads if a write follows them.
                Some(Pending::Tick { reads }) => {
                    for read in std::mem::take(reads) {
                        self.requests.retry_read(id, read, env);
                    }
                }
                _ => {}
            }
        }
        // These began later. If the replica kept its role, they would otherwise run before the writes that are retried.
        self.give_back_held(core, env);
    }

    /// The later writes of its stream must be given back too. Otherwise a retried read could see them.
    fn give_back_with_reads(&mut self, id: RequestId, command: Command, core: &Core, env: &mut Env<'_>) {
        let reads = self.requests.take_reads_behind(id);
        self.give_back(id, command, core, env);
        for read in reads {
            self.requests.retry_read(id, read, env);
        }
    }
}
