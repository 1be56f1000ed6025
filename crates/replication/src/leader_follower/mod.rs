//! Leader-follower (primary-backup) replication: one leader orders a group's commands and streams them to its
//! followers. An external configuration service, the *catalog*, appoints the leader and grants its lease.
//!
//! # Guarantees
//!
//! With `acks` = k > 0, a delivered entry is on the disks of the leader and k followers. It is never lost as
//! long as the catalog promotes the most advanced of at least members − k sealed members. With `acks` = 0 the
//! leader's disk suffices, and a failover may lose entries that had not reached the new leader. Every
//! member's log then becomes a prefix of the new leader's again, and lost entries are reported ([`Loss`])
//! before they are truncated.
//!
//! The leader answers linearizable reads while it holds its lease. Any member answers stale reads, with an
//! upper bound on their staleness, and session reads once it has applied the session's write.
//!
//! # Items
//!
//! - To run a member: [`LeaderFollower`] and [`Config`] for a fixed group, or [`Managed`], [`ManagedConfig`]
//!   and [`Durability`] for one whose membership changes.
//! - To run the catalog's side: [`Controller`], which grants leases and maintains the [`Succession`].
//!   [`Loss`] reports what a failover discarded.
//! - Plumbing that a driver only passes along: [`Message`], [`Record`], [`Timer`] and [`Recovering`].
//! - For simulators: [`invariants`].
//!
//! # Protocol
//!
//! ```text
//!                          assigned an epoch that it never led         appointment is durable
//!            ┌──────────┐ ─────────────────────────────▶ ┌───────────┐ ──────────────▶ ┌─────────┐
//!   start ──▶│ follower │                                │ appointed │                 │ leading │◀─┐ grant: serves until
//!            └──────────┘ ◀───────────────────────────── └───────────┘ ◀────────────── └─────────┘──┘ the lease ends
//!                          any newer epoch: seal, assign, another leader's append
//! ```
//!
//! To *seal* a member is to make it durably reject all earlier epochs. Some names call a committed entry
//! *visible*.
//!
//! A restart always ends a leadership. The leader may have lost entries that its followers hold, and leading
//! the same epoch again would create different entries at the same positions. A member with a replaced data
//! directory takes no part in any epoch until the catalog starts a new one.
//!
//! # References
//!
//! Alsberg & Day, "A Principle for Resilient Sharing of Distributed Resources" (1976); Liskov & Cowling,
//! "Viewstamped Replication Revisited" (2012), for what a view change must collect; Gray & Cheriton, "Leases"
//! (1989). `docs/internals/patterns/leader-follower.md` lists the differences.
//!
//! # Source layout
//!
//! `config`, `message` and `record` define the data. This file dispatches inputs to `leader`, `follower` and
//! `snapshot`; `session` and `epochs` implement session reads. `recovery` rebuilds a member and `status`
//! exposes its state. `succession` is the catalog's state and `stored` its encoding. `controller` and
//! `managed` add failure detection, membership changes and relaxed [`Durability`], and `voters`
//! says which members count while the membership changes.

mod config;
mod controller;
mod epochs;
mod follower;
pub mod invariants;
mod leader;
mod managed;
mod message;
mod record;
mod recovery;
mod session;
mod snapshot;
mod status;
mod stored;
mod succession;
mod voters;

#[cfg(test)]
mod tests;

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Entry, Position, Tail};
use keypact_protocol::{
    Context, Delivery, Input, Lsn, NodeId, Plant, Protocol, ReadLevel, RecoveryError, Refusal, Reply,
    Request, RequestId, Sink, planted,
};

use crate::shared::config::Distance;
use epochs::Epochs;
use follower::Append;
use leader::Leader;
use snapshot::Incoming;

pub use crate::shared::codec::{CHUNK_BYTES_MAX, META_BYTES_MAX};
pub use crate::shared::config::MEMBERS_MAX;
pub use config::{Config, ConfigError, Durability};
pub use controller::{Controller, ControllerCounters};
pub use invariants::{LeaderFollowerInvariants, Violation};
pub use managed::{Managed, ManagedConfig};
pub use message::{AppendOutcome, Body, Message, SnapshotOutcome};
pub use record::{HardState, Record};
pub use recovery::Recovering;
pub use status::Counters;
pub use succession::{Blocked, Choice, Extent, Leadership, Loss, Sealing, Succession, SuccessionConfig};
#[doc(hidden)]
pub use voters::survivors_needed;

/// The node ID that stands for the catalog as a sender or recipient. No member may use it.
pub const CATALOG: NodeId = NodeId(0);

