//! The clients' share of a batch: reading, dispatching and writing, each within a budget so that peers are heard in between.

use std::io;
use std::os::fd::AsFd;

use keypact_node::{Event, Node, SessionId};
use keypact_resp::Value;

use super::connection::{Connection, Phase, Written};
use super::input::{Input, ReadBuffer};
use crate::io_threads::Socket;
use crate::platform::clock;
use crate::platform::sockets::Call;
use crate::runtime::Core;

/// Connections served by one batch.
const BATCH_CONNECTIONS: usize = 1_024;
/// A batch stops reading, dispatching or writing after this many bytes.
const BATCH_BYTES: usize = 4 << 20;
/// A batch stops dispatching after this long, and likewise encoding large replies.
const BATCH_NS: u64 = 2_000_000;
/// While commands are dispatched, the clock is read at least this often.
const COMMANDS_PER_CLOCK_READING: u32 = 64;
/// Unparsed input of a client that has not authenticated.
const UNAUTHENTICATED_INPUT_BYTES: usize = 1 << 20;
/// Buffers of a connection that is idle this long are freed.
const IDLE_NS: u64 = 1_000_000_000;
/// A client with more than `output_bytes_max` unread may be idle this long.
const OVER_MAXIMUM_MS: u64 = 10_000;
/// The keys of this many pipelined `GET` commands are prefetched together.
const PREFETCH_KEYS: usize = 16;

/// What is left for dispatching in this batch.
struct Budget {
    bytes: usize,
    until_ns: u64,
    commands: u32,
}

/// Lets the cache misses of a pipeline's reads overlap. Writes are prefetched when they are applied.
#[inline]
fn prefetch(node: &Node, connection: &Connection) {
    let (mut keys, mut count) = ([&[][..]; PREFETCH_KEYS], 0);
    for (place, key) in keys.iter_mut().zip(connection.input.upcoming_gets()) {
        (*place, count) = (key, count + 1);
    }
    if count > 1 {
        node.prefetch(connection.profile.database, &keys[..count]);
    }
}

impl Core {
    /// Reads the scheduled connections. Returns how many of them are to be dispatched.
    pub(crate) fn read_clients(&mut self) -> usize {
        let clients = &self.world.clients;
        if clients.scheduled.is_empty() {
            return 0;
        }
        let now_ns = clock::now_ns();
        let limit = clients.scheduled.len().min(BATCH_CONNECTIONS);
        let (mut reads, mut count, mut room) = (Vec::with_capacity(limit), 0, 0);
        while count < limit && room < 4 * BATCH_BYTES {
            let clients = &mut self.world.clients;
            let id = clients.scheduled[count];
            count += 1;
            let Some(connection) = clients.get_mut(id).filter(|c| c.is_readable && c.wants_input()) else {
                continue;
            };
            // Input that is already here goes first, or a fast client would fill the memory.
            if connection.is_waiting
                && connection.held.is_none()
                && connection.can_dispatch(&self.client_limits, 0)
            {
                continue;
            }
            let Some(socket) = connection.socket.on_main().cloned() else {
                room += connection.received.pieces.len_bytes();
                connection.take_received();
                self.limit_input(id);
                continue;
            };
            let buffer = connection.input.begin_read(connection.is_waiting);
            room += buffer.bytes.capacity() - buffer.bytes.len();
            reads.push((id, socket, buffer));
        }
        let mut calls: Vec<Call<'_>> = reads
            .iter_mut()
            .map(|(_, socket, buffer)| Call::Receive((**socket).as_fd(), &mut buffer.bytes))
            .collect();
        let results: Vec<_> = self.world.sockets.make(&mut calls).collect();
        for ((id, _, buffer), result) in reads.into_iter().zip(results) {
            self.complete_read(id, buffer, result, now_ns);
        }
        count
    }

    fn complete_read(&mut self, id: SessionId, buffer: ReadBuffer, result: io::Result<usize>, now_ns: u64) {
        let clients = &mut self.world.clients;
        clients.statistics.counters.input_bytes += *result.as_ref().unwrap_or(&0) as u64;
        let connection = clients.current(id);
        match result.map_err(|error| error.kind()) {
            Ok(bytes @ 1..) => {
                connection.totals.input_bytes += bytes as u64;
                connection.active_ns = now_ns;
                connection.is_readable =
                    connection.has_hung_up || buffer.bytes.capacity() == buffer.bytes.len();
            }
            Err(io::ErrorKind::WouldBlock) => connection.is_readable = false,
            Err(io::ErrorKind::Interrupted) => {}
            Ok(0) | Err(_) => connection.is_at_eof = true,
        }
        connection.end_read(buffer);
        self.limit_input(id);
    }

