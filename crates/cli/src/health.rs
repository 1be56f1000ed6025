//! Applies the model of health to what the nodes answer, and prints its conditions.

pub(crate) mod legacy;

use keypact_node::internal::health::{Health, Layout, NodeState, Snapshot, Unrestricted};
use keypact_node::internal::sorted::SortedMap;

use crate::output::{self, counted, grouped, note};
use crate::probe::{Answer, Asking};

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

fn with_layout(layout: Layout, answers: &Answers) -> Snapshot {
    let state = |answer: &Result<Answer, String>| match answer {
        Ok(answer) => NodeState::Observed(
            answer.observation.clone().unwrap_or_else(|| legacy::observation(answer, answers)),
        ),
        Err(error) => NodeState::Down(Some(error.clone())),
    };
    // Each node has filtered its observation for the user.
    Snapshot::new(layout, answers.iter().map(|(id, answer)| (*id, state(answer))).collect(), &Unrestricted)
}

/// The verdict goes to standard output, and the conditions, by cause, to standard error.
pub(crate) fn say(health: &Health) {
    output::say(format!(
        "\n{}: {} unavailable, {} under-replicated",
        if health.is_healthy() { "healthy" } else { "not healthy" },
        counted(health.unavailable_partitions, "partition"),
        grouped(health.under_replicated_partitions as u64),
    ));
    for cause in &health.causes {
        note(format!("{}: {}", cause.severity.name(), cause.message));
    }
}