/// The timers of a leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// Sends heartbeats to the followers, and retries unanswered probes and snapshot chunks.
    Heartbeat,
    /// Asks the catalog to renew the lease.
    Renew,
}

/// One member of a leader-follower group.
///
/// Invariants: `tail.base <= delivered <= commit <= tail.last`; no entry is from a later epoch than the
/// member's; a leader has recorded its appointment; only a leader has client requests attached to its
/// entries.
#[derive(Debug)]
pub struct LeaderFollower {
    config: Config,
    /// The members whose acknowledgements do not count. Only a [`Managed`] replica has any.
    learners: Vec<NodeId>,
    distance: Distance,
    durability: Durability,
    hard: HardState,
    /// The in-memory log since the last checkpoint.
    tail: Tail,
    disk: Disk,
    /// The highest index known to be committed.
    commit: u64,
    /// The highest index delivered to the host.
    delivered: u64,
    /// The leader's state, if this member was appointed in the current epoch.
    leading: Option<Box<Leader>>,
    /// The leader of the current epoch, if known.
    leader: Option<NodeId>,
    /// The index up to which this log is known to match the current leader's.
    agreed: u64,
    /// Whether this member has applied entries that the leader lacks; see [`AppendOutcome::Diverged`].
    diverged: bool,
    /// The log end for which the catalog recorded the loss in this epoch. A log that ends there may be
    /// truncated.
    noted: Option<Position>,
    /// The epochs of the entries that the checkpoint covers.
    epochs: Epochs,
    /// When this process started, on its own clock.
    started_ns: u64,
    /// Every write acknowledged before this local time is applied here; 0 if no such time is known.
    fresh_ns: u64,
    /// The time that the monotonic clock has missed. Requests for a lease add it to their time, so that the
    /// grant of an earlier request is shortened too.
    missed_ns: u64,
    /// The snapshot being received, if any.
    incoming: Option<Incoming>,
    /// Whether the host is writing a checkpoint.
    checkpoint_pending: bool,
    /// Whether a checkpoint was requested, to shorten the log or to send as a snapshot.
    compact_wanted: bool,
    /// Whether a checkpoint exists, either written here or installed from a snapshot.
    has_checkpoint: bool,
    /// The entries that recovery has compacted, and that the next recovery may find in the log again.
    provisional: core::ops::Range<u64>,
    /// The size of the host's state, as last reported.
    state_bytes: usize,
    /// The state of the generator that gives each new entry its random seed.
    seed: u64,
    /// Identifies this process to the catalog while it waits to be admitted.
    token: u64,
    counters: Counters,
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

impl Protocol for LeaderFollower {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Timer = Timer;
    type Recovery = Recovering;

    fn begin(config: Config, checkpoint: Option<Bytes>, seed: u64) -> Result<Recovering, RecoveryError> {
        Recovering::begin(config, checkpoint, seed)
    }

    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>) {
        match input {
            Input::Start => self.start(context.now_ns, out),
            Input::Message { from: CATALOG, message } => self.on_catalog(message, context, out),
            Input::Message { from, message } => self.on_peer(from, message, context.now_ns, out),
            Input::Request(Request::Propose { id, command }) => self.propose(id, command, context, out),
            Input::Request(Request::Read { id, level } | Request::ReadKey { id, level, .. }) => {
                self.on_read(id, level, context.now_ns, out)
            }
            Input::Timer(Timer::Heartbeat) => self.on_heartbeat_timer(context.now_ns, out),
            Input::Timer(Timer::Renew) => self.on_renew_timer(context.now_ns, out),
            Input::Durable(lsn) => self.on_durable(lsn, context, out),
            Input::Unreachable(peer) => self.on_unreachable(peer),
            Input::Snapshot(input) => self.on_snapshot_input(input, context.now_ns, out),
            Input::Compact => self.compact_wanted = true,
        }
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>) {
        if planted(Plant::LeadsBeforeDurable) {
            self.begin_to_lead_if_durable(context, out);
        }
        if self.durability != Durability::Synced {
            // Commits do not wait for `Input::Durable`, so advance them here.
            self.tail.durable(self.disk.durable);
            self.advance_commit(out);
            self.deliver(out);
        }
        self.flush_appends(context.now_ns, out);
        self.flush_checkpoint(context.now_ns, out);
    }

