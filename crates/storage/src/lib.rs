//! A write-ahead log and checkpoint files that survive crashes and detect corruption.
//!
//! Choose this crate when many replication groups on one node should share a single log and its syncs, and
//! when the same code must run on real files ([`FileDisk`]) and on a simulated, faulty disk ([`MemoryDisk`]).
//! The log is read only during recovery, so it is not a store for random access.
//!
//! ```
//! use keypact_protocol::GroupId;
//! use keypact_storage::{MemoryDisk, Recovered, Wal, WalOptions};
//!
//! let mut disk = MemoryDisk::new(); // Or `FileDisk::open("data")?`.
//! let options = WalOptions { segment_bytes: 1 << 16, ..WalOptions::default() };
//! let Recovered { mut wal, mut appender, .. } = Wal::recover(disk.clone(), options, |_| {})?;
//!
//! appender.push(GroupId(1), &[b"synced"]);
//! wal.write(&mut appender.take())?; // This batch has only one frame.
//! wal.sync()?;
//! appender.push(GroupId(1), &[b"not synced"]);
//! wal.write(&mut appender.take())?;
//!
//! disk.lose_unsynced(); // A power failure.
//! let mut bodies = Vec::new();
//! Wal::recover(disk, options, |record| bodies.push(record.body))?;
//! assert_eq!(bodies, ["synced"]);
//! # Ok::<(), keypact_storage::StorageError>(())
//! ```
//!
//! # Main items
//!
//! | purpose | items |
//! |---|---|
//! | write the log | [`Wal`], [`WalOptions`], [`Appender`], [`Batch`] |
//! | recover the log | [`Wal::recover`], [`Record`], [`Recovered`], [`RecoveryReport`] |
//! | checkpoints | [`Checkpoints`], [`CheckpointWriter`], [`CheckpointReader`] |
//! | disks | [`FileDisk`], [`MemoryDisk`], and the traits [`Disk`] and [`File`] |
//! | errors | [`StorageError`], [`Damage`] |
//!
//! # Plumbing
//!
//! These items serve a Keypact node, and a log can be used without them:
//!
//! - [`Folder`], [`peek_identity`] and [`Replacement`] manage a data directory's version and identity.
//! - [`Witness`], [`Fence`], [`PeerPosition`] and [`Saver`] detect a directory that was rolled back.
//! - [`RateLimit`] paces checkpoint writes.
//! - [`RealFile`], [`MemoryFile`], [`checksum`], [`is_portable`] and the constants are details of the disks and
//!   formats.
//!
//! # The write path
//!
//! 1. The node's thread batches records without I/O. [`Appender::push`] copies a record into the current
//!    batch and assigns its LSN, and [`Appender::take`] returns the batch.
//! 2. The log's thread calls [`Wal::write`] and [`Wal::sync`] until [`Batch::is_written`]. Each write is one
//!    frame, by default at most 1 MiB unless a single record is larger. Each sync returns the durable LSN.
//! 3. The batch goes back to [`Appender::recycle`], and [`Wal::prepare_while_busy`] prepares part of the next
//!    segment. When idle, the log's thread calls [`Wal::note_durable`] and [`Wal::prepare_ahead`].
//!
//! Any error is permanent, and later calls return [`StorageError::Failed`]. A failed sync is never retried.
//!
//! # The data directory
//!
//! | file | contents |
//! |---|---|
//! | `lock` | the owner's process id; locked with `flock` |
//! | `format`, `identity` | the directory's version; the node's identity |
//! | `log.new`, `log.created` | a marker until the log exists; afterwards, a lower bound on its length |
//! | `log.repair` | a copy of the log's last pages, during recovery |
//! | `inventory` | the checkpoints that must exist |
//! | `witness` | see [`Witness`] |
//! | `wal-<sequence>.log`, `spare-<number>.log` | log segments; files for future segments |
//! | `checkpoint-<group>-<id>.snap` | a checkpoint |
//! | `feed-<number>.seg` | changes that a feed's reader has yet to read |
//! | `spill-<id>.dat` | cold values that a checkpoint refers to; the id has 8 hexadecimal digits |
//! | `spill-<boot>-<number>.tmp` | other data that has left memory, which each start deletes |
//!
//! Numbers in names have 16 hexadecimal digits. The metadata files, except `lock`, consist of a magic number,
//! version, length, checksum and contents.
//!
//! # Log format (little-endian)
//!
//! A segment is a file with a header in its first 512 bytes, followed by frames at multiples of 512. Segments
//! are zero-filled in advance, so that a sync writes no file metadata. The first file starts short, and
//! doubles until it has the size of a segment. A recycled segment gets a new sequence
//! number and salt, which invalidates the checksums of its old contents. Every write is padded to a page
//! boundary with empty frames, so no later write touches a synced page.
//!
//! | segment header | bytes | | frame header | bytes | | record header | bytes |
//! |---|---|---|---|---|---|---|---|
//! | magic `KEYPACTL` | 0..8 | | magic `kpF1` | 0..4 | | body bytes u32 | 0..4 |
//! | version u32 | 8..12 | | bytes without padding u32 | 4..8 | | payload bytes u32 | 4..8 |
//! | zero | 12..16 | | count of records u32 | 8..12 | | group u64 | 8..16 |
//! | sequence u64 | 16..24 | | zero | 12..16 | | LSN u64 | 16..24 |
//! | salt u64 | 24..32 | | first LSN u64 | 16..24 | | body checksum u64 | 24..32 |
//! | zero | 32..56 | | durable LSN u64 | 24..32 | | salted checksum of 0..32 | 32..40 |
//! | checksum of 0..56 | 56..64 | | kept from LSN u64 | 32..40 | | body: head, payload | 40.. |
//! | | | | checksum of record headers u64 | 40..48 | | | |
//! | | | | own offset u64 | 48..56 | | | |
//! | | | | salted checksum of 0..56 | 56..64 | | | |
//!
//! Checksums are 64-bit XXH3, and "salted" means seeded with the segment's salt. A body's checksum is the
//! hash of its head, seeded with the checksum of its payload, so an entry's existing checksum is reused. A
//! frame is valid only as a whole. *Durable LSN* is the last record known to be durable when the frame was
//! written, and *kept from* is the first record that is still needed.
//!
//! # Torn writes and corruption
//!
//! Recovery reads frames in order until one is invalid. Let `e` be the LSN expected there. If any later frame
//! header has a durable LSN of at least `e`, acknowledged data is lost: recovery returns
//! [`StorageError::Damaged`] and changes nothing. Otherwise the rest is a torn tail that was never
//! acknowledged, and it is erased.
//!
//! Recovery also reports damage for a bad segment header, a segment missing between others or before records
//! that are still needed, and a log shorter than `log.created` says. That file records the newest segment,
//! its length and the durable LSN at each start, clean stop, segment switch and growth of the file.
//!
//! One case cannot be decided from the log alone: corruption of the last synced frames, if no frame written
//! after that sync reached the disk. The log is then truncated as if those frames were torn, and the group's
//! other replicas must supply them. An empty frame is written when the log is idle, closed or recovered, so
//! only the last sync before a crash is exposed. [`WalOptions::durable_at_least`] narrows the gap further if
//! the caller has outside knowledge.
//!
//! # Checkpoint format
//!
//! 1. A 64-byte header: magic `KEYPACTC`, version u32, metadata length u32, group u64, id u64, metadata
//!    checksum u64, zeros, checksum of 0..56.
//! 2. The metadata, followed by the chunks.
//! 3. The chunk table, with 24 bytes per chunk: offset u64, length u32, zero u32, checksum u64.
//! 4. A 64-byte footer: magic `KEYPACTE`, table offset u64, chunk count u64, table checksum u64, group u64,
//!    id u64, metadata checksum u64, checksum of 0..56.
//!
//! The file gets its final name only when all of it is durable.

