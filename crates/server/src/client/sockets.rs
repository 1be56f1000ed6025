//! Reads and writes many clients' sockets at once, and keeps those that have no connection in the front end.

use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;

use keypact_front::connection::Connection;
use keypact_front::connection::registry::Clients;
use keypact_front::host::driver::Read;
use keypact_node::SessionId;
use tokio::net::TcpStream;

use super::socket::ClientSocket;
use crate::io_threads::{Detached, Reports, Socket, Status};
use crate::platform::clock;
use crate::platform::sockets::{Call, Sockets};

#[derive(Default)]
pub(crate) struct ClientSockets {
    /// Connections that need a task to wait for their full socket.
    pub(crate) newly_full: Vec<SessionId>,
    /// Sockets that need a task to close them gracefully, each with its last bytes.
    pub(crate) to_linger: Vec<(Rc<TcpStream>, Vec<u8>)>,
    /// How many such tasks run, or wait for an I/O thread to return the socket.
    pub(crate) lingering: usize,
    /// Sockets in their TLS handshake.
    pub(crate) handshakes: usize,
    /// The sockets of the clients that have sent `SHUTDOWN`. They stay open until the node has released its data directory.
    pub(crate) awaiting_exit: Vec<OwnedFd>,
}

impl ClientSockets {
    pub(crate) fn read(sockets: &mut Sockets, clients: &Clients, reads: &mut [Read]) {
        let descriptor = |id| {
            let connection = clients.get(id).expect("only open connections are read");
            ClientSocket::of(&*connection.transport).socket.as_fd()
        };
        let mut calls: Vec<_> =
            reads.iter_mut().map(|read| Call::Receive(descriptor(read.id), &mut read.buffer.bytes)).collect();
        let results = sockets.make(&mut calls);
        for (read, result) in reads.iter_mut().zip(results) {
            read.result = result.map_err(|error| error.kind());
        }
    }

    /// With TLS, this precedes [`ClientSockets::sends`].
    pub(crate) fn encrypt(clients: &mut Clients, again: bool) {
        clients.visit_unsent(again, |transport, output| {
            ClientSocket::of_mut(transport).encrypt(output);
            None
        });
    }

    /// One send for each connection of the main thread that has output.
    pub(crate) fn sends(clients: &Clients, again: bool) -> impl Iterator<Item = Call<'_>> {
        clients
            .unsent(again)
            .filter_map(|connection| ClientSocket::of(&*connection.transport).send_call(&connection.output))
    }

    /// Takes the results of [`ClientSockets::sends`], and gives I/O threads the output of their connections.
    pub(crate) fn complete_sends(
        clients: &mut Clients,
        again: bool,
        results: &mut dyn Iterator<Item = usize>,
    ) {
        clients.visit_unsent(again, |transport, output| {
            let client = ClientSocket::of_mut(transport);
            let unsent = client.unsent(output)?;
            let bytes = match client.socket.on_main() {
                Some(_) => results.next().expect("each send has a result"),
                None => client.try_write(unsent).unwrap_or(0),
            };
            client.advance(output, bytes);
            Some(bytes)
        });
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.to_linger.len() + self.lingering > 0
    }

    pub(crate) fn close_gracefully(&mut self, connection: &mut Connection) {
        let plaintext = connection.take_last_output();
        let client = ClientSocket::of_mut(&mut *connection.transport);
        if connection.profile.awaits_exit {
            return self.awaiting_exit.extend(client.socket.as_fd().try_clone_to_owned());
        }
        let last_output = client.tls.take().map_or_else(|| plaintext.to_vec(), |tls| tls.finish(&plaintext));
        match &client.socket {
            Socket::Main(_) if connection.is_at_eof && last_output.is_empty() => {}
            Socket::Main(socket) => self.to_linger.push((socket.clone(), last_output)),
            Socket::Threaded(channel) => {
                channel.detach(last_output);
                self.lingering += 1;
            }
        }
    }

    /// Drains the clients' share of what the I/O threads report.
    pub(crate) fn take_reports(&mut self, clients: &mut Clients, reports: &mut Reports) {
        for (id, piece) in reports.pieces.drain(..) {
            if let Some(connection) = clients.get_mut(id) {
                ClientSocket::of_mut(&mut *connection.transport).received.pieces.push(piece);
            }
        }
        let now_ns = clock::now_ns();
        reports.clients.drain(..).for_each(|(id, status)| on_status(clients, id, status, now_ns));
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
}

#[inline]
fn on_status(clients: &mut Clients, id: SessionId, status: Status, now_ns: u64) {
    let Some(connection) = clients.get_mut(id) else { return };
    let client = ClientSocket::of_mut(&mut *connection.transport);
    match status {
        Status::HungUp => clients.on_hang_up(id),
        Status::Received { bytes, weight, has_more } => {
            client.received.has_more = has_more;
            client.received.weight += weight;
            clients.on_received(id, bytes);
        }
        Status::Ended(_) => clients.on_readable(id, true),
        Status::Written { bytes, is_blocked } => {
            if let Some(channel) = client.socket.channel() {
                channel.on_written(bytes, is_blocked);
            }
            clients.on_writable(id, is_blocked);
        }
        Status::Broken(_) => clients.on_broken(id),
    }
    // This comes last, because a hang-up is judged by how long the connection had been inactive.
    clients.current(id).active_ns = now_ns;
}
