//! Adds the nodes' liveness to a controller's failure detection, which otherwise rests on lease renewals alone.
//!
//! - An idle group stops renewing. Its controller is suspended until a replica reports or one of its nodes falls silent.
//! - A leader that renews but cannot reach its followers is ignored until it has been replaced.
//!
//! To the controller both look like delayed ticks and lost messages, which it tolerates anyway.

use bytes::Bytes;
use keypact_catalog::{GroupDescriptor, Replication};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_router::replica::quiescence_hint;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use super::{LEASE_NS, distance_ms, lease_ns_at};
use crate::groups::{GroupContext, GroupController};

/// One and a half renewal intervals.
const RECENT_NS: u64 = LEASE_NS * 3 / 8;
/// Reports this soon after a suspension, plus two round trips, were sent before the replicas heard of it.
const IN_FLIGHT_NS: u64 = LEASE_NS / 5;
/// The longest that an isolated leader is ignored, in leases.
const IGNORE_LEASES: u64 = 3;

pub(super) trait Leasing: GroupController {
    /// Counts every lease as granted now.
    fn restart_timeouts(&mut self, now_ns: u64);

    /// Changes the duration of later grants.
    fn resize_lease(&mut self, duration_ns: u64, now_ns: u64);

    /// Replaces a node that has not renewed its lease with this controller, once the time is `until_ns`.
    fn presume_failed(&mut self, node: NodeId, until_ns: u64, cx: &mut GroupContext<'_>);

    /// Whether a manual failover has yet to succeed or time out.
    fn is_transferring(&self) -> bool;

    /// Whether every lease holder has reported in the current epoch. One that has missed it learns of it only by renewing.
    fn is_epoch_adopted(&self) -> bool;
}

#[derive(Default)]
struct Contact {
    /// When to tell it to resume, unless it reports before.
    resume_ns: u64,
    idle_until_ns: u64,
}

pub(super) struct Monitor {
    controller: Box<dyn Leasing>,
    contacts: SortedMap<NodeId, Contact>,
    /// When the controller was suspended, and the descriptor's version then.
    suspended: Option<(u64, u64)>,
    /// The first and last of a run of complaints by a leader that could be replaced.
    isolated_ns: (u64, u64),
    ignored: Option<(NodeId, u64)>,
    /// The round trip that the lease allows for, and the distance revision that it was derived from.
    distance_ms: u64,
    distance_revision: Option<u64>,
}

fn all_are_alive(cx: &GroupContext<'_>) -> bool {
    cx.descriptor.replicas.iter().all(|replica| cx.is_alive(replica.node))
}

impl Monitor {
    /// The previous leader of the catalog may have left the group quiesced.
    pub(super) fn new(controller: Box<dyn Leasing>, granted_ns: u64, cx: &mut GroupContext<'_>) -> Monitor {
        let mut monitor = Monitor {
            controller,
            contacts: SortedMap::new(),
            suspended: None,
            isolated_ns: (0, 0),
            ignored: None,
            distance_ms: 0,
            distance_revision: None,
        };
        monitor.follow_distances(granted_ns, cx);
        monitor.resume_silent_holders(cx);
        monitor
    }

    /// Leases that began until `granted_ns` keep their duration.
    fn follow_distances(&mut self, granted_ns: u64, cx: &GroupContext<'_>) {
        let revision = cx.peers.distance_revision();
        if self.distance_revision != Some(revision) {
            self.distance_revision = Some(revision);
            self.distance_ms = distance_ms(cx);
            self.controller.resize_lease(lease_ns_at(self.distance_ms), granted_ns);
        }
    }

    fn lease_holders<'a>(&self, descriptor: &'a GroupDescriptor) -> impl Iterator<Item = NodeId> + use<'a> {
        let leader = self.leader();
        let is_chain = descriptor.policy.replication == Replication::Chain;
        descriptor
            .replicas
            .iter()
            .map(|replica| replica.node)
            .filter(move |node| is_chain || Some(*node) == leader)
    }

    fn resume_silent_holders(&mut self, cx: &mut GroupContext<'_>) {
        for node in self.lease_holders(cx.descriptor) {
            let contact = self.contacts.entry(node).or_default();
            if cx.now_ns >= contact.resume_ns && cx.is_alive(node) {
                contact.resume_ns = cx.now_ns + IN_FLIGHT_NS;
                cx.order(node, Bytes::from_static(quiescence_hint::RESUME));
            }
        }
    }

    fn resume(&mut self, cx: &mut GroupContext<'_>) {
        if self.suspended.is_some() {
            self.suspended = None;
            self.controller.restart_timeouts(cx.now_ns);
            self.contacts.clear();
            self.resume_silent_holders(cx);
        }
    }

    fn suspend_if_idle(&mut self, cx: &mut GroupContext<'_>) {
        let is_idle =
            |node| self.contacts.get(&node).is_some_and(|contact| cx.now_ns < contact.idle_until_ns);
        if self.suspended.is_none()
            && self.lease_holders(cx.descriptor).all(is_idle)
            && self.is_settled(cx.descriptor)
            && !self.controller.is_transferring()
            && self.controller.is_epoch_adopted()
            && all_are_alive(cx)
        {
            self.suspended = Some((cx.now_ns, cx.descriptor.version));
            self.lease_holders(cx.descriptor)
                .for_each(|node| cx.order(node, Bytes::from_static(quiescence_hint::QUIESCE)));
        }
    }

    /// The leader is kept, and keeps serving reads, unless the other live replicas can both elect a leader and commit.
    fn on_isolated(&mut self, from: NodeId, cx: &mut GroupContext<'_>) {
        let replicas = &cx.descriptor.replicas;
        let acks = usize::from(cx.descriptor.policy.acks);
        let others =
            replicas.iter().filter(|replica| replica.node != from && cx.is_alive(replica.node)).count();
        if self.leader() != Some(from) || others <= acks || others + acks < replicas.len() {
            return;
        }
        let (first_ns, last_ns) = self.isolated_ns;
        let first_ns = if cx.now_ns > last_ns + RECENT_NS { cx.now_ns } else { first_ns };
        self.isolated_ns = (first_ns, cx.now_ns);
        if cx.now_ns >= first_ns + LEASE_NS {
            cx.log(format!("node {} cannot reach enough followers; its lease is not renewed", from.0));
            self.ignored = Some((from, cx.now_ns + IGNORE_LEASES * lease_ns_at(self.distance_ms)));
        }
    }
}