    /// Drops the input of a connection that is closing, and closes one that has too much.
    #[inline]
    fn limit_input(&mut self, id: SessionId) {
        let clients = &mut self.world.clients;
        let connection = clients.current(id);
        let limit_bytes = match connection.profile.account.is_some() && connection.profile.sentinel.is_none()
        {
            true => self.options.input_bytes,
            false => UNAUTHENTICATED_INPUT_BYTES,
        };
        if connection.phase == Phase::Closing {
            connection.input = Input::new(keypact_resp::Limits::default());
        } else if connection.input.len() > limit_bytes {
            tracing::warn!(client = %connection.address, limit_bytes, "closing a client: its waiting commands exceed input_bytes");
            clients.statistics.counters.input_limit_disconnections += 1;
            self.close(id);
        }
    }

    /// Runs the commands of the first `count` scheduled connections, as far as the budget allows.
    pub(crate) fn dispatch_clients(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        self.world.clients.now_ns = clock::now_ns();
        let mut budget =
            Budget { bytes: BATCH_BYTES, until_ns: self.world.clients.now_ns + BATCH_NS, commands: 0 };
        for _ in 0..count {
            let Some(id) = self.world.clients.scheduled.pop_front() else { return };
            let Some(connection) = self.world.clients.get_mut(id) else { continue };
            connection.is_scheduled = false;
            if !self.dispatch_connection(id, &mut budget) {
                return self.world.clients.schedule(id);
            }
            self.after_dispatch(id);
        }
    }

    /// Returns whether the budget sufficed.
    fn dispatch_connection(&mut self, id: SessionId, budget: &mut Budget) -> bool {
        let (mut is_first, mut until_prefetch) = (true, 0);
        loop {
            let clients = &mut self.world.clients;
            let (all_bytes, now_ns) = (clients.in_flight_bytes, clients.now_ns);
            let Some(connection) = clients.get_mut(id) else { return true };
            connection.prepare_dispatch(&self.client_limits);
            connection.is_waiting = connection.phase != Phase::Closing;
            if !connection.is_waiting
                || !connection.can_dispatch(&self.client_limits, all_bytes)
                || (connection.held.is_some() && !is_first)
            {
                return true;
            }
            if budget.bytes == 0 || now_ns > budget.until_ns {
                return false;
            }
            is_first = false;
            if connection.held.is_some()
                && let Some(command) = connection.held.take()
            {
                self.dispatch(id, command);
                continue;
            }
            if until_prefetch == 0 {
                prefetch(&self.node, connection);
                until_prefetch = PREFETCH_KEYS;
            }
            until_prefetch -= 1;
            match connection.input.next() {
                Ok(Some(arguments)) => {
                    budget.bytes = budget.bytes.saturating_sub(arguments.buffer.len());
                    budget.commands += 1;
                    self.dispatch_arguments(id, arguments);
                    if budget.commands.is_multiple_of(COMMANDS_PER_CLOCK_READING) {
                        self.world.clients.now_ns = clock::now_ns();
                    }
                }
                Ok(None) => {
                    connection.is_waiting = false;
                    self.parse_large_command(id);
                    return true;
                }
                Err(error) => {
                    connection.close_after_replies();
                    clients.statistics.counters.protocol_errors += 1;
                    if let Some(reply) = error.reply() {
                        clients.reply_now(id, reply);
                    }
                }
            }
        }
    }

    fn after_dispatch(&mut self, id: SessionId) {
        self.world.clients.account(id);
        let Some(connection) = self.world.clients.get_mut(id) else { return };
        let is_drained = connection.phase == Phase::Draining
            && !connection.has_input()
            && connection.transaction.is_none();
        if !connection.is_waiting && !connection.input.is_lent() && (connection.is_at_eof || is_drained) {
            connection.close_after_replies();
        }
        let reads_on = connection.is_readable && connection.wants_input();
        if connection.phase != Phase::Open || connection.is_at_eof {
            self.cancel_wait(id);
            self.world.clients.touch(id);
        }
        if reads_on {
            self.world.clients.schedule(id);
        }
    }

    /// Ends the wait of a blocked client that has left or has to leave, so that it takes nothing.
    fn cancel_wait(&mut self, id: SessionId) {
        let connection = self.world.clients.current(id);
        if connection.is_in_blocking_command() && self.node.unblock(id, false, self.context, &mut self.world)
        {
            self.world.clients.current(id).mark_wait_cancelled();
        }
    }

    /// Writes what the batched send has left, resumes connections that waited for replies, and closes finished ones.
    pub(crate) fn write_clients(&mut self) {
        let mut touched = std::mem::take(&mut self.world.clients.touched);
        self.world.clients.sent = 0;
        let (mut budget, mut unfinished) = (BATCH_BYTES, Vec::new());
        let until_ns = self.world.clients.now_ns + BATCH_NS;
        for id in touched.drain(..) {
            let clients = &mut self.world.clients;
            let (all_bytes, now_ns) = (clients.in_flight_bytes, clients.now_ns);
            let Some(connection) = clients.get_mut(id) else { continue };
            connection.is_touched = false;
            let (bytes, written) = connection.write(budget, until_ns);
            if bytes > 0 {
                connection.active_ns = now_ns;
                budget = if clock::now_ns() > until_ns { 0 } else { budget.saturating_sub(bytes) };
            }
            let is_finished = connection.is_finished();
            let must_read = connection.is_readable && connection.wants_input();
            let can_resume = connection.is_waiting && connection.can_dispatch(&self.client_limits, all_bytes);
            if must_read || (can_resume && !clients.get(id).is_some_and(|c| clients.is_paused(c))) {
                clients.schedule(id);
            }
            clients.statistics.counters.output_bytes += bytes as u64;
            clients.account(id);
            match written {
                Written::Done if is_finished => self.close_gracefully(id),
                Written::Done => {}
                Written::Partly => unfinished.push((bytes > 0, id)),
                Written::Full => clients.newly_full.push(id),
            }
        }
        self.world.clients.touched = touched;
        // Those that the budget did not reach go first next time.
        unfinished.sort_by_key(|(was_served, _)| *was_served);
        unfinished.into_iter().for_each(|(_, id)| self.world.clients.touch(id));
    }

