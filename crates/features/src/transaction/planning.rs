//! Plans a request with many arguments in a job, because that assigns, copies and sorts all its keys.

use std::sync::Arc;

use keypact_data::transaction::Request;
use keypact_router::Services;
use keypact_shared::jobs::Lane;

use super::plan::{Obstacle, Plan, plan};
use super::tag;

/// The main thread plans a request with up to this many arguments.
const ARGUMENTS_MAX: usize = 4_096;
const NS_PER_ARGUMENT: u64 = 500;

/// A job's result.
pub(super) struct Planned {
    pub(super) driver: u64,
    /// Of the catalog that it rests on.
    revision: u64,
    result: Result<Plan, Obstacle>,
}

/// The plan by the current catalog, which `planned` may be. `None` if a job makes it, which then sends a [`Planned`].
pub(super) fn obtain(
    cx: &mut Services<'_>,
    driver: u64,
    request: &Arc<Request>,
    planned: Option<Box<Planned>>,
) -> Option<Result<Plan, Obstacle>> {
    let revision = cx.catalog().revision();
    match planned {
        Some(planned) if planned.revision == revision => return Some(planned.result),
        Some(outdated) => cx.jobs_mut().discard(outdated),
        None => {}
    }
    let arguments: usize = request.commands.iter().map(|(_, command)| command.arguments().len()).sum();
    if arguments <= ARGUMENTS_MAX {
        return Some(plan(request, cx.catalog()));
    }
    let request = request.clone();
    let catalog = cx.catalog().clone_routing();
    cx.submit_job(tag::PLANNING, Lane::Payloads, NS_PER_ARGUMENT * arguments as u64, move || Planned {
        driver,
        revision,
        result: plan(&request, &catalog),
    });
    None
}
