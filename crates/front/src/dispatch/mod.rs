//! The front end as its driver sees it, and one batch of its work.
//!
//! [`Front`] is a list of components. Each owns its state and its methods, and takes whatever else it uses as arguments:
//!
//! ```text
//! self.sentinel.review(&mut self.host, self.stopping.has_begun);
//! ```
//!
//! The methods of `Front` only decide which component runs next: here for a batch, in `commands.rs` for a client's command, and in
//! `routing.rs` for a server command or a peer's message. `siblings.rs` does so for whatever involves the other cores of a service.
//!
//! A batch has five phases:
//!
//! 1. Ready connections are read. The driver has put the peers' messages into the inbox before.
//! 2. The clocks are sampled, so that no input is judged by a time before its arrival.
//! 3. The node takes the log's progress, the collected events, and the clients' commands; then it is flushed once.
//! 4. New records go to the log, unless the node expects more at once.
//! 5. Output to peers and clients is written.

mod catalog;
mod commands;
mod parts;
mod plain;
mod relay;
mod routing;
mod siblings;
pub mod stop;
mod transaction;

use std::net::SocketAddr;
use std::rc::Rc;

use keypact_node::internal::Feature;
use keypact_node::internal::health::{Health, Viewer};
use keypact_node::{Event, Node, SessionId};
use keypact_protocol::Lsn;

use self::catalog::CatalogGuard;
use crate::access::Access;
use crate::address::Address;
use crate::commands::config::Config;
use crate::commands::monitor::report_script_commands;
use crate::commands::redirects::Redirects;
use crate::commands::shutdown::Stopping;
use crate::commands::tasks::Tasks;
use crate::connection::Connection;
pub use crate::connection::Port;
use crate::connection::classes::Classes;
use crate::connection::input::Input;
use crate::connection::login::resp_limits;
use crate::connection::registry::Clients;
use crate::connection::rounds::Rounds;
use crate::connection::transport::Transport;
use crate::connection::work::WorkResult;
use crate::cores::Cores;
use crate::figures::Sources;
use crate::figures::census::Census;
use crate::health::space::Space;
use crate::health::{HealthMonitor, Vitals};
use crate::host::Host;
use crate::host::driver::Driver;
use crate::host::messages::MessageKind;
use crate::host::world::World;
use crate::intake::{Intake, closing};
use crate::monitoring::Monitoring;
use crate::monitoring::sampler::{self, Reading};
use crate::platform::Platform;
use crate::sentinel::Sentinel;
use crate::setup::{Options, Setup};

/// A node with its clients.
pub struct Front {
    pub host: Host,
    pub setup: Setup,
    pub access: Access,
    pub sentinel: Sentinel,
    pub space: Space,
    pub monitoring: Monitoring,
    pub tasks: Tasks,
    pub stopping: Stopping,
    pub cores: Cores,
    classes: Classes,
    catalog_guard: CatalogGuard,
    intake: Intake,
    rounds: Rounds,
    health: HealthMonitor,
    redirects: Redirects,
    census: Census,
}

/// What a batch has done.
#[derive(Clone, Copy, Debug)]
pub struct BatchReport {
    /// The number of its events and commands, and of the connections whose write it has kept for a round.
    pub inputs: u64,
    /// While a round or the log's next sync waits for more writes, their number.
    pub awaited_writes: Option<u64>,
    pub ended_ns: u64,
}

impl Front {
    /// Takes a recovered node, which starts with the first batch.
    pub fn new(
        node: Node,
        mut driver: Box<dyn Driver>,
        platform: &Rc<dyn Platform>,
        options: Options,
    ) -> Front {
        let access = Access::new(&options, &node, platform.clone());
        let catalog_guard = CatalogGuard::new(&node, options.command_timeout_ms, platform.now_ns());
        driver.users_changed(&access.users);
        driver.reserve_for_clients(options.connections);
        let clients = Clients::new(node.id(), platform.clone());
        let world = World {
            clients,
            driver,
            events: Vec::new(),
            subscriber_output_bytes: options.subscriber_output_bytes,
            visitor_replies: Vec::new(),
        };
        let mut host = Host::new(node, world);
        let cores = Cores::new(&mut host, options.maxmemory_bytes);
        let mut front = Front {
            host,
            cores,
            access,
            sentinel: Sentinel::new(&options, platform.wall_ms()),
            space: Space::default(),
            monitoring: Monitoring::new(&**platform),
            tasks: Tasks::new(platform.wall()),
            stopping: Stopping::default(),
            classes: Classes::new(options.standalone),
            catalog_guard,
            intake: Intake::new(&options),
            rounds: Rounds::default(),
            health: HealthMonitor::default(),
            redirects: Redirects::default(),
            census: Census::default(),
            setup: Setup::new(options, &**platform),
        };
        let Front { host, setup, access, cores, .. } = &mut front;
        Config { host, setup, access, cores }.set_initial_parameters();
        front
    }

