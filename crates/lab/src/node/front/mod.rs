//! Runs a node behind its real front end, as the server's event loop does.
//!
//! ```text
//! workload ── command ──▶ library ── bytes ──▶ socket ──▶ Front ──▶ Node
//! ```
//! The simulator's network carries whole commands and replies, so the [`library`] and the [`socket`] are both at the node's end of it.

mod connections;
mod library;
mod platform;
mod socket;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use keypact_front::dispatch::Front;
use keypact_front::dispatch::stop::{PlannedStop, STOP_POLL_NS};
use keypact_front::platform::Platform;
use keypact_node::{Event, Node, NodeIo};
use keypact_protocol::{Context, Lsn};
use keypact_resp::Value;
use keypact_simulator::{ClientId, Counters, MICROSECOND_NS, Random, SECOND_NS};

use self::connections::Connections;
pub(crate) use self::library::{OWN_PORT_GREETING, open_terminal, verbatim};
use self::platform::{Machine, draw_options};
use super::driver::{Engine, World, limit_tracking, session_of};
use super::process::NodeRequest;

/// The coverage counters of the front end.
pub(crate) const COUNTERS: [&str; 4] =
    ["request-split", "reply-split", "client-handed-over", "connection-drained"];

/// Those of the rounds of writes that were complete, and that were overdue.
pub(crate) const ROUND_COUNTERS: [&str; 2] = ["round-complete", "round-overdue"];

/// Work that is left after this many batches waits for the next step, so that other inputs can come in between.
const BATCHES_PER_STEP: usize = 2;
/// The time until that step, and until the rest of a split transfer.
const YIELD_NS: u64 = 50 * MICROSECOND_NS;

/// What the clients of a front end know about their run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrontModel {
    /// Whether some node's disk is full for a while.
    pub(crate) expects_full_disk: bool,
}

enum Phase {
    Serving,
    Stopping { stop: PlannedStop, poll_at_ns: u64 },
    Stopped,
}

pub(crate) struct FrontEngine {
    front: Front,
    machine: Rc<Machine>,
    connections: Connections,
    /// The log's progress since the last batch.
    durable: Option<Lsn>,
    tick_at_ns: u64,
    phase: Phase,
}

impl FrontEngine {
    pub(crate) fn start(
        node: Node,
        world: World,
        model: FrontModel,
        seed: u64,
        context: Context,
    ) -> Box<FrontEngine> {
        let mut random = Random::new(seed).fork();
        let machine = Rc::new(Machine { clocks: Cell::new(context), random: RefCell::new(random.fork()) });
        let options = draw_options(&node, &mut random);
        let platform: Rc<dyn Platform> = machine.clone();
        let mut front = Front::new(node, Box::new(world), &platform, options);
        limit_tracking(&mut front.host.node);
        Box::new(FrontEngine {
            front,
            machine,
            connections: Connections::new(model, random),
            durable: None,
            tick_at_ns: context.now_ns + SECOND_NS,
            phase: Phase::Serving,
        })
    }

    fn advance_stop(&mut self, now_ns: u64) {
        let front = &mut self.front;
        if matches!(self.phase, Phase::Serving) && front.stopping.is_requested {
            self.phase = Phase::Stopping { stop: PlannedStop::begin(front), poll_at_ns: now_ns };
            self.connections.coverage.add("stopped-as-planned", 1);
        }
        if let Phase::Stopping { stop, poll_at_ns } = &mut self.phase
            && *poll_at_ns <= now_ns
        {
            *poll_at_ns = now_ns + STOP_POLL_NS;
            if stop.accepts_clients() && !front.sentinel.successors(&front.host.node).is_empty() {
                self.connections.expect_handover();
            }
            let has_stopped = stop.advance(front);
            self.connections.is_listening = stop.accepts_clients();
            if has_stopped {
                self.phase = Phase::Stopped;
                self.connections.close_all();
            }
        }
    }

    /// Returns whether work is left.
    fn run_batch(&mut self) -> bool {
        let durable = self.durable.take();
        if let Err(reason) = self.front.run_batch(durable) {
            panic!("the node stopped with a fatal error that no simulated fault explains: {reason}");
        }
        let (_, world) = self.parts_mut();
        let front_work = std::mem::take(&mut world.front_work);
        for work in front_work {
            self.front.finish_work(work());
        }
        self.front.host.world.clients.has_work() || !self.front.host.inbox.is_empty()
    }
}

impl Engine for FrontEngine {
    fn parts(&self) -> (&Node, &World) {
        (&self.front.host.node, self.front.host.world.driver.get())
    }

    fn parts_mut(&mut self) -> (&mut Node, &mut World) {
        (&mut self.front.host.node, self.front.host.world.driver.get_mut())
    }

    fn node_with_io(&mut self) -> (&mut Node, &mut dyn NodeIo) {
        (&mut self.front.host.node, &mut self.front.host.world)
    }

    fn step(&mut self, event: Event, context: Context) {
        match event {
            Event::Durable(lsn) => self.durable = Some(lsn),
            // The checks must see a partition that a job returns, and the batch may lend it again.
            Event::JobDone(_) => {
                self.machine.clocks.set(context);
                self.front.host.context = context;
                self.front.host.inbox.push(event);
                self.front.step_inbox();
            }
            _ => self.front.host.inbox.push(event),
        }
    }

    fn request(&mut self, client: ClientId, request: NodeRequest, context: Context) -> Option<Value> {
        self.machine.clocks.set(context);
        self.connections.send(&mut self.front, session_of(client, request.connection), &request)
    }

    fn end_batch(&mut self, context: Context) -> u64 {
        let now_ns = context.now_ns;
        self.machine.clocks.set(context);
        if self.tick_at_ns <= now_ns {
            self.tick_at_ns = now_ns + SECOND_NS;
            self.front.sweep(&self.front.host.world.clients.ids());
            self.front.tick();
        }
        self.advance_stop(now_ns);
        let mut has_work = false;
        if !self.has_stopped() {
            self.connections.advance(&mut self.front);
            for _ in 0..BATCHES_PER_STEP {
                has_work = self.run_batch();
                if !has_work {
                    break;
                }
            }
            // This covers the connections of earlier steps, of whose end the node has learned by now.
            self.connections.check_memory(&self.front);
        }
        let has_transfers = self.connections.receive(&mut self.front);
        let own_ns = match self.phase {
            _ if has_work || has_transfers => now_ns,
            Phase::Stopping { poll_at_ns, .. } => poll_at_ns,
            _ if self.front.stopping.is_requested => now_ns,
            _ => self.tick_at_ns,
        };
        own_ns.min(self.front.wake_at_ns()).max(now_ns + YIELD_NS)
    }

    fn has_stopped(&self) -> bool {
        matches!(self.phase, Phase::Stopped)
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.connections.coverage);
        let [complete, overdue] = ROUND_COUNTERS;
        let figures = &self.front.host.world.clients.statistics.counters;
        counters.add(complete, figures.complete_rounds);
        counters.add(overdue, figures.overdue_rounds);
    }
}
