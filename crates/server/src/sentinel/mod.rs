//! Failover for Sentinel clients. Every node serves every command, so the "primary" is only advice on where to connect.
//!
//! Each node derives it from the leadership of keyspace `default` (`choice`), and publishes Sentinel's events to its own
//! subscribers. Nodes announce to each other what their replicas do not show: who leads, who stops, and their Sentinel addresses.
//! See `docs/decisions/0055-sentinel-without-sentinels.md`.

mod choice;
mod commands;
mod port;
mod roles;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use keypact_node::Member;
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use self::choice::{Choice, Situation, choose};
pub(crate) use self::commands::{execute, must_wait};
pub(crate) use self::port::{Subscriptions, change_subscriptions, refusal};
pub(crate) use self::roles::{info_replication, info_sentinel, is_replica, role};
use crate::access::Users;
use crate::platform::clock;
use crate::runtime::Core;

const MS: u64 = 1_000_000;
/// The choice is reviewed at most this often. The node's own timers cause a batch at least every 50 ms.
const REVIEW_INTERVAL_NS: u64 = 10 * MS;
/// Announcements can be lost, so they are repeated.
const REPEAT_INTERVAL_NS: u64 = 1_000 * MS;

/// What a node tells its peers about itself.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// The term in which it leads the first partition of `default`.
    led_term: Option<u64>,
    /// It accepts no more clients.
    is_stopping: bool,
    /// Where clients reach its Sentinel port.
    address: Option<String>,
    /// When its process started, by its wall clock.
    started_ms: Option<u64>,
    /// Sentinel clients use the cluster. Nodes adopt this from each other, so it lasts until all are down at once.
    has_clients: bool,
}

pub(crate) struct Sentinel {
    /// Who may log in on the Sentinel port.
    pub(crate) users: Users,
    own: Announcement,
    peers: BTreeMap<NodeId, Announcement>,
    /// The node that was last named, which may have failed or left since.
    primary: Option<Member>,
    choice: Choice,
    /// The members that accept clients.
    usable: BTreeSet<NodeId>,
    /// Since when no usable leader is known.
    leaderless_since_ns: Option<u64>,
    /// Rises with each change of the primary, and is at least the leader's term.
    epoch: u64,
    next_review_ns: u64,
    next_repeat_ns: u64,
}

impl Sentinel {
    pub(crate) fn new(password: Option<&str>) -> Sentinel {
        Sentinel {
            users: Users::new(password, None),
            own: Announcement { started_ms: Some(clock::wall_ms()), ..Announcement::default() },
            peers: BTreeMap::new(),
            primary: None,
            choice: Choice::Undecided,
            usable: BTreeSet::new(),
            leaderless_since_ns: None,
            epoch: 0,
            next_review_ns: 0,
            next_repeat_ns: 0,
        }
    }

    /// Records where clients reach this node's Sentinel port. If it is bound to all interfaces, that is at the advertised host.
    pub(crate) fn set_address(&mut self, configured: &str, bound: std::net::SocketAddr, own: &Member) {
        let address = if bound.ip().is_unspecified() { &own.resp } else { configured };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        self.own.address = Some(format!("{host}:{}", bound.port()));
    }

    pub(crate) fn receive(&mut self, from: NodeId, announcement: Announcement) {
        self.own.has_clients |= announcement.has_clients;
        self.peers.insert(from, announcement);
        self.next_review_ns = 0;
    }

    /// The primary, unless it is being replaced or this node knows of none that can serve.
    fn serving(&self) -> Option<&Member> {
        self.primary.as_ref().filter(|primary| self.choice == Choice::Node(primary.node_id()))
    }

    fn is_primary(&self, member: &Member) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.id == member.id)
    }
}

impl Core {
    #[inline]
    pub(crate) fn review_primary_if_due(&mut self) {
        if self.context.now_ns >= self.sentinel.next_review_ns {
            self.review_primary();
        }
    }

    /// Chooses the primary, and tells subscribers and peers what has changed. O(nodes).
    pub(crate) fn review_primary(&mut self) {
        self.sentinel.next_review_ns = self.context.now_ns + REVIEW_INTERVAL_NS;
        if self.sentinel.own.has_clients {
            self.node.keep_default_leader();
        }
        let usable = self.usable_members();
        let was_usable = std::mem::replace(&mut self.sentinel.usable, usable);
        self.announce(!self.sentinel.usable.is_subset(&was_usable));
        let (choice, term) = self.choose_primary();
        let changed: Vec<NodeId> = self.sentinel.usable.symmetric_difference(&was_usable).copied().collect();
        for node in changed {
            let channel = if was_usable.contains(&node) { "+sdown" } else { "-sdown" };
            self.publish_about(channel, node);
        }
        if std::mem::replace(&mut self.sentinel.choice, choice) == Choice::Undecided
            && choice != Choice::Undecided
        {
            self.world.clients.resume_held();
        }
        if let Choice::Node(node) = choice {
            self.switch_to(node);
            self.sentinel.epoch = self.sentinel.epoch.max(term);
        }
    }

