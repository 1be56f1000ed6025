//! Runs [`Client`]s in the simulator.

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::{Arguments, Value};
use keypact_simulator::{ClientEffects, ClientId, Clients, Random, Tally, Violation};

use super::process::TimedNode;
use super::{Client, Sample};
use crate::node::driver::PUSH;
use crate::node::process::{NodeReply, NodeRequest};

type Out = ClientEffects<TimedNode>;

/// The token of a wake-up that begins a request. A timeout's token is the number of its request, from 1.
pub(super) const BEGIN: u64 = 0;

pub(super) struct Connection {
    client: Client,
    /// Counts reconnections.
    number: u64,
    next_place: u64,
    requests: u64,
    pending: Option<Sample>,
    /// One slot for each command of the pending request.
    replies: Vec<Option<Value>>,
    pub(super) is_stopped: bool,
    pub(super) samples: Vec<Sample>,
}

impl Connection {
    pub(super) fn new(client: Client) -> Connection {
        Connection {
            client,
            number: 0,
            next_place: 0,
            requests: 0,
            pending: None,
            replies: Vec::new(),
            is_stopped: false,
            samples: Vec::new(),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.is_stopped && self.pending.is_none()
    }

    fn send(&mut self, id: ClientId, words: &[&[u8]], out: &mut Out) {
        let command = Command::parse(Arguments::from_parts(words)).expect("experiments send valid commands");
        out.request(
            id,
            NodeId(self.client.node),
            NodeRequest { place: self.next_place, connection: self.number, command },
        );
        self.next_place += 1;
    }

    fn begin(&mut self, now_ns: u64, id: ClientId, out: &mut Out) {
        let Some(sample) = self.client.begin(now_ns, self.next_place == 0) else {
            self.is_stopped = true;
            return;
        };
        for words in sample.commands() {
            self.send(id, &words, out);
            self.replies.push(None);
        }
        self.pending = Some(sample);
        self.requests += 1;
        out.wake_at(now_ns + self.client.timeout_ns, id, self.requests);
    }

    fn finish(&mut self, now_ns: u64, id: ClientId, out: &mut Out) {
        let Some(mut sample) = self.pending.take() else { return };
        let replies: Option<Vec<Value>> = self.replies.drain(..).collect();
        if replies.is_none() {
            // The driver closes a connection that skips a place.
            self.next_place += 1;
            self.send(id, &[b"READWRITE"], out);
            (self.number, self.next_place) = (self.number + 1, 0);
        }
        sample.finish(now_ns, replies);
        out.wake_at(sample.began_ns + self.client.period_ns, id, BEGIN);
        self.samples.push(sample);
    }
}

/// All connections, indexed by [`ClientId`].
#[derive(Default)]
pub(super) struct Connections {
    pub(super) all: Vec<Connection>,
    /// What subscribers received: from which node, and when.
    pub(super) pushes: Vec<(u64, u64, Value)>,
}

/// The testbed never runs the simulator's liveness phase, so the methods for it have nothing to do.
impl Clients<TimedNode> for Connections {
    fn len(&self) -> u32 {
        self.all.len() as u32
    }

    fn wake(&mut self, now_ns: u64, id: ClientId, token: u64, _: &mut Random, out: &mut Out) {
        let connection = &mut self.all[id.0 as usize];
        if token == BEGIN && !connection.is_stopped {
            connection.begin(now_ns, id, out);
        } else if token == connection.requests {
            connection.finish(now_ns, id, out);
        }
    }

    fn reply(
        &mut self,
        now_ns: u64,
        id: ClientId,
        _: NodeId,
        reply: NodeReply,
        _: &mut Random,
        out: &mut Out,
    ) {
        let connection = &mut self.all[id.0 as usize];
        if reply.connection != connection.number {
            return;
        }
        if reply.place >= PUSH {
            return self.pushes.push((connection.client.node, now_ns, reply.value));
        }
        let first = connection.next_place - connection.replies.len() as u64;
        connection.replies[(reply.place - first) as usize] = Some(reply.value);
        if connection.replies.iter().all(Option::is_some) {
            connection.finish(now_ns, id, out);
        }
    }

    fn refused(
        &mut self,
        now_ns: u64,
        id: ClientId,
        _: NodeId,
        request: NodeRequest,
        _: &mut Random,
        out: &mut Out,
    ) {
        let connection = &mut self.all[id.0 as usize];
        if request.connection == connection.number {
            connection.finish(now_ns, id, out);
        }
    }

    fn start(&mut self, _: &[NodeId], _: &mut Random, _: &mut Out) {}

    fn liveness_begins(&mut self, _: u64, _: &mut Random, _: &mut Out) {}

    fn satisfied(&self) -> bool {
        self.all.iter().all(Connection::is_done)
    }

    fn waiting_for(&self) -> String {
        String::new()
    }

    fn tally(&self) -> Tally {
        Tally::default()
    }

    fn judge(&self, _: &[&TimedNode]) -> Result<(), Violation> {
        Ok(())
    }
}
