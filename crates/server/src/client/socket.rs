//! One client's socket, with its TLS session or its I/O thread.

use std::any::Any;
use std::io;
use std::os::fd::{AsFd, AsRawFd};

use keypact_front::connection::input::{Input, ReadBuffer};
use keypact_front::connection::output::Output;
use keypact_front::connection::parse_ahead::Pieces;
use keypact_front::connection::transport::{Sent, Transport, TransportMemory};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

use crate::io_threads::{Channel, Socket};
use crate::platform::sockets::Call;
use crate::tls::Session;

pub(crate) struct ClientSocket {
    pub(crate) socket: Socket<TcpStream>,
    /// `None` also if an I/O thread has the session.
    pub(crate) tls: Option<Session>,
    pub(super) received: Received,
    /// The task that waits for input.
    pub(crate) watcher: Option<AbortHandle>,
    /// The task that waits for a full socket.
    pub(crate) waiter: Option<AbortHandle>,
}

/// What an I/O thread has read for a connection. Like a socket's receive buffer, it is emptied only while the connection wants input.
#[derive(Default)]
pub(super) struct Received {
    pub(super) pieces: Pieces,
    /// The memory that the pieces take.
    pub(super) weight: usize,
    /// The thread has not read the socket to its end.
    pub(super) has_more: bool,
}

impl ClientSocket {
    pub(crate) fn new(socket: Socket<TcpStream>) -> ClientSocket {
        ClientSocket { socket, tls: None, received: Received::default(), watcher: None, waiter: None }
    }

    #[inline]
    pub(super) fn of(transport: &dyn Transport) -> &ClientSocket {
        (transport as &dyn Any).downcast_ref().expect("the server has no other transport")
    }

    #[inline]
    pub(crate) fn of_mut(transport: &mut dyn Transport) -> &mut ClientSocket {
        (transport as &mut dyn Any).downcast_mut().expect("the server has no other transport")
    }

    /// With TLS, turns the next replies into records.
    #[inline]
    pub(super) fn encrypt(&mut self, output: &mut Output) {
        if let Some(tls) = &mut self.tls {
            output.advance(tls.encrypt(output.front()));
        }
    }

    /// What can be sent now.
    #[inline]
    pub(super) fn unsent<'a>(&'a self, output: &'a Output) -> Option<&'a [u8]> {
        let bytes = self.tls.as_ref().map_or(output.front(), Session::unsent);
        (!bytes.is_empty()).then_some(bytes)
    }

    /// Its part of the main thread's batched system call.
    #[inline]
    pub(super) fn send_call<'a>(&'a self, output: &'a Output) -> Option<Call<'a>> {
        Some(Call::Send(self.socket.on_main()?.as_fd(), self.unsent(output)?))
    }

    #[inline]
    pub(super) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.socket {
            Socket::Main(socket) => socket.try_write(bytes),
            Socket::Threaded(channel) => channel.try_write(bytes),
        }
    }

    /// Removes what was sent of [`ClientSocket::unsent`].
    #[inline]
    pub(super) fn advance(&mut self, output: &mut Output, bytes: usize) {
        match &mut self.tls {
            Some(tls) => tls.advance(bytes),
            None => output.advance(bytes),
        }
    }
}

impl Transport for ClientSocket {
    fn send(&mut self, output: &mut Output) -> Sent {
        self.encrypt(output);
        let Some(unsent) = self.unsent(output) else { return Sent::Nothing };
        match self.try_write(unsent).map_err(|error| error.kind()) {
            Ok(bytes @ 1..) => {
                self.advance(output, bytes);
                Sent::Bytes(bytes)
            }
            Err(io::ErrorKind::WouldBlock) => Sent::Full,
            Err(io::ErrorKind::Interrupted) => Sent::Bytes(0),
            _ => Sent::Broken,
        }
    }

    fn descriptor(&self) -> i32 {
        self.socket.as_fd().as_raw_fd()
    }

    fn take_received(&mut self, input: &mut Input, is_deferred: bool) -> Option<usize> {
        let channel = self.socket.channel()?;
        let bytes = self.received.pieces.len_bytes();
        input.accept(&mut self.received.pieces, is_deferred);
        channel.credit(std::mem::take(&mut self.received.weight));
        Some(bytes)
    }

    fn decode(&mut self, buffer: &mut ReadBuffer) -> bool {
        self.tls.as_mut().is_none_or(|tls| tls.decrypt_from(buffer.start, &mut buffer.bytes).is_ok())
    }

    fn has_more_input(&self) -> bool {
        self.received.has_more
    }

    fn has_unsent(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !tls.unsent().is_empty())
    }

    fn flush(&mut self) -> bool {
        self.socket.channel().is_none_or(Channel::flush)
    }

    fn awaits_client(&self) -> bool {
        // A full window shows only that the I/O thread is behind.
        self.socket.on_main().is_some() || self.socket.blocked_bytes() > 0
    }

    fn memory(&self) -> TransportMemory {
        TransportMemory {
            in_transit: self.received.weight + self.socket.blocked_bytes(),
            spare: self.tls.as_ref().map_or(0, Session::buffer_bytes),
        }
    }

    fn shrink(&mut self) {
        self.received.pieces.shrink();
        self.tls.iter_mut().for_each(Session::shrink);
    }
}

impl Drop for ClientSocket {
    fn drop(&mut self) {
        // These tasks share the socket.
        [&self.watcher, &self.waiter].into_iter().flatten().for_each(AbortHandle::abort);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::testing::{ends, runtime};

    #[test]
    fn a_connection_ends_its_tasks() {
        let runtime = runtime();
        let (ours, _theirs) = ends(&runtime).unwrap();
        let mut connection = ClientSocket::new(Socket::Main(ours.into()));
        let (watcher, waiter) = (runtime.spawn(pending::<()>()), runtime.spawn(pending::<()>()));
        (connection.watcher, connection.waiter) = (Some(watcher.abort_handle()), Some(waiter.abort_handle()));
        drop(connection);
        for task in [watcher, waiter] {
            assert!(runtime.block_on(task).unwrap_err().is_cancelled());
        }
    }
}
