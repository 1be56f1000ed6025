//! The simulation's event loop, with its virtual time, processes and faults.

mod experiment;
mod faults;
mod nodes;
mod outages;
mod sharing;

use std::collections::BTreeMap;
use std::fmt;

use keypact_protocol::{GroupId, NodeId};

use crate::fault::MILLISECOND_NS;
use crate::network::Network;
use crate::queue::Queue;
use crate::trace::catch;
use crate::{
    Applied, ClientEffects, ClientId, Clients, Counters, Effects, FaultCounts, FaultKind, Observer, Process,
    ProcessInput, Random, Swarm, TraceHash, Violation,
};
pub use experiment::Work;
use faults::Active;
use nodes::Node;
pub use outages::Outage;
use sharing::{Host, Task};

/// The maximum number of queued inputs per process. Further peer messages are dropped, and client requests
/// refused.
const INBOX_LIMIT: usize = 4_096;
/// The maximum number of queued events. Reaching it indicates a feedback loop.
const QUEUE_LIMIT: usize = 1_000_000;
/// The interval at which the liveness phase checks whether it is complete.
const POLL_NS: u64 = 5 * MILLISECOND_NS;

/// The components of a [`World`]. `configs` and `disks` need one element per node; element `i` belongs to
/// node `i + 1`.
#[derive(Debug)]
pub struct Setup<P: Process, C, O> {
    /// The cluster size, latencies and faults.
    pub swarm: Swarm,
    /// Each process's configuration.
    pub configs: Vec<P::Config>,
    /// Each process's initial disk.
    pub disks: Vec<P::Disk>,
    /// The workload.
    pub clients: C,
    /// The cluster-wide invariant checks.
    pub observer: O,
}

/// A scheduled event. Nodes are identified by index.
#[derive(Debug)]
enum Event<P: Process> {
    Deliver { from: u16, to: u16, message: P::Message },
    Request { client: ClientId, to: u16, request: P::Request },
    Reply { client: ClientId, from: u16, reply: P::Reply },
    ClientWake { client: ClientId, token: u64 },
    Step { node: u16, boot: u32 },
    Wake { node: u16, boot: u32 },
    DiskDone { node: u16, boot: u32, token: u64, ok: bool },
    Unreachable { node: u16, peer: u16 },
    Restart { node: u16 },
    Fault,
    Outage { outage: Outage, nodes: Vec<NodeId>, length_ns: u64 },
    FaultEnd { slot: u32 },
    Runnable(Box<Task<P>>),
    CoreFree,
}

