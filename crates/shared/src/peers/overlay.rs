//! Routes peer frames around failed links, so that the protocols see only complete partitions.
//!
//! This is path-vector routing with source routes. A link counts only while it works in both directions. In each ping round a node sends
//! its table, which lists the peers that it does not reach directly; while all links work, the table is empty and nothing is sent.
//!
//! ```text
//! direct ── link fails, a neighbour has a path ──▶ probing ── the peer's table arrives by relay ──▶ relayed
//!    ▲                                                                                                 │
//!    └───────────────────────────── the link has worked for ten rounds ────────────────────────────────┘
//! ```
//!
//! A path carries only tables until the peer answers through one, so a dead or stalled peer causes no detour. Routing affects only
//! liveness: to a protocol, a wrong route is frames that are lost, late or reordered.

use keypact_protocol::{Bug, NodeId, Wire};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use crate::api::io::Traffic;
use crate::wire::overlay::{Envelope, LinkState, OverlayFrame, RELAYS_MAX, Route, Table};
use crate::wire::{Frame, PeerFrame};

/// A path is probed for at least this many rounds.
const PROBING_ROUNDS: u32 = 2;
/// The same if the link has not worked since either node started. It is probably being dialled, and a change of path loses commands.
const STARTUP_PROBING_ROUNDS: u32 = 10;
/// A link must work for this many rounds before traffic returns to it.
const RECOVERY_ROUNDS: u32 = 10;
/// A peer that reports for this many rounds that it hears nothing, and has no path, is ignored.
const ONE_WAY_ROUNDS: u32 = 4;
/// The bulk connection may be silent for this much longer than the control connection, because an idle one is probed less often.
const BULK_GRACE_NS: u64 = 750 * MS;

/// What a round found out about one peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Traffic now takes these relays. What was in flight is lost.
    Relayed(Vec<u64>),
    /// Traffic has returned to the direct link, which by itself loses nothing.
    Direct,
    /// The path through these relays, which traffic left in this round or recently, has failed. Its last frames may have been lost.
    FormerPathFailed(Vec<u64>),
}

#[derive(Debug)]
struct Path {
    relays: Vec<u64>,
    rounds: u32,
    /// Whether a table of the peer has arrived by relay since this path was chosen.
    is_answered: bool,
}

/// A path that traffic has left for the direct link. It may have failed by then, which takes a silence timeout to notice.
#[derive(Debug)]
struct FormerPath {
    relays: Vec<u64>,
    left_ns: u64,
    /// Whether traffic left before the link had fully recovered, because the first relay no longer offered this path.
    was_withdrawn: bool,
}

/// The direct link to one peer.
#[derive(Debug, Default)]
struct Link {
    /// When a probe last arrived directly; `None` while the connection is closed.
    heard_ns: Option<u64>,
    /// For how long only the control connection has delivered anything, and whether the last round found that too long.
    bulk_silence_ns: u64,
    has_bulk_failed: bool,
    /// `None` if the link is in use. As of the last round.
    state: Option<LinkState>,
    working_rounds: u32,
    /// The peer's process, from its last ping or table.
    boot_id: Option<u64>,
    /// Whether traffic has reached that process, directly or by relay.
    is_established: bool,
    /// The peer's table, and when it arrived.
    table: Table,
    table_ns: u64,
    has_new_table: bool,
    /// Rounds in which the peer reported anew that it hears nothing, with no path to it.
    one_way_rounds: u32,
    path: Option<Path>,
    former_path: Option<FormerPath>,
}

#[derive(Debug)]
pub struct Overlay {
    own: NodeId,
    incarnation: u64,
    table: Table,
    /// Whether the routes differ from those of the round before.
    has_changed: bool,
    links: SortedMap<NodeId, Link>,
    /// The paths that carry traffic. Apart from `links`, because every frame looks here and it is nearly always empty.
    relayed: SortedMap<NodeId, Vec<u64>>,
    /// Peers whose direct frames are dropped.
    ignored: SortedSet<NodeId>,
    /// Peers that do not know yet that a command of theirs was dropped.
    owed_notice: SortedSet<NodeId>,
}

impl Overlay {
    pub fn new(own: NodeId, incarnation: u64, boot_id: u64) -> Overlay {
        Overlay {
            own,
            incarnation,
            table: Table { boot_id, ..Table::default() },
            has_changed: false,
            links: SortedMap::new(),
            relayed: SortedMap::new(),
            ignored: SortedSet::new(),
            owed_notice: SortedSet::new(),
        }
    }

