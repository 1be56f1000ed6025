//! Reliable broadcast: the protocol behind [`crate::fifo`] and [`crate::causal`], which differ only in their
//! delivery condition ([`Order`]).
//!
//! # Guarantees
//!
//! A member delivers each message at most once, and only messages that were broadcast. If one member delivers
//! a message, all eventually do, provided that the members of the view return with their disks. Each
//! *stream*, the messages of one sender incarnation, is delivered in order, even across crashes of the
//! sender. A member logs its deliveries, and after a crash redelivers in the same order whatever its host's
//! last checkpoint lacks.
//!
//! # Items
//!
//! - To run a member: [`Broadcast`] and [`Config`]. Deliveries carry an [`Envelope`].
//! - To change the membership: [`View`], sent by an external configuration service, the *catalog*; or
//!   [`Broadcast::set_members`].
//! - Plumbing that a driver only passes along: [`Body`], [`Record`], [`Timer`] and [`Recovering`].
//! - For simulators: [`invariants`].
//!
//! # Protocol
//!
//! ```text
//!            ┌─────────┐  Welcome: starting clock ┌────────┐  a view excludes it  ┌─────┐
//!  joins ───▶│ joining │ ───────────────────────▶ │ member │ ───────────────────▶ │ out │
//!            └─────────┘       initial member ──▶ └────────┘ ◀─────────────────── └─────┘
//!                                                             a view includes it
//! ```
//!
//! The path of a message through a member:
//!
//! ```text
//!  proposal ─▶ numbered in the local stream ─┐
//!                                            ├─▶ logged, delivered, retained ─▶ discarded once all members hold it
//!  from a peer ─▶ buffered until deliverable ┘
//! ```
//!
//! # References
//!
//! Hadzilacos & Toueg, "A Modular Approach to Fault-Tolerant Broadcasts and Related Problems" (1994), for
//! reliable broadcast and its orders. Demers et al., "Epidemic Algorithms for Replicated Database
//! Maintenance" (1987), for repair by anti-entropy. Birman & Joseph, "Exploiting Virtual Synchrony in
//! Distributed Systems" (1987), for views. `docs/internals/patterns/fifo.md` lists the differences.
//!
//! # Source layout
//!
//! `config`, `message` and `record` define the data. This file dispatches inputs to `sender`, `receiver`,
//! `repair` and `membership`. `store` retains messages, and `streams` and `retention` bound the state.
//! `recovery` rebuilds a member and `status` exposes its state.

mod config;
pub mod invariants;
mod membership;
mod message;
mod receiver;
mod record;
mod recovery;
mod repair;
mod retention;
mod sender;
mod status;
mod store;
mod streams;

#[cfg(test)]
mod tests;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::marker::PhantomData;

use bytes::Bytes;
use keypact_protocol::{
    Context, Delivery, Input, Lsn, NodeId, Plant, Protocol, ReadLevel, RecoveryError, Refusal, Reply,
    Request, RequestId, Sink, SnapshotInput, Wire, planted,
};

use crate::clock::{Dot, ReplicaId, VectorClock};
use crate::envelope::Envelope;
use record::Meta;
use store::Store;

pub use config::{Config, ConfigError, MEMBERS_MAX, STREAMS_MAX};
pub use invariants::{BroadcastInvariants, Violation};
pub use message::{Body, View};
pub use record::Record;
pub use recovery::Recovering;
pub use status::Counters;
pub use streams::TooManyStreams;

/// The node ID that stands for the catalog as a sender. No member may use it.
pub const CATALOG: NodeId = NodeId(0);

/// A delivery condition: what a message depends on besides the previous message of its own stream.
pub trait Order: core::fmt::Debug + 'static {
    /// The dependencies to attach to a new message of stream `me`, given everything that its sender has
    /// `delivered`.
    fn context(me: ReplicaId, delivered: &VectorClock) -> VectorClock;

    /// Whether a message with dependencies `after` may be delivered. `covered` returns whether a dependency
    /// was delivered here, or never will be.
    fn is_ready(after: &VectorClock, covered: impl Fn(Dot) -> bool) -> bool;
}

