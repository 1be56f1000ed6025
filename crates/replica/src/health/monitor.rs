//! Observes a replica for the operator and for the other modules: its changes of leader, its progress, its status and its readiness.
//!
//! Nothing here changes what the replica does. At each flush, [`Monitor`] compares the protocol's view with that of the last one.

use keypact_catalog::{CATALOG, PlacementState};
use keypact_data::{Partition, script};
use keypact_protocol::NodeId;
use keypact_shared::api::status::{GroupStatus, SeatStatus};
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::env::{Env, Shared};
use keypact_shared::wire::Token;
use keypact_support::units::MS;

use crate::checkpoints::snapshots::Snapshots;
use crate::health::report::{PeerReport, ReplicaReport};
use crate::protocols::adapter::{PeerProgress, View};
use crate::protocols::raft::seat_name;
use crate::protocols::readers::staleness::Staleness;
use crate::replica::Core;
use crate::requests::relocation::Ownership;

/// A replica that is behind counts as stalled after this many election timeouts without progress.
const STALL_TIMEOUTS: u64 = 10;

#[derive(Default)]
pub struct Monitor {
    /// The view at the last flush.
    flushed_view: View,
    /// The first term led in this boot.
    first_led_term: Option<u64>,
    /// Since when committed entries have been waiting with none applied.
    behind_since_ns: Option<u64>,
    pub(crate) operations: u64,
    /// The index and hash of the catalog or of a protocol's own state, when last requested.
    own_hash: Option<(u64, u64)>,
}

impl Monitor {
    pub fn first_led_term(&self) -> Option<u64> {
        self.first_led_term
    }

    pub(crate) fn begin_term(&mut self, term: u64) {
        self.first_led_term.get_or_insert(term);
    }

    #[inline]
    pub(crate) fn count_operation(&mut self) {
        self.operations += 1;
    }

    /// Notes that the replica is not stalled, although it may have applied no entry.
    pub(crate) fn note_progress(&mut self) {
        self.behind_since_ns = None;
    }

    /// Records the view of this flush, tells the router if that affects it, and returns the view of the last flush.
    pub(crate) fn replace_view(&mut self, view: View, shared: &mut Shared) -> View {
        let before = core::mem::replace(&mut self.flushed_view, view);
        let routing = |view: View| (view.leader, view.term, view.paused, view.reader, view.serves_stale);
        shared.routes_changed |= routing(view) != routing(before);
        before
    }

    /// Whether the last flush had this view.
    #[inline]
    pub(crate) fn has_seen(&self, view: View) -> bool {
        self.flushed_view == view
    }

    /// Takes account of the entries that were applied since the view `before`, and announces their keyspace events.
    pub(crate) fn follow_entries(&mut self, before: View, core: &Core, env: &mut Env<'_>) {
        let view = self.flushed_view;
        if view.applied != before.applied || view.applied >= view.commit {
            self.behind_since_ns = None;
        }
        if view.applied < view.commit {
            self.behind_since_ns.get_or_insert(env.now_ns());
        }
        let has_events = core.partition().is_some_and(Partition::has_events);
        let has_gossip_events = core.adapter.convergent_store().is_some_and(|store| store.has_events());
        if (view.applied != before.applied && has_events) || has_gossip_events {
            env.notify(Module::Session, Notice::KeyEvents { group: core.group });
        }
    }

    /// Hashes the state of the catalog or of a gossip replica, for the next report. A partition hashes itself at an entry.
    pub(crate) fn hash_own_state(&mut self, core: &Core, shared: &Shared) {
        self.own_hash = core.adapter.own_state().map(|state| (0, state.state_hash()));
        if core.group == CATALOG {
            let digest = script::digest(&shared.catalog.to_chunk());
            let digits = digest.iter().filter_map(|digit| char::from(*digit).to_digit(16));
            let hash = digits.fold(0, |hash: u64, digit| hash << 4 | u64::from(digit));
            self.own_hash = Some((shared.catalog.applied_index(), hash));
        }
    }

    /// For how long the replica has been behind without progress. `is_working` means that it waits for jobs.
    pub(crate) fn stalled_ms(&self, core: &Core, is_working: bool, shared: &Shared, now_ns: u64) -> u64 {
        let since_ns = self.behind_since_ns.filter(|_| core.adapter.own_state().is_none() && !is_working);
        let behind_ms = since_ns.map_or(0, |since_ns| now_ns.saturating_sub(since_ns) / MS);
        let is_starved = core.raft().is_some_and(|raft| raft.is_stalled(now_ns));
        behind_ms.max(u64::from(is_starved) * STALL_TIMEOUTS * shared.options.config.election_timeout_ms)
    }

