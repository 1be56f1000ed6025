//! Publishers and subscribers. A connection first makes sure that its node knows the topic. Subscribers then fetch session tokens, which
//! publishers on other nodes use, and which reveal a broken connection.

use keypact_checker::DeliveryOrder;
use keypact_node::Node;
use keypact_node::internal::CatalogCheck;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{Counters, SECOND_NS, Violation};

use super::history::{Message, Outcome, Subscription, Topic};
use super::{DISCONNECTED, RECEIVED};
use crate::clients::{self, Answer, Workload, unexpected};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, Vec<Awaited>>;
type Causes = Vec<(NodeId, usize)>;
/// Commands, each with what its reply belongs to.
type Pipeline = Vec<(String, Awaited)>;

const TIMEOUT_NS: u64 = 2 * SECOND_NS;

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster) struct Settings {
    /// Half of them publish.
    pub(in crate::cluster) clients_per_topic: usize,
    pub(in crate::cluster) think_max_ns: u64,
    /// The nodes never discard a message, so they have no reason to disconnect a subscriber.
    pub(in crate::cluster) retains_all: bool,
    pub(in crate::cluster) loses_disks: bool,
}

#[derive(Debug)]
pub(crate) enum Awaited {
    Ignored,
    Info,
    Confirmation(usize),
    Token(Causes),
    Publish(usize),
}

/// What a reply means for its connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Continue,
    Disconnect,
}

/// What lasts as long as one connection.
#[derive(Debug, Default)]
struct Connection {
    knows_topic: bool,
    last_message: Option<usize>,
    subscription: Option<usize>,
    /// When the last pipeline that succeeded was sent.
    served_ns: u64,
}

#[derive(Debug)]
pub(crate) struct TopicWorkload {
    settings: Settings,
    topics: Vec<Topic>,
    /// Even clients publish.
    connections: Vec<Connection>,
    token: Option<(String, Causes)>,
    healed_ns: u64,
}

/// The latest messages that a node is known to have delivered.
fn delivered_at(topic: &Topic, node: NodeId) -> Causes {
    let local =
        topic.subscriptions.iter().filter(|each| each.node == node && topic.order != DeliveryOrder::Fifo);
    local.flat_map(|each| each.received.iter().rev().take(4)).map(|id| (node, *id)).collect()
}

impl TopicWorkload {
    pub(in crate::cluster) fn new(settings: Settings, orders: &[DeliveryOrder]) -> TopicWorkload {
        let topic = |&order| Topic { order, messages: Vec::new(), subscriptions: Vec::new() };
        TopicWorkload {
            settings,
            topics: orders.iter().map(topic).collect(),
            connections: (0..orders.len() * settings.clients_per_topic)
                .map(|_| Connection::default())
                .collect(),
            token: None,
            healed_ns: u64::MAX,
        }
    }

    fn parts(&mut self, index: usize) -> (&mut Connection, &mut Topic) {
        (&mut self.connections[index], &mut self.topics[index / self.settings.clients_per_topic])
    }

    fn is_finished_publisher(&self, index: usize) -> bool {
        index.is_multiple_of(2) && self.connections[index].served_ns > self.healed_ns
    }

    fn publish(&mut self, client: &mut Client<'_>, node: NodeId) -> Pipeline {
        let now_ns = client.now_ns;
        let random = &mut *client.random;
        let mut pipeline = Vec::new();
        let uses_token = self.token.is_some() && now_ns < self.healed_ns && random.chance(300_000);
        let token = if uses_token { self.token.clone() } else { None };
        let (connection, topic) = self.parts(client.index);
        let mut causes = delivered_at(topic, node);
        if let Some((token, covered)) = token.filter(|_| topic.order == DeliveryOrder::Causal) {
            pipeline.push((format!("SESSION SET {token}"), Awaited::Ignored));
            causes.extend(covered);
        }
        for _ in 0..random.between(1, 4) {
            let index = topic.messages.len();
            let previous = connection.last_message.replace(index);
            // The later messages follow these causes through the first.
            let causes = std::mem::take(&mut causes);
            topic.messages.push(Message {
                node,
                sent_ns: now_ns,
                previous,
                causes,
                outcome: Outcome::Unknown,
                is_received: false,
                has_spread: false,
            });
            let mut command = format!("PUBLISH {}{} {index}", topic.order.name(), random.pick(&["", ":a"]));
            if random.chance(100_000) {
                pipeline.extend([("MULTI".to_owned(), Awaited::Ignored), (command, Awaited::Ignored)]);
                command = "EXEC".to_owned();
            }
            pipeline.push((command, Awaited::Publish(index)));
        }
        pipeline
    }

