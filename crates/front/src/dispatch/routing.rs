//! Gives each server command, and each message from a peer's server, to the component that handles it.
//!
//! Every arm names the components that its handler may use. `("bgrewriteaof", _)`, for example, passes only the host
//! to `tasks.saves`. The handlers themselves belong in the components' modules.

use std::collections::BTreeMap;

use keypact_data::{Command, describe};
use keypact_node::SessionId;
use keypact_node::internal::Feature;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use postcard::from_bytes;

use super::Front;
use crate::commands::cluster_clients::{self, Asked, Audience, Executed, Request, Tally};
use crate::commands::config::Config;
use crate::commands::host_wide::{self, Destination, Topic};
use crate::commands::save::Waiter;
use crate::commands::tasks::{Caller, Task};
use crate::commands::{
    Outcome, acl, auth, clients, execute_profile, monitor, operator, ping, relay, reset_statistics, time,
    tracking,
};
use crate::figures::report::Report;
use crate::figures::{info, memory, status};
use crate::host::messages::{Malformed, MessageKind};
use crate::host::{Host, description};
use crate::monitoring::gather;
use crate::profile::{self, Asker};
use crate::sentinel::commands::SentinelOutcome;
use crate::sentinel::port::change_subscriptions;
use crate::statistics::latency;
use crate::text::{Reply, argument, copy, integer, keyword, unsupported, verbatim};
use crate::users::viewer::Nobody;

/// Runs a command that each core of a service repeats. The assignments of `CONFIG SET` travel ahead of it, so there it only confirms them.
fn run_repeated(host: &mut Host, command: &Command, is_from_sibling: bool) -> Result<(), ErrorReply> {
    match command.spec().name {
        "client|pause" => clients::pause(host, command, is_from_sibling)?,
        "client|unpause" => host.world.clients.unpause(),
        "config|resetstat" => reset_statistics(host),
        _ => {}
    }
    Ok(())
}

/// The client's next connection may reach any core, so the reply waits for all that run.
fn repeat_at_siblings(host: &Host, command: &Command) -> Outcome {
    match Audience::Siblings.live_peers(host).next() {
        Some(_) => Outcome::Later(Task::Repeat(command.clone())),
        None => Outcome::Reply(Value::ok()),
    }
}

impl Front {
    /// Runs a command that the server answers.
    pub(crate) fn execute(&mut self, id: SessionId, command: &Command) -> Outcome {
        match Topic::of_client(&self.host, &self.setup, id, command) {
            Some(topic) => Outcome::Later(Task::HostWide(command.clone(), topic)),
            None => self.execute_at_core(id, command),
        }
    }

    /// Runs it without asking the other cores for their parts.
    pub(super) fn execute_at_core(&mut self, id: SessionId, command: &Command) -> Outcome {
        self.try_execute(id, command).unwrap_or_else(|error| Outcome::Reply(error.into()))
    }