    fn assert_invariants(&self) {
        self.tail.assert_invariants();
        let last = self.tail.last();
        assert!(self.tail.base().index <= self.delivered, "a checkpoint covers only delivered entries");
        assert!(self.delivered <= self.commit, "only committed entries are delivered");
        assert!(self.commit <= last.index, "committed entries are in the log");
        assert!(self.agreed <= last.index, "the matched prefix is within the log");
        assert!(last.term <= self.hard.epoch, "no entry is from a future epoch");
        assert!(!self.diverged || self.fresh_ns == 0, "a diverged member is not fresh");
        assert!(!self.diverged || self.agreed < self.commit, "divergence is in applied entries");
        assert!(self.fresh_ns == 0 || self.fresh_ns >= self.started_ns, "freshness dates from this process");
        assert!(self.leader != Some(CATALOG), "the catalog is not a member");
        assert!(
            self.disk.durable <= self.disk.last_append || self.disk.drop_after.is_none(),
            "a pending drop has a record"
        );
        match &self.leading {
            Some(leader) => {
                assert!(self.hard.led, "a leader recorded its appointment");
                assert!(self.leader == Some(self.config.id), "a leader names itself as leader");
                assert!(self.incoming.is_none() && !self.diverged, "a leader's log is authoritative");
                leader.assert_invariants(last.index);
            }
            None => assert!(self.leader != Some(self.config.id), "a follower does not follow itself"),
        }
    }
}

impl LeaderFollower {
    fn start(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        assert!(self.leading.is_none(), "a member starts as a follower");
        self.started_ns = now_ns;
        let first_epoch = self.hard.epoch == self.config.epoch;
        if first_epoch && !self.hard.led && self.config.leader == self.config.id {
            self.become_appointed(out);
        } else if first_epoch && self.config.leader != self.config.id {
            self.leader = Some(self.config.leader);
        }
    }

    fn on_catalog(&mut self, message: Message, context: Context, out: &mut impl Sink<Self>) {
        let Message { epoch, body } = message;
        if self.is_unadmitted() {
            return self.request_admission(epoch, &body, out);
        }
        let appoints = matches!(body, Body::Seal | Body::Assign { .. });
        if !appoints && !matches!(body, Body::Grant { .. } | Body::Noted { .. }) {
            self.counters.refused_contradictions += 1;
            return;
        }
        if self.refuses(epoch, appoints, out) {
            return;
        }
        match body {
            Body::Seal => self.on_seal(out),
            Body::Assign { leader, after } => self.on_assign(leader, after, out),
            Body::Grant { sent_ns, lease_ns, allowed } => {
                self.on_grant(sent_ns, lease_ns, allowed, context.now_ns);
            }
            Body::Noted { last, kept } => self.on_noted(last, kept, out),
            _ => unreachable!("other bodies were rejected above"),
        }
    }

    fn on_peer(&mut self, from: NodeId, message: Message, now_ns: u64, out: &mut impl Sink<Self>) {
        if !self.config.is_member(from) || from == self.config.id {
            self.counters.refused_strangers += 1;
            return;
        }
        if self.is_unadmitted() {
            self.counters.refused_outside += 1;
            return;
        }
        let Message { epoch, body } = message;
        let leads = matches!(body, Body::Append { .. } | Body::Snapshot { .. });
        if self.refuses(epoch, leads, out) {
            return;
        }
        if leads && !self.follow(from) {
            return;
        }
        if let Some(peer) = self.leading.as_mut().and_then(|leader| leader.peer_mut(from)) {
            peer.last_contact_ns = now_ns;
        }
        match body {
            Body::Append { prev, entries, commit, echo_ns } => {
                self.on_append(from, Append { prev, entries, commit, echo_ns }, now_ns, out);
            }
            Body::Snapshot { log_end, chunk } => self.on_snapshot_chunk(from, log_end, chunk, out),
            Body::AppendReply { outcome, sent_ns } => self.on_append_reply(from, outcome, sent_ns, out),
            Body::SnapshotReply { index, outcome } => self.on_snapshot_reply(from, index, outcome, out),
            Body::Seal
            | Body::Sealed { .. }
            | Body::Assign { .. }
            | Body::Tail { .. }
            | Body::Noted { .. }
            | Body::Renew { .. }
            | Body::Resigned
            | Body::Replaced { .. }
            | Body::Admit { .. }
            | Body::Grant { .. } => {
                self.counters.refused_contradictions += 1;
            }
        }
    }

    /// Whether this member started with a replaced data directory and has not been admitted yet. It has
    /// forgotten which epochs it sealed and led, so it might otherwise acknowledge a deposed leader or lead
    /// an epoch twice.
    fn is_unadmitted(&self) -> bool {
        self.hard.epoch == 0
    }

