//! Failover for Sentinel clients. Every node serves every command, so the "primary" is only advice on where to connect.
//!
//! Each node derives it from the leadership of keyspace `default` (`choice`), and publishes Sentinel's events to its own
//! subscribers. Nodes announce to each other what their replicas do not show: who leads, who stops, and where clients reach them.
//! With regions, each region has a primary of its own. The cores of a service appear as one instance, at their shared address.
//! See `docs/decisions/0055-sentinel-without-sentinels.md`.

mod choice;
pub(crate) mod commands;
pub(crate) mod port;
mod roles;

use bytes::Bytes;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_node::internal::{Core, Feature};
use keypact_node::{Member, Node};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use self::choice::{Choice, Situation, choose};
use crate::connection::registry::Clients;
use crate::host::Host;
use crate::host::messages::MessageKind;
use crate::setup::Options;

const MS: u64 = 1_000_000;
/// The choice is reviewed at most this often. The node's own timers cause a batch at least every 50 ms.
const REVIEW_INTERVAL_NS: u64 = 10 * MS;
/// Announcements can be lost, so they are repeated.
const REPEAT_INTERVAL_NS: u64 = 1_000 * MS;

/// What a node announces to its peers about itself.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// The term in which it leads the first partition of `default`.
    led_term: Option<u64>,
    /// It accepts no more clients.
    is_stopping: bool,
    /// Where clients reach its Sentinel port.
    address: Option<String>,
    /// Where clients reach its client port, if not at the advertised address.
    client_address: Option<String>,
    /// When its process started, by its wall clock.
    started_ms: Option<u64>,
    /// Nodes adopt the greatest from each other, so it lasts until all are down at once.
    usage: Usage,
}

/// Where Sentinel clients have been seen. Whatever could surprise other clients waits for them.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
enum Usage {
    #[default]
    Unused,
    SentinelPort,
    ClientPort,
}

pub struct Sentinel {
    /// This node, with the addresses in its identity.
    me: Member,
    /// The service names under which clients ask for the primary.
    names: Vec<String>,
    /// Whether the nodes other than the primary present themselves as replicas.
    replica_roles: bool,
    /// What clients are given as the duration of a failover.
    failover_timeout_ms: u64,
    own: Announcement,
    peers: SortedMap<NodeId, Announcement>,
    /// The node that was last named, with the address that clients were given. It may have failed or left since.
    primary: Option<Member>,
    /// Whether that is this node, or another core of its service.
    is_own_primary: bool,
    choice: Choice,
    /// The members that accept clients.
    usable: SortedSet<NodeId>,
    /// Since when each of the other members has not.
    down_since_ns: SortedMap<NodeId, u64>,
    /// Since when no usable leader is known.
    leaderless_since_ns: Option<u64>,
    /// Rises with each change of the primary, and is at least the leader's term.
    epoch: u64,
    next_review_ns: u64,
    next_repeat_ns: u64,
}

impl Sentinel {
    pub(crate) fn new(options: &Options, wall_ms: u64) -> Sentinel {
        Sentinel {
            me: options.me.clone(),
            names: options.sentinel.names.clone(),
            replica_roles: options.replica_roles,
            failover_timeout_ms: options.command_timeout_ms,
            own: Announcement {
                address: options.sentinel.announced_address.clone(),
                client_address: options.sentinel.announced_client_address.clone(),
                started_ms: Some(wall_ms),
                ..Announcement::default()
            },
            peers: SortedMap::new(),
            primary: None,
            is_own_primary: false,
            choice: Choice::Undecided,
            usable: SortedSet::new(),
            down_since_ns: SortedMap::new(),
            leaderless_since_ns: None,
            epoch: 0,
            next_review_ns: 0,
            next_repeat_ns: 0,
        }
    }

    /// Records where clients reach this node's Sentinel port, unless that is configured. By default it is at the client port's host.
    pub fn set_address(&mut self, configured: &str, bound: std::net::SocketAddr) {
        let listening = if bound.ip().is_unspecified() { &self.me.resp } else { configured };
        let address = self.own.client_address.as_deref().unwrap_or(listening);
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let address = format!("{host}:{}", bound.port());
        self.own.address.get_or_insert(address);
    }

    pub(crate) fn receive(&mut self, from: NodeId, announcement: Announcement) {
        self.own.usage = self.own.usage.max(announcement.usage);
        self.peers.insert(from, announcement);
        self.next_review_ns = 0;
    }

