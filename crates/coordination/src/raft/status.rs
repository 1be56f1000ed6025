//! Read-only access to a member's state, for status reports, metrics and the simulator's checks.

use keypact_log::{Position, Tail};
use keypact_protocol::NodeId;

use super::replication::Progress;
use super::{Config, HardState, Membership, ProgressState, Raft, RoleState, Seat};

/// A member's current role in leader election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Follows a leader or waits for one. Learners are always followers.
    Follower,
    /// Is collecting pre-votes and has not yet incremented its term.
    PreCandidate,
    /// Has incremented its term and is collecting votes.
    Candidate,
    /// Won the election for the current term, and accepts proposals.
    Leader,
}

/// The leader's view of one peer, returned by [`Raft::peers`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerStatus {
    /// The peer's node id.
    pub id: NodeId,
    /// The peer's role in the active configuration.
    pub seat: Seat,
    /// The number of entries that the leader had one heartbeat ago and the peer still lacks.
    pub missing: u64,
    /// The paper's `matchIndex`: the peer's log durably matches the leader's up to this index.
    pub matched: u64,
    /// The paper's `nextIndex`: the index of the next entry to send.
    pub next: u64,
    /// The replication mode for this peer.
    pub state: ProgressState,
    /// The number of unacknowledged pipelined appends.
    pub inflight: usize,
    /// When the peer last responded, in monotonic nanoseconds. It starts at the election or when the peer was
    /// added.
    pub heard_ns: u64,
}

/// Event counts since this member started, for metrics and the simulator's coverage checks.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counters {
    /// Pre-vote rounds started.
    pub pre_votes: u64,
    /// Elections started, each in a new term.
    pub elections: u64,
    /// Elections won.
    pub leaderships: u64,
    /// Times that this member started following a leader.
    pub leader_changes: u64,
    /// Campaigns postponed because the disk was hung or a snapshot was being installed, and `TimeoutNow`
    /// requests declined.
    pub campaigns_held_back: u64,
    /// Vote requests ignored because of recent contact with a leader.
    pub votes_withheld: u64,
    /// Step-downs after seeing a higher term.
    pub stepped_down_newer_term: u64,
    /// Step-downs after losing contact with a quorum.
    pub stepped_down_no_quorum: u64,
    /// Step-downs because the disk was hung.
    pub stepped_down_disk_hangs: u64,
    /// Step-downs because this leader was removed from the group.
    pub stepped_down_removed: u64,
    /// Joint configurations appended as leader.
    pub joint_configurations: u64,
    /// Non-joint configurations appended as leader: learner changes and the final step of joint consensus.
    pub settled_configurations: u64,
    /// Joint configurations from an earlier term that this member completed as leader.
    pub changes_inherited: u64,
    /// Rollbacks to an earlier configuration, because a configuration entry was truncated.
    pub configurations_undone: u64,
    /// Membership changes and leadership transfers refused.
    pub changes_refused: u64,
    /// `TimeoutNow` messages sent.
    pub transfers_told: u64,
    /// Leadership transfers abandoned after their timeout.
    pub transfers_given_up: u64,
    /// Elections started in response to `TimeoutNow`.
    pub campaigns_by_transfer: u64,
    /// Installed snapshots that changed the configuration.
    pub configurations_by_snapshot: u64,
    /// Messages dropped because the sender is not a member or has the wrong incarnation.
    pub refused_strangers: u64,
    /// Messages rejected because of a stale term.
    pub refused_stale: u64,
    /// Messages dropped because no correct member could have sent them.
    pub refused_contradictions: u64,
    /// Requests refused because the log or the read queue was full, or leadership was being transferred.
    pub refused_overload: u64,
    /// Times that a flush delayed an append to a peer for batching.
    pub appends_gathered: u64,
    /// Appends that this member rejected because the consistency check failed.
    pub conflicts_reported: u64,
    /// Append rejections received as leader.
    pub conflicts_answered: u64,
    /// Times that conflicting entries were truncated in favour of the leader's.
    pub truncations: u64,
    /// Appends accepted only partly, or not at all, because the log was full.
    pub appends_without_room: u64,
    /// Checkpoints requested from the host.
    pub checkpoints: u64,
    /// Checkpoints triggered because a peer needed entries that had been evicted from memory.
    pub forgotten_needed: u64,
    /// Snapshot transfers started as leader.
    pub snapshots_begun: u64,
    /// Snapshot chunks sent.
    pub snapshot_chunks_sent: u64,
    /// Snapshot transfers that a peer acknowledged as installed.
    pub snapshots_sent: u64,
    /// Snapshots installed on this member.
    pub snapshots_installed: u64,
    /// Lease reads served locally under the lease.
    pub lease_reads: u64,
    /// Lease reads that fell back to quorum confirmation.
    pub lease_fallbacks: u64,
    /// Reads served after quorum confirmation (ReadIndex).
    pub index_reads: u64,
}