    /// Handles a catalog message before admission. An `Admit` with this process's token admits the member;
    /// anything else is answered with `Replaced`.
    fn request_admission(&mut self, epoch: u64, body: &Body, out: &mut impl Sink<Self>) {
        assert!(self.tail.last() == Position::default(), "an unadmitted member has no entries");
        if epoch > 0 && *body == (Body::Admit { token: self.token }) {
            self.counters.let_in += 1;
            self.adopt_epoch(epoch, out);
            return self.on_seal(out);
        }
        self.send_catalog(Body::Replaced { token: self.token }, out);
    }

    /// Whether to ignore a message from `epoch`. A newer epoch is adopted if `brings_epoch` is set, and
    /// otherwise ignored too.
    fn refuses(&mut self, epoch: u64, brings_epoch: bool, out: &mut impl Sink<Self>) -> bool {
        if epoch < self.hard.epoch {
            self.counters.refused_stale += 1;
            return true;
        }
        if epoch > self.hard.epoch {
            if !brings_epoch {
                self.counters.refused_contradictions += 1;
                return true;
            }
            self.adopt_epoch(epoch, out);
        }
        assert!(epoch == self.hard.epoch, "the epochs now match");
        false
    }

    /// Moves to a newer epoch, whose leader is not yet known. This seals all earlier epochs.
    fn adopt_epoch(&mut self, epoch: u64, out: &mut impl Sink<Self>) {
        assert!(epoch > self.hard.epoch, "epochs never decrease");
        if self.leading.is_some() {
            self.step_down(out);
        }
        self.leader = None;
        self.agreed = 0;
        self.diverged = false;
        self.noted = None;
        if !self.is_installing() {
            self.incoming = None;
        }
        self.write_hard(HardState { epoch, led: false }, out);
    }

    /// Accepts `from` as the leader of the current epoch. Returns false if the epoch already has another
    /// leader.
    fn follow(&mut self, from: NodeId) -> bool {
        if self.leading.is_some() || self.hard.led || self.leader.is_some_and(|leader| leader != from) {
            self.counters.refused_contradictions += 1;
            return false;
        }
        self.leader = Some(from);
        true
    }

    fn on_seal(&mut self, out: &mut impl Sink<Self>) {
        if self.hard.led {
            // The catalog seals before it assigns, so this message was delayed.
            self.counters.refused_contradictions += 1;
            return;
        }
        if self.is_installing() {
            // A snapshot may replace the log at any moment. The catalog retries.
            return;
        }
        let last = self.tail.last();
        // The gate holds this until the epoch and the reported log are durable.
        self.send_catalog(Body::Sealed { last, visible: self.commit }, out);
    }

    fn on_assign(&mut self, leader: NodeId, after: Position, out: &mut impl Sink<Self>) {
        if leader != self.config.id {
            if !self.config.is_member(leader) || !self.follow(leader) {
                self.counters.refused_contradictions += 1;
            } else if self.tail.last().term < self.hard.epoch && self.commit > after.index {
                // All of its entries are from older epochs, and it has applied some that the new leader's log
                // lacks.
                self.mark_diverged();
            }
            self.report_divergence(out);
        } else if self.leading.is_none() && self.hard.led {
            // It led this epoch before a restart. The catalog need not wait for the lease, which only the
            // previous process could use.
            self.counters.refused_to_lead_again += 1;
            self.send_catalog(Body::Resigned, out);
        } else if self.leading.is_none() && !self.is_installing() {
            if !self.truncate_to(after) {
                self.counters.refused_to_lead_diverged += 1;
                return;
            }
            self.become_appointed(out);
        }
    }

    /// Truncates the in-memory log to end at `after`; the epoch's first entry later replaces the suffix on
    /// disk. Returns false, and changes nothing, if the log lacks that position or later entries are
    /// committed here.
    fn truncate_to(&mut self, after: Position) -> bool {
        let last = self.tail.last();
        if last == after || planted(Plant::PromotesUnsealed) {
            return true;
        }
        if self.tail.term_at(after.index) != Some(after.term) || self.commit > after.index {
            return false;
        }
        assert!(after.index < last.index, "the position precedes the log's end");
        self.counters.truncated_entries += last.index - after.index;
        self.tail.truncate_from(after.index + 1);
        true
    }