impl GroupController for Monitor {
    fn report(&mut self, from: NodeId, report: Bytes, cx: &mut GroupContext<'_>) {
        let leader = self.leader();
        self.ignored.take_if(|(node, until_ns)| {
            cx.now_ns >= *until_ns || leader.is_some_and(|leader| leader != *node)
        });
        if self.ignored.is_some_and(|(node, _)| node == from) {
            return;
        }
        if self
            .suspended
            .is_some_and(|(since_ns, _)| cx.now_ns >= since_ns + IN_FLIGHT_NS + 2 * self.distance_ms * MS)
        {
            self.resume(cx);
        }
        let contact = self.contacts.entry(from).or_default();
        contact.resume_ns = cx.now_ns + RECENT_NS;
        match &report[..] {
            quiescence_hint::IDLE => {
                contact.idle_until_ns = cx.now_ns + RECENT_NS;
                self.suspend_if_idle(cx);
            }
            quiescence_hint::ISOLATED => self.on_isolated(from, cx),
            _ => {
                self.controller.report(from, report, cx);
                if cx.effects.saved.is_some() {
                    self.resume(cx);
                }
                // A follower reports only while it is out of step. Its leader must not go quiet before they have met.
                if self.lease_holders(cx.descriptor).all(|holder| holder != from) {
                    self.lease_holders(cx.descriptor)
                        .for_each(|node| cx.order(node, Bytes::from_static(quiescence_hint::RESUME)));
                }
            }
        }
    }

    fn tick(&mut self, cx: &mut GroupContext<'_>) {
        self.follow_distances(cx.now_ns, cx);
        if self.suspended.is_some_and(|(_, version)| version == cx.descriptor.version && all_are_alive(cx)) {
            return;
        }
        // The timeouts restart before the tick, which would otherwise take the idle period for a failure.
        self.resume(cx);
        self.resume_silent_holders(cx);
        self.controller.tick(cx);
    }

    /// The new leader has received the pings of live nodes all along, so a node that was silent for the lease of its link needs no more time.
    fn bound_inherited_leases(&mut self, until_ns: u64, cx: &mut GroupContext<'_>) {
        for node in cx.descriptor.replicas.iter().map(|replica| replica.node) {
            let timeout_ns = lease_ns_at(cx.peers.distance_ms(node));
            if cx.peers.silent_since_ns(node).is_some_and(|since_ns| cx.now_ns > since_ns + timeout_ns) {
                self.controller.presume_failed(node, until_ns, cx);
            }
        }
    }

    fn leader(&self) -> Option<NodeId> {
        self.controller.leader()
    }

    fn is_settled(&self, descriptor: &GroupDescriptor) -> bool {
        self.controller.is_settled(descriptor)
    }

    fn has_removed_leaving(&self, descriptor: &GroupDescriptor) -> bool {
        self.controller.has_removed_leaving(descriptor)
    }

    fn is_changing_acks(&self, descriptor: &GroupDescriptor) -> bool {
        self.controller.is_changing_acks(descriptor)
    }

    fn failover(&mut self, to: Option<NodeId>, force: bool, cx: &mut GroupContext<'_>) -> Result<(), String> {
        self.resume(cx);
        self.controller.failover(to, force, cx)
    }

    fn failover_result(&mut self) -> Option<Result<NodeId, String>> {
        self.controller.failover_result()
    }

    fn reorder(&mut self, order: &[NodeId], cx: &mut GroupContext<'_>) {
        self.controller.reorder(order, cx);
        if !cx.effects.orders.is_empty() {
            self.resume(cx);
        }
    }

    fn losses(&self) -> Vec<Value> {
        self.controller.losses()
    }
}
