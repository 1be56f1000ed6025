//! Where the catalog places each group.

use keypact_protocol::{GroupId, NodeId};

use crate::DEFAULT;
use crate::keyspaces::descriptor::{DEFAULT_KEYSPACE, GroupDescriptor, Placement, PlacementState};
use crate::policy::Policy;
use crate::topology::Topology;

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

impl Topology {
    /// Every group in the catalog.
    pub fn group_layouts(&self) -> impl Iterator<Item = GroupLayout<'_>> {
        let nodes = |copies: &[Placement]| copies.iter().map(|copy| copy.node).collect();
        self.groups().map(move |group| GroupLayout {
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
        !self.plan().is_empty() || self.groups().any(GroupDescriptor::is_moving)
    }

    pub fn default_groups(&self) -> &[GroupId] {
        self.keyspace(DEFAULT_KEYSPACE).map_or(&[DEFAULT], |keyspace| &keyspace.groups)
    }

    /// The nodes that hold the first partition of `default`, if it is replicated by gossip and so has no leader.
    #[must_use]
    pub fn default_gossip_holders(&self) -> Option<Vec<NodeId>> {
        let group = self.group(*self.default_groups().first()?).filter(|group| group.keeps_own_state())?;
        let holders = group.replicas.iter().filter(|placement| placement.state != PlacementState::Joining);
        Some(holders.map(|placement| placement.node).collect())
    }
}