    fn try_execute(&mut self, id: SessionId, command: &Command) -> Result<Outcome, ErrorReply> {
        let Front { host, setup, access, sentinel, tasks, stopping, cores, .. } = self;
        let name = command.spec().name;
        // Clients check the role of the node that a Sentinel has just named.
        if setup.options.replica_roles && matches!(name, "role" | "info" | "hello") {
            sentinel.review(host, stopping.has_begun);
        }
        let reply = match name.split_once('|').unwrap_or((name, "")) {
            ("ping", _) => ping(&mut host.world.clients, id, command),
            ("echo", _) => Ok(copy(argument(command, 1))),
            ("quit", _) => {
                host.world.clients.current(id).close_after_replies();
                Ok(Value::ok())
            }
            ("auth", _) => auth::auth(host, access, id, command),
            ("hello", _) => auth::hello(host, access, sentinel, id, command),
            ("cluster", _) if setup.options.standalone => {
                Err(ErrorReply::err("This instance has cluster support disabled"))
            }
            ("command", _) | (_, "help") => Ok(describe::answer(command)),
            ("sentinel", subcommand) => match sentinel.execute(host, id, subcommand, command) {
                SentinelOutcome::Reply(value) => Ok(value),
                SentinelOutcome::Delegate(command) => return Ok(Outcome::Delegate(command)),
            },
            // Clients set up all their connections alike, and these options mean nothing where no keys are read.
            ("client", "tracking" | "no-touch" | "no-evict" | "capa")
                if host.world.clients.is_on_sentinel_port(id) =>
            {
                Ok(Value::ok())
            }
            (name, _) if name.ends_with("subscribe") => change_subscriptions(&mut host.world, id, command),
            ("acl", subcommand) => return acl::execute(host, access, id, subcommand, command),
            ("metrics", _) => Ok(verbatim(Box::new(Report::of(&self.sources())).encode())),
            ("client", "tracking") => return tracking::switch(host, id, command),
            ("client", "getredir") => Ok(Value::Integer(description::redirect(&host.node, id))),
            ("client", "trackinginfo") => Ok(tracking::info(host, id)),
            ("client", "list" | "kill" | "unblock") => return self.execute_on_clients(id, command),
            ("keyspace" | "hotkeys", _) => {
                return execute_profile(host, setup.options.standalone, id, command);
            }
            ("save", _) => return tasks.saves.save(),
            ("shutdown", _) => return self.execute_shutdown(command),
            ("bgsave", _) => tasks.saves.bgsave(host, command, stopping.awaits_save()),
            ("bgrewriteaof", _) => tasks.saves.bgrewriteaof(host),
            ("lastsave", _) => Ok(integer(tasks.saves.last_saved_seconds)),
            ("memory", subcommand) => memory::execute(host, &setup.options, subcommand, command),
            ("client", "pause" | "unpause") | ("config", "resetstat") => {
                return self.execute_repeated(command);
            }
            ("client", subcommand) => clients::execute(host, id, subcommand, command),
            ("config", "get") => Ok(Config { host, setup, access, cores }.get(id, command)),
            ("config", "set") => match (Config { host, setup, access, cores }).set(id, command)? {
                Some(command) => return Ok(Outcome::Delegate(command)),
                None => return Ok(repeat_at_siblings(host, command)),
            },
            ("info", _) => Ok(verbatim(info::info(&self.sources(), id, command, None))),
            ("role", _) => Ok(info::role(&self.sources(), id)),
            ("module", _) => Ok(info::module_list()),
            ("time", _) => Ok(time(host.node.members().time(host.platform.context()))),
            ("slowlog" | "commandlog", subcommand) => {
                host.world.clients.statistics.command_logs.execute(subcommand, command)
            }
            ("latency", verb) => latency::execute(&mut host.world.clients.statistics, verb, command),
            ("monitor", _) => Ok(monitor::start(&mut host.world.clients, id)),
            ("replconf", _) => host.world.clients.current(id).profile.sync_options.configure(command),
            ("keypact", _) => return self.execute_keypact(id, command),
            _ => Err(unsupported(command)),
        };
        reply.map(Outcome::Reply)
    }

    fn execute_keypact(&mut self, id: SessionId, command: &Command) -> Result<Outcome, ErrorReply> {
        let Front { host, setup, access, tasks, .. } = self;
        let reply = match keyword(command, 1).as_str() {
            "status" => {
                let viewer = host.world.clients.current(id).profile.viewer();
                status::status(&self.sources(), command, viewer)
            }
            "history" => self.report_history(),
            "relay" => {
                return relay::task(host, &access.users, id, command, tasks.host_commands.relay_count());
            }
            _ => operator::execute(host, setup, command),
        };
        reply.map(Outcome::Reply)
    }

    /// `KEYPACT HISTORY`: what the console shows, for a client that reaches no HTTP port. It omits users' data for any user.
    fn report_history(&mut self) -> Reply {
        let overview = self.monitoring.overview(&mut self.host, &BTreeMap::new(), &Nobody);
        let json = serde_json::to_vec(&overview);
        json.map(Value::bulk).map_err(|error| ErrorReply::err(format!("cannot encode the history: {error}")))
    }

