//! Gives each server command, and each message from a peer's server, to the component that handles it.
//!
//! Every arm names the components that its handler may use. `("bgrewriteaof", _)`, for example, passes the host and the tasks' timer
//! to `tasks.saves`. The handlers themselves belong in the components' modules.

use keypact_data::{Command, describe};
use keypact_node::SessionId;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};

use super::cluster_clients::{self, Request, Tally};
use super::config::Config;
use super::console::{self, Reading};
use super::messages::{self, Message};
use super::tasks::Caller;
use super::{
    Outcome, Reply, Report, Task, acl, argument, auth, clients, copy, info, integer, keyword, latency,
    memory, monitor, operator, ping, time, tracking, unsupported, verbatim,
};
use crate::platform::clock;
use crate::profile::{self, Asker};
use crate::runtime::Core;
use crate::sentinel::change_subscriptions;

fn later(outcome: Result<Outcome, ErrorReply>) -> Outcome {
    outcome.unwrap_or_else(|error| Outcome::Reply(error.into()))
}

impl Core {
    /// Runs a command that the server answers.
    pub(crate) fn execute(&mut self, id: SessionId, command: &Command) -> Outcome {
        let Core { host, setup, access, sentinel, tasks, stopping, .. } = self;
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
            ("sentinel", subcommand) => return sentinel.execute(host, id, subcommand, command),
            // Clients set up all their connections alike, and these options mean nothing where no keys are read.
            ("client", "tracking" | "no-touch" | "no-evict" | "capa")
                if host.world.clients.is_on_sentinel_port(id) =>
            {
                Ok(Value::ok())
            }
            (name, _) if name.ends_with("subscribe") => change_subscriptions(&mut host.world, id, command),
            ("acl", subcommand) => return later(acl::execute(host, access, id, subcommand, command)),
            ("metrics", _) => Ok(verbatim(Box::new(Report::of(self)).encode())),
            ("client", "tracking") => return later(tracking::switch(host, id, command)),
            ("client", "getredir") => Ok(Value::Integer(tracking::redirect(&host.node, id))),
            ("client", "trackinginfo") => Ok(tracking::info(host, id)),
            ("client", "list" | "kill" | "unblock") => return later(self.execute_on_clients(id, command)),
            ("keyspace" | "hotkeys", _) => {
                return later(profile::execute(host, setup.options.standalone, id, command));
            }
            ("save", _) => return later(tasks.saves.save()),
            ("shutdown", _) => return later(self.execute_shutdown(command)),
            ("bgsave", _) => tasks.saves.bgsave(host, &mut tasks.timer, command, stopping.awaits_save()),
            ("bgrewriteaof", _) => tasks.saves.bgrewriteaof(host, &mut tasks.timer),
            ("lastsave", _) => Ok(integer(tasks.saves.last_saved_seconds)),
            ("memory", subcommand) => memory::execute(host, &setup.options, subcommand, command),
            ("client", subcommand) => clients::execute(host, id, subcommand, command),
            ("config", "get") => Ok(Config { host, setup, access }.get(id, command)),
            ("config", "set") => match (Config { host, setup, access }).set(id, command) {
                Ok(Some(command)) => return Outcome::Delegate(command),
                result => result.map(|_| Value::ok()),
            },
            ("config", "resetstat") => {
                host.world.clients.statistics.reset();
                host.node.reset_statistics();
                Ok(Value::ok())
            }
            ("info", _) => Ok(verbatim(info::info(self, id, command))),
            ("role", _) => Ok(info::role(self, id)),
            ("module", _) => Ok(super::info::module_list()),
            ("time", _) => Ok(time()),
            ("slowlog" | "commandlog", subcommand) => {
                host.world.clients.statistics.command_logs.execute(subcommand, command)
            }
            ("latency", verb) => latency::execute(&mut host.world.clients.statistics, verb, command),
            ("monitor", _) => Ok(monitor::start(&mut host.world.clients, id)),
            ("replconf", _) => host.world.clients.current(id).profile.sync_options.configure(command),
            ("keypact", _) if keyword(command, 1) == "status" => operator::status(self, command),
            ("keypact", _) => operator::execute(host, setup, command),
            _ => Err(unsupported(command)),
        };
        Outcome::Reply(reply.unwrap_or_else(Value::Error))
    }

    fn execute_shutdown(&mut self, command: &Command) -> Result<Outcome, ErrorReply> {
        let vitals = self.vitals();
        let obstacle = || self.health.obstacle_to_stopping(&self.host.node, vitals);
        self.stopping.execute(&mut self.host.world.clients, command, obstacle)
    }

    /// Runs `CLIENT LIST`, `KILL` or `UNBLOCK` at this node, or makes it a task for all nodes.
    fn execute_on_clients(&mut self, id: SessionId, command: &Command) -> Result<Outcome, ErrorReply> {
        if self.setup.options.cluster_clients && self.host.node.has_client_controls() {
            cluster_clients::task(&self.access.users, command)
        } else {
            self.execute_on_own_clients(id, command).map(Outcome::Reply)
        }
    }

    fn execute_on_own_clients(&mut self, id: SessionId, command: &Command) -> Reply {
        let (request, finish) = Request::parse(&self.access.users, command)?;
        let (tally, closes_caller) = self.run_client_request(&request, Some(id));
        if closes_caller {
            self.host.world.clients.current(id).close_after_replies();
        }
        finish(tally)
    }

    fn run_client_request(&mut self, request: &Request<'_>, caller: Option<SessionId>) -> (Tally, bool) {
        let result = request.run(&mut self.host, caller);
        if matches!(request, Request::Kill(_)) {
            // The node learns of it at once, so that a blocked victim takes nothing from the caller's next command.
            self.step_inbox();
        }
        result
    }

    /// Starts a command whose reply comes in a later batch.
    pub(crate) fn start_task(&mut self, task: Task, caller: Caller) {
        let Core { host, tasks, .. } = self;
        match task {
            Task::Save => tasks.saves.start_for(host, &mut tasks.timer, caller),
            Task::Shutdown(stop) => self.stopping.start(host, tasks, caller, stop),
            Task::Redirect(request) => self.redirects.start(host, caller, *request),
            Task::Clients(command) => {
                let (request, finish) =
                    Request::parse(&self.access.users, &command).expect("it has just been checked");
                let asked = request.ask_peers(host, &command);
                let own = self.run_client_request(&request, Some(caller.0));
                self.tasks.queries.insert(&self.host, asked, caller, finish, own);
            }
            Task::Profile(query) => profile::start(host, tasks, Asker::Client(caller), *query),
        }
        self.tasks.timer.poll_soon();
    }

    /// `EXEC` cannot wait, so the task covers only this node.
    pub(crate) fn run_task_in_transaction(&mut self, task: Task, id: SessionId) -> Value {
        match task {
            Task::Clients(command) => self.execute_on_own_clients(id, &command).unwrap_or_else(Value::Error),
            Task::Redirect(_) => {
                Value::error("ERR", "inside MULTI, REDIRECT needs a client of the same node")
            }
            _ => unreachable!("the others are not allowed in a transaction"),
        }
    }

    /// Takes a message from a peer's server.
    #[cold]
    pub(crate) fn receive(&mut self, from: NodeId, payload: &[u8]) {
        let message = match postcard::from_bytes(payload) {
            Ok(message) => message,
            Err(error) => return tracing::debug!(peer = from.0, %error, "ignored a console message"),
        };
        let Core { host, tasks, .. } = self;
        match message {
            Message::Poll { after } => {
                let reply = host.world.console.answer_poll(&host.node, after);
                messages::send(host, from, &reply);
            }
            Message::History { now_ms, history } => host.world.console.merge_history(from, now_ms, history),
            Message::HistoryWithResources { now_ms, history, resources } => {
                host.world.console.merge_history(from, now_ms, history.with_additions(resources, Vec::new()));
            }
            Message::HistoryWithCaches { now_ms, history, resources, caches } => {
                host.world.console.merge_history(from, now_ms, history.with_additions(resources, caches));
            }
            Message::HistoryWithMemory { now_ms, history, resources, caches, memory } => {
                let history = history.with_additions(resources, caches).with_memory(memory);
                host.world.console.merge_history(from, now_ms, history);
            }
            Message::Reports(message) => console::gather::receive(host, from, message),
            Message::Observation(observation) => self.health.receive(from, observation),
            Message::NamedObservation(text) => serde_json::from_str(&text)
                .into_iter()
                .for_each(|observation| self.health.receive(from, observation)),
            Message::Announcement(announcement) => self.sentinel.receive(from, announcement),
            Message::Tenants(tenants) => {
                host.world.clients.scheduler.receive_report(&tenants, host.context.now_ns);
            }
            Message::Claims(announcement) => crate::client::claims::receive(host, from, announcement),
            Message::Redirects(message) => self.redirects.receive(host, from, message),
            Message::Profiles(message) => profile::receive(host, tasks, from, message),
            Message::Clients(cluster_clients::Message::Run { id, words }) => {
                let command = Command::from_parts(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()).ok();
                // A user that this node does not know yet has no connections here.
                let request =
                    command.as_ref().and_then(|command| Request::parse(&self.access.users, command).ok());
                let tally = request.map(|(request, _)| self.run_client_request(&request, None).0);
                tally.unwrap_or_default().send(&mut self.host, from, id);
            }
            Message::Clients(cluster_clients::Message::Part { id, tally, is_last }) => {
                if tasks.queries.add_part(from, id, tally, is_last, host.context.now_ns) {
                    tasks.timer.poll_soon();
                }
            }
        }
    }

    /// Samples the console's figures, shares this node's health and tenants, and ages the profile. Runs once a second.
    pub(super) fn tick(&mut self) {
        let requests = console::requests(&mut self.host.world.clients.profiler);
        let reading = Reading::of(self, requests);
        self.host.world.console.add_reading(reading);
        let vitals = self.vitals();
        self.health.share_observation(&mut self.host, vitals);
        messages::broadcast_tenants(&mut self.host, self.access.users.are_stored);
        let world = &mut self.host.world;
        world.clients.hotkeys.expire(clock::now_ns());
        world.clients.profiler.tick();
        world.console.rebase(console::requests(&mut world.clients.profiler));
    }
}
