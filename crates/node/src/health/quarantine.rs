//! The conditions of replicas that have stopped at an entry.

use keypact_replica::StoppedEntry;

use super::condition::Verdict;
use super::{Case, Fields, PartitionLayout, Snapshot};
use crate::Node;

/// The entries at which the node's replicas wait for an operator.
pub fn stopped_entries(node: &Node) -> Vec<StoppedEntry> {
    let replicas = node.shared.stopped.iter().filter_map(|group| node.plane.groups.get(*group));
    replicas.filter_map(|replica| replica.quarantine.lasting().cloned()).collect()
}

/// The stopped copies of a partition, by node.
pub(super) fn stops<'a>(
    snapshot: &'a Snapshot,
    partition: &PartitionLayout,
) -> impl Iterator<Item = (u64, &'a StoppedEntry)> {
    snapshot
        .stops
        .iter()
        .filter(|(_, entry)| entry.group == partition.group)
        .map(|(node, entry)| (*node, entry))
}

/// The partition is unavailable if no replica is known to have got past an entry.
pub(super) fn outage(snapshot: &Snapshot, partition: &PartitionLayout) -> Option<Verdict> {
    let entries =
        stops(snapshot, partition).map(|(_, entry)| entry).filter(|entry| !entry.is_applied_elsewhere);
    // A replica that cannot reload has tried the entry only once, so the others know better.
    let entry = entries.min_by_key(|entry| entry.reload_error.is_some())?;
    let case = match entry.can_be_refused && entry.reload_error.is_none() {
        _ if entry.is_at_damage() => Case::StoppedAtDamage,
        true if entry.is_in_expiry() => Case::StoppedAtExpiry,
        true => Case::StoppedAtWrite,
        false => Case::StoppedUntilRestart,
    };
    let nodes = stops(snapshot, partition).map(|(node, _)| node).collect();
    Some(Verdict::new(case, Fields { nodes, ..describe(entry) }))
}

/// The replicas that the partition continues without.
pub(super) fn left_behind(snapshot: &Snapshot, partition: &PartitionLayout) -> Vec<Verdict> {
    let verdict = |(node, entry): (u64, &StoppedEntry)| {
        let case = match entry.reload_error {
            _ if entry.is_at_damage() => Case::ReplicaStoppedAtDamage,
            Some(_) => Case::ReplicaCannotReload,
            None => Case::ReplicaStopped,
        };
        Verdict::at(node, case, describe(entry))
    };
    stops(snapshot, partition).map(verdict).collect()
}

fn describe(entry: &StoppedEntry) -> Fields {
    Fields {
        entry: Some(entry.name()),
        command: Some(entry.commands.clone()),
        detail: entry.reload_error.clone(),
        ..Fields::default()
    }
}
