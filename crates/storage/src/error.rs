//! Storage errors. Their messages tell the operator what to do.

use core::fmt;
use std::io;

use keypact_protocol::{GroupId, Lsn};

/// A failure to open, read or write a data directory. Unless a variant says otherwise, it is unknown which
/// writes reached the disk.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// An I/O operation failed. The writer that returned this error is unusable.
    #[error(
        "cannot {operation} {file}: {source}; this node stops writing, and what was not confirmed may be lost: check the disk, then restart"
    )]
    Io {
        /// The operation that failed, such as "sync".
        operation: &'static str,
        /// The path of the affected file.
        file: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The disk is full or a quota is exceeded. The writer that returned this error is unusable.
    #[error(
        "no space left to {operation} {file}: this node stops writing: free space on that disk, then restart"
    )]
    NoSpace {
        /// The operation that failed, such as "write to".
        operation: &'static str,
        /// The path of the affected file.
        file: String,
    },
    /// An earlier write or sync failed; this one was not tried. A failed sync is never retried, because the
    /// operating system may have dropped the pages that it could not write.
    #[error("an earlier write to this disk failed, so nothing more is written: restart the node")]
    Failed,
    /// Stored data is corrupt or missing. Nothing was changed.
    #[error("{0}")]
    Damaged(Box<Damage>),
    /// The directory or file has an unsupported format version. Nothing was changed.
    #[error(
        "{file} has format version {found}, this program reads version {supported}: run the version that wrote it"
    )]
    Version {
        /// The path of the file that holds the version.
        file: String,
        /// The version found.
        found: u32,
        /// The version this program can read.
        supported: u32,
    },
    /// Another process, or another handle in this one, has locked the directory. Nothing was changed.
    #[error("another process{} uses the directory {folder}: stop it, or choose another directory", Pid(*.pid))]
    Locked {
        /// The directory's path.
        folder: String,
        /// The id of the process that holds the lock, if it could be read.
        pid: Option<u32>,
    },
    /// The directory already has an identity, which is written only once. Nothing was changed.
    #[error("{file} exists already: a data directory's identity is written once and never changed")]
    IdentityExists {
        /// The path of the identity file.
        file: String,
    },
    /// The requested checkpoint does not exist, or has been superseded. Nothing was changed.
    #[error("group {group} has no checkpoint {id}: ask for the newest one")]
    NoCheckpoint {
        /// The checkpoint's group.
        group: GroupId,
        /// The requested checkpoint id; 0 if any checkpoint would have done.
        id: u64,
    },
    /// A chunk does not exist or is out of order, or a chunk or the metadata exceeds its size limit. Nothing
    /// was changed.
    #[error("checkpoint of group {group}: {what}")]
    BadChunk {
        /// The checkpoint's group.
        group: GroupId,
        /// What is wrong with the request.
        what: String,
    },
}

impl StorageError {
    /// Wraps an I/O error, as [`StorageError::NoSpace`] if the disk is full.
    pub(crate) fn io(operation: &'static str, file: impl Into<String>, source: io::Error) -> Self {
        let file = file.into();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace { operation, file },
            _ => Self::Io { operation, file, source },
        }
    }

    pub(crate) fn damaged(file: impl Into<String>, offset: u64, what: impl Into<String>) -> Self {
        Self::Damaged(Box::new(Damage { file: file.into(), offset, lost: None, what: what.into() }))
    }

    /// Whether this is [`StorageError::Damaged`].
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged(_))
    }
}

/// The location and extent of corrupt or missing data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The path of the affected file.
    pub file: String,
    /// The byte offset of the damage; 0 if it concerns the header or the whole file.
    pub offset: u64,
    /// The first and last LSN of the records that were durable and can no longer be read, if known.
    pub lost: Option<(Lsn, Lsn)>,
    /// A description of the damage.
    pub what: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.offset {
            0 => write!(f, "{} is damaged: {}", self.file, self.what)?,
            offset => write!(f, "{} is damaged at byte {offset}: {}", self.file, self.what)?,
        }
        if let Some((first, last)) = self.lost {
            write!(f, "; records {first} to {last} were confirmed and can't be read")?;
        }
        write!(
            f,
            "; nothing was changed, and this node does not start on it: keep a copy of the data directory, check the disk, then rejoin with an empty directory: an older copy lacks acknowledged writes"
        )
    }
}

/// Formats an optional process id for the `Locked` message.
struct Pid(Option<u32>);

impl fmt::Display for Pid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(pid) => write!(f, " (pid {pid})"),
            None => Ok(()),
        }
    }
}
