//! Where the catalog places each group, for the simulator's checks.

use keypact_protocol::{GroupId, NodeId};

use super::Node;
use crate::Policy;
use crate::catalog::{GroupDescriptor, Placement};

/// The copies of one group.
#[derive(Debug)]
#[non_exhaustive]
pub struct GroupLayout<'a> {
    /// The group.
    pub group: GroupId,
    /// The id of its keyspace.
    pub keyspace: u32,
    /// The policy that it follows.
    pub policy: &'a Policy,
    /// The members of its protocol, joining and leaving ones included.
    pub members: Vec<NodeId>,
    /// The nodes that have its readers.
    pub readers: Vec<NodeId>,
}

#[doc(hidden)]
impl Node {
    /// Every group in this node's catalog.
    pub fn group_layouts(&self) -> impl Iterator<Item = GroupLayout<'_>> {
        let nodes = |copies: &[Placement]| copies.iter().map(|copy| copy.node).collect();
        self.catalog().groups().map(move |group| GroupLayout {
            group: group.id,
            keyspace: group.keyspace.0,
            policy: &group.policy,
            members: nodes(&group.replicas),
            readers: nodes(&group.readers),
        })
    }

    /// Whether a move of replicas is planned or running.
    #[must_use]
    pub fn has_moves(&self) -> bool {
        !self.catalog().topology().plan().is_empty()
            || self.catalog().groups().any(GroupDescriptor::is_moving)
    }
}