    fn record_use(&mut self, is_on_sentinel_port: bool) {
        let usage = if is_on_sentinel_port { Usage::SentinelPort } else { Usage::ClientPort };
        if usage > self.own.usage {
            self.own.usage = usage;
            self.next_review_ns = 0;
            self.next_repeat_ns = 0;
        }
    }

    /// The primary, unless it is being replaced or this node knows of none that can serve.
    fn serving(&self) -> Option<&Member> {
        self.primary.as_ref().filter(|primary| self.choice == Choice::Node(primary.node_id()))
    }

    /// The latest term and leader of the first partition of `default`, by the local replica and the peers' announcements.
    pub(crate) fn default_leader(&self, node: &Node) -> Option<(u64, NodeId)> {
        let claims = self.peers.iter().filter_map(|(id, peer)| Some((peer.led_term?, *id)));
        claims.chain(node.replicas().default_leader()).max()
    }

    fn usable_voters(&self, node: &Node) -> usize {
        self.usable.iter().filter(|id| node.members().counts_for_majority(**id)).count()
    }

    /// Where Sentinel clients reach a member's client port.
    fn client_address<'a>(&'a self, node: &'a Node, member: &'a Member) -> &'a str {
        let is_own = member.node_id() == node.id();
        let announcement = if is_own { Some(&self.own) } else { self.peers.get(&member.node_id()) };
        let announced = announcement.and_then(|announcement| announcement.client_address.as_deref());
        let shared = || node.members().core_of(member.node_id()).map(|core| core.shared_address.as_str());
        announced.or_else(shared).unwrap_or(&member.resp)
    }

    /// Where clients reach this node, and whether that was configured because it is behind NAT.
    pub(crate) fn own_address<'a>(&'a self, node: &'a Node) -> (&'a str, bool) {
        (self.client_address(node, &self.me), self.own.client_address.is_some())
    }

    /// Where clients reach the other nodes that can take them over: those of this region or site, or else those of other regions.
    pub fn successors<'a>(&'a self, node: &'a Node) -> Vec<&'a str> {
        let is_other = |id: &NodeId| !node.members().share_service(*id, node.id());
        let mut others: Vec<NodeId> = self.usable.iter().copied().filter(is_other).collect();
        if others.iter().any(|id| is_nearby(node, *id)) {
            others.retain(|id| is_nearby(node, *id));
        } else {
            others.retain(|id| !node.members().may_be_absent(*id));
        }
        let members = others.into_iter().filter_map(|id| node.roster().node(id));
        members.map(|member| self.client_address(node, member)).collect()
    }

    #[inline]
    pub(crate) fn review_if_due(&mut self, host: &mut Host, is_stopping: bool) {
        if host.context.now_ns >= self.next_review_ns {
            self.review(host, is_stopping);
        }
    }

    /// Chooses the primary, and notifies subscribers and peers of what has changed. O(nodes).
    pub(crate) fn review(&mut self, host: &mut Host, is_stopping: bool) {
        self.next_review_ns = host.context.now_ns + REVIEW_INTERVAL_NS;
        if self.own.usage != Usage::Unused {
            host.node.keep_default_leader();
        }
        let usable = self.usable_members(&host.node, is_stopping);
        let was_usable = std::mem::replace(&mut self.usable, usable);
        self.record_outages(host);
        let has_new_peer = !self.usable.is_subset(&was_usable);
        self.announce(host, is_stopping, has_new_peer);
        let (choice, term) = self.choose_primary(host);
        let changed: Vec<NodeId> = self.usable.symmetric_difference(&was_usable).copied().collect();
        for node in changed {
            let channel = if was_usable.contains(&node) { "+sdown" } else { "-sdown" };
            self.publish_about(host, channel, node);
        }
        let previous = std::mem::replace(&mut self.choice, choice);
        if previous == Choice::Undecided && choice != previous {
            host.world.clients.resume_held();
        }
        // Most clients ask a Sentinel only when they connect, and would stay with a node that is cut off from the others.
        let had_clients = self.own.usage != Usage::Unused && self.primary.is_some();
        if choice == Choice::Nobody && choice != previous && had_clients && !is_stopping {
            disconnect_clients(&mut host.world.clients, "this node cannot serve");
        }
        if let Choice::Node(node) = choice {
            self.switch_to(host, node, is_stopping);
            self.epoch = self.epoch.max(term);
        }
    }

    fn usable_members(&mut self, node: &Node, is_stopping: bool) -> SortedSet<NodeId> {
        let peers = &mut self.peers;
        let is_behind_nat = self.own.client_address.is_some();
        peers.retain(|id, _| node.roster().node(*id).is_some());
        // A peer that returns announces itself again. Its addresses are still listed meanwhile.
        for (_, announcement) in peers.iter_mut().filter(|(id, _)| !node.members().is_alive(**id)) {
            announcement.led_term = None;
            announcement.is_stopping = false;
            announcement.started_ms = None;
        }
        let accepts_clients = |id: &NodeId| {
            if *id == node.id() {
                return !is_stopping;
            }
            match peers.get(id) {
                Some(announcement) => !announcement.is_stopping,
                // Behind NAT, a peer's advertised address is of no use to clients.
                None => !is_behind_nat,
            }
        };
        let members = node.roster().nodes().iter().map(Member::node_id);
        members.filter(|id| node.members().is_alive(*id) && accepts_clients(id)).collect()
    }

    fn record_outages(&mut self, host: &Host) {
        let members = host.node.roster().nodes().iter().map(Member::node_id);
        let since_ns = |id| self.down_since_ns.get(&id).copied().unwrap_or(host.context.now_ns);
        self.down_since_ns =
            members.filter(|id| !self.usable.contains(id)).map(|id| (id, since_ns(id))).collect();
    }

    fn announce(&mut self, host: &mut Host, is_stopping: bool, has_new_peer: bool) {
        let led = host.node.replicas().default_leader().filter(|(_, leader)| *leader == host.node.id());
        let led_term = led.map(|(term, _)| term);
        let has_changed = led_term != self.own.led_term || is_stopping != self.own.is_stopping;
        self.own.led_term = led_term;
        self.own.is_stopping = is_stopping;
        let is_due = has_changed || has_new_peer || host.context.now_ns >= self.next_repeat_ns;
        if is_due && host.node.supports(Feature::Announcements) {
            self.next_repeat_ns = host.context.now_ns + REPEAT_INTERVAL_NS;
            host.broadcast(MessageKind::Announcement, &self.own);
        }
    }

    /// Also returns the leader's term, or 0.
    fn choose_primary(&mut self, host: &Host) -> (Choice, u64) {
        let node = &host.node;
        let now_ns = host.context.now_ns;
        let newest = self.default_leader(node);
        let leader = newest.filter(|(_, leader)| self.usable.contains(leader));
        self.leaderless_since_ns = leader.is_none().then(|| self.leaderless_since_ns.unwrap_or(now_ns));
        let election_ns = (node.config().election_timeout_ms + node.config().election_jitter_ms) * MS;
        // A leader that stops answers its clients before it transfers leadership, which can take seconds.
        let is_draining = newest.is_some_and(|(_, leader)| node.members().is_alive(leader));
        let is_cut_off = self.usable_voters(node) < quorum(node);
        let mut candidates: SortedSet<NodeId> =
            self.usable.iter().copied().filter(|id| is_nearby(node, *id)).collect();
        if candidates.is_empty() {
            // This node is the last of its region, and is stopping.
            candidates.extend(self.usable.iter().filter(|id| !node.members().may_be_absent(**id)));
        }
        let patience_ns = if is_draining || is_cut_off { election_ns } else { 4 * election_ns };
        let started_ms = |id: NodeId| {
            if id != node.id() {
                self.peers.get(&id)?.started_ms
            } else if node.supports(Feature::Announcements) {
                self.own.started_ms
            } else {
                // The peers cannot know it, and all nodes must choose alike.
                None
            }
        };
        let situation = Situation {
            started_ms: &started_ms,
            usable: &candidates,
            is_edge: node.members().may_be_absent(node.id()),
            leader: leader.map(|(_, leader)| leader),
            gossip_holders: node.catalog().topology().default_gossip_holders(),
            previous: self.primary.as_ref().map(Member::node_id),
            expects_leader: self.leaderless_since_ns.is_some_and(|since_ns| now_ns < since_ns + patience_ns),
            can_serve: &|| node.readiness(host.context).is_ok(),
        };
        (choose(&situation), leader.map_or(0, |(term, _)| term))
    }

    fn switch_to(&mut self, host: &mut Host, node: NodeId, is_stopping: bool) {
        let new = host.node.roster().node(node).expect("only members are chosen");
        let address = self.client_address(&host.node, new);
        if self.primary.as_ref().is_some_and(|old| old.id == new.id && old.resp == address) {
            return;
        }
        let new = Member { resp: address.to_owned(), ..new.clone() };
        let members = host.node.members();
        let was_own = self.is_own_primary;
        self.is_own_primary = members.share_service(node, host.node.id());
        let old = self.primary.replace(new.clone());
        let Some(old) = old else { return };
        if old.resp == new.resp && members.share_service(old.node_id(), node) {
            return;
        }
        self.epoch += 1;
        tracing::info!(from = old.id, to = new.id, "Sentinel clients are sent to another node");
        let (old_host, old_port) = endpoint(&old.resp);
        let (new_host, new_port) = endpoint(&new.resp);
        // As Sentinel does, because clients read a server's role when they connect.
        if self.replica_roles && was_own != self.is_own_primary && !is_stopping {
            disconnect_clients(&mut host.world.clients, "this node's role has changed");
        }
        self.publish(host, "+switch-master", &|name| {
            format!("{name} {old_host} {old_port} {new_host} {new_port}")
        });
        let others = host.node.roster().nodes().iter().map(Member::node_id).filter(|other| *other != node);
        for other in others.collect::<Vec<_>>() {
            self.publish_about(host, "+slave", other);
        }
    }

    /// Publishes an event in Sentinel's format for one instance.
    fn publish_about(&self, host: &mut Host, channel: &'static str, node: NodeId) {
        let Some(primary) = self.primary.clone() else { return };
        let Some(member) = host.node.roster().node(node) else { return };
        if member.id != primary.id && !is_listed_beside(&host.node, node, primary.node_id()) {
            return;
        }
        let address = self.client_address(&host.node, member);
        let (primary_host, primary_port) = endpoint(&primary.resp);
        let (member_host, member_port) = endpoint(address);
        let subject = if member.id == primary.id {
            "master".to_owned()
        } else {
            format!("slave {address} {member_host} {member_port} @")
        };
        self.publish(host, channel, &|name| format!("{subject} {name} {primary_host} {primary_port}"));
    }

    /// Publishes one message for each service name, on both ports of this node.
    fn publish(&self, host: &mut Host, channel: &'static str, message: &dyn Fn(&str) -> String) {
        let channel = Bytes::from(channel);
        let payloads: Vec<Bytes> = self.names.iter().map(|name| message(name).into()).collect();
        // Some Sentinel clients subscribe to `*`, and so do applications that expect only their own messages.
        let to_catch_alls = self.own.usage == Usage::ClientPort;
        for payload in payloads {
            host.node.publish_locally(&channel, &payload, to_catch_alls, host.context, &mut host.world);
            port::publish(&mut host.world, &channel, &payload);
        }
    }
}

