//! Gossip (multi-master) replication: every replica accepts reads and writes, changes spread from peer to
//! peer, and the data type resolves conflicts.
//!
//! # Guarantees
//!
//! The state is a [`Lattice`](keypact_crdt::Lattice). Replicas that have applied the same events are equal,
//! and replicas that can reach each other, even indirectly, eventually apply the same events. A write is
//! acknowledged once it is on the local disk and on the disks of `acks` peers. It is lost only if every
//! replica that has it loses its disk, or stays away beyond the catalog's retention limit. Deleted data never
//! reappears, whichever replica returns.
//!
//! # Items
//!
//! - To run a replica: [`Gossip`], [`Config`] and the first [`View`].
//! - To replicate your own type: [`Replicated`] and [`Writer`]. Deliveries carry a [`Change`].
//! - To change the membership: [`Roster`], which runs in an external configuration service, the *catalog*.
//! - Plumbing that a driver only passes along: [`Message`], [`Record`], [`Timer`] and [`Recovering`].
//! - For simulators: [`invariants`].
//!
//! # Protocol
//!
//! Each write is an *event*, identified by a *dot*: the writer's replica ID and a counter. A replica's
//! *version* is the set of dots that it has applied, and a *digest* is a message that carries it. A *view* is
//! a numbered list of the members and their replica IDs.
//!
//! ```text
//!                    a view includes it under a new ID                  has a serving member's version
//!            ┌─────┐ ────────────────────────────────────▶ ┌─────────┐ ─────────────────────────────▶ ┌─────────┐◀── initial member
//!   empty ──▶│ out │   (clears its state)                   │ joining │                                │ serving │
//!            └─────┘ ◀──────────────────────────────────── └─────────┘                                └─────────┘
//!               ▲                a view excludes it                                                       │ a view drains it
//!               │                                                                   ┌──────────┐          ▼
//!               └────────────────────────── a view excludes it ──────────────────── │ draining │ ◀────────┘  refuses writes
//!                                                                                   └──────────┘
//! ```
//!
//! A complete round of push-pull anti-entropy:
//!
//! ```text
//!   a ── Digest{a's version, Ask::Back} ──▶ b
//!   a ◀── Deltas{what a lacks} ──────────── b    recent deltas, or else a transfer: Part, Next, Part, ...
//!   a ◀── Digest{b's version} ───────────── b    only if b also lacks something
//!   a ── Deltas{what b lacks} ────────────▶ b
//! ```
//!
//! # References
//!
//! Demers et al., "Epidemic Algorithms for Replicated Database Maintenance" (1987), for push-pull
//! anti-entropy. Almeida, Shoker & Baquero, "Delta State Replicated Data Types" (2018), for deltas and the
//! condition for applying one. Van Renesse et al., "Efficient Reconciliation and Flow Control for
//! Anti-Entropy Protocols" (2008), for exchanging digests and then only what is missing, within a budget.
//! `docs/internals/patterns/gossip.md` lists the differences.
//!
//! # Source layout
//!
//! `config`, `view`, `message`, `record` and `change` define the data. This file dispatches inputs to
//! `write`, `round`, `transfer`, `stream` and `membership`. `recovery` rebuilds a replica and `status`
//! exposes its state. `roster` is the catalog's side. `links` and `relay` serve groups that span regions.

mod change;
mod config;
mod detached;
pub mod invariants;
mod links;
mod membership;
mod message;
mod progress;
mod recent;
mod record;
mod recovery;
mod relay;
mod roster;
mod round;
mod status;
mod stream;
mod transfer;
mod view;
mod write;

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::{Dot, DotContext, HybridClock, HybridStamp, ReplicaId};
use keypact_protocol::{
    Context, Delivery, Incarnation, Input, Lsn, NodeId, Protocol, ReadLevel, RecoveryError, Refusal, Reply,
    Request, RequestId, Sink, SnapshotInput, Wire,
};

use progress::Progress;
use recent::Recent;
use record::Meta;
use relay::Relay;
use round::Pace;
use stream::Streams;
use transfer::{Incoming, Outgoing};
use write::Held;

