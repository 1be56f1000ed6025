//! Raft consensus. One leader at a time orders a group's commands, and a command is committed once it is
//! durable on a majority.
//!
//! *Guarantees.* All members deliver the same commands in the same order, without gaps. A delivered command
//! is never lost while a majority of the members keep their disks. A linearizable read observes every command
//! that was delivered anywhere before the read began.
//!
//! *Sources.* "Paper" refers to Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"
//! (2014), and "thesis" to Ongaro, "Consensus: Bridging Theory and Practice" (2014). `docs/internals/patterns/raft.md`
//! lists the differences.
//!
//! ```text
//!             election timeout          pre-vote quorum           vote quorum
//!  ┌──────────┐ ──────────▶ ┌───────────────┐ ──────▶ ┌───────────┐ ──────▶ ┌────────┐
//!  │ follower │             │ pre-candidate │         │ candidate │         │ leader │
//!  └──────────┘ ◀────────── └───────────────┘ ◀────── └───────────┘         └────────┘
//!        ▲    leader contact,                 timeout       │ leader contact,    │
//!        │    higher term                                   │ higher term        │
//!        └──────────────────────────────────────────────────┴────────────────────┘
//!                        higher term, quorum lost, disk hung, commits stalled, removed
//! ```
//!
//! # Main items
//!
//! - Run a member: [`Raft`], [`Config`].
//! - Change the membership: [`Change`], [`ChangeRefusal`], [`Membership`], [`Member`], [`Seat`],
//!   [`OPERATOR`].
//! - Monitor a member: [`Role`], [`PeerStatus`], [`Counters`], [`Divergence`].
//!
//! # Plumbing
//!
//! The host transports [`Message`]s, stores [`Record`]s, schedules [`Timer`]s and replays records into
//! [`Recovering`], without inspecting them. It builds a [`Body`] only for administrative requests.
//! [`invariants`] is for simulators.
//!
//! # Reading the source
//!
//! Start with `config`, `message`, `record` and the dispatch in this module. The roles are in `candidate`,
//! `follower` and `leader`; log replication in `replication`, `group_commit` and `overlap`; reads in `read` and
//! `lease`; storage in `disk`, `checkpoint`, `snapshot` and `recovery`; reconfiguration and leadership transfer in
//! `membership` and `change`. `stall`, `quiesce`, `distance` and `divergence` are extensions, and `status`
//! has the accessors.

mod candidate;
mod change;
mod checkpoint;
mod config;
mod disk;
mod distance;
mod divergence;
mod follower;
mod group_commit;
pub mod invariants;
mod leader;
mod lease;
mod membership;
mod memory;
mod message;
mod overlap;
mod quiesce;
mod read;
mod record;
mod recovery;
mod replication;
mod rng;
mod shared_pacing;
mod snapshot;
mod stall;
mod status;

#[cfg(test)]
mod tests;

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::{Kind, Position, Tail};
use keypact_protocol::{
    Context, Input, Lsn, NodeId, Plant, Protocol, RecoveryError, Refusal, Reply, Request, Sink, planted,
};

use candidate::Ballot;
use checkpoint::Checkpoint;
use disk::Disk;
use distance::Extension;
use leader::Leader;
use membership::Active;
use quiesce::Quiescence;
use rng::Rng;
use snapshot::Incoming;
use stall::{Allowance, Lag};

pub use config::{Config, ConfigError, MEMBERS_MAX};
#[doc(hidden)]
pub use distance::{Distances, Promise};
pub use divergence::Divergence;
pub use invariants::{RaftInvariants, Violation};
#[doc(hidden)]
pub use membership::majority;
pub use membership::{Change, ChangeRefusal, LEARNERS_MAX, Member, Membership, Seat};
pub use message::{AppendOutcome, Body, CHUNK_BYTES_MAX, META_BYTES_MAX, Message, SnapshotOutcome};
pub use record::{HardState, Record};
pub use recovery::Recovering;
pub use replication::ProgressState;
pub use status::{Counters, PeerStatus, Role};

/// The reserved sender id for administrative requests. The host passes a [`Body::Change`] or
/// [`Body::Transfer`] as a message from this id, and Raft sends the [`Body::Answer`] to it.
pub const OPERATOR: NodeId = NodeId(0);

