//! The steps of routing that take time in proportion to a command or its replies. They run in jobs, while the connection routes nothing else.

use keypact_catalog::Table;
use keypact_data::Command;
use keypact_data::script::Evaluation;
use keypact_search::Gather;
use keypact_shared::api::job::JobId;
use keypact_shared::interpreters::Runner;
use keypact_shared::jobs::{Jobs, Lane, Output, Owner};

use super::{Barrier, Connection, Plan, plan_by_keys};
use crate::connection::queue::{Header, Request};
use crate::fan_out::{FanOut, Progress};
use crate::router::Scope;

/// A job finds the groups of a command with more keys.
const KEYS_MAX: usize = 4_096;
const NS_PER_KEY: u64 = 100;

/// The plan for the command with this order, by the catalog of this revision.
pub(super) type KeyPlan = ((u64, u64), Plan);

#[expect(clippy::large_enum_variant, reason = "a job's result is boxed as a whole")]
pub(super) enum Outcome {
    Planned(KeyPlan),
    /// Without the fan-out once that is done.
    Advanced(Option<FanOut>, Progress),
    /// See [`Connection::begin_script`].
    Evaluated(Evaluation, Runner),
}

#[inline]
pub(super) fn has_many_keys(command: &Command) -> bool {
    command.arguments().len() > KEYS_MAX && command.key_indices().nth(KEYS_MAX).is_some()
}

impl Connection {
    /// The plan for the next command, which has many keys. `None` until a job has made it.
    pub(super) fn plan_many_keys(&mut self, scope: &mut Scope<'_, '_>) -> Option<Plan> {
        let next = self.queue.unrouted.front()?;
        let catalog = &scope.env.shared.catalog;
        let Request { header, command } = &next.request;
        let subject = (header.order, catalog.revision());
        if let Some((_, plan)) = self.key_plan.filter(|(planned, _)| *planned == subject) {
            return Some(plan);
        }
        let cost_ns = NS_PER_KEY * command.arguments().len() as u64;
        let command = command.clone();
        let database = header.database;
        let pinned_to = next.pinned_to;
        let catalog = catalog.clone_routing();
        self.submit(Lane::Payloads, cost_ns, scope, move || {
            Outcome::Planned((subject, plan_by_keys(&command, database, pinned_to, &catalog)))
        });
        None
    }

    /// Gives the fan-out the replies to its last round. `None` if that happens in a job.
    pub(super) fn advance_fan_out(&mut self, scope: &mut Scope<'_, '_>) -> Option<Progress> {
        let (Header { arrived_ns, .. }, barrier) = self.barrier.as_deref_mut()?;
        let Barrier::FanOut(fan_out) = barrier else { unreachable!("matched by the caller") };
        if self.queue.parts.is_empty() {
            fan_out.begin_attempt(self.queue.query.as_deref_mut(), scope.env.shared);
            // Each attempt of an `FT.DROPINDEX` deletes the documents of the index that has the name by then.
            if let Some(drop) = self.index_drop.as_mut().filter(|drop| Gather::answers(&drop.command)) {
                drop.revision = scope.env.shared.catalog.tables().revision(Table::Indexes);
            }
        }
        let replies = core::mem::take(&mut self.queue.parts);
        let round = fan_out.round(*arrived_ns, scope);
        let cost_ns = fan_out.cost_ns(&replies);
        let shared = &mut *scope.env.shared;
        if shared.jobs.admit_inline(cost_ns) {
            return Some(fan_out.advance(replies, &round, &shared.catalog));
        }
        let Barrier::FanOut(mut fan_out) = core::mem::replace(barrier, Barrier::FanOutInJob) else {
            unreachable!("it was just matched")
        };
        let catalog = shared.catalog.clone_routing();
        self.submit(Lane::Payloads, cost_ns, scope, move || {
            let progress = fan_out.advance(replies, &round, &catalog);
            // A finished fan-out may be large, and is freed here unless a transaction has yet to follow it.
            let is_needed =
                !matches!(progress, Progress::Done(_) | Progress::Page(_)) || fan_out.atomic_rest().is_some();
            Outcome::Advanced(is_needed.then_some(fan_out), progress)
        });
        None
    }

    pub(super) fn submit(
        &mut self,
        lane: Lane,
        cost_ns: u64,
        scope: &mut Scope<'_, '_>,
        work: impl FnOnce() -> Outcome + Send + 'static,
    ) {
        assert!(self.job.is_none(), "a connection has one job at a time");
        let owner = Owner::Connection(self.queue.session);
        self.job = Some(scope.env.shared.jobs.submit(owner, lane, cost_ns, work));
    }

    pub(crate) fn awaits(&self, job: JobId) -> bool {
        self.job == Some(job)
    }

    pub(crate) fn on_job_done(&mut self, output: Output, scope: &mut Scope<'_, '_>) {
        let job = self.job.take();
        if let Some(query) = self.queue.query.as_mut().filter(|query| query.awaited_job() == job) {
            query.resume(&output.take());
            self.queue.progress_ns = scope.env.now_ns();
            return self.advance(scope);
        }
        let outcome: Outcome = output.take();
        // Retries after wrong-partition replies must run into the deadline.
        let is_retry = match &outcome {
            Outcome::Advanced(_, Progress::Stalled) => true,
            Outcome::Advanced(_, Progress::Send(_)) => self.has_stalled,
            Outcome::Advanced(_, Progress::Done(_) | Progress::Page(_) | Progress::Contended)
            | Outcome::Planned(_)
            | Outcome::Evaluated(..) => false,
        };
        if !is_retry {
            self.queue.progress_ns = scope.env.now_ns();
        }
        match outcome {
            Outcome::Planned(plan) => self.key_plan = Some(plan),
            Outcome::Evaluated(evaluation, runner) => self.end_script(evaluation, runner, scope.env),
            Outcome::Advanced(fan_out, progress) => {
                let (header, barrier) = self.barrier.as_deref_mut().expect("a fan-out outlasts its job");
                *barrier = fan_out.map_or(Barrier::FanOutInJob, Barrier::FanOut);
                // Before the connection follows the catalog: the parts must carry the revision by which they were planned.
                let header = *header;
                self.follow_progress(header, progress, scope);
            }
        }
        self.advance(scope);
    }

    /// Whether dropping it may take long.
    pub(crate) fn holds_large_fan_out(&self, jobs: &Jobs) -> bool {
        matches!(self.barrier.as_deref(), Some((_, Barrier::FanOut(fan_out))) if !jobs.is_trivial(fan_out.cost_ns(&self.queue.parts)))
    }
}
