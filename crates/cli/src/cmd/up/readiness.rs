//! Decides when `keypact up` announces its cluster: once `keypact status --check` would pass.
//!
//! That is later than when all nodes serve. For example, two cores that have just joined may have no link to each other yet.

use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use keypact_node::internal::health::Severity;

use super::newest_catalog;
use crate::failure::Failure;
use crate::fleet::{Event, Fleet};
use crate::health;
use crate::output::note;
use crate::probe::{Answer, Asking};

/// How long a cluster that serves may take to become healthy. A problem such as a full disk lasts, and must not prevent its use.
const HEALTH_LIMIT: Duration = Duration::from_secs(10);

/// Waits until the nodes serve and the cluster is healthy, and returns their answers.
///
/// # Errors
/// Those of [`Fleet::wait_until_serving`].
pub(super) fn wait(fleet: &mut Fleet, events: &Receiver<Event>) -> Result<Vec<Answer>, Failure> {
    let asking = fleet.asking.clone().observing();
    let mut answers = fleet.wait_until_serving(events)?;
    let deadline = Instant::now() + HEALTH_LIMIT;
    while let Some(problem) = awaited_problem(&asking, &answers) {
        if Instant::now() >= deadline {
            note(format!("the cluster serves, but is not healthy: {problem}"));
            break;
        }
        answers = fleet.wait_until_serving(events)?;
    }
    Ok(answers)
}

/// Why the cluster is not healthy, if waiting may help. It does not if a member was not started here, as when its directory is lost.
fn awaited_problem(asking: &Asking, answers: &[Answer]) -> Option<String> {
    let newest = newest_catalog(answers)?;
    let has_answered = |id: u64| answers.iter().any(|answer| answer.node == id);
    if !newest.nodes.iter().all(|member| has_answered(member.id)) {
        return None;
    }
    let first = match asking.ask(&newest.address) {
        Ok(first) => first,
        Err(error) => return Some(error),
    };
    let conditions = health::snapshot(asking, &asking.ask_cluster(&first)).assess().conditions;
    let problem = conditions.into_iter().find(|condition| condition.severity != Severity::Warning)?;
    Some(problem.message)
}
