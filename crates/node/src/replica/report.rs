//! A replica's status, lag and readiness.

use super::Replica;
use super::adapter::PeerProgress;
use super::raft::seat_name;
use crate::catalog::PlacementState;
use crate::env::{MS, Shared};
use crate::wire::Token;
use crate::{GroupStatus, PeerReport, ReplicaReport, SeatStatus};

/// A replica that is behind counts as stalled after this many election timeouts without progress.
const STALL_TIMEOUTS: u64 = 10;

impl Replica {
    /// An edge node may be away, so it does not count.
    fn lag(&self, peers: &[PeerProgress], shared: &Shared) -> u64 {
        match peers.iter().filter(|peer| !shared.catalog.is_edge(peer.node)).map(|peer| peer.matched).min() {
            Some(matched) => self.view.last.saturating_sub(matched),
            None if self.adapter.own_state().is_some() => 0,
            None => self.view.commit.saturating_sub(self.applied_index()),
        }
    }

    pub(crate) fn statistics(&self) -> Option<keypact_data::Statistics> {
        self.partition.summary().map(|summary| summary.statistics)
    }

    pub(crate) fn keys(&self) -> u64 {
        match self.statistics() {
            Some(statistics) => statistics.keys,
            None => self.adapter.own_state().map_or(0, |state| state.keys()),
        }
    }

    fn staleness_ns(&self, now_ns: u64) -> Option<u64> {
        self.staleness.age_ns(now_ns).filter(|_| !self.leads()).or_else(|| self.adapter.staleness_ns(now_ns))
    }

    fn stalled_ms(&self, shared: &Shared, now_ns: u64) -> u64 {
        let since_ns =
            self.behind_since_ns.filter(|_| self.adapter.own_state().is_none() && !self.is_working(now_ns));
        let behind_ms = since_ns.map_or(0, |since_ns| now_ns.saturating_sub(since_ns) / MS);
        let is_starved = self.raft().is_some_and(|raft| raft.is_stalled(now_ns));
        behind_ms.max(u64::from(is_starved) * STALL_TIMEOUTS * shared.options.config.election_timeout_ms)
    }

    /// Why this replica makes its node unready, if it does.
    pub(crate) fn unready_reason(&self, shared: &Shared, now_ns: u64) -> Option<String> {
        let is_stalled =
            self.stalled_ms(shared, now_ns) >= STALL_TIMEOUTS * shared.options.config.election_timeout_ms;
        let is_member = self.raft().is_none_or(|raft| raft.seat().is_some()) && self.tracks_leader();
        (is_stalled && is_member && !self.is_bypassed && self.is_in_service()).then(|| {
            let name = shared.partition_name(self.group);
            let state = if self.is_installing() { "its snapshot has stalled" } else { "is not catching up" };
            format!("the replica of {name} is behind and {state}")
        })
    }

    /// At the leader, the number of followers that have this write. For the default token, the number of connected followers.
    pub(crate) fn copies(&self, token: Token, shared: &Shared) -> Option<u64> {
        // Only Raft and chain guarantee that an index keeps its entry across terms.
        let is_lost = token.index > 0 && self.adapter.has_lost(token.term, token.index);
        let index = token.index.max(self.filled_index().min(self.view.commit));
        let has_copy =
            |peer: &&PeerProgress| peer.matched >= index && shared.peers.is_alive(peer.node) && !is_lost;
        self.leads().then(|| self.adapter.peers().iter().filter(has_copy).count() as u64)
    }

    /// Whether this replica has the write on disk, in its log or in a checkpoint.
    pub(crate) fn has_synced(&self, token: Token) -> bool {
        let Some(tail) = self.adapter.tail().filter(|tail| tail.durable_index() >= token.index) else {
            return false;
        };
        // Before it has followed the write's leader, a replica may have another entry at that index.
        let is_applied = self.applied_index() >= token.index && self.view.term >= token.term;
        (token.index == 0 && !self.awaits_import())
            || (token.index > 0
                && (is_applied || tail.term_at(token.index) == Some(token.term))
                && !self.adapter.has_lost(token.term, token.index))
    }

