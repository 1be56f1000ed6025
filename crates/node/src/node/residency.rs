//! Where the data of the local replicas is, and the pass that moves it together in memory.

use keypact_data::internal::Defragmentation;
use keypact_data::internal::spill::SpillCounts;
use keypact_protocol::GroupId;
use keypact_shared::resources::capacity::spills::{MissLatency, ResidencyFigures};
use keypact_support::sorted::SortedMap;

use super::Node;

/// The local replicas of disk keyspaces.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ResidencyReport {
    /// By the keyspace's name.
    pub keyspaces: SortedMap<String, ResidencyFigures>,
    /// Their spill files.
    pub files: SpillCounts,
    /// The waits of all their misses.
    pub latency: MissLatency,
}

/// A pass over the partitions that a node had when it began.
#[derive(Debug)]
pub struct DefragmentationPass {
    /// The current one is last.
    groups: Vec<GroupId>,
    position: Defragmentation,
}

impl DefragmentationPass {
    /// Begins a pass.
    pub fn begin(node: &Node) -> DefragmentationPass {
        let groups =
            node.plane.groups.iter().filter(|replica| replica.core.keys() > 0).map(|replica| replica.group());
        DefragmentationPass { groups: groups.collect(), position: Defragmentation::default() }
    }

    /// Copies about `bytes` of data into new allocations, which changes nothing else. Returns whether the pass has more to do. The
    /// node must be flushed afterwards.
    pub fn step(&mut self, node: &mut Node, bytes: usize) -> bool {
        let Some(&group) = self.groups.last() else { return false };
        if !node.replicas().is_lent(group) {
            let partition = node.plane.groups.get_mut(group).and_then(|replica| replica.core.partition_mut());
            let next = partition.and_then(|partition| self.position.step(partition, bytes));
            // Its indexes take the moved entries at its next flush.
            node.plane
                .groups
                .activate_if(group, &node.shared, |replica| replica.executor.searches.has_indexes());
            self.groups.pop_if(|_| next.is_none());
            self.position = next.unwrap_or_default();
        }
        true
    }
}
