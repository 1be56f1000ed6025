//! Decides when a connection's next command runs, and who answers it: the node or the server.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use keypact_data::table::{self, Spec};
use keypact_data::{Command, Flags};
use keypact_node::{Event, SessionId};
use keypact_resp::{Arguments, ErrorReply, Limits as RespLimits, Value, Version};

use super::Pause;
use super::connection::{Connection, Profile, Request};
use super::input::reparse;
use super::output::reply_bytes;
use crate::access::{Account, changes_named_reader, hide_keys, is_keypact};
use crate::admin::{self, Outcome};
use crate::platform::clock;
use crate::profile::dry_run;
use crate::runtime::Core;
use crate::sentinel;

const SELECT_REFUSED: &str =
    "the last SELECT on this connection failed, so this command was not run; SELECT a valid database first";
const MULTI_REFUSED: &str = "MULTI failed, so no command runs until EXEC or DISCARD";
const EXEC_ABORTED: ErrorReply =
    ErrorReply::fixed("EXECABORT", "Transaction discarded because of previous errors.");
const PERMISSIONS_CHANGED: ErrorReply = ErrorReply::fixed(
    "NOPERM",
    "ACLs rules changed between the moment the transaction was accumulated and the EXEC call; nothing was applied",
);

/// How the dispatcher treats a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Class {
    /// Goes to the node and takes constant time.
    Fast,
    /// Goes to the node.
    Data,
    /// Goes to the node and may wait without a deadline.
    Blocking,
    /// Goes to the node, and may be a dry run, whose reply the server completes.
    KeyspaceChange,
    /// Any other `KEYSPACE` command that goes to the node.
    Keyspace,
    /// Goes to the node with the name of its user.
    NamedReader,
    /// The server answers it, independently of earlier commands.
    Immediate,
    /// The server answers it once earlier commands are answered.
    Server,
    Select,
    Subscription,
    Multi,
    Exec,
    Discard,
    Watch,
    Reset,
    Quit,
    Sync,
}

impl Class {
    fn uses_data(self) -> bool {
        use Class::{Blocking, Data, Fast, Keyspace, KeyspaceChange, NamedReader, Watch};
        matches!(self, Fast | Data | Blocking | KeyspaceChange | Keyspace | NamedReader | Watch)
    }
}

/// The [`Class`] of each command id.
pub(crate) struct Classes(Vec<Class>);

impl Classes {
    /// With `is_standalone`, the server answers `CLUSTER`, with an error.
    pub(crate) fn new(is_standalone: bool) -> Classes {
        let mut classes = vec![Class::Data; table::MAX_IDS];
        for spec in table::TABLE.iter() {
            let is_refused = is_standalone && spec.container() == Some("cluster");
            classes[usize::from(spec.id.0)] = if is_refused { Class::Server } else { classify(spec) };
        }
        Classes(classes)
    }

    #[inline]
    fn of(&self, command: &Command) -> Class {
        match self.0[usize::from(command.id().0)] {
            Class::Blocking
                if matches!(command.spec().name, "xread" | "xreadgroup" | "feed|read")
                    && !command.arguments().iter().any(|word| word.eq_ignore_ascii_case(b"BLOCK")) =>
            {
                Class::Data
            }
            class => class,
        }
    }
}

fn classify(spec: &Spec) -> Class {
    match spec.name {
        "ping" | "echo" => Class::Immediate,
        "select" => Class::Select,
        "multi" => Class::Multi,
        "exec" => Class::Exec,
        "discard" => Class::Discard,
        "watch" => Class::Watch,
        "reset" => Class::Reset,
        "quit" => Class::Quit,
        "sync" => Class::Sync,
        "set" | "once" | "client|caching" => Class::Fast,
        "wait" | "waitaof" | "feed|read" => Class::Blocking,
        "keyspace|create" | "keyspace|alter" | "keyspace|drop" => Class::KeyspaceChange,
        name if name.ends_with("subscribe") => Class::Subscription,
        _ if admin::answers(spec) => Class::Server,
        _ if spec.container() == Some("keyspace") => Class::Keyspace,
        _ if changes_named_reader(spec) => Class::NamedReader,
        _ if spec.flags.contains(Flags::BLOCKING) => Class::Blocking,
        _ if spec.flags.contains(Flags::FAST) => Class::Fast,
        _ => Class::Data,
    }
}

/// What the dispatcher does with the reply to an awaited command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FollowUp {
    None,
    Blocking,
    /// A blocking command of a client that has left or has to leave, or `SHUTDOWN`.
    Cancelled,
    Select(u8),
    Subscription,
    Multi,
    Exec,
    RdbTransfer,
    DryRun,
    /// The reply may name a key that the user may not read.
    HideKeys,
}

