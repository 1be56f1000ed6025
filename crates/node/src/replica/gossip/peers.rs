//! What a replica learns from its peers' digests: who serves, and up to what time it has their writes.

use keypact_crdt::clock::DotContext;
use keypact_protocol::{Context, NodeId};
use keypact_replication::gossip::{Link, Member, View};

use crate::sorted::SortedMap;

/// Expired keys are deleted this long after their deadline even if a core replica that might have extended it stays silent.
pub(super) const EXPIRY_GRACE_MS: u64 = 10 * 60 * 1_000;
/// Commands are not redirected to a peer that has been silent for this long.
const SILENCE_NS: u64 = 3_000_000_000;
/// An edge deletes expired keys this much later, so that it usually gets the deletion instead of sending its own to every replica.
const EDGE_DELAY_MS: u64 = 5_000;

#[derive(Debug, Default)]
struct Peer {
    heard_ns: u64,
    serving: bool,
    /// The view of the last digest.
    view: u64,
    /// The oldest digest that is not fully applied here, and its time of arrival.
    awaited: Option<(u64, DotContext)>,
    /// The time of arrival of the newest digest that is.
    synced_ms: u64,
}

#[derive(Debug)]
pub(super) struct Peers {
    me: NodeId,
    started_ns: u64,
    known: SortedMap<NodeId, Peer>,
    /// The members that are edges, and whether each is absent. The others are the *core*.
    edges: SortedMap<NodeId, bool>,
}

impl Peers {
    pub(super) fn new(me: NodeId) -> Peers {
        Peers { me, started_ns: 0, known: SortedMap::new(), edges: SortedMap::new() }
    }

    pub(super) fn start(&mut self, now_ns: u64) {
        self.started_ns = now_ns;
    }

    pub(super) fn others<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a Member> {
        view.members.iter().filter(|row| row.node != self.me)
    }

    pub(super) fn follow_links(&mut self, links: &[Link], now_ns: u64) {
        let has_started = self.uptime_ns(now_ns) >= SILENCE_NS;
        self.edges = links
            .iter()
            .filter(|link| link.is_edge)
            .map(|link| (link.node, has_started && !link.is_up))
            .collect();
    }

    /// The other members, without absent edges.
    pub(super) fn present<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a Member> {
        self.others(view).filter(|row| self.edges.get(&row.node) != Some(&true))
    }

    pub(super) fn is_edge(&self) -> bool {
        self.edges.contains_key(&self.me)
    }

