//! How the processes and clients of a world compete for the cores and the disk of a shared host.

use super::{Event, World};
use crate::host::{RunQueue, SharedDisk, SharedHost};
use crate::{ClientId, Clients, Observer, Process, Violation};

/// The state of a shared host.
pub(super) struct Host<P: Process> {
    costs: SharedHost,
    run_queue: RunQueue<Task<P>>,
    disk: SharedDisk,
}

/// Work that needs a core. Nodes are identified by index.
#[derive(Debug)]
pub(super) enum Task<P: Process> {
    /// A process handles all inputs that have arrived by the time at which it gets the core.
    Step { node: u16, boot: u32 },
    /// A client receives a reply, and prepares its next request.
    Reply { client: ClientId, from: u16, reply: P::Reply },
    /// A process's disk thread issues a sync, which takes `service_ns` on an idle disk.
    Sync { node: u16, boot: u32, token: u64, ok: bool, service_ns: u64 },
}

impl<P: Process, C: Clients<P>, O: Observer<P>> World<P, C, O> {
    /// Puts all processes and clients on one machine. Without this call, each process has a core and a disk
    /// of its own, and clients take no time.
    ///
    /// # Panics
    /// If the host has no core, or the world has one already.
    #[doc(hidden)]
    pub fn share_host(&mut self, host: SharedHost) {
        assert!(self.host.is_none(), "a world has one host");
        self.host =
            Some(Host { costs: host, run_queue: RunQueue::new(host.cores), disk: SharedDisk::default() });
    }

    fn host(&mut self) -> &mut Host<P> {
        self.host.as_mut().expect("only a shared host has tasks")
    }

    /// Runs `task` now if a core is idle, and otherwise after the tasks that already wait.
    pub(super) fn acquire_core(&mut self, task: Task<P>) -> Result<(), Violation> {
        let task = self.host().run_queue.acquire(task);
        task.map_or(Ok(()), |task| self.run_task(task))
    }

    pub(super) fn release_core(&mut self) -> Result<(), Violation> {
        let task = self.host().run_queue.release();
        task.map_or(Ok(()), |task| self.run_task(task))
    }

    fn run_task(&mut self, task: Task<P>) -> Result<(), Violation> {
        let costs = self.host().costs;
        let end_ns = match task {
            Task::Step { node, boot } => self.step_on_core(node.into(), boot)?,
            Task::Reply { client, from, reply } => {
                let end_ns = self.now_ns + costs.client_ns;
                self.queue.push(end_ns, Event::Reply { client, from, reply });
                end_ns
            }
            Task::Sync { node, boot, token, ok, service_ns } => {
                let end_ns = self.now_ns + costs.sync_cpu_ns;
                self.nodes[usize::from(node)].work.busy_ns += costs.sync_cpu_ns;
                let done_ns = self.host().disk.sync(end_ns, service_ns);
                self.queue.push(done_ns, Event::DiskDone { node, boot, token, ok });
                end_ns
            }
        };
        self.queue.push(end_ns, Event::CoreFree);
        Ok(())
    }
}
