//! Decides when a connection's next command runs, and who answers it: the node or the server.
//!
//! Most commands go to the node, whose replies reach the client without passing through here. A command with a [`FollowUp`] makes its
//! connection wait, because its reply changes how later commands run: after `SELECT`, for example, the dispatcher records the database.
//!
//! These are methods of [`Front`] because a command can reach any component: `EXEC` may run `INFO` or `CONFIG SET`.

use keypact_data::{Command, Flags};
use keypact_node::internal::{AbortReason, CatalogCheck, Feature, is_cursor_refusal};
use keypact_node::{Node, SessionId};
use keypact_resp::{Arguments, ErrorReply, Value};

use super::Front;
use super::catalog::Passage;
use super::plain::{self, Started};
use super::transaction::{self, Steps};
use crate::access::full_disk::knows_of_full_disk;
use crate::access::login::UNDECIDED;
use crate::commands::host_wide::Destination;
use crate::commands::monitor::show_to_monitors;
use crate::commands::{Outcome, cursors};
use crate::connection::classes::{Class, refusal};
use crate::connection::output::{self, reply_bytes};
use crate::connection::profile::Profile;
use crate::connection::rdb_transfer::RdbTransfer;
use crate::connection::registry::Monitor;
use crate::connection::requests::{Completed, FollowUp, resp_text};
use crate::connection::{Connection, Phase, shares};
use crate::host::Host;
use crate::host::world::World;
use crate::intake::{self, BATCH_BYTES, BATCH_NS, large_command};
use crate::profile::dry_run;
use crate::text::number;
use crate::text::redaction::redacted;

/// While commands are dispatched, the clock is read at least this often.
const COMMANDS_PER_CLOCK_READING: u32 = 64;
/// This many pipelined commands are prefetched together.
const PREFETCH_KEYS: usize = 16;

/// What is left for dispatching in this batch.
struct Budget {
    bytes: usize,
    until_ns: u64,
    commands: u32,
}

impl Budget {
    fn new(now_ns: u64) -> Budget {
        Budget { bytes: BATCH_BYTES, until_ns: now_ns + BATCH_NS, commands: 0 }
    }

    fn is_spent(&self, now_ns: u64) -> bool {
        self.bytes == 0 || now_ns > self.until_ns
    }
}

/// Lets the cache misses of a pipeline overlap. The keys of writes are prefetched when they are applied.
#[inline(never)]
fn prefetch(node: &Node, connection: &Connection) {
    let mut keys = [&[][..]; PREFETCH_KEYS];
    let gets = connection.input.upcoming_gets(&mut keys);
    let count = match gets < keys.len() && node.has_many_groups() {
        true => connection.input.upcoming_keys(&mut keys).max(gets),
        false => gets,
    };
    if count > 1 {
        node.prefetch_pipeline(connection.id, connection.profile.database, &keys[..count], gets);
    }
}

/// The database that a `SELECT` chooses if it succeeds.
pub(super) fn database_of(select: &Command) -> u8 {
    select.argument(1).and_then(number).unwrap_or(0)
}

pub(super) fn finish_select(profile: &mut Profile, database: u8, reply: &Value) {
    profile.is_select_refused = !reply.is_ok();
    if reply.is_ok() {
        profile.database = database;
    }
}

pub(super) fn refresh_subscribed(host: &mut Host, id: SessionId) {
    let state = host.node.client_state(id);
    host.world.clients.current(id).profile.is_subscribed =
        state.channels + state.patterns + state.shard_channels > 0;
}

impl Front {
    /// Runs the commands of the connections whose wait for their share is over, then those of the first `count` scheduled ones, and then
    /// those of a round that has gathered.
    pub(crate) fn dispatch_clients(&mut self, count: usize) {
        let clients = &mut self.host.world.clients;
        if count == 0 && !clients.scheduler.has_waiting() && self.rounds.held_count() == 0 {
            return;
        }
        clients.now_ns = self.host.platform.now_ns();
        clients.scheduler.begin_turn(clients.now_ns);
        self.dispatch_resumed();
        self.dispatch_scheduled(count);
        let released = self.rounds.release(&mut self.host.world.clients);
        if released > 0 {
            self.dispatch_scheduled(released);
        }
        let clients = &mut self.host.world.clients;
        if clients.scheduler.has_waiting() {
            clients.scheduler.end_turn(self.host.platform.now_ns());
        }
    }

