//! Read-only views of a node.

use keypact_catalog::{CATALOG, Catalog, DEFAULT, Feature, Member, PlacementState, Roster};
use keypact_controller::{ChangeStatus, ClusterView};
use keypact_coordination::raft::{Raft, Seat};
use keypact_data::Partition;
use keypact_features::FeedReader;
use keypact_protocol::{Context, GroupId, Incarnation, NodeId};
use keypact_replica::Replica;
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::api::status::{Counters, GoneStatus, NodeStatus, Role, Status};
use keypact_shared::ids::SessionId;
use keypact_shared::resources::budgets;
use keypact_shared::resources::memory::MemoryReport;
use keypact_support::sorted::CompactSort;

use super::Node;
use super::members::Members;
use super::replicas::Replicas;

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

    /// The memory of the data that cannot go to disk, including the second copies of changing keyspaces.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn pinned_memory(&self) -> u64 {
        self.shared.used_memory - self.shared.spills.spillable_bytes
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

    /// The cluster's current and removed members, as far as known here.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        self.shared.peers.roster()
    }

    /// Nodes that ask to be admitted and that the catalog does not know. Only an operator can admit them.
    #[must_use]
    pub fn asking(&self) -> &[Member] {
        self.controller.asking()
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

    /// The protocol of a local Raft replica.
    #[must_use]
    pub fn raft(&self, group: GroupId) -> Option<&Raft> {
        self.plane.groups.get(group)?.core.raft()
    }

    /// Whether the cluster has so many groups that [`Node::prefetch_pipeline`] saves time for other commands than `GET`.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn has_many_groups(&self) -> bool {
        self.shared.has_many_groups()
    }

    /// Loads what a connection's next commands need into the processor's cache. They have these keys, and the first `reads` of them read.
    #[doc(hidden)]
    pub fn prefetch_pipeline(&self, session: SessionId, database: u8, keys: &[&[u8]], reads: usize) {
        match self.has_many_groups() {
            true => self.plane.prefetch_pipeline(self.catalog(), (session, database), keys, reads),
            false => self.prefetch(database, &keys[..reads]),
        }
    }

    /// Loads the entries of keys that are about to be read into the processor's cache, if this node leads their partition. This is only a hint.
    pub fn prefetch(&self, database: u8, keys: &[&[u8]]) {
        let catalog = self.catalog();
        let groups = &self.plane.groups;
        let Some(group) = catalog.routes().sole_group(database) else {
            return groups
                .prefetch(keys.iter().filter_map(|key| Some((catalog.resolve(database, key)?, *key))));
        };
        if let Some(partition) = groups
            .get(group)
            .filter(|replica| replica.core.leads())
            .and_then(|replica| replica.core.partition())
        {
            Partition::look_ahead_across(keys.iter().map(|key| (partition, *key)));
        }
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
        let mut placed = self.catalog().topology().placed_on(self.id(), self.config().incarnation);
        (!self.catalog().supports(Feature::Keyspaces) || self.members().is_admitted())
            && placed.all(|(group, placement)| {
                placement.state != PlacementState::Joining && self.plane.groups.get(group.id).is_some()
            })
            && self.plane.groups.iter().filter(must_vote).filter_map(|replica| replica.core.raft()).all(votes)
    }

    /// The data of group 2, which is keyspace `default` unless the cluster was founded with another policy. Empty if it is not hosted here.
    #[must_use]
    pub fn partition(&self) -> &Partition {
        self.plane
            .groups
            .get(DEFAULT)
            .and_then(|replica| replica.core.partition())
            .unwrap_or(self.plane.lifecycle.empty_partition())
    }

    /// The data of the local replicas, by group. Gossip replicas have no [`Partition`].
    pub fn partitions(&self) -> impl Iterator<Item = (GroupId, &Partition)> {
        self.plane.groups.iter().filter_map(|replica| Some((replica.group(), replica.core.partition()?)))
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
    pub fn memory_report(&self) -> MemoryReport {
        self.shared.memory.report(&self.shared.options)
    }

    /// Requests in flight at the local replicas.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.plane.groups.iter().map(|replica| replica.executor.requests.len()).sum()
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

    /// The factor by which checkpoints and received snapshots may exceed the default write rate at present.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn transfer_speedup(&self) -> u64 {
        budgets::transfer_speedup(&self.shared.options, self.shared.budgets.client_latency.cluster_load())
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
                Some(replica) if replica.core.tracks_leader() => replica.core.view().serves_stale,
                Some(replica) if replica.core.leads() => true,
                // The router only guesses the leader then, and any live replica will do for a guess.
                _ => self.members().reaches_quorum(*group),
            };
            is_current
                && self
                    .replicas()
                    .leader_of(*group)
                    .is_some_and(|leader| leader == self.id() || self.shared.peers.is_alive(leader))
        };
        let is_upgrading = !self.supports(Feature::Keyspaces)
            && Feature::Keyspaces.is_in(self.shared.peers.common_version());
        let checks = [
            (!self.is_gone(), "this node was removed from the cluster"),
            (self.catalog().is_founded(), "the catalog has no leader yet"),
            (self.members().is_admitted(), "this node has not been admitted to the cluster yet"),
            (
                self.catalog().topology().default_groups().iter().any(is_served)
                    || self.members().serves_without_default()
                    || self.catalog().locations().is_edge(self.id()),
                "keyspace default has no reachable leader",
            ),
            (!self.members().is_voting_edge(), "this edge node is still giving up its votes"),
            (!is_upgrading, "the cluster is moving to version 2"),
        ];
        let failed = self.fatal().or(checks.into_iter().find(|(holds, _)| !holds).map(|(_, reason)| reason));
        let stalled = || {
            self.plane.groups.iter().find_map(|replica| replica.unready_reason(&self.shared, context.now_ns))
        };
        failed.map(str::to_owned).or_else(stalled).map_or(Ok(()), Err)
    }

    /// The running changes of keyspaces, with the progress that their copiers last reported to this node.
    #[doc(hidden)]
    #[must_use]
    pub fn changes(&self, context: Context) -> Vec<ChangeStatus> {
        self.controller.changes(ClusterView {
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
        let serving = || self.plane.groups.iter().filter(|replica| self.replicas().is_serving(replica));
        Status {
            cluster: self.config().cluster.clone(),
            node: self.id().0,
            incarnation: self.config().incarnation.0,
            removed: self.is_gone(),
            nodes: node_rows(self),
            gone: self
                .roster()
                .gone()
                .iter()
                .map(|&(node, incarnation)| GoneStatus { node, incarnation })
                .collect(),
            asking: self.asking().iter().map(|member| member.id).collect(),
            groups: self.replicas().group_statuses(),
            keys: serving().map(|replica| replica.core.keys()).sum(),
            memory_bytes: serving().map(|replica| replica.core.memory_bytes()).sum(),
        }
    }

    /// Whether every member understands the feature, now and in the future.
    #[doc(hidden)]
    #[inline]
    pub fn supports(&self, feature: Feature) -> bool {
        self.shared.catalog.supports(feature)
    }

    /// The cluster's members, as this node sees them.
    #[doc(hidden)]
    #[inline]
    pub fn members(&self) -> Members<'_> {
        Members { shared: &self.shared }
    }

    /// The replicas that this node hosts.
    #[doc(hidden)]
    #[inline]
    pub fn replicas(&self) -> Replicas<'_> {
        Replicas { shared: &self.shared, plane: &self.plane, controller: &self.controller }
    }
}

