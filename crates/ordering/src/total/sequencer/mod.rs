//! A replicated log ordered by a sequencer: one member numbers the commands, and they are delivered once a
//! majority holds them.
//!
//! # Guarantees
//!
//! All members deliver the same commands in the same order, without gaps. A delivered command is on the disks
//! of a majority, where every later sequencer finds it, so no crash of a minority loses or renumbers it.
//!
//! # Items
//!
//! - To run a member: [`Sequencer`] and [`Config`], usually through [`Sequenced`](super::Sequenced).
//! - To appoint a sequencer: send it [`Body::Assign`] from [`CATALOG`].
//! - Plumbing that a driver only passes along: [`Message`], [`Record`], [`Timer`] and [`Recovering`].
//! - For simulators: [`invariants`].
//!
//! # Protocol
//!
//! An external configuration service, the *catalog*, assigns each epoch to one member, once. A new sequencer
//! first *collects* the last viewstamps (epoch, position) of a majority. Each member that answers rejects
//! older epochs from then on, so the log with the highest viewstamp among them contains everything that was
//! ever delivered. The sequencer fetches what it lacks of that log, and opens its epoch with an entry of its
//! own. Older entries are committed only together with that entry, never by counting their copies.
//!
//! ```text
//!              assigned a new epoch              a majority answered and the latest log is fetched
//!            ┌────────┐ ──────────────────────▶ ┌────────────┐ ──────────────────────▶ ┌────────────┐
//!   start ──▶│ member │                         │ collecting │                         │ sequencing │
//!            └────────┘ ◀────────────────────── └────────────┘ ◀────────────────────── └────────────┘
//!                                              any newer epoch
//! ```
//!
//! A restart ends both roles for the rest of the epoch, because other members may hold entries that the
//! sequencer lost.
//!
//! # References
//!
//! Kaashoek & Tanenbaum, "Group Communication in the Amoeba Distributed Operating System" (1991): this is its
//! PB method with a resilience degree of half the group. Birman & Joseph (1987) and Oki & Liskov,
//! "Viewstamped Replication" (1988), for the collection. Chandra & Toueg, "Unreliable Failure Detectors for
//! Reliable Distributed Systems" (1996), section 7, show that total order broadcast needs consensus.
//! `docs/internals/patterns/total.md` lists the differences.
//!
//! # Source layout
//!
//! `config`, `message`, `record` and `log` define the data. This file dispatches inputs to `collecting`,
//! `sequencing`, `following` and `snapshot`. `recovery` rebuilds a member and `status` exposes its state.

mod collecting;
mod config;
mod following;
pub mod invariants;
mod log;
mod message;
mod record;
mod recovery;
mod sequencing;
mod snapshot;
mod status;

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{
    Context, Delivery, Draft, Input, Lsn, NodeId, Plant, Protocol, ReadLevel, RecoveryError, Refusal, Reply,
    Request, RequestId, Sink, planted,
};

use collecting::Collection;
use log::Log;
use sequencing::Sequencing;
use snapshot::Incoming;

pub use config::{Config, ConfigError, MEMBERS_MAX};
pub use invariants::{SequencerInvariants, Violation};
pub use message::{Body, Message};
pub use record::{COUNT_MAX, Entry, HardState, Record, Viewstamp};
pub use recovery::Recovering;
pub use status::{Counters, Role};

/// The node ID that stands for the catalog as a sender or recipient. No member may use it.
pub const CATALOG: NodeId = NodeId(0);

/// The timer of a member that is collecting or sequencing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// Sends heartbeats to the members and the catalog, and retries unanswered messages.
    Heartbeat,
}

/// One member of a sequencer-ordered log, in any [`Role`].
///
/// Invariants: `log.base <= delivered <= committed <= log.last`; no entry is from a later epoch than the
/// member's; only the sequencer has client requests attached to its entries.
#[derive(Debug)]
pub struct Sequencer {
    config: Config,
    hard: HardState,
    log: Log,
    disk: Disk,
    /// The highest position known to be committed.
    committed: u64,
    /// The highest position delivered to the host.
    delivered: u64,
    /// The position up to which this log is known to match the current sequencer's or, while collecting, the
    /// fetched log.
    agreed: u64,
    state: SequencerRole,
    incoming: Option<Incoming>,
    /// The members for which the host is reading a snapshot chunk.
    reading: Vec<NodeId>,
    checkpoint_pending: bool,
    compact_wanted: bool,
    counters: Counters,
}