    fn dispatch_resumed(&mut self) {
        let mut budget = Budget::new(self.host.world.clients.now_ns);
        while !budget.is_spent(self.host.world.clients.now_ns)
            && let Some(id) = self.host.world.clients.resume()
        {
            let has_finished = self.dispatch_connection(id, &mut budget);
            if has_finished {
                intake::after_dispatch(&mut self.host, id);
            } else {
                self.host.world.clients.schedule(id);
            }
            self.host.world.clients.now_ns = self.host.platform.now_ns();
        }
    }

    /// These have a budget of their own, so that a tenant with no backlog is served in every batch.
    fn dispatch_scheduled(&mut self, count: usize) {
        let mut budget = Budget::new(self.host.world.clients.now_ns);
        for _ in 0..count {
            let clients = &mut self.host.world.clients;
            let now_ns = clients.now_ns;
            let Some(id) = clients.scheduled.pop_front() else { return };
            let Some(connection) = clients.get_mut(id) else { continue };
            if self.rounds.hold(connection, now_ns) {
                continue;
            }
            connection.is_scheduled = false;
            let has_finished = self.dispatch_connection(id, &mut budget);
            if !has_finished {
                return self.host.world.clients.schedule(id);
            }
            intake::after_dispatch(&mut self.host, id);
        }
    }

    /// Returns whether the budget sufficed.
    fn dispatch_connection(&mut self, id: SessionId, budget: &mut Budget) -> bool {
        let mut is_first = true;
        let mut until_prefetch = 0;
        let mut is_plain = None;
        loop {
            let clients = &mut self.host.world.clients;
            let all_bytes = clients.in_flight_bytes;
            let now_ns = clients.now_ns;
            let Some(connection) = clients.get_mut(id) else { return true };
            connection.prepare_dispatch(&self.intake.limits);
            connection.is_waiting = connection.phase != Phase::Closing;
            // A held command is tried once in a turn. If it is held again, it still has to wait.
            if !connection.is_waiting
                || !connection.can_dispatch(&self.intake.limits, all_bytes)
                || (connection.held.is_some() && !is_first)
            {
                return true;
            }
            if budget.is_spent(now_ns) {
                return false;
            }
            is_first = false;
            // The first test spares the common case the cost of moving a command.
            if (connection.held.is_some() || connection.standing.deferred.is_some())
                && let Some(command) = connection.held.take().or_else(|| connection.standing.deferred.take())
            {
                self.dispatch(id, command);
                continue;
            }
            if until_prefetch == 0 {
                prefetch(&self.host.node, connection);
                until_prefetch = PREFETCH_KEYS;
            }
            until_prefetch -= 1;
            match connection.input.next() {
                Ok(Some(arguments)) => {
                    budget.bytes = budget.bytes.saturating_sub(arguments.buffer.len());
                    budget.commands += 1;
                    self.dispatch_arguments(id, arguments, &mut is_plain);
                    if budget.commands.is_multiple_of(COMMANDS_PER_CLOCK_READING) {
                        self.host.world.clients.now_ns = self.host.platform.now_ns();
                    }
                }
                Ok(None) => {
                    connection.is_waiting = false;
                    if connection.input.announced().is_some() {
                        large_command::parse(&mut self.host, &mut self.intake.claims, id);
                    }
                    return true;
                }
                Err(error) => {
                    connection.close_after_replies();
                    clients.statistics.counters.protocol_errors += 1;
                    if let Some(reply) = error.reply() {
                        clients.reply_now(id, reply);
                    }
                }
            }
        }
    }

    /// Runs a command that has just been parsed. `is_plain` keeps the result of [`plain::is_plain`] until a command may have changed it.
    #[inline(always)]
    fn dispatch_arguments(&mut self, id: SessionId, arguments: Arguments, is_plain: &mut Option<bool>) {
        let is_select = arguments.get(0).is_some_and(|name| name.eq_ignore_ascii_case(b"SELECT"));
        let mut parsed = Command::parse(arguments);
        let mut started = None;
        if let Ok(command) = &mut parsed
            && self.classes.is_fast(command)
            && self.takes_short_path(id, command, is_plain)
        {
            started = plain::start(&mut self.host, id, command);
        }
        match started {
            Some(Started::Answered) => return,
            Some(Started::Admitted | Started::Denied(_)) => {}
            // A command on the general path may change the connection.
            None => *is_plain = None,
        }
        match parsed {
            Ok(command) => match started {
                Some(Started::Denied(denied)) => self.host.world.clients.turn_away(id, command, denied),
                Some(_) => self.submit(id, command, false, None),
                None => self.dispatch(id, command),
            },
            Err(error) => self.reject(id, error, is_select),
        }
    }