    /// The next hop towards `to`, and the frame to give it.
    #[inline]
    pub(crate) fn route(&self, to: NodeId, traffic: Traffic, frame: PeerFrame) -> (NodeId, PeerFrame) {
        match self.relayed.get(&to) {
            None => (to, frame),
            Some(relays) => self.wrap(relays, to, traffic, &frame),
        }
    }

    #[cold]
    fn wrap(&self, relays: &[u64], to: NodeId, traffic: Traffic, frame: &PeerFrame) -> (NodeId, PeerFrame) {
        let envelope = Envelope {
            origin: self.own.0,
            incarnation: self.incarnation,
            remaining: relays[1..].iter().copied().chain([to.0]).collect(),
            is_bulk: traffic == Traffic::Bulk,
            is_reply: frame.is_reply(),
        };
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        (NodeId(relays[0]), PeerFrame(Frame::Overlay(OverlayFrame::Relayed(envelope, bytes.into()))))
    }

    /// Each peer that is reached through other nodes, with those nodes in order.
    pub fn relayed(&self) -> &SortedMap<NodeId, Vec<u64>> {
        &self.relayed
    }

    /// Whether frames that arrive directly from this peer must be dropped, other than tables.
    ///
    /// Either the peer cannot hear this node, and answering it would only keep its leases and votes alive; or it has moved to a relay,
    /// so that these frames were held up in the failed link and would arrive after later ones.
    #[inline]
    pub fn ignores(&self, peer: NodeId) -> bool {
        self.ignored.contains(&peer)
    }

    /// A command of an ignored peer was dropped. One that has moved to a relay has already given up what it sent directly.
    pub fn note_dropped_command(&mut self, peer: NodeId) {
        if self.links.get(&peer).is_some_and(|link| link.one_way_rounds >= ONE_WAY_ROUNDS) {
            self.owed_notice.insert(peer);
        }
    }

    /// The peers whose commands were dropped, and that can hear this node again.
    pub fn take_owed_notices(&mut self) -> Vec<NodeId> {
        self.owed_notice.extract_if(.., |peer| !self.ignored.contains(peer)).collect()
    }

    /// Whether no connection to the peer is known to be open.
    pub(crate) fn is_closed(&self, peer: NodeId) -> bool {
        self.links.get(&peer).is_some_and(|link| link.heard_ns.is_none())
    }

    /// A connection was made, or a ping or table arrived directly.
    pub fn heard_directly(&mut self, peer: NodeId, now_ns: u64) {
        let link = self.links.entry(peer).or_default();
        link.heard_ns = Some(now_ns);
        if link.has_bulk_failed {
            return;
        }
        // A busy node skips rounds, but keeps sending its table.
        let is_outdated = |route: &&mut Route| route.peer == peer.0 && route.link == LinkState::Silent;
        if let Some(route) = self.table.routes.iter_mut().find(is_outdated) {
            route.link = LinkState::OneWay;
            self.has_changed = true;
        }
    }

