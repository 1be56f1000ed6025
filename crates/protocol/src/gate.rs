//! The gate, which holds a protocol's output until the records that it appended earlier are durable.
//!
//! Each protocol instance has its own gate. Although LSNs are node-wide, an instance waits only for its own
//! last append. The simulator and the server use the same code.

use alloc::collections::VecDeque;

use bytes::Bytes;

use crate::{Delivery, Lsn, NodeId, Plant, Protocol, Reply, Sink, SnapshotChunk, SnapshotRead, planted};

/// The host's implementation of a protocol's effects. A [`Gate`] calls each method once the effect is safe to
/// execute.
pub trait Outlet<P: Protocol> {
    /// Appends a record to the node's log without syncing it, and returns its LSN. LSNs must increase.
    fn append(&mut self, record: P::Record) -> Lsn;
    /// Sends a message to a peer. Delivery need not be reliable or ordered.
    fn send(&mut self, to: NodeId, message: P::Message);
    /// Receives the result of a read or of a failed proposal.
    fn reply(&mut self, reply: Reply);
    /// Applies a committed command to the host's state machine.
    fn deliver(&mut self, delivery: Delivery);
    /// Schedules `timer` for monotonic time `at_ns`, replacing its earlier deadline. See [`Sink::set_timer`].
    fn set_timer(&mut self, timer: P::Timer, at_ns: u64);
    /// Cancels `timer` if it is set.
    fn cancel_timer(&mut self, timer: P::Timer);
    /// Starts a checkpoint of the host's state, stored with `meta`. See [`Sink::checkpoint`].
    fn checkpoint(&mut self, meta: Bytes);
    /// Allows the host to discard this instance's records before `lsn`.
    fn drop_log_before(&mut self, lsn: Lsn);
    /// Reads a chunk of the newest checkpoint for a peer. See [`Sink::snapshot_out`].
    fn snapshot_out(&mut self, read: SnapshotRead);
    /// Stores a chunk of a snapshot received from a peer. See [`Sink::snapshot_in`].
    fn snapshot_in(&mut self, chunk: SnapshotChunk);
}

/// An effect that a [`Gate`] buffers until the preceding records are durable.
#[derive(Clone, Debug)]
pub enum Held<P: Protocol> {
    /// A message to a peer.
    Send(NodeId, P::Message),
    /// A request's result for the host.
    Reply(Reply),
    /// A committed command for the host to apply.
    Deliver(Delivery),
}

/// Buffers one protocol instance's messages, replies and deliveries until the records appended before them
/// are durable.
///
/// Invariant: held effects stay in the order in which they were emitted, and the LSNs that they wait for
/// never decrease.
#[derive(Debug)]
pub struct Gate<P: Protocol> {
    /// The highest LSN known to be durable.
    durable: Lsn,
    /// The LSN of the instance's last append.
    last_append: Lsn,
    /// The buffered effects, each with the LSN that it waits for.
    held: VecDeque<(Lsn, Held<P>)>,
}

impl<P: Protocol> Gate<P> {
    /// Creates a gate for an instance whose records all have LSNs up to `durable` and are on disk.
    #[must_use]
    pub fn new(durable: Lsn) -> Gate<P> {
        Gate { durable, last_append: durable, held: VecDeque::new() }
    }

    /// Whether all of the instance's appends are durable, so that new effects execute immediately.
    #[must_use]
    #[inline]
    pub fn is_open(&self) -> bool {
        self.last_append <= self.durable || planted(Plant::GateAlwaysOpen)
    }

    /// The number of buffered effects.
    #[must_use]
    pub fn held_len(&self) -> usize {
        self.held.len()
    }

    /// Whether a delivery is buffered. If so, the host's state machine lags behind what the protocol
    /// considers delivered. O(held effects).
    #[must_use]
    pub fn holds_delivery(&self) -> bool {
        self.held.iter().any(|(_, held)| matches!(held, Held::Deliver(_)))
    }