/// The timer of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// Sends the member's status to its peers and requests missing messages, or retries a join.
    Status,
}

/// One member of a reliable broadcast group with the delivery order `O`.
///
/// Invariants: `delivered` covers exactly the messages that were logged or skipped; buffered messages are not
/// yet delivered; a message that a member of the view may lack is retained, unless the host
/// [discards](Broadcast::discard) it.
#[derive(Debug)]
pub struct Broadcast<O: Order> {
    config: Config,
    /// The ID of this member's stream.
    me: ReplicaId,
    view: View,
    /// Members that repair does not wait for; see [`Broadcast::set_members`].
    absent: Vec<NodeId>,
    /// Whether this member has a starting clock: it is an initial member, or was welcomed.
    joined: bool,
    delivered: VectorClock,
    /// The sequence number of this member's latest broadcast.
    own: u64,
    /// The number of messages delivered here.
    index: u64,
    stamp_ms: u64,
    store: Store,
    /// Received messages whose dependencies are not yet delivered.
    held_back: BTreeMap<Dot, Envelope>,
    /// The messages that each peer is known to hold durably.
    peers: BTreeMap<NodeId, VectorClock>,
    /// Local broadcasts since the last flush, still to be sent.
    fresh: Vec<Envelope>,
    /// When each stream's missing messages were last requested, in nanoseconds.
    asked: BTreeMap<ReplicaId, u64>,
    /// For each stream whose next message did not fit into `held_back`: that message without its body.
    dropped: BTreeMap<ReplicaId, Envelope>,
    /// For each stream, the number of its first missing message and the members that reported not having it.
    gone: BTreeMap<ReplicaId, (u64, Vec<NodeId>)>,
    log: Log,
    /// Recovered deliveries that the host's checkpoint may lack, delivered again at the start.
    redeliveries: Vec<Delivery>,
    pace: Pace,
    jump: Option<Jump>,
    counters: Counters,
    order: PhantomData<O>,
}

/// A point at which a member skipped ahead, on joining or because messages were no longer available.
/// Everything in `to` counts as delivered, and the skipped messages never will be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Jump {
    /// The index of the member's last delivery before the jump.
    pub after_index: u64,
    /// The member's clock after the jump: all messages delivered or skipped.
    pub to: VectorClock,
}

/// The state of the write-ahead log and its checkpoints.
#[derive(Clone, Copy, Debug)]
struct Log {
    last_append: Lsn,
    bytes_since_checkpoint: usize,
    /// The last LSN that the checkpoint being written covers, if there is one.
    pending: Option<Lsn>,
    /// The last LSN that the latest durable checkpoint covers.
    checkpointed: Lsn,
    /// Records before this LSN have been released.
    dropped_before: Lsn,
    compact_wanted: bool,
}

/// The state that schedules status messages and repair requests.
#[derive(Clone, Copy, Debug, Default)]
struct Pace {
    round: u64,
    /// The number of repair passes that sent a request. It rotates the peer that is asked first.
    asked: u64,
    /// The number of consecutive rounds without changes, which lengthens the status interval.
    quiet: u32,
    /// The number of deliveries since the last status message.
    unreported: u64,
    /// Whether the next flush should retry buffered messages and look for missing ones.
    repair_due: bool,
}

impl<O: Order> Protocol for Broadcast<O> {
    type Config = Config;
    type Message = Body;
    type Record = Record;
    type Timer = Timer;
    type Recovery = Recovering<O>;

