//! Chain replication: the head orders writes, each member forwards them to its successor, and the tail
//! commits them. An external configuration service, the *catalog*, decides the order of the members.
//!
//! # Guarantees
//!
//! An acknowledged write is on the disk of every serving member, and survives as long as one of them does.
//! The catalog may remove members until one is left. Reads at any serving member are linearizable, provided
//! that clock drift stays within the configured bound.
//!
//! # Items
//!
//! - To run a member: [`Chain`] and [`Config`] for a fixed group, or [`Managed`] and [`ManagedConfig`] for
//!   one whose membership changes.
//! - To run the catalog's side: [`Controller`], which grants leases and maintains the [`Layout`].
//! - Plumbing that a driver only passes along: [`Message`], [`Record`], [`Timer`] and [`Recovering`].
//! - For simulators: [`invariants`].
//!
//! # Protocol
//!
//! ```text
//!            Forward(entries, watermark)          Forward            Forward
//!   head n1 ───────────────────────────▶ n2 ──────────────▶ tail n3 ─ ─ ─ ─ ─ ▶ n4 syncing
//!      │  ▲ ◀─────────────────────────── │ ◀────────────────  │  ▲ ◀ ─ ─ ─ ─ ─
//!      ▼  │          Ack(commit)         ▼       Ack(commit)  ▼  │      Ack(durable)
//!     disk, durable                     disk                 disk: commit = min(own durable, watermark)
//! ```
//!
//! A member forwards entries without waiting for its disk, so all disks write in parallel. Each `Forward`
//! carries a *watermark*: the index up to which all upstream members are durable. The commit index travels
//! back in acknowledgements, and members apply only committed entries.
//!
//! Logs never conflict, for three reasons. Only one head process creates the entries of an epoch. A serving
//! member's log is a prefix of its predecessor's, because it grows only by what the predecessor sends and a
//! removed member rejoins only at the end of the chain, after syncing. And a restarted member, which may have
//! lost entries that its successors hold, takes no part in any epoch until a layout names its new [`Life`].
//!
//! "Tail" has two meanings here: the last serving member, and the in-memory log since the last checkpoint
//! ([`Tail`]). The documentation uses it only for the member.
//!
//! # References
//!
//! Van Renesse & Schneider, "Chain Replication for Supporting High Throughput and Availability" (OSDI 2004).
//! Reads at every member follow Terrace & Freedman, "Object Storage on CRAQ" (USENIX ATC 2009), and the five
//! member states follow the design notes of 3FS (DeepSeek, 2025). `docs/internals/patterns/chain.md` lists the
//! differences.
//!
//! # Source layout
//!
//! `layout` is the catalog's state, and `config`, `message` and `record` define the data. This file
//! dispatches inputs to `adopt` (new epochs and leases), `head`, `predecessor` (sending), `successor`
//! (receiving), `tail` (committing), `read` and `snapshot`. `recovery` rebuilds a member and `status` exposes
//! its state. `controller` and `managed` add failure detection and membership changes.

mod adopt;
mod config;
mod controller;
mod head;
pub mod invariants;
mod layout;
mod managed;
mod message;
mod predecessor;
mod read;
mod record;
mod recovery;
mod snapshot;
mod status;
mod successor;
mod tail;
mod unapplied;

#[cfg(test)]
mod tests;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Entry, Tail};
use keypact_protocol::{
    Context, Delivery, Input, Lsn, NodeId, Plant, Protocol, RecoveryError, Refusal, Reply, Request,
    RequestId, Sink, planted,
};

use crate::shared::config::Distance;
use crate::shared::snapshot::Transfer;
use predecessor::Successor;
use read::Reads;
use unapplied::Unapplied;

pub use crate::shared::codec::{CHUNK_BYTES_MAX, META_BYTES_MAX};
pub use crate::shared::config::MEMBERS_MAX;
pub use config::{Config, ConfigError, KeysOf};
pub use controller::Controller;
pub use invariants::{ChainInvariants, Violation};
pub use layout::{Event, Layout, Life, Member, MemberState, transition};
pub use managed::{Managed, ManagedConfig};
pub use message::{Body, Message, SnapshotOutcome};
pub use record::Record;
pub use recovery::Recovering;
pub use status::Counters;

/// The node ID that stands for the catalog as a sender or recipient. No member may use it.
pub const CATALOG: NodeId = NodeId(0);

/// The timers of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// Sends a heartbeat to the successor, and retries unanswered entries, snapshot chunks and read queries.
    Heartbeat,
    /// Asks the catalog to renew the lease.
    Renew,
}

