//! Which replicas a failover would count, by the state that the group's controller has saved.

use keypact_catalog::{Catalog, Feature, GroupDescriptor, Replication};
use keypact_protocol::{NodeId, Wire};
use keypact_replication::chain::Layout;
use keypact_replication::leader_follower::Succession;

/// The voters of a leader-follower group, or the serving members of a chain. During a move they differ from the descriptor's replicas.
/// `None` for other protocols, and for a group that has not run yet.
pub fn saved_voters(catalog: &Catalog, group: &GroupDescriptor) -> Option<Vec<NodeId>> {
    let saved = catalog.topology().controller_state(group.id)?.clone();
    match group.policy.replication {
        Replication::Chain => Some(Layout::decode(saved).ok()?.serving().map(|member| member.node).collect()),
        Replication::LeaderFollower => {
            let mut voters: Vec<NodeId> = Succession::decode(saved).ok()?.voters().collect();
            if !catalog.supports(Feature::Learners) {
                // The controller may add them at any moment, and they then count at once.
                let staying = group.staying().map(|placement| placement.node);
                let added: Vec<NodeId> = staying.filter(|node| !voters.contains(node)).collect();
                voters.extend(added);
            }
            Some(voters)
        }
        _ => None,
    }
}