pub use change::{Change, Replicated, Writer};
pub use config::{Config, ConfigError, DELTAS_MAX, FORGETS_KEPT, FORGETS_MAX, MEMBERS_MAX, PARTS_MAX};
#[doc(hidden)]
pub use detached::Detached;
pub use invariants::{GossipInvariants, Violation};
#[doc(hidden)]
pub use links::Link;
pub use message::{Ask, Body, Message};
pub use record::Record;
pub use recovery::Recovering;
pub use roster::{NodeRecord, Roster, RosterConfig, RosterRecord};
pub use status::Counters;
pub use view::{Forget, Member, View};

/// The node ID that stands for the catalog as a sender or recipient. No member may use it.
pub const CATALOG: NodeId = NodeId(0);

/// The timers of a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// Starts the next anti-entropy round.
    Round,
    /// Sends the next report to the catalog.
    Report,
    /// The oldest pending write has timed out waiting for acknowledgements.
    Acknowledge,
}

/// One replica of a gossip group that replicates the state `L`.
///
/// Invariants: `version` is the version of `state`; a serving replica is in its view under its own replica
/// ID; held changes have the highest indexes.
#[derive(Debug)]
pub struct Gossip<L: Replicated> {
    config: Config,
    /// The incarnation of this node's data directory.
    folder: Incarnation,
    view: View,
    /// The replica ID under which `state` was built. It is kept while the replica is outside the view, to
    /// count the events lost when a new ID is assigned.
    replica: Option<ReplicaId>,
    /// Whether the replica is an initial member or has caught up with a serving member.
    serving: bool,
    state: L,
    version: DotContext,
    clock: HybridClock,
    /// The index of the last logged change.
    index: u64,
    /// See [`Gossip::promise`].
    promised_ms: u64,
    /// Changes not yet delivered, because they or an earlier change await acknowledgements.
    held: VecDeque<Held>,
    /// The timeouts of new writes do not begin before this time.
    acks_expected_ns: u64,
    /// By how much slow disks extend the timeouts of all held writes.
    ack_delay_ns: u64,
    recent: Recent,
    /// Local deltas since the last flush, still to be pushed to peers.
    fresh: Vec<Bytes>,
    incoming: Option<Incoming>,
    outgoing: BTreeMap<NodeId, Outgoing>,
    streams: Streams<L>,
    progress: Progress,
    relay: Relay,
    /// See [`Gossip::set_failure_domains`].
    domains: BTreeMap<NodeId, NodeId>,
    /// The ID of the latest outgoing transfer.
    transfers_begun: u64,
    /// The first version that a serving member reported. A joining replica serves once it has all of it.
    target: Option<DotContext>,
    /// The counter up to which this replica's own events are known to be on another replica's disk.
    spread: u64,
    spent: membership::Spent,
    pace: Pace,
    log: Log,
    /// Recovered changes that the host may lack, delivered again at the start.
    redeliveries: Vec<Delivery>,
    counters: Counters,
}

/// The state of the write-ahead log and its checkpoints.
#[derive(Clone, Copy, Debug, Default)]
struct Log {
    last_append: Lsn,
    bytes_since_checkpoint: usize,
    /// The last LSN that the checkpoint being written covers, if there is one.
    pending: Option<Lsn>,
    checkpointed: Lsn,
    compact_wanted: bool,
}

impl<L: Replicated> Protocol for Gossip<L> {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Timer = Timer;
    type Recovery = Recovering<L>;