    fn begin(config: Config, checkpoint: Option<Bytes>, _seed: u64) -> Result<Recovering<O>, RecoveryError> {
        Recovering::begin(config, checkpoint)
    }

    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>) {
        match input {
            Input::Start => self.start(context, out),
            Input::Message { from, message } => self.on_message(from, message, context, out),
            Input::Request(Request::Propose { id, command }) => self.propose(id, command, context, out),
            Input::Request(Request::Read { id, level } | Request::ReadKey { id, level, .. }) => {
                on_read(id, level, out);
            }
            Input::Timer(Timer::Status) => self.on_status_timer(context, out),
            Input::Snapshot(SnapshotInput::Checkpointed { .. }) => self.on_checkpointed(),
            Input::Compact => self.log.compact_wanted = true,
            // The gate tracks durability. An unreachable peer changes nothing, because the view decides who
            // is a member.
            Input::Durable(_) | Input::Unreachable(_) => {}
            Input::Snapshot(_) => unreachable!("broadcast requests no snapshots"),
        }
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>) {
        self.push_fresh(out);
        if self.pace.repair_due {
            self.pace.repair_due = false;
            // A peer's progress may have freed capacity in the store.
            self.release(context, out);
            self.ask_for_missing(context.now_ns, out);
        }
        if self.pace.unreported >= (self.config.window / 4).max(1) {
            self.send_status(out);
        }
        self.flush_checkpoint(out);
    }

    fn assert_invariants(&self) {
        assert!(self.held_back.len() <= self.config.held_back_max, "the hold-back buffer is bounded");
        assert!(self.own <= self.delivered.get(self.me), "local messages are delivered at once");
        assert!(self.fresh.is_empty(), "a flush sends all new messages");
        assert!(self.delivered.len() <= STREAMS_MAX, "streams are bounded");
        assert!(self.joined || self.index == 0, "a member delivers only after joining");
        assert!(self.log.checkpointed <= self.log.last_append, "a checkpoint is within the log");
        assert!(
            self.log.dropped_before <= self.log.checkpointed.next(),
            "only checkpointed records are dropped"
        );
        assert!(!self.peers.contains_key(&self.config.id), "a member is not its own peer");
    }
}

impl<O: Order> Broadcast<O> {
    fn start(&mut self, context: Context, out: &mut impl Sink<Self>) {
        for delivery in core::mem::take(&mut self.redeliveries) {
            // Early: the record was read from disk, so it is durable.
            out.deliver_early(delivery);
        }
        assert!(self.redeliveries.is_empty(), "a member starts once");
        // Send a status at once: peers may be waiting for messages that only this member has.
        self.set_timer(context.now_ns, out);
        self.send_status(out);
    }

    fn on_message(&mut self, from: NodeId, body: Body, context: Context, out: &mut impl Sink<Self>) {
        if let Body::View(view) = body {
            return self.on_view(view, context, out);
        }
        if let Body::Status { view, .. } = body
            && view != self.view.number
            && from != CATALOG
        {
            self.compare_views(from, view, out);
        }
        if !self.view.has(from) || from == self.config.id || !self.is_member() {
            self.counters.refused_strangers += 1;
            return;
        }
        match body {
            Body::Join => self.on_join(from, out),
            Body::Welcome { holds } => {
                let begun = self.on_welcome(from, &holds, context, out);
                self.count_refused(begun);
            }
            _ if !self.joined => {}
            Body::Data { envelopes } => self.on_data(from, envelopes, context, out),
            Body::Status { holds, .. } => {
                let heard = self.on_status(from, &holds);
                self.count_refused(heard);
            }
            Body::Gone { replica, counter, holds } => {
                let heard = self.on_gone(from, Dot::new(replica, counter), &holds, context, out);
                self.count_refused(heard);
            }
            Body::Want { replica, first, last } => self.on_want(from, replica, first, last, out),
            Body::View(_) => unreachable!("views were handled above"),
        }
    }

    /// Whether this member is in its view, even if it has not finished joining.
    fn is_member(&self) -> bool {
        self.view.has(self.config.id)
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        self.view.members.iter().copied().filter(|member| *member != self.config.id)
    }

