//! The driver's side of one connection.

use std::any::Any;

use keypact_node::SessionId;

use super::input::{Input, ReadBuffer};
use super::output::Output;
use super::registry::Clients;

/// The result of [`Transport::send`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sent {
    /// This many bytes have left, and another attempt may follow.
    Bytes(usize),
    /// There is nothing that could be sent now.
    Nothing,
    /// No more fits until the driver calls `Clients::on_writable`.
    Full,
    /// Nothing will reach the client any more.
    Broken,
}

/// What a transport holds for its connection, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct TransportMemory {
    /// Input that waits to be taken, and output that the client does not read.
    pub in_transit: usize,
    /// Buffers that [`Transport::shrink`] can free.
    pub spare: usize,
}

/// A stream of bytes to and from one client. Dropping it closes the stream, and no method waits.
///
/// The provided methods suit a transport without buffers of its own.
pub trait Transport: Any {
    /// Sends the start of `output`, and removes what it has taken.
    fn send(&mut self, output: &mut Output) -> Sent;

    /// The number that `CLIENT LIST` shows as `fd`.
    fn descriptor(&self) -> i32;

    /// Moves what was received ahead to `input`, and returns its length. After `None`, the front end calls `Driver::read` instead.
    fn take_received(&mut self, _input: &mut Input, _is_deferred: bool) -> Option<usize> {
        None
    }

    /// Turns what `Driver::read` has appended into plain text. Returns whether the stream continues.
    fn decode(&mut self, _buffer: &mut ReadBuffer) -> bool {
        true
    }

    /// Whether more input is known to follow what was received ahead.
    fn has_more_input(&self) -> bool {
        false
    }

    /// Whether it has taken output that needs another [`Transport::send`].
    fn has_unsent(&self) -> bool {
        false
    }

    /// Returns whether all output has left. If not, the driver calls `Clients::on_writable` once it has.
    fn flush(&mut self) -> bool {
        true
    }

    /// Whether [`Sent::Full`] means that the client is behind, and not the driver.
    fn awaits_client(&self) -> bool {
        true
    }

    fn memory(&self) -> TransportMemory {
        TransportMemory::default()
    }

    /// Frees the buffers that it does not need at the moment.
    fn shrink(&mut self) {}
}

/// What the driver reports about its transports. Each report needs a batch, and may name a closed connection.
impl Clients {
    /// There is input to read, or the end of it.
    #[inline]
    pub fn on_readable(&mut self, id: SessionId, has_hung_up: bool) {
        if has_hung_up {
            self.on_hang_up(id);
        }
        let Some(connection) = self.get_mut(id) else { return };
        connection.is_readable = true;
        connection.has_hung_up |= has_hung_up;
        self.schedule(id);
    }

    /// The client has closed its side. Some of its input may still be unread.
    pub fn on_hang_up(&mut self, id: SessionId) {
        let now_ns = self.platform.now_ns();
        let Some(connection) = self.get_mut(id) else { return };
        connection.note_hang_up(now_ns);
        self.schedule(id);
    }

    /// The transport has received this many bytes ahead.
    #[inline]
    pub fn on_received(&mut self, id: SessionId, bytes: usize) {
        let Some(connection) = self.get_mut(id) else { return };
        connection.totals.input_bytes += bytes as u64;
        self.statistics.counters.input_bytes += bytes as u64;
        self.statistics.counters.threaded_reads += 1;
        self.on_readable(id, false);
    }

    /// Output has left the transport. It may be full again.
    pub fn on_writable(&mut self, id: SessionId, is_full: bool) {
        let Some(connection) = self.get_mut(id) else { return };
        connection.is_full = is_full;
        self.touch(id);
    }

    /// Nothing will reach the client any more.
    pub fn on_broken(&mut self, id: SessionId) {
        if let Some(connection) = self.get_mut(id) {
            connection.discard_output();
        }
        self.on_writable(id, false);
    }
}
