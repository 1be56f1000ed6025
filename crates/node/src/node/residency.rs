//! Where the data of the local replicas is, and the pass that moves it together in memory.

use keypact_data::internal::Defragmentation;
use keypact_protocol::GroupId;

use super::Node;

/// A pass over the partitions that a node had when it began.
#[derive(Debug)]
pub struct DefragmentationPass {
    /// The current one is last.
    groups: Vec<GroupId>,
    position: Defragmentation,
}

#[doc(hidden)]
impl Node {
    /// The size of the data of all local replicas, in memory or on disk.
    pub fn stored_bytes(&self) -> u64 {
        self.shared.stored_bytes()
    }

    /// Begins a pass.
    pub fn begin_defragmentation(&self) -> DefragmentationPass {
        let groups =
            self.plane.groups.iter().filter(|replica| replica.core.keys() > 0).map(|replica| replica.group());
        DefragmentationPass { groups: groups.collect(), position: Defragmentation::default() }
    }

    /// Copies about `bytes` of data into new allocations, which changes nothing else. Returns whether the pass has more to do.
    pub fn defragment(&mut self, pass: &mut DefragmentationPass, bytes: usize) -> bool {
        let Some(&group) = pass.groups.last() else { return false };
        if !self.is_lent(group) {
            let partition = self.plane.groups.get_mut(group).and_then(|replica| replica.core.partition_mut());
            let next = partition.and_then(|partition| pass.position.step(partition, bytes));
            pass.groups.pop_if(|_| next.is_none());
            pass.position = next.unwrap_or_default();
        }
        true
    }
}
