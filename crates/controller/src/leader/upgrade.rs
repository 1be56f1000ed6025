//! Decides when the cluster version rises.

use keypact_catalog::{Feature, Update};
use keypact_router::Services;

use crate::membership::reconfigure::have_removed_nodes_left;

/// The entry that raises the version, once every member's data directory refuses the releases that could not apply it.
pub(super) fn next_step(cx: &Services<'_>) -> Option<Update> {
    let catalog = cx.catalog();
    let version = cx.peers().lowest_directory_version();
    if version <= catalog.version() {
        return None;
    }
    // A removed node may run any release, and a Raft group can need its vote to remove it.
    let mut placements = catalog.groups().flat_map(|group| &group.replicas);
    if !have_removed_nodes_left(cx)
        || placements.any(|placement| catalog.roster().node(placement.node).is_none())
    {
        return None;
    }
    let nodes = catalog.nodes().to_vec();
    Some(match catalog.supports(Feature::Keyspaces) {
        true => Update::RaiseVersion { version, nodes },
        false => Update::Upgrade { nodes },
    })
}
