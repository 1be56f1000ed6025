//! The bytes between a client and a front end. In both directions, they pause at seeded places.

use std::any::Any;
use std::cell::RefCell;
use std::io::ErrorKind;
use std::rc::Rc;

use bytes::{Buf, BytesMut};
use keypact_front::connection::Connection;
use keypact_front::connection::output::Output;
use keypact_front::connection::registry::Clients;
use keypact_front::connection::transport::{Sent, Transport};
use keypact_node::SessionId;
use keypact_simulator::{Counters, Random};

/// The chance that a transfer in either direction stops partway.
const SPLIT_PPM: u32 = 50_000;

/// The state of the front end's side.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketState {
    Open,
    /// It takes no output until the next step.
    Full,
    /// It was closed after its last reply.
    Finished,
    /// It was closed without regard to its replies.
    Dropped,
}

pub(super) struct Stream {
    /// What the client has written and the front end has not read.
    pub(super) requests: BytesMut,
    /// How much of that can be read.
    arrived_bytes: usize,
    pub(super) replies: BytesMut,
    /// Whether the client has closed its side.
    pub(super) has_hung_up: bool,
    has_end_arrived: bool,
    pub(super) state: SocketState,
    random: Random,
}

impl Stream {
    pub(super) fn new(random: Random) -> Stream {
        Stream {
            requests: BytesMut::new(),
            arrived_bytes: 0,
            replies: BytesMut::new(),
            has_hung_up: false,
            has_end_arrived: false,
            state: SocketState::Open,
            random,
        }
    }

    /// How many of these bytes are transferred now.
    fn draw_part(&mut self, bytes: usize) -> usize {
        if bytes > 0 && self.random.chance(SPLIT_PPM) { self.random.index(bytes) } else { bytes }
    }

    fn has_input_in_transit(&self) -> bool {
        self.arrived_bytes < self.requests.len() || self.has_hung_up != self.has_end_arrived
    }

    /// Whether [`Stream::advance`] has something to do.
    pub(super) fn is_busy(&self) -> bool {
        self.state == SocketState::Full || self.has_input_in_transit()
    }

    /// Moves bytes, and reports each change once, as an edge-triggered poll does.
    pub(super) fn advance(&mut self, id: SessionId, clients: &mut Clients, coverage: &mut Counters) {
        if self.state == SocketState::Full {
            self.state = SocketState::Open;
            coverage.add("reply-split", 1);
            clients.on_writable(id, false);
        }
        if self.has_input_in_transit() {
            self.arrived_bytes += self.draw_part(self.requests.len() - self.arrived_bytes);
            if self.arrived_bytes < self.requests.len() {
                coverage.add("request-split", 1);
            } else {
                self.has_end_arrived = self.has_hung_up;
            }
            clients.on_readable(id, self.has_end_arrived);
        }
    }
}

/// The front end's side of a stream.
pub(super) struct Socket(pub(super) Rc<RefCell<Stream>>);

impl Socket {
    pub(super) fn of(connection: &Connection) -> &Socket {
        (&*connection.transport as &dyn Any).downcast_ref().expect("the simulator has one transport")
    }

    pub(super) fn read(&self, buffer: &mut BytesMut) -> Result<usize, ErrorKind> {
        let stream = &mut *self.0.borrow_mut();
        if stream.arrived_bytes == 0 && !stream.has_end_arrived {
            return Err(ErrorKind::WouldBlock);
        }
        let bytes = stream.arrived_bytes.min(buffer.capacity() - buffer.len());
        buffer.extend_from_slice(&stream.requests[..bytes]);
        stream.requests.advance(bytes);
        stream.arrived_bytes -= bytes;
        Ok(bytes)
    }

    pub(super) fn finish(&self, last_output: &[u8]) {
        let stream = &mut *self.0.borrow_mut();
        stream.replies.extend_from_slice(last_output);
        stream.state = SocketState::Finished;
    }
}

impl Transport for Socket {
    fn send(&mut self, output: &mut Output) -> Sent {
        let stream = &mut *self.0.borrow_mut();
        let unsent = output.front();
        if unsent.is_empty() {
            return Sent::Nothing;
        }
        // The first writes to a client that has left may still succeed.
        if stream.has_end_arrived && stream.random.chance(500_000) {
            return Sent::Broken;
        }
        if stream.state == SocketState::Full {
            return Sent::Full;
        }
        let bytes = stream.draw_part(unsent.len());
        if bytes < unsent.len() {
            stream.state = SocketState::Full;
        }
        stream.replies.extend_from_slice(&unsent[..bytes]);
        output.advance(bytes);
        Sent::Bytes(bytes)
    }

    fn descriptor(&self) -> i32 {
        0
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let stream = &mut *self.0.borrow_mut();
        if stream.state != SocketState::Finished {
            stream.state = SocketState::Dropped;
        }
    }
}
