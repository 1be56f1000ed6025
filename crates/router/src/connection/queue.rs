//! A connection's commands that are not yet assigned to a group, and the way back for all replies.

use std::collections::{BTreeMap, VecDeque};

use keypact_catalog::{Attachment, Catalog, ReadPolicy};
use keypact_data::internal::AccessFigure;
use keypact_data::internal::account::refusal::TOO_LARGE;
use keypact_data::internal::account::{Purpose, Reservation};
use keypact_data::internal::sequence::{self, CarriedReads};
use keypact_data::{Command, script};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::env::Env;
use keypact_shared::env::completion::Resume;
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::script_messages::Slice;
use keypact_shared::wire::{script_messages, value};
use keypact_support::plant::NodeBug;

use super::milestones::{Milestone, Milestones};
use crate::queries::supervision::Supervision;

/// Codes that say that one attempt was not applied. They say nothing of an earlier one.
const REFUSALS: [&str; 5] = ["CLUSTERDOWN", "TRYAGAIN", "OOM", "WRONGPARTITION", "LOADING"];

/// Who gets a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Recipient {
    Client,
    /// The client of a script, whose reply may carry messages.
    ScriptClient,
    /// The client of a command whose [survey](super::accesses) has ended.
    SurveyClient,
    /// The session module, on behalf of the client.
    Session,
    /// A module that submitted the command itself; `seq` is its tag.
    Module(Module),
    /// The connection's fan-out; `seq` numbers the part.
    FanOut,
    /// Nobody: the connection made the command to fence a stray write.
    Fence,
}

impl Recipient {
    /// Whether the command came from the client.
    #[inline]
    pub(crate) fn is_client(self) -> bool {
        matches!(
            self,
            Recipient::Client | Recipient::ScriptClient | Recipient::SurveyClient | Recipient::Session
        )
    }
}

/// What the router remembers of a command until it is answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    /// Its position among the connection's commands.
    pub(crate) order: u64,
    pub(crate) seq: u64,
    /// When it arrived, or a later time of progress at which it was certainly not applied yet. It may be resent for one command
    /// timeout from then, because its reply is kept for longer than that.
    pub(crate) arrived_ns: u64,
    /// When it was assigned to its current group.
    pub(crate) routed_ns: u64,
    pub(crate) recipient: Recipient,
    pub(crate) database: u8,
    /// Its sender chose the group, and deals with `WRONGPARTITION`.
    pub(crate) is_pinned: bool,
    pub(crate) is_write: bool,
    /// A replica other than the leader could not answer it.
    pub(crate) needs_leader: bool,
    pub(crate) attempts: Attempts,
}

impl Header {
    /// Whether the outcome of an earlier copy is unknown.
    #[inline]
    pub(crate) fn is_resent(&self) -> bool {
        self.attempts.resends > 0
    }

    /// Counts its deadline from `at_ns`, when its current copy was not applied. An earlier copy of a resent command may have been.
    #[inline]
    pub(crate) fn postpone_deadline(&mut self, at_ns: u64) {
        if at_ns > self.arrived_ns && !self.is_resent() {
            self.arrived_ns = at_ns;
        }
    }
}

/// What has happened to a command in its current stream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attempts {
    /// Its position among the stream's commands, from 1.
    pub(crate) position: u64,
    pub(crate) resends: u8,
    /// A later command was answered first.
    pub(crate) is_overtaken: bool,
    /// One of those was a read, or a script that may only have read, so this command must not be executed any more.
    pub(crate) precedes_answered_read: bool,
}

impl Attempts {
    #[inline]
    pub(crate) fn at(position: u64) -> Attempts {
        Attempts { position, ..Attempts::default() }
    }
}

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) header: Header,
    pub(crate) command: Command,
}

impl Request {
    /// Notes that the partition has answered this later command.
    pub(crate) fn overtake_by(&mut self, later: &Request) {
        // A script that writes nothing and carries no read has no entry, so like a read it leaves the stream's position unchanged.
        let is_carried = || !self.header.is_write && CarriedReads::can_hold(&self.command);
        let may_be_read = !later.header.is_write || (script::is_call(&later.command) && !is_carried());
        self.header.attempts.is_overtaken = true;
        self.header.attempts.precedes_answered_read |= may_be_read;
    }
}