fn may_write(command: &Command) -> bool {
    command.spec().is_write() || command.spec().flags.contains(Flags::MAY_REPLICATE)
}

pub(super) fn is_paused(pause: Pause, connection: &Connection, command: &Command) -> bool {
    match command.spec().name {
        // Operators can always inspect the node and end the pause.
        "keypact" | "auth" | "client|unpause" => false,
        _ if connection.profile.sentinel.is_some() => false,
        _ if pause.is_total => true,
        "exec" => connection.transaction.as_ref().is_some_and(|transaction| transaction.has_writes),
        _ => may_write(command),
    }
}

/// Why the connection's state forbids a command.
#[inline]
fn refusal(profile: &Profile, command: &Command, class: Class) -> Option<ErrorReply> {
    let spec = command.spec();
    if profile.sentinel.is_some()
        && let Some(error) = sentinel::refusal(command)
    {
        return Some(error);
    }
    if profile.account.is_none() && !spec.flags.contains(Flags::NO_AUTH) && !is_keypact(command, "join") {
        return Some(ErrorReply::fixed("NOAUTH", "Authentication required."));
    }
    if profile.is_subscribed
        && profile.version == Version::Resp2
        && !matches!(class, Class::Subscription | Class::Reset | Class::Quit)
        && spec.name != "ping"
    {
        return Some(ErrorReply::err(format!(
            "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            spec.name
        )));
    }
    (profile.is_select_refused && class.uses_data()).then(|| ErrorReply::err(SELECT_REFUSED))
}

/// The command in RESP; without a copy unless it was an inline command.
#[inline]
fn resp_text(arguments: &Arguments) -> Bytes {
    if arguments.buffer.first() == Some(&b'*') {
        return arguments.buffer.clone();
    }
    let mut text = BytesMut::new();
    keypact_resp::encode_command(&arguments.iter().collect::<Vec<_>>(), &mut text);
    text.freeze()
}

/// A request as the slow log may show it.
pub(super) fn loggable_text(request: &Request) -> Bytes {
    match table::by_id(request.id).is_some_and(admin::may_hold_secret) {
        true => {
            reparse(&request.text).map_or_else(Bytes::new, |command| resp_text(&admin::redacted(&command)))
        }
        false => request.text.clone(),
    }
}

/// The database that a `SELECT` chooses if it succeeds.
fn database_of(select: &Command) -> u8 {
    select.argument(1).and_then(admin::number).unwrap_or(0)
}

fn finish_select(profile: &mut Profile, database: u8, reply: &Value) {
    profile.is_select_refused = !reply.is_ok();
    if reply.is_ok() {
        profile.database = database;
    }
}

impl Core {
    /// The bounds on a connection's commands.
    pub(super) fn resp_limits(&self, is_authenticated: bool) -> RespLimits {
        match is_authenticated {
            true => {
                let (max_bulk_bytes, usual) = (self.node.config().value_limit_bytes, RespLimits::default());
                // One value of the largest size fits, with its key and options.
                let max_command_bytes = usual.max_command_bytes.max(max_bulk_bytes + (1 << 20));
                RespLimits { max_bulk_bytes, max_command_bytes, ..usual }
            }
            false => RespLimits::before_authentication(),
        }
    }

    pub(crate) fn set_account(&mut self, id: SessionId, account: Option<Arc<Account>>) {
        let is_on_client_port = self.world.clients.current(id).profile.sentinel.is_none();
        let limits = self.resp_limits(account.is_some() && is_on_client_port);
        let connection = self.world.clients.current(id);
        let [old, new] =
            [&connection.profile.account, &account].map(|account| Some(account.as_ref()?.user.permissions()));
        let is_limited = new.is_some_and(|permissions| !permissions.is_unrestricted());
        if let Some(transaction) = &mut connection.transaction {
            transaction.has_stale_permissions |= is_limited && old != new;
        }
        connection.profile.is_restricted = is_limited || (self.access.is_joining && is_on_client_port);
        connection.profile.account = account;
        connection.input.set_limits(limits);
    }

    /// Runs a command that has just been parsed.
    #[inline]
    pub(super) fn dispatch_arguments(&mut self, id: SessionId, arguments: Arguments) {
        let is_select = arguments.get(0).is_some_and(|name| name.eq_ignore_ascii_case(b"SELECT"));
        match Command::parse(arguments) {
            Ok(command) => self.dispatch(id, command),
            Err(error) => self.reject(id, error, is_select),
        }
    }

