//! Why a member stops, and why a request fails.

use keypact_protocol::{DecodeError, RecoveryError};
use keypact_storage::StorageError;

/// Any error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A member cannot start or has stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The settings are invalid, or do not match the directory.
    #[error("{0}")]
    Config(String),
    /// The member's address cannot be bound.
    #[error("cannot listen on {0}: {1}")]
    Listen(String, #[source] std::io::Error),
    /// The disk failed, or its contents are damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The protocol rejected its log or checkpoint.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// The directory was written by another protocol.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// [`crate::StateMachine::restore`] failed.
    #[error("cannot restore a snapshot: {0}")]
    Restore(#[source] BoxError),
    /// The member stopped after an earlier error or a panic.
    #[error("the member has stopped")]
    Stopped,
}

/// A proposal or read failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// No leader accepted the request in time. Not applied.
    #[error("not applied: no leader accepted the request in time")]
    Unavailable,
    /// The command exceeds [`crate::RaftConfig::max_command_bytes`]. Not applied.
    #[error("not applied: the command is too large")]
    TooLarge,
    /// The member has stopped; [`crate::Replica::stop`] returns the reason. Not applied.
    #[error("not applied: the member has stopped")]
    Stopped,
    /// The command was sent to a leader, but its result is unknown. It takes effect at most once.
    #[error("uncertain: the command may or may not be applied")]
    Uncertain,
}
