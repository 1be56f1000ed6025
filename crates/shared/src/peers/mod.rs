//! What this node knows about the other nodes: membership, liveness, clocks and versions.

mod backlog;
pub mod builds;
pub mod clock;
pub mod delays;
mod distances;
pub mod inquiry;
pub mod overlay;
mod round_trip;
pub mod slowness;
mod stalls;
mod witnesses;

use backlog::Backlog;
use builds::Builds;
use bytes::Bytes;
use clock::ClusterClock;
use delays::Delays;
use keypact_catalog::{Catalog, Feature, GroupDescriptor, Member, Roster};
use keypact_coordination::raft;
use keypact_protocol::{Context, GroupId, NodeId};
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;
use round_trip::RoundTrip;
pub use round_trip::distance_ms;
use slowness::{OwnSpeed, PeerSpeed};
use stalls::StallMeter;

use crate::api::io::{NodeIo, Traffic};
use crate::api::options::NodeOptions;
use crate::peers::overlay::{Change, Overlay};
use crate::wire::message::{HEARTBEATS_LIMIT, PeerMessage};
use crate::wire::parts::{Assembly, Part};
use crate::wire::{Frame, PeerFrame, Signal, Versions};

/// Peers that are not neighbors get one ping in this many rounds.
const RARE_PING_ROUNDS: u64 = 10;
/// A peer may be silent for this many round trips more: a lost packet holds up its connection until it is retransmitted.
const SILENCE_ROUND_TRIPS: u64 = 2;
/// One for an exchange, and three for two retransmissions with backoff.
pub const PATIENCE_ROUND_TRIPS: u64 = 4;

#[derive(Debug, Default)]
struct Peer {
    /// Heard since its connections last closed.
    is_reachable: bool,
    /// Its pings are overdue.
    is_silent: bool,
    wants_frequent_pings: bool,
    heard_ns: u64,
    connected_ns: u64,
    disconnected_ns: u64,
    /// From its pings, so known only from cluster version 2 on.
    boot_id: Option<u64>,
    versions: Versions,
    round_trip: RoundTrip,
    speed: PeerSpeed,
    assembly: Assembly,
    part_received_ns: u64,
}

#[derive(Debug)]
pub struct Peers {
    own: NodeId,
    boot_id: u64,
    versions: Versions,
    /// The highest directory version that the driver was asked for.
    requested_format: u32,
    roster: Roster,
    peers: SortedMap<NodeId, Peer>,
    /// The peers whose silence must be noticed quickly, such as those that share a data group with this node.
    neighbors: SortedSet<NodeId>,
    /// The edge nodes, the gateways and the longest distance in the durable catalog, and its revision.
    edges: SortedSet<NodeId>,
    gateways: SortedSet<NodeId>,
    durable_distance_ms: u64,
    catalog_revision: u64,
    distance_revision: u64,
    overlay: Overlay,
    /// Frames that this node has passed on for others.
    relayed_frames: u64,
    pub clock: ClusterClock,
    ping_round: u64,
    speed: OwnSpeed,
    pub delays: Delays,
    pub builds: Builds,
    pub stalls: StallMeter,
    pub backlog: Backlog,
    /// Raft heartbeats and votes of the current batch, sent as one message per peer.
    heartbeats: SortedMap<NodeId, Vec<(GroupId, raft::Message)>>,
}

impl Peers {
    pub(crate) fn new(options: &NodeOptions, boot_id: u64, roster: Roster) -> Peers {
        Peers {
            own: options.config.id,
            boot_id,
            versions: Versions { supported: options.highest_version, directory: options.format },
            requested_format: options.format,
            roster,
            peers: SortedMap::new(),
            neighbors: SortedSet::new(),
            edges: SortedSet::new(),
            gateways: SortedSet::new(),
            durable_distance_ms: 0,
            catalog_revision: 0,
            distance_revision: 0,
            overlay: Overlay::new(options.config.id, options.config.incarnation.0, boot_id),
            relayed_frames: 0,
            clock: ClusterClock::new(&options.config),
            ping_round: 0,
            speed: OwnSpeed::new(options),
            delays: Delays::new(options),
            builds: Builds::default(),
            stalls: StallMeter::new(options),
            backlog: Backlog::default(),
            heartbeats: SortedMap::new(),
        }
    }

    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    pub fn roster_mut(&mut self) -> &mut Roster {
        &mut self.roster
    }

    #[inline]
    pub fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    #[inline]
    pub fn overlay_mut(&mut self) -> &mut Overlay {
        &mut self.overlay
    }