    /// A client that has left is answered at once, so that its connection can close.
    fn awaits_election(&mut self, id: SessionId, command: &Command) -> bool {
        let connection = self.world.clients.current(id);
        !connection.is_at_eof && connection.transaction.is_none() && sentinel::must_wait(self, command)
    }

    #[cold]
    fn reject(&mut self, id: SessionId, error: ErrorReply, is_select: bool) {
        let connection = self.world.clients.current(id);
        connection.profile.is_select_refused |= is_select;
        if let Some(transaction) = &mut connection.transaction {
            transaction.is_aborted = true;
        }
        self.world.clients.reply_now(id, Value::Error(error));
    }

    /// Runs a command, or leaves it in [`Connection::held`].
    #[inline]
    pub(super) fn dispatch(&mut self, id: SessionId, mut command: Command) {
        let (spec, class) = (command.spec(), self.classes.of(&command));
        let pause = self.world.clients.pause;
        let awaits_election = class == Class::Server && self.awaits_election(id, &command);
        let connection = self.world.clients.current(id);
        if class == Class::Sync && connection.rdb_transfer.is_some() {
            return self.continue_rdb_transfer(id, command);
        }
        connection.last_command = spec.name;
        if let Some(error) = refusal(&connection.profile, &command, class) {
            self.world.clients.statistics.count_rejection(spec.id);
            return self.reject(id, error, class == Class::Select);
        }
        let is_barrier =
            matches!(class, Class::Server | Class::Select | Class::Subscription | Class::Reset | Class::Sync);
        if (is_barrier && connection.in_flight() > 0)
            || awaits_election
            || pause.is_some_and(|p| {
                is_paused(p, connection, &command) && (p.is_total || !self.node.is_read_only_script(&command))
            })
        {
            connection.held = Some(command);
            return;
        }
        connection.annotate(&mut command);
        if connection.profile.no_touch && self.node.has_client_controls() {
            command.set_no_touch();
        }
        let is_in_transaction = connection.transaction.is_some();
        let is_on_sentinel_port = connection.profile.sentinel.is_some();
        // The read window starts before any reply shows how large they are, and would let many huge ones pile up.
        let is_long_read = class == Class::Data
            && connection.in_flight() > 0
            && spec.flags.contains(Flags::READONLY)
            && self.node.is_long_read(connection.profile.database, &command);
        let is_restricted = connection.profile.is_restricted;
        if (is_restricted || self.knows_of_full_disk() || class == Class::NamedReader)
            && let Err(error) = self.admit(id, &mut command)
        {
            self.world.clients.statistics.count_rejection(spec.id);
            return self.deny(id, error, class, is_in_transaction);
        }
        self.world.clients.statistics.count_call(spec.id);
        self.world.clients.observe(id, &command);
        if !self.world.clients.monitors.is_empty() {
            admin::feed_monitors(&mut self.world, id, &command);
        }
        let follow_up = match class {
            _ if is_on_sentinel_port => return self.serve(id, &command),
            Class::Reset => return self.reset(id, command),
            Class::Quit => return self.serve(id, &command),
            _ if is_in_transaction => return self.dispatch_in_transaction(id, command, class),
            Class::Immediate | Class::Server => return self.serve(id, &command),
            Class::Sync => return self.begin_rdb_transfer(id, command),
            Class::Data if is_long_read => Some(FollowUp::None),
            Class::Fast | Class::Data | Class::NamedReader | Class::Exec | Class::Discard | Class::Watch => {
                None
            }
            Class::Blocking => Some(FollowUp::Blocking),
            Class::KeyspaceChange if dry_run::is_requested(&command) => Some(FollowUp::DryRun),
            Class::KeyspaceChange | Class::Keyspace => is_restricted.then_some(FollowUp::HideKeys),
            Class::Select => Some(FollowUp::Select(database_of(&command))),
            Class::Subscription => Some(FollowUp::Subscription),
            Class::Multi => Some(FollowUp::Multi),
        };
        self.submit(id, command, class != Class::Fast, follow_up);
    }

    /// Answers a command that was not admitted.
    #[cold]
    fn deny(&mut self, id: SessionId, error: ErrorReply, class: Class, is_in_transaction: bool) {
        match class {
            Class::Exec if is_in_transaction => self.abort(
                id,
                ErrorReply::new("EXECABORT", format!("Transaction discarded because of: {error}")),
            ),
            _ => self.reject(id, error, class == Class::Select),
        }
    }

    /// Gives a command to the node. With a follow-up, the connection waits for the reply.
    #[inline]
    pub(super) fn submit(
        &mut self,
        id: SessionId,
        command: Command,
        is_timed: bool,
        follow_up: Option<FollowUp>,
    ) {
        let seq = self.begin(id, &command, is_timed, follow_up);
        self.step(Event::Command { session: id, seq, command });
        if follow_up.is_some() {
            self.complete_awaited();
        }
    }

