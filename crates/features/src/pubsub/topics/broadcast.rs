//! Runs this node's member of the FIFO or the causal broadcast group. Every node of the cluster is a member.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::Member;
use keypact_ordering::Envelope;
use keypact_ordering::broadcast::{self, Body, Broadcast, Config, MEMBERS_MAX, Record, Timer};
use keypact_ordering::causal::Causal;
use keypact_ordering::clock::VectorClock;
use keypact_ordering::fifo::Fifo;
use keypact_protocol::{
    Bug, Delivery, Draft, Input, Lsn, NodeId, Protocol, Recover, RecoveryError, Reply, Request, RequestId,
    Sink, SnapshotChunk, SnapshotRead, Wire,
};
use keypact_router::Services;
use keypact_router::replica::{Order, Recovered};
use keypact_shared::api::io::Traffic;
use keypact_support::sorted::CompactSort;

use super::wire::Frame;
use super::{Output, batch_bytes, retention_bytes, takes_broadcasts};

const CHECKPOINT_AFTER_BYTES: usize = 8 << 20;

enum Core {
    Fifo(Fifo),
    Causal(Causal),
}

/// Evaluates an expression for either order.
macro_rules! with_core {
    ($core:expr, $member:ident => $body:expr) => {
        match $core {
            Core::Fifo($member) => $body,
            Core::Causal($member) => $body,
        }
    };
}

/// Effects, each with the record that must be synced first.
#[derive(Default)]
struct OutputGate {
    sends: VecDeque<(Lsn, NodeId, Body)>,
    outputs: VecDeque<(Lsn, Output)>,
    /// The positions of this node's own batches.
    unsynced: VecDeque<Lsn>,
    last_lsn: Lsn,
    bytes_since_checkpoint: usize,
    timer_ns: u64,
}

pub(super) struct Broadcaster {
    order: Order,
    core: Core,
    gate: OutputGate,
    /// An unsynced checkpoint, and the oldest record that it needs.
    checkpoint: Option<(Lsn, Lsn)>,
    has_caught_up: bool,
}

fn recover<O: broadcast::Order>(cx: &Services<'_>, log: Recovered) -> Result<Broadcast<O>, RecoveryError> {
    // Retention is bounded by `discard`, and checkpoints are taken here.
    let config = Config {
        incarnation: cx.options().config.incarnation,
        window: u64::MAX,
        checkpoint_after_bytes: usize::MAX,
        held_back_max: 256,
        max_batch_bytes: batch_bytes(cx),
        ..Config::new(cx.id(), vec![cx.id()])
    };
    let mut recovery = Broadcast::<O>::begin(config, log.checkpoint, 0)?;
    log.records.into_iter().try_for_each(|(lsn, record)| recovery.replay(lsn, record))?;
    Ok(recovery.finish())
}

impl Broadcaster {
    pub(super) fn start(cx: &mut Services<'_>, order: Order) -> Result<Broadcaster, RecoveryError> {
        let log = cx.journal().take_recovered(order);
        let core = match order {
            Order::Fifo => Core::Fifo(recover(cx, log)?),
            _ => Core::Causal(recover(cx, log)?),
        };
        let mut this =
            Broadcaster { order, core, gate: OutputGate::default(), checkpoint: None, has_caught_up: false };
        this.compact(cx, Lsn::ZERO);
        this.follow_roster(cx);
        this.drive(
            cx,
            |core, out| with_core!(core, member => member.handle(Input::Start, out.cx.clocks(), out)),
        );
        Ok(this)
    }

    fn drive(&mut self, cx: &mut Services<'_>, step: impl FnOnce(&mut Core, &mut Effects<'_, '_>)) {
        let gaps = with_core!(&self.core, member => member.gaps());
        let queued = self.gate.outputs.len();
        step(&mut self.core, &mut Effects { cx, order: self.order, gate: &mut self.gate });
        if with_core!(&self.core, member => member.gaps()) > gaps {
            self.gate.outputs.insert(queued, (Lsn::ZERO, Output::Gap(self.order)));
        }
    }

