//! Takes, follows and restores backups. The crate `keypact-backup` has their files.
//!
//! ```text
//! taking      session ─▶ full ─▶ files ◀─ follow (the feed, as entries; periodic copies)
//! restoring   files ─▶ ranges (which full backup) ─▶ survey (which changes) ─▶ contents (the records) ─▶ load
//! ```

pub mod contents;
pub mod copies;
pub mod entries;
pub mod follow;
pub mod full;
mod indexes;
pub mod keyspaces;
pub mod layout;
pub mod load;
pub mod progress;
pub mod ranges;
pub mod readers;
mod records;
pub mod recover;
pub mod restore;
pub mod session;
pub mod summary;
pub mod survey;
pub mod time;
pub mod users;

/// How often a backup or restore is tried when nodes fail under it.
pub const ATTEMPTS: u32 = 3;
