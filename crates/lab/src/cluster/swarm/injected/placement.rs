//! Where the committed catalog has placed each keyspace, and which keyspaces it is changing.

use std::collections::{BTreeMap, BTreeSet};

use keypact_node::Node;
use keypact_protocol::{GroupId, NodeId};

#[derive(Default)]
pub(super) struct Placement {
    /// The highest index that a node has applied.
    index: u64,
    /// The nodes that have ever had a vote in the catalog.
    pub(super) voters: BTreeSet<NodeId>,
    /// The incarnation of each member.
    members: BTreeMap<NodeId, u64>,
    /// By keyspace, the nodes that have ever held one of its replicas.
    holders: BTreeMap<String, BTreeSet<NodeId>>,
    /// By keyspace, its groups with their versions.
    versions: BTreeMap<String, Vec<(GroupId, u64)>>,
    /// The keyspaces whose keys or replicas are on their way.
    moving: BTreeSet<String>,
}

impl Placement {
    pub(super) fn holders(&self, keyspace: &str) -> impl Iterator<Item = NodeId> {
        self.holders.get(keyspace).into_iter().flatten().copied()
    }

    /// Whether the cluster has removed the node, or has yet to admit it with its present data directory.
    pub(super) fn excludes(&self, node: &Node) -> bool {
        !self.members.is_empty() && self.members.get(&node.id()) != Some(&node.config().incarnation.0)
    }

    /// Reads the node's catalog if it is the newest. Returns the keyspaces that have changed, or are changing.
    pub(super) fn follow(&mut self, node: &Node) -> BTreeSet<String> {
        let mut changed = self.moving.clone();
        let catalog = node.catalog();
        if catalog.applied_index() <= self.index {
            return changed;
        }
        self.index = catalog.applied_index();
        self.voters.extend(catalog.data_nodes().map(|it| it.node_id()).filter(|id| catalog.is_voter(*id)));
        self.members = catalog.nodes().iter().map(|it| (it.node_id(), it.incarnation)).collect();
        self.moving.clear();
        let mut versions: BTreeMap<String, Vec<(GroupId, u64)>> = BTreeMap::new();
        let topology = catalog.topology();
        for group in catalog.groups() {
            let Some(keyspace) = catalog.keyspace(group.keyspace) else { continue };
            let name = &keyspace.name;
            self.holders.entry(name.clone()).or_default().extend(group.copies().map(|copy| copy.node));
            versions.entry(name.clone()).or_default().push((group.id, group.version));
            let is_relocated = topology
                .relocations()
                .iter()
                .any(|it| it.sources.contains(&group.id) || it.targets.contains(&group.id));
            if is_relocated || group.is_moving() || !catalog.is_routed(group.id) || keyspace.is_closed() {
                self.moving.insert(name.clone());
            }
        }
        let names = versions.keys().chain(self.versions.keys());
        changed.extend(names.filter(|name| versions.get(*name) != self.versions.get(*name)).cloned());
        self.versions = versions;
        changed
    }
}