/// The timers of a Raft member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// A member that is not the leader checks its election timeout, and campaigns if it has expired.
    Election,
    /// The leader sends heartbeats, and checks that it still has a quorum and a working disk.
    Heartbeat,
    /// The batching delay for new entries has expired ([`Config::gather_us`], [`Config::spare_us`]).
    Gather,
}

/// The state machine of one member of a Raft group. Create it with [`Protocol::begin`] and drive it with
/// [`Protocol::handle`] and [`Protocol::flush`].
///
/// Invariants:
///
/// - `checkpoint <= tail.base <= delivered <= commit <= tail.last`.
/// - The current term is at least the last entry's term.
/// - A leader has durably voted for itself.
/// - Only a leader's uncommitted entries have pending requests.
#[derive(Debug)]
pub struct Raft {
    config: Config,
    /// Configurations with the indices of their entries, oldest first: the one in effect at the tail's base,
    /// then every one in the tail. The last is in effect whether or not it is committed (paper, section 6).
    memberships: Vec<(u64, Membership)>,
    /// The configuration in effect.
    active: Active,
    rng: Rng,
    /// The current term and vote, which may not be durable yet.
    hard: HardState,
    /// The log entries in memory.
    tail: Tail,
    disk: Disk,
    /// The highest index known to be durable on a majority.
    commit: u64,
    /// The highest index delivered to the host.
    delivered: u64,
    state: RoleState,
    /// The leader of the current term, if known.
    leader: Option<NodeId>,
    /// When this member last received a message from a current leader, or else when it started.
    last_contact_ns: u64,
    /// The current randomized election timeout.
    timeout_ns: u64,
    /// The earliest time at which this member may campaign.
    election_due_ns: u64,
    /// How often the term has risen since this member last knew a leader.
    leaderless_terms: u32,
    /// The snapshot that is being received.
    incoming: Option<Incoming>,
    checkpoint: Checkpoint,
    /// The index up to which every member is known to have the log on disk.
    shared_index: u64,
    /// The recovered log does not lead up to the checkpoint, so a [`Record::Reset`] must invalidate it before
    /// anything else is appended.
    needs_reset_record: bool,
    /// The temporary extension of timeouts for large entries.
    allowance: Allowance,
    distances: Distances,
    extension: Extension,
    lag: Lag,
    quiescence: Quiescence,
    /// Set if the leader contradicted a committed entry, after which all inputs are ignored.
    divergence: Option<Divergence>,
    commit_stalls: u64,
    counters: Counters,
}

/// The member's role, with the state specific to that role.
#[derive(Debug)]
enum RoleState {
    Follower,
    PreCandidate(Ballot),
    Candidate(Ballot),
    Leader(Box<Leader>),
}

/// The reason why a leader steps down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StepDown {
    NewerTerm,
    NoQuorum,
    DiskHangs,
    CommitStalled,
    Removed,
}

impl Protocol for Raft {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Timer = Timer;
    type Recovery = Recovering;

    fn begin(config: Config, checkpoint: Option<Bytes>, seed: u64) -> Result<Recovering, RecoveryError> {
        Recovering::begin(config, checkpoint, seed)
    }

    fn handle(&mut self, input: Input<Raft>, context: Context, out: &mut impl Sink<Raft>) {
        if self.divergence.is_some() {
            return;
        }
        if self.is_quiesced() {
            self.wake_for(&input, context.now_ns, out);
        }
        match input {
            // The timer fired in the same batch that cancelled it.
            Input::Timer(Timer::Election) if self.is_quiesced() => {}
            Input::Start => self.start(context.now_ns, out),
            Input::Message { from: OPERATOR, message } => self.on_operator(message.body, context, out),
            Input::Message { from, message } => self.on_message(from, message, context, out),
            Input::Request(Request::Propose { id, command }) => self.propose(id, command, context, out),
            Input::Request(Request::Read { id, level } | Request::ReadKey { id, level, .. }) => {
                self.on_read(id, level, context.now_ns, out)
            }
            Input::Timer(Timer::Election) => self.on_election_timer(context.now_ns, out),
            Input::Timer(Timer::Heartbeat) => self.on_heartbeat_timer(context.now_ns, out),
            // The following flush sends the delayed entries.
            Input::Timer(Timer::Gather) => self.on_gather_timer(context.now_ns),
            Input::Durable(lsn) => self.on_durable(lsn, context, out),
            Input::Unreachable(peer) => self.on_unreachable(peer, context.now_ns, out),
            Input::Snapshot(input) => self.on_snapshot_input(input, context.now_ns, out),
            Input::Compact => self.checkpoint.wanted = true,
        }
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Raft>) {
        if self.divergence.is_some() {
            return;
        }
        if self.delivered < self.commit {
            self.deliver(out);
        }
        self.record_commit(context.now_ns, out);
        self.flush_change(context, out);
        self.flush_leader(context.now_ns, out);
        self.flush_checkpoint(context.now_ns, out);
        self.flush_tail(context.now_ns);
    }