    pub(crate) fn report(
        &self,
        core: &Core,
        staleness: &Staleness,
        is_working: bool,
        shared: &Shared,
        now_ns: u64,
    ) -> ReplicaReport {
        let view = core.view();
        let peers = core.adapter.peers();
        let keyspace =
            core.descriptor.as_ref().and_then(|descriptor| shared.catalog.keyspace(descriptor.keyspace));
        let peer_report = |peer: &PeerProgress| PeerReport {
            node: peer.node.0,
            voter: peer.voter,
            lag: view.commit.saturating_sub(peer.matched),
            stalled: core.raft().is_some_and(|raft| raft.is_peer_stalled(peer.node)),
        };
        let founding = if core.raft().is_none() && core.group == CATALOG { "etcd" } else { "raft" };
        let staleness_ns = staleness
            .age_ns(shared, now_ns)
            .filter(|_| !core.leads())
            .or_else(|| core.adapter.staleness_ns(now_ns));
        ReplicaReport {
            group: core.group.0,
            keyspace: shared.keyspace_name(core.group).to_owned(),
            partition: shared.partition_number(core.group).map(|(number, _)| number as u32),
            database: keyspace.map_or(0, |keyspace| shared.catalog.databases().number_of(keyspace)),
            copy: shared.unrouted_copy(core.group),
            replication: core.descriptor.as_ref().map_or(founding, |group| group.policy.replication.name()),
            role: view.role,
            term: view.term,
            leader: view.leader.map(|leader| leader.0),
            last: view.last,
            commit: view.commit,
            applied: view.applied,
            lag: lag(&peers, core, shared),
            stalled_ms: self.stalled_ms(core, is_working, shared, now_ns),
            staleness_ms: staleness_ns.map(|ns| ns / MS),
            keys: core.keys(),
            expires: match core.statistics() {
                Some(statistics) => statistics.expires,
                None => core.adapter.own_state().map_or(0, |state| state.expires()),
            },
            bytes: core.memory_bytes(),
            operations: self.operations,
            peers: peers.iter().map(peer_report).collect(),
            state_hash: match core.partition.summary() {
                Some(summary) => summary.finished_hash,
                None => self.own_hash,
            },
        }
    }
}

/// An edge node may be away, so it does not count.
fn lag(peers: &[PeerProgress], core: &Core, shared: &Shared) -> u64 {
    match peers
        .iter()
        .filter(|peer| !shared.catalog.locations().is_edge(peer.node))
        .map(|peer| peer.matched)
        .min()
    {
        Some(matched) => core.view.last.saturating_sub(matched),
        None if core.adapter.own_state().is_some() => 0,
        None => core.view.commit.saturating_sub(core.applied_index()),
    }
}

/// At the leader, the number of followers that have this write. For the default token, the number of connected followers.
pub fn count_copies(token: Token, core: &Core, ownership: &Ownership, shared: &Shared) -> Option<u64> {
    // Only Raft and chain guarantee that an index keeps its entry across terms.
    let is_lost = token.index > 0 && core.adapter.has_lost(token.term, token.index);
    let index = token.index.max(ownership.filled_index().min(core.view.commit));
    let has_copy =
        |peer: &&PeerProgress| peer.matched >= index && shared.peers.is_alive(peer.node) && !is_lost;
    core.leads().then(|| {
        let peers = core.adapter.peers();
        let holders = peers.iter().filter(has_copy).map(|peer| peer.node);
        shared.catalog.locations().count_further_copies(core.node, holders) as u64
    })
}

pub fn replica_status(core: &Core, shared: &Shared) -> GroupStatus {
    let view = core.view();
    let peers = core.adapter.peers();
    let seat = |node: NodeId, incarnation: u64, seat: &'static str| {
        let own = (core.leads() && node == core.node).then_some(0);
        let peer =
            peers.iter().find(|peer| peer.node == node).map(|peer| view.last.saturating_sub(peer.matched));
        SeatStatus { node: node.0, incarnation, seat, missing: own.or(peer) }
    };
    let placements = core.descriptor.iter().flat_map(|descriptor| &descriptor.replicas);
    let members = match core.raft() {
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
            .map(|placement| seat(placement.node, placement.incarnation.0, placement_name(placement.state)))
            .collect(),
    };
    GroupStatus {
        name: shared.keyspace_name(core.group).to_owned(),
        term: view.term,
        leader: view.leader.map(|leader| leader.0),
        commit: view.commit,
        applied: view.applied,
        lag: lag(&peers, core, shared),
        tail_bytes: core.raft().map_or(view.log_bytes, |raft| raft.tail().len_bytes()) as u64,
        members,
    }
}

/// Why this replica makes its node unready, if it does.
pub(crate) fn unready_reason(
    stalled_ms: u64,
    core: &Core,
    ownership: &Ownership,
    snapshots: &Snapshots,
    shared: &Shared,
) -> Option<String> {
    let is_stalled = stalled_ms >= STALL_TIMEOUTS * shared.options.config.election_timeout_ms;
    let is_member = core.raft().is_none_or(|raft| raft.seat().is_some()) && core.tracks_leader();
    (is_stalled && is_member && !core.is_bypassed && ownership.is_in_service()).then(|| {
        let name = shared.partition_name(core.group);
        let state = if snapshots.is_installing() { "its snapshot has stalled" } else { "is not catching up" };
        format!("the replica of {name} is behind and {state}")
    })
}

fn placement_name(state: PlacementState) -> &'static str {
    match state {
        PlacementState::Joining => "learner",
        PlacementState::Active => "voter",
        PlacementState::Leaving => "leaving",
    }
}

/// Logs a change of leader. Every gossip replica leads, so it has none.
pub(crate) fn log_election(before: View, core: &Core, env: &mut Env<'_>) {
    let group = core.group;
    let term = core.view.term;
    match (before.leader, core.view.leader) {
        _ if core.adapter.own_state().is_some() => {}
        (_, Some(_)) if core.leads() => {
            env.log_group("election", group, format_args!("this node is the leader in term {term}"))
        }
        (_, Some(NodeId(new))) => {
            env.log_group("election", group, format_args!("node {new} is the leader in term {term}"))
        }
        (Some(NodeId(old)), None) => {
            env.log_group("election", group, format_args!("node {old} is no longer the leader"))
        }
        (None, None) => {}
    }
}