    fn close_gracefully(&mut self, id: SessionId) {
        let connection = self.world.clients.current(id);
        if connection.profile.awaits_exit {
            self.tasks.awaiting_exit.extend(connection.socket.as_fd().try_clone_to_owned());
            return self.close(id);
        }
        let last_output = connection.take_last_output();
        match &connection.socket {
            Socket::Main(_) if connection.is_at_eof && last_output.is_empty() => {}
            Socket::Main(socket) => {
                let socket = socket.clone();
                self.world.clients.to_linger.push((socket, last_output));
            }
            Socket::Threaded(channel) => {
                channel.detach(last_output);
                self.world.clients.lingering += 1;
            }
        }
        self.close(id);
    }

    /// Drops a connection with its unsent replies. The node learns of it with the next events.
    pub(crate) fn close(&mut self, id: SessionId) {
        if let Some(mut connection) = self.world.clients.remove(id) {
            self.world.clients.garbage.append(&mut connection.take_all_garbage());
            self.inbox.push(Event::SessionClosed(id));
        }
    }

    /// Frees idle connections' buffers, and closes those that are stalled behind unread replies.
    pub(crate) fn sweep_clients(&mut self, ids: &[SessionId], now_ns: u64) {
        for &id in ids {
            let Some(connection) = self.world.clients.get_mut(id) else { continue };
            let (idle_ns, unread_bytes) =
                (now_ns.saturating_sub(connection.active_ns), connection.output.len());
            if idle_ns >= IDLE_NS {
                connection.shrink();
            }
            let is_held_up = unread_bytes >= self.limits.output_bytes || connection.phase == Phase::Closing;
            let patience_ms = match unread_bytes > self.limits.output_bytes_max {
                true => self.options.client_stall_ms.min(OVER_MAXIMUM_MS),
                false => self.options.client_stall_ms,
            };
            if connection.is_full && is_held_up && idle_ns / 1_000_000 >= patience_ms {
                tracing::warn!(client = %connection.address, unread_bytes, idle_ms = patience_ms, "closing a client: it does not read its replies");
                self.world.clients.statistics.counters.output_limit_disconnections += 1;
                self.close(id);
            } else if connection.is_at_eof
                && connection.is_in_blocking_command()
                && idle_ns / 1_000_000 >= patience_ms
            {
                // `WAIT` cannot be cancelled, and may have no timeout.
                self.close(id);
            } else if (1..=idle_ns / 1_000_000_000).contains(&self.tunables.idle_timeout_seconds)
                && !(connection.is_waiting
                    || connection.profile.is_subscribed
                    || connection.profile.is_monitor)
            {
                connection.close_after_replies();
                self.world.clients.touch(id);
            }
        }
    }

    /// Stops taking commands, and returns whether all that were taken are answered. With `finish_pipelines`, a connection in the
    /// middle of a pipeline or transaction continues to its end, because clients resend a partly answered pipeline whole.
    pub(crate) fn drain_clients(&mut self, finish_pipelines: bool) -> bool {
        let mut is_drained = true;
        let finish_pipelines = finish_pipelines && self.world.clients.pause.is_none();
        for id in self.world.clients.ids() {
            let connection = self.world.clients.current(id);
            let is_midway = connection.is_waiting || connection.has_input();
            match connection.phase {
                Phase::Open if finish_pipelines && is_midway => connection.phase = Phase::Draining,
                Phase::Draining if finish_pipelines => {}
                _ => connection.close_after_replies(),
            }
            is_drained &= connection.phase == Phase::Closing && connection.in_flight() == 0;
            self.world.clients.schedule(id);
        }
        is_drained
    }

    /// Answers what is still in flight with `-UNCERTAIN`.
    pub(crate) fn abandon_commands(&mut self) {
        self.complete_awaited();
        for id in self.world.clients.ids() {
            self.step(Event::SessionClosed(id));
            self.world.clients.current(id).awaited = None;
            while let Some(seq) = self.world.clients.current(id).first_unanswered() {
                let error = Value::error(
                    "UNCERTAIN",
                    "the node stopped before the outcome of this command was known",
                );
                self.world.clients.deliver(id, seq, error, None);
            }
        }
        self.world.clients.ignores_replies = true;
    }
}