#[derive(Debug)]
enum SequencerRole {
    Member,
    Collecting(Collection),
    Sequencing(Box<Sequencing>),
}

/// This member's positions in the write-ahead log.
#[derive(Clone, Copy, Debug)]
struct Disk {
    durable: Lsn,
    last_append: Lsn,
    /// The LSN of the latest [`Record::HardState`].
    hard: Lsn,
    /// Once this record is durable, records older than both it and the in-memory log can be dropped.
    drop_after: Option<Lsn>,
}

impl Protocol for Sequencer {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Timer = Timer;
    type Recovery = Recovering;

    fn begin(config: Config, checkpoint: Option<Bytes>, _seed: u64) -> Result<Recovering, RecoveryError> {
        Recovering::begin(config, checkpoint)
    }

    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>) {
        match input {
            // A member has no role until the catalog assigns one.
            Input::Start => {}
            Input::Message { from: CATALOG, message } => self.on_catalog(message, context, out),
            Input::Message { from, message } => self.on_message(from, message, context, out),
            Input::Request(Request::Propose { id, command }) => self.propose(id, command, context, out),
            Input::Request(Request::Read { id, level } | Request::ReadKey { id, level, .. }) => {
                on_read(id, level, out);
            }
            Input::Timer(Timer::Heartbeat) => self.on_heartbeat(context.now_ns, out),
            Input::Durable(lsn) => self.on_durable(lsn, context, out),
            Input::Unreachable(_) => {}
            Input::Snapshot(input) => self.on_snapshot_input(input, out),
            Input::Compact => self.compact_wanted = true,
        }
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>) {
        self.push_orders(context.now_ns, out);
        self.flush_checkpoint(context.now_ns, out);
    }

    fn assert_invariants(&self) {
        self.log.assert_invariants();
        let last = self.log.last();
        assert!(self.log.base().position <= self.delivered, "a checkpoint covers only delivered entries");
        assert!(self.delivered <= self.committed, "only committed entries are delivered");
        assert!(self.committed <= last.position, "committed entries are in the log");
        assert!(self.agreed <= last.position, "the matched prefix is within the log");
        assert!(self.reading.len() < self.config.members.len(), "one chunk is read per peer at a time");
        assert!(last.epoch <= self.hard.epoch, "no entry is from a future epoch");
        assert!(self.disk.hard <= self.disk.last_append, "the hard state was written");
        assert!(!(self.checkpoint_pending && self.is_installing()), "one checkpoint is written at a time");
        match &self.state {
            SequencerRole::Member => {}
            SequencerRole::Collecting(collection) => {
                assert!(self.hard.sequencer == Some(self.config.id), "a collector recorded its assignment");
                collection.assert_invariants(self.config.members.len());
            }
            SequencerRole::Sequencing(sequencing) => {
                assert!(self.hard.sequencer == Some(self.config.id), "a sequencer recorded its assignment");
                assert!(self.incoming.is_none(), "a sequencer receives no snapshot");
                sequencing.assert_invariants(last.position);
            }
        }
    }
}

/// Answers stale reads and refuses all others. This member's commit position may lag, so a consistent read
/// would need a majority, which a broadcast protocol has no use for.
fn on_read(id: RequestId, level: ReadLevel, out: &mut impl Sink<Sequencer>) {
    // Early: the reply does not depend on anything that this member wrote.
    out.reply_early(match level {
        ReadLevel::Stale => Reply::ReadFrom { id, index: 0 },
        ReadLevel::Linearizable | ReadLevel::Lease | ReadLevel::Session { .. } => {
            Reply::Refused { id, why: Refusal::NoQuorum }
        }
    });
}

