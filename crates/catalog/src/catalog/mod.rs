//! The catalog: nodes, keyspaces, groups and their placement. A state machine behind a Raft group of its own, or an external store.
//!
//! Every node has one [`Catalog`], which only ever holds committed states and only moves forward. It is fed by the node's Raft replica, by
//! the copy in its manifest, and, on a node without a vote, by the catalog's leader. So it may be ahead of the local replica.
//!
//! The catalog applies entries to its components, and answers the questions that need several of them. Each component answers the rest:
//!
//! | component | state |
//! |---|---|
//! | [`Version`] | the cluster version |
//! | [`Roster`] | the current and the removed members |
//! | [`Topology`], with [`Locations`] | keyspaces, groups, placement and votes; where the members run |
//! | [`Tables`] | the rows of the small tables |
//! | [`Databases`], [`Followers`], [`Distances`] | three of those tables, decoded after each change |
//! | [`Routes`] | the index from key to group, rebuilt for each revision |
//! | [`History`] | the latest entries |

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use keypact_protocol::{DecodeError, GroupId, Incarnation, NodeId};
use keypact_resp::Value;
use keypact_support::sorted::{CompactSort, SortedMap};

use crate::keyspaces::databases::Databases;
use crate::keyspaces::descriptor::{GroupDescriptor, KeyspaceDescriptor, KeyspaceId, KeyspaceState};
use crate::keyspaces::routes::Routes;
use crate::log::command::{CatalogCommand, Keyspace};
use crate::log::history::History;
use crate::log::update::{Change, Entry, Layout, Update};
use crate::nodes::hosts::Hosts;
use crate::nodes::locations::Locations;
use crate::nodes::roster::{Member, NODES_MAX, Roster};
use crate::policy::{Policy, ReadPolicy};
use crate::tables::distances::Distances;
use crate::tables::followers::{Followers, NewEpoch};
use crate::tables::restoring::Restoring;
use crate::tables::{RecordChange, Table, Tables};
use crate::topology::Topology;
use crate::version::{Feature, Version};

/// The newest cluster version that this release supports.
pub const CLUSTER_VERSION: u32 = 6;
/// The number of databases that `SELECT` can choose from.
pub const DATABASES: usize = 16;
/// The most keyspaces in database 0.
pub const KEYSPACES_MAX: usize = 1_024;
/// The most partitions of all keyspaces together.
pub const GROUPS_MAX: usize = 4_096;
/// The longest keyspace name.
pub const NAME_BYTES_MAX: usize = 64;
/// The catalog's voters in a cluster that is too large for one Raft group.
const VOTERS: usize = 5;

/// The fewest nodes that vote in the catalog and in group 2. While one group can hold all nodes, all vote, as at version 1.
pub fn voters_wanted(nodes: usize) -> usize {
    if nodes <= NODES_MAX { nodes } else { VOTERS }
}

/// Which of a new cluster's nodes bootstrap groups 1 and 2: all of them if one group can hold them, else those with the lowest ids.
pub fn founders(members: &[Member]) -> Vec<&Member> {
    let mut founders: Vec<&Member> = members.iter().collect();
    if founders.len() > NODES_MAX {
        founders.compact_sort_by_key(|member| member.id);
        founders.truncate(VOTERS);
    }
    founders
}

/// Updates `members` by a log entry that may not be committed. Recovery finds peers this way before it can apply the log.
pub fn members_in_entry(entry: &[u8], members: &mut SortedMap<u64, Member>) {
    match Entry::decode(entry) {
        Ok(
            Entry::Command(CatalogCommand::Found { nodes, .. })
            | Entry::Update(Update::Found { nodes, .. } | Update::FoundAt { nodes, .. }),
        ) => {
            members.extend(nodes.into_iter().map(|member| (member.id, member)));
        }
        Ok(Entry::Command(CatalogCommand::Admit { member }) | Entry::Update(Update::Join { member, .. })) => {
            members.insert(member.id, member);
        }
        Ok(Entry::Command(CatalogCommand::Dismiss { node, .. })) => {
            members.remove(&node);
        }
        _ => {}
    }
}

fn read_policy(name: &str) -> ReadPolicy {
    ReadPolicy::from_name(name).unwrap_or(ReadPolicy::Lease)
}

fn join_record(member: &Member, ticket: u128) -> (Bytes, Bytes) {
    (member.id.to_string().into(), format!("{} {ticket}", member.incarnation).into())
}

