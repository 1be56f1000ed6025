//! Reads the clients' sockets at the start of a batch, and writes them at its end. `dispatch` runs their commands in between.
//!
//! Each of these steps has a budget, so that busy clients cannot keep the peers' messages waiting.

mod budget;
pub mod claims;
pub(crate) mod closing;
pub(crate) mod large_command;

use std::io;

use keypact_node::SessionId;

use self::budget::Pressure;
use self::claims::Claims;
use crate::connection::abandonment::Presence;
use crate::connection::input::Input;
use crate::connection::limits::Limits;
use crate::connection::{Phase, Written};
use crate::host::Host;
use crate::host::driver::Read;
use crate::setup::Options;

/// The most connections that one batch serves.
const BATCH_CONNECTIONS: usize = 1_024;
/// A batch stops reading, dispatching or writing after this many bytes.
pub(crate) const BATCH_BYTES: usize = 4 << 20;
/// A batch stops dispatching after this long, and likewise encoding large replies.
pub(crate) const BATCH_NS: u64 = 2_000_000;
/// The most unparsed input of a client that has not authenticated.
const UNAUTHENTICATED_INPUT_BYTES: usize = 1 << 20;
/// More input than this is counted when it is read, because its dispatch may be many batches away.
const UNCOUNTED_INPUT_BYTES: usize = 16 << 10;

/// The limits within which clients are served.
pub(crate) struct Intake {
    /// The configured limits, as lowered by the memory budget.
    pub(super) limits: Limits,
    /// The most unparsed input of a client that has authenticated.
    input_bytes: usize,
    pub(super) pressure: Pressure,
    pub(crate) claims: Claims,
}

impl Intake {
    pub(crate) fn new(options: &Options) -> Intake {
        Intake {
            limits: options.limits,
            input_bytes: options.input_bytes,
            pressure: Pressure::new(options),
            claims: Claims::default(),
        }
    }

    /// Reads the scheduled connections. Returns how many of them are to be dispatched.
    pub(crate) fn read(&self, host: &mut Host) -> usize {
        let clients = &host.world.clients;
        if clients.scheduled.is_empty() {
            return 0;
        }
        let now_ns = host.platform.now_ns();
        let limit = clients.scheduled.len().min(BATCH_CONNECTIONS);
        let mut reads = Vec::with_capacity(limit);
        let mut count = 0;
        let mut capacity = 0;
        while count < limit && capacity < 4 * BATCH_BYTES {
            let clients = &mut host.world.clients;
            let id = clients.scheduled[count];
            count += 1;
            let Some(connection) = clients.get_mut(id).filter(|c| c.is_readable && c.wants_input()) else {
                continue;
            };
            // Input that is already here goes first, or a fast client would fill the memory.
            if connection.is_waiting && connection.held.is_none() && connection.can_dispatch(&self.limits, 0)
            {
                continue;
            }
            if let Some(bytes) =
                connection.transport.take_received(&mut connection.input, connection.is_waiting)
            {
                capacity += bytes;
                connection.is_readable = false;
                connection.is_at_eof = connection.has_hung_up;
                self.limit_input(host, id);
                continue;
            }
            let buffer = connection.input.begin_read(connection.is_waiting);
            capacity += buffer.bytes.capacity() - buffer.bytes.len();
            reads.push(Read { id, buffer, result: Err(io::ErrorKind::WouldBlock) });
        }
        host.world.driver.read(&mut host.world.clients, &mut reads);
        for read in reads {
            self.complete_read(host, read, now_ns);
        }
        count
    }

    fn complete_read(&self, host: &mut Host, Read { id, buffer, result }: Read, now_ns: u64) {
        let clients = &mut host.world.clients;
        clients.statistics.counters.input_bytes += result.unwrap_or(0) as u64;
        let connection = clients.current(id);
        match result {
            Ok(bytes @ 1..) => {
                connection.totals.input_bytes += bytes as u64;
                connection.active_ns = now_ns;
                // A read that fills the buffer may have left more. After a hang-up, reading must find the end.
                connection.is_readable =
                    connection.has_hung_up || buffer.bytes.capacity() == buffer.bytes.len();
            }
            Err(io::ErrorKind::WouldBlock) => connection.is_readable = false,
            Err(io::ErrorKind::Interrupted) => {}
            Ok(0) | Err(_) => connection.is_at_eof = true,
        }
        connection.end_read(buffer);
        self.limit_input(host, id);
    }

