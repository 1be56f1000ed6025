//! What the main thread and the I/O threads send each other. Whole batches change hands, so a lock is taken once per turn.

use std::net::TcpStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use keypact_front::connection::parse_ahead::Piece;
use keypact_node::SessionId;
use mio::{Token, Waker};
use tokio::sync::Notify;

use super::stream::Stream;
use crate::wire::frame::Frame;
use crate::wire::{Cut, LinkId};

/// The reports of 32 clients that do not pipeline.
const TURN_REPORTS: usize = 64;
/// The capacity that a drained queue keeps.
const KEPT_BYTES: usize = 1 << 20;

pub(super) enum Order {
    Open(Token, Box<Stream>),
    /// Send this many of [`Orders::bytes`].
    Write(Token, usize),
    /// The main thread has taken input of this weight.
    Credit(Token, usize),
    /// From now on, report when all output is written.
    Flush(Token),
    /// Return the socket in [`Reports::detached`], with these bytes behind its unsent output.
    Detach(Token, Vec<u8>),
    /// Send what the socket takes at once, and close it.
    Close(Token),
    Stop,
}

#[derive(Default)]
pub(super) struct Orders {
    pub(super) list: Vec<Order>,
    pub(super) bytes: Vec<u8>,
}

impl Orders {
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        trim(&mut self.list);
        trim(&mut self.bytes);
    }
}

/// A change in the state of one socket.
#[derive(Debug)]
pub(crate) enum Status {
    /// `bytes` were read. What they became counts as `weight` against the read window. `has_more`: the socket was not read to its end.
    Received { bytes: usize, weight: usize, has_more: bool },
    /// `bytes` have left the write window. `is_blocked`: the socket takes no more.
    Written { bytes: usize, is_blocked: bool },
    /// A client has closed its side. Input that it sent before may still follow.
    HungUp,
    /// No more input comes, for this reason.
    Ended(String),
    /// Output is discarded from now on, for this reason.
    Broken(String),
}

/// A client's socket that the main thread is to close gracefully.
pub(crate) struct Detached {
    pub(crate) socket: Arc<TcpStream>,
    /// Encrypted, with TLS.
    pub(crate) unsent: Vec<u8>,
    pub(crate) is_at_eof: bool,
}

/// A socket's pieces or frames must be handled before its statuses.
#[derive(Default)]
pub(crate) struct Reports {
    pub(crate) pieces: Vec<(SessionId, Piece)>,
    pub(crate) clients: Vec<(SessionId, Status)>,
    pub(crate) detached: Vec<Detached>,
    pub(crate) frames: Vec<(LinkId, Result<Frame, Cut>)>,
    pub(crate) peers: Vec<(LinkId, Status)>,
}

impl Reports {
    /// Pieces and frames always come with a status.
    pub(super) fn is_empty(&self) -> bool {
        self.clients.is_empty() && self.peers.is_empty() && self.detached.is_empty()
    }

    /// Whether they are too few for a turn of the main thread, and all are input of clients.
    pub(super) fn may_wait(&self) -> bool {
        self.peers.is_empty()
            && self.pieces.len() + self.clients.len() < TURN_REPORTS
            && self.clients.iter().all(|(_, status)| matches!(status, Status::Received { .. }))
    }

    pub(super) fn trim(&mut self) {
        trim(&mut self.pieces);
        trim(&mut self.frames);
    }
}

fn trim<T>(queue: &mut Vec<T>) {
    assert!(queue.is_empty(), "a queue is drained before it is reused");
    queue.shrink_to(KEPT_BYTES / size_of::<T>());
}

/// Appends without a copy if `to` is empty.
fn transfer<T>(from: &mut Vec<T>, to: &mut Vec<T>) {
    if to.is_empty() { std::mem::swap(from, to) } else { to.append(from) }
}

/// A panic stops the node in any case, and must not cause a second one on the way.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Default)]
struct Posted {
    orders: Orders,
    is_asleep: bool,
}

/// The orders for one I/O thread.
pub(super) struct Mailbox {
    posted: Mutex<Posted>,
    waker: Waker,
}

impl Mailbox {
    pub(super) fn new(waker: Waker) -> Mailbox {
        Mailbox { posted: Mutex::default(), waker }
    }

    pub(super) fn post(&self, orders: &mut Orders) {
        if orders.list.is_empty() {
            return;
        }
        let mut posted = lock(&self.posted);
        transfer(&mut orders.list, &mut posted.orders.list);
        transfer(&mut orders.bytes, &mut posted.orders.bytes);
        let is_asleep = std::mem::take(&mut posted.is_asleep);
        drop(posted);
        if is_asleep && let Err(error) = self.waker.wake() {
            tracing::warn!(%error, "cannot wake an I/O thread");
        }
    }

    /// Whether there are no orders. If so, the next one wakes the thread.
    pub(super) fn may_sleep(&self) -> bool {
        let mut posted = lock(&self.posted);
        posted.is_asleep = posted.orders.list.is_empty();
        posted.is_asleep
    }

    /// Exchanges `empty` for the posted orders.
    pub(super) fn take(&self, empty: &mut Orders) {
        let mut posted = lock(&self.posted);
        posted.is_asleep = false;
        std::mem::swap(&mut posted.orders, empty);
    }
}

/// The reports of all I/O threads.
pub(super) struct Inbox {
    /// `None` once a thread has panicked.
    reports: Mutex<Option<Reports>>,
    news: Arc<Notify>,
}

impl Inbox {
    pub(super) fn new(news: Arc<Notify>) -> Inbox {
        Inbox { reports: Mutex::new(Some(Reports::default())), news }
    }

    pub(super) fn post(&self, reports: &mut Reports) {
        if reports.is_empty() {
            return;
        }
        let mut guard = lock(&self.reports);
        let Some(posted) = guard.as_mut() else { return };
        let is_first = posted.is_empty();
        transfer(&mut reports.pieces, &mut posted.pieces);
        transfer(&mut reports.clients, &mut posted.clients);
        transfer(&mut reports.detached, &mut posted.detached);
        transfer(&mut reports.frames, &mut posted.frames);
        transfer(&mut reports.peers, &mut posted.peers);
        drop(guard);
        if is_first {
            self.news.notify_one();
        }
    }

    pub(super) fn take(&self, empty: Reports) -> Option<Reports> {
        lock(&self.reports).as_mut().map(|posted| std::mem::replace(posted, empty))
    }

    pub(super) fn fail(&self) {
        *lock(&self.reports) = None;
        self.news.notify_one();
    }
}
