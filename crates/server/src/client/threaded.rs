//! The main thread's part in serving clients through I/O threads.

use std::rc::Rc;
use std::sync::Arc;

use keypact_node::SessionId;
use tokio::net::TcpStream;

use super::parse_ahead::Pieces;
use super::{Clients, Connection};
use crate::io_threads::{Detached, Reports, Status};
use crate::platform::clock;

/// What an I/O thread has read for a connection. Like a socket's receive buffer, it is emptied only while the connection wants input.
#[derive(Default)]
pub(super) struct Received {
    pub(super) pieces: Pieces,
    /// The memory that the pieces take.
    pub(super) weight: usize,
    /// The thread has not read the socket to its end.
    has_more: bool,
}

impl Connection {
    /// What a read of the socket does without threads.
    #[inline]
    pub(super) fn take_received(&mut self) {
        self.input.accept(&mut self.received.pieces, self.is_waiting);
        if let Some(channel) = self.socket.channel() {
            channel.credit(std::mem::take(&mut self.received.weight));
        }
        (self.is_readable, self.is_at_eof) = (false, self.has_hung_up);
    }

    /// Whether the client is known to have sent more than has been dispatched.
    pub(super) fn has_input(&self) -> bool {
        self.is_readable || self.received.has_more || self.input.len() > 0
    }
}

impl Clients {
    /// Drains the clients' share of `reports`.
    pub(crate) fn take_reports(&mut self, reports: &mut Reports) {
        for (id, piece) in reports.pieces.drain(..) {
            if let Some(connection) = self.get_mut(id) {
                connection.received.pieces.push(piece);
            }
        }
        let now_ns = clock::now_ns();
        reports.clients.drain(..).for_each(|(id, status)| self.on_status(id, status, now_ns));
        for Detached { socket, unsent, is_at_eof } in reports.detached.drain(..) {
            self.lingering -= 1;
            let socket = Arc::into_inner(socket).expect("a detached socket has no channel");
            if (!is_at_eof || !unsent.is_empty())
                && let Ok(socket) = TcpStream::from_std(socket)
            {
                self.to_linger.push((Rc::new(socket), unsent));
            }
        }
    }

    #[inline]
    fn on_status(&mut self, id: SessionId, status: Status, now_ns: u64) {
        let Some(connection) = self.get_mut(id) else { return };
        if matches!(status, Status::HungUp | Status::Ended(_)) {
            connection.note_hang_up(now_ns);
        }
        connection.active_ns = now_ns;
        match status {
            Status::HungUp => self.schedule(id),
            Status::Received { bytes, weight, has_more } => {
                (connection.is_readable, connection.received.has_more) = (true, has_more);
                connection.received.weight += weight;
                connection.totals.input_bytes += bytes as u64;
                self.statistics.counters.input_bytes += bytes as u64;
                self.statistics.counters.threaded_reads += 1;
                self.schedule(id);
            }
            Status::Ended(_) => {
                (connection.is_readable, connection.has_hung_up) = (true, true);
                self.schedule(id);
            }
            Status::Written { bytes, is_blocked } => {
                connection
                    .socket
                    .channel()
                    .into_iter()
                    .for_each(|channel| channel.on_written(bytes, is_blocked));
                connection.is_full = is_blocked;
                self.touch(id);
            }
            Status::Broken(_) => {
                connection.discard_output();
                connection.is_full = false;
                self.touch(id);
            }
        }
    }
}
