//! The configuration of a member.

use alloc::vec::Vec;
use core::fmt;

use keypact_protocol::{Incarnation, NodeId};

use crate::clock::ReplicaId;

/// The maximum number of nodes that can ever broadcast in one group.
pub const SENDERS_MAX: usize = 1_024;

/// The configuration of one member. `C` is the configuration type of the underlying log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config<C> {
    /// This member's node ID.
    pub id: NodeId,
    /// The nodes that may broadcast. Submissions from other nodes are ignored.
    pub members: Vec<NodeId>,
    /// The configuration of the underlying log.
    pub log: C,
    /// The maximum number of this member's undelivered messages. Further broadcasts are refused.
    pub window: usize,
    /// The time without a delivery after which this member resubmits its messages, in milliseconds.
    pub resend_ms: u64,
    /// The maximum size of the items in one submission, in bytes. A larger item is sent alone.
    pub max_batch_bytes: usize,
    /// The maximum size of a broadcast's payload, in bytes. The log must accept commands that are
    /// [`super::ITEM_BYTES_MAX`] longer.
    pub max_body_bytes: usize,
}

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// There is no member, more than [`SENDERS_MAX`], or one that is listed twice.
    Members,
    /// `id` is not in `members`.
    NotAMember,
    /// A member's node ID is 0 or needs more than 48 bits.
    Identity,
    /// A limit or an interval is 0.
    Zero,
}

impl ConfigError {
    /// A one-line description of the error.
    #[must_use]
    pub fn what(self) -> &'static str {
        match self {
            ConfigError::Members => "a group needs 1 to 1,024 distinct members",
            ConfigError::NotAMember => "this node is not a member",
            ConfigError::Identity => "node IDs must be above 0 and fit in 48 bits",
            ConfigError::Zero => "a limit or an interval is 0",
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.what())
    }
}

impl core::error::Error for ConfigError {}

impl<C> Config<C> {
    /// The default configuration for member `id` of `members`, over a log configured by `log`: a window of
    /// 4,096 messages, resubmission after 200 ms, batches of 256 KiB and payloads of up to 15 MiB.
    #[must_use]
    pub fn new(id: NodeId, members: Vec<NodeId>, log: C) -> Config<C> {
        Config {
            id,
            members,
            log,
            window: 4_096,
            resend_ms: 200,
            max_batch_bytes: 256 * 1024,
            max_body_bytes: 15 * 1024 * 1024,
        }
    }

    /// Checks that this layer's settings are valid. The log validates its own.
    ///
    /// # Errors
    /// Returns the first [`ConfigError`] that applies.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let twice = (1..self.members.len()).any(|at| self.members[..at].contains(&self.members[at]));
        if self.members.is_empty() || self.members.len() > SENDERS_MAX || twice {
            return Err(ConfigError::Members);
        }
        if !self.members.contains(&self.id) {
            return Err(ConfigError::NotAMember);
        }
        if self.members.iter().any(|member| stream_of(*member).is_none()) {
            return Err(ConfigError::Identity);
        }
        if [self.window, self.max_batch_bytes, self.max_body_bytes].contains(&0) || self.resend_ms == 0 {
            return Err(ConfigError::Zero);
        }
        Ok(())
    }
}

/// The ID of a node's stream, or `None` if the node ID is invalid. It is the same across restarts, because
/// the log holds the node's message count.
pub(super) fn stream_of(node: NodeId) -> Option<ReplicaId> {
    ReplicaId::of_life(node, Incarnation(0)).filter(|_| node > NodeId(0))
}