/// A callback that receives one readable line per simulated event.
pub type Printer = Box<dyn FnMut(fmt::Arguments<'_>)>;

/// One deterministic simulation of processes `P`, clients `C` and observer `O`.
///
/// [`World::run`] performs a complete test. For experiments, call [`World::begin`], and then alternate
/// [`World::run_until`] with faults such as [`World::kill`].
pub struct World<P: Process, C, O> {
    now_ns: u64,
    queue: Queue<Event<P>>,
    random: Random,
    client_random: Random,
    swarm: Swarm,
    network: Network,
    nodes: Vec<Node<P>>,
    clients: C,
    observer: O,
    /// For each client and node, the latest connection and the arrival time of its last request.
    connections: BTreeMap<(ClientId, u16), (u64, u64)>,
    /// If set, a constant latency between clients and nodes.
    client_delay_ns: Option<u64>,
    /// If set, the machine that all processes and clients share.
    host: Option<Host<P>>,
    faulty: bool,
    /// The clients have suspended the random faults.
    is_quiet: bool,
    active: Vec<Option<Active>>,
    /// Buffers that are reused to avoid allocations.
    batch: Vec<ProcessInput<P>>,
    effects: Effects<P>,
    client_effects: ClientEffects<P>,
    encoded: Vec<u8>,
    /// Statistics for the report.
    faults: FaultCounts,
    counters: Counters,
    trace: TraceHash,
    delivered: u64,
    steps: u64,
    largest_batch: usize,
    /// The node that is currently running, to attribute a panic.
    stepping: Option<NodeId>,
    printer: Option<Printer>,
}

impl<P: Process, C: Clients<P>, O: Observer<P>> World<P, C, O> {
    /// Creates a world at time 0, with no process started yet. Equal setups and seeds produce identical runs.
    ///
    /// # Panics
    /// If there are no nodes, or `setup` does not have one configuration and one disk per node.
    #[must_use]
    pub fn new(setup: Setup<P, C, O>, seed: u64) -> Self {
        let count = setup.swarm.nodes;
        assert!(count > 0 && count < usize::from(u16::MAX), "a cluster has 1 to 65,534 nodes");
        assert!(setup.configs.len() == count && setup.disks.len() == count, "one config and disk per node");
        let mut random = Random::new(seed);
        let client_random = random.fork();
        let mut world = World {
            now_ns: 0,
            queue: Queue::new(),
            network: Network::new(count),
            nodes: Vec::with_capacity(count),
            clients: setup.clients,
            observer: setup.observer,
            connections: BTreeMap::new(),
            client_delay_ns: None,
            host: None,
            faulty: true,
            is_quiet: false,
            active: Vec::new(),
            batch: Vec::new(),
            effects: Effects::default(),
            client_effects: ClientEffects::default(),
            encoded: Vec::new(),
            faults: FaultCounts::default(),
            counters: Counters::default(),
            trace: TraceHash::default(),
            delivered: 0,
            steps: 0,
            largest_batch: 0,
            stepping: None,
            printer: None,
            random,
            client_random,
            swarm: setup.swarm,
        };
        for (index, (config, disk)) in setup.configs.into_iter().zip(setup.disks).enumerate() {
            let clock = world.draw_clock();
            world.nodes.push(Node::new(NodeId(index as u64 + 1), config, disk, clock));
        }
        world
    }

    /// Sends a line to `printer` for every subsequent event.
    pub fn print_to(&mut self, printer: Printer) {
        self.printer = Some(printer);
    }

    /// Runs the safety phase, the liveness phase and the clients' final check, then shuts down all processes
    /// and collects the counters.
    ///
    /// # Errors
    /// The first violation: one from the observer or the clients, a panic (`no-panic`), or a failure to serve
    /// all clients (`liveness`) or to converge (`convergence`) in time.
    pub fn run(&mut self) -> Result<(), Violation> {
        let result = catch(|| self.run_phases());
        for node in &mut self.nodes {
            if let Some(process) = node.process.take() {
                if let Some(printer) = &mut self.printer {
                    process
                        .describe()
                        .iter()
                        .for_each(|line| printer(format_args!("{} ends with {line}", node.id)));
                }
                process.count(&mut self.counters);
                self.observer.ended(node.id, &process);
            }
        }
        self.observer.count(&mut self.counters);
        self.clients.count_reached(&mut self.counters);
        self.counters.add("batch-of-several", u64::from(self.largest_batch > 1));
        match result {
            Ok(result) => result,
            Err(panic) => {
                let who = self.stepping.map_or_else(String::new, |node| format!("{node}: "));
                Err(Violation::new("no-panic", format!("{who}{panic}")))
            }
        }
    }

    fn run_phases(&mut self) -> Result<(), Violation> {
        self.begin()?;
        self.run_until(self.swarm.safety_ns)?;
        self.end_faults()?;
        let mut deadline_ns = self.now_ns + self.swarm.liveness_ns;
        self.with_clients(|clients, now_ns, random, out| clients.liveness_begins(now_ns, random, out));
        while !self.clients.satisfied() {
            if self.now_ns > deadline_ns && self.swarm.beyond {
                self.counters.add("not-served-in-the-end", 1);
                return self.clients.judge_answers();
            }
            if self.now_ns > deadline_ns {
                let detail = format!(
                    "{} ms after all faults ended, not served: {}",
                    self.swarm.liveness_ns / MILLISECOND_NS,
                    self.clients.waiting_for()
                );
                return Err(Violation::new("liveness", detail));
            }
            let standstill_ns = self.standstill_ns();
            deadline_ns += standstill_ns;
            self.run_until(self.now_ns + standstill_ns + POLL_NS)?;
        }
        while !self.has_converged() {
            if self.now_ns > deadline_ns {
                self.compared().try_for_each(P::check_settled)?;
                let states: Vec<_> =
                    self.nodes.iter().map(|node| (node.id, node.applied_by_group())).collect();
                return Err(Violation::new("convergence", format!("applied states differ: {states:?}")));
            }
            self.run_until(self.now_ns + POLL_NS)?;
        }
        for (group, applied) in self.nodes.iter().flat_map(Node::applied_by_group) {
            [group.0, applied.index, applied.digest].into_iter().for_each(|word| self.trace.add(word));
        }
        // A process outside the convergence check may lag, so list those last.
        let mut live: Vec<&P> = self.compared().collect();
        live.sort_by_key(|process| process.applied().is_none());
        self.clients.judge(&live)
    }

    /// Starts all processes, the clients and the fault injector. Call it once before [`World::run_until`];
    /// [`World::run`] calls it itself.
    ///
    /// # Errors
    /// The first violation during startup.
    pub fn begin(&mut self) -> Result<(), Violation> {
        for index in 0..self.nodes.len() {
            self.start_node(index)?;
        }
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        self.with_clients(|clients, _, random, out| clients.start(&ids, random, out));
        self.plan_fault();
        Ok(())
    }

    fn has_converged(&self) -> bool {
        // A node that has yet to restart may be the only one with the latest state.
        let is_coming = |node: &Node<P>| node.process.is_none() && !node.refused;
        if self.nodes.iter().any(is_coming) || self.compared().any(|process| process.check_settled().is_err())
        {
            return false;
        }
        let mut seen: BTreeMap<GroupId, Applied> = BTreeMap::new();
        self.compared().all(|process| {
            let applied = process.applied_by_group();
            let rests = applied.is_empty() || process.is_at_rest();
            rests
                && applied
                    .into_iter()
                    .all(|(group, applied)| *seen.entry(group).or_insert(applied) == applied)
        })
    }

    /// Returns the running processes that were not removed from the cluster.
    fn compared(&self) -> impl Iterator<Item = &P> {
        let live = self.nodes.iter().filter_map(|node| Some((node.id, node.process.as_ref()?)));
        live.filter(|(id, process)| !self.observer.is_dismissed(self.now_ns, *id, process))
            .map(|(_, process)| process)
    }

    /// Runs all events up to and including true time `end_ns`, and advances the time to it.
    ///
    /// # Errors
    /// The first violation.
    pub fn run_until(&mut self, end_ns: u64) -> Result<(), Violation> {
        while self.queue.next_at().is_some_and(|at_ns| at_ns <= end_ns) {
            let (at_ns, event) = self.queue.pop().expect("the queue is not empty");
            assert!(at_ns >= self.now_ns, "time never goes back");
            self.now_ns = at_ns;
            self.dispatch(event)?;
            assert!(self.queue.len() < QUEUE_LIMIT, "the event queue grows without bound");
        }
        self.now_ns = self.now_ns.max(end_ns);
        Ok(())
    }

    fn dispatch(&mut self, event: Event<P>) -> Result<(), Violation> {
        match event {
            Event::Deliver { from, to, message } => self.deliver(from.into(), to.into(), message),
            Event::Request { client, to, request } => self.deliver_request(client, to.into(), request),
            Event::Reply { client, from, reply } => {
                let from = self.nodes[usize::from(from)].id;
                self.print(format_args!("{client} < {from}  {reply:?}"));
                self.trace.add(u64::from(client.0) | 1 << 32);
                self.with_clients(|clients, now_ns, random, out| {
                    clients.reply(now_ns, client, from, reply, random, out);
                });
                self.clients.check()
            }
            Event::ClientWake { client, token } => {
                self.with_clients(|clients, now_ns, random, out| {
                    clients.wake(now_ns, client, token, random, out);
                });
                self.clients.check()
            }
            Event::Step { node, boot } => self.step_queued(node.into(), boot),
            Event::Wake { node, boot } => self.wake(node.into(), boot),
            Event::DiskDone { node, boot, token, ok } => self.disk_done(node.into(), boot, token, ok),
            Event::Unreachable { node, peer } => {
                let peer = self.nodes[usize::from(peer)].id;
                self.input(node.into(), ProcessInput::Unreachable(peer))
            }
            Event::Outage { outage, nodes, length_ns } => self.begin_outage(outage, &nodes, length_ns),
            Event::Restart { node } if self.is_kept_down(node.into()) => Ok(()),
            Event::Restart { node } => self.start_node(node.into()),
            Event::Fault => self.strike(),
            Event::FaultEnd { slot } => self.end_fault(slot as usize),
            Event::Runnable(task) => self.acquire_core(*task),
            Event::CoreFree => self.release_core(),
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: P::Message) -> Result<(), Violation> {
        let is_lost = self.network.is_cut(from, to) && !self.swarm.outlives_cut;
        if is_lost || self.nodes[to].is_suspended() {
            return Ok(());
        }
        if self.nodes[to].process.is_none() {
            self.hint(from, to);
            return Ok(());
        }
        if self.nodes[to].inbox.len() >= INBOX_LIMIT {
            self.counters.add("inbox-full", 1);
            return Ok(());
        }
        self.delivered += 1;
        let from = self.nodes[from].id;
        if self.printer.is_some() {
            let to = self.nodes[to].id;
            self.print(format_args!("{from} > {to}  {message:?}"));
        }
        self.input(to, ProcessInput::Peer { from, message })
    }

    fn deliver_request(&mut self, client: ClientId, to: usize, request: P::Request) -> Result<(), Violation> {
        let id = self.nodes[to].id;
        self.print(format_args!("{client} > {id}  {request:?}"));
        if self.nodes[to].process.is_none() || self.nodes[to].inbox.len() >= INBOX_LIMIT {
            self.with_clients(|clients, now_ns, random, out| {
                clients.refused(now_ns, client, id, request, random, out);
            });
            return self.clients.check();
        }
        if self.nodes[to].is_suspended() {
            return Ok(());
        }
        self.input(to, ProcessInput::Client { client, request })
    }

    /// Runs a callback of the clients, and schedules the requests and wake-ups that it produced.
    fn with_clients(&mut self, act: impl FnOnce(&mut C, u64, &mut Random, &mut ClientEffects<P>)) {
        act(&mut self.clients, self.now_ns, &mut self.client_random, &mut self.client_effects);
        let mut wanted = std::mem::take(&mut self.client_effects);
        for (client, to, request) in wanted.requests.drain(..) {
            if let Some(at_ns) = self.client_arrival_ns() {
                let to = u16::try_from(to.0 - 1).expect("clients know the nodes");
                assert!(usize::from(to) < self.nodes.len(), "clients know the nodes");
                let at_ns = match P::connection_of(&request) {
                    Some(connection) => self.in_order(client, to, connection, at_ns),
                    None => at_ns,
                };
                self.queue.push(at_ns, Event::Request { client, to, request });
            }
        }
        for (at_ns, client, token) in wanted.wakes.drain(..) {
            self.queue.push(at_ns.max(self.now_ns), Event::ClientWake { client, token });
        }
        if std::mem::take(&mut wanted.ends_outages) {
            for slot in (0..self.active.len()).filter(|slot| self.active[*slot].is_some()) {
                self.queue.push(self.now_ns, Event::FaultEnd { slot: slot as u32 });
            }
        }
        for (at_ns, outage, nodes, length_ns) in wanted.outages.drain(..) {
            self.queue.push(at_ns.max(self.now_ns), Event::Outage { outage, nodes, length_ns });
        }
        for (from, to, delay_ns) in wanted.link_delays.drain(..) {
            self.network.set_delay((from.0 as usize - 1, to.0 as usize - 1), delay_ns);
        }
        for (from, to, until_ns) in wanted.stalls.drain(..) {
            self.print(format_args!("bulk messages from {from} to {to} are held until {until_ns} ns"));
            self.network.stall((from.0 as usize - 1, to.0 as usize - 1), until_ns);
        }
        for (node, delay_ns) in wanted.sync_delays.drain(..) {
            self.print(format_args!("the syncs of {node} take {delay_ns} ns longer"));
            self.nodes[node.0 as usize - 1].sync_delay_ns = delay_ns;
        }
        self.is_quiet = wanted.is_quiet.take().unwrap_or(self.is_quiet);
        if let Some(links) = wanted.cut_links.take() {
            assert!(!self.faulty, "clients cut links only after the injected faults have ended");
            self.print(format_args!("the cut links are now {links:?}"));
            self.network.mend_all();
            self.network
                .cut(&links.iter().map(|(from, to)| (from.0 as usize - 1, to.0 as usize - 1)).collect());
        }
        // Hand the buffers back.
        self.client_effects = wanted;
    }

    /// Delays an arrival at `at_ns` so that the request does not overtake an earlier one on its connection.
    /// Replies may be reordered: each identifies its request, and seeing one early only makes the checks
    /// stricter.
    fn in_order(&mut self, client: ClientId, to: u16, connection: u64, at_ns: u64) -> u64 {
        let last = self.connections.entry((client, to)).or_insert((connection, at_ns));
        assert!(last.0 <= connection, "a client does not go back to an earlier connection");
        let at_ns = if last.0 == connection { at_ns.max(last.1) } else { at_ns };
        *last = (connection, at_ns);
        at_ns
    }

    /// Returns the arrival time of a message between a client and a node, or `None` if it is lost.
    fn client_arrival_ns(&mut self) -> Option<u64> {
        if self.faulty && self.random.chance(self.swarm.client_loss_ppm) {
            self.faults.add(FaultKind::ClientLoss);
            return None;
        }
        let link_ns = || self.swarm.delay_min_ns + self.random.below(self.swarm.delay_spread_ns + 1);
        Some(self.now_ns + self.client_delay_ns.unwrap_or_else(link_ns))
    }

    #[inline]
    fn print(&mut self, line: fmt::Arguments<'_>) {
        if let Some(printer) = &mut self.printer {
            let (ms, ns) = (self.now_ns / MILLISECOND_NS, self.now_ns % MILLISECOND_NS);
            printer(format_args!("{ms:>6}.{ns:06}  {line}"));
        }
    }

    /// Returns the current true time, in nanoseconds since the start.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        self.now_ns
    }

    /// Returns the number of peer messages that have reached a running process.
    #[must_use]
    pub fn delivered(&self) -> u64 {
        self.delivered
    }

    /// Returns the number of input batches that processes have handled.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Returns the hash of the events so far, with the bytes of all messages and replies and the processes' digests of their states. It is
    /// equal for equal setups and seeds.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.trace.value()
    }

    /// Returns the number of faults injected so far, by kind.
    #[must_use]
    pub fn faults(&self) -> &FaultCounts {
        &self.faults
    }

    /// Returns the coverage counters, which are complete only after [`World::run`].
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns this run's parameters. Its peer message fault rates are reset to 0 when the safety phase ends.
    #[must_use]
    pub fn swarm(&self) -> &Swarm {
        &self.swarm
    }

    /// Returns the clients, for example to read their history.
    #[must_use]
    pub fn clients(&self) -> &C {
        &self.clients
    }

    /// Returns the observer.
    #[must_use]
    pub fn observer(&self) -> &O {
        &self.observer
    }
}
