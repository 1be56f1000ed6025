//! The state of the main thread, and one turn of its event loop: the other threads' results, and then a batch of the front end.

use std::rc::Rc;

use keypact_front::connection::registry::Clients;
use keypact_front::dispatch::Front;
use keypact_front::host::Host;
use keypact_node::{Event, Node};
use keypact_storage::{FileDisk, Witness};

use super::Setup;
use super::gathering::Gathering;
use super::io::Io;
use super::purging::Purger;
use crate::error::ServeError;

/// The front end, and all else that its thread owns.
pub(crate) struct Core {
    pub(crate) front: Front,
    pub(crate) witness: Witness<FileDisk>,
    pub(crate) setup: Rc<Setup>,
    pub(super) purger: Purger,
    pub(super) batch_ended_ns: u64,
    pub(super) gathering: Gathering,
}

/// Parts of a [`Core`] that can be used together.
pub(crate) struct Parts<'a> {
    pub(crate) node: &'a mut Node,
    pub(crate) inbox: &'a mut Vec<Event>,
    pub(crate) clients: &'a mut Clients,
    pub(crate) io: &'a mut Io,
    pub(crate) setup: &'a Setup,
    witness: &'a Witness<FileDisk>,
}

impl Core {
    pub(super) fn new(front: Front, witness: Witness<FileDisk>, setup: Rc<Setup>) -> Core {
        Core {
            front,
            witness,
            setup,
            purger: Purger::default(),
            batch_ended_ns: 0,
            gathering: Gathering::default(),
        }
    }

    #[inline]
    pub(crate) fn io(&self) -> &Io {
        self.front.host.world.driver.get()
    }

    #[inline]
    pub(crate) fn io_mut(&mut self) -> &mut Io {
        self.front.host.world.driver.get_mut()
    }

    #[inline]
    pub(crate) fn parts(&mut self) -> Parts<'_> {
        let Host { node, world, inbox, .. } = &mut self.front.host;
        Parts {
            node,
            inbox,
            clients: &mut world.clients,
            io: world.driver.get_mut(),
            setup: &self.setup,
            witness: &self.witness,
        }
    }

    /// Runs one turn of the event loop.
    ///
    /// # Errors
    /// The log or the node has failed: nothing more may be acknowledged.
    pub(super) fn batch(&mut self) -> Result<(), ServeError> {
        let Parts { inbox, clients, io, witness, .. } = self.parts();
        let durable = io.log.poll(inbox, witness)?;
        io.links.synced = io.log.durable;
        let has_io_threads = io.io_threads.count() > 0;
        if has_io_threads {
            let mut reports = io.io_threads.take_reports().ok_or(ServeError::Panicked { task: "io" })?;
            io.links.take_reports(&mut reports, inbox);
            io.clients.take_reports(clients, &mut reports);
            io.io_threads.recycle(reports);
        }
        let report =
            self.front.run_batch(durable).map_err(|reason| failure(&self.front.host.node, &reason))?;
        if has_io_threads {
            self.io_mut().io_threads.flush();
        }
        self.gathering.update(report.inputs, report.awaited_writes);
        self.batch_ended_ns = report.ended_ns;
        Ok(())
    }

    /// Queues a wake-up if the time that the node has asked for has come.
    pub(super) fn fire_timer(&mut self, now_ns: u64) {
        let Parts { io, inbox, .. } = self.parts();
        if io.wake_at_ns <= now_ns {
            io.wake_at_ns = u64::MAX;
            inbox.push(Event::Wake);
        }
    }

    /// When a batch is needed even without an event.
    pub(super) fn wake_at_ns(&self) -> u64 {
        self.io().wake_at_ns.min(self.front.wake_at_ns())
    }
}

fn failure(node: &Node, reason: &str) -> ServeError {
    let is_spill = node.options().spill_area.as_ref().is_some_and(|area| area.failure().is_some());
    if is_spill { ServeError::spill_failed(reason) } else { ServeError::replica_failed(reason) }
}
