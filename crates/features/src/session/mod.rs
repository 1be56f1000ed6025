//! Client features in front of the router: `SELECT`, transactions, blocking commands, scripts and Pub/Sub.
//!
//! A connection gets a [`Client`] when it first uses one of them. While such a command is unanswered, the
//! connection's later commands wait in its backlog. Most data commands may pass [`publications`], though.

pub(crate) mod api;
mod assembly;
mod blocking;
mod capacity;
mod compiler;
pub(crate) mod front_end;
pub(crate) mod functions;
mod kills;
mod memory;
pub(crate) mod message;
mod once;
mod publications;
mod reply_limit;
mod scripts;
mod selecting;
pub(crate) mod tracking;
pub(crate) mod transaction;
mod watch;

use std::collections::{BTreeMap, VecDeque};

use blocking::Blocking;
use bytes::Bytes;
use front_end::{FrontStep, Remainder};
use keypact_catalog::{Catalog, Feature};
use keypact_data::script::Call;
use keypact_data::{Command, Family, Flags, Place};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use keypact_router::{Routing, Services};
use keypact_shared::api::io::LogLevel;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::env::notices::Notice;
use keypact_shared::ids::SessionId;
use keypact_shared::resources::memory::Budget;
use keypact_shared::wire::session::Message;
use kills::Kills;
pub use once::plain_envelope;
use publications::{Publication, Publications, is_publish};
use scripts::{Code, Resolved, Scripts};
use selecting::Selecting;
use tracking::Tracking;
pub(crate) use tracking::{TrackingOptions, TrackingStats};
use transaction::{Execution, Transaction, discarded_because_of};
use watch::Watches;

use crate::command::{Caller, Completion, Started, require_upgrade, tag};
use crate::pubsub::{Notifications, PubSub};

const DATABASES: i64 = 16;

/// What a connection has sent.
enum Input {
    Command { seq: u64, command: Command },
    Front(Box<FrontStep>),
}

type Backlog = VecDeque<Input>;

#[derive(Default)]
struct Client {
    database: u8,
    transaction: Option<Transaction>,
    execution: Option<Execution>,
    selecting: Option<Box<Selecting>>,
    /// The front end takes this when it has the reply to `EXEC`.
    remainder: Remainder,
    backlog: Backlog,
    /// A command is [`Started::Pending`].
    is_pending: bool,
    publications: Publications,
}

impl Client {
    /// Whether none of its earlier commands affects how a plain data command starts.
    #[inline]
    fn is_clear(&self) -> bool {
        !self.is_pending
            && self.backlog.is_empty()
            && self.transaction.is_none()
            && self.publications.is_empty()
    }

    /// Whether its `EXEC` would be a [`Publication`]. Watches must be kept until the reply, so they rule that out.
    fn exec_is_publication(&self, watches: &Watches, session: SessionId) -> bool {
        self.transaction.as_ref().is_some_and(Transaction::only_publishes) && watches.key_count(session) == 0
    }

    /// Whether all earlier commands must be answered before this one starts.
    fn is_barrier(&self, command: &Command, watches: &Watches, session: SessionId) -> bool {
        match (&self.transaction, command.spec().name) {
            (_, "reset") => true,
            (Some(transaction), "exec") if !transaction.is_aborted() => {
                transaction.has_node_commands() && !self.exec_is_publication(watches, session)
            }
            (Some(_), _) => false,
            (None, name) => {
                name == "select" || (command.spec().family() == Family::PubSub && !is_publish(command))
            }
        }
    }

    /// Whether a command that is no barrier must wait for earlier publications.
    fn awaits_publications(&self, command: &Command, has_notifications: bool) -> bool {
        !self.publications.is_empty()
            && match &self.transaction {
                Some(transaction) => {
                    command.spec().name == "exec"
                        && !transaction.is_aborted()
                        && !transaction.is_silent(has_notifications)
                }
                None => !publications::may_pass(command, has_notifications),
            }
    }
}

/// The state of all client features on one node.
pub struct Sessions {
    clients: BTreeMap<SessionId, Client>,
    watches: Watches,
    blocking: Blocking,
    scripts: Scripts,
    kills: Kills,
    pubsub: PubSub,
    notifications: Notifications,
    tracking: Tracking,
}

