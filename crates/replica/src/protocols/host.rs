//! Runs a [`Protocol`] behind its gate: timers, encoding, and translation of its effects.

use bytes::Bytes;
use keypact_catalog::CATALOG;
use keypact_protocol::{
    Context, Delivery, Gate, Gated, Input, Lsn, NodeId, Outlet, Protocol, Reply, SnapshotChunk, SnapshotRead,
    Wire,
};
use keypact_shared::api::io::{LogLevel, Traffic};
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use smallvec::SmallVec;

use super::adapter::{Effects, Step, StorageRequest};

/// How a protocol's records and messages leave the node.
pub(crate) trait Hosted: Protocol {
    /// The id under which the protocol addresses its controller.
    const CONTROLLER: NodeId = NodeId(0);

    /// Whether the group commits without a member that gets no entries.
    const TOLERATES_LAG: bool = true;

    /// Entries and snapshots are [`Traffic::Bulk`].
    fn traffic(message: &Self::Message) -> Traffic;

    /// Whether the message's data goes into a file of its own rather than the log.
    fn is_snapshot(_message: &Self::Message) -> bool {
        false
    }

    fn append(record: &Self::Record, fx: &mut Effects<'_>) -> Lsn {
        fx.io.append(fx.group, &|buffer| record.encode(buffer))
    }

    fn send(to: NodeId, message: Self::Message, fx: &mut Effects<'_>) {
        fx.send(to, Self::traffic(&message), encoded(&message));
    }
}

pub(crate) fn encoded(message: &impl Wire) -> Bytes {
    let mut bytes = Vec::with_capacity(64);
    message.encode(&mut bytes);
    bytes.into()
}

/// Whether the disk has room for a message's data. An exhausted disk is charged for it, so call this once per message.
#[inline]
pub(crate) fn admit_to_disk<P: Hosted>(message: &P::Message, fx: &mut Effects<'_>) -> bool {
    !fx.shared.disks.is_own_exhausted()
        || P::traffic(message) != Traffic::Bulk
        || fx.group == CATALOG
        || fx.shared.exhausted_disk_takes(encoded(message).len() as u64, P::is_snapshot(message))
}

/// Effects that the host keeps instead of passing on at once.
struct Retained<P: Protocol> {
    timers: SmallVec<[(u64, P::Timer); 4]>,
    timers_changed: bool,
    for_controller: Vec<P::Message>,
}

pub(crate) struct Host<P: Protocol> {
    protocol: P,
    gate: Gate<P>,
    retained: Retained<P>,
}

impl<P: Hosted> Host<P> {
    pub(crate) fn new(protocol: P, durable: Lsn) -> Host<P> {
        let retained =
            Retained { timers: SmallVec::new(), timers_changed: false, for_controller: Vec::new() };
        Host { protocol, gate: Gate::new(durable), retained }
    }

    pub(crate) fn protocol(&self) -> &P {
        &self.protocol
    }

    pub(crate) fn protocol_mut(&mut self) -> &mut P {
        &mut self.protocol
    }

    pub(crate) fn step(&mut self, step: Step, fx: &mut Effects<'_>) {
        let input = match step {
            Step::Request(request) => Input::Request(request),
            Step::Start => Input::Start,
            Step::Message { from, bytes } => return self.receive(from, bytes, fx),
            Step::Order(bytes) => return self.receive(P::CONTROLLER, bytes, fx),
            Step::Timer => return self.fire_timers(fx),
            Step::Durable(lsn) => {
                self.gate.release(lsn, &mut HostOutlet { retained: &mut self.retained, fx });
                Input::Durable(lsn)
            }
            Step::Unreachable(peer) => Input::Unreachable(peer),
            Step::Snapshot(input) => Input::Snapshot(input),
            Step::Compact => Input::Compact,
        };
        self.input(input, fx);
    }

    fn receive(&mut self, from: NodeId, bytes: Bytes, fx: &mut Effects<'_>) {
        match P::Message::decode(bytes) {
            Ok(message) => self.input(Input::Message { from, message }, fx),
            Err(error) => {
                fx.log(LogLevel::Warn, "peer", format!("ignored a message from node {}: {error}", from.0))
            }
        }
    }