    /// Records that the log is durable up to `durable`, and passes the effects that waited for it to
    /// `outlet`, in order.
    ///
    /// # Panics
    /// If `durable` is lower than in an earlier call.
    pub fn release(&mut self, durable: Lsn, outlet: &mut impl Outlet<P>) {
        assert!(durable >= self.durable, "the durable LSN never decreases");
        self.durable = durable;
        while self.held.front().is_some_and(|(lsn, _)| *lsn <= durable) {
            let (_, held) = self.held.pop_front().expect("the queue is not empty");
            execute(held, outlet);
        }
        assert!(self.held.front().is_none_or(|(lsn, _)| *lsn > durable), "no durable effect is held");
    }

    /// Returns the [`Sink`] to execute to [`Protocol::handle`] and [`Protocol::flush`]. It forwards effects
    /// through this gate to `outlet`.
    pub fn sink<'a, O: Outlet<P>>(&'a mut self, outlet: &'a mut O) -> Gated<'a, P, O> {
        Gated { gate: self, outlet }
    }

    /// Records an append, which closes the gate until `lsn` is durable.
    fn appended(&mut self, lsn: Lsn) {
        assert!(lsn > self.last_append, "LSNs increase");
        self.last_append = lsn;
    }

    /// Buffers an effect until the last append is durable.
    fn hold(&mut self, held: Held<P>) {
        assert!(self.last_append > self.durable, "effects are held only for unsynced records");
        debug_assert!(self.held.back().is_none_or(|(lsn, _)| *lsn <= self.last_append));
        self.held.push_back((self.last_append, held));
    }
}

/// Passes a released effect to the outlet.
fn execute<P: Protocol>(held: Held<P>, outlet: &mut impl Outlet<P>) {
    match held {
        Held::Send(to, message) => outlet.send(to, message),
        Held::Reply(reply) => outlet.reply(reply),
        Held::Deliver(delivery) => outlet.deliver(delivery),
    }
}

/// The [`Sink`] returned by [`Gate::sink`]. It buffers `send`, `reply` and `deliver` while records are
/// unsynced, and forwards all other effects immediately.
#[derive(Debug)]
pub struct Gated<'a, P: Protocol, O> {
    gate: &'a mut Gate<P>,
    outlet: &'a mut O,
}

impl<P: Protocol, O: Outlet<P>> Sink<P> for Gated<'_, P, O> {
    fn append(&mut self, record: P::Record) -> Lsn {
        let lsn = self.outlet.append(record);
        self.gate.appended(lsn);
        lsn
    }

    #[inline]
    fn send(&mut self, to: NodeId, message: P::Message) {
        if self.gate.is_open() {
            self.outlet.send(to, message)
        } else {
            self.gate.hold(Held::Send(to, message))
        }
    }

    #[inline]
    fn send_early(&mut self, to: NodeId, message: P::Message) {
        self.outlet.send(to, message);
    }

    #[inline]
    fn reply(&mut self, reply: Reply) {
        if self.gate.is_open() { self.outlet.reply(reply) } else { self.gate.hold(Held::Reply(reply)) }
    }

    #[inline]
    fn reply_early(&mut self, reply: Reply) {
        self.outlet.reply(reply);
    }

    #[inline]
    fn deliver(&mut self, delivery: Delivery) {
        if self.gate.is_open() {
            self.outlet.deliver(delivery);
        } else {
            self.gate.hold(Held::Deliver(delivery));
        }
    }

    #[inline]
    fn deliver_early(&mut self, delivery: Delivery) {
        self.outlet.deliver(delivery);
    }

    fn set_timer(&mut self, timer: P::Timer, at_ns: u64) {
        self.outlet.set_timer(timer, at_ns);
    }

    fn cancel_timer(&mut self, timer: P::Timer) {
        self.outlet.cancel_timer(timer);
    }

    fn checkpoint(&mut self, meta: Bytes) {
        self.outlet.checkpoint(meta);
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        self.outlet.drop_log_before(lsn);
    }

    fn snapshot_out(&mut self, read: SnapshotRead) {
        self.outlet.snapshot_out(read);
    }

    fn snapshot_in(&mut self, chunk: SnapshotChunk) {
        self.outlet.snapshot_in(chunk);
    }
}
