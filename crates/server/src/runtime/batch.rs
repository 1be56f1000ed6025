//! One turn of the event loop.
//!
//! 1. Ready client sockets are read. Peers were read before, by their tasks. With I/O threads, their reports are taken instead.
//! 2. The clocks are sampled, so that no input is judged by a time before its arrival.
//! 3. The node takes the log's progress, the collected events, and the clients' commands; then it is flushed once.
//! 4. New records go to the log thread, if that is idle and the node expects no more at once.
//! 5. Output to peers and clients is written.

use std::sync::Arc;

use keypact_node::{Event, Node};
use keypact_protocol::{Context, Lsn};
use keypact_storage::{FileDisk, StorageError, Witness};

use super::gathering::Gathering;
use super::{Shutdown, World};
use crate::access::{Access, Users, hex};
use crate::admin::{HealthMonitor, Redirects, Tasks, Tunables};
use crate::client::Classes;
use crate::disk::LogThread;
use crate::disk::space::Space;
use crate::platform::{clock, descriptors, random};
use crate::sentinel::Sentinel;
use crate::tls::Tls;
use crate::{Identity, Limits, Options, ServeError, Settings};

/// The node, and all else that its thread owns.
pub(crate) struct Core {
    pub(crate) node: Node,
    pub(crate) identity: Identity,
    pub(crate) world: World,
    pub(crate) log: LogThread,
    pub(crate) witness: Witness<FileDisk>,
    /// Events for the next batch.
    pub(crate) inbox: Vec<Event>,
    /// The clocks of the current batch.
    pub(crate) context: Context,
    pub(crate) classes: Classes,
    pub(crate) limits: Limits,
    /// `limits` as lowered by the memory budget.
    pub(crate) client_limits: Limits,
    pub(crate) options: Options,
    pub(crate) tunables: Tunables,
    pub(crate) access: Access,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) space: Space,
    pub(crate) health: HealthMonitor,
    pub(crate) sentinel: Sentinel,
    pub(crate) tasks: Tasks,
    pub(crate) redirects: Redirects,
    /// Asked by `SHUTDOWN`. The one that the caller of `run` holds may be shared with other nodes.
    pub(crate) shutdown: Shutdown,
    pub(crate) directory: String,
    pub(crate) started_ns: u64,
    /// Identifies this run in `INFO`.
    pub(crate) run_id: String,
    pub(crate) is_stopping: bool,
    pub(super) batch_ended_ns: u64,
    pub(super) gathering: Gathering,
    /// The limit on open files.
    files: usize,
    /// What the node was last told about the log.
    durable: Lsn,
    log_bytes: u64,
}

impl Core {
    pub(super) fn new(
        node: Node,
        identity: Identity,
        world: World,
        log: LogThread,
        witness: Witness<FileDisk>,
        settings: Settings,
        options: Options,
    ) -> Core {
        Core {
            access: Access::new(
                &Users::new(settings.password.as_deref(), identity.operator_password()),
                &node,
            ),
            node,
            identity,
            world,
            durable: log.durable(),
            log_bytes: 0,
            log,
            witness,
            inbox: vec![Event::Start],
            context: clock::context(),
            classes: Classes::new(options.standalone),
            sentinel: Sentinel::new(&options.sentinel),
            files: descriptors::raise_limit(settings.limits.connections),
            client_limits: settings.limits.clone(),
            limits: settings.limits,
            options,
            tunables: Tunables::default(),
            tls: None,
            space: Space::default(),
            health: HealthMonitor::default(),
            tasks: Tasks::default(),
            redirects: Redirects::default(),
            shutdown: Shutdown::new(),
            directory: settings.folder.display().to_string(),
            started_ns: clock::now_ns(),
            run_id: hex(&random::bytes::<20>()),
            is_stopping: false,
            batch_ended_ns: 0,
            gathering: Gathering::default(),
        }
    }

    /// The configured limit on clients, or fewer if open files are scarce.
    pub(crate) fn max_clients(&self) -> usize {
        let in_use = self.world.checkpoints.open_files() + 2 * self.node.roster().nodes().len();
        self.limits.connections.min(descriptors::clients_within(self.files.saturating_sub(in_use)))
    }

    pub(crate) fn set_max_clients(&mut self, clients: usize) {
        self.limits.connections = clients;
        self.files = descriptors::raise_limit(clients);
    }

    #[inline]
    pub(crate) fn step(&mut self, event: Event) {
        self.node.step(event, self.context, &mut self.world);
    }

