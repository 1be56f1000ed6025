//! The catalog: nodes, keyspaces, groups and their placement. A state machine behind a Raft group of its own, or an external store.
//!
//! Every node has one [`Catalog`], which only ever holds committed states and only moves forward. It is fed by the node's Raft replica, by
//! the copy in its manifest, and, on a node without a vote, by the catalog's leader. So it may be ahead of the local replica.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use keypact_protocol::{DecodeError, GroupId, Incarnation, NodeId};
use keypact_resp::Value;
use keypact_support::sorted::{CompactSort, SortedMap};

use crate::indexes::creations::Creations;
use crate::keyspaces::databases::Databases;
use crate::keyspaces::descriptor::{
    GroupDescriptor, KeyspaceDescriptor, KeyspaceId, KeyspaceState, Placement,
};
use crate::keyspaces::routes::{Route, Routes};
use crate::log::command::{CatalogCommand, Keyspace};
use crate::log::history::History;
use crate::log::update::{Change, Entry, Layout, Update};
use crate::nodes::roster::{CLUSTER_NODES_MAX, Member, NODES_MAX, Roster};
use crate::policy::{Policy, ReadPolicy};
use crate::tables::restoring::Restoring;
use crate::tables::{RecordChange, Records, Table};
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
            _ = members.insert(member.id, member)
        }
        Ok(Entry::Command(CatalogCommand::Dismiss { node, .. })) => _ = members.remove(&node),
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
    pub(crate) records: Records,
    pub(crate) routes: Arc<Routes>,
    pub(crate) history: History,
    pub(crate) creations: Creations,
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
                states.into_iter().for_each(|state| Arc::make_mut(&mut self.topology).save_controller(state))
            }
            Update::Topology(change) => {
                match change {
                    Change::Swap(step) => self.apply_swap_step(step)?,
                    Change::Epoch(epoch) => self.begin_epoch(epoch)?,
                    Change::LateFences(destination, ref groups) => self.defer_fences(destination, groups)?,
                    _ => {}
                }
                Arc::make_mut(&mut self.topology).apply(change, &self.roster, self.version)?
            }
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

    pub(crate) fn change_records(&mut self, changes: Vec<RecordChange>) -> Value {
        let revisions = |catalog: &Catalog| Table::NEEDED_AT_START.map(|table| catalog.table_revision(table));
        let before = revisions(self);
        let new_rows = self.new_index_rows(&changes);
        let result = self.records.apply(changes);
        self.note_creations(new_rows);
        if revisions(self) != before {
            Arc::make_mut(&mut self.topology).raise_revision();
            if Restoring::stored_in(self) != self.restoring() {
                self.rebuild_routes();
            }
        }
        result
    }

    pub(crate) fn rebuild_routes(&mut self) {
        let map = Databases::stored_in(self).expect("the record was checked when the catalog was decoded");
        self.routes = Arc::new(Routes::new(&self.topology, map, Restoring::stored_in(self)));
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
        let has_room = self.roster.node(member.node_id()).is_some() || self.nodes().len() < self.nodes_max();
        if self.is_founded() && has_room && self.roster.admit(member) && self.supports(Feature::Keyspaces) {
            Arc::make_mut(&mut self.topology).admit(member, is_gateway, &self.roster, self.version);
        }
        assert!(self.nodes().len() <= self.nodes_max(), "a cluster's size is bounded");
    }

    fn join(&mut self, member: &Member, ticket: u128, is_gateway: bool) {
        let revision = self.revision();
        self.admit(member, is_gateway);
        if self.revision() != revision {
            let (key, value) = join_record(member, ticket);
            self.records.apply(vec![RecordChange::Put { table: Table::Joins, key, value }]);
            assert!(self.joined_with(ticket).is_some(), "the admitted process can learn of its admission");
        }
    }

    /// The current member that was admitted with this ticket.
    #[doc(hidden)]
    pub fn joined_with(&self, ticket: u128) -> Option<&Member> {
        self.nodes().iter().find(|member| {
            let (key, value) = join_record(member, ticket);
            self.record(Table::Joins, &key) == Some(&value)
        })
    }

    fn dismiss(&mut self, node: NodeId, incarnation: Incarnation) {
        let is_known = self.roster.node(node).is_some_and(|member| member.incarnation <= incarnation.0);
        if is_known
            && self.nodes().len() > 1
            && self.roster.dismiss(node, incarnation)
            && self.supports(Feature::Keyspaces)
        {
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
        let map = Databases::stored_in(self).expect("the database numbers are a permutation of the homes");
        assert!(
            *self.routes == Routes::new(&self.topology, map, Restoring::stored_in(self)),
            "the routes follow from the topology"
        );
        assert!(self.swap_revision() <= self.revision(), "the last swap has led to a revision that exists");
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

    /// All groups of the keyspace that holds a key.
    #[inline]
    #[doc(hidden)]
    pub fn keyspace_groups(&self, database: u8, key: &[u8]) -> &[GroupId] {
        self.routes.find(database, key).map_or(&[], |route| &route.groups)
    }

    /// The current routes, for use on another thread. O(1).
    #[doc(hidden)]
    pub fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes)
    }

    /// The index from key to position among these groups, which cover their keys in this order.
    #[doc(hidden)]
    pub fn route_over(&self, keyspace: KeyspaceId, policy: &Policy, groups: &[GroupId]) -> Route {
        Route::new(keyspace, policy, groups, &self.topology)
    }

    /// Another node may learn first that a new group is active. Until this one has too, the group's keys would look foreign to a script.
    #[doc(hidden)]
    pub fn is_routed(&self, group: GroupId) -> bool {
        let keyspace = self.group(group).and_then(|descriptor| self.keyspace(descriptor.keyspace));
        keyspace.is_none_or(|keyspace| {
            self.database_groups(self.database_of(keyspace)).binary_search(&group).is_ok()
        })
    }

    /// A copy that has only the keyspaces and their groups, for a job that routes keys. O(1).
    #[doc(hidden)]
    pub fn clone_routing(&self) -> Catalog {
        let topology = self.topology.clone();
        let routes = self.routes();
        Catalog { version: self.version, topology, routes, ..Catalog::default() }
    }

    /// The group of a database that has exactly one.
    #[inline]
    #[doc(hidden)]
    pub fn sole_group(&self, database: u8) -> Option<GroupId> {
        match self.routes.groups(database) {
            [group] => Some(*group),
            _ => None,
        }
    }

    /// All groups of a database, by id. Keys move only to a higher id, so a scan in this order misses none.
    #[doc(hidden)]
    pub fn database_groups(&self, database: u8) -> &[GroupId] {
        self.routes.groups(database)
    }

    /// Rises whenever the version, a keyspace, a span, a policy, a placement or a table needed at the start changes. 0 at version 1.
    #[doc(hidden)]
    pub fn revision(&self) -> u64 {
        self.topology.revision()
    }

    /// Whether a keyspace is being created, and so may be in use at nodes whose catalog is newer.
    #[inline]
    #[doc(hidden)]
    pub fn is_creating_keyspace(&self) -> bool {
        self.routes.is_creating
    }

    #[doc(hidden)]
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    #[doc(hidden)]
    pub fn nodes_max(&self) -> usize {
        if self.supports(Feature::Keyspaces) { CLUSTER_NODES_MAX } else { NODES_MAX }
    }

    /// Whether a member is to vote in the catalog's own group.
    #[doc(hidden)]
    pub fn is_voter(&self, node: NodeId) -> bool {
        !self.supports(Feature::Keyspaces) || self.topology.is_voter(node)
    }

    /// The read policy of `default`, once an operator has chosen one. Until then each node follows its own `reads` setting.
    #[doc(hidden)]
    pub fn default_reads(&self) -> Option<ReadPolicy> {
        self.topology.default_reads()
    }

    #[doc(hidden)]
    pub fn keyspace(&self, id: KeyspaceId) -> Option<&KeyspaceDescriptor> {
        self.topology.keyspace(id)
    }

    /// The user's keyspace with this name, in any state. O(keyspaces).
    #[doc(hidden)]
    pub fn keyspace_named(&self, name: &[u8]) -> Option<&KeyspaceDescriptor> {
        self.topology.user_keyspaces().find(|keyspace| keyspace.name.as_bytes() == name)
    }

    #[doc(hidden)]
    pub fn keyspace_of(&self, database: u8, key: &[u8]) -> Option<&KeyspaceDescriptor> {
        self.keyspace(self.routes.find(database, key)?.keyspace)
    }

    /// The keyspace of a key, and its `RATE`. Cheaper than [`Catalog::keyspace_of`].
    #[inline]
    #[doc(hidden)]
    pub fn quota_of(&self, database: u8, key: &[u8]) -> Option<(KeyspaceId, u32)> {
        self.routes.quota(database, key)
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
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &GroupDescriptor> {
        self.topology.groups()
    }

    /// The replicas that this incarnation of a node's directory is to host.
    #[doc(hidden)]
    pub fn placed_on(
        &self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> impl Iterator<Item = (&GroupDescriptor, &Placement)> {
        let placed = self
            .groups()
            .filter_map(move |group| Some((group, group.copies().find(|copy| copy.node == node)?)));
        placed.filter(move |(_, placement)| placement.incarnation == incarnation)
    }

    /// Whether a replica was removed for good. Once true it stays true, so a stale catalog never condemns a live replica.
    #[doc(hidden)]
    pub fn is_retired(&self, group: GroupId, node: NodeId, generation: Incarnation) -> bool {
        self.topology.is_retired(group, node, generation)
    }

    /// What a group's controller last saved.
    #[doc(hidden)]
    pub fn controller_state(&self, group: GroupId) -> Option<&Bytes> {
        self.topology.controller_state(group)
    }

    #[doc(hidden)]
    pub fn record(&self, table: Table, key: &[u8]) -> Option<&Bytes> {
        self.records.table(table)?.rows.get(key)
    }

    #[doc(hidden)]
    pub fn records(&self, table: Table) -> impl Iterator<Item = (&[u8], &Bytes)> {
        let rows = self.records.table(table).into_iter().flat_map(|table| table.rows.iter());
        rows.map(|(key, value)| (&key[..], value))
    }

    /// The size of the table's keys and values.
    #[doc(hidden)]
    pub fn table_bytes(&self, table: Table) -> usize {
        self.records.table(table).map_or(0, |table| table.bytes)
    }

    /// Rises with each change of the table.
    #[doc(hidden)]
    pub fn table_revision(&self, table: Table) -> u64 {
        self.records.table(table).map_or(0, |table| table.revision)
    }

    /// The entries from `index + 1` to the applied index, if they are still in memory.
    #[doc(hidden)]
    pub fn entries_after(&self, index: u64) -> Option<Vec<Bytes>> {
        self.history.after(index)
    }
}
