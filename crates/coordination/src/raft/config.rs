//! A member's static configuration: initial membership, timeouts and limits.

use alloc::vec::Vec;
use core::fmt;

use keypact_protocol::{Incarnation, NodeId};

/// The maximum number of voters in a group. Every additional pair makes each commit wait for one more disk.
pub const MEMBERS_MAX: usize = 7;

/// A member's static configuration. It must be the same on all initial members, except for `id` and
/// `incarnation`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// This member's node id.
    pub id: NodeId,
    /// The incarnation of this member's data directory.
    pub incarnation: Incarnation,
    /// The voters with which the group was bootstrapped, including this member. Leave it empty on a node that
    /// joins later or returns with a new incarnation. Such a node learns the membership from the leader, and
    /// never votes while its log is empty.
    pub members: Vec<(NodeId, Incarnation)>,
    /// The interval between the leader's heartbeats, in milliseconds. It should be at least one round trip.
    pub heartbeat_ms: u64,
    /// The minimum election timeout, in milliseconds. For this long after contact with a leader, a member
    /// neither campaigns nor grants votes. Leases assume that all members use the same value, so disable
    /// [`Config::lease`] on all of them before a rolling change.
    pub election_timeout_ms: u64,
    /// The maximum random delay added to the election timeout, in milliseconds.
    pub election_jitter_ms: u64,
    /// Whether a member runs a pre-vote before it increments its term (thesis, 9.6). The rules for granting
    /// votes are the same either way. Without pre-vote, a member that returns from a network partition may
    /// depose a healthy leader, and split votes are more likely. [`Config::election_jitter_ms`] must then be
    /// several times the duration of a vote: a round trip plus a sync.
    pub pre_vote: bool,
    /// The maximum difference between two members' clock rates, in parts per million. Leases are shortened by
    /// this fraction. Exceeding it can make lease reads stale, but affects nothing else.
    pub drift_bound_ppm: u64,
    /// Whether the leader serves `ReadLevel::Lease` reads locally under its lease. If `false`, it confirms
    /// them with a majority like linearizable reads.
    pub lease: bool,
    /// The maximum total size of the entries in one append message, in bytes. A larger entry is sent alone.
    pub max_append_bytes: usize,
    /// The maximum number of unacknowledged appends to one peer.
    pub max_inflight: usize,
    /// The leader stops sending to a peer once this many entry bytes are unacknowledged.
    pub max_inflight_bytes: usize,
    /// The maximum batching delay for new entries, in microseconds; 0 disables it. It trades latency for
    /// fewer messages and fewer syncs on the followers.
    ///
    /// While an append to a peer is unacknowledged, new entries wait up to this long, like Nagle's algorithm
    /// with a deadline. Appends are still pipelined if the round trip is longer than the delay.
    ///
    /// After a commit, new entries also wait until as many have arrived as were committed, because clients
    /// that were answered together tend to send their next requests together. That wait lasts at most this
    /// delay plus 20 microseconds per expected entry.
    pub gather_us: u64,
    /// The batching delay for a *spare* peer, in microseconds; 0 disables it. A peer is spare if the leader
    /// and the peers ahead of it already form a majority.
    ///
    /// New entries wait this long after each append to a spare peer, whether or not it was acknowledged. This
    /// makes the extra replica cheap, but delays a commit by up to this long if another peer stops
    /// responding. After three quarters of the delay, the entries are sent by the first flush that has
    /// nothing for the other peers.
    pub spare_us: u64,
    /// The retransmission timeout for appends and snapshot chunks, in milliseconds. It should exceed a round
    /// trip plus a sync.
    pub resend_ms: u64,
    /// The maximum number of reads that await quorum confirmation. Further reads are refused as overloaded.
    pub max_pending_reads: usize,
    /// The maximum size of the log since the last checkpoint, in bytes. Proposals that exceed it are refused.
    /// Recovery reads this much into memory.
    pub tail_limit_bytes: usize,
    /// The minimum size of the log since the last checkpoint, in bytes, that triggers a new checkpoint. See
    /// also [`Raft::weigh_state`](super::Raft::weigh_state).
    pub checkpoint_after_bytes: usize,
    /// A leader steps down, and other members do not campaign, if a write is still not durable after this
    /// many milliseconds. After such a write has ended, a leader temporarily allows twice its duration, up to
    /// eight times this limit.
    pub disk_hang_ms: u64,
    /// The maximum size of a command, in bytes.
    pub max_command_bytes: usize,
}

/// The reason why [`Config::validate`] rejected a configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// More members than [`MEMBERS_MAX`].
    MemberCount,
    /// A node has id 0, which is reserved for [`super::OPERATOR`].
    ReservedId,
    /// A node is listed twice in [`Config::members`].
    DuplicateMember,
    /// [`Config::members`] is not empty, but does not list this node with its incarnation.
    NotAMember,
    /// A timeout or limit that must be positive is zero.
    Zero,
    /// The election timeout is shorter than two heartbeat intervals, so one lost heartbeat would depose a
    /// leader.
    ElectionTimeoutTooShort,
    /// [`Config::drift_bound_ppm`] is 50% or more.
    DriftBoundTooLarge,
    /// [`Config::tail_limit_bytes`] is less than twice [`Config::max_command_bytes`] or twice
    /// [`Config::checkpoint_after_bytes`].
    TailTooSmall,
}