    /// Whether a fast command may take the short path. It fills `is_plain` if that is empty.
    #[inline(always)]
    fn takes_short_path(&self, id: SessionId, command: &Command, is_plain: &mut Option<bool>) -> bool {
        let decide = || self.catalog_guard.is_bypassed() && plain::is_plain(&self.host, id);
        let applies_to_burst = *is_plain.get_or_insert_with(decide);
        applies_to_burst
            || (self.catalog_guard.is_lease_enough(&self.host, id, command)
                && plain::is_plain(&self.host, id))
    }

    /// Whether a server command waits for an election or for the counts of keys. A client that has left waits for no election, so that its
    /// connection can close.
    fn awaits_cluster(&mut self, id: SessionId, command: &Command) -> bool {
        let connection = self.host.world.clients.current(id);
        let is_idle = connection.in_flight() == 0;
        let may_await_election = !connection.is_at_eof && connection.transaction.is_none();
        (may_await_election && self.sentinel.must_wait(&mut self.host, command, self.stopping.has_begun))
            || (is_idle && self.census.must_wait(&self.host, id, command))
    }

    /// Keeps or refuses a command that has not passed the check of the catalog.
    #[cold]
    fn withhold(&mut self, id: SessionId, command: Command, passage: Passage) {
        let class = self.classes.of(&command);
        let clients = &mut self.host.world.clients;
        if passage == Passage::Wait {
            clients.current(id).held = Some(command);
            return;
        }
        clients.statistics.count_rejection(command.id());
        if passage == Passage::Dismiss {
            clients.current(id).close_after_replies();
            return self.reject(id, UNDECIDED, false);
        }
        if class == Class::Exec && clients.current(id).transaction.is_some() {
            return transaction::abort(self, id, command, AbortReason::DeniedExec(CatalogCheck::REFUSAL));
        }
        self.reject(id, CatalogCheck::REFUSAL, class == Class::Select);
    }

    /// Runs a command, or leaves it with its connection for later.
    #[inline(never)]
    fn dispatch(&mut self, id: SessionId, command: Command) {
        if !self.catalog_guard.is_bypassed() {
            let passage = self.catalog_guard.judge(&mut self.host, &self.access, id, &command);
            if passage != Passage::Run {
                return self.withhold(id, command, passage);
            }
        }
        let spec = command.spec();
        let class = self.classes.of(&command);
        let pause = self.host.world.clients.pause;
        let connection = self.host.world.clients.current(id);
        if class == Class::Sync && connection.rdb_transfer.is_some() {
            return self.transfer_rdb(id, command);
        }
        connection.last_command = spec.name;
        if let Some(error) = refusal(&connection.profile, &command, class) {
            self.host.world.clients.statistics.count_rejection(spec.id);
            return self.reject(id, error, class == Class::Select);
        }
        // This begins a wait, so it follows the refusal. Otherwise a later command would take that wait for its own.
        let awaits_cluster = class == Class::Server && self.awaits_cluster(id, &command);
        let connection = self.host.world.clients.current(id);
        let is_barrier =
            matches!(class, Class::Server | Class::Select | Class::Subscription | Class::Reset | Class::Sync);
        if (is_barrier && connection.in_flight() > 0)
            || awaits_cluster
            || pause.is_some_and(|pause| pause.holds(connection, &command, &self.host.node))
        {
            // A pause may have begun while it waited for memory, which other clients' reads need meanwhile.
            connection.cancel_reservation();
            connection.held = Some(command);
            return;
        }
        let reads_much =
            class == Class::Exec && connection.transaction.as_ref().is_some_and(|it| it.reply_bytes > 0);
        let Host { node, world: World { clients, .. }, .. } = &mut self.host;
        if (reads_much || clients.large_replies.concerns(class))
            && !clients.reserve_reply(id, &command, class, node)
        {
            clients.current(id).held = Some(command);
            return;
        }
        self.run(id, command, class);
    }

