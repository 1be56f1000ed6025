//! The replicas that report their changed keys to this node, for its tracking clients.
//!
//! The session module keeps these sets. The router needs them when it forwards a read: a reply from any other replica must not be cached.

use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::SortedSet;

#[derive(Debug, Default)]
pub struct Reporters {
    /// The leaders that report to this node.
    pub sources: SortedSet<(GroupId, NodeId)>,
    /// The other replicas that do. They make only their own replies safe to cache.
    pub copies: SortedSet<(GroupId, NodeId)>,
}

impl Reporters {
    /// A node that reports the group's changes to this one.
    pub fn source_of(&self, group: GroupId) -> Option<NodeId> {
        self.sources.range((group, NodeId(0))..=(group, NodeId(u64::MAX))).next().map(|(_, node)| *node)
    }

    pub(crate) fn contains(&self, group: GroupId, node: NodeId) -> bool {
        self.sources.contains(&(group, node)) || self.copies.contains(&(group, node))
    }
}