    /// Adds a connection between the client's address and this node's. The driver has checked [`Setup::max_clients`].
    pub fn connect(
        &mut self,
        transport: Box<dyn Transport>,
        addresses: (impl Into<Address>, SocketAddr),
        port: Port,
    ) -> SessionId {
        let input = Input::new(resp_limits(&self.host.node, false));
        let now_ns = self.host.platform.now_ns();
        let mut connection = Connection::new(transport, addresses, input, now_ns);
        connection.port = port;
        if port == Port::Sentinel {
            connection.profile.sentinel = Some(Box::default());
        }
        let clients = &mut self.host.world.clients;
        let id = clients.insert(connection);
        clients.statistics.counters.connections += 1;
        let account = self.access.users_for(clients, id).anonymous();
        self.access.set_account(&mut self.host, id, account);
        if port == Port::Own {
            self.host.node.mark_own_port(id);
        }
        if port != Port::Sentinel {
            self.catalog_guard.connected(&self.host, &self.access, id);
        }
        id
    }

    /// Runs one batch. `durable` is how far the log is durable, if that has changed.
    ///
    /// # Errors
    /// The node has failed, for this reason. Nothing more may be acknowledged.
    pub fn run_batch(&mut self, durable: Option<Lsn>) -> Result<BatchReport, String> {
        let budget = self.host.node.memory_report().budget;
        self.intake.apply_budget(&mut self.host, &self.setup.options.limits, &budget);
        self.host.world.driver.set_peer_budget(usize::try_from(budget.peers).unwrap_or(usize::MAX));
        let readable = self.intake.read(&mut self.host);
        self.host.sample_clocks();

        let commands_before = self.host.world.clients.statistics.lifetime_commands;
        // This comes first, so that what waits for the disk leaves before new work is taken.
        if let Some(lsn) = durable {
            self.host.step(Event::Durable(lsn));
        }
        let events = self.step_inbox();
        // The events may have changed a user, and no command may run with its old permissions.
        self.follow_users();
        self.complete_awaited();
        self.sentinel.review_if_due(&mut self.host, self.stopping.has_begun);
        self.host.world.clients.profiler.follow_claims(&self.host.node);
        let held_before = self.rounds.held_count();
        self.dispatch_clients(readable);
        let has_polled = self.tasks.poll(&mut self.host, &mut self.stopping);
        if has_polled {
            self.finish_host_commands();
        }
        self.flush_node()?;
        self.rounds.end_batch(&mut self.host.world.clients);
        self.census.poll(&mut self.host);
        self.cores.follow_memory(&mut self.host);

        let log_may_wait = self.host.node.log_may_wait();
        if !log_may_wait {
            self.host.world.driver.submit_log();
        }
        self.complete_awaited();
        self.write_output();

        let statistics = &mut self.host.world.clients.statistics;
        let inputs = events + statistics.lifetime_commands - commands_before;
        let ended_ns = self.host.platform.now_ns();
        statistics.count_batch(inputs, ended_ns - self.host.context.now_ns);
        let newly_held = self.rounds.held_count().saturating_sub(held_before) as u64;
        let awaited_writes = match self.rounds.missing_count() {
            Some(count) => Some(count as u64),
            None => log_may_wait.then(|| self.host.node.replicas().awaited_writes()),
        };
        Ok(BatchReport { inputs: inputs + newly_held, awaited_writes, ended_ns })
    }

    /// Ends the node's batch, and collects what the node has left for the front end.
    fn flush_node(&mut self) -> Result<(), String> {
        // The leader waits for a follower's disk, not for what the follower applies.
        if self.host.node.only_follows() {
            self.host.world.driver.submit_log();
        }
        self.host.node.end_batch(self.host.context, &mut self.host.world);
        let has_new_work = self.follow_users();
        if has_new_work {
            self.host.node.end_batch(self.host.context, &mut self.host.world);
        }
        let host = &mut self.host;
        if let Some(reason) = host.node.fatal() {
            return Err(reason.to_owned());
        }
        let called = host.node.take_all_script_commands(!host.world.clients.monitors.is_empty());
        report_script_commands(host, called);
        let Host { node, world, inbox, .. } = host;
        world.driver.after_flush(node, inbox);
        if !world.events.is_empty() {
            self.monitoring.record_events(&mut self.host);
        }
        Ok(())
    }

    /// Writes to peers and clients, and gives a worker the large replies that will not be sent.
    fn write_output(&mut self) {
        let host = &mut self.host;
        self.redirects.relay(host);
        self.intake.claims.review(host, self.setup.options.client_stall_ms);
        host.world.send_output(true);
        host.world.driver.write_to_peers(&mut host.inbox);
        self.intake.write(host);
        if !host.world.clients.garbage.is_empty() {
            let garbage = std::mem::take(&mut host.world.clients.garbage);
            host.world.driver.discard(Box::new(garbage));
        }
    }