/// One member of a chain.
///
/// Invariants: `tail.base <= delivered <= commit <= tail.last`; a serving member's log is a prefix of its
/// predecessor's and has no entry from a later epoch than the member's; only the head has client requests
/// attached to its entries.
#[derive(Debug)]
pub struct Chain {
    config: Config,
    distance: Distance,
    life: Life,
    /// The in-memory log since the last checkpoint.
    tail: Tail,
    disk: Disk,
    /// The highest index known to be committed.
    commit: u64,
    /// The highest index delivered to the host.
    delivered: u64,
    unapplied: Unapplied,
    /// The latest epoch whose layout names this process; 0 if there is none yet.
    epoch: u64,
    /// The layout of `epoch`.
    members: Vec<Member>,
    /// This member's state in the layout of `epoch`.
    state: MemberState,
    predecessor: Option<NodeId>,
    /// The member that entries are forwarded to: the next serving member or, at the tail, the syncing member.
    successor: Option<Successor>,
    /// The last log index when the epoch was adopted. Tails of earlier epochs committed nothing beyond it.
    epoch_start: u64,
    /// The index up to which the log is known to match the predecessor's. For a serving member, the last
    /// index.
    agreed: u64,
    /// The index up to which all upstream members are durable.
    upstream_durable: u64,
    /// Batches from this epoch's predecessor that arrived out of order, keyed by the index that precedes
    /// them.
    reordered: BTreeMap<u64, Vec<Entry>>,
    /// Whether the next flush sends an acknowledgement to the predecessor.
    ack_due: bool,
    /// Whether the next acknowledgement to the predecessor reports missing entries.
    gap: bool,
    /// When the lease expires, on this member's clock; 0 if it has none.
    lease_until_ns: u64,
    /// The time that the monotonic clock has missed. Requests for a lease add it to their time, so that the
    /// grant of an earlier request is shortened too.
    missed_ns: u64,
    reads: Reads,
    /// The snapshot being received, if any.
    incoming: Option<Transfer>,
    /// Whether the host is writing a checkpoint.
    checkpoint_pending: bool,
    /// Whether a checkpoint was requested, to shorten the log or to send as a snapshot.
    compact_wanted: bool,
    /// The size of the host's state, as last reported.
    state_bytes: usize,
    /// The state of the generator that gives each new entry its random seed.
    seed: u64,
    counters: Counters,
}

/// This member's positions in the write-ahead log.
#[derive(Clone, Copy, Debug)]
struct Disk {
    durable: Lsn,
    last_append: Lsn,
    /// The LSN of the latest [`Record::Life`].
    life: Lsn,
    /// Once this record is durable, records older than both it and the in-memory log can be dropped.
    drop_after: Option<Lsn>,
    /// Since when unsynced records have waited without any progress of the disk.
    waiting_since_ns: Option<u64>,
    /// How long a record may take to become durable if the chain's disks are slow, and otherwise 0.
    slow_wait_ns: u64,
}

impl Protocol for Chain {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Timer = Timer;
    type Recovery = Recovering;

    fn begin(config: Config, checkpoint: Option<Bytes>, seed: u64) -> Result<Recovering, RecoveryError> {
        Recovering::begin(config, checkpoint, seed)
    }

    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>) {
        let now_ns = context.now_ns;
        match input {
            Input::Start => self.start(now_ns, out),
            Input::Message { from: CATALOG, message } => self.on_catalog(message, now_ns, out),
            Input::Message { from, message } => self.on_peer(from, message, now_ns, out),
            Input::Request(Request::Propose { id, command }) => self.propose(id, command, context, out),
            Input::Request(Request::Read { id, level }) => self.on_read(id, level, None, now_ns, out),
            Input::Request(Request::ReadKey { id, level, key }) => {
                self.on_read(id, level, Some(key), now_ns, out);
            }
            Input::Timer(Timer::Heartbeat) => self.on_heartbeat_timer(now_ns, out),
            Input::Timer(Timer::Renew) => self.on_renew_timer(now_ns, out),
            Input::Durable(lsn) => self.on_durable(lsn, now_ns, out),
            // The next heartbeat detects anything that was lost with the connection.
            Input::Unreachable(_) => {}
            Input::Snapshot(input) => self.on_snapshot_input(input, now_ns, out),
            Input::Compact => self.compact_wanted = true,
        }
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let waits = self.disk.last_append > self.disk.durable;
        if waits && self.disk.waiting_since_ns.is_none() {
            self.disk.waiting_since_ns = Some(context.now_ns);
        }
        self.flush_forward(out);
        self.flush_ack(out);
        self.flush_query(context.now_ns, out);
        self.flush_checkpoint(out);
    }

    fn assert_invariants(&self) {
        self.tail.assert_invariants();
        let last = self.tail.last();
        assert!(self.tail.base().index <= self.delivered, "a checkpoint covers only delivered entries");
        assert!(self.delivered <= self.commit, "only committed entries are delivered");
        assert!(self.commit <= last.index, "committed entries are in the log");
        assert!(self.agreed <= last.index, "the matched prefix is within the log");
        assert!(self.delivered < last.index || self.unapplied.is_empty(), "no applied entry is dirty");
        let serves = self.state == MemberState::Serving;
        assert!(!serves || self.agreed == last.index, "a serving member's whole log is matched");
        assert!(
            !serves || last.term <= self.epoch || planted(Plant::ChainStaleEpoch),
            "no entry is from a future epoch"
        );
        assert!(serves || self.lease_until_ns == 0, "only a serving member has a lease");
        assert!(serves || self.successor.is_none(), "only a serving member forwards entries");
        assert!(self.epoch > 0 || self.members.is_empty(), "a layout comes with an epoch");
        assert!(self.reordered.len() <= self.config.max_early_frames, "the reorder buffer is bounded");
        self.reads.assert_invariants(self.config.max_pending_reads);
        if let Some(successor) = &self.successor {
            successor.assert_invariants(last.index);
        }
    }
}