    /// Runs a command that has nothing to wait for.
    #[inline]
    fn run(&mut self, id: SessionId, mut command: Command, class: Class) {
        let spec = command.spec();
        let connection = self.host.world.clients.current(id);
        connection.annotate(&mut command);
        if connection.profile.no_touch && self.host.node.supports(Feature::ClientControls) {
            command.set_no_touch();
        }
        let is_in_transaction = connection.transaction.is_some();
        let is_on_sentinel_port = connection.profile.sentinel.is_some();
        // The read window starts before any reply shows how large the replies are, and would let many huge ones pile up.
        let is_long_read = class == Class::Data
            && connection.in_flight() > 0
            && spec.flags.contains(Flags::READONLY)
            && self.host.node.replicas().is_long_read(connection.profile.database, &command);
        let is_restricted = connection.profile.is_restricted;
        if (is_restricted || knows_of_full_disk(&self.host) || class == Class::NamedReader)
            && let Err(error) = self.access.admit(&mut self.host, id, &mut command)
        {
            self.host.world.clients.statistics.count_rejection(spec.id);
            if class == Class::Exec && is_in_transaction {
                return transaction::abort(self, id, command, AbortReason::DeniedExec(error));
            }
            return self.reject(id, error, class == Class::Select);
        }
        if let Err(denied) = shares::admit(&mut self.host.world.clients, &self.host.node, id, &command, class)
        {
            return self.host.world.clients.turn_away(id, command, denied);
        }
        self.host.world.clients.statistics.count_call(spec.id);
        self.host.world.clients.observe(id, &command);
        if !self.host.world.clients.monitors.is_empty() {
            show_to_monitors(&mut self.host, id, &command);
        }
        let follow_up = match class {
            _ if is_on_sentinel_port => return self.serve(id, &command),
            Class::Reset => return self.reset(id, command),
            Class::Quit => return self.serve(id, &command),
            _ if is_in_transaction => return transaction::dispatch(self, id, command, class),
            Class::Immediate | Class::Server => return self.serve(id, &command),
            Class::Sync => return self.transfer_rdb(id, command),
            Class::Data if cursors::owner(&self.host, id, &command).is_some() => {
                return self.serve(id, &command);
            }
            Class::Data if cursors::may_open_at_sibling(&self.host, id, &command) => {
                self.host.world.clients.current(id).cursor_request = Some(Box::new(command.clone()));
                Some(FollowUp::NewCursor)
            }
            Class::Data if is_long_read => Some(FollowUp::None),
            Class::Fast | Class::Data | Class::NamedReader | Class::Exec | Class::Discard | Class::Watch => {
                None
            }
            Class::Blocking => {
                command.unshare();
                Some(FollowUp::Blocking)
            }
            Class::KeyspaceChange if dry_run::is_requested(&command) => Some(FollowUp::DryRun),
            Class::KeyspaceChange | Class::Report => is_restricted.then_some(FollowUp::HideKeys),
            Class::Select => Some(FollowUp::Select(database_of(&command))),
            Class::Subscription => Some(FollowUp::Subscription),
            Class::Multi => Some(FollowUp::Multi),
        };
        self.submit(id, command, class != Class::Fast, follow_up);
    }

    /// Answers a command that will not run.
    #[cold]
    pub(super) fn reject(&mut self, id: SessionId, error: ErrorReply, is_select: bool) {
        self.host.world.clients.reject(&mut self.host.node, id, error, is_select);
    }

    /// Gives a command to the node. With a follow-up, the connection waits for the reply.
    #[inline(always)]
    pub(super) fn submit(
        &mut self,
        id: SessionId,
        command: Command,
        is_timed: bool,
        follow_up: Option<FollowUp>,
    ) {
        let clients = &mut self.host.world.clients;
        let now_ns = clients.now_ns;
        let connection = clients.current(id);
        if connection.in_flight() == 0 && follow_up.is_none() {
            let needs_gathering = |database| self.host.node.replicas().needs_gathering(database, &command);
            self.rounds.on_submitted(connection, &command, now_ns, needs_gathering);
        }
        let seq = clients.begin(id, &command, is_timed, follow_up);
        self.host.node.step_command(id, seq, command, self.host.context, &mut self.host.world);
        if follow_up.is_some() {
            self.complete_awaited();
        }
    }

    /// Runs a command that the server answers, and sends or awaits its reply.
    fn serve(&mut self, id: SessionId, command: &Command) {
        match self.execute_timed(id, command) {
            Outcome::Reply(value) => self.host.world.clients.reply_now(id, value),
            Outcome::Delegate(command) => self.submit(id, command, true, Some(FollowUp::None)),
            Outcome::Later(task) => {
                let follow_up = if task.ends_connection() { FollowUp::Cancelled } else { FollowUp::None };
                let seq = self.host.world.clients.begin(id, command, true, Some(follow_up));
                self.start_task(task, (id, seq));
                self.complete_awaited();
            }
        }
    }

