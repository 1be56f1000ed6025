//! What one topic's clients saw, and the checks on it.
//!
//! A subscriber is *owed* every message that was sent after its confirmation and was acknowledged or received by anyone. It must receive
//! no message twice or before an owed predecessor, and in the end all that it is owed, unless its connection has ended.

use std::collections::{BTreeMap, BTreeSet};

use keypact_checker::DeliveryOrder;
use keypact_protocol::NodeId;
use keypact_simulator::Violation;

use crate::exemptions::Exemption;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Unknown,
    Acknowledged,
    Refused,
}

/// A message's payload is its index.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) node: NodeId,
    pub(super) sent_ns: u64,
    /// The message before it on its connection.
    pub(super) previous: Option<usize>,
    /// Messages that a node had delivered before it took this one, or before it issued its session token.
    pub(super) causes: Vec<(NodeId, usize)>,
    pub(super) outcome: Outcome,
    /// Whether any subscriber received it, and whether one did on another node than its own.
    pub(super) is_received: bool,
    pub(super) has_spread: bool,
}

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) node: NodeId,
    pub(super) confirmed_ns: u64,
    pub(super) received: Vec<usize>,
    pub(super) is_disconnected: bool,
}

#[derive(Debug)]
pub(super) struct Topic {
    pub(super) order: DeliveryOrder,
    pub(super) messages: Vec<Message>,
    pub(super) subscriptions: Vec<Subscription>,
}

impl Topic {
    fn is_owed(&self, subscription: &Subscription, id: usize) -> bool {
        let message = &self.messages[id];
        message.sent_ns > subscription.confirmed_ns
            && (message.is_received || message.outcome == Outcome::Acknowledged)
    }

    /// An owed message that has not arrived. Those sent before `fragile_ns` may have been lost with their node's disk.
    pub(super) fn missing(&self, subscription: &Subscription, fragile_ns: u64) -> Option<usize> {
        let received: BTreeSet<usize> = subscription.received.iter().copied().collect();
        let is_safe = |message: &Message| {
            self.order == DeliveryOrder::Total || message.has_spread || message.sent_ns >= fragile_ns
        };
        (0..self.messages.len()).find(|id| {
            self.is_owed(subscription, *id) && !received.contains(id) && is_safe(&self.messages[*id])
        })
    }

    /// Nodes in `replaced` lost their disk, and with it the record of what they had delivered.
    pub(super) fn check(&self, replaced: &[NodeId]) -> Result<(), Violation> {
        let mut successors = BTreeMap::new();
        for subscription in &self.subscriptions {
            self.check_predecessors(subscription, replaced)?;
            for pair in subscription.received.windows(2).filter(|_| self.order == DeliveryOrder::Total) {
                let other = *successors.entry(pair[0]).or_insert(pair[1]);
                if other != pair[1] {
                    let detail = format!(
                        "message {} is followed by {} at {}, but by {other} for another subscriber",
                        pair[0], pair[1], subscription.node
                    );
                    return Err(Violation::new("total", detail));
                }
            }
        }
        Ok(())
    }

    fn check_predecessors(&self, subscription: &Subscription, replaced: &[NodeId]) -> Result<(), Violation> {
        let wrong = |detail: String| {
            Err(Violation::new(
                self.order.name(),
                format!("a subscriber at {} received message {detail}", subscription.node),
            ))
        };
        // Messages that were received, or precede one that was.
        let mut past = BTreeSet::new();
        for &id in &subscription.received {
            if self.messages[id].outcome == Outcome::Refused {
                return wrong(format!("{id}, whose PUBLISH was refused"));
            }
            let is_new = past.insert(id);
            if !is_new {
                return wrong(format!("{id} twice, or after one of its successors"));
            }
            let mut stack = vec![id];
            while let Some(message) = stack.pop().map(|id| &self.messages[id]) {
                let causes = message
                    .causes
                    .iter()
                    .filter(|(node, _)| !Exemption::TopicOnLostDisk.applies(replaced.contains(node)))
                    .map(|cause| cause.1);
                for earlier in causes.chain(message.previous) {
                    let is_new = past.insert(earlier);
                    if !is_new {
                        continue;
                    }
                    if self.is_owed(subscription, earlier) {
                        return wrong(format!("{id} without its predecessor {earlier}"));
                    }
                    stack.push(earlier);
                }
            }
        }
        Ok(())
    }
}