    /// Logs and delivers a message, and retains it for peers. The host receives it only once it is durable,
    /// so that a crash cannot change the delivery order.
    fn deliver(
        &mut self,
        envelope: Envelope,
        request: Option<RequestId>,
        wall_ms: u64,
        out: &mut impl Sink<Self>,
    ) {
        self.index += 1;
        self.stamp_ms = self.stamp_ms.max(wall_ms);
        self.delivered.observe(envelope.dot);
        assert!(self.delivered.len() <= STREAMS_MAX, "the stream limit was checked");
        let (index, stamp_ms) = (self.index, self.stamp_ms);
        let delivery = delivery_of(index, stamp_ms, &envelope, request);
        let lsn = self.append(Record::Delivered { index, stamp_ms, envelope: envelope.clone() }, out);
        self.log.bytes_since_checkpoint += envelope.encoded_len();
        if self.others().next().is_some() {
            self.store.insert(lsn, envelope);
        }
        self.counters.delivered += 1;
        self.pace.unreported += 1;
        self.pace.quiet = 0;
        out.deliver(delivery);
    }

    fn append(&mut self, record: Record, out: &mut impl Sink<Self>) -> Lsn {
        let lsn = out.append(record);
        assert!(lsn > self.log.last_append, "log sequence numbers increase");
        self.log.last_append = lsn;
        lsn
    }

    /// Asks the host for a checkpoint if one is due, and releases the records that neither recovery nor the
    /// store needs.
    fn flush_checkpoint(&mut self, out: &mut impl Sink<Self>) {
        let long = self.log.bytes_since_checkpoint >= self.config.checkpoint_after_bytes;
        let worth_it = self.log.compact_wanted && self.log.last_append > self.log.checkpointed;
        if self.log.pending.is_none() && (long || worth_it) {
            self.log.bytes_since_checkpoint = 0;
            self.log.compact_wanted = false;
            self.log.pending = Some(self.log.last_append);
            self.counters.checkpoints += 1;
            out.checkpoint(self.meta());
        }
        let needed = self.store.oldest_lsn().unwrap_or(Lsn(u64::MAX)).min(self.log.checkpointed.next());
        if needed > self.log.dropped_before {
            self.log.dropped_before = needed;
            out.drop_log_before(needed);
        }
    }

    fn meta(&self) -> Bytes {
        let meta = Meta {
            index: self.index,
            stamp_ms: self.stamp_ms,
            joined: self.joined,
            delivered: self.delivered.clone(),
            view: self.view.clone(),
        };
        let mut out = Vec::new();
        meta.encode(&mut out);
        Bytes::from(out)
    }

    fn on_checkpointed(&mut self) {
        let covers = self.log.pending.take().expect("a checkpoint was requested");
        assert!(covers >= self.log.checkpointed, "checkpoints complete in order");
        self.log.checkpointed = covers;
    }
}

/// Answers stale reads and refuses all others, because there is no total order to place a read in.
fn on_read<O: Order>(id: RequestId, level: ReadLevel, out: &mut impl Sink<Broadcast<O>>) {
    // Early: the reply does not depend on anything that this member wrote.
    out.reply_early(match level {
        ReadLevel::Stale => Reply::ReadFrom { id, index: 0 },
        ReadLevel::Linearizable | ReadLevel::Lease | ReadLevel::Session { .. } => {
            Reply::Refused { id, why: Refusal::NoQuorum }
        }
    });
}

fn delivery_of(index: u64, stamp_ms: u64, envelope: &Envelope, request: Option<RequestId>) -> Delivery {
    let seed = seed_of(envelope.dot);
    Delivery { index, stamp_ms, seed, command: envelope.to_command(), request }
}

/// The random seed of a delivery. It is derived from the dot, so it is the same on all members.
fn seed_of(dot: Dot) -> u64 {
    let mixed = (dot.replica.0 ^ dot.counter.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
}

/// Whether `dot` is the next message to deliver from its stream.
fn is_next(delivered: &VectorClock, dot: Dot) -> bool {
    if planted(Plant::GapSkipped) {
        return dot.counter > delivered.get(dot.replica);
    }
    delivered.is_next(dot)
}