    /// The members that count for majorities: the core, if there is one.
    fn core<'a>(&'a self, view: &'a View) -> impl Iterator<Item = NodeId> {
        let has_core = self.edges.len() < view.members.len();
        view.members
            .iter()
            .map(|row| row.node)
            .filter(move |node| !(has_core && self.edges.contains_key(node)))
    }

    /// Whether more than half of the core is silent.
    pub(super) fn is_cut_off(&self, view: &View, silent: &[NodeId]) -> bool {
        self.core(view).filter(|node| silent.contains(node)).count() > self.core(view).count() / 2
    }

    pub(super) fn record(
        &mut self,
        from: NodeId,
        view: u64,
        serving: bool,
        theirs: &DotContext,
        ours: &DotContext,
        now: Context,
    ) {
        let peer = self.known.entry(from).or_default();
        if peer.view != view {
            peer.awaited = None;
        }
        (peer.heard_ns, peer.serving, peer.view) = (now.now_ns, serving, view);
        if let Some((at_ms, _)) = peer.awaited.take_if(|(_, version)| ours.contains_all(version)) {
            peer.synced_ms = at_ms;
        }
        if ours.contains_all(theirs) {
            peer.synced_ms = now.wall_ms;
        } else {
            peer.awaited.get_or_insert_with(|| (now.wall_ms, theirs.clone()));
        }
    }

    pub(super) fn uptime_ns(&self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(self.started_ns)
    }

    /// The time up to which this replica has the writes of all peers but the `ignored` ones.
    pub(super) fn all_synced_ms(&self, view: &View, ignored: &[NodeId], now: Context) -> u64 {
        let awaited = self.others(view).filter(|row| !ignored.contains(&row.node));
        awaited
            .map(|row| self.known.get(&row.node).map_or(0, |peer| peer.synced_ms))
            .fold(now.wall_ms, u64::min)
    }

    /// The time up to which this replica has the writes of all other edges.
    pub(super) fn edges_synced_ms(&self) -> u64 {
        let others = self.edges.keys().filter(|node| **node != self.me);
        others.map(|node| self.synced_ms(*node)).min().unwrap_or(u64::MAX)
    }

    /// Deadlines before this time may be enforced: any extension made before it has arrived, or the grace period is over.
    pub(super) fn expiry_horizon_ms(&self, view: &View, grace_ms: u64, now: Context) -> u64 {
        // A replica in the minority is more likely the stale one, so it waits for as long as it takes.
        let synced_ms = |node| if node == self.me { now.wall_ms } else { self.synced_ms(node) };
        let mut times: Vec<u64> = self.core(view).map(synced_ms).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let majority_ms = times.get(times.len() / 2).copied();
        let has_waited = self.uptime_ns(now.now_ns) / 1_000_000 >= grace_ms;
        let overdue_ms =
            majority_ms.filter(|_| has_waited).unwrap_or(0).min(now.wall_ms.saturating_sub(grace_ms));
        let delay_ms = if self.is_edge() { EDGE_DELAY_MS } else { 0 };
        self.all_synced_ms(view, &[], now).max(overdue_ms).saturating_sub(delay_ms)
    }

    /// This replica holds everything that the peer held at this time.
    pub(super) fn synced_ms(&self, node: NodeId) -> u64 {
        self.known.get(&node).map_or(0, |peer| peer.synced_ms)
    }

    /// A peer to take commands while this replica joins or leaves.
    pub(super) fn substitute(&self, view: &View, now_ns: u64) -> Option<NodeId> {
        let is_live = |peer: &Peer| peer.serving && now_ns.saturating_sub(peer.heard_ns) < SILENCE_NS;
        let candidates = self.others(view).filter(|row| !row.draining).map(|row| row.node);
        candidates.min_by_key(|node| (!self.known.get(node).is_some_and(is_live), self.edges.get(node)))
    }

    /// Whether every other member has reported, in this view, that it has no copy either. An absent edge's merges later.
    pub(super) fn all_are_joining(&self, view: &View) -> bool {
        let is_joining = |peer: &Peer| peer.view == view.number && !peer.serving;
        self.present(view).all(|row| self.known.get(&row.node).is_some_and(is_joining))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_edges_do_not_put_the_core_in_a_minority() {
        let minute = |minutes: u64| Context { now_ns: minutes * 60_000_000_000, wall_ms: minutes * 60_000 };
        let (nodes, version) = ((1..=9).map(NodeId).collect::<Vec<_>>(), DotContext::new());
        // The number of core replicas, this one, those that it hears, and whether it deletes after the grace period.
        let cases: [(u64, u64, &[u64], bool); 5] = [
            (3, 1, &[2], true),
            (1, 1, &[], true),
            (3, 1, &[4, 5, 6, 7, 8], false),
            (3, 9, &[1, 2], true),
            (3, 9, &[1, 8], false),
        ];
        for (core, me, heard, deletes) in cases {
            let mut peers = Peers::new(NodeId(me));
            peers.edges = (core + 1..=9).map(|id| (NodeId(id), !heard.contains(&id))).collect();
            heard.iter().for_each(|id| peers.record(NodeId(*id), 1, true, &version, &version, minute(30)));
            let horizon_ms = peers.expiry_horizon_ms(&View::of_founders(&nodes), EXPIRY_GRACE_MS, minute(30));
            assert!(horizon_ms <= minute(20).wall_ms);
            assert_eq!(horizon_ms > minute(19).wall_ms, deletes, "{me} hears {heard:?}");
        }
    }
}
