//! The membership, timeouts and limits of a group.

use alloc::vec::Vec;
use core::fmt;

use keypact_protocol::NodeId;

use super::CATALOG;

/// The maximum number of members in a group.
pub const MEMBERS_MAX: usize = 32;

/// The configuration of one member. All fields except `id` must be equal on all members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// This member's node ID. A member that lost its disk must not return under the same ID, because a
    /// majority would count it as never having held anything.
    pub id: NodeId,
    /// All members, including this one. The membership is fixed.
    pub members: Vec<NodeId>,
    /// The interval between the sequencer's heartbeats, in milliseconds.
    pub heartbeat_ms: u64,
    /// The time after which unacknowledged entries or snapshot chunks are resent, in milliseconds.
    pub resend_ms: u64,
    /// The maximum total size of the entries in one message, in bytes. A larger entry is sent alone.
    pub max_batch_bytes: usize,
    /// The maximum number of unacknowledged entries in flight to one member.
    pub max_inflight: u64,
    /// The maximum size of a command, in bytes.
    pub max_command_bytes: usize,
    /// The size of the in-memory log, in bytes, at which the sequencer refuses proposals.
    pub log_limit_bytes: usize,
    /// The size of the in-memory log, in bytes, above which a checkpoint is due.
    pub checkpoint_after_bytes: usize,
}

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// There is no member, more than [`MEMBERS_MAX`], or one with the catalog's ID, 0.
    Members,
    /// A member is listed twice.
    DuplicateMember,
    /// `id` is not in `members`.
    NotAMember,
    /// A timeout or limit that must be positive is zero.
    Zero,
    /// `log_limit_bytes` is less than twice `checkpoint_after_bytes`.
    LogTooSmall,
}

impl ConfigError {
    /// A one-line description of the error.
    #[must_use]
    pub fn what(self) -> &'static str {
        match self {
            ConfigError::Members => "a group needs 1 to 32 members, and node ID 0 is reserved",
            ConfigError::DuplicateMember => "a member is listed twice",
            ConfigError::NotAMember => "this node is not a member",
            ConfigError::Zero => "a timeout or limit is zero",
            ConfigError::LogTooSmall => "log_limit_bytes must be at least twice checkpoint_after_bytes",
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
    /// The default configuration for member `id` of `members`, suitable for one data centre.
    ///
    /// Heartbeats are sent every 50 ms, with retransmission after 200 ms. Messages carry up to 256 KiB, with
    /// 4,096 entries in flight. The in-memory log holds 64 MiB, checkpoints start at 16 MiB, and a command
    /// may have 16 MiB.
    #[must_use]
    pub fn new(id: NodeId, members: Vec<NodeId>) -> Config {
        Config {
            id,
            members,
            heartbeat_ms: 50,
            resend_ms: 200,
            max_batch_bytes: 256 * 1024,
            max_inflight: 4_096,
            max_command_bytes: 16 * 1024 * 1024,
            log_limit_bytes: 64 * 1024 * 1024,
            checkpoint_after_bytes: 16 * 1024 * 1024,
        }
    }

    /// Checks that the configuration is valid.
    ///
    /// # Errors
    /// Returns the first [`ConfigError`] that applies.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.members.is_empty() || self.members.len() > MEMBERS_MAX || self.members.contains(&CATALOG) {
            return Err(ConfigError::Members);
        }
        if (1..self.members.len()).any(|at| self.members[..at].contains(&self.members[at])) {
            return Err(ConfigError::DuplicateMember);
        }
        if !self.members.contains(&self.id) {
            return Err(ConfigError::NotAMember);
        }
        let times = [self.heartbeat_ms, self.resend_ms, self.max_inflight];
        let limits = [self.max_batch_bytes, self.max_command_bytes, self.checkpoint_after_bytes];
        if times.contains(&0) || limits.contains(&0) {
            return Err(ConfigError::Zero);
        }
        if self.log_limit_bytes / 2 < self.checkpoint_after_bytes {
            return Err(ConfigError::LogTooSmall);
        }
        Ok(())
    }

    /// The size of a majority of the members. Any two majorities intersect.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.members.len() / 2 + 1
    }

    pub(super) fn others(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().filter(|member| *member != self.id)
    }

    pub(super) fn heartbeat_ns(&self) -> u64 {
        self.heartbeat_ms.saturating_mul(1_000_000)
    }

    pub(super) fn resend_ns(&self) -> u64 {
        self.resend_ms.saturating_mul(1_000_000)
    }
}