    fn begin(config: Config, checkpoint: Option<Bytes>, seed: u64) -> Result<Recovering<L>, RecoveryError> {
        Recovering::begin(config, checkpoint, seed)
    }

    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>) {
        match input {
            Input::Start => self.start(context, out),
            Input::Message { from, message } => self.on_message(from, message, context, out),
            Input::Request(Request::Propose { id, command }) => self.propose(id, &command, context, out),
            Input::Request(Request::Read { id, level } | Request::ReadKey { id, level, .. }) => {
                self.on_read(id, level, out);
            }
            Input::Timer(Timer::Round) => self.on_round_timer(context, out),
            Input::Timer(Timer::Report) => self.on_report_timer(context.now_ns, out),
            Input::Timer(Timer::Acknowledge) => self.on_acknowledge_timer(context.now_ns, out),
            // The gate tracks durability; the protocol itself does not need to.
            Input::Durable(_) => {}
            // The peer may return at any time, and its digest then shows what it lacks.
            Input::Unreachable(peer) => {
                self.outgoing.remove(&peer);
                self.streams.abort(&mut self.state, |other, _| other == peer);
            }
            Input::Snapshot(SnapshotInput::Checkpointed { .. }) => self.on_checkpointed(out),
            Input::Snapshot(_) => unreachable!("gossip requests no snapshots"),
            Input::Compact => self.log.compact_wanted = true,
        }
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>) {
        self.push_fresh(out);
        self.remember_version(context.now_ns);
        self.flush_checkpoint(out);
    }

    fn assert_invariants(&self) {
        assert!(!self.serving || self.row().is_some(), "a serving replica is in its view");
        assert!(
            !self.serving || self.row().map(|row| row.replica) == self.replica,
            "the view has this replica's ID"
        );
        assert!(!self.serving || self.target.is_none(), "a serving replica has caught up");
        assert!(self.view.number > 0 || self.replica.is_none(), "a replica ID comes from a view");
        assert!(self.row().is_some() || self.incoming.is_none(), "only a member receives transfers");
        assert!(self.fresh.is_empty(), "a flush pushes all new deltas");
        assert!(self.held.len() <= self.config.held_max, "held changes are bounded");
        assert!(self.held.len() as u64 <= self.index, "every held change has an index");
        assert!(self.held.front().is_none_or(|held| held.wait.is_some()), "the queue starts with a wait");
        assert!(self.outgoing.len() <= self.config.transfers_max, "transfers are bounded");
        assert!(self.recent.len_bytes() <= self.config.recent_bytes_max, "the cache is bounded");
        assert!(self.log.checkpointed <= self.log.last_append, "a checkpoint is within the log");
        if let Some(incoming) = &self.incoming {
            incoming.assert_invariants(self.config.transfer_bytes_max);
        }
    }
}

impl<L: Replicated> Gossip<L> {
    /// Changes [`Config::acks`]. The new value applies to pending writes from the next digest on.
    pub fn set_acks(&mut self, acks: usize) {
        self.config.acks = acks;
    }

    /// Notes that the peers may be busy until `at_ns`. For later writes, [`Config::ack_timeout_ms`] counts from then at the earliest.
    #[doc(hidden)]
    pub fn expect_acks_at(&mut self, at_ns: u64) {
        self.acks_expected_ns = self.acks_expected_ns.max(at_ns);
    }

    /// Adapts [`Config::ack_timeout_ms`] to how long syncs take. A write is stored here first, and then at a peer.
    #[doc(hidden)]
    pub fn set_sync_time(&mut self, sync_ms: u64) {
        // Each copy waits for the sync that is running, and then for its own.
        self.ack_delay_ns = sync_ms.saturating_mul(4 * 1_000_000);
    }

    /// Whether writes await the acknowledgements of peers that may still be busy.
    #[doc(hidden)]
    pub fn awaits_busy_peers(&self, now_ns: u64) -> bool {
        now_ns < self.acks_expected_ns && !self.held.is_empty()
    }

    /// Changes [`Config::checkpoint_after_bytes`], so that the host can keep it proportional to the size of
    /// the state.
    pub fn set_checkpoint_after_bytes(&mut self, bytes: usize) {
        self.config.checkpoint_after_bytes = bytes.max(1);
    }

    /// Changes [`Config::recent_bytes_max`], and returns how much of it is used.
    #[doc(hidden)]
    pub fn limit_recent_bytes(&mut self, bytes: usize) -> usize {
        self.config.recent_bytes_max = bytes;
        self.recent.set_limit(bytes);
        self.recent.len_bytes()
    }

