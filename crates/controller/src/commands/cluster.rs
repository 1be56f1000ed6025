//! `CLUSTER`: keyspace `default` as Redis Cluster clients expect to see it.
//!
//! In Redis a node is either a primary or a replica. Here a node that leads any partition is shown as a primary, and each other node as a
//! replica of one primary. Every node serves every key, so a stale map costs a hop and never an error.
//!
//! In a cluster with own ports, [`addresses`] decides at which of its two addresses a node is shown.
//!
//! A gateway shows only itself, with all slots, so that its clients stay with it. Other nodes show no gateway.

use std::fmt::Write;

use keypact_catalog::{Catalog, DEFAULT, DEFAULT_KEYSPACE, Member, Replication};
use keypact_data::Command;
use keypact_partitioning::hash::SLOTS;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_support::sorted::{CompactSort, SortedMap};

use super::addresses;
use super::reply::{integer, map, text};
use crate::controller::MILLISECOND_NS;
use crate::reports::survey::Statuses;

/// A node id in Redis's form: 40 hexadecimal digits.
pub(crate) fn node_name(node: NodeId) -> String {
    format!("{:040x}", node.0)
}

/// The member with this id in Redis's form.
pub(crate) fn find_node(cx: &Services<'_>, name: &[u8]) -> Result<NodeId, String> {
    let mut nodes = cx.peers().roster().nodes().iter().map(Member::node_id).chain([cx.id()]);
    let unknown = || format!("Unknown node {}", String::from_utf8_lossy(&name[..name.len().min(128)]));
    nodes.find(|node| node_name(*node).as_bytes() == name).ok_or_else(unknown)
}

/// `CLUSTER LINKS`. Peers share their connections for both directions, so what is unsent counts towards the outbound link.
pub(crate) fn links(cx: &Services<'_>) -> Value {
    let mut links = Vec::new();
    for node in cx.peers().others() {
        let Some(connected_ns) = cx.peers().connected_ns(node) else { continue };
        let created_ms =
            cx.wall_ms().saturating_sub(cx.now_ns().saturating_sub(connected_ns) / MILLISECOND_NS);
        for (direction, unsent) in [("to", cx.queued_bytes(node)), ("from", 0)] {
            links.push(map(vec![
                ("direction", text(direction)),
                ("node", text(node_name(node))),
                ("create-time", integer(created_ms)),
                ("events", text(if unsent > 0 { "rw" } else { "r" })),
                ("send-buffer-allocated", integer(unsent)),
                ("send-buffer-used", integer(unsent)),
            ]));
        }
    }
    Value::Array(links)
}

/// `CLUSTER MIGRATION`. A slot never changes its partition.
pub(crate) fn migration(command: &Command) -> Result<Value, String> {
    let is = |at: usize, word: &str| {
        command.argument(at).is_some_and(|given| given.eq_ignore_ascii_case(word.as_bytes()))
    };
    match command.arguments().len() {
        4 if is(2, "STATUS") && is(3, "ALL") => Ok(Value::Array(Vec::new())),
        5 if is(2, "STATUS") && is(3, "ID") => Ok(Value::Array(Vec::new())),
        _ if is(2, "IMPORT") || is(2, "CANCEL") => {
            Err("slots do not migrate; move replicas with KEYSPACE MOVE".to_owned())
        }
        _ => Err("unknown argument".to_owned()),
    }
}

pub(crate) fn default_groups(cx: &Services<'_>) -> Vec<GroupId> {
    cx.catalog().keyspace(DEFAULT_KEYSPACE).map_or_else(|| vec![DEFAULT], |default| default.groups.clone())
}

/// The groups whose leaders only other nodes know.
pub(crate) fn remote_groups(cx: &Services<'_>) -> Vec<GroupId> {
    default_groups(cx)
        .into_iter()
        .filter(|group| cx.view(*group).is_none_or(|view| view.leader.is_none()))
        .collect()
}

#[derive(Clone)]
struct SlotRange {
    first: usize,
    last: usize,
    /// The leader; without one, a node that will forward to the next.
    primary: NodeId,
    has_leader: bool,
    /// The applied index, or number of gossip events, of each replica that answered.
    offsets: SortedMap<NodeId, u64>,
}

pub(crate) struct SlotMap<'a> {
    /// This node, or the sibling that is shown at their host's address.
    own: NodeId,
    epoch: u64,
    ranges: Vec<SlotRange>,
    /// Each node, and whether it is reachable.
    nodes: SortedMap<NodeId, (&'a Member, bool)>,
    /// For each node that is shown as a replica, its primary.
    replicas: SortedMap<NodeId, NodeId>,
    addresses: SortedMap<NodeId, String>,
}

