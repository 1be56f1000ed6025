//! The part of the topology that follows from locations: regions, edge nodes, cores and readers.

use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::SortedMap;

use super::Topology;
use crate::DEFAULT;
use crate::keyspaces::descriptor::{GroupDescriptor, KeyspaceId, Placement, PlacementState};
use crate::nodes::location::Location;
use crate::nodes::roster::Roster;
use crate::policy::Replication;
use crate::version::Version;

/// The former region of each node whose change of region has put its copies of a keyspace outside that keyspace's options. Without it,
/// such a copy would look like one that an `ALTER` has excluded, which must be deleted.
pub(super) type Displaced = SortedMap<(KeyspaceId, u64), String>;

/// Whether the group's options allow the node's kind of copy at this location.
fn allows_copy(group: &GroupDescriptor, node: NodeId, location: &Location) -> bool {
    let geography = group.policy.geography();
    let region = location.region();
    match group.policy.replication {
        Replication::Gossip => geography.admits(region) || geography.has_readers_in(region),
        _ if group.reader(node).is_some() => geography.has_readers_in(region),
        _ => group.policy.admits_member(location),
    }
}

impl Topology {
    pub(super) fn locate(&mut self, node: NodeId, location: Location, roster: &Roster, version: Version) {
        let surplus = self.locations.surplus_cores(roster);
        let before = self.locations.insert(node, location.clone()).unwrap_or_default();
        self.drain_surplus_cores(&surplus, roster);
        if before.region() != location.region() {
            // Those that the change does not concern are pruned at once.
            for keyspace in self.keyspaces.keys() {
                self.displaced.entry((*keyspace, node.0)).or_insert_with(|| before.region().to_owned());
            }
        }
        if before.is_edge() != location.is_edge() {
            self.voters.remove(&node.0);
            self.fill_voters(roster, version);
        }
        // A node that restarts while it is cut off must find the regions and the cores in its manifest.
        let has_moved = (before.region(), before.is_edge()) != (location.region(), location.is_edge());
        if has_moved || before.core() != location.core() {
            self.revision += 1;
        }
    }

    /// Drains the cores that a change of the members or locations has made surplus, and takes back those that are wanted again.
    /// `before` has the surplus cores as they were.
    pub(super) fn drain_surplus_cores(&mut self, before: &[NodeId], roster: &Roster) {
        let surplus = self.locations.surplus_cores(roster);
        for node in before.iter().filter(|node| !surplus.contains(node)) {
            self.draining.remove(&node.0);
        }
        for node in surplus {
            self.draining.insert(node.0);
            self.plan.retain(|_, nodes| !nodes.contains(&node));
        }
    }

    /// Where a node was before a change of its region put its copy of the group outside the options.
    pub fn displaced_from(&self, group: &GroupDescriptor, node: NodeId) -> Option<Location> {
        let region = self.displaced.get(&(group.keyspace, node.0))?;
        let present = self.locations.get(node)?;
        let former = present.clone().with_region(region);
        (allows_copy(group, node, &former) && !allows_copy(group, node, present)).then_some(former)
    }

    /// Forgets the former regions that explain no copy. O(groups) while any node is displaced.
    pub(super) fn prune_displaced(&mut self) {
        if self.displaced.is_empty() {
            return;
        }
        let mut needed = Displaced::new();
        for group in self.groups() {
            let planned = self.plan.get(&group.id).into_iter().flatten().copied();
            for node in group.copies().map(|copy| copy.node).chain(planned) {
                let former = self.displaced_from(group, node);
                needed.extend(former.map(|former| ((group.keyspace, node.0), former.region().to_owned())));
            }
        }
        self.displaced = needed;
    }

    pub(crate) fn displaced(&self) -> &Displaced {
        &self.displaced
    }

    pub(crate) fn set_displaced(&mut self, displaced: Displaced) {
        self.displaced = displaced;
    }

    /// A node that has another replica of the group, or is no member, is left out.
    pub(super) fn place_readers(&mut self, id: GroupId, nodes: &[NodeId], roster: &Roster) {
        let Some(group) = self.groups.get_mut(&id.0) else { return };
        group.readers.retain(|reader| nodes.contains(&reader.node));
        for member in nodes.iter().filter_map(|node| roster.node(*node)) {
            if group.copies().any(|copy| copy.node == member.node_id()) {
                continue;
            }
            if id == DEFAULT {
                // Retires the Raft replica that every directory starts with.
                self.generations.place(id, member, PlacementState::Active);
            }
            group.readers.push(self.generations.place(id, member, PlacementState::Active));
        }
    }

    pub(super) fn remove_readers_on(&mut self, node: NodeId) {
        self.groups.values_mut().for_each(|group| group.readers.retain(|reader| reader.node != node));
    }

    /// The groups that have readers, for the catalog's checkpoint.
    pub(crate) fn stored_readers(&self) -> Vec<(u64, &Vec<Placement>)> {
        let groups = self.groups().filter(|group| !group.readers.is_empty());
        groups.map(|group| (group.id.0, &group.readers)).collect()
    }

    /// `None` if a group does not exist.
    pub(crate) fn load_readers(&mut self, stored: Vec<(u64, Vec<Placement>)>) -> Option<()> {
        for (id, readers) in stored {
            self.groups.get_mut(&id)?.readers = readers;
        }
        Some(())
    }
}