/// What exists in a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    pub(crate) applied_index: u64,
    pub(crate) version: Version,
    pub(crate) cluster: String,
    pub(crate) roster: Roster,
    pub(crate) summaries: Vec<Keyspace>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) tables: Tables,
    pub(crate) followers: Followers,
    pub(crate) distances: Distances,
    pub(crate) routes: Arc<Routes>,
    pub(crate) history: History,
}

impl Catalog {
    /// Applies one entry; `None` only advances the index.
    pub fn apply(&mut self, index: u64, command: Option<CatalogCommand>) {
        assert!(index > self.applied_index, "each entry is applied once");
        self.applied_index = index;
        match command {
            // Two leaders in a row may both have proposed it.
            Some(CatalogCommand::Found { cluster, nodes, keyspaces }) if !self.is_founded() => {
                self.cluster = cluster;
                self.roster = Roster::of(nodes);
                self.summaries = keyspaces;
            }
            Some(CatalogCommand::Admit { member }) => {
                // A member that returns with a new directory keeps its role.
                let is_gateway = self.gateways().any(|gateway| gateway.id == member.id);
                self.admit(&member, is_gateway);
            }
            Some(CatalogCommand::Dismiss { node, incarnation }) => {
                self.dismiss(NodeId(node), Incarnation(incarnation));
            }
            Some(CatalogCommand::Found { .. }) | None => {}
        }
    }

    /// Applies a committed entry of any version, unless it was applied before. Returns `OK`, or the reason why nothing changed.
    ///
    /// After a [`DecodeError`] the node must stop: skipping the entry would let it diverge.
    #[doc(hidden)]
    pub fn apply_entry(&mut self, index: u64, entry: &[u8]) -> Result<Value, DecodeError> {
        if index <= self.applied_index {
            return Ok(Value::error("UNCERTAIN", "the change was committed, but its result is not known"));
        }
        let mut result = Value::ok();
        match Entry::decode(entry)? {
            Entry::Empty => self.apply(index, None),
            Entry::Command(command) => self.apply(index, Some(command)),
            Entry::Update(update) => {
                self.applied_index = index;
                result = self.update(update).unwrap_or_else(|reason| Value::error("ERR", reason));
            }
        }
        self.history.push(index, entry);
        Ok(result)
    }

    /// Replaces this catalog by `other` if that is newer.
    #[doc(hidden)]
    pub fn adopt(&mut self, other: Catalog) {
        if other.applied_index > self.applied_index {
            *self = other;
        }
    }

    fn update(&mut self, update: Update) -> Result<Value, String> {
        let revision = self.revision();
        match update {
            Update::Found { cluster, nodes, reads, default } if !self.is_founded() => {
                self.found(Feature::Keyspaces.version(), cluster, nodes, &reads, default)?;
            }
            Update::FoundAt { version, cluster, nodes, reads, default } if !self.is_founded() => {
                self.found(version, cluster, nodes, &reads, default)?;
            }
            Update::Upgrade { nodes } if !self.supports(Feature::Keyspaces) && nodes == self.nodes() => {
                let reads = self.summaries.first().map_or("", |default| &default.reads);
                self.topology = Arc::new(Topology::new(&self.roster, read_policy(reads), None)?);
                self.version = Version(Feature::Keyspaces.version());
            }
            Update::Found { .. } | Update::FoundAt { .. } | Update::Upgrade { .. } => {
                return Err("the entry is out of date".to_owned());
            }
            _ if !self.supports(Feature::Keyspaces) => return Err("the cluster is at version 1".to_owned()),
            Update::RaiseVersion { version, nodes } => self.raise_version(version, &nodes)?,
            Update::Records(changes) => return Ok(self.change_records(changes)),
            Update::Join { member, ticket } => self.join(&member, ticket, false),
            Update::JoinGateway { member, .. } if self.data_nodes().any(|node| node.id == member.id) => {
                return Err("the entry is out of date".to_owned());
            }
            Update::JoinGateway { member, ticket } => self.join(&member, ticket, true),
            Update::Controllers(states) => {
                for state in states {
                    Arc::make_mut(&mut self.topology).save_controller(state);
                }
            }
            Update::Topology(change) => self.change_topology(change)?,
        }
        if self.revision() != revision {
            self.rebuild_routes();
        }
        Ok(Value::ok())
    }

    fn found(
        &mut self,
        version: u32,
        cluster: String,
        nodes: Vec<Member>,
        reads: &str,
        default: Option<Layout>,
    ) -> Result<(), String> {
        let roster = Roster::of(nodes);
        self.topology = Arc::new(Topology::new(&roster, read_policy(reads), default)?);
        self.version = Version(version);
        self.cluster = cluster;
        self.roster = roster;
        Ok(())
    }