    fn on_durable(&mut self, lsn: Lsn, context: Context, out: &mut impl Sink<Self>) {
        assert!(lsn >= self.disk.durable, "the durable LSN never decreases");
        self.disk.durable = lsn;
        self.tail.durable(lsn);
        self.drop_log_if_safe(out);
        self.begin_to_lead_if_durable(context, out);
        self.advance_commit(out);
        self.install_if_durable(out);
        self.deliver(out);
    }

    fn on_read(&mut self, id: RequestId, level: ReadLevel, now_ns: u64, out: &mut impl Sink<Self>) {
        if level == ReadLevel::Stale {
            if self.diverged {
                self.counters.refused_diverged += 1;
                return self.refuse(id, Refusal::NotLeader { leader: self.leader }, out);
            }
            // Early: a stale read accepts any state.
            return out.reply_early(Reply::ReadFrom { id, index: 0 });
        }
        if let ReadLevel::Session { epoch, index } = level {
            return self.on_session_read(id, epoch, index, out);
        }
        match self.serves(now_ns) {
            // Everything that earlier leaders committed precedes the epoch's first entry. Early: the read
            // waits for committed entries, which a crash here cannot undo.
            Ok(epoch_start) => {
                self.counters.lease_reads += 1;
                out.reply_early(Reply::ReadFrom { id, index: self.commit.max(epoch_start) });
            }
            Err(why) => self.refuse(id, why, out),
        }
    }

    /// Delivers committed entries to the host, unless a snapshot is replacing the host's state.
    ///
    /// While a checkpoint is due, delivery stops at the locally durable index. If other members' disks are
    /// faster, the delivered index would otherwise stay ahead of what a checkpoint may cover.
    fn deliver(&mut self, out: &mut impl Sink<Self>) {
        if self.is_installing() {
            return;
        }
        let end =
            if self.wants_checkpoint() { self.commit.min(self.tail.durable_index()) } else { self.commit };
        while self.delivered < end {
            self.delivered += 1;
            let request = self.tail.take_request(self.delivered);
            let slot = self.tail.slot(self.delivered).expect("committed entries are in the log");
            let header = slot.entry.header();
            // Early: the entry has as many copies as the policy requires. If this member crashes now, the
            // host's state is lost too, and the entry is delivered again once its commit is known.
            out.deliver_early(Delivery {
                index: header.index,
                stamp_ms: header.stamp_ms,
                seed: header.seed,
                command: slot.entry.command(),
                request,
            });
        }
    }

    fn append(&mut self, record: Record, out: &mut impl Sink<Self>) -> Lsn {
        let lsn = out.append(record);
        assert!(lsn > self.disk.last_append, "log sequence numbers increase");
        self.disk.last_append = lsn;
        lsn
    }

    fn append_entry(&mut self, entry: Entry, request: Option<RequestId>, out: &mut impl Sink<Self>) {
        let lsn = match self.durability {
            Durability::Unlogged => self.disk.last_append,
            Durability::Synced | Durability::Deferred => self.append(Record::Entry(entry.clone()), out),
        };
        self.tail.append(entry, lsn, request);
    }

    fn write_hard(&mut self, hard: HardState, out: &mut impl Sink<Self>) {
        assert!(
            hard.epoch > self.hard.epoch || hard.led >= self.hard.led,
            "`led` is never reset in an epoch"
        );
        self.hard = hard;
        self.disk.hard = self.append(Record::HardState(hard), out);
    }

    /// Rewrites the hard state so that older records become obsolete. They are dropped once it is durable.
    fn shorten_log(&mut self, out: &mut impl Sink<Self>) {
        self.write_hard(self.hard, out);
        self.disk.drop_after = Some(self.disk.hard);
    }

    fn drop_log_if_safe(&mut self, out: &mut impl Sink<Self>) {
        if let Some(hard) = self.disk.drop_after.take_if(|hard| *hard <= self.disk.durable) {
            let first = self.tail.slot(self.tail.base().index + 1).map_or(hard, |slot| slot.lsn);
            out.drop_log_before(first.min(hard));
        }
    }

    fn message(&self, body: Body) -> Message {
        Message { epoch: self.hard.epoch, body }
    }

    fn send_catalog(&self, body: Body, out: &mut impl Sink<Self>) {
        out.send(CATALOG, self.message(body));
    }

    fn refuse(&self, id: RequestId, why: Refusal, out: &mut impl Sink<Self>) {
        // Early: a refusal states that nothing was written, which remains true after a crash.
        out.reply_early(Reply::Refused { id, why });
    }

    fn is_installing(&self) -> bool {
        self.incoming.as_ref().is_some_and(Incoming::is_installing)
    }
}
