//! The streams of changed keys that this node sends to the nodes with tracking clients, for client-side caching.
//!
//! A node subscribes, and renews its lease while it has such clients. Each subscriber has one stream with numbered reports, so that it
//! notices a lost one. All local replicas write to these streams (`replica/tracking.rs`).
//!
//! Invariant: between a group's `Begin` or `BeginCopy` and its `End`, a stream has every change that the sender's replica applies, ahead of its reply.

use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use crate::wire::tracking::{Event, Report, StreamId};

/// A subscription that is not renewed ends after this long.
const LEASE_NS: u64 = 5_000 * MS;

/// In which role a replica reports to a subscriber.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reporter {
    Leader,
    /// It has answered a stale read from that node.
    Copy,
}

#[derive(Debug)]
struct Subscriber {
    stream: StreamId,
    next_sequence: u64,
    renewed_ns: u64,
    /// The groups whose changes it is sent.
    groups: SortedMap<GroupId, Reporter>,
}

#[derive(Debug, Default)]
pub struct Streams {
    /// May include this node.
    subscribers: SortedMap<NodeId, Subscriber>,
    opened: u64,
    /// Whether this node has tracking clients.
    pub is_subscribed: bool,
}

impl Streams {
    #[inline]
    pub fn has_subscribers(&self) -> bool {
        !self.subscribers.is_empty()
    }

    pub fn has_subscriber(&self, node: NodeId) -> bool {
        self.subscribers.contains_key(&node)
    }

    /// Whether this node's replica of the group reports to any subscriber as [`Reporter::Copy`].
    pub fn reports_copy(&self, group: GroupId) -> bool {
        self.subscribers.values().any(|each| each.groups.get(&group) == Some(&Reporter::Copy))
    }

    /// Ends the subscriptions that have lapsed, and that of `gone`.
    pub fn expire(&mut self, gone: Option<NodeId>, now_ns: u64) {
        self.subscribers.retain(|node, each| Some(*node) != gone && now_ns < each.renewed_ns + LEASE_NS);
    }

    /// Starts or renews a node's subscription. Returns whether a stream began.
    pub fn renew(&mut self, node: NodeId, subscription: u64, boot_id: u64, now_ns: u64) -> bool {
        let current = self.subscribers.get_mut(&node).filter(|each| each.stream.subscription == subscription);
        let is_new = current.map(|subscriber| subscriber.renewed_ns = now_ns).is_none();
        if is_new {
            self.opened += 1;
            let stream = StreamId { subscription, serial: boot_id.wrapping_add(self.opened) };
            let subscriber =
                Subscriber { stream, next_sequence: 0, renewed_ns: now_ns, groups: SortedMap::new() };
            self.subscribers.insert(node, subscriber);
        }
        is_new
    }

    /// Changes who is sent a group's reports, and returns the events that tell them. `role` maps a subscriber and the current role
    /// towards it to the next one.
    pub fn set_audience(
        &mut self,
        group: GroupId,
        role: impl Fn(NodeId, Option<Reporter>) -> Option<Reporter>,
    ) -> Vec<(NodeId, Event)> {
        let mut changes = Vec::new();
        for (node, subscriber) in &mut self.subscribers {
            let current = subscriber.groups.get(&group).copied();
            let next = role(*node, current);
            if next == current {
                continue;
            }
            changes.extend(subscriber.groups.remove(&group).map(|_| (*node, Event::End)));
            subscriber.groups.extend(next.map(|role| (group, role)));
            changes.extend(next.map(|role| match role {
                Reporter::Leader => (*node, Event::Begin),
                Reporter::Copy => (*node, Event::BeginCopy),
            }));
        }
        changes
    }

    /// The subscribers that are sent the group's reports, and `also` if that is a subscriber.
    pub fn audience(&self, group: GroupId, also: Option<NodeId>) -> Vec<NodeId> {
        let subscribers = self.subscribers.iter();
        let audience =
            subscribers.filter(|(node, each)| each.groups.contains_key(&group) || Some(**node) == also);
        audience.map(|(node, _)| *node).collect()
    }

    /// Makes a report the next one of a node's stream. Returns `false` unless the node is subscribed.
    pub fn number(&mut self, to: NodeId, report: &mut Report) -> bool {
        let Some(subscriber) = self.subscribers.get_mut(&to) else { return false };
        report.stream = subscriber.stream;
        report.sequence = subscriber.next_sequence;
        subscriber.next_sequence += 1;
        true
    }
}