    /// Reserves a position for a reply that comes later.
    #[inline]
    fn begin(
        &mut self,
        id: SessionId,
        command: &Command,
        is_timed: bool,
        follow_up: Option<FollowUp>,
    ) -> u64 {
        let clients = &mut self.world.clients;
        let is_timed = is_timed || clients.hotkeys.is_active();
        if is_timed {
            clients.now_ns = clock::now_ns();
        }
        let text = resp_text(command.arguments());
        clients.in_flight_bytes += text.len();
        let is_read = command.spec().flags.contains(Flags::READONLY);
        let (started_ns, observed) = (clients.now_ns, clients.observed.take());
        let request = Request { id: command.id(), text, started_ns, is_timed, is_read, observed };
        let connection = clients.current(id);
        let seq = connection.begin(request);
        connection.awaited = follow_up.map(|follow_up| (seq, follow_up));
        seq
    }

    /// Runs a command that the server answers.
    fn serve(&mut self, id: SessionId, command: &Command) {
        match self.execute_timed(id, command) {
            Outcome::Reply(value) => self.world.clients.reply_now(id, value),
            Outcome::Delegate(command) => self.submit(id, command, true, Some(FollowUp::None)),
            Outcome::Later(task) => {
                let follow_up = if task.ends_connection() { FollowUp::Cancelled } else { FollowUp::None };
                let seq = self.begin(id, command, true, Some(follow_up));
                task.start(self, (id, seq));
                self.complete_awaited();
            }
        }
    }

    fn execute_timed(&mut self, id: SessionId, command: &Command) -> Outcome {
        let started_ns = clock::now_ns();
        let outcome = admin::execute(self, id, command);
        let clients = &mut self.world.clients;
        clients.now_ns = clock::now_ns();
        // The others are counted when they are answered.
        let Outcome::Reply(reply) = &outcome else { return outcome };
        let elapsed_ns = clients.now_ns - started_ns;
        clients.statistics.count_completion(command.id(), elapsed_ns, matches!(reply, Value::Error(_)));
        let measures =
            [elapsed_ns / 1_000, command.arguments().buffer.len() as u64, reply_bytes(reply) as u64];
        if clients.statistics.command_logs.wants(measures) {
            clients.log_command(id, &resp_text(&admin::redacted(command)), measures);
        }
        outcome
    }

    fn reset(&mut self, id: SessionId, command: Command) {
        self.world.clients.monitors.retain(|monitor| *monitor != id);
        let connection = self.world.clients.current(id);
        (connection.profile, connection.transaction) = (Profile::default(), None);
        self.set_account(id, self.access.users.anonymous());
        self.submit(id, command, false, Some(FollowUp::None));
    }

    fn dispatch_in_transaction(&mut self, id: SessionId, command: Command, class: Class) {
        let connection = self.world.clients.current(id);
        let transaction = connection.transaction.as_mut().expect("the caller has checked");
        match class {
            Class::Exec | Class::Discard if transaction.is_refused => {
                connection.transaction = None;
                let reply = if class == Class::Exec { Value::Error(EXEC_ABORTED) } else { Value::ok() };
                return self.world.clients.reply_now(id, reply);
            }
            _ if transaction.is_refused => {
                return self.reject(id, ErrorReply::err(MULTI_REFUSED), class == Class::Select);
            }
            Class::Exec if transaction.is_aborted => return self.abort(id, EXEC_ABORTED),
            Class::Exec if transaction.has_stale_permissions => return self.abort(id, PERMISSIONS_CHANGED),
            Class::Exec if !transaction.deferred.is_empty() => {
                return self.submit(id, command, true, Some(FollowUp::Exec));
            }
            Class::Exec | Class::Discard => connection.transaction = None,
            // The node answers these with an error and keeps the transaction.
            Class::Multi | Class::Watch => {}
            Class::Immediate | Class::Server | Class::Select | Class::Subscription | Class::Sync => {
                if !admin::is_allowed_in_transaction(&command) {
                    return self.reject(
                        id,
                        ErrorReply::err("Command not allowed inside a transaction"),
                        false,
                    );
                }
                if !transaction.defer(&command) {
                    return self.reject(
                        id,
                        ErrorReply::err("the transaction is too large"),
                        class == Class::Select,
                    );
                }
                transaction.count(&command);
                if matches!(class, Class::Immediate | Class::Server) {
                    return self.world.clients.reply_now(id, Value::Simple("QUEUED"));
                }
            }
            _ => {
                transaction.has_writes |= may_write(&command) && !self.node.is_read_only_script(&command);
                transaction.count(&command);
            }
        }
        self.submit(id, command, false, None);
    }

