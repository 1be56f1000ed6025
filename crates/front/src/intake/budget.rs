//! Keeps what all clients hold within the node's memory budget.
//!
//! While their buffers exceed the clients' share, a client that does not read its replies runs no more commands. Everything that they hold
//! (`connection/account.rs`) is limited to half of the whole budget. Above that limit, these steps follow, each only if it is still needed:
//!
//! 1. Spare buffers are freed.
//! 2. Clients that do not read, or that hold much and are idle, are disconnected, largest first.
//! 3. Of the clients that hold much, only one is read at a time. It completes its command or transaction, which frees memory. Those
//!    with a [claim](super::claims) are read too. If replies take much, the node builds and receives no further large one.
//! 4. If that does not help, the largest client is disconnected.
//!
//! Anonymous connections have a much lower limit of their own, so they cannot cause any of this for the others.

use keypact_node::SessionId;
use keypact_node::internal::Budget;
use keypact_node::internal::sorted::CompactSort;

use super::Intake;
use super::claims::Claims;
use crate::connection::Connection;
use crate::connection::limits::Limits;
use crate::connection::registry::Clients;
use crate::host::Host;
use crate::setup::Options;

/// The unread replies that a client may have while the share is exceeded.
const MIN_OUTPUT_BYTES: usize = 64 << 10;
/// A small connection is never paused or disconnected. The more connections there are, the lower in this range its size is.
const SMALL_BYTES_MIN: usize = 4 << 10;
const SMALL_BYTES_MAX: usize = 64 << 10;
/// A client that has neither sent nor read for this long is idle.
const IDLE_NS: u64 = 1_000_000_000;
/// A client that has sent this much while none of its commands can run is not reading either.
const BACKLOG_BYTES: usize = 1 << 20;
/// The time between two searches for memory, unless the clients' use rises by an eighth of the limit.
const SEARCH_INTERVAL_NS: u64 = 50_000_000;
/// After a large read has waited for this long, clients are disconnected for it.
const READ_WAIT_NS: u64 = 5_000_000_000;

/// The state of the search for memory.
pub(crate) struct Pressure {
    /// After memory has been short for this long while a client waits, the largest is disconnected.
    patience_ns: u64,
    short_since_ns: Option<u64>,
    next_search_ns: u64,
    next_search_bytes: usize,
    is_pausing: bool,
}

/// What one search enforces.
#[derive(Clone, Copy)]
struct Bounds {
    limit_bytes: usize,
    anonymous_bytes: usize,
    small_bytes: usize,
}

impl Connection {
    /// Whether it must not be read for lack of memory. One that has hung up is read, so that it takes nothing and closes.
    #[inline]
    pub(crate) fn is_paused_for_memory(&self) -> bool {
        self.pause_above_bytes.is_some_and(|bytes| self.retained_bytes() > bytes && !self.has_hung_up)
    }

    fn is_idle(&self, now_ns: u64) -> bool {
        now_ns.saturating_sub(self.active_ns) >= IDLE_NS
    }

    fn is_not_reading(&self, now_ns: u64) -> bool {
        let is_full = self.is_full && self.transport.awaits_client();
        let is_held = self.held.is_some() && !self.reservations.is_waiting;
        let is_stuck = self.is_in_blocking_command() || (self.in_flight() == 0 && (is_full || is_held));
        let has_backlog = is_stuck && self.is_waiting && self.input.len() >= BACKLOG_BYTES;
        // A subscriber's output grows at the publishers' pace, so it cannot be given time to resume reading.
        has_backlog || (is_full && (self.is_idle(now_ns) || self.profile.is_subscribed))
    }

    /// Whether it is idle although it does not wait for this node.
    pub(super) fn is_dormant(&self, now_ns: u64) -> bool {
        let awaits_node = self.is_readable
            || self.input.is_pending()
            || self.held.is_some()
            || self.standing.is_queued
            || (self.in_flight() > 0 && !self.is_in_blocking_command());
        self.is_idle(now_ns) && !awaits_node
    }
}

impl Intake {
    /// Sets the limits for the coming batch.
    pub(crate) fn apply_budget(&mut self, host: &mut Host, configured: &Limits, budget: &Budget) {
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let share = size(budget.clients);
        let buffered = host.world.clients.usage.buffered;
        self.limits.all_in_flight_bytes = configured.all_in_flight_bytes.min(share);
        let output_bytes = if buffered > share { MIN_OUTPUT_BYTES } else { share };
        self.limits.output_bytes = configured.output_bytes.min(output_bytes);
        // The tracking table keeps to an eighth of the budget by itself, a little later if that has just shrunk.
        let tracking_bytes = host.node.tracking_bytes().min(size(budget.total / 8));
        let limit_bytes = size(budget.total / 2) - tracking_bytes;
        let anonymous_bytes = share / 2;
        self.pressure.relieve(host, &self.claims, limit_bytes, anonymous_bytes);
        host.node.set_client_bytes(host.world.clients.used_bytes() + tracking_bytes);
    }