impl Sessions {
    pub fn new(seed: u64) -> Sessions {
        Sessions {
            clients: BTreeMap::new(),
            watches: Watches::default(),
            blocking: Blocking::default(),
            scripts: Scripts::default(),
            kills: Kills::new(seed),
            pubsub: PubSub::new(seed),
            notifications: Notifications::default(),
            tracking: Tracking::default(),
        }
    }

    /// Every client command enters here.
    #[inline]
    pub fn command(&mut self, cx: &mut Services<'_>, session: SessionId, seq: u64, mut command: Command) {
        select_behaviour(&mut command, cx.catalog(), cx.options(), cx.memory().budget());
        let spec = command.spec();
        if spec.place() == Place::Partition
            && !spec.flags.contains(Flags::BLOCKING)
            && !self.blocking.is_serving()
        {
            let client = self.clients.get(&session);
            if client.is_none_or(Client::is_clear) {
                let database = client.map_or(0, |client| client.database);
                if self.tracking.is_used() {
                    self.tracking.observe(cx, Caller { session, seq }, database, &command);
                }
                return cx.execute(session, seq, command, Routing { database, ..Routing::default() });
            }
        }
        // A stored script needs no compiling here, so nothing can hold it back on a plain connection.
        if matches!(spec.name, "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro")
            && !assembly::is_large(cx, command.buffer_bytes())
            && let Some(database) = self.plain_database(session)
        {
            return match self.scripts.resolve(cx, &command) {
                Ok(Resolved { may_select: true, .. }) => self.enqueue(cx, Caller { session, seq }, command),
                Ok(call) => {
                    cx.execute(session, seq, call.command, Routing { database, ..Routing::default() })
                }
                Err(error) => cx.reply(session, seq, error.into()),
            };
        }
        self.enqueue(cx, Caller { session, seq }, command);
    }

    /// The connection's database, if [`Sessions::command`] would only pass a data command on to the router.
    #[inline]
    pub fn plain_database(&self, session: SessionId) -> Option<u8> {
        let client = self.clients.get(&session);
        (client.is_none_or(Client::is_clear) && !self.blocking.is_serving() && !self.tracking.is_used())
            .then(|| client.map_or(0, |client| client.database))
    }

    /// The commands in the connection's transaction and in its backlog.
    pub fn unexecuted_commands(&self, session: SessionId) -> impl Iterator<Item = &Command> {
        self.clients.get(&session).into_iter().flat_map(|client| {
            let backlog = client.backlog.iter().filter_map(|input| match input {
                Input::Command { command, .. } => Some(command),
                Input::Front(_) => None,
            });
            client.transaction.iter().flat_map(Transaction::commands).chain(backlog)
        })
    }

    fn enqueue(&mut self, cx: &mut Services<'_>, caller: Caller, command: Command) {
        let client = self.clients.entry(caller.session).or_default();
        client.backlog.push_back(Input::Command { seq: caller.seq, command });
        if client.backlog.len() == 1 {
            self.drain(cx, caller.session);
        }
    }

    /// Starts what may start of a connection's backlog. The driver bounds a connection's unanswered commands.
    fn drain(&mut self, cx: &mut Services<'_>, session: SessionId) {
        while let Some(input) = self.take_next(cx, session) {
            let (seq, command) = match input {
                Input::Command { seq, command } => (seq, command),
                Input::Front(step) => {
                    let transaction =
                        self.clients.get_mut(&session).and_then(|client| client.transaction.as_mut());
                    transaction.expect("a step precedes the end of its transaction").queue_front_step(step);
                    continue;
                }
            };
            match self.start(cx, Caller { session, seq }, command, false) {
                Ok(Started::Answered(value)) => cx.reply(session, seq, value),
                Ok(Started::Routed) => {}
                Ok(Started::Pending) => self.clients.entry(session).or_default().is_pending = true,
                Err(error) => cx.reply(session, seq, error.into()),
            }
        }
    }