impl Chain {
    fn recovered(
        config: Config,
        life: Life,
        tail: Tail,
        unapplied: Unapplied,
        last: Lsn,
        seed: u64,
    ) -> Chain {
        assert!(life.copy > 0 && life.start > 0, "recovery assigns a valid life");
        let base = tail.base().index;
        Chain {
            distance: Distance::default(),
            disk: Disk {
                durable: last,
                last_append: last,
                life: last,
                drop_after: None,
                waiting_since_ns: None,
                slow_wait_ns: 0,
            },
            commit: base,
            delivered: base,
            epoch: 0,
            members: Vec::new(),
            state: MemberState::Offline,
            predecessor: None,
            successor: None,
            epoch_start: 0,
            agreed: base,
            upstream_durable: 0,
            reordered: BTreeMap::new(),
            ack_due: false,
            gap: false,
            lease_until_ns: 0,
            missed_ns: 0,
            reads: Reads::default(),
            incoming: None,
            checkpoint_pending: false,
            compact_wanted: false,
            state_bytes: 0,
            counters: Counters::default(),
            config,
            life,
            tail,
            unapplied,
            seed,
        }
    }

    fn start(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        assert!(self.epoch == 0, "a member starts outside the chain");
        self.write_life(out);
        self.on_heartbeat_timer(now_ns, out);
        self.on_renew_timer(now_ns, out);
    }

    fn on_catalog(&mut self, message: Message, now_ns: u64, out: &mut impl Sink<Self>) {
        if message.group != self.config.group {
            self.counters.refused_strangers += 1;
            return;
        }
        match message.body {
            Body::Assign { members } => self.on_assign(message.epoch, members, now_ns, out),
            Body::Grant { life, sent_ns, lease_ns } => {
                self.on_grant(message.epoch, life, sent_ns, lease_ns, now_ns);
            }
            _ => self.counters.refused_contradictions += 1,
        }
    }

    fn on_peer(&mut self, from: NodeId, message: Message, now_ns: u64, out: &mut impl Sink<Self>) {
        let unknown = !self.config.is_member(from) || from == self.config.id;
        if unknown || message.group != self.config.group {
            self.counters.refused_strangers += 1;
            return;
        }
        if message.epoch != self.epoch {
            if message.epoch < self.epoch {
                self.counters.refused_stale += 1;
            } else {
                // The epoch cannot be adopted until the catalog sends its layout.
                self.counters.refused_ahead += 1;
            }
            if message.epoch > self.epoch || !planted(Plant::ChainStaleEpoch) {
                return;
            }
        }
        let from_predecessor = self.predecessor == Some(from);
        let from_successor = self.successor.as_ref().is_some_and(|successor| successor.id == from);
        match message.body {
            Body::Forward { prev, entries, watermark, commit }
                if from_predecessor || planted(Plant::ChainStaleEpoch) =>
            {
                self.on_forward(prev, entries, watermark, commit, out);
            }
            Body::Ack { received, durable, commit, gap } if from_successor => {
                self.on_ack(received, durable, commit, gap, out);
            }
            Body::Snapshot(chunk) if from_predecessor => self.on_snapshot_chunk(chunk, out),
            Body::SnapshotReply { index, outcome } if from_successor => {
                self.on_snapshot_reply(index, outcome, out);
            }
            Body::Query { round } => self.on_query(from, round, now_ns, out),
            Body::Answer { round, commit } => self.on_answer(from, round, commit, out),
            _ => self.counters.refused_contradictions += 1,
        }
    }

