//! Publishers and subscribers. A connection first makes sure that its node knows the topic. Subscribers then fetch session tokens, which
//! publishers on other nodes use, and which reveal a broken connection.

use std::collections::BTreeMap;

use keypact_checker::DeliveryOrder;
use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, MILLISECOND_NS, Random, SECOND_NS, Tally, Violation,
};

use super::history::{Message, Outcome, Subscription, Topic};
use super::{ClusterProcess, DISCONNECTED, RECEIVED};
use crate::node::driver::PUSH;
use crate::node::process::{NodeReply, NodeRequest};

type Out = ClientEffects<ClusterProcess>;
type Causes = Vec<(NodeId, usize)>;

const CLIENTS_PER_TOPIC: usize = 8;
const TIMEOUT_NS: u64 = 2 * SECOND_NS;

#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub(super) nodes: u64,
    pub(super) think_max_ns: u64,
    /// The nodes never discard a message, so they have no reason to disconnect a subscriber.
    pub(super) retains_all: bool,
    pub(super) loses_disks: bool,
}

#[derive(Debug)]
enum Awaited {
    Ignored,
    Info,
    Confirmation(usize),
    Token(Causes),
    Publish(usize),
}

#[derive(Debug, Default)]
struct Connection {
    node: Option<NodeId>,
    number: u64,
    next_place: u64,
    awaited: BTreeMap<u64, Awaited>,
    knows_topic: bool,
    last_message: Option<usize>,
    subscription: Option<usize>,
    /// The simulator reorders replies, so pushes are sorted here.
    pushes: BTreeMap<u64, Value>,
    next_push: u64,
    /// When the last pipeline was sent, and the last one that succeeded.
    sent_ns: u64,
    served_ns: u64,
    wake_token: u64,
}

#[derive(Debug)]
pub(crate) struct TopicClients {
    workload: Workload,
    pub(super) topics: Vec<Topic>,
    /// Even clients publish.
    connections: Vec<Connection>,
    token: Option<(String, Causes)>,
    healed_ns: u64,
    unexpected: Option<Violation>,
}

impl Connection {
    fn send(&mut self, id: ClientId, text: &str, awaited: Awaited, out: &mut Out) {
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let command = Command::from_parts(&words).expect("the workload generates only valid commands");
        let request = NodeRequest { place: self.next_place, connection: self.number, command };
        out.request(id, self.node.expect("a client connects before it sends"), request);
        self.awaited.insert(self.next_place, awaited);
        self.next_place += 1;
    }

    fn close(&mut self) {
        *self = Connection { number: self.number + 1, wake_token: self.wake_token, ..Connection::default() };
    }
}

/// The latest messages that a node is known to have delivered.
fn delivered_at(topic: &Topic, node: NodeId) -> Causes {
    let local =
        topic.subscriptions.iter().filter(|each| each.node == node && topic.order != DeliveryOrder::Fifo);
    local.flat_map(|each| each.received.iter().rev().take(4)).map(|id| (node, *id)).collect()
}

impl TopicClients {
    pub(super) fn new(workload: Workload, orders: &[DeliveryOrder]) -> TopicClients {
        let topic = |&order| Topic { order, messages: Vec::new(), subscriptions: Vec::new() };
        TopicClients {
            workload,
            topics: orders.iter().map(topic).collect(),
            connections: (0..orders.len() * CLIENTS_PER_TOPIC).map(|_| Connection::default()).collect(),
            token: None,
            healed_ns: u64::MAX,
            unexpected: None,
        }
    }

    fn parts(&mut self, id: ClientId) -> (&mut Connection, &mut Topic) {
        (&mut self.connections[id.0 as usize], &mut self.topics[id.0 as usize / CLIENTS_PER_TOPIC])
    }

