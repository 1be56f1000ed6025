//! Applies the entries that the protocol has delivered: on the main thread while the turn's budget lasts, and otherwise in jobs.
//!
//! What the main thread leaves is the *backlog*. The end of a flush lends the partition to a job for it, and when that job returns, the
//! replica gives each result to the component that waits for it.
//!
//! Invariant: an entry is applied only after the reads that must see the state before it, and after the checkpoint that ends before it.

use keypact_catalog::CATALOG;
use keypact_data::Partition;
use keypact_data::internal::account::Purpose;
use keypact_data::internal::spill::Damage;
use keypact_protocol::Bug;
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::jobs;
use keypact_shared::timers::{ReplicaTimer, TimerKey};

use super::Replica;
use super::core::entries;
use super::core::entries::{Applied, Progress, Undecodable};
use super::core::loan::{Borrower, Holding, Loan, Results, STEP_DOWN_NS, Terms};
use crate::health::quarantine::Failure;
use crate::protocols::adapter::Output;

/// The keys of this many deliveries are prefetched together.
const LOOK_AHEAD: usize = 16;

impl Replica {
    /// Whether entries or confirmed reads wait for a job.
    #[inline]
    pub fn has_backlog(&self) -> bool {
        self.executor.reads.has_backlog(&self.core)
    }

    /// Whether the replica waits for jobs that can be expected to end.
    pub fn is_working(&self, now_ns: u64) -> bool {
        if let Some(state) = self.core.adapter.own_state() {
            return state.is_working(now_ns);
        }

        let has_work = self.core.is_lent()
            || self.has_backlog()
            || self.executor.is_working(now_ns)
            || self.misses.is_working(now_ns);
        has_work && !self.core.partition.is_overdue(now_ns)
    }

    /// Does all the waiting work that the main thread may do now.
    pub(crate) fn advance(&mut self, env: &mut Env<'_>) {
        if self.core.is_lent() {
            if Bug::EntrySkippedWhileLent.is_planted() {
                let unawaited =
                    self.core.output.deliveries.iter_mut().filter(|delivery| delivery.request.is_none());
                unawaited.for_each(|delivery| delivery.command.clear());
            }
            return self.continue_install(env);
        }
        self.storage.capture_if_due(&mut self.core, env);
        if let Err(entry) = self.apply_inline(env) {
            return self.stop_at_undecodable(entry, env);
        }
        if self.core.is_lent() {
            return self.continue_install(env);
        }
        self.tracking.report_changes(&mut self.core, &self.executor.requests, env);
        self.executor.confirm_readable(&mut self.core, &self.ownership, env);
        if !self.has_backlog() {
            self.core.output.deliveries.shrink_to(4_096);
            self.continue_install(env);
        } else if Bug::SnapshotUnderBacklog.is_planted() {
            self.continue_install(env);
        }
    }

