//! Questions about the replicas that a node hosts.

use keypact_catalog::{DEFAULT, Eviction, Feature, GroupDescriptor, PlacementState, Replication, Table};
use keypact_controller::Controller;
use keypact_data::internal::account::Purpose;
use keypact_data::internal::spill::SpillArea;
use keypact_data::{Command, Statistics};
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{Replica, SearchFigures};
use keypact_router::DataPlane;
use keypact_shared::env::Shared;
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::ReplyMemory;
use keypact_shared::resources::capacity::spills::ResidencyFigures;
use keypact_support::sorted::SortedMap;

use super::residency::ResidencyReport;

/// A read-only view of the local replicas.
#[derive(Clone, Copy)]
pub struct Replicas<'a> {
    pub(super) shared: &'a Shared,
    pub(super) plane: &'a DataPlane,
    pub(super) controller: &'a Controller,
}

impl Replicas<'_> {
    #[inline]
    pub(super) fn id(self) -> NodeId {
        self.shared.options.config.id
    }

    /// The sum of the reservations of the memory account. Running spills do not count, because an idle node has those too.
    #[must_use]
    pub fn reserved_bytes(self) -> usize {
        let jobs = &self.shared.jobs;
        let spill_bytes = if jobs.is_spilling() { jobs.account().used_bytes_for(Purpose::Spills) } else { 0 };
        jobs.account().used_bytes() - spill_bytes
    }

    /// How often a job has waited for the account, and how often one was undone.
    #[must_use]
    pub fn memory_waits_and_retries(self) -> (u64, u64) {
        let counts = self.shared.jobs.account_report().counts;
        (counts.waits, counts.retries)
    }

    /// While `Node::log_may_wait`: how many more writes the node expects before it syncs.
    #[must_use]
    pub fn awaited_writes(self) -> u64 {
        self.plane.groups.awaited_writes()
    }

    /// Whether a client's write or script commits sooner together with those of other clients, although no single Raft group can gather them.
    ///
    /// A group counts its own entries. So it gathers neither scripts, many of which share an entry, nor the writes of several partitions.
    #[must_use]
    #[inline]
    pub fn needs_gathering(self, database: u8, write: &Command) -> bool {
        let catalog = &self.shared.catalog;
        let is_script = !write.spec().is_write();
        let groups = catalog.routes().keyspace_groups(database, write.keys().next().unwrap_or_default());
        // The partitions of a keyspace have the same policy, so one stands for all.
        let has_short_commits = |group: &GroupDescriptor| {
            group.policy.replication == Replication::Raft && group.replicas.len() > 1 && self.is_close(group)
        };
        (is_script || groups.len() > 1)
            && self.gathers_writes()
            && groups.first().and_then(|first| catalog.group(*first)).is_some_and(has_short_commits)
    }

    /// Whether all of the group's members are close to this node. Nobody should wait for a commit in a distant region.
    #[inline]
    fn is_close(self, group: &GroupDescriptor) -> bool {
        self.shared.catalog.distances().longest_ms() == 0
            || group.replicas.iter().all(|replica| self.shared.peers.distance_ms(replica.node) == 0)
    }

    /// Whether writes may wait for those of other clients, at the front end and in Raft's group commit.
    #[must_use]
    #[inline]
    pub fn gathers_writes(self) -> bool {
        !self.shared.pacing.is_gathering_off
    }

    /// How often all phases of a replica's flush have run since the start.
    #[must_use]
    pub fn flush_count(self) -> u64 {
        self.plane.groups.flush_count
    }

    /// The figures of the local partitions, including those that are lent to jobs.
    pub fn partition_statistics(self) -> impl Iterator<Item = (GroupId, Statistics)> {
        self.plane.groups.iter().filter_map(|replica| {
            Some((
                replica.group(),
                replica.core.statistics().or_else(|| replica.core.adapter.gossip()?.statistics())?,
            ))
        })
    }

    /// Whether keys are routed to the replica. One that the catalog has removed still exists until the end of the batch.
    pub(super) fn is_serving(self, replica: &Replica) -> bool {
        let group = replica.group();
        self.shared.unrouted_copy(group).is_none()
            && !self.shared.catalog.topology().is_retired(group, self.id(), replica.core.generation())
    }

    /// Whether a move is taking the group's replica away from this node.
    #[must_use]
    pub fn is_leaving(self, group: GroupId) -> bool {
        let placement =
            self.shared.catalog.group(group).and_then(|descriptor| descriptor.placement(self.id()));
        placement.is_some_and(|placement| placement.state == PlacementState::Leaving)
    }

    /// Whether a job has the group's partition, which `Node::partition` and `Node::partitions` then leave out.
    #[must_use]
    pub fn is_lent(self, group: GroupId) -> bool {
        self.plane.groups.get(group).is_some_and(|replica| replica.core.is_lent())
    }

    /// Whether a read may have a very large reply, as far as the local replicas show.
    #[must_use]
    pub fn is_long_read(self, database: u8, command: &Command) -> bool {
        const LONG_NS: u64 = 5_000_000;
        let Some(key) = command.keys().next() else { return keypact_data::is_listing(command) };
        let replica =
            self.shared.catalog.resolve(database, key).and_then(|group| self.plane.groups.get(group));
        replica.is_some_and(|replica| {
            replica.core.is_lent()
                || replica
                    .core
                    .partition()
                    .is_some_and(|partition| partition.estimates().cost_ns(command) >= LONG_NS)
        })
    }

    /// About the most memory that the reply to a read takes, as far as the local replica of its first key shows. It is 0 below 1 MiB.
    #[must_use]
    pub fn expected_reply_bytes(self, database: u8, command: &Command) -> usize {
        let group = command.keys().next().and_then(|key| self.shared.catalog.resolve(database, key));
        let partition = group.and_then(|group| self.plane.groups.get(group)?.core.partition());
        let cost_ns = partition.map_or(0, |partition| {
            let estimates = partition.estimates();
            let shared_bytes = estimates.shared_reply_bytes(command);
            estimates.cost_ns(command)
                + partition.storage().needs(command).bytes().max(shared_bytes as u64 / 2)
        });
        ReplyMemory::expected_bytes(cost_ns)
    }

    /// Whether `Node::replica_reports` reflects the writes that a connection has been answered. O(groups that it has written to).
    #[must_use]
    pub fn has_applied_writes_of(self, session: SessionId) -> bool {
        self.plane.router.last_writes(session).all(|(group, write)| {
            let follower =
                self.plane.groups.get(group).filter(|replica| !replica.core.leads() && self.is_used(replica));
            follower.is_none_or(|replica| replica.core.view().applied >= write.index)
        })
    }

    /// The largest value that a client can write now.
    pub fn value_limit_bytes(self) -> usize {
        let options = &self.shared.options;
        if options.allows_large_values(&self.shared.catalog) {
            options.large_value_bytes
        } else {
            options.config.value_limit_bytes
        }
    }

    /// The eviction policy that this node applies to a database's keyspace, or would apply once that exists.
    #[must_use]
    pub fn eviction_policy(self, database: u8) -> Eviction {
        let keyspace = self.shared.catalog.database(database);
        keyspace.map_or(self.shared.options.maxmemory_policy, |keyspace| {
            self.shared.configured_eviction(keyspace)
        })
    }

    /// The size of the data of all local replicas that their checkpoints hold.
    pub fn stored_bytes(self) -> u64 {
        self.shared.checkpoint_bytes()
    }

    /// The sums over the local replicas' search indexes.
    pub fn search_figures(self) -> SearchFigures {
        let rows = self.shared.catalog.tables().rows(Table::Indexes);
        let defined = rows.filter(|(_, row)| keypact_search::Row::is_index(row)).count();
        let account = self.shared.jobs.account();
        let mut figures = SearchFigures {
            defined,
            bytes: self.shared.indexes.memory_bytes(),
            query_bytes: account.used_bytes_for(Purpose::Queries) as u64 + self.shared.cursors.bytes(),
            query_limit_bytes: account.request_bytes_max() as u64,
            ..SearchFigures::default()
        };
        self.plane.groups.iter().for_each(|replica| replica.executor.searches.add_figures(&mut figures));
        figures
    }

    /// It takes time in proportion to the number of those replicas.
    pub fn residency_report(self) -> ResidencyReport {
        let shared = self.shared;
        let mut keyspaces = SortedMap::<String, ResidencyFigures>::new();
        for replica in shared.spills.groups.iter().filter_map(|group| self.plane.groups.get(*group)) {
            let sum = keyspaces.entry(shared.keyspace_name(replica.group()).to_owned()).or_default();
            *sum = replica.residency_figures().into_iter().chain([*sum]).sum();
        }
        let files = shared.options.spill_area.as_ref().map(SpillArea::counts).unwrap_or_default();
        ResidencyReport { keyspaces, files, latency: shared.spills.latency }
    }

    /// For each keyspace with a feed, the size of the changes that this node's replicas retain. O(groups).
    pub fn feed_bytes(self) -> Vec<(String, u64)> {
        let mut sizes = SortedMap::new();
        for group in self.shared.catalog.groups().filter(|group| group.policy.feed_bytes() > 0) {
            let Some(keyspace) = self.shared.catalog.keyspace(group.keyspace) else { continue };
            let bytes = self.plane.groups.get(group.id).map_or(0, |replica| replica.core.feed_bytes());
            *sizes.entry(&keyspace.name).or_default() += bytes;
        }
        sizes.into_iter().map(|(name, bytes)| (name.clone(), bytes)).collect()
    }

    pub(super) fn leader_of(self, group: GroupId) -> Option<NodeId> {
        self.plane.router.leader_of(group, &self.plane.groups, self.shared)
    }

    /// The term and the leader of the first partition of `default`, if a local replica knows them. In a cluster without
    /// announcements, other nodes return the router's guess with term 0.
    #[must_use]
    pub fn default_leader(self) -> Option<(u64, NodeId)> {
        let group = self.shared.catalog.topology().default_groups().first().copied().unwrap_or(DEFAULT);
        match self
            .plane
            .groups
            .get(group)
            .filter(|replica| replica.core.tracks_leader() || replica.core.leads())
        {
            Some(replica) => Some((replica.core.view().term, replica.core.view().leader?)),
            None if self.shared.catalog.supports(Feature::Announcements) => None,
            None => Some((0, self.leader_of(group)?)),
        }
    }
}
