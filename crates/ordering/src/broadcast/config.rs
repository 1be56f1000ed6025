//! The configuration of a member.

use alloc::vec::Vec;
use core::fmt;

use keypact_protocol::{Incarnation, NodeId};

use crate::clock::ReplicaId;

/// The maximum number of members in a group.
pub const MEMBERS_MAX: usize = 256;
/// The maximum number of streams that a member tracks; each incarnation of each sender is one stream. At the
/// limit, a member refuses messages that would add a stream, including its own. A message also depends on at
/// most this many streams.
pub const STREAMS_MAX: usize = crate::envelope::STREAMS_LIMIT;

/// The configuration of one member. `members`, `window` and `max_body_bytes` should be equal on all members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// This member's node ID.
    pub id: NodeId,
    /// The incarnation of the node's data directory, below 2^16. Increase it after losing the directory: each
    /// incarnation is a new stream, numbered from 1.
    pub incarnation: Incarnation,
    /// The members of the group's first view.
    pub members: Vec<NodeId>,
    /// Whether this member joins an existing group. It then starts from another member's clock
    /// ([`super::Body::Welcome`]), and skips earlier messages.
    pub joins: bool,
    /// The base of the status interval, in milliseconds. Status messages are sent every 2 × this while there
    /// is traffic, slowing to 16 × when the group is idle.
    pub status_ms: u64,
    /// The time after which an unanswered request for missing messages is repeated, in milliseconds.
    pub resend_ms: u64,
    /// The maximum number of this member's messages that some peer may still lack. Further broadcasts are
    /// refused.
    pub window: u64,
    /// The maximum number of received messages buffered until their dependencies arrive. Further ones are
    /// dropped and requested again.
    pub held_back_max: usize,
    /// The maximum size of the envelopes in one network message, in bytes. A larger envelope is sent alone.
    pub max_batch_bytes: usize,
    /// The maximum size of a broadcast's payload, in bytes.
    pub max_body_bytes: usize,
    /// The number of bytes logged since the last checkpoint that triggers the next one.
    pub checkpoint_after_bytes: usize,
}

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// There is no member, more than [`MEMBERS_MAX`], or one with the catalog's ID, 0.
    Members,
    /// A member is listed twice.
    DuplicateMember,
    /// `id` is not in `members`, and `joins` is false.
    NotAMember,
    /// The node ID needs more than 48 bits, or the incarnation more than 16.
    Identity,
    /// A limit or an interval is 0.
    Zero,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ConfigError::Members => "a group needs 1 to 256 members, and node ID 0 is reserved",
            ConfigError::DuplicateMember => "a member is listed twice",
            ConfigError::NotAMember => "this node is not a member and is not joining",
            ConfigError::Identity => "the node ID must fit in 48 bits and the incarnation in 16",
            ConfigError::Zero => "a limit or an interval is 0",
        })
    }
}

impl core::error::Error for ConfigError {}

impl Config {
    /// The default configuration for initial member `id` of `members`, in incarnation 1.
    ///
    /// The status base is 50 ms and requests are repeated after 100 ms. The window and the hold-back buffer
    /// hold 4,096 messages each. Batches carry up to 256 KiB, a payload may have 16 MiB, and a checkpoint
    /// follows 8 MiB of log.
    #[must_use]
    pub fn new(id: NodeId, members: Vec<NodeId>) -> Config {
        Config {
            id,
            incarnation: Incarnation(1),
            members,
            joins: false,
            status_ms: 50,
            resend_ms: 100,
            window: 4_096,
            held_back_max: 4_096,
            max_batch_bytes: 256 * 1024,
            max_body_bytes: 16 * 1024 * 1024,
            checkpoint_after_bytes: 8 * 1024 * 1024,
        }
    }

    /// Checks that the configuration is valid.
    ///
    /// # Errors
    /// Returns the first [`ConfigError`] that applies.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if !super::View::is_sound(&self.members) {
            let twice = (1..self.members.len()).any(|at| self.members[..at].contains(&self.members[at]));
            return Err(if twice { ConfigError::DuplicateMember } else { ConfigError::Members });
        }
        if !self.joins && !self.members.contains(&self.id) {
            return Err(ConfigError::NotAMember);
        }
        if ReplicaId::of_life(self.id, self.incarnation).is_none() {
            return Err(ConfigError::Identity);
        }
        let limits =
            [self.held_back_max, self.max_batch_bytes, self.max_body_bytes, self.checkpoint_after_bytes];
        if limits.contains(&0) || [self.status_ms, self.resend_ms, self.window].contains(&0) {
            return Err(ConfigError::Zero);
        }
        Ok(())
    }

    pub(super) fn resend_ns(&self) -> u64 {
        self.resend_ms.saturating_mul(1_000_000)
    }
}
