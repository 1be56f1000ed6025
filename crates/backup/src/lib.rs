//! Backup files in a directory or on S3.
//!
//! A backup is one byte stream, stored in numbered files, and a [`Manifest`] with their checksums. The manifest is written
//! last, so a backup without one is incomplete. All calls block, and hold few files in memory. The files can be compressed and
//! encrypted, and further files can add the changes that followed.

mod changes;
mod differences;
mod directory;
mod encoding;
mod location;
mod manifest;
mod named_readers;
mod reader;
mod refusal;
mod series;
#[cfg(test)]
mod tests;
mod writer;

pub use location::{Location, S3Options};
pub use manifest::{Keyspace, Manifest};
pub use reader::Reader;
pub use writer::Writer;

/// Plumbing for Keypact's own crates, outside the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use crate::changes::{Appender, Position};
    pub use crate::differences::{CopyInfo, CopyWriter, Differences, Reach, StoredCopy};
    pub use crate::encoding::{Encoding, Keys, Protection};
    pub use crate::manifest::FeedStart;
    pub use crate::named_readers::NamedReader;
    pub use crate::series::{Series, WriterLock};
}

/// Why a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The location or its settings cannot be used. Nothing was written.
    #[error("{0}")]
    Location(String),
    /// The location already holds a backup, which is unchanged.
    #[error("{0} already holds a backup; choose another target")]
    Exists(String),
    /// A file is missing, or differs from what was written.
    #[error("{location} is damaged, incomplete or not a backup: {file} {problem}")]
    Damaged {
        /// The backup.
        location: String,
        /// The file's name.
        file: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The file system or the S3 server failed.
    #[error("cannot {operation} {location}: {}", with_causes(&**source))]
    Storage {
        /// What was tried.
        operation: &'static str,
        /// The backup.
        location: String,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A recipient, an identity or a passphrase is malformed, missing or wrong. Nothing was written.
    #[error("{0}")]
    Key(String),
    /// Another process is adding changes to the location.
    #[error("another backup is following into {0}")]
    Followed(String),
}

/// An error's text, followed by those causes that it does not repeat. The HTTP client's own texts only name a layer.
fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source()).map(ToString::to_string);
    causes.fold(
        error.to_string(),
        |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") },
    )
}
