//! Gives parsed commands straight to a node, for the scenarios that test only what lies behind the front end.

use std::collections::BTreeMap;

use keypact_node::internal::TrackingOptions;
use keypact_node::{Event, Node, NodeIo, SessionId};
use keypact_protocol::{Context, NodeId};
use keypact_resp::Value;
use keypact_simulator::ClientId;

use super::spill::Thread;
use super::{Engine, World, session_of};
use crate::node::process::NodeRequest;

pub(crate) struct Direct {
    pub(crate) node: Node,
    pub(crate) world: World,
    /// The next place on each connection; `None` once it is broken.
    connections: BTreeMap<SessionId, Option<u64>>,
}

impl Direct {
    pub(crate) fn start(node: Node, world: World, context: Context) -> Box<Direct> {
        let mut direct = Box::new(Direct { node, world, connections: BTreeMap::new() });
        Thread::Main.run(|| direct.step(Event::Start, context));
        direct
    }

    /// Returns the reply if the node gave it at once.
    pub(crate) fn execute(
        &mut self,
        client: ClientId,
        request: NodeRequest,
        context: Context,
    ) -> Option<&Value> {
        let NodeRequest { place, connection, mut command } = request;
        let session = session_of(client, connection);
        let next = self.connections.entry(session).or_insert(Some(0));
        if *next != Some(place) {
            // A gap breaks the connection, and the node learns of that once.
            if next.is_some() {
                *next = None;
                Thread::Main.run(|| self.step(Event::SessionClosed(session), context));
            }
            return None;
        }
        *next = Some(place + 1);
        if command.spec().name == "client|tracking" {
            let options = TrackingOptions::parse(&command, &|_| None).expect("clients give valid options");
            self.world.tracked.insert(session, place);
            limit_tracking(&mut self.node);
            if let Err(error) = self.node.set_tracking(session, options, context, &mut self.world) {
                self.world.reply(session, place, error.into());
                return None;
            }
        }
        if let Some(count) = self.world.tracked.get_mut(&session) {
            *count = place + 1;
        }
        // The front end, too, offers a command to the short path first.
        Thread::Main.run(|| match self.node.read_now(session, &mut command, context) {
            Some(reply) => self.world.reply(session, place, reply.into_value()),
            None => self.step(Event::Command { session, seq: place, command }, context),
        });
        let (last_session, last_place, value) = self.world.replies.last()?;
        (*last_session == session && *last_place == place).then_some(value)
    }
}

/// Makes one node's tracking table overflow. At the others, that must not hide a missed invalidation.
pub(in crate::node) fn limit_tracking(node: &mut Node) {
    if node.id() == NodeId(3) {
        node.set_tracking_keys_max(8);
    }
}

impl Engine for Direct {
    fn parts(&self) -> (&Node, &World) {
        (&self.node, &self.world)
    }

    fn parts_mut(&mut self) -> (&mut Node, &mut World) {
        (&mut self.node, &mut self.world)
    }

    fn node_with_io(&mut self) -> (&mut Node, &mut dyn NodeIo) {
        (&mut self.node, &mut self.world)
    }

    fn step(&mut self, event: Event, context: Context) {
        self.node.step(event, context, &mut self.world);
    }

    fn request(&mut self, client: ClientId, request: NodeRequest, context: Context) -> Option<Value> {
        let next = self.connections.get(&session_of(client, request.connection));
        let has_gap = next.copied().unwrap_or(Some(0)) != Some(request.place);
        self.execute(client, request, context);
        has_gap.then_some(Value::Null)
    }

    fn end_batch(&mut self, context: Context) -> u64 {
        self.node.end_batch(context, &mut self.world);
        if !self.node.log_may_wait() {
            self.world.start_write();
        }
        u64::MAX
    }
}
