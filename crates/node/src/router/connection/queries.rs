//! Ends a connection's query early. A query is a barrier, so all commands in the connection's streams are its parts.

use keypact_protocol::GroupId;
use keypact_resp::ErrorReply;
use keypact_search::TIMED_OUT;

use super::Connection;
use crate::env::Env;
use crate::router::{SWEEP_NS, Scope};

impl Connection {
    /// Stops waiting for the other parts once one has failed or the `TIMEOUT` has passed.
    pub(super) fn supervise_query(&mut self, scope: &mut Scope<'_, '_>) {
        match self.queue.query.as_mut().map(|query| query.check(scope.env.now_ns())) {
            Some(Ok(left_ns)) => scope.sweep_within(left_ns.min(SWEEP_NS)),
            Some(Err(error)) => self.abandon_parts(&error, scope.env),
            None => {}
        }
    }

    pub(in crate::router) fn abandon_query(&mut self, env: &mut Env<'_>) {
        if self.queue.query.is_some() {
            self.abandon_parts(&TIMED_OUT, env);
        }
    }

    fn abandon_parts(&mut self, error: &ErrorReply, env: &mut Env<'_>) {
        self.streams.busy().for_each(|stream| stream.abandon_parts(error, &mut self.queue, env));
    }

    pub(in crate::router) fn awaits_part(&self, group: GroupId, order: u64) -> bool {
        self.streams
            .groups
            .binary_search(&group)
            .is_ok_and(|at| self.streams.streams[at].awaits_locally(order))
    }
}
