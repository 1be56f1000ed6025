//! Ends connections on the server's initiative: those that are idle or do not read their replies, and all of them when the node stops.

use keypact_node::internal::NodeBug;
use keypact_node::internal::scheduler::Demand;
use keypact_node::{Event, SessionId};
use keypact_resp::Value;

use crate::connection::abandonment::Presence;
use crate::connection::registry::Clients;
use crate::connection::{Connection, Phase};
use crate::host::Host;
use crate::setup::Setup;

/// Buffers of a connection that is idle this long are freed.
const IDLE_NS: u64 = 1_000_000_000;
/// A client with more than `output_bytes_max` unread may be idle this long.
const OVER_MAXIMUM_MS: u64 = 10_000;

/// Frees idle connections' buffers, and closes those that are stalled behind unread replies.
pub(crate) fn sweep(host: &mut Host, setup: &Setup, ids: &[SessionId], now_ns: u64) {
    for &id in ids {
        host.world.clients.expire_wait(id, setup.options.client_stall_ms, now_ns);
        let Some(connection) = host.world.clients.get(id) else { continue };
        let idle_ns = now_ns.saturating_sub(connection.active_ns);
        let unread_bytes = connection.output.len();
        if idle_ns >= IDLE_NS {
            host.world.clients.shrink(id);
        }
        let connection = host.world.clients.current(id);
        let is_held_up =
            unread_bytes >= setup.options.limits.output_bytes || connection.phase == Phase::Closing;
        let patience_ms = if unread_bytes > setup.options.limits.output_bytes_max {
            setup.options.client_stall_ms.min(OVER_MAXIMUM_MS)
        } else {
            setup.options.client_stall_ms
        };
        let is_stalled = idle_ns / 1_000_000 >= patience_ms;
        if connection.is_full && is_held_up && is_stalled {
            tracing::warn!(client = %connection.address, unread_bytes, idle_ms = patience_ms, "closing a client: it does not read its replies");
            host.world.clients.statistics.counters.output_limit_disconnections += 1;
            host.close(id);
        } else if connection.is_at_eof && connection.is_in_blocking_command() && is_stalled {
            // `WAIT` cannot be cancelled, and may have no timeout.
            host.close(id);
        } else if has_timed_out(connection, idle_ns, setup.tunables.idle_timeout_seconds) {
            connection.close_after_replies();
            host.world.clients.touch(id);
        }
    }
}

/// Whether the parameter `timeout` closes the connection. It is off at 0, and spares clients that wait for the server.
fn has_timed_out(connection: &Connection, idle_ns: u64, timeout_seconds: u64) -> bool {
    let awaits_server = connection.is_waiting
        || connection.awaits_turn()
        || connection.profile.is_subscribed
        || connection.profile.is_monitor;
    timeout_seconds > 0 && idle_ns / 1_000_000_000 >= timeout_seconds && !awaits_server
}

/// Stops taking commands, and returns whether all that were taken are answered. With `finish_pipelines`, a connection in the
/// middle of a pipeline or transaction continues to its end, because clients resend a partly answered pipeline whole.
pub(crate) fn drain(clients: &mut Clients, finish_pipelines: bool) -> bool {
    let mut is_drained = true;
    let finish_pipelines = finish_pipelines && clients.pause.is_none();
    for id in clients.ids() {
        let connection = clients.current(id);
        let is_midway = connection.is_waiting || connection.has_input();
        match connection.phase {
            Phase::Open if finish_pipelines && is_midway => connection.phase = Phase::Draining,
            Phase::Draining if finish_pipelines => {}
            _ => connection.close_after_replies(),
        }
        if NodeBug::StopLeavesUnanswered.is_planted() && connection.phase == Phase::Closing {
            connection.mute_last();
        }
        is_drained &= connection.phase == Phase::Closing && connection.in_flight() == 0;
        clients.schedule(id);
    }
    is_drained
}

/// Answers what is still in flight with `-UNCERTAIN`. The caller has handled the replies to awaited commands.
pub(crate) fn abandon_commands(host: &mut Host) {
    for id in host.world.clients.ids() {
        host.step(Event::SessionClosed(id));
        host.world.clients.current(id).awaited = None;
        while let Some(seq) = host.world.clients.current(id).first_unanswered() {
            let error =
                Value::error("UNCERTAIN", "the node stopped before the outcome of this command was known");
            host.world.clients.deliver(id, seq, error, None);
        }
    }
    host.world.clients.ignores_replies = true;
}

/// Follows the dispatch of a connection whose client has hung up. It may close the connection.
#[cold]
pub(super) fn review_abandoned(host: &mut Host, id: SessionId) {
    let clients = &host.world.clients;
    let is_held_back = clients.get(id).is_some_and(|c| {
        clients.is_paused(c, &host.node)
            || (c.input.awaits_claim() && clients.will_pause(c))
            || awaits_quota(host, c)
    });
    let connection = host.world.clients.current(id);
    if is_held_back {
        connection.abandon();
    }
    if connection.presence == Presence::GaveUp && connection.awaits_only_queries() {
        host.close(id);
    }
}

fn awaits_quota(host: &Host, connection: &Connection) -> bool {
    if !connection.standing.is_queued {
        return false;
    }
    let Some(command) = &connection.standing.deferred else { return false };
    let Some(account) = &connection.profile.account else { return false };
    let demand =
        Demand::of(host.node.catalog(), connection.next_database(), command, account.id, account.user.rate());
    let tenant = demand.map(|demand| demand.tenant).or(connection.standing.transaction);
    tenant.is_some_and(|tenant| host.world.clients.scheduler.lacks_quota(tenant, host.context.now_ns))
}
