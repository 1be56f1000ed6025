//! The main thread's end of a socket that an I/O thread serves.
//!
//! Each direction has a window, as in TCP. Progress is acknowledged in steps of [`ACKNOWLEDGED_BYTES`], so a small request and its reply
//! cause no further message.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::rc::Rc;
use std::sync::Arc;

use mio::Token;

use super::mailbox::{Order, Orders};
use super::stream::{Decoder, Stream};
use crate::tls::Session;

/// Output that may be with the I/O thread.
pub(super) const WRITE_WINDOW_BYTES: usize = 512 << 10;
/// Smaller than every window.
pub(super) const ACKNOWLEDGED_BYTES: usize = 32 << 10;

/// A connected socket, by the thread that reads and writes it.
pub(crate) enum Socket<S> {
    Main(Rc<S>),
    Threaded(Channel),
}

impl<S> Socket<S> {
    #[inline]
    pub(crate) fn on_main(&self) -> Option<&Rc<S>> {
        if let Socket::Main(socket) = self { Some(socket) } else { None }
    }

    #[inline]
    pub(crate) fn channel(&mut self) -> Option<&mut Channel> {
        if let Socket::Threaded(channel) = self { Some(channel) } else { None }
    }

    /// Output that an I/O thread holds because the other side does not read.
    #[inline]
    pub(crate) fn blocked_bytes(&self) -> usize {
        match self {
            Socket::Threaded(channel) if channel.is_blocked => channel.unwritten_bytes.get(),
            _ => 0,
        }
    }
}

impl<S: AsFd> AsFd for Socket<S> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Socket::Main(socket) => socket.as_fd(),
            Socket::Threaded(channel) => channel.socket.as_fd(),
        }
    }
}

/// Dropping it closes the socket.
pub(crate) struct Channel {
    token: Token,
    socket: Arc<TcpStream>,
    orders: Rc<RefCell<Orders>>,
    unwritten_bytes: Cell<usize>,
    is_blocked: bool,
    is_flushing: bool,
    uncredited_weight: usize,
}

impl Channel {
    pub(super) fn new(token: Token, socket: TcpStream, orders: Rc<RefCell<Orders>>) -> Channel {
        let socket = Arc::new(socket);
        Channel {
            token,
            socket,
            orders,
            unwritten_bytes: Cell::new(0),
            is_blocked: false,
            is_flushing: false,
            uncredited_weight: 0,
        }
    }

    #[inline]
    fn order(&self, order: Order) {
        self.orders.borrow_mut().list.push(order);
    }

    /// Must precede every other call.
    pub(crate) fn start(&self, decoder: Decoder, tls: Option<Session>) {
        self.order(Order::Open(self.token, Box::new(Stream::new(self.socket.clone(), decoder, tls))));
    }

    /// Takes as much as the window has room for. After `WouldBlock`, a [`Status::Written`](super::Status::Written) follows once there is room.
    #[inline]
    pub(crate) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(WRITE_WINDOW_BYTES - self.unwritten_bytes.get());
        if self.is_blocked || taken == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.unwritten_bytes.update(|bytes| bytes + taken);
        self.orders.borrow_mut().bytes.extend_from_slice(&bytes[..taken]);
        self.order(Order::Write(self.token, taken));
        Ok(taken)
    }

    pub(crate) fn on_written(&mut self, bytes: usize, is_blocked: bool) {
        self.unwritten_bytes.update(|all| all.checked_sub(bytes).expect("only ordered bytes are written"));
        self.is_blocked = is_blocked;
    }

    /// Lets the thread read on, because input of this weight was taken.
    #[inline]
    pub(crate) fn credit(&mut self, weight: usize) {
        self.uncredited_weight += weight;
        if self.uncredited_weight >= ACKNOWLEDGED_BYTES {
            self.order(Order::Credit(self.token, self.uncredited_weight));
            self.uncredited_weight = 0;
        }
    }

    /// Whether the socket has taken all output. If not, a status follows when it has.
    pub(crate) fn flush(&mut self) -> bool {
        let is_flushed = self.unwritten_bytes.get() == 0;
        if !is_flushed && !std::mem::replace(&mut self.is_flushing, true) {
            self.order(Order::Flush(self.token));
        }
        is_flushed
    }

    /// Asks for the socket back. The channel must be dropped in the same turn.
    pub(crate) fn detach(&self, last_output: Vec<u8>) {
        self.order(Order::Detach(self.token, last_output));
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.order(Order::Close(self.token));
    }
}