    /// Applies changes of the users and of the lease on the catalog. Returns whether the node may have been given work.
    fn follow_users(&mut self) -> bool {
        let is_reviewed = self.access.follow_users(&mut self.host);
        self.catalog_guard.follow(&mut self.host, &self.access);
        if is_reviewed {
            // The node learns of closed connections at once, so that their blocking commands take nothing.
            self.step_inbox();
        }
        is_reviewed
    }

    /// Gives the node the collected events, and returns their number.
    pub fn step_inbox(&mut self) -> u64 {
        let mut events = std::mem::take(&mut self.host.inbox);
        let count = events.len() as u64;
        for event in events.drain(..) {
            match &event {
                Event::Peer { from, frame } if let Some((origin, payload)) = frame.driver_message(*from) => {
                    if let Err(error) = self.receive(origin, payload) {
                        tracing::debug!(peer = origin.0, %error, "ignored a console message");
                    }
                }
                _ => self.host.step(event),
            }
        }
        // Closing a connection for a peer queues events.
        events.append(&mut self.host.inbox);
        self.host.inbox = events;
        count
    }

    /// When the front end needs a batch even without an event. The node asks the driver for its own wake-up.
    #[inline]
    pub fn wake_at_ns(&self) -> u64 {
        let clients = &self.host.world.clients;
        clients
            .resume_at_ns()
            .min(clients.paused_until_ns().unwrap_or(u64::MAX))
            .min(self.host.poll_timer.wake_at_ns())
            .min(self.redirects.wake_at_ns())
            .min(self.rounds.wake_at_ns())
            .min(self.intake.memory_wake_at_ns(&self.host))
    }

    /// Takes the result of a worker. A batch must follow.
    pub fn finish_work(&mut self, result: WorkResult) {
        let World { clients, driver, .. } = &mut self.host.world;
        match result {
            WorkResult::Parsed(parsed) => parsed.deliver(clients),
            WorkResult::Encoded(encoded) => encoded.deliver(clients, &mut **driver),
            WorkResult::Freed => {}
        }
    }

    /// Frees the buffers of idle connections, and closes stalled ones. The driver passes each connection once a second.
    pub fn sweep(&mut self, ids: &[SessionId]) {
        let now_ns = self.host.platform.now_ns();
        closing::sweep(&mut self.host, &self.setup, ids, now_ns);
    }

    /// Takes a sample, and tells the peers of this node's health and tenants. The driver calls it once a second, and a batch must follow.
    pub fn tick(&mut self) {
        self.report_to_siblings();
        let requests = sampler::requests(&mut self.host);
        let sources = self.sources();
        let reading = Reading::of(&sources, requests);
        let vitals = sources.vitals;
        let host = &mut self.host;
        self.monitoring.record_liveness(host);
        self.monitoring.add_reading(reading, &*host.platform);
        self.monitoring.gathering.finish(host);
        self.health.share_observation(host, &vitals);
        self.cores.tick(host, |node| self.health.readiness(node, &vitals));

        let tenants = host.world.clients.scheduler.take_report();
        // Without users or a second keyspace, all clients are one tenant.
        let may_differ = self.access.users.are_stored || host.node.catalog().keyspaces().len() > 1;
        if may_differ && !tenants.is_empty() && host.node.supports(Feature::ActiveTenants) {
            host.broadcast(MessageKind::Tenants, &tenants);
        }

        let now_ns = host.platform.now_ns();
        host.world.clients.statistics.sample(now_ns, host.node.used_memory());
        host.world.clients.hotkeys.expire(now_ns);
        host.world.clients.profiler.tick(now_ns);
        // The profile's tick ages its counts, so the next sample starts from what is left.
        self.monitoring.sampler.rebase(sampler::requests(host));
    }

    /// The components for a report that covers the whole node, such as `INFO`.
    pub fn sources(&self) -> Sources<'_> {
        let driver = self.host.world.driver.figures();
        let vitals = Vitals {
            is_stopping: self.stopping.has_begun,
            disk: self.space.level,
            damaged: driver.scrubs.damaged.first().cloned(),
            context: self.host.platform.context(),
            is_open: self.access.exposure.is_open(),
            memory: self.cores.service_memory(),
            memory_use: self.cores.memory_use(&self.host.node),
            certificates: driver.certificate_ends(),
        };
        Sources {
            host: &self.host,
            setup: &self.setup,
            sentinel: &self.sentinel,
            health: &self.health,
            saves: &self.tasks.saves,
            cores: &self.cores,
            census: &self.census,
            space: self.space,
            vitals,
            driver,
        }
    }

    /// The health of the cluster, as this node sees it.
    pub fn health(&self, viewer: &dyn Viewer) -> Health {
        self.health.assess(&self.host.node, &self.sources().vitals, viewer)
    }
}