    pub(crate) fn report(&self, shared: &Shared, now_ns: u64) -> ReplicaReport {
        let (view, peers) = (self.view(), self.adapter.peers());
        let keyspace =
            self.descriptor.as_ref().and_then(|descriptor| shared.catalog.keyspace(descriptor.keyspace));
        let peer_report = |peer: &PeerProgress| PeerReport {
            node: peer.node.0,
            voter: peer.voter,
            lag: view.commit.saturating_sub(peer.matched),
            stalled: self.raft().is_some_and(|raft| raft.is_peer_stalled(peer.node)),
        };
        let founding = if self.raft().is_none() && self.group == crate::CATALOG { "etcd" } else { "raft" };
        ReplicaReport {
            group: self.group.0,
            keyspace: shared.keyspace_name(self.group).to_owned(),
            partition: shared.partition_number(self.group).map(|(number, _)| number as u32),
            database: keyspace.map_or(0, |keyspace| shared.catalog.database_of(keyspace)),
            copy: shared.unrouted_copy(self.group),
            replication: self.descriptor.as_ref().map_or(founding, |group| group.policy.replication.name()),
            role: view.role,
            term: view.term,
            leader: view.leader.map(|leader| leader.0),
            last: view.last,
            commit: view.commit,
            applied: view.applied,
            lag: self.lag(&peers, shared),
            stalled_ms: self.stalled_ms(shared, now_ns),
            staleness_ms: self.staleness_ns(now_ns).map(|ns| ns / MS),
            keys: self.keys(),
            expires: match self.statistics() {
                Some(statistics) => statistics.expires,
                None => self.adapter.own_state().map_or(0, |state| state.expires()),
            },
            bytes: self.memory_bytes(),
            operations: self.operations,
            peers: peers.iter().map(peer_report).collect(),
            state_hash: match self.partition.summary() {
                Some(summary) => summary.finished_hash,
                None => self.maintenance.own_hash,
            },
        }
    }

    /// A hash of the data as applied now. O(data).
    pub(crate) fn state_hash(&self) -> Option<u64> {
        let own = self.adapter.own_state().map(|state| state.state_hash());
        own.or_else(|| self.partition().map(|partition| partition.state_hash()))
    }

    pub(crate) fn status(&self, shared: &Shared) -> GroupStatus {
        let (view, peers) = (self.view(), self.adapter.peers());
        let seat = |node: keypact_protocol::NodeId, incarnation: u64, seat: &'static str| {
            let own = (self.leads() && node == self.node).then_some(0);
            let peer = peers
                .iter()
                .find(|peer| peer.node == node)
                .map(|peer| view.last.saturating_sub(peer.matched));
            SeatStatus { node: node.0, incarnation, seat, missing: own.or(peer) }
        };
        let placements = self.descriptor.iter().flat_map(|descriptor| &descriptor.replicas);
        let members = match self.raft() {
            Some(raft) => {
                let members = raft.membership().members().iter().map(|member| {
                    // Raft knows generations; the status names directories.
                    let placement = placements.clone().find(|placement| {
                        (placement.node, placement.generation) == (member.id, member.incarnation)
                    });
                    seat(
                        member.id,
                        placement.map_or(member.incarnation, |placement| placement.incarnation).0,
                        seat_name(member.seat),
                    )
                });
                members.collect()
            }
            None => placements
                .map(|placement| {
                    seat(placement.node, placement.incarnation.0, placement_name(placement.state))
                })
                .collect(),
        };
        GroupStatus {
            name: shared.keyspace_name(self.group).to_owned(),
            term: view.term,
            leader: view.leader.map(|leader| leader.0),
            commit: view.commit,
            applied: view.applied,
            lag: self.lag(&peers, shared),
            tail_bytes: self.raft().map_or(view.log_bytes, |raft| raft.tail().len_bytes()) as u64,
            members,
        }
    }
}

fn placement_name(state: PlacementState) -> &'static str {
    match state {
        PlacementState::Joining => "learner",
        PlacementState::Active => "voter",
        PlacementState::Leaving => "leaving",
    }
}