impl Sequencer {
    fn on_catalog(&mut self, message: Message, context: Context, out: &mut impl Sink<Self>) {
        let Message { epoch, body: Body::Assign } = message else {
            self.counters.refused_contradictions += 1;
            return;
        };
        if epoch < self.hard.epoch {
            self.counters.refused_stale += 1;
            return;
        }
        if epoch > self.hard.epoch {
            self.adopt(epoch, self.config.id, out);
            return self.collect(context.now_ns, out);
        }
        match (&self.state, self.hard.sequencer) {
            // A repeated assignment.
            (SequencerRole::Collecting(_) | SequencerRole::Sequencing(_), _) => {}
            (SequencerRole::Member, Some(sequencer)) if sequencer == self.config.id => {
                if planted(Plant::SequencerResumes) && !self.is_installing() {
                    return self.open_epoch(context, out);
                }
                // It had this epoch before a restart. Members may hold entries that it lost, and it would
                // reuse their positions.
                self.counters.refused_to_resume += 1;
            }
            (SequencerRole::Member, _) if planted(Plant::TwoSequencers) => {
                self.write_hard(HardState { epoch, sequencer: Some(self.config.id) }, out);
                self.collect(context.now_ns, out);
            }
            // The epoch already has another sequencer.
            (SequencerRole::Member, _) => self.counters.refused_contradictions += 1,
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message, context: Context, out: &mut impl Sink<Self>) {
        if !self.config.members.contains(&from) || from == self.config.id {
            self.counters.refused_strangers += 1;
            return;
        }
        let Message { epoch, body } = message;
        if epoch < self.hard.epoch && !planted(Plant::OldSequencerHeard) {
            self.counters.refused_stale += 1;
            return;
        }
        let from_sequencer =
            matches!(body, Body::Collect | Body::Fetch { .. } | Body::Order { .. } | Body::Snapshot { .. });
        if from_sequencer {
            if epoch > self.hard.epoch {
                self.adopt(epoch, from, out);
            }
            return self.on_sequencer(from, body, out);
        }
        if epoch > self.hard.epoch || matches!(self.state, SequencerRole::Member) {
            // A reply to a request that this process did not send.
            self.counters.refused_contradictions += 1;
            return;
        }
        if let SequencerRole::Sequencing(sequencing) = &mut self.state
            && let Some(peer) = sequencing.peer(from)
        {
            peer.last_contact_ns = context.now_ns;
        }
        match body {
            Body::Holds { last } => self.on_holds(from, last, context, out),
            Body::Fetched { prev, entries } => self.on_fetched(from, prev, entries, context, out),
            Body::Compacted { base } => self.on_compacted(from, base),
            Body::Accept { held } => self.on_accept(from, held, context.now_ns, out),
            Body::Gap { last } => self.on_gap(from, last),
            Body::WantChunk { position, chunk } => {
                self.on_want_chunk(from, position, chunk, context.now_ns, out)
            }
            _ => self.counters.refused_contradictions += 1,
        }
    }

    /// Handles a message that only the current epoch's sequencer may send.
    fn on_sequencer(&mut self, from: NodeId, body: Body, out: &mut impl Sink<Self>) {
        let follows = self.hard.sequencer == Some(from) || planted(Plant::TwoSequencers);
        if !follows || !matches!(self.state, SequencerRole::Member) {
            // A second sequencer in the same epoch would give the same positions to different commands.
            self.counters.refused_contradictions += 1;
            return;
        }
        assert!(from != self.config.id, "a member does not follow itself");
        match body {
            Body::Collect => self.on_collect(from, out),
            Body::Fetch { after } => self.on_fetch(from, after, out),
            Body::Order { prev, entries, committed } => self.on_order(from, prev, entries, committed, out),
            Body::Snapshot { chunk } => self.on_snapshot_chunk(from, chunk, out),
            _ => unreachable!("the caller passes only these bodies"),
        }
    }

    /// Moves to a newer epoch. From now on, this member rejects older epochs and follows only `sequencer`.
    fn adopt(&mut self, epoch: u64, sequencer: NodeId, out: &mut impl Sink<Self>) {
        assert!(epoch > self.hard.epoch, "epochs never decrease");
        if !matches!(self.state, SequencerRole::Member) {
            self.step_down(out);
        }
        self.agreed = 0;
        if !self.is_installing() {
            self.incoming = None;
        }
        self.write_hard(HardState { epoch, sequencer: Some(sequencer) }, out);
        assert!(matches!(self.state, SequencerRole::Member), "a role ends with its epoch");
    }

    fn step_down(&mut self, out: &mut impl Sink<Self>) {
        assert!(!matches!(self.state, SequencerRole::Member), "only a collector or sequencer steps down");
        self.state = SequencerRole::Member;
        self.counters.stepped_down += 1;
        out.cancel_timer(Timer::Heartbeat);
        for id in self.log.take_requests() {
            // The next sequencer may or may not find the entry in some log.
            out.reply(Reply::Uncertain { id });
        }
    }

    fn propose(&mut self, id: RequestId, command: Draft, context: Context, out: &mut impl Sink<Self>) {
        let why = if !matches!(self.state, SequencerRole::Sequencing(_)) {
            let leader = self.hard.sequencer.filter(|node| *node != self.config.id);
            Some(Refusal::NotLeader { leader })
        } else if command.command_len() > self.config.max_command_bytes {
            Some(Refusal::TooLarge)
        } else if self.log.bytes() >= self.config.log_limit_bytes {
            Some(Refusal::Overloaded)
        } else {
            None
        };
        if let Some(why) = why {
            self.counters.refused += 1;
            // Early: a refusal states that nothing was written, which remains true after a crash.
            return out.reply_early(Reply::Refused { id, why });
        }
        assert!(self.log.bytes() < self.config.log_limit_bytes, "the log has capacity");
        let command = command.seal(|_| ()).slice(keypact_protocol::HEADROOM_BYTES..);
        self.sequence(command, Some(id), context.wall_ms, out);
    }

    fn on_durable(&mut self, lsn: Lsn, context: Context, out: &mut impl Sink<Self>) {
        assert!(lsn >= self.disk.durable, "the durable LSN never decreases");
        self.disk.durable = lsn;
        self.log.written(lsn);
        self.drop_log_if_safe(out);
        self.count_own_hold(context, out);
        self.advance_committed(out);
        self.install_if_durable(out);
        self.deliver(out);
    }

    /// Delivers committed entries to the host, unless a snapshot is replacing the host's state.
    ///
    /// While a checkpoint is due, delivery stops at the locally durable position. If other members' disks are
    /// faster, the delivered position would otherwise stay ahead of what a checkpoint may cover.
    fn deliver(&mut self, out: &mut impl Sink<Self>) {
        if self.is_installing() {
            return;
        }
        assert!(self.committed <= self.log.last().position, "committed entries are in the log");
        let end = if self.wants_checkpoint() { self.log.durable() } else { self.committed };
        while self.delivered < self.committed.min(end) {
            self.delivered += 1;
            let request = self.log.take_request(self.delivered);
            let slot = self.log.slot(self.delivered).expect("committed entries are in the log");
            let Entry { at, stamp_ms, command } = slot.entry.clone();
            assert!(at.position == self.delivered, "deliveries have no gap");
            assert!(at.epoch <= self.hard.epoch, "no entry is from a future epoch");
            self.counters.delivered += 1;
            // Early: the entry is on the disks of a majority. If this member crashes now, the host's state is
            // lost too, and the entry is delivered again once its commit is known.
            out.deliver_early(Delivery { index: at.position, stamp_ms, seed: seed_of(at), command, request });
        }
    }

    fn append(&mut self, record: Record, out: &mut impl Sink<Self>) -> Lsn {
        let lsn = out.append(record);
        assert!(lsn > self.disk.last_append, "log sequence numbers increase");
        self.disk.last_append = lsn;
        lsn
    }

    fn write_hard(&mut self, hard: HardState, out: &mut impl Sink<Self>) {
        assert!(hard.epoch >= self.hard.epoch, "epochs never decrease");
        assert!(hard.epoch == 0 || hard.sequencer.is_some(), "an epoch has a sequencer");
        self.hard = hard;
        self.disk.hard = self.append(Record::HardState(hard), out);
    }

    /// Rewrites the hard state so that older records become obsolete. They are dropped once it is durable.
    fn shorten_log(&mut self, out: &mut impl Sink<Self>) {
        self.write_hard(self.hard, out);
        self.disk.drop_after = Some(self.disk.hard);
        assert!(self.disk.hard == self.disk.last_append, "the hard state is the last record");
    }

    fn drop_log_if_safe(&mut self, out: &mut impl Sink<Self>) {
        if let Some(hard) = self.disk.drop_after.take_if(|hard| *hard <= self.disk.durable) {
            let first = self.log.slot(self.log.base().position + 1).map_or(hard, |slot| slot.lsn);
            assert!(first > Lsn::ZERO && hard <= self.disk.durable, "the new hard state is durable");
            out.drop_log_before(first.min(hard));
        }
    }

    fn message(&self, body: Body) -> Message {
        Message { epoch: self.hard.epoch, body }
    }

    fn is_installing(&self) -> bool {
        self.incoming.as_ref().is_some_and(Incoming::is_installing)
    }
}

/// The random seed of a delivery. It is derived from the viewstamp, so it is the same on all members.
fn seed_of(at: Viewstamp) -> u64 {
    let mixed = (at.position ^ at.epoch.rotate_left(40)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
}
