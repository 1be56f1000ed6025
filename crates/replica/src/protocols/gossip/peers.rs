//! What a replica learns from its peers' digests: who serves, up to what time it has their writes, and what they have promised.

use keypact_crdt::clock::DotContext;
use keypact_protocol::{Context, NodeId};
use keypact_replication::gossip::{Link, Member, View};
use keypact_support::sorted::SortedMap;

/// Commands are not redirected to a peer that has been silent for this long.
const SILENCE_NS: u64 = 3_000_000_000;
/// An edge deletes expired keys this much later, so that it usually gets the deletion instead of sending its own to every replica.
const EDGE_DELAY_MS: u64 = 5_000;

/// What a digest proves once its events are applied here.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) events: DotContext,
    /// The events include the sender's writes up to this time. Below cluster version 6 it is only an estimate.
    pub(super) synced_ms: u64,
    /// They include every extension that the sender makes of a deadline before this time.
    pub(super) promised_ms: u64,
}

#[derive(Debug, Default)]
struct Peer {
    heard_ns: u64,
    serving: bool,
    /// The view of the last digest.
    view: u64,
    /// The promise of the last digest, even if its events are missing here.
    heard_promise_ms: u64,
    /// The oldest digest that is not fully applied here.
    awaited: Option<Claim>,
    /// The times of the newest digest that is.
    synced_ms: u64,
    promised_ms: u64,
}

#[derive(Debug)]
pub(super) struct Peers {
    me: NodeId,
    started_ns: u64,
    known: SortedMap<NodeId, Peer>,
    /// The members that are edges, and whether each is absent. The others are the *core*.
    edges: SortedMap<NodeId, bool>,
    /// The members that belong to this node's service.
    siblings: Vec<NodeId>,
}