impl<'a> SlotMap<'a> {
    pub(crate) fn new(cx: &'a Services<'_>, statuses: &Statuses) -> SlotMap<'a> {
        let own = cx.id();
        let is_gateway = cx.options().gateway;
        let members = cx.options().config.members.iter().filter(|member| member.node_id() == own).chain(
            cx.peers()
                .roster()
                .nodes()
                .iter()
                .filter(|member| !cx.catalog().topology().is_gateway(member.node_id())),
        );
        let mut nodes: SortedMap<_, _> = members
            .map(|member| {
                (
                    member.node_id(),
                    (member, member.node_id() == own || cx.peers().is_reachable(member.node_id())),
                )
            })
            .collect();
        let is_up = |node: &NodeId| nodes.get(node).is_some_and(|(_, is_up)| *is_up);
        let groups = default_groups(cx);
        // Range partitions have no slots. They are given equal shares too, so that clients learn of every leader.
        let bound = |index: usize| (index * usize::from(SLOTS)).div_ceil(groups.len());
        let mut ranges = Vec::new();
        let mut replicas = SortedMap::new();
        for (index, &group) in groups.iter().enumerate() {
            let descriptor = cx.catalog().group(group);
            let holders: Vec<NodeId> = match descriptor {
                Some(descriptor) => descriptor.replicas.iter().map(|placement| placement.node).collect(),
                None => nodes.keys().copied().collect(),
            };
            let first_up = holders.iter().copied().find(is_up);
            let leader = match descriptor.map(|descriptor| descriptor.policy.replication) {
                Some(Replication::Gossip) => first_up,
                _ => cx
                    .view(group)
                    .and_then(|view| view.leader)
                    .or_else(|| statuses.leader(group))
                    .filter(is_up),
            };
            let primary = leader.or(first_up).filter(|_| !is_gateway).unwrap_or(own);
            let offset = |&node: &NodeId| {
                let status = statuses.replica(group, node)?;
                Some((node, status.applied.max(status.events.values().sum())))
            };
            ranges.push(SlotRange {
                first: bound(index),
                last: bound(index + 1) - 1,
                primary,
                has_leader: leader.is_some(),
                offsets: holders.iter().filter_map(offset).collect(),
            });
            replicas.extend(holders.into_iter().map(|node| (node, primary)));
        }
        nodes.retain(|node, _| !is_gateway || *node == own);
        replicas
            .retain(|node, _| nodes.contains_key(node) && ranges.iter().all(|range| range.primary != *node));
        SlotMap { own, epoch: cx.catalog().revision(), ranges, nodes, replicas, addresses: SortedMap::new() }
            .with_addresses(cx)
    }

    fn with_addresses(mut self, cx: &Services<'_>) -> SlotMap<'a> {
        let catalog = cx.catalog();
        let options = cx.options();
        if cx.uses_own_ports() && !options.gateway && !options.local_scans {
            self.name_idle_holders(catalog);
            self.choose_addresses(catalog);
        } else {
            let address =
                |(member, _): &(&Member, bool)| (member.node_id(), catalog.locations().own_address(member));
            self.addresses = self.nodes.values().map(address).collect();
        }
        self
    }

    fn is_primary(&self, node: NodeId) -> bool {
        self.ranges_of(node).next().is_some()
    }

    /// Gives one slot to each running holder of a share that leads nothing, because clients scan only the nodes that have slots.
    /// A single primary needs no help, since it is shown at an address that lists all keys.
    fn name_idle_holders(&mut self, catalog: &Catalog) {
        if self.ranges.iter().all(|range| range.primary == self.ranges[0].primary) {
            return;
        }
        let shares = catalog.tables().shares();
        for holder in shares.holders() {
            let Some(&(member, is_up)) = self.nodes.get(&holder) else { continue };
            if !is_up || self.is_primary(holder) || catalog.locations().listing_address(member).is_none() {
                continue;
            }
            let wanted = usize::from(shares.of(holder).first_slot().unwrap_or(0));
            let has_spare_slot = |range: &SlotRange| range.last >= wanted && range.last > range.first;
            let Some(at) = self.ranges.iter().position(has_spare_slot) else { continue };
            let donor = &mut self.ranges[at];
            let slot = SlotRange { last: donor.first, primary: holder, ..donor.clone() };
            donor.first += 1;
            self.ranges.insert(at, slot);
            self.replicas.remove(&holder);
        }
    }

    /// Every node without slots becomes a replica, because some clients would scan it as a primary.
    fn choose_addresses(&mut self, catalog: &Catalog) {
        let members = self.nodes.values().map(|(member, _)| *member);
        let (primaries, mut others): (Vec<&Member>, Vec<&Member>) =
            members.partition(|member| self.is_primary(member.node_id()));
        others.compact_sort_by_key(|member| {
            (member.node_id() != self.own, !self.nodes[&member.node_id()].1, member.id)
        });
        self.addresses = addresses::choose(catalog, &primaries, &others);
        for member in others {
            self.replicas.entry(member.node_id()).or_insert(self.ranges[0].primary);
        }
        if let Some((own, _)) = self.nodes.get(&self.own).filter(|_| !self.addresses.contains_key(&self.own))
        {
            let host = catalog.locations().configured_address(own);
            let sibling = self.addresses.iter().find(|(_, address)| *address == host);
            self.own = sibling.map_or(self.own, |(node, _)| *node);
        }
        self.nodes.retain(|node, _| self.addresses.contains_key(node));
    }

    fn endpoint_of(&self, member: &Member) -> (&str, u16) {
        endpoint(&self.addresses[&member.node_id()])
    }

    /// A primary, then its replicas.
    fn shard(&self, primary: NodeId) -> impl Iterator<Item = (&'a Member, bool)> {
        let replicas = self.replicas.iter().filter(move |(_, of)| **of == primary).map(|(node, _)| *node);
        [primary].into_iter().chain(replicas).filter_map(|node| self.nodes.get(&node).copied())
    }

    fn ranges_of(&self, primary: NodeId) -> impl Iterator<Item = &SlotRange> {
        self.ranges.iter().filter(move |range| range.primary == primary)
    }

    pub(crate) fn slots(&self) -> Value {
        let rows = self.ranges.iter().map(|range| {
            let nodes = self.shard(range.primary).filter(|(_, is_up)| *is_up).map(|(member, _)| {
                let (host, port) = self.endpoint_of(member);
                Value::Array(vec![
                    text(host),
                    integer(port),
                    text(node_name(member.node_id())),
                    map(Vec::new()),
                ])
            });
            Value::Array([integer(range.first), integer(range.last)].into_iter().chain(nodes).collect())
        });
        Value::Array(rows.collect())
    }

    pub(crate) fn shards(&self) -> Value {
        let shards = self.nodes.keys().filter(|node| !self.replicas.contains_key(node)).map(|&primary| {
            let slots = self.ranges_of(primary).flat_map(|range| [integer(range.first), integer(range.last)]);
            let nodes = self.shard(primary).map(|(member, is_up)| {
                let (host, port) = self.endpoint_of(member);
                let offsets =
                    self.ranges_of(primary).filter_map(|range| range.offsets.get(&member.node_id()));
                map(vec![
                    ("id", text(node_name(member.node_id()))),
                    ("port", integer(port)),
                    ("ip", text(host)),
                    ("endpoint", text(host)),
                    ("role", text(if member.node_id() == primary { "master" } else { "replica" })),
                    ("replication-offset", integer(offsets.sum::<u64>())),
                    ("health", text(if is_up { "online" } else { "fail" })),
                ])
            });
            map(vec![("slots", Value::Array(slots.collect())), ("nodes", Value::Array(nodes.collect()))])
        });
        Value::Array(shards.collect())
    }

    fn line(&self, member: &Member, is_up: bool) -> String {
        let node = member.node_id();
        let name = node_name(node);
        let (host, port) = self.endpoint_of(member);
        let (_, bus) = endpoint(&member.peer);
        let myself = if node == self.own { "myself," } else { "" };
        let (role, primary) =
            self.replicas.get(&node).map_or(("master", "-".to_owned()), |of| ("slave", node_name(*of)));
        let (fail, link) = if is_up { ("", "connected") } else { (",fail", "disconnected") };
        let mut line =
            format!("{name} {host}:{port}@{bus} {myself}{role}{fail} {primary} 0 0 {} {link}", self.epoch);
        for range in self.ranges_of(node) {
            let _ = write!(line, " {}-{}", range.first, range.last);
        }
        line
    }

    pub(crate) fn nodes(&self) -> Value {
        let lines: String =
            self.nodes.values().map(|&(member, is_up)| self.line(member, is_up) + "\n").collect();
        Value::Verbatim { format: *b"txt", text: lines.into() }
    }

    pub(crate) fn replicas(&self, primary: NodeId) -> Result<Value, String> {
        if self.replicas.contains_key(&primary) {
            return Err("The specified node is not a master".to_owned());
        }
        Ok(Value::Array(
            self.shard(primary).skip(1).map(|(member, is_up)| text(self.line(member, is_up))).collect(),
        ))
    }

    pub(crate) fn shard_id(&self) -> Value {
        text(node_name(self.replicas.get(&self.own).copied().unwrap_or(self.own)))
    }

    pub(crate) fn info(&self) -> Value {
        let ok: usize = self
            .ranges
            .iter()
            .filter(|range| range.has_leader)
            .map(|range| range.last + 1 - range.first)
            .sum();
        let failed = usize::from(SLOTS) - ok;
        let state = if failed == 0 { "ok" } else { "fail" };
        let size = self.nodes.keys().filter(|node| self.ranges_of(**node).next().is_some()).count();
        let known = self.nodes.len();
        let epoch = self.epoch;
        let lines = format!(
            "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\ncluster_slots_pfail:0\r\n\
             cluster_slots_fail:{failed}\r\ncluster_known_nodes:{known}\r\ncluster_size:{size}\r\n\
             cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
        );
        Value::Verbatim { format: *b"txt", text: lines.into() }
    }
}

/// The host, without the brackets of an IPv6 address, and the port.
fn endpoint(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_matches(['[', ']']), port.parse().unwrap_or(0))
}