    /// Runs a command that the other cores then repeat.
    fn execute_repeated(&mut self, command: &Command) -> Result<Outcome, ErrorReply> {
        match command.spec().name {
            "config|resetstat" => self.reset_host_statistics(),
            _ => run_repeated(&mut self.host, command, false)?,
        }
        Ok(repeat_at_siblings(&self.host, command))
    }

    fn execute_shutdown(&mut self, command: &Command) -> Result<Outcome, ErrorReply> {
        let vitals = self.sources().vitals;
        let obstacle = || self.health.obstacle_to_stopping(&self.host.node, &vitals);
        self.stopping.execute(&mut self.host.world.clients, command, obstacle)
    }

    /// Runs `CLIENT LIST`, `KILL` or `UNBLOCK` at this node, or makes it a task for several.
    fn execute_on_clients(&mut self, id: SessionId, command: &Command) -> Result<Outcome, ErrorReply> {
        if self.setup.options.cluster_clients && self.host.node.supports(Feature::ClientControls) {
            cluster_clients::task(&self.access.users, command, Audience::Cluster)
        } else if Audience::Siblings.live_peers(&self.host).next().is_some() {
            cluster_clients::task(&self.access.users, command, Audience::Siblings)
        } else {
            self.execute_on_own_clients(id, command).map(Outcome::Reply)
        }
    }

    pub(super) fn execute_on_own_clients(&mut self, id: SessionId, command: &Command) -> Reply {
        let (request, finish) = Request::parse(&self.access.users, command)?;
        let Executed { tally, closes_caller } = self.run_client_request(&request, Some(id));
        if closes_caller {
            self.host.world.clients.current(id).close_after_replies();
        }
        finish(tally)
    }

    pub(super) fn run_client_request(
        &mut self,
        request: &Request<'_>,
        caller: Option<SessionId>,
    ) -> Executed {
        let result = request.run(&mut self.host, caller);
        if matches!(request, Request::Kill(_)) {
            // The node learns of it at once, so that a blocked victim takes nothing from the caller's next command.
            self.step_inbox();
        }
        result
    }

    /// Starts a command whose reply comes in a later batch.
    pub(crate) fn start_task(&mut self, task: Task, caller: Caller) {
        let Front { host, tasks, .. } = self;
        match task {
            Task::Save => tasks.saves.start_for(host, Waiter::Client(caller)),
            Task::HostWide(command, topic) => {
                if let Err(error) = self.start_host_command(command, topic, Destination::Reply(caller)) {
                    self.host.world.clients.reply(caller.0, caller.1, error.into());
                }
            }
            Task::Relay(relay) => self.start_relay(*relay, caller),
            Task::Shutdown(stop) => self.stopping.start(host, tasks, caller, stop),
            Task::Redirect(request) => self.redirects.start(host, caller, *request),
            Task::Repeat(command) => {
                let siblings = Audience::Siblings.live_peers(host).collect();
                let asked = Asked::send(host, &command, siblings);
                tasks.queries.insert(host, asked, caller, |_| Ok(Value::ok()), Executed::default());
            }
            Task::Clients(command, audience) => {
                let (request, finish) =
                    Request::parse(&self.access.users, &command).expect("it has just been checked");
                let asked = request.ask_peers(host, &command, audience);
                let own = self.run_client_request(&request, Some(caller.0));
                self.tasks.queries.insert(&self.host, asked, caller, finish, own);
            }
            Task::Profile(query) => profile::start(host, &mut tasks.profiles, Asker::Client(caller), *query),
        }
        self.host.poll_timer.poll_soon();
    }