    pub(super) fn execute_timed(&mut self, id: SessionId, command: &Command) -> Outcome {
        let started_ns = self.host.platform.now_ns();
        let outcome = self.execute(id, command);
        let clients = &mut self.host.world.clients;
        clients.now_ns = self.host.platform.now_ns();
        // The others are counted when they are answered.
        let Outcome::Reply(reply) = &outcome else { return outcome };
        let elapsed_ns = clients.now_ns - started_ns;
        clients.statistics.count_completion(command.id(), elapsed_ns, matches!(reply, Value::Error(_)));
        let measures =
            [elapsed_ns / 1_000, command.arguments().buffer.len() as u64, reply_bytes(reply) as u64];
        if clients.statistics.command_logs.wants(measures) {
            clients.log_command(id, &resp_text(&redacted(command)), measures);
        }
        outcome
    }

    fn reset(&mut self, id: SessionId, command: Command) {
        self.host.world.clients.monitors.retain(|monitor| *monitor != Monitor::Client(id));
        let connection = self.host.world.clients.current(id);
        connection.profile = Profile::default();
        connection.transaction = None;
        self.access.set_account(&mut self.host, id, self.access.users.anonymous());
        self.submit(id, command, false, Some(FollowUp::None));
    }

    /// Takes the next step of `SYNC`.
    fn transfer_rdb(&mut self, id: SessionId, sync: Command) {
        let format = self.setup.tunables.rdb_format;
        if let Some(command) = RdbTransfer::step(&mut self.host.world.clients, id, sync, format) {
            self.submit(id, command, false, Some(FollowUp::RdbTransfer));
        }
    }

    /// Handles the replies to awaited commands, and lets their connections continue.
    pub(crate) fn complete_awaited(&mut self) {
        for (id, completed) in std::mem::take(&mut self.host.world.clients.completed) {
            match completed {
                Completed::Reply(value) => self.follow_up(id, value),
                Completed::Message(value) if self.host.world.clients.get(id).is_some() => {
                    self.host.world.push_to_client(id, value);
                }
                Completed::Message(value) => output::discard(value, &mut self.host.world.clients.garbage),
            }
        }
    }

    fn follow_up(&mut self, id: SessionId, mut value: Value) {
        let clients = &mut self.host.world.clients;
        let Some((seq, follow_up)) = clients.get_mut(id).and_then(|connection| connection.awaited.take())
        else {
            return output::discard(value, &mut clients.garbage);
        };
        let connection = clients.current(id);
        if matches!(follow_up, FollowUp::DryRun | FollowUp::HideKeys) && connection.profile.is_restricted {
            connection.profile.viewer().filter_reply(&mut value);
        }
        match follow_up {
            // A null would claim that the timeout has passed.
            FollowUp::Cancelled if value.is_null() => {
                connection.mute_last();
                connection.close_after_replies();
            }
            FollowUp::None | FollowUp::Blocking | FollowUp::Cancelled | FollowUp::HideKeys => {}
            FollowUp::Select(database) => finish_select(&mut connection.profile, database, &value),
            FollowUp::Subscription => refresh_subscribed(&mut self.host, id),
            FollowUp::Multi => {
                let transaction = connection.transaction.insert(Box::default());
                transaction.is_refused = !value.is_ok();
            }
            FollowUp::Exec => {
                connection.transaction = None;
                let remainder = self.host.node.take_exec_remainder(id);
                value = remainder.run(value, &mut Steps::new(self, id));
                let Some(reply) = self.tasks.host_commands.complete_exec((id, seq), value) else {
                    return self.await_reply(id, seq);
                };
                value = reply;
            }
            FollowUp::NewCursor => {
                let refused = connection.cursor_request.take().filter(|_| is_cursor_refusal(&value));
                if let Some(command) = refused
                    && self.offer_cursor(*command, None, Destination::Reply((id, seq)))
                {
                    return self.await_reply(id, seq);
                }
            }
            FollowUp::RdbTransfer => {
                let World { clients, driver, .. } = &mut self.host.world;
                value = RdbTransfer::on_reply(clients, &mut **driver, id, value);
            }
            FollowUp::DryRun => {
                let Some(reply) =
                    dry_run::complete(&mut self.host, &mut self.tasks.profiles, (id, seq), value)
                else {
                    return self.await_reply(id, seq);
                };
                value = reply;
            }
        }
        self.host.world.clients.deliver(id, seq, value, Some(follow_up));
    }

    /// Lets a connection go on waiting, because another component gives the final reply.
    fn await_reply(&mut self, id: SessionId, seq: u64) {
        self.host.world.clients.current(id).awaited = Some((seq, FollowUp::None));
    }
}
