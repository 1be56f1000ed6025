//! The membership, timeouts and limits of a chain.

use alloc::vec::Vec;
use core::fmt;

use keypact_protocol::{GroupId, NodeId};

use crate::shared::config::{self, ns};

/// A function that lists the keys that `command` writes, by calling `mark` with a hash of each. A command
/// that marks no key is assumed to write every key.
pub type KeysOf = fn(command: &[u8], mark: &mut dyn FnMut(u64));

/// The configuration of one member. All fields except `id` must be equal on all members.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's node ID.
    pub id: NodeId,
    /// The group's ID. Messages for other groups are ignored.
    pub group: GroupId,
    /// All members, including this one. The order is irrelevant: the catalog decides the chain order.
    pub members: Vec<NodeId>,
    /// Lists the keys that a command writes, so that reads of other keys need not query the tail.
    pub keys_of: KeysOf,
    /// The interval between heartbeats to the successor, in milliseconds.
    pub heartbeat_ms: u64,
    /// The interval between lease renewal requests, in milliseconds. Use at most a third of the lease
    /// duration.
    pub renew_ms: u64,
    /// How much faster one node's clock may run than another's, in parts per million. A member shortens its
    /// leases by this fraction.
    pub drift_bound_ppm: u64,
    /// The maximum total size of the entries in one message, in bytes. A larger entry is sent alone.
    pub max_append_bytes: usize,
    /// The number of unacknowledged entries at which a member stops forwarding to its successor.
    pub max_inflight_entries: u64,
    /// The maximum number of out-of-order messages that a member buffers.
    pub max_early_frames: usize,
    /// Once a syncing member lags by at most this many committed entries, commits also wait for it.
    pub sync_lag_entries: u64,
    /// The time after which an unanswered snapshot chunk is resent, in milliseconds.
    pub resend_ms: u64,
    /// The time after which a read is refused if the tail has not answered its query, in milliseconds.
    pub read_timeout_ms: u64,
    /// The maximum number of reads waiting for the tail's answer. Further reads are refused.
    pub max_pending_reads: usize,
    /// A member whose disk makes no progress for this many milliseconds stops renewing its lease, so that the
    /// other serving members can continue without it.
    pub disk_hang_ms: u64,
    /// The maximum size of the in-memory log, in bytes. Proposals that do not fit are refused.
    pub tail_limit_bytes: usize,
    /// The minimum size of the in-memory log, in bytes, that triggers a checkpoint. See
    /// [`Chain::weigh_state`](super::Chain::weigh_state).
    pub checkpoint_after_bytes: usize,
    /// The maximum size of a command, in bytes.
    pub max_command_bytes: usize,
}

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// No member, more than [`MEMBERS_MAX`](super::MEMBERS_MAX), or one that has the catalog's number.
    Members,
    /// A member is listed twice.
    DuplicateMember,
    /// `id` is not in `members`.
    NotAMember,
    /// A timeout or limit that must be positive is zero.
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
            ConfigError::Members => "a chain needs 1 to 16 members, and node ID 0 is reserved",
            ConfigError::DuplicateMember => "a member is listed twice",
            ConfigError::NotAMember => "this node is not a member",
            ConfigError::Zero => "a timeout or limit is zero",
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

/// The default [`KeysOf`]. It marks no key, so every command is assumed to write every key.
fn every_key(_command: &[u8], _mark: &mut dyn FnMut(u64)) {}

impl Config {
    /// The default configuration for member `id` of `members`.
    ///
    /// Heartbeats are sent every 50 ms and renewals every 100 ms, with a drift bound of 2%. Messages carry up
    /// to 256 KiB, with 4,096 entries in flight and 64 messages buffered out of order. Commits wait for a
    /// syncing member that is within 1,024 entries, and reads time out after 1 s. The in-memory log holds 64
    /// MiB, checkpoints start at 16 MiB, and a command may have 17 MiB.
    #[must_use]
    pub fn new(id: NodeId, group: GroupId, members: Vec<NodeId>) -> Config {
        Config {
            id,
            group,
            members,
            keys_of: every_key,
            heartbeat_ms: config::DEFAULT_HEARTBEAT_MS,
            renew_ms: config::DEFAULT_RENEW_MS,
            drift_bound_ppm: config::DEFAULT_DRIFT_BOUND_PPM,
            max_append_bytes: config::DEFAULT_MAX_APPEND_BYTES,
            max_inflight_entries: config::DEFAULT_MAX_INFLIGHT_ENTRIES,
            max_early_frames: 64,
            sync_lag_entries: 1_024,
            resend_ms: config::DEFAULT_RESEND_MS,
            read_timeout_ms: 1_000,
            max_pending_reads: 4_096,
            disk_hang_ms: 2_000,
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
        if !config::members_allowed(&self.members, super::CATALOG) {
            return Err(ConfigError::Members);
        }
        if config::has_duplicate(&self.members) {
            return Err(ConfigError::DuplicateMember);
        }
        if !self.is_member(self.id) {
            return Err(ConfigError::NotAMember);
        }
        let times =
            [self.heartbeat_ms, self.renew_ms, self.resend_ms, self.read_timeout_ms, self.disk_hang_ms];
        let counts = [self.max_inflight_entries, self.max_pending_reads as u64];
        let limits = [self.max_append_bytes, self.checkpoint_after_bytes, self.max_command_bytes];
        if times.contains(&0) || counts.contains(&0) || limits.contains(&0) {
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

    pub(super) fn read_timeout_ns(&self) -> u64 {
        ns(self.read_timeout_ms)
    }

    pub(super) fn disk_hang_ns(&self) -> u64 {
        ns(self.disk_hang_ms)
    }
}
