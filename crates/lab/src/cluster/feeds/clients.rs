//! The clients' connections. Each client has a [`Role`], and one pipeline in flight at most.

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, MILLISECOND_NS, Outage, Random, SECOND_NS, Tally, Violation,
};

use super::facts::Facts;
use crate::cluster::ClusterProcess;
use crate::node::process::{NodeReply, NodeRequest};

type Out = ClientEffects<ClusterProcess>;

/// A connection is given up after waiting this long, or after the faults four times as long.
const TIMEOUT_NS: u64 = 1_500 * MILLISECOND_NS;
/// The message of the `UNCERTAIN` that stands for a missing reply.
pub(super) const NO_REPLY: &str = "no reply";

/// A pipeline to send.
#[derive(Debug, Default)]
pub(super) struct Call {
    pub(super) commands: Vec<String>,
    /// How long it may block.
    pub(super) block_ms: u64,
    /// It continues the previous call, on the same connection.
    pub(super) is_continuation: bool,
    /// Any node if `None`.
    pub(super) node: Option<NodeId>,
}

impl Call {
    pub(super) fn of(commands: Vec<String>) -> Call {
        Call { commands, ..Call::default() }
    }
}

/// The replies to a [`Call`].
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) replies: Vec<Value>,
    pub(super) sent_ns: u64,
    pub(super) now_ns: u64,
}

impl Answer {
    pub(super) fn last(&self) -> &Value {
        self.replies.last().expect("a call has a command")
    }
}

/// What a client does.
pub(super) trait Role {
    /// `None` if it has nothing to send now.
    fn call(&mut self, facts: &mut Facts, now_ns: u64, random: &mut Random) -> Option<Call>;

    fn answered(&mut self, answer: &Answer, facts: &mut Facts, random: &mut Random) -> Result<(), Violation>;

    /// The longest pause before its next call.
    fn pause_max_ns(&self, facts: &Facts, random: &mut Random) -> u64;

    /// What it still has to do after the faults.
    fn unfinished(&self, facts: &Facts) -> Option<String>;

    fn count(&self, _: &mut Counters) {}
}

struct Client {
    role: Box<dyn Role>,
    node: Option<NodeId>,
    connection: u64,
    next_place: u64,
    /// One for each command of the call in flight.
    replies: Vec<Option<Value>>,
    sent_ns: u64,
    /// Only the newest wake-up counts.
    token: u64,
    last_error: Option<Value>,
}

impl Client {
    fn send(&mut self, id: ClientId, call: &Call, nodes: u64, random: &mut Random, out: &mut Out) {
        let moves = !call.is_continuation && random.chance(200_000);
        self.node.take_if(|node| call.node.map_or(moves, |wanted| wanted != *node));
        let node = *self.node.get_or_insert_with(|| {
            (self.connection, self.next_place) = (self.connection + 1, 0);
            call.node.unwrap_or_else(|| NodeId(random.between(1, nodes)))
        });
        for text in &call.commands {
            let words: Vec<&[u8]> = text.split_whitespace().map(str::as_bytes).collect();
            let command = Command::from_parts(&words).expect("the workload generates only valid commands");
            out.request(
                id,
                node,
                NodeRequest { place: self.next_place, connection: self.connection, command },
            );
            self.next_place += 1;
            self.replies.push(None);
        }
    }

    fn wake_at(&mut self, at_ns: u64, id: ClientId, out: &mut Out) {
        self.token += 1;
        out.wake_at(at_ns, id, self.token);
    }
}

pub(crate) struct FeedClients {
    nodes: u64,
    pub(super) facts: Facts,
    clients: Vec<Client>,
    tally: Tally,
    violation: Option<Violation>,
}

impl FeedClients {
    pub(super) fn new(nodes: u64, facts: Facts, roles: Vec<Box<dyn Role>>) -> FeedClients {
        let client = |role| Client {
            role,
            node: None,
            connection: 0,
            next_place: 0,
            replies: Vec::new(),
            sent_ns: 0,
            token: 0,
            last_error: None,
        };
        let clients = roles.into_iter().map(client).collect();
        FeedClients { nodes, facts, clients, tally: Tally::default(), violation: None }
    }