    /// # Errors
    /// The log or the node has failed: nothing more may be acknowledged.
    pub(super) fn batch(&mut self) -> Result<(), ServeError> {
        let durable = self.poll_log()?;
        let budget = self.node.memory_report().budget;
        self.budget_clients(&budget);
        self.world.links.budget_bytes = usize::try_from(budget.peers).unwrap_or(usize::MAX);
        self.poll_io_threads()?;
        let readable = self.read_clients();
        self.context = clock::context();
        self.world.clients.now_ns = self.context.now_ns;
        if self.world.clients.paused_until_ns().is_some_and(|until_ns| until_ns <= self.context.now_ns) {
            self.world.clients.unpause();
        }
        let commands_before = self.world.clients.statistics.lifetime_commands;
        // First, so that what waits for the disk leaves before new work is taken.
        if let Some(lsn) = durable {
            self.step(Event::Durable(lsn));
        }
        let events = self.step_inbox();
        self.follow_users();
        self.complete_awaited();
        self.review_primary_if_due();
        self.update_profile_claims();
        self.dispatch_clients(readable);
        self.poll_tasks();
        // The leader waits for a follower's disk, not for what the follower applies.
        if self.node.only_follows() {
            self.submit_log();
        }
        self.node.end_batch(self.context, &mut self.world);
        if self.follow_users() {
            self.node.end_batch(self.context, &mut self.world);
        }
        if let Some(reason) = self.node.fatal() {
            return Err(ServeError::replica_failed(reason));
        }
        let called = self.node.take_all_script_commands(!self.world.clients.monitors.is_empty());
        crate::admin::report_script_commands(&mut self.world, called);
        self.world.checkpoints.hurry(self.node.wants_checkpoint());
        self.inbox.append(&mut self.world.deferred);
        if let Some(step) = self.world.purge.take() {
            self.log.purge(step);
        }
        if !self.node.log_may_wait() {
            self.submit_log();
        }
        self.complete_awaited();
        self.relay_invalidations();
        self.world.send_output(true);
        self.write_links();
        self.write_clients();
        self.world.io_threads.flush();
        if !self.world.clients.garbage.is_empty() {
            self.world.workers.discard(std::mem::take(&mut self.world.clients.garbage));
        }
        let statistics = &mut self.world.clients.statistics;
        let inputs = events + statistics.lifetime_commands - commands_before;
        self.gathering.update(inputs, self.node.log_may_wait().then(|| self.node.awaited_writes()));
        self.batch_ended_ns = clock::now_ns();
        statistics.count_batch(inputs, self.batch_ended_ns - self.context.now_ns);
        Ok(())
    }

    /// Gives the node the collected events, and returns their number.
    pub(crate) fn step_inbox(&mut self) -> u64 {
        let mut events = std::mem::take(&mut self.inbox);
        let count = events.len() as u64;
        for event in events.drain(..) {
            match &event {
                Event::Peer { from, frame } if let Some((origin, payload)) = frame.driver_message(*from) => {
                    crate::admin::console::receive(self, origin, payload)
                }
                _ => self.step(event),
            }
        }
        // Closing a connection for a peer queues events.
        events.append(&mut self.inbox);
        self.inbox = events;
        count
    }

    /// When a batch is needed even without an event.
    pub(super) fn wake_at_ns(&self) -> u64 {
        self.world
            .wake_at_ns
            .min(self.world.clients.paused_until_ns().unwrap_or(u64::MAX))
            .min(self.tasks.wake_at_ns())
            .min(self.redirects.wake_at_ns())
    }

    pub(super) fn fire_timer(&mut self, now_ns: u64) {
        if self.world.wake_at_ns <= now_ns {
            self.world.wake_at_ns = u64::MAX;
            self.inbox.push(Event::Wake);
        }
    }

    fn poll_io_threads(&mut self) -> Result<(), ServeError> {
        if self.world.io_threads.count() > 0 {
            let mut reports =
                self.world.io_threads.take_reports().ok_or(ServeError::Panicked { task: "io" })?;
            self.take_peer_reports(&mut reports);
            self.world.clients.take_reports(&mut reports);
            self.world.io_threads.recycle(reports);
        }
        Ok(())
    }

    /// How far the log is durable, if that has changed.
    fn poll_log(&mut self) -> Result<Option<Lsn>, StorageError> {
        if self.log.has_ended() {
            return Err(self.log.failure());
        }
        if let Some(batch) = self.log.take_back() {
            self.world.appender.recycle(batch);
        }
        self.inbox.extend(self.log.take_purge_result());
        let bytes = self.log.len_bytes();
        if std::mem::replace(&mut self.log_bytes, bytes) != bytes {
            self.inbox.push(Event::LogSize { bytes });
        }
        let durable = self.log.durable();
        assert!(durable >= self.durable, "the durable position never falls");
        self.witness.set_synced(durable);
        self.world.links.synced = durable;
        Ok((std::mem::replace(&mut self.durable, durable) < durable).then_some(durable))
    }

    fn submit_log(&mut self) {
        if !self.log.is_busy() && !self.world.appender.is_empty() {
            self.log.submit(self.world.appender.take(), self.world.drop_before.take());
        }
    }

    /// Writes all remaining records and closes the log. Keyspaces with weak durability have acknowledged some of them.
    pub(super) fn finish(mut self) -> Result<(), StorageError> {
        while !self.world.appender.is_empty() {
            self.poll_log()?;
            self.submit_log();
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        self.log.close()
    }
}
