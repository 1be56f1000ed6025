//! Keyspaces whose options the nodes no longer meet, because a node has left or has come back in another region.
//!
//! The cause is often a misspelt setting, so such a keyspace gives up no copy that another node does not take over.

use keypact_catalog::{Catalog, GroupDescriptor, KeyspaceDescriptor, KeyspaceId, Location};
use keypact_protocol::NodeId;
use keypact_support::sorted::SortedMap;

use super::{Planner, target_nodes};

/// Each user's keyspace whose options are not met, with the reason. O(replicas) if any keyspace has such options.
pub fn unmet_placements(catalog: &Catalog) -> SortedMap<KeyspaceId, String> {
    let mut planner = None;
    let regional =
        catalog.topology().user_keyspaces().filter(|each| each.policy.geography().places_replicas());
    let unmet = regional.filter_map(|keyspace| {
        let planner = planner.get_or_insert_with(|| Planner::new(catalog, &|_| true, &[]));
        let reason =
            displacement(catalog, keyspace).or_else(|| planner.check_regions(&keyspace.policy).err());
        Some((keyspace.id, reason?))
    });
    unmet.collect()
}

/// Names a node that keeps a copy in a region where the options allow none.
fn displacement(catalog: &Catalog, keyspace: &KeyspaceDescriptor) -> Option<String> {
    keyspace.groups.iter().filter_map(|id| catalog.group(*id)).find_map(|group| {
        let readers = group.readers.iter().map(|reader| reader.node);
        target_nodes(catalog, group).into_iter().chain(readers).find_map(|node| {
            let former = catalog.topology().displaced_from(group, node)?;
            let present = match catalog.locations().region_of(node) {
                "" => "has none now".to_owned(),
                region => format!("is now in {region}"),
            };
            Some(format!(
                "node {} was in region {} and {present}, and no other node can take its replicas",
                node.0,
                former.region()
            ))
        })
    })
}

impl Planner<'_> {
    /// Whether no placement would meet the keyspace's options. The cluster's own keyspaces make do with the nodes that exist.
    pub(super) fn is_impossible(&self, keyspace: &KeyspaceDescriptor) -> bool {
        !keyspace.is_system()
            && keyspace.policy.geography().places_replicas()
            && self.check_regions(&keyspace.policy).is_err()
    }

    /// Those of `nodes` whose change of region has put their copy outside the options, each with its former location.
    fn displaced(&self, group: &GroupDescriptor, nodes: &[NodeId]) -> Vec<(NodeId, Location)> {
        let former = |node: &NodeId| Some((*node, self.catalog.topology().displaced_from(group, *node)?));
        nodes.iter().filter_map(former).filter(|(node, _)| self.index(*node).is_some()).collect()
    }

    /// The displaced nodes whose replicas `REPLICAS` counts.
    pub(super) fn displaced_members(&self, group: &GroupDescriptor, nodes: &[NodeId]) -> Vec<NodeId> {
        let displaced = self.displaced(group, nodes).into_iter();
        displaced.filter(|(_, former)| group.policy.admits_member(former)).map(|(node, _)| node).collect()
    }

    /// Adds to `extra`, the copies beyond `REPLICAS`, those on displaced nodes that it does not replace. Nothing replaces an edge's copy.
    pub(super) fn keep_displaced(
        &self,
        group: &GroupDescriptor,
        current: &[NodeId],
        extra: &mut Vec<NodeId>,
    ) {
        for (node, former) in self.displaced(group, current) {
            let is_member = group.reader(node).is_none() && group.policy.admits_member(&former);
            let replaces = |other: &NodeId| {
                self.catalog.locations().region_of(*other) == former.region()
                    && !self.catalog.locations().is_edge(*other)
            };
            if !is_member && (former.is_edge() || !extra.iter().any(replaces)) {
                extra.push(node);
            }
        }
    }
}