    fn follow_roster(&mut self, cx: &mut Services<'_>) {
        let others = cx.peers().roster().nodes().iter().map(Member::node_id).filter(|node| *node != cx.id());
        let mut members: Vec<NodeId> = others.take(MEMBERS_MAX - 1).chain([cx.id()]).collect();
        members.compact_sort();
        let absent = members.iter().copied().filter(|node| !takes_broadcasts(cx, *node)).collect();
        self.drive(cx, |core, out| with_core!(core, member => member.set_members(members, absent, out)));
    }

    pub(super) fn publish(&mut self, cx: &mut Services<'_>, id: u64, batch: &[u8]) {
        self.follow_roster(cx);
        let request = Request::Propose { id: RequestId(id), command: Draft::copy_of(batch) };
        let context = cx.clocks();
        self.drive(
            cx,
            |core, out| with_core!(core, member => member.handle(Input::Request(request), context, out)),
        );
    }

    pub(super) fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, message: Body) {
        self.follow_roster(cx);
        let context = cx.clocks();
        self.drive(cx, |core, out| {
            with_core!(core, member => member.handle(Input::Message { from, message }, context, out));
        });
    }

    /// Gives up the messages logged before `lsn`, and writes a checkpoint.
    pub(super) fn compact(&mut self, cx: &mut Services<'_>, lsn: Lsn) {
        with_core!(&mut self.core, member => member.discard(lsn, retention_bytes(cx)));
        let (state, kept) = with_core!(&self.core, member => member.checkpoint());
        self.checkpoint = Some(cx.journal().checkpoint(self.order, &state, kept));
        self.gate.bytes_since_checkpoint = 0;
    }

    pub(super) fn flush(&mut self, cx: &mut Services<'_>, outputs: &mut Vec<Output>) {
        let context = cx.clocks();
        if context.now_ns >= self.gate.timer_ns {
            self.follow_roster(cx);
            self.drive(cx, |core, out| {
                with_core!(core, member => member.handle(Input::Timer(Timer::Status), context, out));
            });
        }
        self.drive(cx, |core, out| with_core!(core, member => member.flush(context, out)));
        with_core!(&mut self.core, member => member.discard(Lsn::ZERO, retention_bytes(cx)));
        with_core!(&self.core, member => member.assert_invariants());
        if self.gate.bytes_since_checkpoint >= CHECKPOINT_AFTER_BYTES && self.checkpoint.is_none() {
            self.compact(cx, Lsn::ZERO);
        }
        self.release(cx, outputs);
        if !self.has_caught_up {
            self.follow_roster(cx);
            let is_alone = super::live_peers(cx).is_empty() && cx.peers().roster().nodes().len() > 1;
            self.has_caught_up = !is_alone && with_core!(&self.core, member => member.is_caught_up());
        }
    }

    fn release(&mut self, cx: &mut Services<'_>, outputs: &mut Vec<Output>) {
        if let Some((_, needed)) = self.checkpoint.take_if(|(lsn, _)| *lsn <= cx.journal().synced()) {
            cx.journal().release(self.order, needed);
        }
        let synced =
            if Bug::TopicSentBeforeSync.is_planted() { Lsn(u64::MAX) } else { cx.journal().synced() };
        let gate = &mut self.gate;
        gate.unsynced.retain(|lsn| *lsn > synced);
        for (_, to, message) in gate.sends.drain(..gate.sends.partition_point(|send| send.0 <= synced)) {
            send(cx, self.order, to, &message);
        }
        let ready = gate.outputs.iter().take_while(|(lsn, _)| *lsn <= synced).count();
        outputs.extend(gate.outputs.drain(..ready).map(|(_, output)| output));
    }

    /// Whether something that waited for a sync can now be released.
    pub(super) fn is_due(&self, synced: Lsn) -> bool {
        self.gate.sends.front().is_some_and(|send| send.0 <= synced)
            || self.gate.outputs.front().is_some_and(|output| output.0 <= synced)
            || self.checkpoint.is_some_and(|(lsn, _)| lsn <= synced)
    }

    pub(super) fn timer_ns(&self) -> u64 {
        self.gate.timer_ns
    }

    /// Whether it has, since it started, delivered or skipped all that the live nodes hold.
    pub(super) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// What was delivered here, without own batches that a crash could still take back.
    pub(super) fn delivered(&self) -> VectorClock {
        let (own, clock) = with_core!(&self.core, member => (member.replica(), member.delivered()));
        let unsynced = |replica| if replica == own { self.gate.unsynced.len() as u64 } else { 0 };
        clock.iter().map(|(replica, count)| (replica, count - unsynced(replica))).collect()
    }

    pub(super) fn covers(&self, clock: &VectorClock) -> bool {
        with_core!(&self.core, member => member.covers(clock))
    }

    /// The bytes kept for other nodes, and the batches that wait for earlier ones.
    pub(super) fn backlog(&self) -> (usize, usize) {
        with_core!(&self.core, member => (member.kept_bytes(), member.held_back()))
    }
}

