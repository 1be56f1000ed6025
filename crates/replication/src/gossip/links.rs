//! Where the members are, and which of them a replica sends to.
//!
//! ```text
//!  edge ──▶ nearest core replica ─┬─▶ the others in its region
//!                                 └─▶ the relay of each other region ──▶ the others in that region
//! ```
//! A *core* replica is one that is not an edge. Replicas need not agree on relays: whoever receives a new delta from another region
//! passes it on.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use keypact_protocol::{GroupId, NodeId};

/// The digests of one round: to nearby replicas, other core replicas, edges, and peers that seem to be down.
const DIGESTS_PER_ROUND: [usize; 4] = [6, 3, 3, 1];
/// Longer round trips count as this, which bounds the versions that a replica remembers.
const ROUND_TRIP_NS_MAX: u64 = 2_000_000_000;

/// What the host knows about a member. It affects only who sends what, never what is accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Link {
    /// The member's node.
    pub node: NodeId,
    /// Equal for the members of one region.
    pub region: usize,
    /// Whether the member may be offline for long.
    pub is_edge: bool,
    /// Whether it can be reached.
    pub is_up: bool,
    /// Whether its disk may refuse deltas.
    pub is_full: bool,
    /// The round trip from this replica.
    pub round_trip_ns: u64,
}

/// The links of one replica.
#[derive(Debug)]
pub(super) struct Links {
    own: Link,
    /// Nearest first.
    peers: Vec<Link>,
    /// By region. A region without a reachable member has none.
    relays: BTreeMap<usize, Link>,
}

impl Links {
    /// `None` if `id` is not among the members, or all are core replicas of one region.
    pub(super) fn new(id: NodeId, group: GroupId, mut members: Vec<Link>) -> Option<Links> {
        let own = *members.iter().find(|link| link.node == id)?;
        if members.iter().all(|link| link.region == own.region && !link.is_edge) {
            return None;
        }
        // Groups prefer different relays, which spreads the work.
        let turn = group.0 % members.len() as u64;
        members.rotate_left(turn as usize);
        members.sort_by_key(|link| (link.is_full, link.is_edge));
        let mut relays = BTreeMap::new();
        for link in members.iter().filter(|link| link.is_up) {
            relays.entry(link.region).or_insert(*link);
        }
        members.retain(|link| link.node != id);
        members.sort_by_key(|link| link.round_trip_ns);
        Some(Links { own, peers: members, relays })
    }

    fn peer(&self, node: NodeId) -> Option<&Link> {
        self.peers.iter().find(|link| link.node == node)
    }

    fn reachable(&self) -> impl Iterator<Item = &Link> {
        self.peers.iter().filter(|link| link.is_up)
    }

    fn is_relay(&self, link: &Link) -> bool {
        self.relays.get(&link.region).is_some_and(|relay| relay.node == link.node)
    }

    fn is_nearby(&self, link: &Link) -> bool {
        link.region == self.own.region && !link.is_edge && !self.own.is_edge
    }

    /// Whether the link to a peer leaves the region, or has an edge at either end.
    pub(super) fn is_long(&self, node: NodeId) -> bool {
        self.peer(node).is_some_and(|link| !self.is_nearby(link))
    }

    pub(super) fn is_absent_edge(&self, node: NodeId) -> bool {
        self.peer(node).is_some_and(|link| link.is_edge && !link.is_up)
    }

    /// The longest round trip to a core replica or to `peer`. One slow edge does not delay the repair of others.
    pub(super) fn longest_round_trip_ns(&self, peer: Option<NodeId>) -> u64 {
        let counted = self.reachable().filter(|link| !link.is_edge || peer.is_none_or(|it| it == link.node));
        counted.map(|link| link.round_trip_ns).max().unwrap_or(0).min(ROUND_TRIP_NS_MAX)
    }

    /// The core replica that spreads this edge's writes.
    fn upstream(&self) -> Option<&Link> {
        let relays = self.reachable().filter(|link| self.own.is_edge && !link.is_edge && self.is_relay(link));
        relays.min_by_key(|link| (link.is_full, link.region != self.own.region))
    }

    /// The peers that get a new delta from here, nearest first. `from` is its sender, or `None` for a local write.
    fn next_hops(&self, from: Option<NodeId>) -> impl Iterator<Item = &Link> {
        let (own, upstream) = (self.own, self.upstream());
        let sender = from.map(|node| self.peer(node));
        self.reachable().filter(move |link| {
            let is_local = link.region == own.region;
            match (sender, upstream) {
                (None, Some(core)) => link.node == core.node || (is_local && core.region != own.region),
                (None, None) => is_local || self.is_relay(link),
                (Some(Some(sender)), _) if sender.is_edge && !own.is_edge => {
                    link.node != sender.node
                        && (is_local || (link.region != sender.region && self.is_relay(link)))
                }
                (Some(Some(sender)), _) => is_local && sender.region != own.region,
                (Some(None), _) => false,
            }
        })
    }

    /// The next hops of a delta, each with whether to ask for an answer. The nearest are asked, until they stand for `answers` replicas.
    pub(super) fn recipients(&self, from: Option<NodeId>, mut answers: usize) -> Vec<(NodeId, bool)> {
        let recipient = |hop: &Link| {
            let is_asked = answers > 0;
            if is_asked {
                let region = self.reachable().filter(|link| link.region == hop.region);
                answers =
                    answers.saturating_sub(if hop.region == self.own.region { 1 } else { region.count() });
            }
            (hop.node, is_asked)
        };
        self.next_hops(from).map(recipient).collect()
    }

    /// Whether this replica is the first to repair `peer` over their long link.
    pub(super) fn repairs_first(&self, peer: NodeId) -> bool {
        (self.own.is_edge || self.is_relay(&self.own)) && self.next_hops(None).any(|link| link.node == peer)
    }

    /// The peers that get a digest in this round: a bounded number, and each peer in its turn.
    pub(super) fn digest_recipients(&self, round: u64) -> Vec<NodeId> {
        let mut classes: [Vec<NodeId>; 4] = Default::default();
        for link in &self.peers {
            let distance = usize::from(!self.is_nearby(link)) + usize::from(link.is_edge);
            classes[if link.is_up { distance } else { 3 }].push(link.node);
        }
        let mut chosen = Vec::new();
        for (mut class, count) in classes.into_iter().zip(DIGESTS_PER_ROUND) {
            // Round trips change, so their order could skip a peer again and again.
            class.sort_unstable();
            let first =
                round.wrapping_add(self.own.node.0).wrapping_mul(count as u64) % class.len().max(1) as u64;
            class.rotate_left(first as usize);
            chosen.extend(class.into_iter().take(count));
        }
        chosen.extend(self.upstream().map(|link| link.node).filter(|node| !chosen.contains(node)));
        assert!(!chosen.contains(&self.own.node), "a replica is not its own peer");
        chosen
    }
}