    /// Logs a time up to which the host has promised something to its peers. It replaces the previous one, and survives a restart.
    #[doc(hidden)]
    pub fn promise(&mut self, until_ms: u64, out: &mut impl Sink<Self>) {
        self.promised_ms = until_ms;
        let stamp = HybridStamp { wall_ms: until_ms, count: 0 };
        self.append(Record::Applied { index: 0, stamp, parts: 0, delta: Bytes::new() }, 16, out);
    }

    /// The time of the last [`Gossip::promise`], or 0.
    #[doc(hidden)]
    #[must_use]
    pub fn promised_ms(&self) -> u64 {
        self.promised_ms
    }

    /// Whether a streamed repair is being received into a staged copy.
    #[doc(hidden)]
    #[must_use]
    pub fn is_being_repaired(&self) -> bool {
        self.streams.source().is_some()
    }

    /// Lends the state for work that does not change its value, such as freeing discarded copies.
    ///
    /// # Panics
    /// If `work` changes the version.
    pub fn maintain<R>(&mut self, work: impl FnOnce(&mut L) -> R) -> R {
        let result = work(&mut self.state);
        assert!(self.state.version() == self.version, "maintenance creates no events");
        result
    }

    fn start(&mut self, context: Context, out: &mut impl Sink<Self>) {
        for delivery in core::mem::take(&mut self.redeliveries) {
            // Early: the record was read from disk, so it is durable.
            out.deliver_early(delivery);
        }
        assert!(self.redeliveries.is_empty(), "a replica starts once");
        self.begin_rounds(context.now_ns, out);
        if self.config.report_ms > 0 {
            self.on_report_timer(context.now_ns, out);
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message, context: Context, out: &mut impl Sink<Self>) {
        let Message { group, view, body } = message;
        if group != self.config.group {
            self.counters.refused_group += 1;
            return;
        }
        if let Body::View(view) = body {
            return self.on_view(view, out);
        }
        if view != self.view.number {
            return self.compare_views(from, view, &body, out);
        }
        if from == self.config.id || self.row().is_none() || self.view.place(from).is_none() {
            self.counters.refused_strangers += 1;
            return;
        }
        assert!(self.replica.is_some() && view == self.view.number, "both are members of the same view");
        match body {
            Body::Digest { version, serving, ask } => {
                self.on_digest(from, &version, serving, ask, context, out)
            }
            Body::Deltas { stamp, deltas, answer } => {
                self.on_deltas(from, stamp, deltas, answer, context, out);
            }
            Body::Part { stamp, transfer, index, count, delta } => {
                self.observe(stamp, context.wall_ms);
                if L::STREAMED {
                    self.on_stream_part(from, (transfer, index, count), delta, context, out);
                } else {
                    self.on_part(from, (transfer, index, count), delta, context.now_ns, out);
                }
            }
            Body::Next { transfer, index } if L::STREAMED => {
                self.on_stream_next(from, (transfer, index), context.now_ns, out);
            }
            Body::Next { transfer, index } => self.on_next(from, transfer, index, context.now_ns, out),
            Body::View(_) => unreachable!("views were handled above"),
            // Reports are addressed to the catalog, not to a replica.
            Body::Report { .. } => self.counters.refused_strangers += 1,
        }
    }

    /// Answers stale and session reads. Linearizable reads are refused, because there is no total order. A
    /// session token is a write's dot, with the replica ID as the epoch and the counter as the index.
    fn on_read(&mut self, id: RequestId, level: ReadLevel, out: &mut impl Sink<Self>) {
        let refused = |why| Reply::Refused { id, why };
        // Early: a read promises only the state that the host has applied when it answers.
        out.reply_early(match level {
            ReadLevel::Linearizable | ReadLevel::Lease => refused(Refusal::NoQuorum),
            _ if !self.serving => refused(self.redirect()),
            ReadLevel::Stale => Reply::ReadFrom { id, index: 0 },
            ReadLevel::Session { epoch, index } => self.session_read(id, ReplicaId(epoch), index),
        });
    }

    fn session_read(&mut self, id: RequestId, writer: ReplicaId, counter: u64) -> Reply {
        let seen = |dot| self.version.contains(dot) || self.has_seen(&DotContext::from_iter([dot]));
        if counter == 0 || seen(Dot::new(writer, counter)) {
            return Reply::ReadFrom { id, index: self.index };
        }
        // Redirect to the writer, which has the event.
        self.counters.refused_not_seen += 1;
        assert!(self.serving, "only a serving replica reads");
        let leader = self.view.has_replica(writer).then_some(writer.life().0);
        Reply::Refused { id, why: Refusal::NotLeader { leader } }
    }

    /// The refusal of a replica that cannot serve a request. It redirects the client to a random peer.
    fn redirect(&mut self) -> Refusal {
        self.counters.refused_not_serving += 1;
        Refusal::NotLeader { leader: self.pick_peers(1).first().copied() }
    }

    fn message(&self, body: Body) -> Message {
        Message { group: self.config.group, view: self.view.number, body }
    }

    /// Advances the hybrid clock past a peer's timestamp, unless that is too far ahead. The timestamped data
    /// is accepted either way, because registers order writes by causality before timestamps.
    fn observe(&mut self, stamp: HybridStamp, wall_ms: u64) {
        if self.clock.observe(stamp, wall_ms).is_err() {
            self.counters.stamps_refused += 1;
        }
    }

    fn append(&mut self, record: Record, bytes: usize, out: &mut impl Sink<Self>) {
        let lsn = out.append(record);
        assert!(lsn > self.log.last_append, "log sequence numbers increase");
        self.log.last_append = lsn;
        self.log.bytes_since_checkpoint += bytes;
    }

    /// Whether recovery needs any record so far. If not, a host that shares the log with other groups may
    /// drop it beyond the last `drop_log_before`.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_log(&self) -> bool {
        self.log.last_append > self.log.checkpointed
    }