    fn raise_version(&mut self, version: u32, nodes: &[Member]) -> Result<(), String> {
        // A member that has joined since the proposal may not support the version.
        if version <= self.version() || nodes != self.nodes() {
            return Err("the entry is out of date".to_owned());
        }
        self.version = Version(version);
        // Makes every node store the version with its manifest.
        Arc::make_mut(&mut self.topology).raise_revision();
        Ok(())
    }

    fn change_topology(&mut self, change: Change) -> Result<(), String> {
        // These three are stored as rows, which name the revision that the topology is about to get.
        let next_revision = self.revision() + 1;
        match change {
            Change::Swap(step) => {
                let row = self.databases().row_after(step, next_revision)?;
                self.write_rows(vec![row]);
            }
            Change::Epoch(epoch) => {
                let rows = self.followers.epoch_rows(epoch, next_revision)?;
                self.write_rows(rows);
            }
            Change::LateFences(destination, ref groups) => {
                // By the new epoch, a tool knows whether a node has the list.
                let rows = self.followers.epoch_rows(NewEpoch { destination, run: None }, next_revision)?;
                self.write_rows(rows);
                let rows = self.followers.late_fence_rows(destination, groups);
                self.write_rows(rows);
            }
            _ => {}
        }
        Arc::make_mut(&mut self.topology).apply(change, &self.roster, self.version)
    }

    fn change_records(&mut self, changes: Vec<RecordChange>) -> Value {
        let revisions = |tables: &Tables| Table::NEEDED_AT_START.map(|table| tables.revision(table));
        let before = revisions(&self.tables);
        let result = self.write_rows(changes);
        if revisions(&self.tables) != before {
            // Makes every node store the tables with its manifest.
            Arc::make_mut(&mut self.topology).raise_revision();
            if Restoring::stored_in(&self.tables, &self.topology) != self.routes.restoring() {
                self.rebuild_routes();
            }
        }
        result
    }

    /// Every change of the tables passes through here, so that the decoded followers and distances never lag behind their rows.
    fn write_rows(&mut self, changes: Vec<RecordChange>) -> Value {
        let followers_revision = self.tables.revision(Table::Followers);
        let distances_revision = self.tables.revision(Table::Distances);
        let result = self.tables.apply(changes);
        if self.tables.revision(Table::Followers) != followers_revision {
            self.followers = Followers::stored_in(&self.tables);
        }
        if self.tables.revision(Table::Distances) != distances_revision {
            self.distances = Distances::stored_in(&self.tables);
        }
        result
    }

    fn derive_routes(&self) -> Routes {
        let databases =
            Databases::stored_in(&self.tables).expect("the record was checked when the catalog was decoded");
        let restoring = Restoring::stored_in(&self.tables, &self.topology);
        Routes::new(&self.topology, databases, restoring)
    }

    pub(crate) fn rebuild_routes(&mut self) {
        self.routes = Arc::new(self.derive_routes());
        let active =
            self.topology.user_keyspaces().filter(|keyspace| keyspace.state == KeyspaceState::Active);
        let summaries = active.map(|KeyspaceDescriptor { name, policy, .. }| Keyspace {
            name: name.clone(),
            replication: policy.replication.name().to_owned(),
            partitions: policy.partitions,
            reads: policy.reads.name().to_owned(),
        });
        self.summaries = summaries.collect();
    }

    fn admit(&mut self, member: &Member, is_gateway: bool) {
        let nodes_max = self.version.nodes_max();
        let has_capacity = self.roster.node(member.node_id()).is_some() || self.nodes().len() < nodes_max;
        if self.is_founded() && has_capacity {
            let is_admitted = self.roster.admit(member);
            if is_admitted && self.supports(Feature::Keyspaces) {
                Arc::make_mut(&mut self.topology).admit(member, is_gateway, &self.roster, self.version);
            }
        }
        assert!(self.nodes().len() <= nodes_max, "a cluster's size is bounded");
    }

    fn join(&mut self, member: &Member, ticket: u128, is_gateway: bool) {
        let revision = self.revision();
        self.admit(member, is_gateway);
        if self.revision() != revision {
            let (key, value) = join_record(member, ticket);
            self.write_rows(vec![RecordChange::Put { table: Table::Joins, key, value }]);
            assert!(self.joined_with(ticket).is_some(), "the admitted process can learn of its admission");
        }
    }