    /// Publishes the connection's messages that are due, and then takes the first input of its backlog if that may start.
    fn take_next(&mut self, cx: &mut Services<'_>, session: SessionId) -> Option<Input> {
        let client = self.clients.get_mut(&session)?;
        client.publications.advance(cx, &mut self.pubsub);
        let Input::Command { command, .. } = client.backlog.front().filter(|_| !client.is_pending)? else {
            return client.backlog.pop_front();
        };
        let may_start = if client.is_barrier(command, &self.watches, session) {
            let milestone = cx.client(session).add_milestone();
            client.publications.is_empty() && cx.connections().has_reached(session, milestone)
        } else {
            let classes = self.notifications.classes();
            !client.awaits_publications(command, classes.keyspace() || classes.keyevent())
        };
        if may_start && self.scripts.admits(cx, session, command) { client.backlog.pop_front() } else { None }
    }

    /// With `capture`, the result is never [`Started::Routed`].
    fn start(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: Command,
        capture: bool,
    ) -> Result<Started, ErrorReply> {
        self.check_memory(cx, caller.session, &command)?;
        let client = self.clients.entry(caller.session).or_default();
        let spec = command.spec();
        let routing = Routing { database: client.database, group: None, capture };
        if self.tracking.is_used() && client.transaction.is_none() {
            self.tracking.observe(cx, caller, client.database, &command);
        }
        match (spec.name, &mut client.transaction) {
            ("reset", _) => {
                client.database = 0;
                client.transaction = None;
                self.watches.release(cx, caller.session);
                self.pubsub.close(caller.session);
                self.tracking.disable(caller.session);
                cx.client(caller.session).reset();
                return Ok(Started::Answered(Value::Simple("RESET")));
            }
            ("exec", _) => return self.exec(cx, caller),
            ("multi", Some(_)) => return Err(ErrorReply::err("MULTI calls can not be nested")),
            ("watch", Some(_)) => return Err(ErrorReply::err("WATCH inside MULTI is not allowed")),
            ("discard", None) => return Err(ErrorReply::err("DISCARD without MULTI")),
            ("discard", Some(_)) | ("unwatch", None) => {
                client.transaction = None;
                self.watches.release(cx, caller.session);
            }
            (_, Some(transaction)) => {
                // Compiling now, where it may take a job, spares EXEC from compiling everything at once.
                if matches!(spec.name, "eval" | "eval_ro") {
                    self.scripts.cache(cx, command.argument(1).unwrap_or_default()).ok();
                }
                return transaction.queue(cx, client.database, command).map(Started::Answered);
            }
            ("multi", None) => client.transaction = Some(Transaction::new(cx)),
            ("watch", None) => return self.watches.watch(cx, caller, client.database, &command),
            ("select", None) => client.database = selected_database(cx, &command)?,
            ("client|tracking", None) => return Ok(self.tracking.await_start(caller)),
            ("client|caching", None) => self.tracking.mark(caller, &command, capture)?,
            ("publish" | "spublish", None) if !capture => {
                client.publications.push(cx, caller, Publication::Publish(command));
                return Ok(Started::Routed);
            }
            _ => return self.dispatch(cx, caller, command, routing),
        }
        Ok(Started::Answered(Value::ok()))
    }

    fn dispatch(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: Command,
        routing: Routing,
    ) -> Result<Started, ErrorReply> {
        let spec = command.spec();
        if self.pubsub.captures(caller.session, &command) {
            return Ok(route(cx, caller, command, Routing { capture: true, ..routing }));
        }
        match spec.family() {
            Family::Transactions if spec.name == "once" => {
                let (token, inner) = once::resolve(cx, &mut self.scripts, &command)?;
                if inner.may_select {
                    return Ok(self.start_selecting_call(cx, caller, inner.command, Some(token), routing));
                }
                Ok(route(cx, caller, keypact_data::once::wrap(&token, &inner.command), routing))
            }
            Family::PubSub => self.pubsub.command(cx, caller, &command),
            Family::Scripting if scripts::is_invocation(&command) => {
                self.invoke(cx, caller, command, routing)
            }
            Family::Scripting if matches!(spec.name, "script|kill" | "function|kill") => {
                self.kills.begin(cx, caller, spec.name == "function|kill");
                Ok(Started::Pending)
            }
            // A transaction was checked before its commit, and its own writes may have used up the memory since.
            Family::Scripting
                if spec.flags.contains(Flags::DENYOOM) && !routing.capture && scripts::lacks_memory(cx) =>
            {
                Ok(Started::Answered(keypact_shared::errors::out_of_memory()))
            }
            Family::Scripting => self.scripts.command(cx, caller, command),
            _ => self.blocking.command(cx, caller, command, routing),
        }
    }

