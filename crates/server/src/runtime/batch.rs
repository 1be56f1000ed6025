//! The state of the main thread, and one turn of its event loop.
//!
//! [`Core`] is a list of components. Each owns its state and its methods, and takes whatever else it uses as arguments:
//!
//! ```text
//! self.sentinel.review(&mut self.host, self.stopping.has_begun);
//! ```
//!
//! The methods of `Core` only decide which component runs next: here for a batch, in `client/dispatch.rs` for a client's command, and
//! in `admin/routing.rs` for a server command or a peer server's message. Reports that cover the whole server, such as `INFO`, read
//! a `&Core`.
//!
//! A batch has five phases:
//!
//! 1. Ready client sockets are read. Peers were read before, by their tasks. With I/O threads, their reports are taken instead.
//! 2. The clocks are sampled, so that no input is judged by a time before its arrival.
//! 3. The node takes the log's progress, the collected events, and the clients' commands; then it is flushed once.
//! 4. New records go to the log thread, if that is idle and the node expects no more at once.
//! 5. Output to peers and clients is written.

use keypact_node::Event;
use keypact_storage::{FileDisk, Witness};

use super::gathering::Gathering;
use super::{Host, LogWriter, Setup};
use crate::ServeError;
use crate::access::Access;
use crate::admin::{HealthMonitor, OwnWrites, Redirects, Stopping, Tasks, Vitals};
use crate::client::{Classes, Intake, claims};
use crate::disk::scrub::Scrubber;
use crate::disk::space::Space;
use crate::platform::clock;
use crate::sentinel::Sentinel;

/// The node, and all else that its thread owns.
pub(crate) struct Core {
    pub(crate) host: Host,
    pub(crate) log: LogWriter,
    pub(crate) witness: Witness<FileDisk>,
    pub(crate) setup: Setup,
    pub(crate) classes: Classes,
    pub(crate) intake: Intake,
    pub(crate) access: Access,
    pub(crate) space: Space,
    pub(crate) scrubber: Scrubber,
    pub(crate) defragmenter: super::defragment::Defragmenter,
    pub(super) purger: super::purging::Purger,
    pub(crate) health: HealthMonitor,
    pub(crate) sentinel: Sentinel,
    pub(crate) tasks: Tasks,
    pub(crate) redirects: Redirects,
    pub(crate) own_writes: OwnWrites,
    pub(crate) stopping: Stopping,
    pub(super) batch_ended_ns: u64,
    pub(super) gathering: Gathering,
}

impl Core {
    pub(super) fn new(
        host: Host,
        log: LogWriter,
        witness: Witness<FileDisk>,
        setup: Setup,
        access: Access,
    ) -> Core {
        Core {
            host,
            log,
            witness,
            classes: Classes::new(setup.options.standalone),
            intake: Intake::new(&setup.limits, &setup.options),
            access,
            space: Space::default(),
            scrubber: Scrubber::default(),
            defragmenter: Default::default(),
            purger: Default::default(),
            health: HealthMonitor::default(),
            sentinel: Sentinel::new(&setup.options, setup.identity.me()),
            setup,
            tasks: Tasks::default(),
            redirects: Redirects::default(),
            own_writes: OwnWrites::default(),
            stopping: Stopping::default(),
            batch_ended_ns: 0,
            gathering: Gathering::default(),
        }
    }

    /// What the other components contribute to this node's health.
    pub(crate) fn vitals(&self) -> Vitals {
        Vitals {
            is_stopping: self.stopping.has_begun,
            disk: self.space.level,
            damaged: self.scrubber.findings().damaged.first().copied(),
            is_open: self.access.exposure.is_open(),
        }
    }

