//! Finds the node that serves a group.
//!
//! A local replica knows its leader. For other groups the router guesses, starting from the descriptor, and learns from redirects.
//! Every gossip replica leads, so the first guess for such a group is the nearest.

use keypact_catalog::{Catalog, DEFAULT, Feature, GroupDescriptor, Placement, PlacementState, ReadPolicy};
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{Groups, Replica};
use keypact_shared::env::Shared;
use keypact_support::plant::NodeBug;
use keypact_support::table::Table;

/// Where commands are forwarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Target {
    pub(crate) node: NodeId,
    /// The group's term, or 0 if the leader is a guess.
    pub(crate) term: u64,
    /// The process that is addressed; `None` at cluster version 1, where the term serves that purpose.
    pub(crate) boot_id: Option<u64>,
}

impl Target {
    /// `None` if a command sent now would probably be lost, and end as uncertain for nothing.
    pub(crate) fn of(
        node: NodeId,
        term: u64,
        group: GroupId,
        groups: &Groups,
        shared: &Shared,
    ) -> Option<Target> {
        let boot_id = shared.peers.boot_id(node);
        // After a reconnect the peer may be a new process, so at version 1 it must first speak as the leader again.
        let is_confirmed = || {
            let raft = groups
                .get(group)
                .filter(|_| group == DEFAULT && !shared.catalog.supports(Feature::PeerFrames))?
                .core
                .raft()?;
            Some(raft.leader_heard_ns() > shared.peers.disconnected_ns(node))
        };
        (shared.peers.is_alive(node) && (boot_id.is_some() || is_confirmed() == Some(true)))
            .then_some(Target { node, term, boot_id })
    }
}

/// No group has a leader before this term.
const FIRST_TERM: u64 = 1;

/// How far another node is. The fields are in the order of their weight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Distance {
    /// It is no core of this node's service. A sibling's replica counts as a local one.
    pub(crate) is_remote: bool,
    /// It is the edge node of another site.
    is_foreign_edge: bool,
    /// To its region.
    round_trip_ms: u32,
}

impl Distance {
    const UNKNOWN: Distance = Distance { is_remote: true, is_foreign_edge: false, round_trip_ms: u32::MAX };
}

#[derive(Debug, Default)]
pub(crate) struct Leaders {
    /// The guess, and the leader that the descriptor named at the time.
    guesses: Table<GroupId, (NodeId, Option<NodeId>)>,
    /// The term that the last redirect for a group named.
    terms: Table<GroupId, u64>,
    revision: u64,
    /// From this node to each member; empty if there are no regions, and this node has no siblings.
    distances: Table<NodeId, Distance>,
    /// The results of [`Leaders::target_in_burst`] for the burst with the number `burst`.
    targets: Table<GroupId, (Target, Option<u64>)>,
    burst: u64,
}

impl Leaders {
    /// The leader and its term, or a guess and 0.
    pub(crate) fn leader(&self, group: GroupId, groups: &Groups, shared: &Shared) -> Option<(NodeId, u64)> {
        if let Some(replica) =
            groups.get(group).filter(|replica| replica.core.tracks_leader() || replica.core.leads())
        {
            let view = replica.core.view();
            return view.leader.map(|leader| (leader, view.term));
        }
        let descriptor = shared.catalog.group(group)?;
        if descriptor.keeps_own_state() && awaits_own_replica(descriptor, groups, shared) {
            return None;
        }
        let guess =
            self.guesses.get(&group).filter(|(_, named)| *named == descriptor.leader).map(|(node, _)| *node);
        let members = descriptor.replicas.iter().map(|placement| placement.node);
        let nearest =
            self.nearest(descriptor.replicas.iter().filter(|_| descriptor.keeps_own_state()), shared);
        let mut candidates = guess.into_iter().chain(descriptor.leader).chain(nearest).chain(members);
        candidates.find(|node| shared.peers.is_alive(*node)).map(|node| (node, 0))
    }

    /// The leader and the [term to name](Leaders::term_for), if all plain commands for the group go to that other node.
    #[inline(always)]
    pub(crate) fn target_in_burst(
        &mut self,
        group: GroupId,
        groups: &Groups,
        shared: &Shared,
    ) -> Option<(Target, Option<u64>)> {
        if self.burst != shared.burst.number() {
            self.burst = shared.burst.number();
            self.targets.clear();
        }
        self.targets.get(&group).copied().or_else(|| self.add_target(group, groups, shared))
    }

