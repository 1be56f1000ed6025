//! Which nodes share a host, and how many of a partition's replicas one host may have.

use std::net::IpAddr;

use keypact_protocol::NodeId;
use keypact_support::sorted::SortedMap;

use super::location::Location;
use super::roster::Member;
use crate::policy::{Policy, Replication};

/// A majority outlives the loss of any host only if it is spread over this many.
pub const MAJORITY_HOSTS: usize = 3;

fn label(location: Option<&Location>) -> Option<&str> {
    location.map(Location::host).filter(|host| !host.is_empty())
}

/// The name of a node's host: its setting `host`, or else the host of its peer address.
pub fn host_name<'a>(member: &'a Member, location: Option<&'a Location>) -> &'a str {
    let address = member.peer.rsplit_once(':').map_or(member.peer.as_str(), |(host, _)| host);
    label(location).unwrap_or(address)
}

#[derive(Debug)]
pub struct Host<'a> {
    pub name: &'a str,
    pub nodes: Vec<NodeId>,
}

/// Nodes, grouped by host.
#[derive(Debug, Default)]
pub struct Hosts<'a> {
    hosts: Vec<Host<'a>>,
    /// The index of each node's host.
    indexes: SortedMap<NodeId, usize>,
    has_labels: bool,
}

impl<'a> Hosts<'a> {
    /// An address names one machine everywhere, but two zones may each have a host with the same label.
    pub fn new(members: impl Iterator<Item = (&'a Member, Option<&'a Location>)>) -> Hosts<'a> {
        let mut all = Hosts::default();
        let mut known = SortedMap::new();
        for (member, location) in members {
            let name = host_name(member, location);
            let labelled = location.filter(|_| label(location).is_some());
            let (region, zone) = labelled.map_or(("", ""), |it| (it.region(), it.zone()));
            let index = *known.entry((region, zone, name)).or_insert(all.hosts.len());
            if index == all.hosts.len() {
                all.hosts.push(Host { name, nodes: Vec::new() });
            }
            all.hosts[index].nodes.push(member.node_id());
            all.indexes.insert(member.node_id(), index);
            all.has_labels |= labelled.is_some();
        }
        all
    }

    pub fn all(&self) -> &[Host<'a>] {
        &self.hosts
    }

    /// The position of the node's host in [`Hosts::all`].
    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.indexes.get(&node).copied()
    }

    pub fn are_together(&self, a: NodeId, b: NodeId) -> bool {
        self.index_of(a).is_some() && self.index_of(a) == self.index_of(b)
    }

    /// Whether any host has several nodes.
    pub fn are_shared(&self) -> bool {
        self.hosts.len() < self.indexes.len()
    }

    /// Whether these are a single node, or nodes that no other machine can reach, such as those of `keypact up`.
    pub fn is_one_machine(&self) -> bool {
        let is_loopback = |Host { name, .. }: &Host<'_>| {
            let address = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
            *name == "localhost" || address.is_ok_and(|address| address.is_loopback())
        };
        self.indexes.len() <= 1 || (self.hosts.len() == 1 && !self.has_labels && is_loopback(&self.hosts[0]))
    }

    /// Whether a vote for every node could leave the majority on one host, although there are enough hosts to avoid that. Where nodes
    /// have labels, the host of a new one is not known before it runs.
    pub(crate) fn limit_votes(&self) -> bool {
        self.hosts.len() >= MAJORITY_HOSTS && (self.are_shared() || self.has_labels)
    }

    /// The host with the most of these replicas, and the nodes that have them there.
    pub fn fullest(&self, replicas: &[NodeId]) -> Option<(&Host<'a>, Vec<NodeId>)> {
        let beside =
            |node: NodeId| replicas.iter().copied().filter(move |other| self.are_together(node, *other));
        let node = replicas.iter().copied().rev().max_by_key(|node| beside(*node).count())?;
        Some((&self.hosts[self.index_of(node)?], beside(node).collect()))
    }

    /// How many of these replicas would have to leave the fullest host, for the partition to tolerate its loss as it does that of a node.
    pub fn excess(&self, policy: &Policy, replicas: &[NodeId]) -> usize {
        let most = self.fullest(replicas).map_or(0, |(_, nodes)| nodes.len());
        most.saturating_sub(policy.replicas_per_host(replicas.len()))
    }
}

impl Policy {
    /// The most of a partition's replicas that one host may have, if the others are to continue without it and keep every acknowledged
    /// write. It is 1 if the partition tolerates no failure at all.
    #[doc(hidden)]
    pub fn replicas_per_host(&self, replicas: usize) -> usize {
        let acks = usize::from(self.acks);
        let keeps_writes = |lost| self.replication != Replication::Gossip || acks == 0 || lost <= acks;
        let is_tolerated = |lost: &usize| self.continues_without(*lost, replicas) && keeps_writes(*lost);
        (1..replicas).rev().find(is_tolerated).unwrap_or(1)
    }
}
