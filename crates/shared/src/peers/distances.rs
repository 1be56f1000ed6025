//! Probes the round trips to the peers, which the timeouts follow (`docs/decisions/0067-timeouts-follow-round-trips.md`).

use keypact_catalog::{Catalog, Feature, Member};
use keypact_protocol::NodeId;
use keypact_support::units::MS;

use super::{Peers, RARE_PING_ROUNDS};
use crate::api::io::{NodeIo, Traffic};
use crate::wire::{Frame, PeerFrame, Signal};

/// A measured peer that shares no group with this node is probed once in this many ping rounds.
const RARE_PROBE_ROUNDS: u64 = 5 * RARE_PING_ROUNDS;

impl Peers {
    /// The least recent round trip, once it has been measured.
    pub fn round_trip_ns(&self, id: NodeId) -> Option<u64> {
        self.peers.get(&id)?.round_trip.estimate_ns()
    }

    /// The round trip that timeouts must allow for: 0 for this node, and for a peer that is close or not measured yet.
    pub fn distance_ms(&self, id: NodeId) -> u64 {
        self.peers.get(&id).map_or(0, |peer| peer.round_trip.distance_ms())
    }

    /// The longest distance to one of these nodes, not counting edges and gateways.
    pub fn farthest_ms(&self, nodes: impl Iterator<Item = NodeId>) -> u64 {
        nodes.filter(|id| !self.may_be_absent(*id)).map(|id| self.distance_ms(id)).max().unwrap_or(0)
    }

    /// What to add to a timeout for an exchange with this peer, so that it outlasts the repeated loss of a packet.
    pub fn patience_ms(&self, id: NodeId) -> u64 {
        super::PATIENCE_ROUND_TRIPS * self.distance_ms(id)
    }

    /// What to add to a timeout for work that may involve any nodes but edges, such as a failover.
    pub fn cluster_patience_ms(&self) -> u64 {
        self.distance_patience_ms() + self.delays.patience_ms()
    }

    /// The part of that which is due to distance.
    pub fn distance_patience_ms(&self) -> u64 {
        2 * super::PATIENCE_ROUND_TRIPS * self.durable_distance_ms
    }

    /// The catalog's longest distance, as this node would know it after a crash.
    pub fn durable_distance_ms(&self) -> u64 {
        self.durable_distance_ms
    }

    /// Changes whenever one of the distances does.
    pub fn distance_revision(&self) -> u64 {
        self.distance_revision
    }

    /// The round trips that rest on enough samples for the catalog to record them, by node id.
    pub fn settled_round_trips_ms(&self) -> impl Iterator<Item = (u64, u64)> {
        let settled = self.peers.iter().filter(|(_, peer)| peer.round_trip.is_settled());
        settled.filter_map(|(id, peer)| Some((id.0, (peer.round_trip.estimate_ns()? + MS / 2) / MS)))
    }

    /// Takes the edges, the gateways and the longest distance from a catalog that the manifest has on disk.
    pub fn follow_durable_catalog(&mut self, catalog: &Catalog) {
        if self.catalog_revision != catalog.revision() {
            self.catalog_revision = catalog.revision();
            self.edges = self.others().filter(|id| catalog.locations().is_edge(*id)).collect();
            self.set_gateways(catalog.gateways().map(Member::node_id).collect());
            self.durable_distance_ms = catalog.distances().longest_ms();
            self.distance_revision += 1;
        }
    }

    /// Sends the probes of one ping round. It does not wait for the catalog, whose first election may need the result.
    pub fn probe_round(&self, cluster_version: u32, now_ns: u64, io: &mut dyn NodeIo) {
        for (id, peer) in self.peers.iter().filter(|(_, peer)| peer.is_reachable && !peer.is_silent) {
            let rounds = if self.neighbors.contains(id) { RARE_PING_ROUNDS } else { RARE_PROBE_ROUNDS };
            let is_due = !peer.round_trip.is_settled() || self.ping_round.is_multiple_of(rounds);
            if is_due && self.understands(*id, Feature::Distances, cluster_version) {
                let probe = Signal::Probe { boot_id: self.boot_id, sent_ns: now_ns };
                self.send(*id, Traffic::Control, PeerFrame(Frame::Signal(probe)), io);
            }
        }
    }

    pub fn record_echo(&mut self, id: NodeId, boot_id: u64, sent_ns: u64, now_ns: u64) {
        if let Some(peer) = self.peers.get_mut(&id).filter(|_| boot_id == self.boot_id && sent_ns <= now_ns) {
            self.clock.witnesses.record_echo(id, sent_ns);
            let before_ms = peer.round_trip.distance_ms();
            peer.round_trip.record(now_ns - sent_ns, now_ns);
            if peer.round_trip.distance_ms() != before_ms {
                self.distance_revision += 1;
            }
        }
    }
}
