//! Ends a connection's query early, or lets it wait for memory. A query is a barrier, so all commands in the connection's streams are its parts.

use keypact_protocol::GroupId;
use keypact_resp::ErrorReply;
use keypact_search::TIMED_OUT;
use keypact_shared::env::Env;
use keypact_shared::jobs::QueryOwner;

use super::{Barrier, Connection};
use crate::router::{SWEEP_NS, Scope};

impl Connection {
    /// Stops waiting for the other parts once one has failed or the `TIMEOUT` has passed.
    pub(super) fn supervise_query(&mut self, scope: &mut Scope<'_, '_>) {
        // Waiting for memory is progress, also for the commands behind the query.
        if self.awaits_memory() {
            self.queue.progress_ns = scope.env.now_ns();
        }
        match self.queue.query.as_mut().map(|query| query.check(scope.env.now_ns())) {
            Some(Ok(left_ns)) => scope.sweep_within(left_ns.min(SWEEP_NS)),
            Some(Err(error)) if self.awaits_memory() => {
                self.leave_memory_queue(scope.env);
                self.end_barrier(error.into(), scope.env);
            }
            Some(Err(error)) => self.abandon_parts(&error, scope.env),
            None => {}
        }
    }

    /// Takes a query whose attempt was contended.
    pub(super) fn await_memory(&mut self, scope: &mut Scope<'_, '_>) {
        let Some(query) = &mut self.queue.query else {
            // A drop holds nothing, so it only has to ask again.
            self.queue.is_stalled = true;
            return;
        };
        if let Some((_, Barrier::FanOut(fan_out))) = self.barrier.as_deref() {
            query.begin_round(fan_out.timeout_ms());
        }
        self.job = Some(query.await_memory(&mut scope.env.shared.jobs));
        self.supervise_query(scope);
    }

    fn awaits_memory(&self) -> bool {
        self.queue.query.as_ref().is_some_and(|query| query.awaited_job().is_some())
    }

    fn leave_memory_queue(&mut self, env: &mut Env<'_>) {
        if let Some(job) = self.job.take() {
            env.shared.jobs.cancel_wait(job);
        }
    }

    pub(crate) fn abandon_query(&mut self, env: &mut Env<'_>) {
        if self.awaits_memory() {
            self.leave_memory_queue(env);
        }
        if self.queue.query.is_some() {
            self.abandon_parts(&TIMED_OUT, env);
            env.shared.jobs.forget_query(QueryOwner::Session(self.queue.session));
        }
    }

    fn abandon_parts(&mut self, error: &ErrorReply, env: &mut Env<'_>) {
        self.streams.busy().for_each(|stream| stream.abandon_parts(error, &mut self.queue, env));
    }

    pub(crate) fn awaits_part(&self, group: GroupId, order: u64) -> bool {
        self.streams
            .groups
            .binary_search(&group)
            .is_ok_and(|at| self.streams.streams[at].awaits_locally(order))
    }
}