    /// When a batch is needed for the clients that wait for memory.
    pub(crate) fn memory_wake_at_ns(&self, host: &Host) -> u64 {
        let clients = &host.world.clients;
        let has_waiters =
            self.pressure.is_pausing || clients.large_replies.has_waiters() || !self.claims.is_empty();
        if !has_waiters {
            u64::MAX
        } else if clients.can_admit_read() {
            host.context.now_ns
        } else {
            host.context.now_ns + SEARCH_INTERVAL_NS
        }
    }
}

impl Pressure {
    pub(super) fn new(options: &Options) -> Pressure {
        Pressure {
            patience_ns: options.client_stall_ms.saturating_mul(1_000_000),
            short_since_ns: None,
            next_search_ns: 0,
            next_search_bytes: 0,
            is_pausing: false,
        }
    }

    #[inline]
    fn relieve(&mut self, host: &mut Host, claims: &Claims, limit_bytes: usize, anonymous_bytes: usize) {
        let clients = &mut host.world.clients;
        let now_ns = host.context.now_ns;
        clients.large_replies.begin_batch(limit_bytes, now_ns);
        let is_short = clients.used_bytes() + clients.large_replies.needed_bytes() > limit_bytes;
        self.short_since_ns = is_short.then(|| self.short_since_ns.unwrap_or(now_ns));
        if (is_short || clients.usage.anonymous > anonymous_bytes)
            && (now_ns >= self.next_search_ns || clients.used_bytes() >= self.next_search_bytes)
        {
            let small_bytes =
                (limit_bytes / 4 / clients.len().max(1)).clamp(SMALL_BYTES_MIN, SMALL_BYTES_MAX);
            self.search(host, claims, Bounds { limit_bytes, anonymous_bytes, small_bytes });
            self.next_search_ns = now_ns + SEARCH_INTERVAL_NS;
            self.next_search_bytes = host.world.clients.used_bytes() + limit_bytes / 8;
        }
        let clients = &mut host.world.clients;
        if self.is_pausing && clients.used_bytes() <= limit_bytes {
            self.is_pausing = false;
            self.short_since_ns = None;
            pause_senders(clients, now_ns, |_| None);
            host.node.set_congested(false);
        }
        let has_admitted = clients.admit_waiting_reads();
        if has_admitted {
            self.short_since_ns = None;
        }
    }

    /// O(connections · log connections).
    #[cold]
    fn search(&mut self, host: &mut Host, claims: &Claims, bounds: Bounds) {
        let clients = &mut host.world.clients;
        let now_ns = host.context.now_ns;
        for id in clients.ids() {
            if self.short_since_ns.is_some() || clients.current(id).is_anonymous() {
                clients.shrink(id);
            }
        }
        let excess = clients.usage.anonymous.saturating_sub(bounds.anonymous_bytes);
        let anonymous = Victims::among(clients, bounds, |c| c.usage.anonymous);
        anonymous.close(host, excess, "have not authenticated");
        let Some(since_ns) = self.short_since_ns else { return };
        let short_ns = now_ns.saturating_sub(since_ns);
        let replies = &host.world.clients.large_replies;
        let needed_bytes = if short_ns >= READ_WAIT_NS { replies.needed_bytes() } else { 0 };
        close_hoarders(host, bounds, needed_bytes);
        if short_ns >= self.patience_ns {
            self.short_since_ns = None;
            end_stall(host, bounds);
        }
        let clients = &mut host.world.clients;
        if clients.used_bytes() > bounds.limit_bytes {
            self.is_pausing = true;
            let favoured = favoured_sender(clients, bounds, now_ns);
            let holders = claims.holders();
            let is_exempt = |c: &Connection| {
                is_protected(c) || Some(c.id) == favoured || holders.binary_search(&c.id).is_ok()
            };
            host.node.set_congested(is_congested(clients, bounds));
            pause_senders(clients, now_ns, |c| (!is_exempt(c)).then_some(bounds.small_bytes));
        }
    }
}

/// Whether large replies should wait. Only those count that will be read or dropped without any further reply.
fn is_congested(clients: &Clients, bounds: Bounds) -> bool {
    let outputs = clients.iter().filter(|c| !is_protected(c) && c.output.len() > bounds.small_bytes);
    outputs.map(|c| c.output.len() + c.output.overhead_bytes()).sum::<usize>() > bounds.limit_bytes / 4
}

/// `CLIENT NO-EVICT`.
fn is_protected(connection: &Connection) -> bool {
    connection.profile.no_evict && !connection.is_anonymous()
}

/// Connections that may be closed, each with the bytes that this would free, in ascending order.
struct Victims(Vec<(usize, SessionId)>);

impl Victims {
    /// `size` is 0 for a connection that must stay.
    fn among(clients: &Clients, bounds: Bounds, size: impl Fn(&Connection) -> usize) -> Victims {
        let all = clients.iter().filter(|c| !is_protected(c)).map(|c| (size(c), c.id));
        let mut large: Vec<_> = all.filter(|(bytes, _)| *bytes > bounds.small_bytes).collect();
        large.compact_sort();
        Victims(large)
    }