    /// Only a command that covers the host makes `EXEC` wait. The reply to any other covers only this node.
    pub(crate) fn run_task_in_transaction(&mut self, task: Task, id: SessionId) -> Value {
        match task {
            Task::HostWide(command, topic) => {
                match self.start_host_command(command, topic, Destination::Step(id)) {
                    Ok(survey) => host_wide::placeholder(survey),
                    Err(error) => error.into(),
                }
            }
            Task::Clients(command, audience) => {
                if audience == Audience::Siblings && command.spec().name != "client|list" {
                    self.tell_siblings(&command);
                }
                self.execute_on_own_clients(id, &command).unwrap_or_else(Value::Error)
            }
            Task::Repeat(command) => {
                self.tell_siblings(&command);
                Value::ok()
            }
            Task::Redirect(_) => {
                Value::error("ERR", "inside MULTI, REDIRECT needs a client of the same node")
            }
            _ => unreachable!("the others are not allowed in a transaction"),
        }
    }

    fn tell_siblings(&mut self, command: &Command) {
        let siblings = Audience::Siblings.live_peers(&self.host).collect();
        Asked::send(&mut self.host, command, siblings);
    }

    /// Takes a message of a peer's front end.
    #[cold]
    pub(super) fn receive(&mut self, from: NodeId, payload: &[u8]) -> Result<(), Malformed> {
        let (kind, body) = postcard::take_from_bytes(payload)?;
        let Front { host, monitoring, .. } = self;
        let now_ns = host.context.now_ns;
        match kind {
            MessageKind::Poll => monitoring.answer_poll(host, from, from_bytes(body)?),
            MessageKind::History
            | MessageKind::HistoryWithResources
            | MessageKind::HistoryWithCaches
            | MessageKind::HistoryWithMemory => monitoring.merge_history(from, body, host.context.wall_ms)?,
            MessageKind::Reports => gather::receive(host, monitoring, from, from_bytes(body)?),
            MessageKind::Observation => self.health.receive(from, from_bytes(body)?, now_ns),
            MessageKind::NamedObservation => {
                if let Ok(observation) = serde_json::from_str(from_bytes(body)?) {
                    self.health.receive(from, observation, now_ns);
                }
            }
            MessageKind::Announcement => self.sentinel.receive(from, from_bytes(body)?),
            MessageKind::Tenants => {
                host.world.clients.scheduler.receive_report(&from_bytes::<Vec<_>>(body)?, now_ns)
            }
            MessageKind::Claims => self.intake.claims.receive(host, from, from_bytes(body)?),
            MessageKind::Redirects => self.redirects.receive(host, from, from_bytes(body)?),
            MessageKind::Profiles => {
                profile::receive(host, &mut self.tasks.profiles, from, from_bytes(body)?)
            }
            MessageKind::Clients => self.receive_client_request(from, from_bytes(body)?),
            MessageKind::Census => self.census.receive(host, from, from_bytes(body)?),
            MessageKind::Culprits => self.health.culprits.receive(host, from, from_bytes(body)?),
            MessageKind::Cores => self.receive_from_sibling(from, from_bytes(body)?),
        }
        Ok(())
    }

    /// Runs a command that a client has sent to another node.
    fn run_for_peer(&mut self, command: &Command) -> Tally {
        if !Request::covers(command) {
            // The sender has checked it.
            let _ = run_repeated(&mut self.host, command, true);
            return Tally::default();
        }
        match Request::parse(&self.access.users, command) {
            Ok((request, _)) => self.run_client_request(&request, None).tally,
            // A user that this node does not know yet has no connections here.
            Err(_) => Tally::default(),
        }
    }

    fn receive_client_request(&mut self, from: NodeId, message: cluster_clients::Message) {
        match message {
            cluster_clients::Message::Run { id, words } => {
                let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                let tally = match Command::from_parts(&words) {
                    Ok(command) => self.run_for_peer(&command),
                    Err(_) => Tally::default(),
                };
                tally.send(&mut self.host, from, id);
            }
            cluster_clients::Message::Part { id, tally, is_last } => {
                let now_ns = self.host.context.now_ns;
                let has_peer_finished = self.tasks.queries.add_part(from, id, tally, is_last, now_ns);
                if has_peer_finished {
                    self.host.poll_timer.poll_soon();
                }
            }
        }
    }
}