    /// Starts an `EVAL`, an `FCALL` or a variant.
    #[inline]
    fn invoke(
        &mut self,
        cx: &mut Services<'_>,
        caller: Caller,
        command: Command,
        routing: Routing,
    ) -> Result<Started, ErrorReply> {
        let code = self.scripts.code(cx, &command)?;
        let may_select = code.may_select(&command, cx.catalog());
        let Code { digest, source, .. } = code;
        let bytes = command.buffer_bytes();
        if assembly::is_large(cx, bytes) && !may_select {
            let source = source.to_vec();
            let build = move || Ok(Call::new(&command, &digest, &source)?.to_command());
            return Ok(assembly::start(cx, caller, routing, bytes, build));
        }
        let call = Call::new(&command, &digest, source)?.to_command();
        if may_select {
            return Ok(self.start_selecting_call(cx, caller, call, None, routing));
        }
        Ok(route(cx, caller, call, routing))
    }

    fn exec(&mut self, cx: &mut Services<'_>, caller: Caller) -> Result<Started, ErrorReply> {
        let client = self.clients.get_mut(&caller.session).expect("starting a command creates its client");
        let is_publication = client.exec_is_publication(&self.watches, caller.session);
        let mut transaction =
            client.transaction.take().ok_or_else(|| ErrorReply::err("EXEC without MULTI"))?;
        // The front end observes a failure too, so this precedes every way to fail.
        if let Some(remainder) = transaction.remainder() {
            client.remainder = remainder;
        }
        let refusal = match transaction.abort_reason.take() {
            Some(reason) => Some(reason.into_error()),
            None => {
                self.check_capacity(cx, caller.session, &transaction).err().as_ref().map(discarded_because_of)
            }
        };
        if let Some(error) = refusal {
            self.watches.release(cx, caller.session);
            return Err(error);
        }
        let client = self.clients.get_mut(&caller.session).expect("it was just found");
        let tracks_script =
            self.tracking.observe_transaction(cx, caller.session, client.database, &transaction);
        let watches = self.watches.of(caller.session, cx.catalog());
        let is_large = transaction.is_large;
        let plan = transaction.plan(cx, &mut self.scripts, client.database, watches);
        let mut plan = match plan {
            Ok(plan) => plan,
            Err(reply) => {
                self.watches.release(cx, caller.session);
                return Ok(Started::Answered(reply));
            }
        };
        // In such a transaction, nobody reports which keys a script reads.
        if tracks_script && plan.is_across(cx) {
            self.tracking.flush_cache(cx, caller.session);
        }
        if let Some((mut draft, routing)) = plan.entry.take_if(|(draft, _)| !draft.selecting.is_empty()) {
            // A publication has not waited for the connection's earlier commands. A transaction across partitions does.
            draft.is_across |= is_publication;
            client.execution = plan.execution;
            return Ok(self.start_selecting(cx, caller, draft, routing));
        }
        if !plan.entry.as_ref().is_some_and(|(draft, _)| draft.is_across) {
            self.watches.consumed(caller.session);
        }
        client.execution = plan.execution;
        if let Some(execution) = client.execution.take_if(|_| is_publication) {
            let reply = plan.entry.is_none().then(|| Value::Array(Vec::new()));
            if let Some((draft, routing)) = plan.entry {
                cx.execute(caller.session, caller.seq, draft.into_entry(), routing);
            }
            client.publications.push(cx, caller, Publication::Exec(execution, reply));
            return Ok(Started::Routed);
        }
        Ok(match plan.entry {
            Some((draft, routing)) if is_large => {
                assembly::start(cx, caller, routing, draft.bytes, || Ok(draft.into_entry()))
            }
            Some((draft, routing)) => route(cx, caller, draft.into_entry(), routing),
            None => self
                .continue_exec(cx, caller, Value::Array(Vec::new()))
                .map_or(Started::Pending, Started::Answered),
        })
    }

    /// Routes an entry that a job has built, unless its connection has closed.
    fn on_assembled(
        &self,
        cx: &mut Services<'_>,
        (caller, routing, entry): assembly::Assembled,
    ) -> Option<Completion> {
        match entry {
            Ok(entry) if self.clients.contains_key(&caller.session) => {
                cx.execute(caller.session, caller.seq, entry, routing)
            }
            Ok(entry) => cx.jobs_mut().discard(entry),
            Err(error) => return Some((caller, error.into())),
        }
        None
    }