mod batch;
mod checkpoint;
#[doc(hidden)]
pub mod checkpoint_jobs;
mod checkpoint_layout;
mod deletion;
mod disk;
mod double_write;
mod error;
mod extent;
mod feed_files;
mod file_disk;
mod folder;
mod growth;
mod inventory;
mod layout;
#[doc(hidden)]
pub mod live;
mod memory_disk;
mod platform;
mod private;
mod purge;
mod rate;
mod real_file;
mod recover;
mod replace;
mod scan;
#[doc(hidden)]
pub mod scrub;
mod segments;
mod small;
mod spill_files;
mod wal;
mod witness;

pub use batch::{Appender, Batch};
pub use checkpoint::{CHUNK_BYTES_MAX, CheckpointReader, CheckpointWriter, Checkpoints, META_BYTES_MAX};
pub use disk::{Disk, File};
pub use error::{Damage, StorageError};
#[doc(hidden)]
pub use feed_files::FeedFiles;
pub use file_disk::FileDisk;
pub use folder::{DIRECTORY_VERSION, Folder, peek_identity};
pub use layout::{FORMAT_VERSION, RECORD_BYTES_MAX, SECTOR_BYTES, checksum};
pub use memory_disk::{MemoryDisk, MemoryDiskCounts, MemoryFile};
pub use platform::is_portable;
pub use rate::RateLimit;
pub use real_file::RealFile;
pub use recover::{Record, Recovered, RecoveryReport};
pub use replace::Replacement;
#[doc(hidden)]
pub use spill_files::SpillFiles;
pub use wal::{Wal, WalOptions};
pub use witness::{Fence, GREETING_BYTES_MAX, PeerPosition, Saver, Witness};
