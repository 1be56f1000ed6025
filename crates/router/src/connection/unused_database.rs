//! Runs a read-only script for a database that has no keyspace. There is no partition to send it to, and a read must not create one.

use keypact_catalog::DEFAULT;
use keypact_data::internal::account::Purpose;
use keypact_data::script::Evaluation;
use keypact_data::{Command, Partition};
use keypact_resp::Value;
use keypact_shared::env::{Env, Shared};
use keypact_shared::interpreters::Runner;
use keypact_shared::jobs::{Claim, Lane, Owner};
use keypact_support::units::MS;

use super::offload::Outcome;
use super::{Barrier, Connection};
use crate::router::Scope;

impl Connection {
    /// A worker evaluates the call on an empty partition.
    pub(super) fn begin_script(&mut self, call: Command, database: u8, scope: &mut Scope<'_, '_>) -> Barrier {
        let context = scope.env.context;
        let Shared { interpreters, catalog, options, memory, jobs, boot_id, .. } = &mut *scope.env.shared;
        let seed = interpreters.draw_seed(*boot_id);
        let mut runner = interpreters
            .borrow_runner(DEFAULT, context.wall_ms, false, catalog, options, (memory, jobs.account()))
            .in_unused_database(database);
        interpreters.prepare_for_worker(&mut runner, &call, context.now_ns);
        let mut evaluate = runner.into_attempt(seed, vec![call]);
        let attempt = move || {
            let (evaluation, runner) = evaluate(&mut Partition::new([0; 16]))?;
            Some(Outcome::Evaluated(evaluation, runner))
        };
        let claim = Claim { purpose: Purpose::Evaluations, bytes: 0 };
        assert!(self.job.is_none(), "a connection has one job at a time");
        // These may run for long, so compilations must not queue behind them.
        let owner = Owner::Connection(self.queue.session);
        self.job = Some(jobs.submit_metered(owner, Lane::UnusedDatabases, MS, claim, attempt));
        Barrier::Script
    }

    pub(super) fn end_script(&mut self, mut evaluation: Evaluation, runner: Runner, env: &mut Env<'_>) {
        env.return_runner(runner, &mut evaluation);
        env.shared.interpreters.record_called(&mut evaluation.called);
        let reply = evaluation.replies.pop();
        self.end_barrier(reply.unwrap_or_else(|| Value::error("TRYAGAIN", "the script did not finish")), env);
    }
}
