//! Why a node does not start, or stopped. Each text says what to do.

use std::io;

use keypact_node::{ConfigError, StartError};
use keypact_storage::StorageError;

/// Why [`crate::run`] or [`crate::init`] gave up. Unless said otherwise nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The settings contradict each other.
    #[error("invalid settings: {0}")]
    Config(#[from] ConfigError),
    /// A bound contradicts another, or what the disk or the protocol can do.
    #[error("invalid limits: {what}")]
    Limits {
        /// Which, and what would be right.
        what: &'static str,
    },
    /// Built with known bugs in it, for the simulator.
    #[error("this binary was built with injected bugs (feature `plant`) and cannot serve data")]
    Planted,
    /// An address is neither `ip:port` nor a name that means one here.
    #[error(
        "cannot resolve {address} ({use_for}): {source}; use IP:PORT or a HOST:PORT that this machine can resolve"
    )]
    Address {
        /// As it was given.
        address: String,
        /// What was to listen there.
        use_for: &'static str,
        /// Why not.
        source: io::Error,
    },
    /// Somebody else has the port, or the machine has no such address.
    #[error("cannot listen on {address} ({use_for}): {source}; {}", what_to_do(source))]
    Bind {
        /// The address.
        address: String,
        /// What was to listen there.
        use_for: &'static str,
        /// Why not.
        source: io::Error,
    },
    /// The loopback rule.
    #[error(
        "{address} ({use_for}) can be reached from other machines, and {missing}: set one, or bind to 127.0.0.1"
    )]
    Exposed {
        /// The address.
        address: String,
        /// What was to listen there.
        use_for: &'static str,
        /// What is missing for that.
        missing: &'static str,
    },
    /// The folder was never initialised.
    #[error("{folder} holds no node: run `keypact init` or `keypact up`, or pass --bootstrap or --join")]
    NotInitialised {
        /// The folder.
        folder: String,
    },
    /// The folder's identity can't be read as one.
    #[error(
        "the identity in {folder} is invalid ({what}): restore the file, or rejoin with an empty data directory"
    )]
    Identity {
        /// The folder.
        folder: String,
        /// What is wrong.
        what: String,
    },
    /// The disk. Damage names file and offset; a failed write or sync ended the node without any further acknowledgement.
    #[error("{0}")]
    Storage(#[from] StorageError),
    /// What the disk kept makes no sense.
    #[error(
        "the log in {folder} cannot be replayed: {source}; keep a copy of the directory and report this, or rejoin with an empty one"
    )]
    Recovery {
        /// The folder.
        folder: String,
        /// What contradicts what.
        source: StartError,
    },
    /// The operating system refused a thread, a clock or the runtime.
    #[error("cannot {operation}: {source}")]
    System {
        /// What was tried.
        operation: &'static str,
        /// Why not.
        source: io::Error,
    },
    /// A task of the node panicked: a bug.
    #[error("the {task} task panicked and the node stopped; this is a bug, please report the output above")]
    Panicked {
        /// Which.
        task: &'static str,
    },
}

const KEEP_SERVING: &str = "keep serving";
const SERVE_COLD_VALUES: &str = "serve the values on disk";
const STAY_IN_CLUSTER: &str = "stay in the cluster";

impl ServeError {
    /// A replica cannot apply its log or has diverged. This enum is exhaustive, so the case has no variant of its own.
    pub(crate) fn replica_failed(reason: &str) -> ServeError {
        ServeError::System {
            operation: KEEP_SERVING,
            source: io::Error::new(io::ErrorKind::InvalidData, reason),
        }
    }

    /// A gateway was removed, or may have been.
    pub(crate) fn detached(reason: &str) -> ServeError {
        ServeError::System {
            operation: STAY_IN_CLUSTER,
            source: io::Error::new(io::ErrorKind::NotConnected, reason),
        }
    }

    pub(crate) fn spill_failed(reason: &str) -> ServeError {
        ServeError::System {
            operation: SERVE_COLD_VALUES,
            source: io::Error::new(io::ErrorKind::InvalidData, reason),
        }
    }

    /// Whether the node has stopped because a spill file was unreadable. Its durable files are not affected, so it can start again.
    #[doc(hidden)]
    #[must_use]
    pub fn is_spill_failure(&self) -> bool {
        matches!(self, ServeError::System { operation: SERVE_COLD_VALUES, .. })
    }

    /// Whether one of the node's files is corrupt or missing.
    #[doc(hidden)]
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, ServeError::Storage(StorageError::Damaged { .. }))
    }

    /// Whether a gateway has stopped because it must join its cluster again.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        matches!(self, ServeError::System { operation: STAY_IN_CLUSTER, .. })
    }

    /// Exit code for a process that ends with this: 2 for what the operator can set right before the next start, 3 for the disk,
    /// 70 (`EX_SOFTWARE`) for a bug.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            ServeError::Storage(StorageError::Locked { .. }) => 2,
            ServeError::Storage(_) | ServeError::Recovery { .. } | ServeError::Identity { .. } => 3,
            ServeError::System { operation: KEEP_SERVING | SERVE_COLD_VALUES, .. } => 3,
            ServeError::Panicked { .. } => 70,
            _ => 2,
        }
    }
}

fn what_to_do(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::AddrNotAvailable => {
            "this machine has no such address: configure 0.0.0.0 or one of its addresses"
        }
        io::ErrorKind::PermissionDenied => "ports below 1024 need privileges: choose a higher one",
        _ => "stop the process that uses the port, or choose another one",
    }
}