#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) request: Request,
    pub(crate) pinned_to: Option<GroupId>,
    /// The group that said that it does not own the keys.
    pub(crate) rejected_by: Option<GroupId>,
    /// That group has since executed a later command, so going back there would break the order.
    pub(crate) is_overtaken: bool,
}

/// A committed script, which counts as unanswered until its messages are published.
#[derive(Debug)]
pub(crate) struct Publishing {
    header: Header,
    reply: Value,
    slices: VecDeque<Slice>,
    /// It lies directly before the script.
    milestone: Milestone,
}

#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) session: SessionId,
    pub(crate) unrouted: VecDeque<Queued>,
    /// Commands in streams.
    pub(crate) routed: usize,
    /// The catalog revision by which they were routed.
    pub(crate) revision: u64,
    /// Replies to the parts of a fan-out.
    pub(crate) parts: Vec<(u64, Value)>,
    /// The memory of the replies to all its rounds so far, unless it is a query.
    gathered_bytes: usize,
    /// It covers them if they are large.
    gathered_memory: Option<Box<Reservation>>,
    /// It exists while the fan-out is a query.
    pub(crate) query: Option<Box<Supervision>>,
    /// The partition map was found to be out of date. Nothing is routed until it changes, or until the next sweep.
    pub(crate) is_stalled: bool,
    pub(crate) milestones: Milestones,
    /// By their order.
    pub(crate) publishing: BTreeMap<u64, Publishing>,
    /// By the order of its command, the hottest figure that a survey has found.
    pub(crate) surveyed: BTreeMap<u64, (AccessFigure, i64)>,
    pub(crate) is_read_only: bool,
    /// `SESSION SET` was used.
    pub(crate) has_session: bool,
    /// `FOLLOWER ATTACH` was used.
    pub(crate) attachment: Option<Attachment>,
    /// `SESSION SET LATEST` was used, and no `READONLY` since.
    pub(crate) reads_latest: bool,
    /// The client has connected to this node's own port.
    pub(crate) is_at_own_port: bool,
    /// A write was answered with `UNCERTAIN`, so it may take effect at any later time.
    pub(crate) has_uncertain_write: bool,
    /// When a command of the connection last showed progress. The deadlines of unrouted commands count from then.
    pub(crate) progress_ns: u64,
}

impl Queue {
    pub(crate) fn new(session: SessionId) -> Queue {
        Queue {
            session,
            unrouted: VecDeque::new(),
            routed: 0,
            revision: 0,
            parts: Vec::new(),
            gathered_bytes: 0,
            gathered_memory: None,
            query: None,
            is_stalled: false,
            milestones: Milestones::default(),
            publishing: BTreeMap::new(),
            surveyed: BTreeMap::new(),
            is_read_only: false,
            has_session: false,
            attachment: None,
            reads_latest: false,
            is_at_own_port: false,
            has_uncertain_write: false,
            progress_ns: 0,
        }
    }

    /// Whether the connection belongs to a follower whose epoch has ended.
    #[inline]
    pub(crate) fn is_fenced(&self, catalog: &Catalog) -> bool {
        self.attachment
            .is_some_and(|attachment| self.revision != catalog.revision() && attachment.is_fenced(catalog))
    }

    #[inline]
    pub(crate) fn allows_stale_reads(&self, policy: ReadPolicy) -> bool {
        self.is_read_only || (policy == ReadPolicy::Stale && !self.reads_latest)
    }

    /// Gives the clients' waiting commands the current behaviour. A new node did not know the cluster's version when they arrived.
    pub(crate) fn revise_unrouted(&mut self) {
        let requests = self.unrouted.iter_mut().map(|queued| &mut queued.request);
        for request in requests.filter(|it| !matches!(it.header.recipient, Recipient::Module(_))) {
            request.command.revise();
        }
    }

