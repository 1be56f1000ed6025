//! This node's subscription to the changes of all nodes: which groups are reported, and where reports may have been missed.

use keypact_catalog::{Feature, Member, Replication};
use keypact_protocol::{Bug, GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::wire::session::Message;
use keypact_shared::wire::tracking::{Event, Report};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use crate::session::DATABASES;
use crate::session::message::send_message;

/// A stream that is silent for this long is broken.
const SILENCE_NS: u64 = 2_000 * MS;

struct Stream {
    subscription: u64,
    /// The sender's number, from its first report.
    serial: Option<u64>,
    next_sequence: u64,
    /// In [lease time](keypact_shared::env::lease_clock), because the clients' caches rest on it.
    heard_ns: u64,
}

/// What caches can no longer be trusted for.
#[derive(Default)]
pub(super) struct Losses {
    pub(super) groups: SortedSet<GroupId>,
    /// Databases whose keys are routed differently now.
    pub(super) databases: SortedSet<u8>,
    pub(super) is_total: bool,
}

#[derive(Default)]
pub(super) struct Subscription {
    streams: SortedMap<NodeId, Stream>,
    opened: u64,
    /// Whether a majority of the catalog's voters reports. If not, a leader that does may have been replaced without knowing it.
    has_quorum: bool,
    /// The groups of each database, and the catalog's revision when they were read.
    routes: (Vec<Vec<GroupId>>, u64),
    pub(super) losses: Option<Losses>,
}

fn routes(cx: &Services<'_>) -> (Vec<Vec<GroupId>>, u64) {
    let groups = (0..DATABASES as u8).map(|database| cx.catalog().routes().groups(database).to_vec());
    (groups.collect(), cx.catalog().revision())
}

fn is_gossip(cx: &Services<'_>, group: GroupId) -> bool {
    cx.catalog().group(group).is_some_and(|it| it.policy.replication == Replication::Gossip)
}

impl Subscription {
    pub(super) fn start(&mut self, cx: &mut Services<'_>) {
        cx.tracking_mut().set_subscribed(true);
        self.routes = routes(cx);
        self.renew(cx);
    }

    /// The other nodes stop reporting when their leases end.
    pub(super) fn stop(&mut self, cx: &mut Services<'_>) {
        *self = Subscription { opened: self.opened, ..Subscription::default() };
        cx.tracking_mut().set_subscribed(false);
        cx.tracking_mut().reporters.sources.clear();
        cx.tracking_mut().reporters.copies.clear();
        let own = cx.id();
        cx.tracking_mut().expire(Some(own));
    }

    /// Whether this node hears of every change in the group.
    pub(super) fn covers(&self, cx: &Services<'_>, group: GroupId) -> bool {
        cx.reporters().source_of(group).is_some() && (self.has_quorum || is_gossip(cx, group))
    }

    pub(super) fn covers_all(&self, cx: &Services<'_>) -> bool {
        self.routes.0.iter().flatten().all(|group| self.covers(cx, *group))
    }

    /// Breaks silent streams, and asks every node for a heartbeat or a new stream.
    pub(super) fn renew(&mut self, cx: &mut Services<'_>) {
        let is_silent =
            |stream: &Stream| stream.serial.is_some() && cx.lease_time_ns() > stream.heard_ns + SILENCE_NS;
        let silent = self.streams.iter().filter(|(node, stream)| **node != cx.id() && is_silent(stream));
        for node in silent.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.break_stream(cx, node);
        }
        if cx.catalog().supports(Feature::Tracking) {
            let members = cx.peers().roster().nodes().iter().map(Member::node_id);
            let peers = members.filter(|node| cx.peers().is_reachable(*node));
            for node in peers.chain([cx.id()]).collect::<Vec<_>>() {
                self.subscribe(cx, node);
            }
        }
    }

    fn subscribe(&mut self, cx: &mut Services<'_>, node: NodeId) {
        let stream = self.streams.entry(node).or_insert_with(|| {
            self.opened += 1;
            Stream {
                subscription: cx.boot_id().wrapping_add(self.opened),
                serial: None,
                next_sequence: 0,
                heard_ns: 0,
            }
        });
        match node == cx.id() {
            // At once, so that the lease cannot lapse while the node is paused.
            true => cx.tracking_mut().renew(node, stream.subscription),
            false => send_message(cx, &Message::Subscribe { id: stream.subscription }, &[node], None),
        }
    }

    pub(super) fn break_stream(&mut self, cx: &mut Services<'_>, node: NodeId) {
        if self.streams.remove(&node).is_none() {
            return;
        }
        let reporters = cx.tracking_mut().reporters;
        for replicas in [&mut reporters.sources, &mut reporters.copies] {
            replicas.extract_if(.., |(_, source)| *source == node).for_each(|(group, _)| self.lose(group));
        }
        self.count_quorum(cx);
    }

    fn lose(&mut self, group: GroupId) {
        if !Bug::CacheKeptAfterFailover.is_planted() {
            self.losses.get_or_insert_default().groups.insert(group);
        }
    }

    fn count_quorum(&mut self, cx: &Services<'_>) {
        let members = cx.peers().roster().nodes().iter().map(Member::node_id);
        let voters = members.filter(|node| cx.catalog().is_voter(*node));
        let is_reporting =
            |node: &NodeId| self.streams.get(node).is_some_and(|stream| stream.serial.is_some());
        let voter_count = voters.clone().count();
        let has_quorum = voter_count == 0 || 2 * voters.filter(is_reporting).count() > voter_count;
        if has_quorum == self.has_quorum {
            return;
        }
        self.has_quorum = has_quorum;
        // A gossip group is covered without a quorum, so the change does not affect it.
        for &(group, _) in cx.reporters().sources.iter() {
            if !is_gossip(cx, group) {
                self.lose(group);
            }
        }
    }

    /// Takes a report, and returns its event if that is about keys.
    pub(super) fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, report: Report) -> Option<Event> {
        let stream =
            self.streams.get_mut(&from).filter(|it| it.subscription == report.stream.subscription)?;
        let is_same = *stream.serial.get_or_insert(report.stream.serial) == report.stream.serial;
        if is_same && report.sequence < stream.next_sequence {
            return None;
        }
        if !is_same || report.sequence > stream.next_sequence {
            self.break_stream(cx, from);
            self.subscribe(cx, from);
            return None;
        }
        stream.next_sequence = report.sequence + 1;
        stream.heard_ns = cx.lease_time_ns();
        let group = GroupId(report.group);
        match report.event {
            Event::Heartbeat if report.sequence == 0 => self.count_quorum(cx),
            Event::Heartbeat => {}
            // The new source has applied changes that the old one may never report.
            Event::Begin => {
                cx.tracking_mut().reporters.sources.insert((group, from));
                cx.learn_leader(group, from, Some(from));
                self.lose(group);
            }
            // No earlier reply of that replica was cached.
            Event::BeginCopy => _ = cx.tracking_mut().reporters.copies.insert((group, from)),
            Event::End => {
                cx.tracking_mut().reporters.copies.remove(&(group, from));
                cx.tracking_mut().reporters.sources.remove(&(group, from));
                self.lose(group);
            }
            Event::Unknown => self.losses.get_or_insert_default().groups.extend([group]),
            Event::Flushed => self.losses.get_or_insert_default().is_total = true,
            event @ (Event::Changed(_) | Event::Read { .. }) => return Some(event),
        }
        None
    }

    /// After a split, or when a keyspace is created or dropped, a key may be in another group than the one it was read from.
    pub(super) fn follow_catalog(&mut self, cx: &mut Services<'_>) {
        self.count_quorum(cx);
        if self.routes.1 != cx.catalog().revision() {
            let (before, _) = core::mem::replace(&mut self.routes, routes(cx));
            for (database, _) in
                (0..).zip(before.iter().zip(&self.routes.0)).filter(|(_, (old, new))| old != new)
            {
                self.losses.get_or_insert_default().databases.insert(database);
            }
        }
    }
}