    /// The current member that was admitted with this ticket.
    #[doc(hidden)]
    pub fn joined_with(&self, ticket: u128) -> Option<&Member> {
        self.nodes().iter().find(|member| {
            let (key, value) = join_record(member, ticket);
            self.tables.get(Table::Joins, &key) == Some(&value)
        })
    }

    fn dismiss(&mut self, node: NodeId, incarnation: Incarnation) {
        let is_known = self.roster.node(node).is_some_and(|member| member.incarnation <= incarnation.0);
        // The last member stays, because a catalog without members counts as not founded.
        if !is_known || self.nodes().len() <= 1 {
            return;
        }
        let is_dismissed = self.roster.dismiss(node, incarnation);
        if is_dismissed && self.supports(Feature::Keyspaces) {
            Arc::make_mut(&mut self.topology).dismiss(node, &self.roster, self.version);
        }
    }

    /// O(groups · log groups).
    #[doc(hidden)]
    pub fn assert_invariants(&self) {
        self.roster.assert_invariants();
        self.history.assert_invariants(self.applied_index);
        assert!(
            self.supports(Feature::Keyspaces) == (self.revision() > 0),
            "a catalog has a topology from cluster version 2 on"
        );
        if self.revision() == 0 {
            return;
        }
        self.topology.assert_invariants(&self.roster);
        assert!(*self.routes == self.derive_routes(), "the routes follow from the topology");
        assert!(
            self.followers == Followers::stored_in(&self.tables),
            "the followers follow from their table"
        );
        assert!(
            self.distances == Distances::stored_in(&self.tables),
            "the distances follow from their table"
        );
        assert!(
            self.databases().swap_revision() <= self.revision(),
            "the last swap has led to a revision that exists"
        );
    }

    /// Whether the first entry was applied.
    #[must_use]
    pub fn is_founded(&self) -> bool {
        !self.roster.nodes().is_empty()
    }

    /// Index of the last entry applied.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// The current and the removed members.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    #[inline]
    #[doc(hidden)]
    pub fn cluster_version(&self) -> Version {
        self.version
    }

    #[inline]
    #[doc(hidden)]
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    #[inline]
    #[doc(hidden)]
    pub fn locations(&self) -> &Locations {
        self.topology.locations()
    }

    #[inline]
    #[doc(hidden)]
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    #[inline]
    #[doc(hidden)]
    pub fn databases(&self) -> &Databases {
        &self.routes.map
    }

    #[inline]
    #[doc(hidden)]
    pub fn followers(&self) -> &Followers {
        &self.followers
    }

    #[inline]
    #[doc(hidden)]
    pub fn distances(&self) -> &Distances {
        &self.distances
    }

    #[inline]
    #[doc(hidden)]
    pub fn routes(&self) -> &Arc<Routes> {
        &self.routes
    }

    #[inline]
    #[doc(hidden)]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// The cluster version, which decides what may be logged and sent. It rises once every member supports a later one.
    #[must_use]
    #[inline]
    pub fn version(&self) -> u32 {
        self.version.0
    }

    /// Whether every member understands the feature, now and in the future.
    #[inline]
    #[doc(hidden)]
    pub fn supports(&self, feature: Feature) -> bool {
        self.version.supports(feature)
    }

    /// The nodes.
    #[must_use]
    pub fn nodes(&self) -> &[Member] {
        self.roster.nodes()
    }

    /// The keyspaces that serve clients.
    #[must_use]
    pub fn keyspaces(&self) -> &[Keyspace] {
        &self.summaries
    }

    /// The group that holds a key; `None` if the database has no keyspace yet.
    #[must_use]
    #[inline]
    pub fn resolve(&self, database: u8, key: &[u8]) -> Option<GroupId> {
        self.routes.resolve(database, key)
    }

    /// Another node may learn first that a new group is active. Until this one has too, the group's keys would look foreign to a script.
    #[doc(hidden)]
    pub fn is_routed(&self, group: GroupId) -> bool {
        let Some(database) = self.database_of_group(group) else { return true };
        self.routes.groups(database).binary_search(&group).is_ok()
    }

    /// A copy that has only the keyspaces and their groups, for a job that routes keys. O(1).
    #[doc(hidden)]
    pub fn clone_routing(&self) -> Catalog {
        let topology = self.topology.clone();
        let routes = Arc::clone(&self.routes);
        Catalog { version: self.version, topology, routes, ..Catalog::default() }
    }

    /// Rises whenever the version, a keyspace, a span, a policy, a placement or a table needed at the start changes. 0 at version 1.
    #[doc(hidden)]
    pub fn revision(&self) -> u64 {
        self.topology.revision()
    }