impl ConfigError {
    /// A description of the error, as printed by `Display`.
    #[must_use]
    pub fn what(self) -> &'static str {
        match self {
            ConfigError::MemberCount => "a group has at most 7 members",
            ConfigError::ReservedId => "node 0 is reserved",
            ConfigError::DuplicateMember => "a member is listed twice",
            ConfigError::NotAMember => "this node and incarnation are not among the members",
            ConfigError::Zero => "a timeout or limit is zero",
            ConfigError::ElectionTimeoutTooShort => "the election timeout is shorter than two heartbeats",
            ConfigError::DriftBoundTooLarge => "the clock drift bound must be less than 50%",
            ConfigError::TailTooSmall => {
                "the log limit must be at least twice the largest command and twice the checkpoint threshold"
            }
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.what())
    }
}

impl core::error::Error for ConfigError {}

impl Config {
    /// The default configuration for node `id` in a group bootstrapped with `members`, suited to a single
    /// data centre:
    ///
    /// - heartbeats every 50 ms, an election timeout of 300 to 500 ms, and pre-vote;
    /// - lease reads with a drift bound of 2%;
    /// - appends of up to 256 KiB without a batching delay, and 64 appends or 8 MiB in flight per peer;
    /// - a log of up to 64 MiB, with a checkpoint after 16 MiB;
    /// - commands of up to 17 MiB, enough for a 16 MiB value and its key.
    ///
    /// The incarnation is taken from `members`, or is 0 if `id` is not listed. Nothing is checked until
    /// [`Config::validate`].
    #[must_use]
    pub fn new(id: NodeId, members: Vec<(NodeId, Incarnation)>) -> Config {
        let incarnation = members
            .iter()
            .find(|(member, _)| *member == id)
            .map_or(Incarnation::default(), |(_, incarnation)| *incarnation);
        Config {
            id,
            incarnation,
            members,
            heartbeat_ms: 50,
            election_timeout_ms: 300,
            election_jitter_ms: 200,
            pre_vote: true,
            drift_bound_ppm: 20_000,
            lease: true,
            max_append_bytes: 256 * 1024,
            max_inflight: 64,
            max_inflight_bytes: 8 * 1024 * 1024,
            gather_us: 0,
            spare_us: 0,
            resend_ms: 300,
            max_pending_reads: 65_536,
            tail_limit_bytes: 64 * 1024 * 1024,
            checkpoint_after_bytes: 16 * 1024 * 1024,
            disk_hang_ms: 1_000,
            max_command_bytes: 17 * 1024 * 1024,
        }
    }

    /// Checks that the settings are consistent. Recovery calls it too.
    ///
    /// # Errors
    /// [`ConfigError`] for the first problem found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.members.len() > MEMBERS_MAX {
            return Err(ConfigError::MemberCount);
        }
        if self.id == super::OPERATOR || self.members.iter().any(|(member, _)| *member == super::OPERATOR) {
            return Err(ConfigError::ReservedId);
        }
        for (at, (member, _)) in self.members.iter().enumerate() {
            if self.members[..at].iter().any(|(other, _)| other == member) {
                return Err(ConfigError::DuplicateMember);
            }
        }
        if !self.members.is_empty() && !self.members.contains(&(self.id, self.incarnation)) {
            return Err(ConfigError::NotAMember);
        }
        let times = [self.heartbeat_ms, self.election_jitter_ms, self.resend_ms, self.disk_hang_ms];
        let limits = [
            self.max_append_bytes,
            self.max_inflight,
            self.max_inflight_bytes,
            self.max_pending_reads,
            self.checkpoint_after_bytes,
            self.max_command_bytes,
        ];
        if times.contains(&0) || limits.contains(&0) {
            return Err(ConfigError::Zero);
        }
        if self.election_timeout_ms < self.heartbeat_ms.saturating_mul(2) {
            return Err(ConfigError::ElectionTimeoutTooShort);
        }
        if self.drift_bound_ppm >= 500_000 {
            return Err(ConfigError::DriftBoundTooLarge);
        }
        let need = self.max_command_bytes.max(self.checkpoint_after_bytes).saturating_mul(2);
        if self.tail_limit_bytes < need {
            return Err(ConfigError::TailTooSmall);
        }
        Ok(())
    }

    pub(super) fn heartbeat_ns(&self) -> u64 {
        ns(self.heartbeat_ms)
    }

    pub(super) fn election_timeout_ns(&self) -> u64 {
        ns(self.election_timeout_ms)
    }

    pub(super) fn resend_ns(&self) -> u64 {
        ns(self.resend_ms)
    }

    pub(super) fn gather_ns(&self) -> u64 {
        self.gather_us.saturating_mul(1_000)
    }

    pub(super) fn spare_ns(&self) -> u64 {
        self.spare_us.saturating_mul(1_000)
    }

    pub(super) fn disk_hang_ns(&self) -> u64 {
        ns(self.disk_hang_ms)
    }
}

/// Converts milliseconds to nanoseconds, saturating on overflow.
pub(super) const fn ns(ms: u64) -> u64 {
    ms.saturating_mul(1_000_000)
}