    /// Discards the transaction, and answers its `EXEC` with this error.
    fn abort(&mut self, id: SessionId, error: ErrorReply) {
        self.world.clients.current(id).transaction.as_mut().expect("the caller has checked").failure =
            Some(error);
        self.world.clients.current(id).profile.trail.end_transaction();
        let discard = Command::from_parts(&[b"DISCARD"]).expect("it is in the table");
        self.submit(id, discard, false, Some(FollowUp::Exec));
    }

    /// Handles the replies to awaited commands, and lets their connections continue.
    pub(crate) fn complete_awaited(&mut self) {
        for (id, mut value) in std::mem::take(&mut self.world.clients.completed) {
            let Some(connection) = self.world.clients.get_mut(id) else {
                super::output::discard(value, &mut self.world.clients.garbage);
                continue;
            };
            let Some((seq, follow_up)) = connection.awaited.take() else {
                self.world.push_to_client(id, value);
                continue;
            };
            if matches!(follow_up, FollowUp::DryRun | FollowUp::HideKeys) && connection.profile.is_restricted
            {
                let account = connection.profile.account.as_ref();
                hide_keys(&mut value, &|key| account.is_some_and(|account| account.may_read(key)));
            }
            match follow_up {
                // A null would claim that the timeout has passed.
                FollowUp::Cancelled if value.is_null() => {
                    connection.mute_last();
                    connection.close_after_replies();
                }
                FollowUp::None | FollowUp::Blocking | FollowUp::Cancelled | FollowUp::HideKeys => {}
                FollowUp::Select(database) => finish_select(&mut connection.profile, database, &value),
                FollowUp::Subscription => self.refresh_subscribed(id),
                FollowUp::Multi => connection.transaction.insert(Box::default()).is_refused = !value.is_ok(),
                FollowUp::Exec => value = self.finish_exec(id, value),
                FollowUp::RdbTransfer => value = self.on_backup_reply(id, value),
                FollowUp::DryRun => {
                    let Some(reply) = dry_run::complete(self, (id, seq), value) else {
                        self.world.clients.current(id).awaited = Some((seq, FollowUp::None));
                        continue;
                    };
                    value = reply;
                }
            }
            self.world.clients.deliver(id, seq, value, Some(follow_up));
        }
    }

    fn refresh_subscribed(&mut self, id: SessionId) {
        let state = self.node.client_state(id);
        self.world.clients.current(id).profile.is_subscribed =
            state.channels + state.patterns + state.shard_channels > 0;
    }

    /// Runs the transaction's server commands, and inserts their replies among the node's.
    fn finish_exec(&mut self, id: SessionId, reply: Value) -> Value {
        let connection = self.world.clients.current(id);
        let transaction = connection.transaction.take().expect("EXEC ends a transaction");
        let (deferred, reply) = (transaction.deferred, transaction.failure.map_or(reply, Value::Error));
        let Value::Array(from_node) = reply else {
            let selects = deferred.iter().any(|(_, command)| self.classes.of(command) == Class::Select);
            connection.profile.is_select_refused |= selects && !reply.is_null();
            return reply;
        };
        let (mut from_node, mut replies) = (from_node.into_iter(), Vec::new());
        for (position, command) in deferred {
            replies.extend(from_node.by_ref().take(position - replies.len()));
            match self.classes.of(&command) {
                Class::Select => {
                    let reply = from_node.as_slice().first().unwrap_or(&Value::Null);
                    finish_select(&mut self.world.clients.current(id).profile, database_of(&command), reply);
                }
                Class::Subscription => self.refresh_subscribed(id),
                _ if command.spec().name == "client|tracking" => {
                    // The transaction does not wait for the leaders, and its reads have run already.
                    replies.push(match self.execute_timed(id, &command) {
                        Outcome::Reply(value) => value,
                        Outcome::Later(task) => task.run_in_transaction(self, id),
                        Outcome::Delegate(_) => Value::ok(),
                    });
                    if from_node.len() > 0 {
                        self.node.invalidate_cache(id, self.context, &mut self.world);
                    }
                }
                _ => match self.execute_timed(id, &command) {
                    Outcome::Reply(value) => replies.push(value),
                    Outcome::Later(task) => replies.push(task.run_in_transaction(self, id)),
                    Outcome::Delegate(_) => unreachable!("such commands are not allowed in a transaction"),
                },
            }
        }
        replies.extend(from_node);
        Value::Array(replies)
    }
}