    fn assert_invariants(&self) {
        self.tail.assert_invariants();
        let last = self.tail.last();
        assert!(self.delivered <= self.commit, "only committed entries are delivered");
        assert!(self.commit <= last.index, "the commit index is within the log");
        assert!(last.term <= self.hard.term, "no entry is ahead of the current term");
        self.assert_log();
        self.disk.assert_invariants();
        self.assert_membership();
        match &self.state {
            RoleState::Follower => {
                assert!(self.leader != Some(self.config.id), "a follower is not its own leader");
            }
            RoleState::PreCandidate(ballot) => {
                assert!(self.leader.is_none(), "a pre-candidate has no leader");
                ballot.assert_invariants(&self.active);
            }
            RoleState::Candidate(ballot) => {
                assert!(self.leader.is_none(), "a candidate has no leader");
                assert!(self.hard.voted_for == Some(self.config.id), "a candidate votes for itself");
                ballot.assert_invariants(&self.active);
            }
            RoleState::Leader(leader) => {
                assert!(self.leader == Some(self.config.id), "a leader records itself as leader");
                assert!(self.hard.voted_for == Some(self.config.id), "a leader voted for itself");
                assert!(self.incoming.is_none(), "a leader receives no snapshot");
                leader.assert_invariants(last.index);
                assert!(
                    leader.peers.len() + usize::from(self.active.own.is_some())
                        == self.active.membership.members().len(),
                    "a leader tracks the progress of every other member"
                );
            }
        }
    }
}

impl Raft {
    /// Filters a peer's message by sender and term, then dispatches it.
    fn on_message(&mut self, from: NodeId, message: Message, context: Context, out: &mut impl Sink<Raft>) {
        if !self.accepts_sender(from, &message) {
            self.counters.refused_strangers += 1;
            return;
        }
        let now_ns = context.now_ns;
        let Message { term, incarnation, body } = message;
        // Vote requests are handled before their term is adopted, so that a disconnected or removed member
        // cannot raise the term of a member that has a live leader (thesis, 4.2.3).
        match body {
            Body::PreVote { next_term, last } => return self.on_pre_vote(from, next_term, last, now_ns, out),
            Body::Vote { last, transfer } => {
                let candidate = (from, incarnation);
                return self.on_vote(candidate, term, last, transfer, now_ns, out);
            }
            // A member that grants a pre-vote may be in an older term. The reply itself names the term that
            // it is about.
            Body::PreVoteReply { next_term, granted } if term <= self.hard.term => {
                return self.on_pre_vote_reply(from, next_term, granted, now_ns, out);
            }
            _ => {}
        }
        if term < self.hard.term {
            return self.on_stale(from, &body, out);
        }
        if term > self.hard.term {
            self.adopt_term(term, now_ns, out);
        }
        assert!(term == self.hard.term, "the terms are now equal");
        match body {
            Body::PreVote { .. } | Body::Vote { .. } => unreachable!("handled above"),
            // Its only effect was to raise the term above.
            Body::PreVoteReply { .. } => {}
            Body::VoteReply { granted, candidate } => {
                self.on_vote_reply(from, granted, candidate, context, out);
            }
            Body::Append { prev, entries, commit, shared, round } => {
                let round = self.accept_extension(round);
                if self.follow(from, now_ns, out) {
                    self.shared_index = shared;
                    self.on_append(from, prev, entries, commit, round, now_ns, out);
                }
            }
            Body::Heartbeat { commit, round } => {
                let round = self.accept_extension(round);
                if self.follow(from, now_ns, out) {
                    self.on_heartbeat(from, commit, round, now_ns, out);
                }
            }
            Body::Snapshot { chunk } => {
                if self.follow(from, now_ns, out) {
                    self.on_snapshot_chunk(from, chunk, out);
                }
            }
            Body::AppendReply { round, outcome } => self.on_append_reply(from, round, outcome, now_ns, out),
            Body::HeartbeatReply { round } => self.on_heartbeat_reply(from, round, now_ns, out),
            Body::SnapshotReply { index, outcome } => {
                self.on_snapshot_reply(from, index, outcome, now_ns, out);
            }
            Body::TimeoutNow => self.on_timeout_now(from, now_ns, out),
            Body::Change(_) | Body::Transfer { .. } | Body::Answer(_) => {
                self.counters.refused_contradictions += 1;
            }
        }
    }