    fn usable_members(&mut self) -> BTreeSet<NodeId> {
        let (node, peers) = (&self.node, &mut self.sentinel.peers);
        peers.retain(|id, _| node.roster().node(*id).is_some());
        // A peer that returns announces itself again. Its address is still listed meanwhile.
        for (_, announcement) in peers.iter_mut().filter(|(id, _)| !node.is_alive(**id)) {
            *announcement = Announcement { address: announcement.address.take(), ..Announcement::default() };
        }
        let is_stopping = |id: &NodeId| match *id == node.id() {
            true => self.is_stopping,
            false => peers.get(id).is_some_and(|announcement| announcement.is_stopping),
        };
        let members = node.roster().nodes().iter().map(Member::node_id);
        members.filter(|id| node.is_alive(*id) && !is_stopping(id)).collect()
    }

    fn announce(&mut self, has_new_peer: bool) {
        let led = self.node.default_leader().filter(|(_, leader)| *leader == self.node.id());
        let (own, state) = (&mut self.sentinel.own, (led.map(|(term, _)| term), self.is_stopping));
        let has_changed = state != (own.led_term, own.is_stopping);
        (own.led_term, own.is_stopping) = state;
        let is_due = has_changed || has_new_peer || self.context.now_ns >= self.sentinel.next_repeat_ns;
        if is_due && self.node.shares_announcements() {
            self.sentinel.next_repeat_ns = self.context.now_ns + REPEAT_INTERVAL_NS;
            crate::admin::console::broadcast_announcement(self, self.sentinel.own.clone());
        }
    }

    /// Also returns the leader's term, or 0.
    fn choose_primary(&mut self) -> (Choice, u64) {
        let (node, sentinel, now_ns) = (&self.node, &mut self.sentinel, self.context.now_ns);
        let claims = sentinel.peers.iter().filter_map(|(id, peer)| Some((peer.led_term?, *id)));
        let newest = claims.chain(node.default_leader()).max();
        let leader = newest.filter(|(_, leader)| sentinel.usable.contains(leader));
        sentinel.leaderless_since_ns =
            leader.is_none().then(|| sentinel.leaderless_since_ns.unwrap_or(now_ns));
        let election_ns = (node.config().election_timeout_ms + node.config().election_jitter_ms) * MS;
        // A leader that stops answers its clients before it hands over, which can take seconds.
        let is_draining = newest.is_some_and(|(_, leader)| node.is_alive(leader));
        let patience_ns = if is_draining { election_ns } else { 4 * election_ns };
        let started_ms = |id: NodeId| match id == node.id() {
            true => sentinel.own.started_ms.filter(|_| node.shares_announcements()),
            false => sentinel.peers.get(&id)?.started_ms,
        };
        let situation = Situation {
            started_ms: &started_ms,
            usable: &sentinel.usable,
            leader: leader.map(|(_, leader)| leader),
            gossip_holders: node.default_gossip_holders(),
            previous: sentinel.primary.as_ref().map(Member::node_id),
            expects_leader: sentinel
                .leaderless_since_ns
                .is_some_and(|since_ns| now_ns < since_ns + patience_ns),
            can_serve: &|| node.readiness(self.context).is_ok(),
        };
        (choose(&situation), leader.map_or(0, |(term, _)| term))
    }

    fn switch_to(&mut self, node: NodeId) {
        let new = self.node.roster().node(node).expect("only members are chosen");
        if self.sentinel.primary.as_ref().is_some_and(|old| old.id == new.id && old.resp == new.resp) {
            return;
        }
        let new = new.clone();
        let Some(old) = self.sentinel.primary.replace(new.clone()) else { return };
        self.sentinel.epoch += 1;
        tracing::info!(from = old.id, to = new.id, "Sentinel clients are sent to another node");
        let ((old_host, old_port), (host, port)) = (endpoint(&old.resp), endpoint(&new.resp));
        self.publish("+switch-master", &|name| format!("{name} {old_host} {old_port} {host} {port}"));
        let others = self.node.roster().nodes().iter().map(Member::node_id).filter(|other| *other != node);
        for other in others.collect::<Vec<_>>() {
            self.publish_about("+slave", other);
        }
    }

    /// Publishes an event in Sentinel's format for one instance.
    fn publish_about(&mut self, channel: &'static str, node: NodeId) {
        let (Some(primary), Some(member)) = (self.sentinel.primary.clone(), self.node.roster().node(node))
        else {
            return;
        };
        let ((primary_host, primary_port), (host, port)) = (endpoint(&primary.resp), endpoint(&member.resp));
        let subject = match member.id == primary.id {
            true => "master".to_owned(),
            false => format!("slave {} {host} {port} @", member.resp),
        };
        self.publish(channel, &|name| format!("{subject} {name} {primary_host} {primary_port}"));
    }

    /// Publishes one message for each service name, on both ports of this node.
    fn publish(&mut self, channel: &'static str, message: &dyn Fn(&str) -> String) {
        let channel = Bytes::from(channel);
        let payloads: Vec<Bytes> =
            self.options.sentinel.names.iter().map(|name| message(name).into()).collect();
        for payload in payloads {
            self.node.publish_locally(&channel, &payload, self.context, &mut self.world);
            port::publish(&mut self.world, &channel, &payload);
        }
    }
}

/// The host, without the brackets of an IPv6 address, and the port.
fn endpoint(address: &str) -> (&str, &str) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host.trim_matches(['[', ']']), port)
}
