//! The membership, timeouts and limits of a leader-follower group.

use alloc::vec::Vec;
use core::fmt;

use keypact_protocol::NodeId;

use crate::shared::config::{self, ns};

/// The configuration of one member. All fields except `id` and `founder` must be equal on all members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// This member's node ID.
    pub id: NodeId,
    /// Whether this member still has its original data directory. Set it to false after replacing a lost one:
    /// the member then takes no part in any epoch until the catalog admits it.
    pub founder: bool,
    /// All members, including this one.
    pub members: Vec<NodeId>,
    /// How many followers must have an entry on disk before it commits. With 0, the leader's disk suffices.
    pub acks: usize,
    /// The group's first epoch, at least 1.
    pub epoch: u64,
    /// The leader of the first epoch.
    pub leader: NodeId,
    /// The interval between the leader's heartbeats, in milliseconds.
    pub heartbeat_ms: u64,
    /// The interval between lease renewal requests, in milliseconds. Use at most a third of the lease
    /// duration.
    pub renew_ms: u64,
    /// How much faster one node's clock may run than another's, in parts per million. A leader shortens its
    /// leases by this fraction.
    pub drift_bound_ppm: u64,
    /// The maximum total size of the entries in one message, in bytes. A larger entry is sent alone.
    pub max_append_bytes: usize,
    /// The number of unacknowledged entries at which the leader stops sending to a follower.
    pub max_inflight_entries: u64,
    /// The maximum total size, in bytes, of the entries that a member includes in a loss report. Further
    /// entries are only counted.
    pub loss_list_bytes: usize,
    /// The time after which an unanswered snapshot chunk is resent, in milliseconds.
    pub resend_ms: u64,
    /// The maximum size of the in-memory log, in bytes. Proposals that do not fit are refused.
    pub tail_limit_bytes: usize,
    /// The minimum size of the in-memory log, in bytes, that triggers a checkpoint. See
    /// [`LeaderFollower::weigh_state`](super::LeaderFollower::weigh_state).
    pub checkpoint_after_bytes: usize,
    /// The maximum size of a command, in bytes.
    pub max_command_bytes: usize,
}

/// When a member's copy of an entry counts towards a commit. Epoch changes are always synced before they take
/// effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Durability {
    /// A copy counts once the entry is synced to disk.
    Synced,
    /// A copy counts before it is synced. The entry is appended to the write-ahead log, and the driver syncs
    /// it later.
    Deferred,
    /// A copy counts as soon as it is in memory. The entry is not logged, so a restart returns to the last
    /// checkpoint.
    Unlogged,
}

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// No member, more than [`MEMBERS_MAX`](super::MEMBERS_MAX), or one that has the catalog's number.
    Members,
    /// A member is listed twice.
    DuplicateMember,
    /// `id` or `leader` is not in `members`.
    NotAMember,
    /// `acks` exceeds the number of followers.
    TooManyAcks,
    /// `epoch`, or a timeout or limit that must be positive, is zero.
    Zero,
    /// `drift_bound_ppm` is 500,000 (50%) or more.
    DriftBoundTooLarge,
    /// `tail_limit_bytes` is less than twice `max_command_bytes` or twice `checkpoint_after_bytes`.
    TailTooSmall,
}

impl ConfigError {
    /// A one-line description of the error.
    #[must_use]
    pub fn what(self) -> &'static str {
        match self {
            ConfigError::Members => "a group needs 1 to 16 members, and node ID 0 is reserved",
            ConfigError::DuplicateMember => "a member is listed twice",
            ConfigError::NotAMember => "this node or the first leader is not a member",
            ConfigError::TooManyAcks => "acks exceeds the number of followers",
            ConfigError::Zero => "a timeout, a limit or the first epoch is zero",
            ConfigError::DriftBoundTooLarge => "the drift bound must be below 50%",
            ConfigError::TailTooSmall => {
                "tail_limit_bytes must be at least twice max_command_bytes and checkpoint_after_bytes"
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
    /// The default configuration for member `id` of `members`, the first of which leads epoch 1.
    ///
    /// Heartbeats are sent every 50 ms and renewals every 100 ms, with a drift bound of 2%. Messages carry up
    /// to 256 KiB, with 4,096 entries in flight, and a loss report lists up to 64 KiB. The in-memory log
    /// holds 64 MiB, checkpoints start at 16 MiB, and a command may have 17 MiB.
    #[must_use]
    pub fn new(id: NodeId, members: Vec<NodeId>, acks: usize) -> Config {
        let leader = members.first().copied().unwrap_or_default();
        Config {
            id,
            founder: true,
            members,
            acks,
            epoch: 1,
            leader,
            heartbeat_ms: config::DEFAULT_HEARTBEAT_MS,
            renew_ms: config::DEFAULT_RENEW_MS,
            drift_bound_ppm: config::DEFAULT_DRIFT_BOUND_PPM,
            max_append_bytes: config::DEFAULT_MAX_APPEND_BYTES,
            max_inflight_entries: config::DEFAULT_MAX_INFLIGHT_ENTRIES,
            loss_list_bytes: 64 * 1024,
            resend_ms: config::DEFAULT_RESEND_MS,
            tail_limit_bytes: config::DEFAULT_TAIL_LIMIT_BYTES,
            checkpoint_after_bytes: config::DEFAULT_CHECKPOINT_AFTER_BYTES,
            max_command_bytes: config::DEFAULT_MAX_COMMAND_BYTES,
        }
    }

    /// Checks that the configuration is valid.
    ///
    /// # Errors
    /// Returns the first [`ConfigError`] that applies.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let count = self.members.len();
        if !config::members_allowed(&self.members, super::CATALOG) {
            return Err(ConfigError::Members);
        }
        if config::has_duplicate(&self.members) {
            return Err(ConfigError::DuplicateMember);
        }
        if !self.is_member(self.id) || !self.is_member(self.leader) {
            return Err(ConfigError::NotAMember);
        }
        if self.acks >= count {
            return Err(ConfigError::TooManyAcks);
        }
        let times = [self.epoch, self.heartbeat_ms, self.renew_ms, self.resend_ms, self.max_inflight_entries];
        let limits = [self.max_append_bytes, self.checkpoint_after_bytes, self.max_command_bytes];
        if times.contains(&0) || limits.contains(&0) {
            return Err(ConfigError::Zero);
        }
        if self.drift_bound_ppm >= config::DRIFT_LIMIT_PPM {
            return Err(ConfigError::DriftBoundTooLarge);
        }
        if self.tail_limit_bytes < config::min_tail_bytes(self.max_command_bytes, self.checkpoint_after_bytes)
        {
            return Err(ConfigError::TailTooSmall);
        }
        assert!(self.max_command_bytes <= self.tail_limit_bytes / 2, "any two commands fit in the log");
        assert!(self.acks < count && count <= super::MEMBERS_MAX, "acks counts only followers");
        Ok(())
    }

    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.members.contains(&node)
    }

    pub(super) fn heartbeat_ns(&self) -> u64 {
        ns(self.heartbeat_ms)
    }

    pub(super) fn renew_ns(&self) -> u64 {
        ns(self.renew_ms)
    }

    pub(super) fn resend_ns(&self) -> u64 {
        ns(self.resend_ms)
    }
}