fn send(cx: &mut Services<'_>, order: Order, to: NodeId, message: &Body) {
    // An absent node asks for what it lacks when it returns.
    if takes_broadcasts(cx, to) || !matches!(message, Body::Data { .. }) {
        let mut bytes = Frame::Broadcast(order).encode(cx);
        message.encode(&mut bytes);
        cx.send(to, Traffic::Bulk, bytes.into());
    }
}

struct Effects<'a, 'b> {
    cx: &'a mut Services<'b>,
    order: Order,
    gate: &'a mut OutputGate,
}

impl<O: broadcast::Order> Sink<Broadcast<O>> for Effects<'_, '_> {
    fn append(&mut self, record: Record) -> Lsn {
        assert!(self.cx.journal().is_used(self.order), "a checkpoint precedes the first record");
        self.gate.last_lsn = self.cx.journal().record(self.order, &record);
        self.gate.last_lsn
    }

    fn send(&mut self, to: NodeId, message: Body) {
        debug_assert!(
            self.gate.sends.back().is_none_or(|(lsn, ..)| *lsn <= self.gate.last_lsn),
            "messages wait in the order of their records, so those that may leave are a prefix"
        );
        self.gate.sends.push_back((self.gate.last_lsn, to, message));
    }

    fn send_early(&mut self, to: NodeId, message: Body) {
        send(self.cx, self.order, to, &message);
    }

    fn reply(&mut self, reply: Reply) {
        let Reply::Refused { id, .. } = reply else { unreachable!("a broadcast is delivered or refused") };
        self.gate.outputs.push_back((Lsn::ZERO, Output::Refused(id.0)));
    }

    fn reply_early(&mut self, reply: Reply) {
        Sink::<Broadcast<O>>::reply(self, reply);
    }

    fn deliver(&mut self, delivery: Delivery) {
        self.gate.bytes_since_checkpoint += delivery.command.len();
        self.gate.unsynced.extend(delivery.request.map(|_| self.gate.last_lsn));
        // Another node's batch is synced at its origin. Only causal order must remember, after a crash, that it was delivered here.
        let lsn = (delivery.request.is_some() || self.order == Order::Causal).then_some(self.gate.last_lsn);
        let envelope = Envelope::decode(delivery.command).expect("the protocol delivers envelopes");
        self.gate.outputs.push_back((lsn.unwrap_or_default(), Output::Deliver(self.order, envelope.body)));
    }

    /// Only recovery delivers early, and its subscribers are gone.
    fn deliver_early(&mut self, _: Delivery) {}

    fn set_timer(&mut self, _: Timer, at_ns: u64) {
        self.gate.timer_ns = at_ns;
    }

    fn cancel_timer(&mut self, _: Timer) {
        self.gate.timer_ns = u64::MAX;
    }

    fn checkpoint(&mut self, _: Bytes) {
        unreachable!("the protocol's own checkpoints are turned off");
    }

    fn drop_log_before(&mut self, _: Lsn) {
        unreachable!("the protocol's own checkpoints are turned off");
    }

    fn snapshot_out(&mut self, _: SnapshotRead) {
        unreachable!("broadcast has no snapshots");
    }

    fn snapshot_in(&mut self, _: SnapshotChunk) {
        unreachable!("broadcast has no snapshots");
    }
}