/// All members but the gateways, and this node even if it is not among them.
fn node_rows(node: &Node) -> Vec<NodeStatus> {
    let group = node.catalog().topology().default_groups().first().copied().unwrap_or(DEFAULT);
    let is_candidate =
        node.plane.groups.get(group).is_some_and(|replica| replica.core.view().role == "candidate");
    let is_listed =
        |member: &&Member| member.node_id() == node.id() || !node.members().is_gateway(member.node_id());
    let own = node
        .config()
        .members
        .iter()
        .filter(|member| member.node_id() == node.id() && node.roster().node(node.id()).is_none());
    let rows = node.roster().nodes().iter().filter(is_listed).chain(own).map(|member| NodeStatus {
        id: member.id,
        incarnation: member.incarnation,
        resp: node.catalog().locations().own_address(member),
        peer: member.peer.clone(),
        http: member.http.clone(),
        alive: member.node_id() == node.id() || node.shared.peers.is_alive(member.node_id()),
        role: match member.node_id() {
            id if Some(id) == node.replicas().leader_of(group) => Role::Leader,
            id if id == node.id() && is_candidate => Role::Candidate,
            _ => Role::Follower,
        },
    });
    let mut rows: Vec<NodeStatus> = rows.collect();
    rows.compact_sort_by_key(|row| row.id);
    assert!(rows.windows(2).all(|pair| pair[0].id < pair[1].id), "a node is listed once");
    rows
}

// The releases hide this block. The API check takes the same attribute on the method for a break.
#[doc(hidden)]
impl Node {
    /// The named readers, with their lag as of the last few seconds.
    pub fn feed_readers(&self) -> Vec<FeedReader> {
        self.feeds.consumers().to_vec()
    }
}