    /// Records for how long the peer's bulk connection has been silent while its control connection was not.
    pub fn record_bulk_silence(&mut self, peer: NodeId, silence_ns: u64) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.bulk_silence_ns = silence_ns;
        }
    }

    /// Notices a restart of the peer.
    pub(crate) fn record_boot_id(&mut self, peer: NodeId, boot_id: u64) {
        let link = self.links.entry(peer).or_default();
        let has_restarted = link.boot_id.is_some_and(|earlier| earlier != boot_id);
        link.boot_id = Some(boot_id);
        if has_restarted {
            link.is_established = false;
            if let Some(path) = &mut link.path {
                path.rounds = 0;
            }
        }
    }

    pub fn closed(&mut self, peer: NodeId) {
        let link = self.links.entry(peer).or_default();
        link.heard_ns = None;
        link.one_way_rounds = 0;
        link.bulk_silence_ns = 0;
        link.has_bulk_failed = false;
        if !self.relayed.contains_key(&peer) {
            link.table.routes.clear();
            self.ignored.remove(&peer);
        }
    }

    /// Restarts the silence timeout of a working link, because that timeout is about to become shorter.
    pub(crate) fn restart_timeout(&mut self, peer: NodeId, now_ns: u64) {
        if let Some(link) = self.links.get_mut(&peer).filter(|link| link.state.is_none()) {
            link.heard_ns = link.heard_ns.map(|_| now_ns);
        }
    }

    pub fn receive_table(&mut self, peer: NodeId, table: Table, is_relayed: bool, now_ns: u64) {
        self.record_boot_id(peer, table.boot_id);
        let link = self.links.entry(peer).or_default();
        if let Some(path) = &mut link.path {
            path.is_answered |= is_relayed;
        }
        if table.boot_id != link.table.boot_id || table.sequence > link.table.sequence {
            link.table = table;
            link.table_ns = now_ns;
            link.has_new_table = true;
            self.update_ignored(peer);
        }
    }

    fn update_ignored(&mut self, peer: NodeId) {
        let link = self.links.get_mut(&peer).expect("the caller has just used this link");
        let route = link.table.route(self.own.0);
        if route.is_none_or(|route| route.link != LinkState::Silent) {
            link.one_way_rounds = 0;
        }
        let has_moved =
            route.is_some_and(|route| route.link != LinkState::Recovering && !route.relays.is_empty());
        if has_moved || (link.one_way_rounds >= ONE_WAY_ROUNDS && !Bug::OneWayPeerAnswered.is_planted()) {
            self.ignored.insert(peer);
        } else {
            self.ignored.remove(&peer);
        }
    }

    /// Judges the links and chooses paths. `peers` are the other members, each with the silence after which its link has failed.
    /// O(peers) while all links work, and O(peers × failed links²) otherwise.
    pub fn round(&mut self, peers: &SortedMap<NodeId, u64>, now_ns: u64) -> Vec<(NodeId, Change)> {
        self.links.retain(|peer, _| peers.contains_key(peer));
        self.relayed.retain(|peer, _| peers.contains_key(peer));
        self.ignored.retain(|peer| peers.contains_key(peer));
        for (peer, limit_ns) in peers {
            self.judge_link(*peer, *limit_ns, now_ns);
        }
        let mut changes = Vec::new();
        let mut routes = Vec::new();
        for &peer in peers.keys() {
            if let Some(change) = self.update_path(peer, now_ns) {
                changes.push((peer, change));
            }
            if let Some(relays) = self.take_failed_former_path(peer, peers, now_ns) {
                changes.push((peer, Change::FormerPathFailed(relays)));
            }
            self.update_ignored(peer);
            if let Some(link) = self.links[&peer].state {
                let relays = self.relayed.get(&peer).cloned().unwrap_or_default();
                routes.push(Route { peer: peer.0, link, relays });
            }
        }
        self.has_changed |= routes != self.table.routes;
        self.table.routes = routes;
        changes
    }

    fn judge_link(&mut self, peer: NodeId, limit_ns: u64, now_ns: u64) {
        let link = self.links.entry(peer).or_default();
        if now_ns.saturating_sub(link.table_ns) > limit_ns {
            link.table.routes.clear();
        }
        link.has_bulk_failed = link.bulk_silence_ns > limit_ns + BULK_GRACE_NS;
        let hears_peer = !link.has_bulk_failed
            && link.heard_ns.is_some_and(|heard_ns| now_ns.saturating_sub(heard_ns) <= limit_ns);
        let peer_hears = link.table.route(self.own.0).is_none_or(|route| route.link != LinkState::Silent);
        link.working_rounds =
            if hears_peer && peer_hears { link.working_rounds.saturating_add(1) } else { 0 };
        let is_relayed = self.relayed.contains_key(&peer);
        link.state = match (hears_peer, peer_hears) {
            (false, _) => Some(LinkState::Silent),
            (true, false) => Some(LinkState::OneWay),
            (true, true) if is_relayed && link.working_rounds < RECOVERY_ROUNDS => {
                Some(LinkState::Recovering)
            }
            (true, true) => None,
        };
        link.is_established |= link.state.is_none() || is_relayed;
        // Counting rounds instead of time keeps a pause of this node, in which the complaints piled up, from counting.
        let is_new = core::mem::take(&mut link.has_new_table);
        link.one_way_rounds = match link.state {
            Some(LinkState::OneWay) if link.path.is_none() => {
                link.one_way_rounds.saturating_add(is_new.into())
            }
            _ => 0,
        };
    }

    fn update_path(&mut self, peer: NodeId, now_ns: u64) -> Option<Change> {
        let best = self.links[&peer].state.and_then(|_| self.choose_path(peer));
        let link = self.links.get_mut(&peer).expect("every member's link was judged");
        if let Some(path) = link.path.as_mut().filter(|path| Some(&path.relays) == best.as_ref()) {
            path.rounds = path.rounds.saturating_add(1);
            if Bug::RelayNeverUsed.is_planted() {
                path.is_answered = false;
            }
            let rounds_min = if link.is_established { PROBING_ROUNDS } else { STARTUP_PROBING_ROUNDS };
            if !path.is_answered || path.rounds < rounds_min || self.relayed.contains_key(&peer) {
                return None;
            }
            self.relayed.insert(peer, path.relays.clone());
            return Some(Change::Relayed(path.relays.clone()));
        }
        link.path = best.map(|relays| Path { relays, rounds: 0, is_answered: false });
        // A new path is probed before it carries traffic. If the old one carried none, nothing has changed for the caller.
        let relays = self.relayed.remove(&peer)?;
        let was_withdrawn = match link.state {
            None => false,
            Some(LinkState::Recovering) => true,
            Some(LinkState::Silent | LinkState::OneWay) => return None,
        };
        link.state = None;
        link.path = None;
        link.former_path = Some(FormerPath { relays, left_ns: now_ns, was_withdrawn });
        Some(Change::Direct)
    }

    /// Returns the relays of the former path once if it has failed, and forgets it when an earlier failure would have been noticed.
    fn take_failed_former_path(
        &mut self,
        peer: NodeId,
        limits: &SortedMap<NodeId, u64>,
        now_ns: u64,
    ) -> Option<Vec<u64>> {
        let FormerPath { relays, left_ns, was_withdrawn } = self.links[&peer].former_path.as_ref()?;
        let is_reached = |relay: &u64| {
            let relay = NodeId(*relay);
            self.relayed.contains_key(&relay)
                || self.links.get(&relay).is_some_and(|link| link.state.is_none())
        };
        let has_failed = *was_withdrawn
            || self.path_via(NodeId(relays[0]), peer).is_none()
            || !relays.iter().all(is_reached);
        // A relay notices the failure of its own link within such a limit, and then needs a round to report it.
        let limit_ns = limits.values().copied().max().unwrap_or_default();
        if !has_failed && now_ns.saturating_sub(*left_ns) <= 2 * limit_ns {
            return None;
        }
        let path = self.links.get_mut(&peer).expect("every member's link was judged").former_path.take()?;
        has_failed.then_some(path.relays)
    }

    /// The current path while it lasts, and otherwise a shortest one. Both ends prefer the lowest id, so they usually agree.
    fn choose_path(&self, peer: NodeId) -> Option<Vec<u64>> {
        let current =
            self.links[&peer].path.as_ref().and_then(|path| self.path_via(NodeId(path.relays[0]), peer));
        current.or_else(|| self.links.keys().filter_map(|via| self.path_via(*via, peer)).min_by_key(Vec::len))
    }

    fn path_via(&self, via: NodeId, peer: NodeId) -> Option<Vec<u64>> {
        let link = self.links.get(&via).filter(|link| link.state.is_none() && via != peer)?;
        let Some(route) = link.table.route(peer.0) else { return Some(vec![via.0]) };
        // When a node dies, its neighbours' paths through each other would otherwise be tried one after another.
        let last = self.links.get(&NodeId(*route.relays.last()?));
        let is_withdrawn = last.is_some_and(|last| last.table.route(peer.0).is_some());
        let is_too_long = route.relays.len() >= RELAYS_MAX;
        let is_loop = route.relays.contains(&self.own.0);
        if is_withdrawn || is_too_long || is_loop {
            return None;
        }
        Some([via.0].into_iter().chain(route.relays.iter().copied()).collect())
    }

    /// This round's tables, each with its next hop. They go to the peers that were pinged, over every failed link and every path, and
    /// after a change to everyone.
    pub fn tables(&mut self, pinged: &[NodeId]) -> Vec<(NodeId, PeerFrame)> {
        let has_changed = core::mem::take(&mut self.has_changed);
        let mut frames = Vec::new();
        if !has_changed && self.table.routes.is_empty() {
            return frames;
        }
        self.table.sequence += 1;
        let frame = PeerFrame(Frame::Overlay(OverlayFrame::Table(self.table.clone())));
        for (peer, link) in &self.links {
            if has_changed || link.state.is_some() || pinged.contains(peer) {
                frames.push((*peer, frame.clone()));
            }
            if let Some(path) = &link.path {
                frames.push(self.wrap(&path.relays, *peer, Traffic::Control, &frame));
            }
        }
        frames
    }
}