    /// Has the next flush request a checkpoint even if nothing has changed, because the stored one is damaged.
    #[doc(hidden)]
    pub fn demand_checkpoint(&mut self) {
        self.log.bytes_since_checkpoint =
            self.log.bytes_since_checkpoint.max(self.config.checkpoint_after_bytes);
    }

    /// Asks the host for a checkpoint if the log has grown long or one was requested.
    fn flush_checkpoint(&mut self, out: &mut impl Sink<Self>) {
        let long = self.log.bytes_since_checkpoint >= self.config.checkpoint_after_bytes;
        let worth_it = self.log.compact_wanted && self.needs_log();
        // A checkpoint would release the logged parts of a repair that has not committed yet.
        if self.log.pending.is_some() || self.streams.source().is_some() || !(long || worth_it) {
            return;
        }
        assert!(self.log.last_append >= self.log.checkpointed, "a checkpoint is within the log");
        self.log.bytes_since_checkpoint = 0;
        self.log.compact_wanted = false;
        self.log.pending = Some(self.log.last_append);
        self.counters.checkpoints += 1;
        out.checkpoint(self.meta());
    }

    fn meta(&self) -> Bytes {
        let (mut state, mut held) = (Vec::new(), Vec::new());
        if !L::STREAMED {
            assert!(
                self.held.back().is_none_or(|held| held.index == self.index),
                "held changes are the latest"
            );
            self.state.encode(&mut state);
            held.extend(self.held.iter().map(|held| held.change.clone()));
        }
        let meta = Meta {
            folder: self.folder,
            view: self.view.clone(),
            replica: self.replica,
            serving: self.serving,
            stamp: self.clock.last(),
            index: self.index,
            held,
            state: Bytes::from(state),
            promised_ms: self.promised_ms,
        };
        let mut out = Vec::new();
        meta.encode(&mut out);
        Bytes::from(out)
    }

    fn on_checkpointed(&mut self, out: &mut impl Sink<Self>) {
        let covers = self.log.pending.take().expect("a checkpoint was requested");
        assert!(covers >= self.log.checkpointed, "checkpoints complete in order");
        self.log.checkpointed = covers;
        out.drop_log_before(covers.next());
    }
}