    /// Whether a member is to vote in the catalog's own group.
    #[doc(hidden)]
    pub fn is_voter(&self, node: NodeId) -> bool {
        !self.supports(Feature::Keyspaces) || self.topology.is_voter(node)
    }

    #[doc(hidden)]
    pub fn keyspace(&self, id: KeyspaceId) -> Option<&KeyspaceDescriptor> {
        self.topology.keyspace(id)
    }

    #[doc(hidden)]
    pub fn keyspace_of(&self, database: u8, key: &[u8]) -> Option<&KeyspaceDescriptor> {
        self.keyspace(self.routes.find(database, key)?.keyspace)
    }

    /// The keyspace that a database is; `default` for database 0, until that is swapped.
    #[doc(hidden)]
    pub fn database(&self, database: u8) -> Option<&KeyspaceDescriptor> {
        self.keyspace_of(database, b"")
    }

    /// The name and policy of a database's keyspace. `None` before it is created, and at cluster version 1.
    #[must_use]
    pub fn database_policy(&self, database: u8) -> Option<(&str, &Policy)> {
        self.database(database).map(|keyspace| (keyspace.name.as_str(), &keyspace.policy))
    }

    #[doc(hidden)]
    pub fn group(&self, id: GroupId) -> Option<&GroupDescriptor> {
        self.topology.group(id)
    }

    /// All data groups, by id. None at version 1, where group 2 is implied.
    #[doc(hidden)]
    #[inline]
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &GroupDescriptor> {
        self.topology.groups()
    }

    /// The number under which clients reach a group's keyspace.
    #[doc(hidden)]
    pub fn database_of_group(&self, group: GroupId) -> Option<u8> {
        let keyspace = self.keyspace(self.group(group)?.keyspace)?;
        Some(self.databases().number_of(keyspace))
    }

    /// Whether the group had another database number at this revision, so that a command routed then must be routed again.
    #[inline]
    #[doc(hidden)]
    pub fn is_renumbered_since(&self, group: GroupId, revision: u64) -> bool {
        let databases = self.databases();
        revision < databases.swap_revision()
            && self
                .database_of_group(group)
                .is_some_and(|number| databases.is_swapped_since(number, revision))
    }

    /// Whether the database has no keyspace, and is not about to get one. O(keyspaces).
    #[doc(hidden)]
    pub fn is_unused(&self, database: u8) -> bool {
        let home = self.databases().home_of(database);
        !self.databases().is_being_swapped(database)
            && self.topology.keyspaces().all(|keyspace| keyspace.database != home)
    }

    /// Whether a restore of the cluster, or of the group's keyspace, is unfinished.
    #[inline]
    #[doc(hidden)]
    pub fn restores(&self, group: GroupId) -> bool {
        let restoring = self.routes.restoring();
        let has_group = |id| self.group(group).is_some_and(|group| group.keyspace == id);
        restoring.is_cluster || restoring.keyspace.is_some_and(has_group)
    }

    /// The members that are not gateways.
    #[doc(hidden)]
    pub fn data_nodes(&self) -> impl Iterator<Item = &Member> + Clone {
        self.nodes().iter().filter(|member| !self.topology.is_gateway(member.node_id()))
    }

    /// The members that are gateways.
    #[doc(hidden)]
    pub fn gateways(&self) -> impl Iterator<Item = &Member> {
        self.nodes().iter().filter(|member| self.topology.is_gateway(member.node_id()))
    }

    /// The number of members that [count for a majority](Topology::counts_for_majority).
    #[doc(hidden)]
    pub fn voting_nodes(&self) -> usize {
        self.nodes().iter().filter(|member| self.topology.counts_for_majority(member.node_id())).count()
    }

    /// The hosts of the members that are neither edge nodes nor gateways. O(nodes).
    #[doc(hidden)]
    pub fn hosts(&self) -> Hosts<'_> {
        self.topology.hosts(&self.roster)
    }

    /// Whether the controller gives out the votes in the shared groups by hosts. A new node then gets none before it runs. O(nodes).
    #[doc(hidden)]
    pub fn votes_by_hosts(&self) -> bool {
        self.supports(Feature::VotesByHosts) && self.hosts().limit_votes()
    }

    /// Whether any member has a region, and all support work that stays within one. O(nodes).
    #[doc(hidden)]
    pub fn has_regional_work(&self) -> bool {
        self.supports(Feature::RegionalWork) && self.locations().has_regions()
    }
}