    fn publish(&mut self, id: ClientId, node: NodeId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let token = self.token.clone().filter(|_| now_ns < self.healed_ns && random.chance(300_000));
        let (connection, topic) = self.parts(id);
        let mut causes = delivered_at(topic, node);
        if let Some((token, covered)) = token.filter(|_| topic.order == DeliveryOrder::Causal) {
            connection.send(id, &format!("SESSION SET {token}"), Awaited::Ignored, out);
            causes.extend(covered);
        }
        for _ in 0..random.between(1, 4) {
            let index = topic.messages.len();
            topic.messages.push(Message {
                node,
                sent_ns: now_ns,
                previous: connection.last_message.replace(index),
                causes: std::mem::take(&mut causes),
                outcome: Outcome::Unknown,
                is_received: false,
                has_spread: false,
            });
            let mut command = format!("PUBLISH {}{} {index}", topic.order.name(), random.pick(&["", ":a"]));
            if random.chance(100_000) {
                connection.send(id, "MULTI", Awaited::Ignored, out);
                connection.send(id, &command, Awaited::Ignored, out);
                command = "EXEC".to_owned();
            }
            connection.send(id, &command, Awaited::Publish(index), out);
        }
    }

    /// `None` if the reply is not a possible one.
    fn answered(&mut self, id: ClientId, place: u64, value: &Value, now_ns: u64) -> Option<()> {
        let (connection, topic) = self.parts(id);
        match connection.awaited.remove(&place)? {
            Awaited::Ignored => {}
            Awaited::Info => connection.knows_topic = matches!(value, Value::Map(_)),
            Awaited::Confirmation(at) => {
                topic.subscriptions[at].confirmed_ns = matches!(value, Value::Push(_)).then_some(now_ns)?
            }
            Awaited::Token(causes) => {
                connection.served_ns = connection.sent_ns;
                if topic.order == DeliveryOrder::Causal {
                    self.token = Some((String::from_utf8_lossy(value.as_bytes()?).into_owned(), causes));
                }
            }
            Awaited::Publish(index) => {
                let value = if let Value::Array(replies) = value { replies.first()? } else { value };
                topic.messages[index].outcome = match value {
                    Value::Integer(_) => {
                        connection.served_ns = connection.sent_ns;
                        Outcome::Acknowledged
                    }
                    Value::Error(error) if error.code == "UNCERTAIN" => Outcome::Unknown,
                    Value::Error(error) if error.code == "TRYAGAIN" || error.code == "CLUSTERDOWN" => {
                        connection.close();
                        Outcome::Refused
                    }
                    _ => return None,
                };
            }
        }
        Some(())
    }

    fn pushed(&mut self, id: ClientId, number: u64, value: Value) -> Option<()> {
        let retains_all = self.workload.retains_all;
        let (connection, topic) = self.parts(id);
        let subscription = &mut topic.subscriptions[connection.subscription?];
        connection.pushes.insert(number, value);
        while let Some(push) = connection.pushes.remove(&connection.next_push) {
            connection.next_push += 1;
            let Value::Push(parts) = push else {
                connection.close();
                subscription.is_disconnected = true;
                // A node that started without a quorum does not know where the total order was.
                let is_unplaced = topic.order == DeliveryOrder::Total && subscription.received.is_empty();
                return (!retains_all || is_unplaced).then_some(());
            };
            let index: usize = str::from_utf8(parts.last()?.as_bytes()?).ok()?.parse().ok()?;
            let message = topic.messages.get_mut(index)?;
            message.is_received = true;
            message.has_spread |= message.node != subscription.node;
            subscription.received.push(index);
        }
        Some(())
    }

    fn schedule(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let connection = &mut self.connections[id.0 as usize];
        let wait_ns = if connection.awaited.is_empty() {
            random.between(1, self.workload.think_max_ns)
        } else {
            TIMEOUT_NS
        };
        connection.wake_token += 1;
        out.wake_at(now_ns + wait_ns, id, connection.wake_token);
    }

    fn unfinished(&self) -> Option<String> {
        let fragile_ns = if self.workload.loses_disks { self.healed_ns } else { 0 };
        self.connections.iter().enumerate().find_map(|(id, connection)| {
            let topic = &self.topics[id / CLIENTS_PER_TOPIC];
            if connection.served_ns <= self.healed_ns {
                return Some(format!("client {id} of topic {}", topic.order.name()));
            }
            let subscription = &topic.subscriptions[connection.subscription?];
            let missing = topic.missing(subscription, fragile_ns)?;
            Some(format!(
                "a subscriber of topic {} at {} has not received message {missing}: {:?}",
                topic.order.name(),
                subscription.node,
                topic.messages[missing]
            ))
        })
    }
}

impl Clients<ClusterProcess> for TopicClients {
    fn len(&self) -> u32 {
        self.connections.len() as u32
    }