    #[inline]
    pub(crate) fn reply(&mut self, header: &Header, value: Value, env: &mut Env<'_>) {
        let session = self.session;
        let seq = header.seq;
        self.has_uncertain_write |= errors::has_code(&value, "UNCERTAIN");
        match header.recipient {
            Recipient::Client | Recipient::ScriptClient => env.io.reply(session, seq, value),
            Recipient::SurveyClient => self.reply_with_survey(header, value, env),
            Recipient::Session => env.notify(Module::Session, Notice::ClientReply { session, seq, value }),
            Recipient::Module(module) => env.notify(module, Notice::Reply { tag: seq, value }),
            Recipient::FanOut => self.add_part(seq, value, env),
            // A fence that failed is repeated after the next sweep.
            Recipient::Fence => self.is_stalled |= !value.is_ok(),
        }
        if header.recipient.is_client() {
            self.pass_milestones(header, env);
        }
    }

    #[cold]
    fn reply_with_survey(&mut self, header: &Header, mut value: Value, env: &mut Env<'_>) {
        let surveyed = self.surveyed.remove(&header.order);
        if let (Value::Integer(number), Some((figure, hottest))) = (&mut value, surveyed) {
            *number = figure.hotter(*number, hottest);
        }
        env.io.reply(self.session, header.seq, value);
    }

    #[inline(never)]
    fn add_part(&mut self, seq: u64, value: Value, env: &mut Env<'_>) {
        let value = match &mut self.query {
            Some(query) => query.admit(value, env.shared),
            None => self.admit_part(value, env),
        };
        self.parts.push((seq, value));
    }

    /// Each partition checks only its own reply, so this refuses a command whose replies do not fit together.
    fn admit_part(&mut self, value: Value, env: &mut Env<'_>) -> Value {
        self.gathered_bytes += value::memory_bytes(&value);
        let account = env.shared.jobs.account();
        // The whole reply exists twice while it is encoded.
        if 2 * self.gathered_bytes > account.request_bytes_max() {
            env.shared.discard_reply(value);
            return TOO_LARGE.into();
        }
        if self.gathered_bytes > account.small_bytes() {
            let memory = self.gathered_memory.get_or_insert_with(|| Box::new(account.open(Purpose::Replies)));
            memory.set(self.gathered_bytes);
        }
        value
    }

    /// Returns the memory of a fan-out that has ended.
    pub(crate) fn end_gathering(&mut self) {
        self.gathered_bytes = 0;
        self.gathered_memory = None;
    }

    /// Answers a command that has run as a transaction across partitions, and so was in no stream.
    pub(crate) fn answer_transaction(&mut self, header: &Header, value: Value, env: &mut Env<'_>) {
        if header.recipient.is_client() {
            env.shared.budgets.client_latency.record(header.arrived_ns, header.is_write, env.context);
        }
        self.reply(header, value, env);
    }

    /// Answers a command that was routed to `group`.
    #[inline]
    pub(crate) fn answer(&mut self, group: GroupId, header: &Header, value: Value, env: &mut Env<'_>) {
        if header.recipient != Recipient::Client
            || !self.unrouted.is_empty()
            || matches!(value, Value::Error(_))
        {
            return self.answer_any(group, header, value, env);
        }
        env.shared.budgets.client_latency.record(header.arrived_ns, header.is_write, env.context);
        env.io.reply(self.session, header.seq, value);
        self.pass_milestones(header, env);
        self.leave_stream(env);
    }

    #[inline(always)]
    fn pass_milestones(&mut self, answered: &Header, env: &mut Env<'_>) {
        if self.milestones.on_answered(answered.order) {
            env.notify(Module::Session, Notice::Milestone(self.session));
        }
    }