    /// Ends the call in flight, with the replies that have arrived.
    fn finish(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let client = &mut self.clients[id.0 as usize];
        let is_complete = client.replies.iter().all(Option::is_some);
        let replies =
            client.replies.drain(..).map(|reply| reply.unwrap_or(Value::error("UNCERTAIN", NO_REPLY)));
        let answer = Answer { replies: replies.collect(), sent_ns: client.sent_ns, now_ns };
        let error = answer.replies.iter().rfind(|reply| matches!(reply, Value::Error(_)));
        *match error {
            None => &mut self.tally.ok,
            Some(_) if is_complete => &mut self.tally.failed,
            Some(_) => &mut self.tally.unknown,
        } += 1;
        if let Some(error) = error {
            // A new connection also ends a watch that no `EXEC` follows.
            (client.node, client.last_error) = (None, Some(error.clone()));
        }
        let was_isolating = self.facts.isolation.is_some();
        if let Err(Violation { property, detail }) = client.role.answered(&answer, &mut self.facts, random) {
            let detail = format!("{id} at {} ms: {detail}", now_ns / MILLISECOND_NS);
            self.violation.get_or_insert(Violation { property, detail });
        }
        if let Some((node, period)) = self.facts.isolation.as_ref().filter(|_| !was_isolating) {
            out.outage_at(period.start, Outage::CutOff, vec![*node], period.end - period.start);
        }
        self.pause(id, now_ns, random, out);
    }

    fn pause(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let client = &mut self.clients[id.0 as usize];
        let pause_max_ns = client.role.pause_max_ns(&self.facts, random);
        client.wake_at(now_ns + random.between(1, pause_max_ns), id, out);
    }
}

impl Clients<ClusterProcess> for FeedClients {
    fn len(&self) -> u32 {
        self.clients.len() as u32
    }

    fn start(&mut self, _: &[NodeId], random: &mut Random, out: &mut Out) {
        (0..self.len()).for_each(|id| self.pause(ClientId(id), 0, random, out));
    }

    fn wake(&mut self, now_ns: u64, id: ClientId, token: u64, random: &mut Random, out: &mut Out) {
        let client = &mut self.clients[id.0 as usize];
        if token != client.token || self.violation.is_some() {
            return;
        }
        if !client.replies.is_empty() {
            return self.finish(id, now_ns, random, out);
        }
        let Some(call) = client.role.call(&mut self.facts, now_ns, random) else {
            return client.wake_at(now_ns + random.between(1, SECOND_NS / 20), id, out);
        };
        client.send(id, &call, self.nodes, random, out);
        client.sent_ns = now_ns;
        let timeout_ns = if self.facts.is_healed { 4 * TIMEOUT_NS } else { TIMEOUT_NS };
        client.wake_at(now_ns + call.block_ms * MILLISECOND_NS + timeout_ns, id, out);
    }

    fn reply(
        &mut self,
        now_ns: u64,
        id: ClientId,
        from: NodeId,
        reply: NodeReply,
        random: &mut Random,
        out: &mut Out,
    ) {
        let client = &mut self.clients[id.0 as usize];
        if client.node.is_none() || reply.connection != client.connection {
            return;
        }
        let index = (reply.place + client.replies.len() as u64).checked_sub(client.next_place);
        let Some(slot @ None) = index.and_then(|index| client.replies.get_mut(index as usize)) else {
            let detail = format!("{from} sent {id} a reply that matches no pending request: {reply:?}");
            self.violation.get_or_insert(Violation::new("answered-once", detail));
            return;
        };
        *slot = Some(reply.value);
        if client.replies.iter().all(Option::is_some) {
            self.finish(id, now_ns, random, out);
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
        let client = &self.clients[id.0 as usize];
        if request.connection == client.connection {
            // The timeout comes early.
            out.wake_at(now_ns + 10 * MILLISECOND_NS, id, client.token);
        }
    }

    fn liveness_begins(&mut self, _: u64, _: &mut Random, _: &mut Out) {
        self.facts.is_healed = true;
    }

    fn satisfied(&self) -> bool {
        self.violation.is_some()
            || self.clients.iter().all(|client| client.role.unfinished(&self.facts).is_none())
    }

    fn waiting_for(&self) -> String {
        let describe = |(id, client): (usize, &Client)| {
            let work = client.role.unfinished(&self.facts)?;
            Some(format!("client {id}: {work}, after the error {:?}", client.last_error))
        };
        self.clients.iter().enumerate().filter_map(describe).collect::<Vec<_>>().join("; ")
    }

    fn tally(&self) -> Tally {
        self.tally
    }

    fn judge(&self, _: &[&ClusterProcess]) -> Result<(), Violation> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    fn count_reached(&self, counters: &mut Counters) {
        counters.merge(&self.facts.counters);
        counters.merge(&self.facts.bank.counters);
        self.clients.iter().for_each(|client| client.role.count(counters));
    }
}