    /// Whether to process a message from this sender. Replies count towards quorums, so they must come from a
    /// member with the configured incarnation. Requests are accepted from any node except a superseded
    /// incarnation, because a lagging member may not yet know that the leader or candidate has joined
    /// (thesis, 4.1).
    fn accepts_sender(&self, from: NodeId, message: &Message) -> bool {
        match self.active.membership.member(from) {
            _ if from == self.config.id => false,
            Some(member) if member.incarnation == message.incarnation => true,
            Some(_) if planted(Plant::LostDiskVotes) => true,
            Some(member) => message.incarnation > member.incarnation && message.body.is_request(),
            None => message.body.is_request(),
        }
    }

    /// Rejects a message from an older term. A stale leader is sent the current term. Otherwise a member that
    /// once raised its term could ignore forever a leader that all others follow.
    fn on_stale(&mut self, from: NodeId, body: &Body, out: &mut impl Sink<Raft>) {
        self.counters.refused_stale += 1;
        if matches!(body, Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot { .. }) {
            let reply = self.message(Body::HeartbeatReply { round: 0 });
            out.send(from, reply);
        }
    }

    /// Handles a completed sync, which may advance a leader's commit index or complete a candidate's own
    /// vote.
    fn on_durable(&mut self, lsn: Lsn, context: Context, out: &mut impl Sink<Raft>) {
        self.disk.durable(lsn, context.now_ns, self.config.disk_hang_ns());
        self.tail.durable(lsn);
        self.drop_log_if_safe(out);
        match &self.state {
            RoleState::Leader(_) => self.advance_commit(out),
            RoleState::Candidate(_) => self.count_own_vote(context, out),
            RoleState::Follower | RoleState::PreCandidate(_) => {}
        }
    }

    /// Delivers newly committed entries to the host. Delivery pauses while a snapshot is being installed,
    /// because the snapshot would overwrite their effects.
    fn deliver(&mut self, out: &mut impl Sink<Raft>) {
        if self.is_installing() {
            return;
        }
        while self.delivered < self.commit {
            self.delivered += 1;
            let request = self.tail.take_request(self.delivered);
            let slot = self.tail.slot(self.delivered).expect("committed entries are in the tail");
            let header = slot.entry.header();
            let bytes = slot.entry.len_bytes();
            // Early: the entry is durable on a majority. A crash also discards the host's state, and the
            // entry is delivered again once this member relearns that it is committed.
            out.deliver_early(keypact_protocol::Delivery {
                index: header.index,
                stamp_ms: header.stamp_ms,
                seed: header.seed,
                command: if header.kind == Kind::Command { slot.entry.command() } else { Bytes::new() },
                request,
            });
            self.count_delivered(bytes);
        }
    }

    /// Wraps `body` with this member's term and incarnation.
    fn message(&self, body: Body) -> Message {
        Message { term: self.hard.term, incarnation: self.config.incarnation, body }
    }

    /// Tells the host that request `id` was rejected without effect.
    fn refuse(&self, id: keypact_protocol::RequestId, why: Refusal, out: &mut impl Sink<Raft>) {
        // Early: a refusal states that nothing was written, which remains true after a crash.
        out.reply_early(Reply::Refused { id, why });
    }

    fn is_leader(&self) -> bool {
        matches!(self.state, RoleState::Leader(_))
    }

    /// Whether the host is replacing its state with a completely received snapshot.
    fn is_installing(&self) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| incoming.is_installing())
    }

    /// Whether a log that ends at `last` is at least as up to date as this member's (paper, 5.4.1).
    fn is_up_to_date(&self, last: Position) -> bool {
        let own = self.tail.last();
        (last.term, last.index) >= (own.term, own.index)
    }
}
