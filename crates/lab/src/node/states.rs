//! Invariant: the replicas of a Raft group, and all copies of the catalog, pass through the same states.
//!
//! A partition may return from one job and leave for the next within a batch. A process therefore takes its samples after each job as well
//! as after each batch, and the observer compares them.
//!
//! At regular intervals a process also checks its node's own invariants, and adds the state of every replica to the trace hash.

use std::collections::{BTreeMap, BTreeSet};

use keypact_node::{CATALOG, Node};
use keypact_protocol::{GroupId, NodeId};
use keypact_simulator::{Counters, TraceHash, Violation};

/// States are compared where the applied index is a multiple of this: a hash of the whole state is not cheap.
const COMPARED_EVERY: u64 = 8;
/// The number of batches between two audits, which take time in proportion to the data.
const AUDITED_EVERY: u64 = 16;

/// Covers all that a checkpoint of the node's catalog would hold.
pub(crate) fn catalog_hash(node: &Node) -> u64 {
    let mut hash = TraceHash::default();
    hash.add_bytes(&node.catalog().to_chunk());
    hash.value()
}

/// The hash of a group's state at an applied index.
#[derive(Clone, Copy, Debug)]
struct Sample {
    group: GroupId,
    index: u64,
    state: u64,
}

/// The state hashes of one process.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    /// The index of each group's last sample.
    sampled: BTreeMap<GroupId, u64>,
    /// The samples of the current batch.
    fresh: Vec<Sample>,
    batches: u64,
    /// Covers every state that was sampled or audited so far.
    digest: TraceHash,
}

impl Samples {
    pub(crate) fn begin_batch(&mut self) {
        self.fresh.clear();
    }

    pub(crate) fn take(&mut self, node: &Node) {
        let index = node.catalog().applied_index();
        if index > 0 && !self.is_sampled(CATALOG, index) {
            self.add(Sample { group: CATALOG, index, state: catalog_hash(node) });
        }
        for (group, partition) in node.partitions() {
            let index = partition.applied_index();
            let is_due = index > 0 && index.is_multiple_of(COMPARED_EVERY) && node.raft(group).is_some();
            if is_due && !self.is_sampled(group, index) {
                let state = partition.state_hash();
                // The hash leaves out a value that cannot be read.
                if partition.storage().may_have_damage() {
                    continue;
                }
                self.add(Sample { group, index, state });
                self.digest.add(state);
            }
        }
    }

    fn is_sampled(&self, group: GroupId, index: u64) -> bool {
        self.sampled.get(&group) == Some(&index)
    }

    fn add(&mut self, sample: Sample) {
        self.sampled.insert(sample.group, sample.index);
        self.fresh.push(sample);
    }

    /// Audits the node, if that is due. A broken invariant panics.
    pub(crate) fn end_batch(&mut self, node: &Node) {
        if self.batches.is_multiple_of(AUDITED_EVERY) {
            node.assert_invariants();
            for (group, _) in node.replicas().partition_statistics() {
                self.digest.add(node.state_hash(group).unwrap_or_default());
            }
        }
        self.batches += 1;
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest.value()
    }
}

/// Compares the samples of all processes, and counts the crashes that lose jobs.
#[derive(Debug, Default)]
pub(crate) struct StateWatch {
    /// The hash for each group and index.
    states: BTreeMap<(GroupId, u64), u64>,
    /// The nodes that had jobs running after their last batch.
    busy: BTreeSet<NodeId>,
    crashes_during_jobs: u64,
    /// The samples that had an earlier one to be compared with, and those of the catalog among them.
    comparisons: u64,
    catalog_comparisons: u64,
}

impl StateWatch {
    pub(crate) fn stepped(
        &mut self,
        node: NodeId,
        samples: &Samples,
        has_jobs: bool,
    ) -> Result<(), Violation> {
        if has_jobs {
            self.busy.insert(node);
        } else {
            self.busy.remove(&node);
        }
        for &Sample { group, index, state } in &samples.fresh {
            let Some(earlier) = self.states.insert((group, index), state) else { continue };
            self.comparisons += 1;
            if group == CATALOG {
                self.catalog_comparisons += 1;
            }
            if earlier != state {
                let detail =
                    format!("{node}'s state of {group} differs from another replica's at index {index}");
                return Err(Violation::new("equal-states", detail));
            }
        }
        Ok(())
    }

    pub(crate) fn crashed(&mut self, node: NodeId) {
        let was_busy = self.busy.remove(&node);
        if was_busy {
            self.crashes_during_jobs += 1;
        }
    }

    pub(crate) fn count(&self, counters: &mut Counters) {
        counters.add("states-compared", self.comparisons);
        counters.add("catalog-compared", self.catalog_comparisons);
        counters.add("crash-during-job", self.crashes_during_jobs);
    }
}