    /// Drops the input of a connection that is closing, and closes one that has too much.
    #[inline]
    fn limit_input(&self, host: &mut Host, id: SessionId) {
        let clients = &mut host.world.clients;
        let connection = clients.current(id);
        let limit_bytes =
            if connection.is_anonymous() { UNAUTHENTICATED_INPUT_BYTES } else { self.input_bytes };
        if connection.phase == Phase::Closing {
            connection.input = Input::new(keypact_resp::Limits::default());
        } else if connection.input.len() > limit_bytes {
            tracing::warn!(client = %connection.address, limit_bytes, "closing a client: its waiting commands exceed input_bytes");
            clients.statistics.counters.input_limit_disconnections += 1;
            host.close(id);
        } else if connection.input.len() > UNCOUNTED_INPUT_BYTES {
            clients.account(id);
        }
    }

    /// Writes what the batched send has left, resumes connections that waited for replies, and closes finished ones.
    pub(crate) fn write(&mut self, host: &mut Host) {
        let mut touched = std::mem::take(&mut host.world.clients.touched);
        host.world.clients.sent = 0;
        let mut budget = BATCH_BYTES;
        let mut unfinished = Vec::new();
        let until_ns = host.world.clients.now_ns + BATCH_NS;
        let platform = host.platform.clone();
        let is_late = || platform.now_ns() > until_ns;
        for id in touched.drain(..) {
            let clients = &mut host.world.clients;
            let all_bytes = clients.in_flight_bytes;
            let now_ns = clients.now_ns;
            let Some(connection) = clients.get_mut(id) else { continue };
            connection.is_touched = false;
            connection.session_bytes = host.node.session_bytes(id);
            let (bytes, written) = connection.write(budget, is_late);
            if bytes > 0 {
                connection.active_ns = now_ns;
                budget = if is_late() { 0 } else { budget.saturating_sub(bytes) };
            }
            let is_finished = connection.is_finished();
            let must_read = connection.is_readable && connection.wants_input();
            let can_resume = connection.is_waiting && connection.can_dispatch(&self.limits, all_bytes);
            if must_read
                || (can_resume && !clients.get(id).is_some_and(|c| clients.is_held_back(c, &host.node)))
            {
                clients.schedule(id);
            }
            clients.statistics.counters.output_bytes += bytes as u64;
            clients.account(id);
            match written {
                Written::Done if is_finished => {
                    host.world.driver.close_gracefully(clients.current(id));
                    host.close(id);
                }
                Written::Done => {}
                Written::Partly => unfinished.push((bytes > 0, id)),
                Written::Full => host.world.driver.await_writable(id),
            }
        }
        host.world.clients.touched = touched;
        // Those that the budget did not reach go first next time.
        unfinished.sort_by_key(|(was_served, _)| *was_served);
        for (_, id) in unfinished {
            host.world.clients.touch(id);
        }
    }
}

/// Decides what a connection needs after its commands were dispatched: more input, or its end.
pub(super) fn after_dispatch(host: &mut Host, id: SessionId) {
    host.world.clients.account(id);
    if host.world.clients.get(id).is_some_and(|connection| connection.presence != Presence::Connected) {
        closing::review_abandoned(host, id);
    }
    let Some(connection) = host.world.clients.get_mut(id) else { return };
    let is_drained =
        connection.phase == Phase::Draining && !connection.has_input() && connection.transaction.is_none();
    if (connection.is_at_eof || is_drained) && !connection.is_waiting && !connection.input.is_pending() {
        connection.close_after_replies();
    }
    let reads_on = connection.is_readable && connection.wants_input();
    if connection.phase != Phase::Open || connection.is_at_eof {
        // Writing would schedule a held command again, in every batch. Whatever it waits for schedules it in time.
        let holds_command = connection.held.is_some() && connection.phase != Phase::Closing;
        cancel_wait(host, id);
        if !holds_command {
            host.world.clients.touch(id);
        }
    }
    if reads_on {
        host.world.clients.schedule(id);
    }
}

/// Ends the wait of a blocked client that has left or has to leave, so that it takes nothing.
fn cancel_wait(host: &mut Host, id: SessionId) {
    let connection = host.world.clients.current(id);
    if !connection.is_in_blocking_command() {
        return;
    }
    let was_blocked = host.node.unblock(id, false, host.context, &mut host.world);
    if was_blocked {
        host.world.clients.current(id).mark_wait_cancelled();
    }
}