    fn on_durable(&mut self, lsn: Lsn, now_ns: u64, out: &mut impl Sink<Self>) {
        assert!(lsn >= self.disk.durable, "the durable LSN never decreases");
        let own_before = self.own_durable();
        self.disk.durable = lsn;
        self.disk.waiting_since_ns = (self.disk.last_append > lsn).then_some(now_ns);
        self.tail.durable(lsn);
        self.drop_log_if_safe(out);
        // The tail commits according to a syncing member's durable index, so report every advance.
        self.ack_due |= self.own_durable() > own_before && self.state == MemberState::Syncing;
        self.advance_commit(out);
    }

    /// The highest index that is both durable here and known to match the predecessor's log.
    fn own_durable(&self) -> u64 {
        self.tail.durable_index().min(self.agreed)
    }

    fn is_head(&self) -> bool {
        self.state == MemberState::Serving && self.predecessor.is_none()
    }

    fn is_tail(&self) -> bool {
        self.state == MemberState::Serving && self.tail_node() == Some(self.config.id)
    }

    fn serving(&self) -> impl DoubleEndedIterator<Item = NodeId> {
        let serves = |member: &&Member| member.state == MemberState::Serving;
        self.members.iter().filter(serves).map(|member| member.node)
    }

    /// The head in this member's current epoch, or `None` if it knows of no serving member.
    #[must_use]
    pub fn head_node(&self) -> Option<NodeId> {
        self.serving().next()
    }

    /// The tail in this member's current epoch, or `None` if it knows of no serving member.
    #[must_use]
    pub fn tail_node(&self) -> Option<NodeId> {
        self.serving().next_back()
    }

    /// Whether this member holds a lease, and so cannot have been removed from the chain.
    fn has_lease(&self, now_ns: u64) -> bool {
        assert!(
            self.lease_until_ns == 0 || self.state == MemberState::Serving,
            "only a serving member has a lease"
        );
        now_ns < self.lease_until_ns || planted(Plant::ChainServesPastLease)
    }

    /// Raises the commit index to `index`, if that is higher, and delivers the newly committed entries.
    fn commit_to(&mut self, index: u64, out: &mut impl Sink<Self>) {
        if index > self.commit {
            assert!(index <= self.agreed, "only matched entries are committed");
            self.commit = index;
            self.ack_due |= self.state == MemberState::Serving && self.predecessor.is_some();
            self.deliver(out);
        }
    }

    /// Delivers committed entries to the host, unless a snapshot is replacing the host's state.
    fn deliver(&mut self, out: &mut impl Sink<Self>) {
        if self.is_installing() {
            return;
        }
        while self.delivered < self.commit {
            self.delivered += 1;
            let request = self.tail.take_request(self.delivered);
            let slot = self.tail.slot(self.delivered).expect("committed entries are in the log");
            let header = slot.entry.header();
            let command = slot.entry.command();
            assert!(header.index == self.delivered, "the log has no gaps");
            self.unapplied.applied(header.index, &command);
            // Early: the entry is durable on every serving member. If this member crashes now, the host's
            // state is lost too, and the member rejoins by syncing.
            let (index, stamp_ms, seed) = (header.index, header.stamp_ms, header.seed);
            out.deliver_early(Delivery { index, stamp_ms, seed, command, request });
        }
    }

    fn append(&mut self, record: Record, out: &mut impl Sink<Self>) -> Lsn {
        let lsn = out.append(record);
        assert!(lsn > self.disk.last_append, "log sequence numbers increase");
        self.disk.last_append = lsn;
        lsn
    }

    fn write_life(&mut self, out: &mut impl Sink<Self>) {
        self.disk.life = self.append(Record::Life(self.life), out);
    }

    /// Rewrites the `Life` record so that older records become obsolete. They are dropped once it is durable.
    fn shorten_log(&mut self, out: &mut impl Sink<Self>) {
        self.write_life(out);
        self.disk.drop_after = Some(self.disk.life);
    }

    fn drop_log_if_safe(&mut self, out: &mut impl Sink<Self>) {
        if let Some(life) = self.disk.drop_after.take_if(|life| *life <= self.disk.durable) {
            let first = self.tail.slot(self.tail.base().index + 1).map_or(life, |slot| slot.lsn);
            out.drop_log_before(first.min(life));
        }
    }

    fn message(&self, body: Body) -> Message {
        Message { group: self.config.group, epoch: self.epoch, body }
    }

    fn refuse(&self, id: RequestId, why: Refusal, out: &mut impl Sink<Self>) {
        // Early: a refusal states that nothing was written, which remains true after a crash.
        out.reply_early(Reply::Refused { id, why });
    }

    fn is_installing(&self) -> bool {
        self.incoming.as_ref().is_some_and(Transfer::is_installing)
    }
}
