//! Threads that read, decrypt, parse, encrypt and write for the main thread (`docs/decisions/0073`).
//!
//! ```text
//! main thread                              I/O thread
//! Channel, one per socket ── Orders ──▶    Reactor ── Stream, one per socket
//! batch                   ◀── Reports ──
//! ```
//! To the main thread a [`Channel`] is a socket with a bounded buffer in each direction, so flow control is the same with and without
//! threads. Neither side ever waits for the other.

mod channel;
mod mailbox;
mod reactor;
mod stream;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::io;
use std::net::TcpStream;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::Notify;

pub(crate) use self::channel::{Channel, Socket};
pub(crate) use self::mailbox::{Detached, Reports, Status};
use self::mailbox::{Inbox, Mailbox, Order, Orders};
pub(crate) use self::stream::Decoder;

struct Thread {
    /// Orders that are not posted yet. Each of the thread's channels holds a reference.
    pending: Rc<RefCell<Orders>>,
    mailbox: Arc<Mailbox>,
    handle: JoinHandle<()>,
}

/// The main thread's end of all I/O threads. There may be none.
pub(crate) struct IoThreads {
    threads: Vec<Thread>,
    inbox: Arc<Inbox>,
    last_token: usize,
    /// Empty; kept for its capacity.
    spare: Reports,
}

impl IoThreads {
    /// `news` is notified when there are reports. Each thread calls `release_memory` once a second.
    pub(crate) fn spawn(
        count: usize,
        news: Arc<Notify>,
        release_memory: Option<fn()>,
    ) -> io::Result<IoThreads> {
        let inbox = Arc::new(Inbox::new(news));
        let mut pool = IoThreads { threads: Vec::new(), inbox, last_token: 0, spare: Reports::default() };
        for _ in 0..count {
            let poll = mio::Poll::new()?;
            let mailbox = Arc::new(Mailbox::new(mio::Waker::new(poll.registry(), reactor::WAKER)?));
            let (orders, reports) = (mailbox.clone(), pool.inbox.clone());
            let run = move || reactor::run(poll, &orders, &reports, release_memory);
            let handle = std::thread::Builder::new().name("io".to_owned()).spawn(run)?;
            pool.threads.push(Thread { pending: Rc::default(), mailbox, handle });
        }
        Ok(pool)
    }

    pub(crate) fn count(&self) -> usize {
        self.threads.len()
    }

    /// Assigns a non-blocking socket to the thread that has the fewest. Nothing is read until [`Channel::start`].
    pub(crate) fn channel(&mut self, socket: TcpStream) -> Channel {
        let pending = self.threads.iter().map(|thread| &thread.pending);
        let orders =
            pending.min_by_key(|orders| Rc::strong_count(orders)).expect("the caller has checked the count");
        self.last_token += 1;
        Channel::new(mio::Token(self.last_token), socket, orders.clone())
    }

    /// Whether [`IoThreads::flush`] has something to post.
    pub(crate) fn has_work(&self) -> bool {
        self.threads.iter().any(|thread| !thread.pending.borrow().list.is_empty())
    }

    /// Posts the channels' orders.
    #[inline]
    pub(crate) fn flush(&self) {
        self.threads.iter().for_each(|thread| thread.mailbox.post(&mut thread.pending.borrow_mut()));
    }

    /// All that the threads have reported; `None` if one of them has panicked.
    pub(crate) fn take_reports(&mut self) -> Option<Reports> {
        self.inbox.take(std::mem::take(&mut self.spare))
    }

    /// Takes back what [`IoThreads::take_reports`] returned, once it is drained.
    pub(crate) fn recycle(&mut self, mut reports: Reports) {
        reports.trim();
        self.spare = reports;
    }
}

impl Drop for IoThreads {
    fn drop(&mut self) {
        self.threads.iter().for_each(|thread| thread.pending.borrow_mut().list.push(Order::Stop));
        self.flush();
        // A panic of such a thread has been printed.
        self.threads.drain(..).for_each(|thread| drop(thread.handle.join()));
    }
}