    /// Runs one turn of the event loop.
    ///
    /// # Errors
    /// The log or the node has failed: nothing more may be acknowledged.
    pub(super) fn batch(&mut self) -> Result<(), ServeError> {
        let durable = self.log.poll(&mut self.host, &self.witness)?;
        let budget = self.host.node.memory_report().budget;
        self.intake.apply_budget(&mut self.host, &self.setup.limits, &budget);
        self.host.world.links.budget_bytes = usize::try_from(budget.peers).unwrap_or(usize::MAX);
        self.host.poll_io_threads()?;
        let readable = self.intake.read(&mut self.host);

        self.host.sample_clocks();
        let commands_before = self.host.world.clients.statistics.lifetime_commands;

        // This comes first, so that what waits for the disk leaves before new work is taken.
        if let Some(lsn) = durable {
            self.host.step(Event::Durable(lsn));
        }
        let events = self.step_inbox();
        self.follow_users();
        self.complete_awaited();
        self.sentinel.review_if_due(&mut self.host, self.stopping.has_begun);
        self.host.world.clients.profiler.follow_claims(&self.host.node);
        self.dispatch_clients(readable);
        self.tasks.poll(&mut self.host, &mut self.stopping);
        self.flush_node()?;
        self.own_writes.poll(&mut self.host);

        if let Some(step) = self.host.world.purge.take() {
            self.log.thread.purge(step);
        }
        if !self.host.node.log_may_wait() {
            self.log.submit(&mut self.host.world);
        }

        self.complete_awaited();
        self.write_output();

        let Host { node, world, context, .. } = &mut self.host;
        let statistics = &mut world.clients.statistics;
        let inputs = events + statistics.lifetime_commands - commands_before;
        self.gathering.update(inputs, node.log_may_wait().then(|| node.awaited_writes()));
        self.batch_ended_ns = clock::now_ns();
        statistics.count_batch(inputs, self.batch_ended_ns - context.now_ns);
        Ok(())
    }

    /// Ends the node's batch, and collects what the node has left for the server.
    fn flush_node(&mut self) -> Result<(), ServeError> {
        // The leader waits for a follower's disk, not for what the follower applies.
        if self.host.node.only_follows() {
            self.log.submit(&mut self.host.world);
        }
        self.host.node.end_batch(self.host.context, &mut self.host.world);
        if self.follow_users() {
            self.host.node.end_batch(self.host.context, &mut self.host.world);
        }
        let Host { node, world, inbox, .. } = &mut self.host;
        if let Some(reason) = node.fatal() {
            let is_spill = node.options().spill_area.as_ref().is_some_and(|area| area.failure().is_some());
            return Err(if is_spill {
                ServeError::spill_failed(reason)
            } else {
                ServeError::replica_failed(reason)
            });
        }
        let called = node.take_all_script_commands(!world.clients.monitors.is_empty());
        crate::admin::report_script_commands(world, called);
        world.checkpoints.hurry(node.wants_checkpoint());
        inbox.append(&mut world.deferred);
        Ok(())
    }

    /// Writes to peers and clients, and gives a worker the large replies that will not be sent.
    fn write_output(&mut self) {
        let host = &mut self.host;
        self.redirects.relay(host);
        claims::review(host, self.setup.options.client_stall_ms);
        host.world.send_output(true);
        host.world.links.write_queued(&mut host.inbox);
        self.intake.write(host);
        host.world.io_threads.flush();
        if !host.world.clients.garbage.is_empty() {
            host.world.workers.discard(std::mem::take(&mut host.world.clients.garbage));
        }
    }

    /// Applies changes of the users. Returns whether the node may have been given work.
    fn follow_users(&mut self) -> bool {
        let is_reviewed = self.access.follow_users(&mut self.host);
        if is_reviewed {
            // The node learns of closed connections at once, so that their blocking commands take nothing.
            self.step_inbox();
        }
        is_reviewed
    }

    /// Gives the node the collected events, and returns their number.
    pub(crate) fn step_inbox(&mut self) -> u64 {
        let mut events = std::mem::take(&mut self.host.inbox);
        let count = events.len() as u64;
        for event in events.drain(..) {
            match &event {
                Event::Peer { from, frame } if let Some((origin, payload)) = frame.driver_message(*from) => {
                    self.receive(origin, payload)
                }
                _ => self.host.step(event),
            }
        }
        // Closing a connection for a peer queues events.
        events.append(&mut self.host.inbox);
        self.host.inbox = events;
        count
    }

    /// When a batch is needed even without an event.
    pub(super) fn wake_at_ns(&self) -> u64 {
        let world = &self.host.world;
        world
            .wake_at_ns
            .min(world.clients.paused_until_ns().unwrap_or(u64::MAX))
            .min(world.clients.resume_at_ns())
            .min(self.tasks.timer.wake_at_ns())
            .min(self.redirects.wake_at_ns())
            .min(self.intake.memory_wake_at_ns(&self.host))
    }
}