    /// Also covers an error, another recipient than the client, and a connection with unrouted commands.
    #[inline(never)]
    fn answer_any(&mut self, group: GroupId, header: &Header, mut value: Value, env: &mut Env<'_>) {
        if header.is_resent()
            && header.is_write
            && REFUSALS.iter().any(|code| errors::has_code(&value, code))
            && !sequence::is_overtaken(&value)
        {
            value = errors::uncertain(env.shared);
        }
        for earlier in
            self.unrouted.iter_mut().take_while(|queued| queued.request.header.order < header.order)
        {
            // The parts of a fan-out are numbered late, but precede every unrouted command.
            earlier.is_overtaken |=
                earlier.rejected_by == Some(group) && header.recipient != Recipient::FanOut;
        }
        if !matches!(header.recipient, Recipient::Module(_)) {
            env.shared.budgets.client_latency.record(header.arrived_ns, header.is_write, env.context);
        }
        match script_messages::detach(&mut value, group).filter(|_| header.recipient.is_client()) {
            Some(slices) => {
                let milestone = self.milestones.await_prepared(header.order - 1);
                self.publishing
                    .insert(header.order, Publishing { header: *header, reply: value, slices, milestone });
                env.notify(Module::Session, Notice::Milestone(self.session));
            }
            None => self.reply(header, value, env),
        }
        self.leave_stream(env);
    }

    /// The next messages of a script that follows no unanswered command, and whether it has more. A script whose messages were all taken is
    /// answered by the next call.
    pub(crate) fn take_messages(&mut self, env: &mut Env<'_>) -> Option<(Slice, bool)> {
        loop {
            let mut first = self
                .publishing
                .first_entry()
                .filter(|first| self.milestones.is_reached(first.get().milestone))?;
            if let Some(slice) = first.get_mut().slices.pop_front() {
                return Some((slice, !first.get().slices.is_empty()));
            }
            let Publishing { header, reply, .. } = first.remove();
            self.reply(&header, reply, env);
            if !self.unrouted.is_empty() {
                env.shared.resumes.push_back(Resume::Connection(self.session));
            }
        }
    }

    /// Whether a script before the command with this order has yet to publish its messages.
    pub(crate) fn is_publishing_before(&self, order: u64) -> bool {
        self.publishing.range(..order).next().is_some()
    }

    /// Takes back a command whose keys `group` does not own.
    pub(crate) fn reroute(
        &mut self,
        group: GroupId,
        request: Request,
        is_overtaken: bool,
        env: &mut Env<'_>,
    ) {
        // Another partition would not know whether this one has applied a resent write, or the write after a resent read.
        if request.header.is_resent() {
            let error = if request.header.is_write { errors::unresolved } else { errors::lost_read };
            return self.answer(group, &request.header, error(env.shared), env);
        }
        if request.header.is_pinned {
            return self.answer(group, &request.header, errors::wrong_partition(), env);
        }
        if NodeBug::SwitchRefusesCommands.is_planted() {
            return self.answer(group, &request.header, errors::repartitioning(), env);
        }
        let at = self.unrouted.partition_point(|queued| queued.request.header.order < request.header.order);
        self.unrouted.insert(at, Queued { request, pinned_to: None, rejected_by: Some(group), is_overtaken });
        self.is_stalled = true;
        self.leave_stream(env);
    }

    /// `routed` are the commands in the connection's streams, and `last_order` is the last that it has given to a command.
    pub(crate) fn assert_invariants<'a>(&self, routed: impl Iterator<Item = &'a Header>, last_order: u64) {
        let mut count = 0;
        for header in routed {
            assert!(header.order <= last_order, "the connection has numbered each routed command");
            count += 1;
        }
        assert!(count == self.routed, "routed commands are counted");
        assert!(
            !self.unrouted.iter().any(|queued| queued.request.header.is_resent()),
            "a resent command stays in its stream until it is answered"
        );
        let orders = self.unrouted.iter().map(|queued| queued.request.header.order);
        assert!(
            orders.chain([last_order + 1]).is_sorted_by(|a, b| a < b),
            "unrouted commands keep the order in which they arrived"
        );
    }

    #[inline]
    fn leave_stream(&mut self, env: &mut Env<'_>) {
        self.routed = self.routed.checked_sub(1).expect("each command leaves its stream once");
        if self.routed == 0 && (!self.unrouted.is_empty() || !self.parts.is_empty()) {
            env.shared.resumes.push_back(Resume::Connection(self.session));
        }
    }
}