    fn fire_timers(&mut self, fx: &mut Effects<'_>) {
        // Bounded, so that a timer set for the past fires with the next batch.
        for _ in 0..self.retained.timers.len() {
            let earliest = self.retained.timers.iter().min().copied();
            let Some((_, timer)) = earliest.filter(|(at_ns, _)| *at_ns <= fx.context.now_ns) else { break };
            HostOutlet { retained: &mut self.retained, fx }.cancel_timer(timer);
            self.input(Input::Timer(timer), fx);
        }
    }

    #[inline]
    pub(crate) fn input(&mut self, input: Input<P>, fx: &mut Effects<'_>) {
        if let Input::Message { message, .. } = &input
            && !admit_to_disk::<P>(message, fx)
        {
            return;
        }
        self.with(fx, |protocol, context, sink| protocol.handle(input, context, sink));
    }

    /// Gives the protocol a message from its controller, and returns its immediate answer.
    pub(crate) fn ask(&mut self, message: P::Message, fx: &mut Effects<'_>) -> Option<P::Message> {
        self.input(Input::Message { from: P::CONTROLLER, message }, fx);
        self.retained.for_controller.pop()
    }

    pub(crate) fn flush(&mut self, fx: &mut Effects<'_>) {
        self.with(fx, |protocol, context, sink| protocol.flush(context, sink));
        self.protocol.assert_invariants();
        if !self.retained.for_controller.is_empty() {
            self.retained.for_controller.drain(..).for_each(|message| fx.report(encoded(&message)));
        }
    }

    /// Calls the protocol with a sink.
    #[inline]
    pub(crate) fn with<R>(
        &mut self,
        fx: &mut Effects<'_>,
        call: impl FnOnce(&mut P, Context, &mut Gated<'_, P, HostOutlet<'_, '_, P>>) -> R,
    ) -> R {
        let context = fx.context;
        let mut outlet = HostOutlet { retained: &mut self.retained, fx };
        let result = call(&mut self.protocol, context, &mut self.gate.sink(&mut outlet));
        if core::mem::take(&mut self.retained.timers_changed) {
            let key = TimerKey::Replica(fx.group, ReplicaTimer::Protocol);
            match self.retained.timers.iter().min() {
                Some((at_ns, _)) => fx.shared.timers.set(key, *at_ns),
                None => fx.shared.timers.cancel(key),
            }
        }
        result
    }
}

/// The outlet behind a hosted protocol's gate.
pub(crate) struct HostOutlet<'a, 'b, P: Protocol> {
    retained: &'a mut Retained<P>,
    fx: &'a mut Effects<'b>,
}

impl<P: Hosted> Outlet<P> for HostOutlet<'_, '_, P> {
    fn append(&mut self, record: P::Record) -> Lsn {
        self.fx.output.last_lsn = P::append(&record, self.fx);
        self.fx.output.last_lsn
    }

    fn send(&mut self, to: NodeId, message: P::Message) {
        if to == P::CONTROLLER {
            self.retained.for_controller.push(message);
        } else if !(P::TOLERATES_LAG
            && self.fx.shared.withholds(self.fx.group, to)
            && P::traffic(&message) == Traffic::Bulk)
        {
            P::send(to, message, self.fx);
        }
    }

    fn reply(&mut self, reply: Reply) {
        self.fx.output.replies.push(reply);
    }

    fn deliver(&mut self, delivery: Delivery) {
        self.fx.output.deliveries.push_back(delivery);
    }

    fn set_timer(&mut self, timer: P::Timer, at_ns: u64) {
        self.cancel_timer(timer);
        self.retained.timers.push((at_ns, timer));
    }

    fn cancel_timer(&mut self, timer: P::Timer) {
        self.retained.timers.retain(|(_, other)| *other != timer);
        self.retained.timers_changed = true;
    }

    fn checkpoint(&mut self, meta: Bytes) {
        assert!(self.fx.output.checkpoint.is_none(), "one checkpoint at a time");
        self.fx.output.checkpoint = Some(meta);
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        self.fx.output.storage.push(StorageRequest::DropLogBefore(lsn));
    }

    fn snapshot_out(&mut self, read: SnapshotRead) {
        self.fx.output.storage.push(StorageRequest::SnapshotOut(read));
    }

    fn snapshot_in(&mut self, chunk: SnapshotChunk) {
        self.fx.output.storage.push(StorageRequest::SnapshotIn(chunk));
    }
}