impl Peers {
    pub(super) fn new(me: NodeId) -> Peers {
        Peers { me, started_ns: 0, known: SortedMap::new(), edges: SortedMap::new(), siblings: Vec::new() }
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

    pub(super) fn set_siblings(&mut self, siblings: Vec<NodeId>) {
        self.siblings = siblings;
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
        claim: Claim,
        ours: &DotContext,
        now_ns: u64,
    ) {
        let peer = self.known.entry(from).or_default();
        if peer.view != view {
            peer.awaited = None;
            peer.promised_ms = 0;
        }
        peer.heard_ns = now_ns;
        peer.serving = serving;
        peer.view = view;
        peer.heard_promise_ms = claim.promised_ms;
        // A peer that has crashed may have lost events that it had announced.
        let is_over =
            |old: &mut Claim| ours.contains_all(&old.events) || !claim.events.contains_all(&old.events);
        let ended = peer.awaited.take_if(is_over);
        for applied in ended.iter().chain([&claim]).filter(|it| ours.contains_all(&it.events)) {
            peer.synced_ms = applied.synced_ms;
            peer.promised_ms = applied.promised_ms;
        }
        if !ours.contains_all(&claim.events) {
            peer.awaited.get_or_insert(claim);
        }
    }

    /// The latest promise that a peer has stated, among those up to `limit_ms`.
    pub(super) fn latest_promise_ms(&self, limit_ms: u64) -> u64 {
        let promises = self.known.values().map(|peer| peer.heard_promise_ms);
        promises.filter(|promised_ms| *promised_ms <= limit_ms).max().unwrap_or(0)
    }

    /// Drops the promises beyond this time. Their peers cannot keep them, because the clocks have been set back since.
    pub(super) fn forget_promises_after(&mut self, limit_ms: u64) {
        for peer in self.known.values_mut().filter(|peer| peer.promised_ms > limit_ms) {
            peer.promised_ms = 0;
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

    /// This replica has every extension that the peer makes of a deadline before this time. A promise from an earlier view does not
    /// count, because the peer may since have taken over the extensions of a member that has left.
    fn promised_ms(&self, node: NodeId, view: &View) -> u64 {
        self.known.get(&node).filter(|peer| peer.view == view.number).map_or(0, |peer| peer.promised_ms)
    }

    /// The same for all peers but the `ignored` ones.
    pub(super) fn all_promised_ms(&self, view: &View, ignored: &[NodeId], now: Context) -> u64 {
        let awaited = self.others(view).filter(|row| !ignored.contains(&row.node));
        awaited.map(|row| self.promised_ms(row.node, view)).fold(now.wall_ms, u64::min)
    }

    /// Deadlines before this time may be enforced, because all their extensions have arrived. With `patience_ms`, a majority's promises
    /// are enough that long after a deadline, and the extensions of the others are lost.
    pub(super) fn expiry_horizon_ms(&self, view: &View, patience_ms: Option<u64>, now: Context) -> u64 {
        let overdue_ms = patience_ms.map_or(0, |patience_ms| self.overdue_ms(view, patience_ms, now));
        let delay_ms = if self.is_edge() { EDGE_DELAY_MS } else { 0 };
        self.all_promised_ms(view, &[], now).max(overdue_ms).min(now.wall_ms.saturating_sub(delay_ms))
    }

    /// A replica in the minority is more likely the stale one, so it waits for as long as it takes.
    fn overdue_ms(&self, view: &View, patience_ms: u64, now: Context) -> u64 {
        let promised_ms = |node| if node == self.me { now.wall_ms } else { self.promised_ms(node, view) };
        let mut times: Vec<u64> = self.core(view).map(promised_ms).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let majority_ms = times.get(times.len() / 2).copied();
        let has_waited = self.uptime_ns(now.now_ns) / 1_000_000 >= patience_ms;
        majority_ms.filter(|_| has_waited).unwrap_or(0).min(now.wall_ms.saturating_sub(patience_ms))
    }

    /// This replica holds everything that the peer held at this time.
    pub(super) fn synced_ms(&self, node: NodeId) -> u64 {
        self.known.get(&node).map_or(0, |peer| peer.synced_ms)
    }

    /// A peer to take commands while this replica joins or leaves. A sibling needs no other host.
    pub(super) fn substitute(&self, view: &View, now_ns: u64) -> Option<NodeId> {
        let is_live = |peer: &Peer| peer.serving && now_ns.saturating_sub(peer.heard_ns) < SILENCE_NS;
        let candidates = self.others(view).filter(|row| !row.draining).map(|row| row.node);
        candidates.min_by_key(|node| {
            let is_silent = !self.known.get(node).is_some_and(is_live);
            (is_silent, !self.siblings.contains(node), self.edges.get(node))
        })
    }

    /// Whether every other member has reported, in this view, that it has no copy either. An absent edge's merges later.
    pub(super) fn all_are_joining(&self, view: &View) -> bool {
        let is_joining = |peer: &Peer| peer.view == view.number && !peer.serving;
        self.present(view).all(|row| self.known.get(&row.node).is_some_and(is_joining))
    }
}

#[cfg(test)]
mod tests {
    use keypact_crdt::clock::{Dot, ReplicaId};

    use super::*;

    const PATIENCE_MS: Option<u64> = Some(600_000);

    fn minute(minutes: u64) -> Context {
        Context { now_ns: minutes * 60_000_000_000, wall_ms: minutes * 60_000 }
    }

    fn events(count: u64) -> DotContext {
        (1..=count).map(|counter| Dot::new(ReplicaId(1), counter)).collect()
    }

    /// Records a digest in view 1, with `theirs` events and a promise up to this minute, at a replica with `ours` events.
    fn hear(peers: &mut Peers, from: u64, minutes: u64, theirs: u64, ours: u64) {
        let now = minute(minutes);
        let claim = Claim { events: events(theirs), synced_ms: now.wall_ms, promised_ms: now.wall_ms };
        peers.record(NodeId(from), 1, true, claim, &events(ours), now.now_ns);
    }

    #[test]
    fn expiry_waits_for_all_peers_or_with_patience_for_a_majority() {
        let view = View::of_founders(&[1, 2, 3].map(NodeId));
        let mut peers = Peers::new(NodeId(1));
        assert_eq!(peers.expiry_horizon_ms(&view, PATIENCE_MS, minute(30)), 0);
        hear(&mut peers, 2, 30, 0, 0);
        assert_eq!(peers.expiry_horizon_ms(&view, None, minute(30)), 0);
        assert_eq!(peers.expiry_horizon_ms(&view, PATIENCE_MS, minute(30)), minute(20).wall_ms);
        hear(&mut peers, 3, 31, 0, 0);
        for patience_ms in [None, PATIENCE_MS] {
            assert_eq!(peers.expiry_horizon_ms(&view, patience_ms, minute(32)), minute(30).wall_ms);
        }
        assert_eq!(peers.expiry_horizon_ms(&View { number: 2, ..view.clone() }, None, minute(32)), 0);
        peers.forget_promises_after(minute(30).wall_ms);
        assert_eq!(peers.expiry_horizon_ms(&view, None, minute(32)), 0);
    }

    #[test]
    fn a_promise_counts_once_its_events_are_applied() {
        let view = View::of_founders(&[1, 2].map(NodeId));
        let mut peers = Peers::new(NodeId(1));
        // The minute, the events there and here, and the promise that counts. The peer loses events in a crash before minute 4.
        for (minutes, theirs, ours, counted) in
            [(1, 2, 1, 0), (2, 3, 1, 0), (3, 9, 2, 1), (4, 4, 3, 1), (5, 5, 4, 4)]
        {
            hear(&mut peers, 2, minutes, theirs, ours);
            assert_eq!(peers.expiry_horizon_ms(&view, None, minute(9)), minute(counted).wall_ms);
        }
    }

    #[test]
    fn absent_edges_do_not_put_the_core_in_a_minority() {
        let nodes: Vec<NodeId> = (1..=9).map(NodeId).collect();
        // The number of core replicas, this one, those that it hears, and whether it deletes when its patience ends.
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
            heard.iter().for_each(|id| hear(&mut peers, *id, 30, 0, 0));
            let horizon_ms = peers.expiry_horizon_ms(&View::of_founders(&nodes), PATIENCE_MS, minute(30));
            assert!(horizon_ms <= minute(20).wall_ms);
            assert_eq!(horizon_ms > minute(19).wall_ms, deletes, "{me} hears {heard:?}");
        }
    }
}