    fn start(&mut self, _nodes: &[NodeId], random: &mut Random, out: &mut Out) {
        (0..self.len()).for_each(|id| self.schedule(ClientId(id), 0, random, out));
    }

    fn wake(&mut self, now_ns: u64, id: ClientId, token: u64, random: &mut Random, out: &mut Out) {
        let (publishes, nodes, healed_ns) = (id.0.is_multiple_of(2), self.workload.nodes, self.healed_ns);
        let (connection, topic) = self.parts(id);
        if token != connection.wake_token || (publishes && connection.served_ns > healed_ns) {
            return;
        }
        if !connection.awaited.is_empty() || (publishes && random.chance(50_000)) {
            connection.close();
        }
        let (name, is_new) = (topic.order.name(), connection.node.is_none());
        let node = *connection.node.get_or_insert_with(|| NodeId(random.between(1, nodes)));
        connection.sent_ns = now_ns;
        if !connection.knows_topic {
            if publishes && !is_new {
                connection.send(id, &format!("TOPIC CREATE {name} ORDER {name}"), Awaited::Ignored, out);
            }
            connection.send(id, &format!("TOPIC INFO {name}"), Awaited::Info, out);
        } else if publishes {
            self.publish(id, node, now_ns, random, out);
        } else if connection.subscription.is_none() {
            let at = *connection.subscription.insert(topic.subscriptions.len());
            topic.subscriptions.push(Subscription {
                node,
                confirmed_ns: u64::MAX,
                received: Vec::new(),
                is_disconnected: false,
            });
            connection.send(id, &format!("PSUBSCRIBE {name}*"), Awaited::Confirmation(at), out);
        } else {
            connection.send(id, "SESSION GET", Awaited::Token(delivered_at(topic, node)), out);
        }
        self.schedule(id, now_ns, random, out);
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
        if reply.connection != self.parts(id).0.number {
            return;
        }
        let understood = match reply.place.checked_sub(PUSH) {
            Some(number) => self.pushed(id, number, reply.value.clone()),
            None => self.answered(id, reply.place, &reply.value, now_ns),
        };
        if understood.is_none() {
            self.unexpected.get_or_insert(Violation::new(
                "expected-reply",
                format!("{from} sent {id} an unexpected reply: {reply:?}"),
            ));
        }
        if reply.place < PUSH && self.parts(id).0.awaited.is_empty() {
            self.schedule(id, now_ns, random, out);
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
        let connection = self.parts(id).0;
        if request.connection == connection.number {
            out.wake_at(now_ns + 10 * MILLISECOND_NS, id, connection.wake_token);
        }
    }

    fn liveness_begins(&mut self, now_ns: u64, _: &mut Random, _: &mut Out) {
        self.healed_ns = now_ns;
    }

    fn satisfied(&self) -> bool {
        self.unexpected.is_some() || self.unfinished().is_none()
    }

    fn waiting_for(&self) -> String {
        self.unfinished().unwrap_or_default()
    }

    fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        for message in self.topics.iter().flat_map(|topic| &topic.messages) {
            match message.outcome {
                Outcome::Unknown => tally.unknown += 1,
                Outcome::Refused => tally.failed += 1,
                Outcome::Acknowledged => tally.ok += 1,
            }
        }
        tally
    }

    fn judge(&self, processes: &[&ClusterProcess]) -> Result<(), Violation> {
        self.unexpected.clone().map_or(Ok(()), Err)?;
        let configs = processes.iter().map(|process| process.node().config());
        let replaced: Vec<NodeId> =
            configs.filter(|config| config.incarnation.0 > 1).map(|config| config.id).collect();
        self.topics.iter().try_for_each(|topic| topic.check(&replaced))
    }

    fn count_reached(&self, counters: &mut Counters) {
        for topic in &self.topics {
            for subscription in &topic.subscriptions {
                counters.add(RECEIVED[topic.order as usize], subscription.received.len() as u64);
                counters.add(DISCONNECTED[topic.order as usize], subscription.is_disconnected.into());
            }
            let uncertain =
                topic.messages.iter().filter(|each| each.is_received && each.outcome == Outcome::Unknown);
            counters.add("uncertain-received", uncertain.count() as u64);
        }
    }
}
