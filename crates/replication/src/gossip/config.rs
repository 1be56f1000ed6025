//! The timeouts and limits of a replica.

use core::fmt;

use keypact_protocol::{GroupId, Incarnation, NodeId};

use super::View;

/// The maximum number of members in a view.
pub const MEMBERS_MAX: usize = 16_384;
/// The maximum number of forgotten spans in a view, and of spent replica IDs in a report.
pub const FORGETS_MAX: usize = 4_096;
/// The number of most recent forgotten spans that a view still lists after all members have dropped them, so
/// that sessions that saw those events can still be served.
pub const FORGETS_KEPT: usize = 1_024;
/// The maximum number of parts in a transfer.
pub const PARTS_MAX: u32 = 1 << 20;
/// The maximum number of deltas in one message.
pub const DELTAS_MAX: usize = 4_096;

/// The configuration of one replica. All fields except `id` and `folder` must be equal on all replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// This replica's node ID.
    pub id: NodeId,
    /// The group's ID. Messages for other groups are ignored.
    pub group: GroupId,
    /// The incarnation of the node's data directory. Increase it whenever the directory is lost and replaced.
    pub folder: Incarnation,
    /// The group's initial view. A replica that it lists with a matching `folder` is an initial member, and
    /// serves immediately.
    pub first_view: View,
    /// The number of random peers that receive a digest in each round.
    pub fan_out: usize,
    /// The interval between rounds while there are changes, in milliseconds.
    pub interval_ms: u64,
    /// The longest interval between rounds, in milliseconds. Each round without changes doubles the interval
    /// up to this limit.
    pub idle_interval_ms: u64,
    /// The interval between reports to the catalog, in milliseconds. 0 disables reports, for a fixed
    /// membership.
    pub report_ms: u64,
    /// The number of random peers to which a new write is pushed immediately. If `acks` is positive, writes
    /// go to at least that many peers plus a few spares.
    pub push_to: usize,
    /// The maximum size of the deltas in one message, in bytes. A larger delta is sent alone.
    pub budget_bytes: usize,
    /// The size of the cache of recent deltas, in bytes. A peer that lacks only cached deltas needs no
    /// transfer.
    pub recent_bytes_max: usize,
    /// The maximum number of concurrent outgoing transfers.
    pub transfers_max: usize,
    /// The maximum size of a transfer in either direction, in bytes. This limits the size of a state that is
    /// not [streamed](super::Replicated::STREAMED).
    pub transfer_bytes_max: usize,
    /// The time after which an inactive transfer is abandoned, in milliseconds.
    pub transfer_timeout_ms: u64,
    /// How many non-draining peers must have a write on disk before it is acknowledged.
    pub acks: usize,
    /// The time after which a write without enough acknowledgements is answered as uncertain, in
    /// milliseconds.
    pub ack_timeout_ms: u64,
    /// The maximum number of changes held back while writes await acknowledgements. Local writes are refused
    /// once the queue is half full.
    pub held_max: usize,
    /// The maximum size of a command, in bytes.
    pub max_command_bytes: usize,
    /// The number of bytes logged since the last checkpoint that triggers the next one.
    pub checkpoint_after_bytes: usize,
    /// How far a peer's timestamp may be ahead of the local wall clock and still advance the hybrid clock, in
    /// milliseconds.
    pub drift_max_ms: u64,
}

/// Why a [`Config`] is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigError {
    /// The first view has no member, more than [`MEMBERS_MAX`], or one with the catalog's ID.
    Members,
    /// A timeout or limit that must be positive is zero.
    Zero,
    /// `fan_out` is zero.
    NoFanOut,
    /// `acks` exceeds the number of other members in the first view.
    TooManyAcks,
    /// `idle_interval_ms` is less than `interval_ms`.
    IdleBelowInterval,
}

impl ConfigError {
    /// A one-line description of the error.
    #[must_use]
    pub fn what(self) -> &'static str {
        match self {
            ConfigError::Members => "the first view needs 1 to 16,384 members, and node ID 0 is reserved",
            ConfigError::Zero => "a timeout or limit is zero",
            ConfigError::NoFanOut => "fan_out must be at least 1",
            ConfigError::TooManyAcks => "acks exceeds the number of other replicas",
            ConfigError::IdleBelowInterval => "idle_interval_ms is less than interval_ms",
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
    /// The default configuration for replica `id` of a group that starts with `first_view`.
    ///
    /// A round contacts one peer every 100 ms, slowing to 1 s when idle, and reports are sent every 100 ms. A
    /// write is pushed to one peer and needs no acknowledgement. Messages carry up to 64 KiB, the cache holds
    /// 1 MiB, and 4 transfers of up to 256 MiB may run at once. A command may have 16 MiB, a checkpoint
    /// follows 16 MiB of log, and timestamps may be 5 s ahead.
    #[must_use]
    pub fn new(id: NodeId, group: GroupId, first_view: View) -> Config {
        Config {
            id,
            group,
            folder: Incarnation(0),
            first_view,
            fan_out: 1,
            interval_ms: 100,
            idle_interval_ms: 1_000,
            report_ms: 100,
            push_to: 1,
            budget_bytes: 64 * 1024,
            recent_bytes_max: 1024 * 1024,
            transfers_max: 4,
            transfer_bytes_max: 256 * 1024 * 1024,
            transfer_timeout_ms: 2_000,
            acks: 0,
            ack_timeout_ms: 1_000,
            held_max: 4_096,
            max_command_bytes: 16 * 1024 * 1024,
            checkpoint_after_bytes: 16 * 1024 * 1024,
            drift_max_ms: 5_000,
        }
    }

    /// Checks that the configuration is valid.
    ///
    /// # Errors
    /// Returns the first [`ConfigError`] that applies.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let count = self.first_view.members.len();
        if count == 0 || count > MEMBERS_MAX || self.first_view.row(super::CATALOG).is_some() {
            return Err(ConfigError::Members);
        }
        let times = [self.interval_ms, self.transfer_timeout_ms, self.ack_timeout_ms];
        let limits = [
            self.budget_bytes,
            self.transfers_max,
            self.transfer_bytes_max,
            self.held_max,
            self.max_command_bytes,
            self.checkpoint_after_bytes,
        ];
        if times.contains(&0) || limits.contains(&0) {
            return Err(ConfigError::Zero);
        }
        if self.fan_out == 0 {
            return Err(ConfigError::NoFanOut);
        }
        if self.acks >= count {
            return Err(ConfigError::TooManyAcks);
        }
        if self.idle_interval_ms < self.interval_ms {
            return Err(ConfigError::IdleBelowInterval);
        }
        Ok(())
    }
}

/// Converts milliseconds to nanoseconds.
pub(super) const fn ns(ms: u64) -> u64 {
    ms.saturating_mul(1_000_000)
}
