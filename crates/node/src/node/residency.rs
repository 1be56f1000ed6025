//! Where the data of the local replicas is, and the pass that moves it together in memory.

use std::collections::BTreeMap;

use keypact_data::internal::Defragmentation;
use keypact_data::internal::spill::{SpillArea, SpillCounts};
use keypact_protocol::GroupId;

use super::Node;
use crate::capacity::spills::{MissLatency, ResidencyFigures};
use crate::replica::searches::SearchFigures;

/// The local replicas of disk keyspaces.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ResidencyReport {
    /// By the keyspace's name.
    pub keyspaces: BTreeMap<String, ResidencyFigures>,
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

#[doc(hidden)]
impl Node {
    /// The size of the data of all local replicas, in memory or on disk.
    pub fn stored_bytes(&self) -> u64 {
        self.shared.stored_bytes()
    }

    /// The sums over the local replicas' search indexes.
    pub fn search_figures(&self) -> SearchFigures {
        let rows = self.shared.catalog.records(crate::catalog::Table::Indexes);
        let defined = rows.filter(|(_, row)| keypact_search::Row::is_index(row)).count();
        let mut figures = SearchFigures {
            defined,
            bytes: self.shared.indexes.memory_bytes(),
            query_bytes: self.shared.queries.used_bytes(),
            query_limit_bytes: self.shared.memory.budget().query_bytes() as u64,
            ..SearchFigures::default()
        };
        self.plane.groups.iter().for_each(|replica| replica.searches.add_figures(&mut figures));
        figures
    }

    /// It takes time in proportion to the number of those replicas.
    pub fn residency_report(&self) -> ResidencyReport {
        let (shared, mut keyspaces) = (&self.shared, BTreeMap::<String, ResidencyFigures>::new());
        for replica in shared.spills.groups.iter().filter_map(|group| self.plane.groups.get(*group)) {
            let sum = keyspaces.entry(shared.keyspace_name(replica.group()).to_owned()).or_default();
            *sum = replica.residency_figures().into_iter().chain([*sum]).sum();
        }
        let files = shared.options.spill_area.as_ref().map(SpillArea::counts).unwrap_or_default();
        ResidencyReport { keyspaces, files, latency: shared.spills.latency }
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