    #[inline(never)]
    fn add_target(
        &mut self,
        group: GroupId,
        groups: &Groups,
        shared: &Shared,
    ) -> Option<(Target, Option<u64>)> {
        let descriptor = shared.catalog.group(group)?;
        if matches!(descriptor.policy.reads, ReadPolicy::Stale | ReadPolicy::Any)
            || !groups.get(group).is_none_or(Replica::defers_to_leader)
        {
            return None;
        }
        let (leader, term) = self.leader(group, groups, shared)?;
        let target = Target::of(leader, term, group, groups, shared)?;
        let found = (target, self.term_for(descriptor, target, &shared.catalog));
        self.targets.insert(group, found);
        Some(found)
    }

    /// The term for which commands are sent to `target`. It is never one that has yet to begin, so a write that is delayed across a change
    /// of leader is refused. Gossip has no terms.
    #[inline]
    pub(crate) fn term_for(&self, group: &GroupDescriptor, target: Target, catalog: &Catalog) -> Option<u64> {
        let is_named = catalog.supports(Feature::ForwardedTerms)
            && !group.keeps_own_state()
            && !NodeBug::DelayedWriteAccepted.is_planted();
        is_named.then(|| target.term.max(self.terms.get(&group.id).copied().unwrap_or(FIRST_TERM)))
    }

    /// A replica that knows the leader has named its term in a redirect.
    pub(crate) fn learn_term(&mut self, group: GroupId, term: u64) {
        self.terms.insert(group, term);
    }

    pub(crate) fn distance(&self, node: NodeId) -> Distance {
        self.distances.get(&node).copied().unwrap_or(Distance::UNKNOWN)
    }

    /// The nearest live peer that has the data; `None` if no peer is nearer than another.
    #[inline]
    pub(crate) fn nearest<'a>(
        &self,
        copies: impl Iterator<Item = &'a Placement>,
        shared: &Shared,
    ) -> Option<NodeId> {
        if self.distances.is_empty() {
            return None;
        }
        let serving =
            copies.filter(|copy| copy.state != PlacementState::Joining && shared.peers.is_alive(copy.node));
        serving.map(|copy| copy.node).min_by_key(|node| self.distance(*node))
    }

    /// `from` refused a command and named `leader`. If that is of no use, the next member is tried.
    pub(crate) fn redirected(
        &mut self,
        group: GroupId,
        from: NodeId,
        leader: Option<NodeId>,
        shared: &Shared,
    ) {
        let Some(descriptor) = shared.catalog.group(group) else { return };
        let members = descriptor.replicas.iter().map(|placement| placement.node);
        let following = members.clone().skip_while(|node| *node != from).skip(1).chain(members);
        if let Some(node) = leader.into_iter().chain(following).find(|node| shared.peers.is_alive(*node)) {
            self.guesses.insert(group, (node, descriptor.leader));
        }
    }

    pub(crate) fn follow_catalog(&mut self, shared: &Shared) {
        let catalog = &shared.catalog;
        let own = shared.options.location.region();
        if !self.distances.is_empty() {
            // A nearer gossip replica may serve again.
            self.guesses
                .retain(|group, _| !catalog.group(*group).is_some_and(|group| group.keeps_own_state()));
        }
        if self.revision == catalog.revision() {
            return;
        }
        self.revision = catalog.revision();
        self.guesses.retain(|group, (node, _)| {
            catalog.group(*group).is_some_and(|group| group.placement(*node).is_some())
        });
        self.terms.retain(|group, _| catalog.group(*group).is_some());
        let own_id = shared.options.config.id;
        let distance = |node: NodeId| {
            let region = catalog.locations().region_of(node);
            Distance {
                is_remote: !catalog.locations().are_siblings(node, own_id),
                is_foreign_edge: catalog.locations().is_edge(node) && region != own,
                round_trip_ms: catalog.distances().round_trip_ms(own, region).unwrap_or(u32::MAX),
            }
        };
        let is_core = catalog.locations().core_of(own_id).is_some();
        let members = if catalog.locations().has_regions() || is_core { catalog.nodes() } else { &[] };
        self.distances =
            members.iter().map(|member| (member.node_id(), distance(member.node_id()))).collect();
    }
}

/// Whether this node is a returning edge that has yet to create its replica of the group. Only that replica will have the writes of this
/// node's clients, so no other may serve them.
fn awaits_own_replica(group: &GroupDescriptor, groups: &Groups, shared: &Shared) -> bool {
    let own_id = shared.options.config.id;
    group.placement(own_id).is_some()
        && groups.get(group.id).is_none()
        && shared.catalog.topology().relocations().edges_owing_to(group.id).contains(&own_id)
}
