//! Applies the model of health to what the nodes answer, and prints its conditions.

pub(crate) mod legacy;
pub(crate) mod reported;

use keypact_node::internal::health::{Health, Layout, NodeState, Site, Snapshot, Unrestricted};
use keypact_node::internal::sorted::SortedMap;

use crate::output::{self, agreeing, counted, grouped, note};
use crate::probe::{Answer, Asking, Indirect, only_heard};

pub(crate) type Answers = SortedMap<u64, Result<Answer, String>>;

/// The cluster by the answers to an [`Asking::observing`], and by the newest catalog among them.
pub(crate) fn snapshot(asking: &Asking, answers: &Answers) -> Snapshot {
    let layouts = answers.values().flatten().filter_map(|answer| answer.layout.as_ref());
    // A node that is still joining knows no keyspace.
    match layouts.filter(|layout| layout.keyspaces.len() > 1).max_by_key(|layout| layout.revision) {
        Some(layout) => with_layout(layout.clone(), answers),
        None => legacy::snapshot(answers, &legacy::keyspaces(asking, answers)),
    }
}

/// As [`snapshot`], but a node counts only by its own answer. A decision to stop or erase a node must rest on this one.
pub(crate) fn observed_snapshot(asking: &Asking, answers: &Answers) -> Snapshot {
    let mut answers = answers.clone();
    answers.values_mut().flatten().for_each(|answer| answer.heard.clear());
    snapshot(asking, &answers)
}

/// Whether the node has answered, or the node that was asked first hears it.
pub(crate) fn is_running(answers: &Answers, node: u64) -> bool {
    answers.get(&node).is_some_and(Result::is_ok) || only_heard(answers, node).is_some()
}

/// Such as `node 2` or `nodes 2, 3`.
pub(crate) fn name_nodes<'a>(rows: impl Iterator<Item = &'a Indirect>) -> String {
    let ids: Vec<String> = rows.map(|row| row.node.to_string()).collect();
    format!("{} {}", agreeing(ids.len(), "node", "nodes"), ids.join(", "))
}

/// Tells which nodes run although this machine cannot reach them.
pub(crate) fn note_indirect(rows: &[Indirect]) {
    let (relayed, heard): (Vec<&Indirect>, Vec<&Indirect>) =
        rows.iter().partition(|row| row.relay_error.is_none());
    for rows in [relayed, heard] {
        let Some(Indirect { address, error, through, relay_error, .. }) = rows.first() else { continue };
        let nodes = name_nodes(rows.iter().copied());
        let cause = if error.contains(address) { error.clone() } else { format!("{address}: {error}") };
        let source = match relay_error {
            None => format!("but answered through node {through}"),
            Some(why) => format!(
                "but node {through} reaches {}; this shows only what node {through} knows ({why})",
                agreeing(rows.len(), "it", "them")
            ),
        };
        note(format!("note: {nodes} cannot be reached from here ({cause}), {source}"));
    }
}

/// The layout of an earlier release has no addresses.
fn add_addresses(layout: &mut Layout, answers: &Answers) {
    for member in answers.values().flatten().flat_map(|answer| &answer.nodes) {
        match layout.sites.iter_mut().find(|site| site.node == member.id) {
            Some(site) if site.address.is_empty() => site.address.clone_from(&member.resp),
            Some(_) => {}
            None => {
                layout.sites.push(Site { node: member.id, address: member.resp.clone(), ..Site::default() })
            }
        }
    }
}

fn with_layout(mut layout: Layout, answers: &Answers) -> Snapshot {
    add_addresses(&mut layout, answers);
    let state = |id: u64, answer: &Result<Answer, String>| match answer {
        Ok(answer) => NodeState::Observed(
            answer.observation.clone().unwrap_or_else(|| legacy::observation(answer, answers)),
        ),
        Err(_) if is_running(answers, id) => NodeState::Unobserved,
        Err(error) => NodeState::Down(Some(error.clone())),
    };
    // Each node has filtered its observation for the user.
    Snapshot::new(
        layout,
        answers.iter().map(|(id, answer)| (*id, state(*id, answer))).collect(),
        &Unrestricted,
    )
}

fn say_verdict(is_healthy: bool, unavailable: usize, under_replicated: usize) {
    output::say(format!(
        "\n{}: {} unavailable, {} under-replicated",
        if is_healthy { "healthy" } else { "not healthy" },
        counted(unavailable, "partition"),
        grouped(under_replicated as u64),
    ));
}

/// The verdict goes to standard output, and the conditions, by cause, to standard error.
pub(crate) fn say(health: &Health) {
    say_verdict(health.is_healthy(), health.unavailable_partitions, health.under_replicated_partitions);
    for cause in &health.causes {
        note(format!("{}: {}", cause.severity.name(), cause.message));
    }
}
