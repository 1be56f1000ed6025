//! The loop of one I/O thread: poll, take orders, then read and write a bounded number of sockets.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use super::mailbox::{Inbox, Mailbox, Order, Orders, Reports};
use super::stream::Stream;
use crate::platform::sockets::{Call, Sockets};

pub(super) const WAKER: Token = Token(0);
const EVENTS: usize = 1_024;
/// A round serves at most this many sockets,
const ROUND_STREAMS: usize = 128;
/// and takes no further one beyond this much output to clients. Peers go first in each round.
const ROUND_BYTES: usize = 2 << 20;
/// No report waits for this much output to be written.
const GATHER_BYTES: usize = 64 << 10;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

struct Reactor {
    poll: Poll,
    sockets: Sockets,
    streams: hashbrown::HashMap<Token, Box<Stream>, foldhash::fast::FixedState>,
    /// The streams that have work. It may name closed ones.
    queue: VecDeque<Token>,
    /// The streams of the current round, which are out of `streams` meanwhile.
    round: Vec<(Token, Box<Stream>)>,
    reports: Reports,
}

struct PanicGuard<'a>(&'a Inbox);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail();
        }
    }
}

/// Runs until [`Order::Stop`].
pub(super) fn run(poll: Poll, mailbox: &Mailbox, inbox: &Inbox, release_memory: Option<fn()>) {
    let _guard = PanicGuard(inbox);
    let (streams, queue, round, reports) = Default::default();
    let mut reactor = Reactor { poll, sockets: Sockets::new(), streams, queue, round, reports };
    let (mut events, mut orders, mut swept) =
        (Events::with_capacity(EVENTS), Orders::default(), Instant::now());
    loop {
        let may_sleep = reactor.queue.is_empty() && reactor.reports.is_empty() && mailbox.may_sleep();
        match reactor.poll.poll(&mut events, Some(if may_sleep { SWEEP_INTERVAL } else { Duration::ZERO })) {
            Ok(()) => {
                events.iter().for_each(|event| reactor.update(event.token(), |stream| stream.on_event(event)))
            }
            Err(error) => assert!(error.kind() == io::ErrorKind::Interrupted, "cannot poll sockets: {error}"),
        }
        mailbox.take(&mut orders);
        if !reactor.execute(&mut orders) {
            return reactor.streams.into_values().for_each(|stream| stream.close(&mut reactor.sockets));
        }
        reactor.serve_round(inbox);
        if swept.elapsed() >= SWEEP_INTERVAL {
            swept = Instant::now();
            reactor.streams.values_mut().for_each(|stream| stream.shrink_if_idle());
            release_memory.into_iter().for_each(|release| release());
        }
    }
}

#[inline]
fn enqueue(queue: &mut VecDeque<Token>, token: Token, stream: &Stream) {
    if stream.is_peer() { queue.push_front(token) } else { queue.push_back(token) }
}

impl Reactor {
    /// Changes a stream, and queues it if that gives it work.
    #[inline]
    fn update(&mut self, token: Token, change: impl FnOnce(&mut Stream)) {
        let Some(stream) = self.streams.get_mut(&token) else { return };
        change(stream);
        if !stream.is_queued && stream.has_work() {
            stream.is_queued = true;
            enqueue(&mut self.queue, token, stream);
        }
    }

    /// Returns whether to go on.
    fn execute(&mut self, orders: &mut Orders) -> bool {
        let mut bytes = &orders.bytes[..];
        for order in orders.list.drain(..) {
            match order {
                Order::Open(token, stream) => self.open(token, stream),
                Order::Write(token, length) => {
                    let part = bytes.split_off(..length).expect("each write comes with its bytes");
                    self.update(token, |stream| stream.push(part));
                }
                Order::Credit(token, weight) => self.update(token, |stream| stream.credit(weight)),
                Order::Flush(token) => self
                    .streams
                    .get_mut(&token)
                    .into_iter()
                    .for_each(|stream| stream.flush(&mut self.reports)),
                Order::Detach(token, last_output) => {
                    let stream = self.remove(token).expect("a stream stays until its channel is dropped");
                    self.reports.detached.push(stream.detach(&last_output));
                }
                Order::Close(token) => {
                    self.remove(token).into_iter().for_each(|stream| stream.close(&mut self.sockets))
                }
                Order::Stop => return false,
            }
        }
        orders.clear();
        true
    }

    fn open(&mut self, token: Token, mut stream: Box<Stream>) {
        let interest = Interest::READABLE | Interest::WRITABLE;
        if let Err(error) =
            self.poll.registry().register(&mut SourceFd(&stream.socket.as_raw_fd()), token, interest)
        {
            tracing::warn!(%error, "cannot watch a socket");
            stream.fail(&error, &mut self.reports);
        }
        self.streams.insert(token, stream);
        self.update(token, |_| {});
    }

    fn remove(&mut self, token: Token) -> Option<Box<Stream>> {
        let stream = self.streams.remove(&token)?;
        // It fails only if the registration did.
        let _ = self.poll.registry().deregister(&mut SourceFd(&stream.socket.as_raw_fd()));
        Some(stream)
    }

    fn serve_round(&mut self, inbox: &Inbox) {
        let mut bytes = 0;
        while let Some(token) =
            self.queue.pop_front_if(|_| self.round.len() < ROUND_STREAMS && bytes < ROUND_BYTES)
        {
            let stream = self.streams.remove_entry(&token);
            self.round
                .extend(stream.inspect(|(_, stream)| {
                    bytes += if stream.is_peer() { 0 } else { stream.unsent_bytes() }
                }));
        }
        let reported = self.reports.clients.len();
        self.call_each(Stream::begin_read, Stream::end_read);
        // Waking the main thread costs it more than several commands, so they gather while each round brings more.
        if self.reports.clients.len() == reported || bytes >= GATHER_BYTES || !self.reports.may_wait() {
            inbox.post(&mut self.reports);
        }
        self.call_each(Stream::begin_write, Stream::end_write);
        for (token, mut stream) in self.round.drain(..) {
            stream.is_queued = stream.has_work();
            if stream.is_queued {
                enqueue(&mut self.queue, token, &stream);
            }
            self.streams.insert(token, stream);
        }
    }

    /// Makes at most one call for each stream of the round, all at once where the system can.
    #[inline]
    fn call_each(
        &mut self,
        begin: impl Fn(&mut Stream) -> Option<Call<'_>>,
        end: impl Fn(&mut Stream, Option<io::Result<usize>>, &mut Reports),
    ) {
        let (mut calls, mut has_call) = (Vec::with_capacity(self.round.len()), [false; ROUND_STREAMS]);
        for ((_, stream), has_call) in self.round.iter_mut().zip(&mut has_call) {
            calls.extend(begin(stream).inspect(|_| *has_call = true));
        }
        let mut results = self.sockets.make(&mut calls);
        for ((_, stream), has_call) in self.round.iter_mut().zip(has_call) {
            end(stream, if has_call { results.next() } else { None }, &mut self.reports);
        }
    }
}
