//! The node, together with what it needs in order to run: the clocks, its queued events, and the destination of its effects.
//!
//! A component that gives the node an event, sends to a peer or closes a connection takes a [`Host`]. One that only inspects the
//! node, or only answers a client, takes the `Node` or the `Clients` instead.

pub(crate) mod description;
pub mod driver;
pub mod driver_figures;
pub(crate) mod messages;
pub mod world;

use std::rc::Rc;

use keypact_node::internal::NodeBug;
use keypact_node::{Event, Node, SessionId};
use keypact_protocol::Context;

use self::world::World;
use crate::platform::Platform;

pub struct Host {
    pub node: Node,
    pub world: World,
    /// The events for the next batch.
    pub inbox: Vec<Event>,
    /// The clocks of the current batch.
    pub context: Context,
    pub(crate) platform: Rc<dyn Platform>,
    pub(crate) poll_timer: PollTimer,
}

impl Host {
    pub(super) fn new(node: Node, world: World) -> Host {
        let platform = world.clients.platform.clone();
        Host {
            node,
            world,
            inbox: vec![Event::Start],
            context: platform.context(),
            platform,
            poll_timer: PollTimer::default(),
        }
    }

    #[inline]
    pub(crate) fn step(&mut self, event: Event) {
        self.node.step(event, self.context, &mut self.world);
    }

    /// Drops a client's connection with its unsent replies. The node learns of it with the next events.
    pub(crate) fn close(&mut self, id: SessionId) {
        let was_open = self.world.clients.close(id);
        if was_open && !NodeBug::ClosedConnectionKeepsMemory.is_planted() {
            self.inbox.push(Event::SessionClosed(id));
        }
    }

    /// Samples the clocks for a batch, and ends a `CLIENT PAUSE` whose time is over.
    pub(super) fn sample_clocks(&mut self) {
        self.context = self.platform.context();
        self.node.observe_clocks(self.context);
        let clients = &mut self.world.clients;
        clients.now_ns = self.context.now_ns;
        if clients.paused_until_ns().is_some_and(|until_ns| until_ns <= self.context.now_ns) {
            clients.expire_pause(self.context.now_ns);
        }
    }
}

/// When the unfinished tasks are polled next. It is unset while there are none.
#[derive(Default)]
pub(crate) struct PollTimer(pub(crate) Option<u64>);

impl PollTimer {
    pub(crate) fn wake_at_ns(&self) -> u64 {
        self.0.unwrap_or(u64::MAX)
    }

    pub(crate) fn poll_soon(&mut self) {
        self.0 = Some(0);
    }
}
