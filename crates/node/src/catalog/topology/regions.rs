//! The part of the topology that follows from regions: locations, edge nodes and readers.

use keypact_protocol::{GroupId, NodeId};

use super::Topology;
use crate::catalog::{Location, Placement, PlacementState};
use crate::{DEFAULT, Roster};

impl Topology {
    pub(crate) fn is_edge(&self, node: NodeId) -> bool {
        self.location(node).is_some_and(Location::is_edge)
    }

    /// Whether any node has a region. O(nodes).
    pub(crate) fn has_regions(&self) -> bool {
        self.locations.values().any(|location| !location.region().is_empty())
    }

    pub(super) fn locate(&mut self, node: NodeId, location: Location, roster: &Roster) {
        let before = self.locations.insert(node.0, location.clone()).unwrap_or_default();
        if before.is_edge() != location.is_edge() {
            self.voters.remove(&node.0);
            self.fill_voters(roster);
        }
        // A node that restarts while it is cut off must find the regions in its manifest.
        self.revision +=
            u64::from((before.region(), before.is_edge()) != (location.region(), location.is_edge()));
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
    pub(in crate::catalog) fn stored_readers(&self) -> Vec<(u64, &Vec<Placement>)> {
        let groups = self.groups().filter(|group| !group.readers.is_empty());
        groups.map(|group| (group.id.0, &group.readers)).collect()
    }

    /// `None` if a group does not exist.
    pub(in crate::catalog) fn load_readers(&mut self, stored: Vec<(u64, Vec<Placement>)>) -> Option<()> {
        for (id, readers) in stored {
            self.groups.get_mut(&id)?.readers = readers;
        }
        Some(())
    }
}