    #[inline]
    fn apply_inline(&mut self, env: &mut Env<'_>) -> Result<(), Undecodable> {
        let mut count = 0;
        let mut spent_ns = 0u64;
        let mut command = None;
        while let Some(delivery) = self.core.output.deliveries.front()
            && !self.executor.reads.awaits_loan()
        {
            let failed = |reason| (delivery.index, reason);
            let applied = match &mut self.core.partition {
                _ if env.shared.fatal.is_some() => None,
                Holding::Here(partition) => {
                    if count % LOOK_AHEAD == 0 && self.core.output.deliveries.len() > 1 {
                        let next = self.core.output.deliveries.iter().take(LOOK_AHEAD);
                        let entries = next.map(|next| &next.command[..]);
                        if env.shared.has_many_groups() {
                            partition.look_ahead_at_streams(entries.clone());
                        }
                        partition.look_ahead_at_entries(entries);
                    }
                    let jobs = &mut env.shared.jobs;
                    if !jobs.admit_inline(entries::decoding_ns(delivery)) {
                        break;
                    }
                    entries::decode(delivery, &self.core.refused, &mut command).map_err(failed)?;
                    if partition.storage().has_cold_values()
                        && !entries::needs(partition, delivery, command.as_ref()).is_empty()
                    {
                        break;
                    }
                    let cost_ns = entries::cost_ns(partition, delivery, command.as_ref());
                    // However busy the turn is, a group may do a trivial amount of work.
                    spent_ns = spent_ns.saturating_add(cost_ns);
                    // A loan of a filling target delays no client, and a worker then takes the page faults of its growth.
                    if !jobs.is_trivial(spent_ns)
                        && (self.ownership.is_filling() || !jobs.try_charge(cost_ns))
                    {
                        break;
                    }
                    self.core.applied_cost_ns = self.core.applied_cost_ns.wrapping_add(cost_ns);
                    match entries::apply(partition, delivery, command.as_ref()) {
                        Ok(applied) => Some(applied),
                        Err(failure) => {
                            self.stop_at_panic(*failure, env);
                            break;
                        }
                    }
                }
                Holding::Absent if self.core.group == CATALOG => {
                    let result = env.shared.catalog.apply_entry(delivery.index, &delivery.command);
                    let value = result.map_err(|error| failed(error.to_string()))?;
                    Some(Applied::without_command(delivery.index, value))
                }
                Holding::Absent => None,
                Holding::Lent(_) => unreachable!("a loan begins only in a flush"),
            };
            let request = self.core.output.deliveries.pop_front().and_then(|delivery| delivery.request);
            if let (Some(id), Some(applied)) = (request, applied) {
                self.executor.on_applied(
                    id,
                    applied,
                    &mut self.tracking,
                    &mut self.core,
                    &self.ownership,
                    env,
                );
            }
            self.storage.capture_if_due(&mut self.core, env);
            count += 1;
        }
        Ok(())
    }

    /// Stops the replica if an evaluation could not be undone. Nothing else may use the partition between an evaluation and this call.
    #[inline]
    pub fn stop_if_in_doubt(&mut self, env: &mut Env<'_>) {
        if let Some(failure) = Failure::of_evaluation(&mut self.core) {
            self.stop_at_panic(*failure, env);
        }
    }

    /// Stops a new replica whose recovery has met damage. Its partition must be a placeholder for the state that the protocol expects.
    pub fn stop_at_recovered_damage(&mut self, damage: &Damage) {
        self.quarantine.begin_after_recovery(damage, &mut self.core);
    }

    #[cold]
    fn stop_at_panic(&mut self, failure: Failure, env: &mut Env<'_>) {
        self.quarantine.begin(failure, &mut self.core, &mut self.storage.checkpoints, env);
        self.executor.abandon_listings(env);
    }

    fn stop_at_undecodable(&mut self, (index, reason): Undecodable, env: &mut Env<'_>) {
        let message = format!(
            "entry {index} cannot be decoded ({reason}); it was probably written by a newer release: upgrade this node"
        );
        self.core.output = Output::default();
        self.call(env, |_, fx| fx.fatal(message));
    }

