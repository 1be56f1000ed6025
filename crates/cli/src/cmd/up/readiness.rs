//! Decides when `keypact up` announces its cluster: once `keypact status --check` would pass.
//!
//! That is later than when all nodes serve. For example, two cores that have just joined may have no link to each other yet.

use std::time::{Duration, Instant};

use keypact_node::internal::health::Severity;

use super::newest_catalog;
use super::watch::Watch;
use crate::failure::Failure;
use crate::fleet::ASK_EVERY;
use crate::health;
use crate::output::note;
use crate::probe::{Answer, Asking};

/// How long a cluster that serves may take to become healthy. A problem such as a full disk lasts, and must not prevent its use.
const HEALTH_LIMIT: Duration = Duration::from_secs(10);
/// A shorter wait is not mentioned.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// Waits until a cluster that has begun to serve with these `answers` is healthy, and returns the latest answers.
///
/// Every node has shown that it can start, so `watch` treats one that exits now as it does later.
///
/// # Errors
/// A signal came, or those of [`Watch::step`].
pub(super) fn wait(watch: &mut Watch<'_>, mut answers: Vec<Answer>) -> Result<Vec<Answer>, Failure> {
    let asking = watch.fleet().asking.clone().observing();
    let began = Instant::now();
    let mut has_noted = false;
    let mut awaited = awaited_problem(&asking, &answers);
    while let Some(problem) = awaited {
        if began.elapsed() >= HEALTH_LIMIT {
            note(format!("the cluster has started, but is not healthy: {problem}"));
            break;
        }
        if began.elapsed() >= QUIET_PERIOD && !std::mem::replace(&mut has_noted, true) {
            note(format!("waiting for the cluster to become healthy: {problem}"));
        }
        if watch.step(ASK_EVERY)?.is_some() {
            return Err(Failure::interrupted());
        }
        let (latest, are_serving) = watch.fleet().ask_running();
        // The announcement takes the cluster's name from an answer.
        if !latest.is_empty() {
            answers = latest;
        }
        awaited = match watch.restarting() {
            Some(id) => Some(format!("node {id} waits for its restart")),
            None if are_serving => awaited_problem(&asking, &answers),
            None => Some("some nodes do not serve".to_owned()),
        };
    }
    Ok(answers)
}

/// Why the cluster is not healthy, if waiting may help. It does not if a member does not run here, as when its directory is lost.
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