    /// Gives a reply to the connection's running `EXEC`, if any, and runs its remaining node commands.
    /// Returns the reply for the client once it is complete.
    fn continue_exec(&mut self, cx: &mut Services<'_>, caller: Caller, mut value: Value) -> Option<Value> {
        let Some(mut execution) = self.clients.get_mut(&caller.session)?.execution.take() else {
            return Some(value);
        };
        self.watches.release(cx, caller.session);
        while let Some(command) = execution.advance(value) {
            value = match self.start(cx, caller, command, true) {
                Ok(Started::Answered(value)) => value,
                Err(error) => error.into(),
                Ok(Started::Pending | Started::Routed) => {
                    self.clients.get_mut(&caller.session)?.execution = Some(execution);
                    return None;
                }
            };
        }
        // The front end's steps get what is left.
        self.clients.get_mut(&caller.session)?.remainder.limit = std::mem::take(&mut execution.limit);
        Some(execution.into_reply())
    }

    fn complete(&mut self, cx: &mut Services<'_>, completions: impl IntoIterator<Item = Completion>) {
        for (caller, mut value) in completions {
            if self.clients.get(&caller.session).is_some_and(|client| client.selecting.is_some()) {
                let Some(reply) = self.follow_redirect(cx, caller, value) else { continue };
                value = reply;
            }
            let Some(client) = self.clients.get_mut(&caller.session) else { continue };
            if let Some(value) = client.publications.replied(cx, &mut self.pubsub, caller, value)
                && let Some(value) = self.continue_exec(cx, caller, value)
                && let Some(client) = self.clients.get_mut(&caller.session)
            {
                assert!(core::mem::take(&mut client.is_pending), "a command completes once");
                cx.reply(caller.session, caller.seq, value);
                self.tracking.on_reply(cx, caller.session);
            }
            self.drain(cx, caller.session);
        }
    }

    pub fn notice(&mut self, cx: &mut Services<'_>, mut notice: Notice) {
        self.tracking.notice(cx, &notice);
        if self.pubsub.notice(cx, &mut notice) {
            return;
        }
        let mut done = Vec::new();
        match notice {
            Notice::Start | Notice::CatalogChanged => {
                self.scripts.catalog_changed(cx);
                self.notifications.catalog_changed(cx);
                self.notifications.release(cx, &self.pubsub);
                self.blocking.catalog_changed(cx);
            }
            Notice::Timer(tag::BLOCKING) => done = self.blocking.on_timer(cx),
            Notice::Timer(tag::WATCHES) => self.watches.renew(cx),
            Notice::Timer(tag::PUBSUB) => done = self.pubsub.tick(cx),
            Notice::Timer(tag::NOTIFICATIONS) => self.notifications.save(cx),
            Notice::Timer(tag::EVENTS) => self.notifications.publish_slice(cx, &self.pubsub),
            Notice::Timer(tag::KILLS) => done = self.kills.tick(cx),
            Notice::JobDone { tag: tag::COMPILER, output } => {
                self.scripts.on_compiled(cx, output).into_iter().for_each(|session| self.drain(cx, session))
            }
            Notice::JobDone { tag: tag::ASSEMBLY, output } => {
                done.extend(self.on_assembled(cx, output.take()))
            }
            Notice::JobDone { tag, output } => done.extend(self.scripts.on_library_loaded(cx, tag, output)),
            Notice::Timer(id @ tag::FIRST_FREE..) => done.extend(self.blocking.time_out(cx, id)),
            Notice::Message { from, bytes } => done.extend(self.message(cx, from, &bytes)),
            Notice::Unreachable(node) => {
                cx.waiters().lose(node);
                done = self.pubsub.stop_waiting_for(node);
            }
            Notice::Leadership { group } => {
                self.notifications.configure(cx, group);
                self.blocking.follow_leader(cx, Some(group));
            }
            Notice::KeyEvents { group } | Notice::Returned { group } => {
                self.notifications.collect(cx, group, &self.pubsub);
                // A partition that has returned may be lent again before the flush.
                cx.waiters().serve(group);
            }
            Notice::Reply { tag: tag::NOTIFICATIONS, value } => self.notifications.saved(cx, &value),
            Notice::Reply { tag: tag::BLOCKING, .. } => self.blocking.follow_leader(cx, None),
            Notice::Reply { tag, value } => done.extend(self.scripts.saved(cx, tag, value)),
            Notice::ClientReply { session, seq, value } => {
                if let Some(value) = self.watches.replied(session, value) {
                    done.extend(self.blocking.replied(cx, Caller { session, seq }, value));
                }
            }
            Notice::Publish(message) => self.pubsub.broadcast(cx, &message),
            Notice::Repeated(session) => self
                .clients
                .get_mut(&session)
                .and_then(|client| client.execution.as_mut())
                .into_iter()
                .for_each(Execution::skip_publishes),
            Notice::Milestone(session) => self.drain(cx, session),
            Notice::Closed(session) if self.clients.remove(&session).is_some() => {
                self.watches.release(cx, session);
                self.blocking.close(cx, session);
                self.pubsub.close(session);
            }
            _ => {}
        }
        self.complete(cx, done);
    }