    /// Returns `None` if the reply is not a possible one.
    fn take_reply(&mut self, index: usize, awaited: Awaited, value: &Value, answer: &Answer) -> Option<Next> {
        let (connection, topic) = self.parts(index);
        match awaited {
            Awaited::Ignored => {}
            Awaited::Info => connection.knows_topic = matches!(value, Value::Map(_)),
            Awaited::Confirmation(_) | Awaited::Token(_) if answer.is_broken => {}
            // A planned stop gives up on the commands that outlast `drain_ms`, and closes the connection.
            Awaited::Confirmation(_) | Awaited::Token(_)
                if Exemption::StoppedNode.applies(clients::is_cut_short(value)) =>
            {
                return Some(Next::Disconnect);
            }
            // A node that knows its catalog to be out of date refuses every command.
            Awaited::Confirmation(_) | Awaited::Token(_)
                if Exemption::Refused.applies(*value == Value::Error(CatalogCheck::REFUSAL)) =>
            {
                return Some(Next::Disconnect);
            }
            Awaited::Confirmation(at) => {
                let Value::Push(_) = value else { return None };
                topic.subscriptions[at].confirmed_ns = answer.now_ns;
            }
            Awaited::Token(causes) => {
                connection.served_ns = answer.sent_ns;
                if topic.order == DeliveryOrder::Causal {
                    self.token = Some((String::from_utf8_lossy(value.as_bytes()?).into_owned(), causes));
                }
            }
            Awaited::Publish(index) => {
                let value = if let Value::Array(replies) = value { replies.first()? } else { value };
                let outcome = match value {
                    Value::Integer(_) => {
                        connection.served_ns = answer.sent_ns;
                        Outcome::Acknowledged
                    }
                    Value::Error(error) if error.code == "UNCERTAIN" => Outcome::Unknown,
                    Value::Error(error) if error.code == "TRYAGAIN" || error.code == "CLUSTERDOWN" => {
                        Outcome::Refused
                    }
                    _ => return None,
                };
                topic.messages[index].outcome = outcome;
                if outcome == Outcome::Refused {
                    return Some(Next::Disconnect);
                }
            }
        }
        Some(Next::Continue)
    }

    /// Returns `None` if the push is not a possible one.
    fn take_push(&mut self, index: usize, push: &Value) -> Option<()> {
        let retains_all = self.settings.retains_all;
        let (connection, topic) = self.parts(index);
        let subscription = &mut topic.subscriptions[connection.subscription?];
        let Value::Push(parts) = push else {
            *connection = Connection::default();
            subscription.is_disconnected = true;
            // A node that started without a quorum does not know where the total order was.
            let is_unplaced = topic.order == DeliveryOrder::Total && subscription.received.is_empty();
            return Exemption::TopicGap.applies(!retains_all || is_unplaced).then_some(());
        };
        let index: usize = str::from_utf8(parts.last()?.as_bytes()?).ok()?.parse().ok()?;
        let message = topic.messages.get_mut(index)?;
        message.is_received = true;
        message.has_spread |= message.node != subscription.node;
        subscription.received.push(index);
        Some(())
    }
}

impl Workload for TopicWorkload {
    type Purpose = Vec<Awaited>;

    fn clients(&self) -> usize {
        self.connections.len()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let publishes = client.index.is_multiple_of(2);
        let is_new = client.connect_anywhere(if publishes { 50_000 } else { 0 });
        let (connection, topic) = self.parts(client.index);
        let node = client.node().expect("it has connected");
        if is_new {
            *connection = Connection::default();
        }
        let name = topic.order.name();
        let pipeline = if !connection.knows_topic {
            let mut pipeline = Vec::new();
            if publishes && !is_new {
                pipeline.push((format!("TOPIC CREATE {name} ORDER {name}"), Awaited::Ignored));
            }
            pipeline.push((format!("TOPIC INFO {name}"), Awaited::Info));
            pipeline
        } else if publishes {
            self.publish(client, node)
        } else if connection.subscription.is_none() {
            let at = topic.subscriptions.len();
            connection.subscription = Some(at);
            let confirmed_ns = u64::MAX;
            let received = Vec::new();
            topic.subscriptions.push(Subscription { node, confirmed_ns, received, is_disconnected: false });
            vec![(format!("PSUBSCRIBE {name}*"), Awaited::Confirmation(at))]
        } else {
            vec![("SESSION GET".to_owned(), Awaited::Token(delivered_at(topic, node)))]
        };
        let (commands, awaited): (Vec<String>, _) = pipeline.into_iter().unzip();
        client.call(awaited, &commands, TIMEOUT_NS);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        awaited: Vec<Awaited>,
        answer: Answer,
    ) -> Result<(), Violation> {
        for (awaited, reply) in awaited.into_iter().zip(&answer.replies) {
            let next =
                self.take_reply(client.index, awaited, reply, &answer).ok_or_else(|| unexpected(reply))?;
            if next == Next::Disconnect {
                client.disconnect();
                break;
            }
        }
        if client.node().is_none() {
            self.connections[client.index] = Connection::default();
        }
        Ok(())
    }

    fn pushed(&mut self, client: &mut Client<'_>, push: Value) -> Result<(), Violation> {
        self.take_push(client.index, &push).ok_or_else(|| unexpected(&push))
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (!self.is_finished_publisher(client.index))
            .then(|| client.random.between(1, self.settings.think_max_ns))
    }

    fn heal(&mut self, now_ns: u64) {
        self.healed_ns = now_ns;
    }

    fn unfinished(&self) -> Option<String> {
        let fragile_ns = if self.settings.loses_disks { self.healed_ns } else { 0 };
        self.connections.iter().enumerate().find_map(|(id, connection)| {
            let topic = &self.topics[id / self.settings.clients_per_topic];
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

    fn judge(&self, nodes: &[&Node]) -> Result<(), Violation> {
        let configs = nodes.iter().map(|node| node.config());
        let replaced: Vec<NodeId> =
            configs.filter(|config| config.incarnation.0 > 1).map(|config| config.id).collect();
        for (index, connection) in self.connections.iter().enumerate().filter(|_| self.settings.loses_disks) {
            let topic = &self.topics[index / self.settings.clients_per_topic];
            let lost = connection.subscription.and_then(|at| topic.missing(&topic.subscriptions[at], 0));
            // `unfinished` has excused this loss many times. It is counted once, here.
            Exemption::TopicOnLostDisk.applies(lost.is_some());
        }
        self.topics.iter().try_for_each(|topic| topic.check(&replaced))
    }

    fn count(&self, counters: &mut Counters) {
        for topic in &self.topics {
            counters.add(clients::HISTORY_CHECKED, topic.messages.iter().any(|each| each.is_received).into());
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
