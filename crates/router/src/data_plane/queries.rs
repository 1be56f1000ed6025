//! The sweep that ends the parts of [queries](keypact_shared::queries) for which nobody waits.
//!
//! It also keeps queries from waiting for each other across nodes. A query holds memory at its client's node while its parts wait for
//! memory elsewhere. So a part from a node with a higher id is refused if a query of this node holds memory and waits. Its own query then
//! drops everything and starts over. Waits that last lead only to higher ids, and cannot form a cycle.

use keypact_shared::env::completion::{Origin, Ticket};
use keypact_shared::env::{Env, Shared};

use super::DataPlane;

impl DataPlane {
    /// O(unanswered parts).
    pub fn sweep_queries(&mut self, env: &mut Env<'_>) {
        let now_ns = env.now_ns();
        for group in env.shared.queries.take_watched() {
            let Some(replica) = self.groups.get(group) else { continue };
            let is_awaited = |ticket: &Ticket| match ticket.origin {
                Origin::Local(session) => self.router.awaits(session, group, ticket.number),
                Origin::Remote(stream) => self.inbound.is_awaited(stream, env),
            };
            let (awaited, abandoned): (Vec<_>, Vec<_>) =
                replica.executor.searches.tickets().partition(is_awaited);
            let is_from_higher_node = |ticket: &Ticket| match ticket.origin {
                Origin::Local(_) => false,
                Origin::Remote(stream) => {
                    self.inbound.client_of(stream).is_some_and(|(node, _)| node > env.id())
                }
            };
            let mut yielding: Vec<_> =
                replica.executor.searches.long_waiting(now_ns).filter(is_from_higher_node).collect();
            if !yielding.is_empty() && !env.shared.jobs.has_idle_query() {
                yielding.clear();
            }
            yielding.retain(|ticket| !abandoned.contains(ticket));
            if !awaited.is_empty() {
                env.shared.queries.watch(group, &mut env.shared.timers, now_ns);
            }
            if !abandoned.is_empty() || !yielding.is_empty() {
                self.with_replica(group, env, |replica, env| {
                    replica.executor.searches.refuse_waiting(&yielding, &mut replica.executor.requests, env);
                    replica.executor.searches.cancel(&abandoned, &mut replica.executor.requests, env)
                });
            }
        }
        env.shared.cursors.sweep(&mut env.shared.timers, now_ns);
        let Shared { queries, large_frames, timers, .. } = &mut *env.shared;
        let is_sending = |stream| {
            self.inbound
                .client_of(stream)
                .is_some_and(|(node, session)| large_frames.holds_reply(node, session))
        };
        queries.release_sent(is_sending, timers, now_ns);
    }
}