    /// Sends a frame, through relays if the direct link has failed. Every frame that starts at this node leaves here.
    #[inline]
    pub fn send(&self, to: NodeId, traffic: Traffic, frame: PeerFrame, io: &mut dyn NodeIo) {
        let (next, frame) = self.overlay.route(to, traffic, self.clock.stamp(frame));
        io.send(next, traffic, frame);
    }

    pub fn count_relayed_frame(&mut self) {
        self.relayed_frames += 1;
    }

    pub fn relayed_frames(&self) -> u64 {
        self.relayed_frames
    }

    /// Runs a round of the overlay. `timeout_ns` is the longest silence of a neighbor.
    pub fn update_routes(&mut self, now_ns: u64, timeout_ns: u64) -> Vec<(NodeId, Change)> {
        // Shorter than in `detect_silence`, so that a relay is in use before the peer counts as silent.
        let rare_ns = timeout_ns + RARE_PING_ROUNDS * timeout_ns / 4;
        let limit_ns = |id| if self.neighbors.contains(&id) { timeout_ns } else { rare_ns };
        // A long link gets more time, because it stalls whenever a packet is lost, and leaving it loses the frames in flight.
        let peers = self.others().map(|id| (id, limit_ns(id) + self.patience_ms(id) * MS)).collect();
        self.overlay.round(&peers, now_ns)
    }

    /// Peers that were last heard through a relay, and have fallen silent.
    pub fn lost_behind_relay(&self) -> Vec<NodeId> {
        let silent = self.peers.iter().filter(|(_, peer)| peer.is_reachable && peer.is_silent);
        silent.map(|(id, _)| *id).filter(|id| self.overlay.is_closed(*id)).collect()
    }

    pub fn others(&self) -> impl Iterator<Item = NodeId> {
        self.roster.nodes().iter().map(Member::node_id).filter(|id| *id != self.own)
    }