impl Raft {
    /// The static configuration with which this member was started.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The membership in effect: the latest configuration in this member's log, whether or not it is
    /// committed.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.active.membership
    }

    /// The index of the entry that holds [`Raft::membership`], or of a later checkpoint that includes it; 0
    /// for the initial configuration.
    #[must_use]
    pub fn membership_index(&self) -> u64 {
        self.active.index
    }

    /// This member's role in [`Raft::membership`]; `None` if this incarnation is not a member.
    #[must_use]
    pub fn seat(&self) -> Option<Seat> {
        self.active.own
    }

    /// This member's current role.
    #[must_use]
    pub fn role(&self) -> Role {
        match &self.state {
            RoleState::Follower => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// The current term: the highest that this member has seen.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.hard.term
    }

    /// The leader of the current term, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// When this member last received a message from its leader, in monotonic nanoseconds. Meaningless if
    /// [`Raft::leader`] is `None` or this member.
    #[must_use]
    pub fn leader_heard_ns(&self) -> u64 {
        self.last_contact_ns
    }

    /// The highest index known to be durable on a majority.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.commit
    }

    /// The highest index delivered to the host.
    #[must_use]
    pub fn delivered_index(&self) -> u64 {
        self.delivered
    }

    /// The position of the last log entry, whether or not it is durable.
    #[must_use]
    #[inline]
    pub fn last(&self) -> Position {
        self.tail.last()
    }

    /// The log entries that are still in memory.
    #[must_use]
    pub fn tail(&self) -> &Tail {
        &self.tail
    }

    /// The current term and vote if they are durable; `None` while their record is unsynced.
    #[must_use]
    pub fn durable_hard_state(&self) -> Option<HardState> {
        self.durable_hard()
    }

    /// The index of the first entry of the current term if this member is the leader; otherwise `None`.
    #[must_use]
    pub fn term_start(&self) -> Option<u64> {
        match &self.state {
            RoleState::Leader(leader) => Some(leader.term_start),
            _ => None,
        }
    }

    /// Whether lease reads are enabled and this member holds a valid leader lease at `now_ns`.
    #[must_use]
    pub fn lease_holds(&self, now_ns: u64) -> bool {
        self.config.lease && self.holds_lease(now_ns)
    }

    /// The number of reads that await quorum confirmation; 0 unless this member is the leader.
    #[must_use]
    pub fn pending_reads(&self) -> usize {
        match &self.state {
            RoleState::Leader(leader) => leader.reads.len(),
            _ => 0,
        }
    }

    /// The replication status of every other member; empty unless this member is the leader.
    pub fn peers(&self) -> impl Iterator<Item = PeerStatus> + '_ {
        let peers = match &self.state {
            RoleState::Leader(leader) => leader.peers.as_slice(),
            _ => &[],
        };
        peers.iter().map(|peer: &Progress| PeerStatus {
            id: peer.id(),
            seat: peer.seat(),
            missing: peer.missing(),
            matched: peer.matched(),
            next: peer.next(),
            state: peer.state(),
            inflight: peer.inflight_len(),
            heard_ns: peer.heard_ns(),
        })
    }

    /// Event counts since this member started.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}
