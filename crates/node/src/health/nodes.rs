//! The conditions that concern nodes or the whole cluster, and no partition.

use keypact_shared::wire::slowness::Symptom;
use keypact_support::unknown_variant;

use super::condition::{Subject, Verdict};
use super::{Case, Condition, Fields, Kind, NodeState, Observation, Snapshot};

pub(super) fn conditions(snapshot: &Snapshot) -> Vec<Condition> {
    let mut verdicts = Vec::new();
    if snapshot.observations().any(|(_, observation)| observation.is_restoring) {
        verdicts.push(Verdict::new(Case::Restoring, Fields::default()));
    }
    verdicts.extend(snapshot.slow.iter().map(|(node, symptom)| slow_node(*node, *symptom)));
    let is_offline = snapshot.is_offline_edge();
    for (node, state) in &snapshot.nodes {
        match state {
            NodeState::Down(_) if is_offline || snapshot.layout.edges.contains(node) => {}
            NodeState::Down(error) => {
                let case =
                    if snapshot.refuses_password(*node) { Case::PasswordRefused } else { Case::NodeDown };
                verdicts.push(Verdict::at(
                    *node,
                    case,
                    Fields { detail: error.clone(), ..Fields::default() },
                ));
            }
            NodeState::Unobserved => {}
            NodeState::Observed(observation) => {
                let found =
                    own_faults(observation).into_iter().chain(link_faults(snapshot, *node, observation));
                verdicts.extend(found.map(|(case, fields)| Verdict::at(*node, case, fields)));
            }
        }
    }
    let mut conditions = super::tools::conditions(snapshot);
    conditions.extend(verdicts.into_iter().map(|verdict| snapshot.condition(&Subject::Cluster, verdict)));
    conditions.extend(reported(snapshot));
    conditions.extend(super::missing::conditions(snapshot));
    conditions
}

fn own_faults(observation: &Observation) -> Vec<(Case, Fields)> {
    let mut faults = Vec::new();
    if observation.is_disk_full {
        faults.push((Case::DiskFull, Fields::default()));
    } else if observation.is_disk_low {
        faults.push((Case::DiskLow, Fields::default()));
    }
    if observation.is_open {
        faults.push((Case::NoPassword, Fields::default()));
    }
    faults.extend(observation.not_ready.iter().map(|reason| (Case::NodeNotReady, Fields::detail(reason))));
    faults.extend(observation.damaged.iter().map(|file| (Case::FileDamaged, Fields::detail(file))));
    faults
}

fn link_faults(snapshot: &Snapshot, node: u64, observation: &Observation) -> Vec<(Case, Fields)> {
    let needs_link = |peer: u64| !snapshot.layout.edges.iter().any(|edge| *edge == node || *edge == peer);
    let mut faults = Vec::new();
    for peer in observation.unreachable.iter().filter(|peer| snapshot.is_up(**peer) && needs_link(**peer)) {
        faults.push((Case::LinkDown, Fields::nodes([*peer])));
    }
    for (peer, via) in observation.relayed.iter().filter(|(peer, _)| needs_link(*peer)) {
        faults.push((Case::LinkRelayed, Fields { via: Some(*via), ..Fields::nodes([*peer]) }));
    }
    faults
}

/// What the nodes have reported of themselves and of keyspaces.
fn reported(snapshot: &Snapshot) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for (node, observation) in snapshot.observations() {
        for report in observation.reports.iter().filter(|report| report.group.is_none()) {
            // A full memory limit is shown for each partition that it stops, and a missing follower once for all nodes.
            let is_own = |case: &Case| !matches!(case.kind(), Kind::MemoryFull | Kind::FollowerMissing);
            let Some(case) = report.case().filter(is_own) else { continue };
            let subject = report.keyspace.as_deref().map_or(Subject::Cluster, Subject::Keyspace);
            conditions.push(snapshot.condition(&subject, Verdict::at(node, case, report.fields.clone())));
        }
    }
    conditions
}

#[warn(clippy::wildcard_enum_match_arm)]
fn slow_node(node: u64, symptom: Symptom) -> Verdict {
    let case = match symptom {
        Symptom::Responses => Case::SlowResponses,
        Symptom::Disk => Case::SlowDisk,
        _ => unknown_variant(),
    };
    Verdict::at(node, case, Fields::detail(symptom.describe()))
}