    /// Lends the partition for a module's metered evaluation. The module gets the result as [`Notice::JobDone`], or [`Notice::Leadership`] if the replica is dropped.
    pub fn lend_for<T: Send + 'static>(
        &mut self,
        (module, tag): (Module, u64),
        cost_ns: u64,
        known_bytes: usize,
        env: &mut Env<'_>,
        attempt: impl FnMut(&mut Partition) -> Option<T> + Send + 'static,
    ) {
        let terms = Terms::new(Borrower::Module(module, tag), cost_ns, &self.storage.checkpoints, env);
        self.core.lend_for_attempts(terms.metered(Purpose::Evaluations, known_bytes), env, attempt);
    }

    /// Takes the result of a job. It may be one of an earlier replica of the group.
    pub fn on_job_done(&mut self, job: JobId, output: jobs::Output, env: &mut Env<'_>) {
        if self.core.adapter.own_state().is_some() {
            self.drive(env, |adapter, fx| {
                adapter.own_state_mut().map(|state| state.on_job_done(job, output, fx))
            });
            return;
        }
        if self.quarantine.has_job(job) {
            return self.on_reloaded(output, env);
        }
        if self.executor.searches.has_job(job) {
            return self.executor.searches.on_job_done(
                job,
                output,
                &mut self.core,
                &mut self.executor.requests,
                env,
            );
        }
        if !self.core.partition.is_lent_to(job) {
            return self.executor.reads.on_job_done(
                job,
                output,
                &mut self.core,
                &mut self.executor.requests,
                env,
            );
        }
        let group = self.core.group;
        let (loan, Results { mut own, listings, chunks }) = self.core.partition.take_back(group, output, env);
        for (id, value) in listings {
            self.executor.reads.end_listing(id, value, &mut self.executor.requests, env);
        }
        // After a failure, no component may take the placeholder for the state.
        let failure = match loan.borrower {
            Borrower::Entries => entries::take_failure(&mut own),
            _ => Failure::of_evaluation(&mut self.core),
        };
        match failure {
            Some(failure) => self.stop_at_panic(*failure, env),
            None => self.storage.checkpoints.take_encoded(chunks, &mut self.core, env),
        }
        self.deliver_result(loan.borrower, own, env);
        self.end_loan(*loan, env);
    }

    fn on_reloaded(&mut self, output: jobs::Output, env: &mut Env<'_>) {
        let Some(loan) = self.quarantine.on_reloaded(output, &mut self.core, &self.storage.snapshots, env)
        else {
            return self.continue_install(env);
        };
        self.storage.checkpoints.take_encoded(Vec::new(), &mut self.core, env);
        // As after a snapshot, the modules have lost their scans, exports and copies.
        env.notify_all(Notice::Leadership { group: self.core.group });
        self.end_loan(*loan, env);
    }

    /// Continues whatever has waited for the partition.
    pub(crate) fn end_loan(&mut self, loan: Loan, env: &mut Env<'_>) {
        if loan.is_reported {
            self.resume_role(env);
        }
        self.monitor.note_progress();
        self.locks.reexamine();
        self.advance(env);
        // A module may borrow the partition again before the next flush.
        self.locks.advance(&self.core, self.executor.scripts.held_writes(), env);
        loan.announce_return(self.core.group, env);
    }

    fn deliver_result(&mut self, borrower: Borrower, output: jobs::Output, env: &mut Env<'_>) {
        match borrower {
            Borrower::Entries => match output.take::<Result<Progress, Undecodable>>() {
                Ok(Progress { results, rest, cost_ns, .. }) => {
                    self.core.applied_cost_ns = self.core.applied_cost_ns.wrapping_add(cost_ns);
                    for entry in rest.into_iter().rev() {
                        self.core.output.deliveries.push_front(entry);
                    }
                    for (id, applied) in results {
                        self.executor.on_applied(
                            id,
                            applied,
                            &mut self.tracking,
                            &mut self.core,
                            &self.ownership,
                            env,
                        );
                    }
                }
                Err(entry) => self.stop_at_undecodable(entry, env),
            },
            Borrower::Read(ticket) => {
                self.executor.reads.on_returned(ticket, output.take(), &mut self.executor.requests, env)
            }
            Borrower::Scripts(run) => {
                if self.executor.scripts.on_evaluated(
                    run,
                    output.take(),
                    &self.core,
                    &self.executor.requests,
                    env,
                ) {
                    self.stage_effects(env);
                }
            }
            Borrower::Checkpoint | Borrower::Quarantine => {}
            Borrower::Module(module, tag) => env.notify(module, Notice::JobDone { tag, output }),
        }
    }

    /// A leader whose worker is stuck still sends heartbeats, so nobody else would replace it.
    pub(crate) fn on_loan_overdue(&mut self, env: &mut Env<'_>) {
        let group = self.core.group;
        let node = self.core.node;
        if !self.core.partition.report_overdue(group, env) {
            return;
        }
        let peers = &env.shared.peers;
        let is_fit = |peer: &_| peers.is_alive(*peer) && !peers.is_impaired(*peer);
        let substitutes: Vec<_> = peers.others().filter(is_fit).chain([node]).collect();
        let members = env.shared.catalog.group(group).map(|descriptor| &descriptor.replicas);
        // If all members are overdue, the leadership would only go back and forth.
        match members.is_none_or(|members| members.iter().any(|member| is_fit(&member.node))) {
            true => self.yield_role(&substitutes, env),
            false => self.resume_role(env),
        }
        let again_ns = env.now_ns() + STEP_DOWN_NS;
        env.shared.peers.report_overdue_job(again_ns + STEP_DOWN_NS / 2);
        env.shared.timers.set(TimerKey::Replica(group, ReplicaTimer::Loan), again_ns);
    }
}
