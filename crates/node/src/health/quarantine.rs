//! The conditions of replicas that have stopped at an entry.

use keypact_replica::StoppedEntry;

use super::assess::Verdict;
use super::{Kind, PartitionLayout, Snapshot};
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
pub(super) fn outage(snapshot: &Snapshot, keyspace: &str, partition: &PartitionLayout) -> Option<Verdict> {
    let entries =
        stops(snapshot, partition).map(|(_, entry)| entry).filter(|entry| !entry.is_applied_elsewhere);
    // A replica that cannot reload has tried the entry only once, so the others know better.
    let entry = entries.min_by_key(|entry| entry.reload_error.is_some())?;
    let refuse = format!("run `keypact keyspace refuse {keyspace} {}`", entry.name());
    let advice = match entry.can_be_refused && entry.reload_error.is_none() {
        true if entry.is_in_expiry() => format!("{refuse}, which lets that key expire without an event"),
        true => format!("stop the client that sends it, and {refuse}"),
        false => String::from("restart its nodes, if necessary with a release that has a fix"),
    };
    Some((Kind::PartitionStopped, None, format!("has stopped at {}; {advice}", describe(entry))))
}

/// The replicas that the partition continues without.
pub(super) fn left_behind(snapshot: &Snapshot, partition: &PartitionLayout) -> Vec<Verdict> {
    let verdict = |(node, entry): (u64, &StoppedEntry)| {
        let advice = match entry.reload_error {
            Some(_) => "wait for its rebuild, and replace that node if none begins",
            None => "restart, upgrade or replace that node",
        };
        let text = format!(
            "has a replica on node {node} that has stopped at {}; others have applied it, so {advice}",
            describe(entry)
        );
        (Kind::ReplicaStopped, Some(node), text)
    };
    stops(snapshot, partition).map(verdict).collect()
}

fn describe(entry: &StoppedEntry) -> String {
    let reload = entry
        .reload_error
        .as_ref()
        .map_or_else(String::new, |reason| format!(", and cannot reload ({reason})"));
    format!("entry {} ({}) because of a bug{reload}", entry.name(), entry.commands)
}
