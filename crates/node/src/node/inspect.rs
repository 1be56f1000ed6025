//! Read-only views of a node.

use std::collections::BTreeSet;

use keypact_coordination::raft::{Raft, Seat};
use keypact_data::Partition;
use keypact_protocol::{Context, GroupId, Incarnation, NodeId};

use super::Node;
use crate::catalog::{DEFAULT_KEYSPACE, Feature, PlacementState};
use crate::health::Quorum;
use crate::replica::Replica;
use crate::{
    CATALOG, Catalog, Counters, DEFAULT, GoneStatus, Member, NodeConfig, NodeOptions, NodeStatus, Role,
    Roster, Status,
};

impl Node {
    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.config().id
    }

    /// The node's identity, timeouts and limits.
    #[must_use]
    pub fn config(&self) -> &NodeConfig {
        &self.shared.options.config
    }

    /// All of the node's settings.
    #[must_use]
    pub fn options(&self) -> &NodeOptions {
        &self.shared.options
    }

    /// Counts since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.shared.counters
    }

    /// Why the node has stopped, if it has: continuing would let its replicas diverge. It then ignores all events, and the driver must exit.
    #[must_use]
    pub fn fatal(&self) -> Option<&str> {
        self.shared.fatal.as_deref()
    }

    /// The newest catalog known here.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.shared.catalog
    }

    /// The cluster version, as far as known here.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.catalog().version()
    }

    /// Whether the cluster version has keyspaces and numbered databases.
    #[doc(hidden)]
    #[must_use]
    pub fn has_keyspaces(&self) -> bool {
        self.catalog().supports(Feature::Keyspaces)
    }

    /// The cluster's current and removed members, as far as known here.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        self.shared.peers.roster()
    }

    /// Nodes that ask to be admitted and that the catalog does not know. Only an operator can admit them.
    #[must_use]
    pub fn asking(&self) -> &[Member] {
        self.controller().asking()
    }

    /// Whether this incarnation of the node was removed from the cluster.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.roster().is_gone(self.id(), self.config().incarnation)
    }

    /// Removed nodes that are still members of a Raft group, which may need their votes to remove them.
    #[must_use]
    pub fn needed(&self) -> Vec<(NodeId, Incarnation)> {
        self.plane.groups.removed_members(self.roster())
    }

    #[cfg(test)]
    pub(crate) fn plane(&self) -> &crate::data_plane::DataPlane {
        &self.plane
    }

    /// The protocol of a local Raft replica.
    #[must_use]
    pub fn raft(&self, group: GroupId) -> Option<&Raft> {
        self.plane.groups.get(group)?.raft()
    }

    /// Loads the entries of keys that are about to be read into the processor's cache, if this node leads their partition. This is only a hint.
    pub fn prefetch(&self, database: u8, keys: &[&[u8]]) {
        let (catalog, groups) = (self.catalog(), &self.plane.groups);
        let Some(group) = catalog.sole_group(database) else {
            return groups
                .prefetch(keys.iter().filter_map(|key| Some((catalog.resolve(database, key)?, *key))));
        };
        if let Some(partition) =
            groups.get(group).filter(|replica| replica.leads()).and_then(Replica::partition)
        {
            keypact_data::Partition::look_ahead_across(keys.iter().map(|key| (partition, *key)));
        }
    }

    /// While [`Node::log_may_wait`]: how many more writes the node expects before it syncs.
    #[doc(hidden)]
    #[must_use]
    pub fn awaited_writes(&self) -> u64 {
        self.plane.groups.awaited_writes()
    }

    /// How often this node has sent a client's command again because its outcome was unknown.
    #[doc(hidden)]
    #[must_use]
    pub fn resent_commands(&self) -> u64 {
        self.shared.resent_count
    }

    /// This node's seat in a Raft group.
    #[must_use]
    pub fn seat(&self, group: GroupId) -> Option<Seat> {
        self.raft(group)?.seat()
    }

    /// Whether the node is a full member of every group that it is meant to be in, by configurations known to be committed.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let votes =
            |raft: &Raft| raft.seat() == Some(Seat::Voter) && raft.commit_index() >= raft.membership_index();
        let must_vote = |replica: &&Replica| replica.group() != CATALOG || self.catalog().is_voter(self.id());
        let mut placed = self.catalog().placed_on(self.id(), self.config().incarnation);
        (!self.catalog().supports(Feature::Keyspaces) || self.is_admitted())
            && placed.all(|(group, placement)| {
                placement.state != PlacementState::Joining && self.plane.groups.get(group.id).is_some()
            })
            && self.plane.groups.iter().filter(must_vote).filter_map(Replica::raft).all(votes)
    }

    fn is_admitted(&self) -> bool {
        self.catalog()
            .roster()
            .node(self.id())
            .is_some_and(|own| own.incarnation == self.config().incarnation.0)
    }

    /// The data of group 2, which is keyspace `default` unless the cluster was founded with another policy. Empty if it is not hosted here.
    #[must_use]
    pub fn partition(&self) -> &Partition {
        self.plane
            .groups
            .get(DEFAULT)
            .and_then(Replica::partition)
            .unwrap_or(self.plane.lifecycle.empty_partition())
    }

    /// The data of the local replicas, by group. Gossip replicas have no [`Partition`].
    pub fn partitions(&self) -> impl Iterator<Item = (GroupId, &Partition)> {
        self.plane.groups.iter().filter_map(|replica| Some((replica.group(), replica.partition()?)))
    }

    /// The figures of the local partitions, including those that are lent to jobs.
    #[doc(hidden)]
    pub fn partition_statistics(&self) -> impl Iterator<Item = (GroupId, keypact_data::Statistics)> {
        self.plane.groups.iter().filter_map(|replica| {
            Some((
                replica.group(),
                replica.core.statistics().or_else(|| replica.core.adapter.gossip()?.statistics())?,
            ))
        })
    }

    /// Whether a move is taking the group's replica away from this node.
    #[doc(hidden)]
    #[must_use]
    pub fn is_leaving(&self, group: GroupId) -> bool {
        let placement = self.catalog().group(group).and_then(|descriptor| descriptor.placement(self.id()));
        placement.is_some_and(|placement| placement.state == crate::catalog::PlacementState::Leaving)
    }

    /// Whether a job has the group's partition, which [`Node::partition`] and [`Node::partitions`] then leave out.
    #[doc(hidden)]
    #[must_use]
    pub fn is_lent(&self, group: GroupId) -> bool {
        self.plane.groups.get(group).is_some_and(|replica| replica.core.is_lent())
    }

    /// Whether a read may have a very large reply, as far as the local replicas show.
    #[doc(hidden)]
    #[must_use]
    pub fn is_long_read(&self, database: u8, command: &keypact_data::Command) -> bool {
        const LONG_NS: u64 = 5_000_000;
        let Some(key) = command.keys().next() else { return keypact_data::is_listing(command) };
        let replica =
            self.shared.catalog.resolve(database, key).and_then(|group| self.plane.groups.get(group));
        replica.is_some_and(|replica| {
            replica.core.is_lent()
                || replica
                    .partition()
                    .is_some_and(|partition| partition.estimates().cost_ns(command) >= LONG_NS)
        })
    }

    /// About the most memory that the reply to a read takes, as far as the local replica of its first key shows. It is 0 below 1 MiB.
    #[doc(hidden)]
    #[must_use]
    pub fn expected_reply_bytes(&self, database: u8, command: &keypact_data::Command) -> usize {
        let group = command.keys().next().and_then(|key| self.shared.catalog.resolve(database, key));
        let partition = group.and_then(|group| self.plane.groups.get(group)?.partition());
        let cost_ns = partition.map_or(0, |partition| {
            partition.estimates().cost_ns(command) + partition.storage().needs(command).bytes()
        });
        crate::jobs::ReplyMemory::expected_bytes(cost_ns)
    }

    /// Whether all servers can decode each other's claims for large writes.
    #[doc(hidden)]
    pub fn shares_claims(&self) -> bool {
        self.shared.catalog.supports(crate::catalog::Feature::FlowControl)
    }

    /// Whether all servers can decode an observation with damaged files.
    #[doc(hidden)]
    pub fn shares_damage(&self) -> bool {
        self.shared.catalog.supports(crate::catalog::Feature::Repairs)
    }

    /// The largest value that a client can write now.
    #[doc(hidden)]
    pub fn value_limit_bytes(&self) -> usize {
        let options = &self.shared.options;
        if options.allows_large_values(&self.shared.catalog) {
            options.large_value_bytes
        } else {
            options.config.value_limit_bytes
        }
    }

    /// The node's jobs. O(1).
    #[doc(hidden)]
    #[must_use]
    pub fn job_report(&self) -> crate::internal::JobReport {
        self.shared.jobs.report()
    }

    /// The allowance for background work. O(1).
    #[doc(hidden)]
    #[must_use]
    pub fn background_report(&self) -> crate::internal::BackgroundReport {
        self.shared.budgets.background.report()
    }

    /// A hash of a local replica's data as applied now. O(data): for tests and simulations.
    #[must_use]
    pub fn state_hash(&self, group: GroupId) -> Option<u64> {
        self.plane.groups.get(group)?.core.state_hash()
    }

    /// The memory used by the data of all local replicas.
    #[must_use]
    pub fn used_memory(&self) -> u64 {
        self.shared.used_memory
    }

    /// What `maxmemory` limits: [`Node::used_memory`] without the second copy of a keyspace that is changing, and never 0.
    #[must_use]
    pub fn counted_memory(&self) -> u64 {
        self.shared.counted_memory() + self.shared.spills.spillable_bytes
    }

    /// The memory budget, and what the replicas use of it. O(1).
    #[doc(hidden)]
    #[must_use]
    pub fn memory_report(&self) -> crate::memory::MemoryReport {
        self.shared.memory.report(&self.shared.options)
    }

    /// Requests in flight at the local replicas.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.plane.groups.iter().map(|replica| replica.requests.len()).sum()
    }

    /// Whether the driver may delay the next write to the log until after a later batch. The node wakes up in time for it.
    #[must_use]
    pub fn log_may_wait(&self) -> bool {
        self.plane.groups.log_may_wait()
    }

    /// Whether the node leads no group.
    #[must_use]
    pub fn only_follows(&self) -> bool {
        !self.plane.groups.leads_any()
    }

    /// Whether a group's log has passed half of its limit, memory is short, a command waits for the manifest, or the node is
    /// stopping, so that checkpoints should not be throttled.
    #[must_use]
    pub fn wants_checkpoint(&self) -> bool {
        self.plane.groups.has_long_log()
            || self.shared.memory.needs_fast_disk()
            || self.plane.lifecycle.is_writing_manifest()
            || self.shared.is_leaving
    }

    pub(super) fn default_groups(&self) -> &[GroupId] {
        self.catalog().keyspace(DEFAULT_KEYSPACE).map_or(&[DEFAULT], |keyspace| &keyspace.groups)
    }

    pub(super) fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        self.plane.router.leader_of(group, &self.plane.groups, &self.shared)
    }

    /// Whether clients should be sent here: the node is a member, reaches keyspace `default`, and none of its replicas has stalled. Other
    /// keyspaces need no leader, or one unavailable partition would take every node out of service. For the same reason, a node that reaches
    /// most of the cluster stays ready when `default` has lost its quorum, if another keyspace can serve. For a keyspace with `SURVIVE`,
    /// the nodes of one lost region do not count. An edge node is ready alone.
    ///
    /// # Errors
    /// The reason why the node is not ready.
    pub fn readiness(&self, context: Context) -> Result<(), String> {
        let is_served = |group: &GroupId| {
            let is_current = match self.plane.groups.get(*group) {
                Some(replica) if replica.core.tracks_leader() => replica.view().serves_stale,
                Some(replica) if replica.leads() => true,
                // The router only guesses the leader then, and any live replica will do for a guess.
                _ => self.reaches_quorum(*group),
            };
            is_current
                && self
                    .leader_of(*group)
                    .is_some_and(|leader| leader == self.id() || self.shared.peers.is_alive(leader))
        };
        let is_upgrading =
            !self.has_keyspaces() && Feature::Keyspaces.is_in(self.shared.peers.common_version());
        let checks = [
            (!self.is_gone(), "this node was removed from the cluster"),
            (self.catalog().is_founded(), "the catalog has no leader yet"),
            (self.is_admitted(), "this node has not been admitted to the cluster yet"),
            (
                self.default_groups().iter().any(is_served)
                    || self.serves_without_default()
                    || self.catalog().is_edge(self.id()),
                "keyspace default has no reachable leader",
            ),
            (!self.is_voting_edge(), "this edge node is still giving up its votes"),
            (!is_upgrading, "the cluster is moving to version 2"),
        ];
        let failed = self.fatal().or(checks.into_iter().find(|(holds, _)| !holds).map(|(_, reason)| reason));
        let stalled = || {
            self.plane.groups.iter().find_map(|replica| replica.unready_reason(&self.shared, context.now_ns))
        };
        failed.map(str::to_owned).or_else(stalled).map_or(Ok(()), Err)
    }

    /// An edge that was among the founders must not go offline while a group counts on it.
    fn is_voting_edge(&self) -> bool {
        let catalog = self.catalog();
        self.options().location.is_edge()
            && catalog.supports(Feature::Regions)
            && catalog.voting_nodes() > 0
            && (!catalog.is_edge(self.id())
                || catalog.groups().any(|group| {
                    !crate::replica::keeps_own_state(group) && group.placement(self.id()).is_some()
                }))
    }

    /// The members that are neither edge nodes nor gateways.
    fn core_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.roster().nodes().iter().map(Member::node_id).filter(|node| !self.catalog().may_be_absent(*node))
    }

    /// Whether this node reaches a majority of the counted members. Edge nodes never count.
    fn reaches_most(&self, is_counted: &dyn Fn(&NodeId) -> bool) -> bool {
        let counted = || self.core_nodes().filter(is_counted);
        2 * counted().filter(|node| self.is_alive(*node)).count() > counted().count()
    }

    /// Whether this node reaches enough of a group's replicas for a write, and the catalog's voters if the group needs their leases.
    pub(super) fn reaches_quorum(&self, group: GroupId) -> bool {
        let Some(group) = self.catalog().group(group) else { return false };
        let holders = group.replicas.iter().filter(|placement| placement.state != PlacementState::Joining);
        let quorum =
            Quorum::of(group.policy.replication.name(), group.policy.acks.into(), group.staying().count());
        let up = holders.clone().filter(|placement| self.is_alive(placement.node)).count();
        up >= quorum.size(holders.count())
            && (!matches!(quorum, Quorum::Chain | Quorum::Leased(_))
                || self.options().external_catalog
                || self.reaches_most(&|node| self.catalog().is_voter(*node)))
    }

    /// Whether `default` lacks a quorum because of other nodes' failures, while some other keyspace has one.
    fn serves_without_default(&self) -> bool {
        let catalog = self.catalog();
        let has_quorum = |group: &GroupId| self.reaches_quorum(*group);
        // A lost region may have had most of the nodes.
        let survives_region = || {
            let mut lost: BTreeSet<&str> = self.core_nodes().map(|node| catalog.region_of(node)).collect();
            self.core_nodes()
                .filter(|node| self.is_alive(*node))
                .for_each(|node| _ = lost.remove(catalog.region_of(node)));
            lost.iter().any(|region| {
                !region.is_empty() && self.reaches_most(&|node| catalog.region_of(*node) != *region)
            })
        };
        let has_majority = self.reaches_most(&|_| true);
        let keyspaces = catalog.topology().user_keyspaces();
        let expected = keyspaces.filter(|keyspace| has_majority || keyspace.policy.survive().is_some());
        (has_majority || survives_region())
            && !self.default_groups().iter().any(has_quorum)
            && expected.flat_map(|keyspace| &keyspace.groups).any(has_quorum)
    }

    /// The running changes of keyspaces, with the progress that their copiers last reported to this node.
    #[doc(hidden)]
    #[must_use]
    pub fn changes(&self, context: Context) -> Vec<crate::controller::ChangeStatus> {
        self.controller().changes(crate::controller::ClusterView {
            id: self.shared.options.config.id,
            catalog: &self.shared.catalog,
            peers: &self.shared.peers,
            holds: self.plane.groups.holds,
            now_ns: context.now_ns,
        })
    }

    /// The node's view of itself and the cluster.
    #[must_use]
    pub fn status(&self) -> Status {
        let serving = || {
            self.plane.groups.iter().filter(|replica| self.shared.unrouted_copy(replica.group()).is_none())
        };
        Status {
            cluster: self.config().cluster.clone(),
            node: self.id().0,
            incarnation: self.config().incarnation.0,
            removed: self.is_gone(),
            nodes: self.node_rows(),
            gone: self
                .roster()
                .gone()
                .iter()
                .map(|&(node, incarnation)| GoneStatus { node, incarnation })
                .collect(),
            asking: self.asking().iter().map(|member| member.id).collect(),
            groups: self.group_statuses(),
            keys: serving().map(|replica| replica.core.keys()).sum(),
            memory_bytes: serving().map(|replica| replica.core.memory_bytes()).sum(),
        }
    }

    /// All members but the gateways, and this node even if it is not among them.
    fn node_rows(&self) -> Vec<NodeStatus> {
        let group = self.default_groups().first().copied().unwrap_or(DEFAULT);
        let is_candidate =
            self.plane.groups.get(group).is_some_and(|replica| replica.view().role == "candidate");
        let is_listed =
            |member: &&Member| member.node_id() == self.id() || !self.is_gateway(member.node_id());
        let own = self
            .config()
            .members
            .iter()
            .filter(|member| member.node_id() == self.id() && self.roster().node(self.id()).is_none());
        let rows = self.roster().nodes().iter().filter(is_listed).chain(own).map(|member| NodeStatus {
            id: member.id,
            incarnation: member.incarnation,
            resp: member.resp.clone(),
            peer: member.peer.clone(),
            http: member.http.clone(),
            alive: member.node_id() == self.id() || self.shared.peers.is_alive(member.node_id()),
            role: match member.node_id() {
                id if Some(id) == self.leader_of(group) => Role::Leader,
                id if id == self.id() && is_candidate => Role::Candidate,
                _ => Role::Follower,
            },
        });
        let mut rows: Vec<NodeStatus> = rows.collect();
        rows.sort_by_key(|row| row.id);
        assert!(rows.windows(2).all(|pair| pair[0].id < pair[1].id), "a node is listed once");
        rows
    }
}
