//! What the catalog's leader learns from heartbeats: which nodes are alive, how far they have followed the catalog, who leads each group.

use keypact_catalog::Location;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_support::sorted::SortedMap;

use crate::controller::{MILLISECOND_NS, heartbeat_interval_ns, silence_limit_ns};
use crate::message::{Heartbeat, LedGroup};

#[derive(Debug)]
struct Peer {
    /// Since when it has been alive, in this term.
    since_ns: u64,
    heard_ns: u64,
    /// `None` until its first heartbeat in this term.
    last: Option<Heartbeat>,
}

impl Peer {
    fn has_reached(&self, index: u64, revision: u64) -> bool {
        self.last
            .as_ref()
            .is_some_and(|last| last.catalog_index >= index && last.started_revision >= revision)
    }
}

/// A live gateway.
#[derive(Debug, Default)]
struct Gateway {
    /// The oldest index and revision of the catalog that it is known to lack, and since when.
    lacks: Option<(u64, u64, u64)>,
    /// It has been behind for so long that no change waits for it.
    is_overdue: bool,
}

/// The latest report of a group's leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) leader: NodeId,
    pub(super) at_ns: u64,
    pub(super) status: LedGroup,
}

#[derive(Debug, Default)]
pub(super) struct Nodes {
    /// The nodes that are alive.
    peers: SortedMap<NodeId, Peer>,
    /// Those of them that are gateways.
    gateways: SortedMap<NodeId, Gateway>,
    samples: SortedMap<GroupId, Sample>,
}

impl Nodes {
    /// A connected node counts as alive until it has had time to send a heartbeat.
    pub(super) fn new(cx: &Services<'_>) -> Nodes {
        let members = cx.peers().roster().nodes().iter().map(|member| member.node_id());
        let alive = members.filter(|node| *node == cx.id() || cx.peers().is_reachable(*node));
        let peers = alive
            .map(|node| (node, Peer { since_ns: cx.now_ns(), heard_ns: cx.now_ns(), last: None }))
            .collect();
        Nodes { peers, ..Nodes::default() }
    }

    /// Returns whether the node was considered dead until now.
    pub(super) fn hear(&mut self, cx: &Services<'_>, from: NodeId, mut heartbeat: Heartbeat) -> bool {
        for status in core::mem::take(&mut heartbeat.led) {
            let is_current = self.sample(status.group).is_none_or(|known| known.status.term <= status.term);
            if is_current && cx.catalog().group(status.group).is_some() {
                self.samples.insert(status.group, Sample { leader: from, at_ns: cx.now_ns(), status });
            }
        }
        if heartbeat.is_leaving {
            self.peers.remove(&from);
            return false;
        }
        if cx.peers().roster().node(from).is_none_or(|member| member.incarnation != heartbeat.incarnation) {
            return false;
        }
        if cx.catalog().topology().is_gateway(from) {
            self.gateways.entry(from).or_default();
        }
        let since_ns = self.alive_since_ns(from).unwrap_or(cx.now_ns());
        self.peers.insert(from, Peer { since_ns, heard_ns: cx.now_ns(), last: Some(heartbeat) }).is_none()
    }

    /// Forgets nodes that are silent or disconnected.
    pub(super) fn expire(&mut self, cx: &Services<'_>) {
        self.peers.retain(|node, peer| {
            let limit_ns = silence_limit_ns(cx) + cx.peers().patience_ms(*node) * MILLISECOND_NS;
            *node == cx.id() || (cx.peers().is_reachable(*node) && cx.now_ns() < peer.heard_ns + limit_ns)
        });
        self.watch_gateways(cx);
    }

    /// A gateway gets one heartbeat interval to follow a change. After that, only its lease can delay the reply.
    fn watch_gateways(&mut self, cx: &Services<'_>) {
        let catalog = cx.catalog();
        let mut before = core::mem::take(&mut self.gateways);
        for (node, peer) in self.peers.iter().filter(|(node, _)| catalog.topology().is_gateway(**node)) {
            let earlier = before.remove(node).and_then(|gateway| gateway.lacks);
            let latest = (catalog.applied_index(), catalog.revision(), cx.now_ns());
            let lacks = earlier
                .into_iter()
                .chain([latest])
                .find(|(index, revision, _)| !peer.has_reached(*index, *revision));
            let is_overdue =
                lacks.is_some_and(|(.., since_ns)| cx.now_ns() >= since_ns + heartbeat_interval_ns(cx));
            self.gateways.insert(*node, Gateway { lacks, is_overdue });
        }
    }

    pub(super) fn forget_dropped_groups(&mut self, cx: &Services<'_>) {
        self.samples.retain(|group, _| cx.catalog().group(*group).is_some());
    }

    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    pub(super) fn alive_since_ns(&self, node: NodeId) -> Option<u64> {
        self.peers.get(&node).map(|peer| peer.since_ns)
    }

    /// `None` for a gateway, whose location must not affect placement or timeouts.
    pub(super) fn location(&self, node: NodeId) -> Option<&Location> {
        let peer = self.peers.get(&node).filter(|_| !self.gateways.contains_key(&node))?;
        Some(&peer.last.as_ref()?.location)
    }

    pub(super) fn catalog_index(&self, node: NodeId) -> Option<u64> {
        Some(self.peers.get(&node)?.last.as_ref()?.catalog_index)
    }

    /// Whether every live node has applied the catalog up to `index` and started the replicas of `revision`.
    pub(super) fn have_reached(&self, index: u64, revision: u64) -> bool {
        self.lagging(index, revision).next().is_none()
    }

    /// Whether every live node has reported this revision, overdue gateways included.
    pub(super) fn have_all_reported(&self, revision: u64) -> bool {
        self.peers.values().all(|peer| peer.has_reached(0, revision))
    }

    /// The live nodes that keep [`Nodes::have_reached`] from holding.
    pub(super) fn lagging(&self, index: u64, revision: u64) -> impl Iterator<Item = NodeId> {
        let behind = self.peers.iter().filter(move |(_, peer)| !peer.has_reached(index, revision));
        behind.map(|(node, _)| *node).filter(|node| self.gateways.get(node).is_none_or(|it| !it.is_overdue))
    }

    /// Whether every live node with disk space has its share of the split into `target`.
    pub(super) fn have_copied(&self, cx: &Services<'_>, target: GroupId) -> bool {
        self.peers
            .iter()
            .filter(|(node, _)| !cx.has_full_disk(**node))
            .all(|(_, peer)| peer.last.as_ref().is_some_and(|last| last.copied_split == Some(target)))
    }

    pub(super) fn sample(&self, group: GroupId) -> Option<&Sample> {
        self.samples.get(&group)
    }

    pub(super) fn bytes(&self, group: GroupId) -> u64 {
        self.sample(group).map_or(0, |sample| sample.status.bytes)
    }
}