    fn message(&mut self, cx: &mut Services<'_>, from: NodeId, bytes: &Bytes) -> Option<Completion> {
        match Message::decode(bytes) {
            Some((message, command)) if let Some(group) = message.leader_group() => {
                cx.waiters().deliver(group, message, command)
            }
            Some((
                message @ (Message::Arrived { .. }
                | Message::Empty { .. }
                | Message::Wake { .. }
                | Message::NotLeader { .. }
                | Message::Unknown { .. }),
                _,
            )) => self.blocking.receive(cx, from, message),
            Some((Message::Ask { id }, Some(command))) => self.pubsub.asked(cx, from, id, &command),
            Some((Message::Scripted { session, slice }, _)) => {
                self.pubsub.on_scripted(cx, from, session, slice)
            }
            Some((Message::Answer { id, tally }, _)) => return self.pubsub.answered(from, id, tally),
            Some((Message::Kill { id, is_function }, _)) => self.kills.ordered(cx, from, id, is_function),
            Some((Message::Killed { id, has_killed }, _)) => {
                return self.kills.answered(from, id, has_killed);
            }
            Some((Message::Notifications { classes }, _)) => self.notifications.adopt(cx, classes),
            Some((Message::Subscribe { id }, _)) => Tracking::on_subscribe(cx, from, id),
            Some((Message::Report(report), _)) => self.tracking.on_report(cx, from, report),
            _ => cx.log(
                LogLevel::Warn,
                "peer",
                None,
                format!("ignored a malformed session message from node {}", from.0),
            ),
        }
        None
    }

    pub fn flush(&mut self, cx: &mut Services<'_>) {
        let started = self.tracking.flush(cx);
        self.complete(cx, started);
        while let Some(done) = self.pubsub.flush(cx) {
            self.complete(cx, done);
        }
        self.blocking.flush(cx);
    }
}

/// Marks a client's command with the latest behaviour that all nodes support.
#[inline(always)]
pub fn select_behaviour(command: &mut Command, catalog: &Catalog, options: &NodeOptions, budget: &Budget) {
    if catalog.supports(Feature::RevisedCommands) {
        command.revise();
    } else {
        command.normalize();
    }
    if (command.spec().family() == Family::HyperLogLog && catalog.supports(Feature::ExtendedWrites))
        || (command.may_need_large_values() && options.allows_large_values(catalog))
    {
        command.extend();
    }
    if command.is_changed_in_version_5() {
        mark_version_5(command, catalog, budget);
    }
}

fn mark_version_5(command: &mut Command, catalog: &Catalog, budget: &Budget) {
    command.mark_version_5(catalog.supports(Feature::Version5Commands).then(|| budget.headroom_bytes()));
}

fn route(cx: &mut Services<'_>, caller: Caller, command: Command, routing: Routing) -> Started {
    cx.execute(caller.session, caller.seq, command, routing);
    if routing.capture { Started::Pending } else { Started::Routed }
}

fn selected_database(cx: &Services<'_>, select: &Command) -> Result<u8, ErrorReply> {
    match select.selected_database()? {
        0 => Ok(0),
        index => require_upgrade(cx).map(|()| index),
    }
}
