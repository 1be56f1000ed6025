//! Building blocks for log-based replication protocols: checksummed entries, an in-memory log and snapshot
//! transfer.
//!
//! Use this crate to write such a protocol, or to inspect the log of an existing one. It does no I/O; for a
//! write-ahead log on disk, use `keypact-storage`.
//!
//! An [`Entry`] is encoded once, by the node that accepts the command. Memory, the network and the
//! write-ahead log share those bytes and their checksum. A [`Tail`] holds a group's entries since its last
//! checkpoint, so the write-ahead log is read only during recovery. A peer that needs an entry before the
//! tail receives a snapshot.
//!
//! ```
//! use keypact_log::{Entry, EntryHeader, Kind, Position, Tail};
//! use keypact_protocol::{Draft, Lsn};
//!
//! let entry = |index, term| {
//!     let header = EntryHeader { term, index, stamp_ms: 0, seed: 0, kind: Kind::Command };
//!     Entry::seal(Draft::copy_of(b"INCR visits"), header)
//! };
//! let mut tail = Tail::new(Position::default(), 0, 1 << 20);
//! tail.append(entry(1, 1), Lsn(1), None);
//! tail.append(entry(2, 1), Lsn(2), None);
//! assert_eq!(tail.durable(Lsn(1)), 1); // Only the first entry has been synced.
//!
//! tail.append(entry(2, 2), Lsn(3), None); // A new leader overwrites index 2.
//! assert_eq!(tail.last(), Position { index: 2, term: 2 });
//! ```
//!
//! # Main items
//!
//! - [`Entry`], [`EntryHeader`] and [`Kind`]: a log entry and its encoding.
//! - [`Tail`], [`Slot`], [`Position`] and [`TailFull`]: the in-memory log.
//!
//! # Plumbing
//!
//! Only a protocol that transfers snapshots needs [`CheckpointMeta`], which describes a checkpoint, and
//! [`Outgoing`] and [`ChunkRead`], which track the sender's side of a transfer.
#![no_std]

extern crate alloc;

mod entry;
mod snapshot;
mod tail;

pub use entry::{Entry, EntryHeader, Kind};
pub use snapshot::{CheckpointMeta, ChunkRead, Outgoing};
pub use tail::{Position, Slot, Tail, TailFull};