    fn bytes(&self) -> usize {
        self.0.iter().map(|(bytes, _)| bytes).sum()
    }

    fn largest_bytes(&self) -> usize {
        self.0.last().map_or(0, |(bytes, _)| *bytes)
    }

    /// Closes the largest until `excess_bytes` are freed. Returns whether it closed any.
    fn close(mut self, host: &mut Host, excess_bytes: usize, reason: &str) -> bool {
        let mut freed_bytes = 0;
        while freed_bytes < excess_bytes
            && let Some((held_bytes, id)) = self.0.pop()
        {
            let client = &host.world.clients.current(id).address;
            tracing::warn!(%client, held_bytes, "closing a client: the memory budget is exceeded, and it is the largest of those that {reason}");
            host.world.clients.statistics.counters.evicted_clients += 1;
            host.close(id);
            freed_bytes += held_bytes;
        }
        freed_bytes > 0
    }
}

/// Closes clients for which waiting would free nothing, until `needed_bytes` more fit.
fn close_hoarders(host: &mut Host, bounds: Bounds, needed_bytes: usize) {
    let now_ns = host.context.now_ns;
    let limit_bytes = bounds.limit_bytes;
    let excess = |host: &Host| (host.world.clients.used_bytes() + needed_bytes).saturating_sub(limit_bytes);
    let unread = |c: &Connection| if c.is_not_reading(now_ns) { c.usage.held() } else { 0 };
    let not_reading = Victims::among(&host.world.clients, bounds, unread);
    not_reading.close(host, excess(host), "do not read their replies");

    // An idle subscriber must not pay for a burst of large writes, so idle clients may keep half of the limit.
    let retained = |c: &Connection| if c.is_dormant(now_ns) { c.retained_bytes() } else { 0 };
    let dormant = Victims::among(&host.world.clients, bounds, retained);
    let surplus = dormant.bytes().saturating_sub(limit_bytes / 2);
    dormant.close(host, excess(host).min(surplus), "are idle");

    // Only senders that take turns without ever completing anything get this far. A single one has limits of its own.
    let senders = Victims::among(&host.world.clients, bounds, Connection::retained_bytes);
    let surplus = (senders.bytes() - senders.largest_bytes()).saturating_sub(limit_bytes / 2 * 3);
    senders.close(host, surplus, "go on sending");
}

/// Lets the clients that have waited for too long proceed, at the cost of the largest.
fn end_stall(host: &mut Host, bounds: Bounds) {
    let clients = &host.world.clients;
    let awaits_reply =
        |c: &Connection| c.in_flight() > 0 && !c.is_in_blocking_command() && c.is_idle(host.context.now_ns);
    let has_waiters = clients.large_replies.has_waiters()
        || clients.iter().any(|c| c.is_readable && c.is_paused_for_memory() && !c.input.awaits_claim())
        || (is_congested(clients, bounds)
            && (host.node.figures().jobs.waiting > 0 || clients.iter().any(awaits_reply)));
    if !has_waiters {
        return;
    }
    // Spare capacity does not count: a paused sender may have more of it than the one that it waits for.
    let size = |c: &Connection| c.retained_bytes() + c.output_bytes();
    // Freeing a single byte takes exactly one victim, the largest.
    let has_closed = Victims::among(clients, bounds, size).close(host, 1, "keep others waiting");
    if !has_closed {
        host.world.clients.admit_first_read();
    }
}

/// The one large client that is still read: the furthest into a command or transaction. It stays that until it has completed it.
fn favoured_sender(clients: &Clients, bounds: Bounds, now_ns: u64) -> Option<SessionId> {
    // A completed command would only join those that wait for the node.
    if clients.in_flight_bytes > bounds.limit_bytes {
        return None;
    }
    let can_proceed = |c: &&Connection| !c.is_dormant(now_ns) && !c.awaits_turn();
    let large = clients.iter().filter(|c| !is_protected(c) && c.retained_bytes() > bounds.small_bytes);
    let progress = |c: &&Connection| (c.transaction.is_some() || c.input.len() > 0, c.retained_bytes());
    large.filter(can_proceed).max_by_key(progress).map(|connection| connection.id)
}

/// Sets how much each connection may retain and still be read, and resumes those that are no longer paused.
fn pause_senders(clients: &mut Clients, now_ns: u64, limit: impl Fn(&Connection) -> Option<usize>) {
    for id in clients.ids() {
        let connection = clients.current(id);
        let was_waiting = connection.is_readable && connection.is_paused_for_memory();
        connection.pause_above_bytes = limit(connection);
        let is_waiting = connection.is_readable && connection.is_paused_for_memory();
        connection.paused_since_ns = is_waiting.then(|| connection.paused_since_ns.unwrap_or(now_ns));
        if was_waiting && !connection.is_full {
            connection.active_ns = now_ns;
        }
        if connection.is_readable && connection.wants_input() {
            clients.schedule(id);
        }
    }
}