/// Closes the client port's connections once their commands are answered, except those that watch the failover.
fn disconnect_clients(clients: &mut Clients, reason: &str) {
    tracing::info!("closing client connections, because {reason}");
    for id in clients.ids() {
        let connection = clients.current(id);
        let is_inspecting =
            ["sentinel", "keypact"].iter().any(|name| connection.last_command.starts_with(name));
        if connection.profile.sentinel.is_none() && !is_inspecting {
            connection.close_after_replies();
            clients.schedule(id);
        }
    }
}

/// Whether this node's clients are sent to a member. Edge nodes are a site of their own, even in a region that has other nodes.
/// A gateway names only itself, and no other node names it.
fn is_nearby(node: &Node, member: NodeId) -> bool {
    if node.members().is_gateway(node.id()) || node.members().is_gateway(member) {
        return member == node.id();
    }
    let region = node.members().region_of(node.id());
    node.members().is_edge(member) == node.members().is_edge(node.id())
        && (region.is_empty() || node.members().region_of(member) == region)
}

/// Whether a member appears in a list of the instances other than `other`. A service appears as its first core.
fn is_listed_beside(node: &Node, member: NodeId, other: NodeId) -> bool {
    let members = node.members();
    is_nearby(node, member)
        && !members.share_service(member, other)
        && members.core_of(member).is_none_or(Core::is_first)
}

/// A majority of the members that count for one.
fn quorum(node: &Node) -> usize {
    let members = node.roster().nodes().iter().map(Member::node_id);
    members.filter(|member| node.members().counts_for_majority(*member)).count() / 2 + 1
}

/// The host, without the brackets of an IPv6 address, and the port.
pub(crate) fn endpoint(address: &str) -> (&str, &str) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host.trim_matches(['[', ']']), port)
}