    /// Whether the peer has sent anything since its connections last closed. It is false for this node itself.
    pub fn is_reachable(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_reachable)
    }

    /// Whether the peer is reachable and its pings are not overdue.
    pub fn is_alive(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_reachable && !peer.is_silent)
    }

    /// See [`Builds::holds_move`].
    pub fn move_awaits_build(&self, group: &GroupDescriptor) -> bool {
        self.builds.holds_move(group, |node| node == self.own || self.is_alive(node))
    }

    /// When the last message of a peer that is no longer alive arrived, or its connections closed if it was alive until then.
    pub fn silent_since_ns(&self, id: NodeId) -> Option<u64> {
        let peer = self.peers.get(&id).filter(|_| id != self.own && !self.is_alive(id))?;
        Some(peer.heard_ns).filter(|at_ns| *at_ns > 0)
    }

    pub fn boot_id(&self, id: NodeId) -> Option<u64> {
        self.peers.get(&id)?.boot_id
    }

    /// Since when the peer is reachable.
    pub fn connected_ns(&self, id: NodeId) -> Option<u64> {
        self.peers.get(&id).filter(|peer| peer.is_reachable).map(|peer| peer.connected_ns)
    }

    pub fn disconnected_ns(&self, id: NodeId) -> u64 {
        self.peers.get(&id).map_or(0, |peer| peer.disconnected_ns)
    }

    /// Records that a peer was heard. Returns whether a member thereby became alive.
    pub fn heard(&mut self, id: NodeId, now_ns: u64) -> bool {
        let peer = self.peers.entry(id).or_default();
        peer.heard_ns = now_ns;
        if (peer.is_reachable && !peer.is_silent) || id == self.own || self.roster.node(id).is_none() {
            return false;
        }
        if !peer.is_reachable {
            peer.connected_ns = now_ns;
        }
        peer.is_reachable = true;
        peer.is_silent = false;
        true
    }

    /// The peer may come back as another process or release, so only its distance and silence are remembered.
    pub fn disconnected(&mut self, id: NodeId, now_ns: u64) {
        self.forget_impairment(id);
        self.builds.forget(id);
        self.clock.witnesses.invalidate(id);
        let is_alive = self.is_alive(id);
        let peer = self.peers.entry(id).or_default();
        let heard_ns = if is_alive { now_ns } else { peer.heard_ns };
        let round_trip = core::mem::take(&mut peer.round_trip);
        *peer = Peer { round_trip, heard_ns, disconnected_ns: now_ns, ..Peer::default() };
    }

    /// Gateways may outnumber the other nodes, and their clocks decide nothing.
    pub fn record_clock(&mut self, id: NodeId, wall_ms: u64, own: Context) {
        if self.gateways.contains(&id) {
            return;
        }
        let is_news = self.clock.witnesses.record(id, Context { wall_ms, ..own });
        if is_news {
            self.clock.consult_witnesses(own);
        }
    }

    /// Brings the cluster's time up to date, once in each batch.
    #[inline]
    pub fn keep_time(&mut self, catalog: &Catalog, own: Context) {
        if !self.clock.is_round_due(catalog, own.now_ns) {
            return self.clock.advance(own);
        }
        let members = self.roster.nodes().iter().map(Member::node_id);
        self.clock.witnesses.set_members(members.filter(|id| catalog.topology().counts_for_majority(*id)));
        self.clock.run_round(catalog, own);
    }

    /// A new gateway's clock can arrive before the catalog names it.
    fn set_gateways(&mut self, gateways: SortedSet<NodeId>) {
        gateways.iter().for_each(|id| self.clock.witnesses.forget(*id));
        self.gateways = gateways;
    }

    fn may_be_absent(&self, id: NodeId) -> bool {
        self.edges.contains(&id) || self.gateways.contains(&id)
    }

    pub fn with_known_clocks(&self) -> impl Iterator<Item = NodeId> {
        self.clock.witnesses.heard()
    }

    /// Records a ping, and returns the peer's previous boot id.
    pub fn record_ping(&mut self, id: NodeId, boot_id: u64, wants_frequent: bool) -> Option<u64> {
        self.overlay.record_boot_id(id, boot_id);
        let peer = self.peers.entry(id).or_default();
        peer.wants_frequent_pings = wants_frequent;
        peer.boot_id.replace(boot_id)
    }

    pub fn set_neighbors(&mut self, neighbors: SortedSet<NodeId>, now_ns: u64) {
        // A new neighbor was pinging rarely until now.
        for id in neighbors.difference(&self.neighbors) {
            self.peers.entry(*id).or_default().heard_ns = now_ns;
            self.overlay.restart_timeout(*id, now_ns);
        }
        self.neighbors = neighbors;
    }

    pub fn ping(&self, to: NodeId, wall_ms: u64, io: &mut dyn NodeIo) {
        let ping =
            Signal::Ping { boot_id: self.boot_id, wall_ms, wants_frequent: self.neighbors.contains(&to) };
        self.send(to, Traffic::Control, PeerFrame(Frame::Signal(ping)), io);
    }

    fn timed_ping(&mut self, to: NodeId, Context { now_ns, wall_ms }: Context, io: &mut dyn NodeIo) {
        let wants_frequent = self.neighbors.contains(&to);
        let timings = self.timings_for(to, now_ns);
        let ping = Signal::TimedPing { boot_id: self.boot_id, wall_ms, wants_frequent, timings };
        self.send(to, Traffic::Control, PeerFrame(Frame::Signal(ping)), io);
    }

    /// Sends one round of pings, and repeats version advertisements while an upgrade is pending.
    pub fn ping_round(&mut self, cluster_version: u32, context: Context, io: &mut dyn NodeIo) {
        self.ping_round += 1;
        let is_full_round = self.ping_round.is_multiple_of(RARE_PING_ROUNDS);
        self.clock.begin_ping_round(is_full_round);
        if cluster_version < self.versions.supported {
            self.repeat_advertisement(io);
        }
        let mut pinged = Vec::new();
        for id in self.others() {
            let peer = self.peers.get(&id);
            let is_urgent = peer.is_some_and(|peer| {
                peer.wants_frequent_pings || (peer.is_reachable && peer.boot_id.is_none())
            });
            let understands = Feature::PeerFrames.is_in(cluster_version) || self.boot_id(id).is_some();
            if understands && (is_full_round || is_urgent || self.neighbors.contains(&id)) {
                pinged.push(id);
            }
        }
        for id in &pinged {
            match Feature::SlowNodes.is_in(cluster_version) {
                true => self.timed_ping(*id, context, io),
                false => self.ping(*id, context.wall_ms, io),
            }
        }
        for (next, table) in self.overlay.tables(&pinged) {
            io.send(next, Traffic::Control, table);
        }
    }

    /// Marks and returns the peers whose pings have just become overdue.
    pub fn detect_silence(&mut self, now_ns: u64, timeout_ns: u64) -> Vec<NodeId> {
        let mut silent = Vec::new();
        for (id, peer) in &mut self.peers {
            let limit_ns =
                if self.neighbors.contains(id) { timeout_ns } else { RARE_PING_ROUNDS / 2 * timeout_ns };
            let limit_ns = limit_ns + SILENCE_ROUND_TRIPS * peer.round_trip.distance_ms() * MS;
            if peer.is_reachable && !peer.is_silent && now_ns.saturating_sub(peer.heard_ns) > limit_ns {
                peer.is_silent = true;
                silent.push(*id);
            }
        }
        silent
    }

    /// Sends the roster to one peer or to all. `joins` asks for this node to be admitted.
    pub fn send_roster(&self, to: Option<NodeId>, joins: Option<&Member>, io: &mut dyn NodeIo) {
        for peer in to.into_iter().chain(self.others().filter(|_| to.is_none())) {
            let message = PeerMessage::Members { roster: self.roster.clone(), joins: joins.cloned() };
            self.send(peer, Traffic::Control, PeerFrame(Frame::Advertisement(message, self.versions)), io);
        }
    }

    /// Tells the driver and all peers of a changed roster, including removed peers that are still connected. Returns the latter.
    pub fn announce_roster(&mut self, io: &mut dyn NodeIo) -> Vec<NodeId> {
        io.roster_changed(&self.roster);
        self.send_roster(None, None, io);
        let mut removed = Vec::new();
        for (id, peer) in &mut self.peers {
            if peer.is_reachable && self.roster.node(*id).is_none() {
                peer.is_reachable = false;
                removed.push(*id);
            }
        }
        for id in &removed {
            self.send_roster(Some(*id), None, io);
        }
        removed
    }

    pub fn record_versions(&mut self, id: NodeId, versions: Versions) {
        self.peers.entry(id).or_default().versions = versions;
    }

    /// Advertisements can be lost. One peer per round gets another, which keeps the traffic linear in the cluster's size.
    fn repeat_advertisement(&self, io: &mut dyn NodeIo) {
        let turn = self.ping_round % self.others().count().max(1) as u64;
        if let Some(peer) = self.others().nth(turn as usize) {
            self.send_roster(Some(peer), None, io);
        }
    }

    /// 0 while a member is disconnected or has advertised nothing. An absent edge or gateway does not count.
    fn lowest_advertised(&self, field: fn(Versions) -> u32) -> u32 {
        let advertised = |id| self.peers.get(&id).map_or(0, |peer| field(peer.versions));
        let counts = |id: &NodeId| !self.may_be_absent(*id) || self.is_alive(*id);
        self.others().filter(counts).map(advertised).fold(field(self.versions), u32::min)
    }

    /// Whether a signal of this feature may go to the peer. This is known before the catalog's first election.
    pub fn understands(&self, id: NodeId, feature: Feature, cluster_version: u32) -> bool {
        let supported = self.peers.get(&id).map_or(0, |peer| peer.versions.supported);
        feature.is_in(cluster_version.max(self.versions.directory.min(supported)))
    }

    /// The highest cluster version that all members are known to support.
    pub fn common_version(&self) -> u32 {
        self.lowest_advertised(|versions| versions.supported)
    }

    /// The highest version that all members' data directories are known to have.
    pub fn lowest_directory_version(&self) -> u32 {
        self.lowest_advertised(|versions| versions.directory)
    }

    /// Raises the directory's format as far as all members can follow. Until then the node can return to its previous release.
    pub fn raise_format_if_due(&mut self, cluster_version: u32, io: &mut dyn NodeIo) {
        if self.requested_format == self.versions.supported {
            return;
        }
        let version = self.common_version().max(cluster_version).min(self.versions.supported);
        if version > self.requested_format {
            self.requested_format = version;
            io.raise_format(version);
        }
    }

    /// The version that the data directory has on disk.
    pub fn directory_version(&self) -> u32 {
        self.versions.directory
    }

    pub fn format_raised(&mut self, version: u32, io: &mut dyn NodeIo) {
        assert!(version <= self.versions.supported, "the format is raised only on request");
        self.versions.directory = self.versions.directory.max(version);
        self.send_roster(None, None, io);
    }

    /// Adds a part of a large frame, and returns all parts once the frame is complete.
    pub(crate) fn assemble(&mut self, from: NodeId, part: Part, now_ns: u64) -> Option<Vec<Bytes>> {
        self.note_transfer(from, now_ns);
        self.peers.get_mut(&from)?.assembly.add(part)
    }

    /// Records that a large frame to or from the peer is making progress.
    pub(crate) fn note_transfer(&mut self, id: NodeId, now_ns: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.part_received_ns = now_ns;
        }
    }

    pub fn part_received_ns(&self, id: NodeId) -> u64 {
        self.peers.get(&id).map_or(0, |peer| peer.part_received_ns)
    }

    pub fn queue_heartbeat(&mut self, to: NodeId, group: GroupId, message: raft::Message) {
        self.heartbeats.entry(to).or_default().push((group, message));
    }

    pub fn send_heartbeats(&mut self, wall_ms: u64, io: &mut dyn NodeIo) {
        while let Some((to, mut lines)) = self.heartbeats.pop_first() {
            if lines.len() > HEARTBEATS_LIMIT {
                self.heartbeats.insert(to, lines.split_off(HEARTBEATS_LIMIT));
            }
            self.send(to, Traffic::Control, PeerMessage::Heartbeats { wall_ms, lines }.into(), io);
        }
    }
}
