//! Hands ordered messages to this node's subscribers, or disconnects those that would miss some.

use bytes::Bytes;
use keypact_catalog::Catalog;
use keypact_protocol::Bug;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_router::replica::Order;
use keypact_shared::api::io::LogLevel;
use keypact_shared::interpreters::SubscriptionKind as Kind;
use keypact_support::sorted::SortedMap;

use super::definitions;
use super::wire::Batch;
use crate::pubsub::subscriptions::Subscriptions;

/// Counts since this node started.
#[derive(Default)]
pub(super) struct Deliveries {
    /// By topic.
    messages: SortedMap<Bytes, u64>,
    /// By order.
    disconnected: [u64; 3],
}

impl Deliveries {
    pub(super) fn messages(&self, topic: &[u8]) -> u64 {
        self.messages.get(topic).copied().unwrap_or(0)
    }

    pub(super) fn disconnected(&self, order: Order) -> u64 {
        self.disconnected[order as usize]
    }

    pub(super) fn follow_catalog(&mut self, catalog: &Catalog) {
        let topics =
            definitions::all(catalog).map(|(name, _)| (Bytes::copy_from_slice(name), self.messages(name)));
        self.messages = topics.collect();
    }

    /// Returns each message's number of receivers.
    pub(super) fn deliver(
        &mut self,
        cx: &mut Services<'_>,
        subscriptions: &Subscriptions,
        batch: &mut Batch,
    ) -> Vec<u32> {
        let mut counts = Vec::new();
        while let Some((channel, payload)) = batch.next_message() {
            if let Some(messages) = self.messages.get_mut(definitions::topic_of(&channel)) {
                *messages += 1;
            }
            counts.push(subscriptions.deliver(cx, Kind::Channel, &channel, &payload));
        }
        counts
    }

    pub(super) fn report_gap(
        &mut self,
        cx: &mut Services<'_>,
        subscriptions: &mut Subscriptions,
        order: Order,
    ) {
        let affected = subscriptions
            .select(|name, is_pattern| definitions::involves(cx.catalog(), order, name, is_pattern));
        if affected.is_empty() || Bug::TopicGapUnreported.is_planted() {
            return;
        }
        let reason =
            format!("node {} missed messages of {} topics and cannot recover them", cx.id().0, order.name());
        cx.log(
            LogLevel::Warn,
            "topic",
            None,
            format!("{reason}; subscribers disconnected: {}", affected.len()),
        );
        self.disconnected[order as usize] += affected.len() as u64;
        for session in affected {
            subscriptions.close(session);
            cx.client(session).disconnect(Value::error("TOPICGAP", format!("{reason}; subscribe again")));
        }
    }
}
