//! The disk that all partitions of a node spill to, and the files on it.

use core::fmt::Debug;
use core::panic::RefUnwindSafe;
use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::blocks::Pool;
use super::cache::Cache;

/// A file is closed at a sixteenth of the size of its partition's files, or at this size.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Numbered files that need not survive the process. Errors are texts for the operator's log.
pub trait SpillDisk: Send + Sync + RefUnwindSafe + Debug {
    /// Appends to a file, which is created if `offset` is 0. It may block.
    fn write(&self, file: u32, offset: u64, bytes: &[u8]) -> Result<(), String>;

    /// Fills `into`. It may block.
    fn read(&self, file: u32, offset: u64, into: &mut [u8]) -> Result<(), String>;

    /// Deletes a file, if it exists. It must not block.
    fn remove(&self, file: u32);
}

/// What a node's spill files hold, and the traffic to them since it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SpillCounts {
    /// The size of all files.
    pub file_bytes: u64,
    /// The bytes written, including compactions.
    pub written_bytes: u64,
    /// The bytes read, including checkpoints and other walks.
    pub read_bytes: u64,
    /// The values, and the runs of large collections, that were read for commands.
    pub misses: u64,
    /// The memory of the runs that are kept for later commands.
    pub cache_bytes: u64,
}

#[derive(Debug)]
struct Shared {
    disk: Box<dyn SpillDisk>,
    value_bytes_min: u64,
    failure: OnceLock<String>,
    counters: Counters,
    pool: Pool,
    cache: Cache,
}

#[derive(Debug, Default)]
struct Counters {
    files: AtomicU64,
    ids: AtomicU64,
    file_bytes: AtomicU64,
    written_bytes: AtomicU64,
    read_bytes: AtomicU64,
    misses: AtomicU64,
}

/// A node's spill files. A clone refers to the same files.
#[derive(Clone, Debug)]
pub struct SpillArea(Arc<Shared>);

impl SpillArea {
    /// The disk must be empty. With `takes_any_size`, even values that are smaller than their stubs are spilled, which is useful in tests.
    pub fn new(disk: Box<dyn SpillDisk>, takes_any_size: bool) -> SpillArea {
        let value_bytes_min = if takes_any_size { 1 } else { SPILL_BYTES_MIN };
        SpillArea(Arc::new(Shared {
            disk,
            value_bytes_min,
            failure: OnceLock::new(),
            counters: Counters::default(),
            pool: Pool::default(),
            cache: Cache::default(),
        }))
    }

    /// Describes the first read that has failed or has returned damaged bytes.
    pub fn failure(&self) -> Option<&str> {
        self.0.failure.get().map(String::as_str)
    }

    /// The current figures.
    pub fn counts(&self) -> SpillCounts {
        let Counters { file_bytes, written_bytes, read_bytes, misses, .. } = &self.0.counters;
        let [file_bytes, written_bytes, read_bytes, misses] =
            [file_bytes, written_bytes, read_bytes, misses].map(|counter| counter.load(Relaxed));
        SpillCounts { file_bytes, written_bytes, read_bytes, misses, cache_bytes: self.cache_bytes() }
    }

    #[inline]
    pub(super) fn pool(&self) -> &Pool {
        &self.0.pool
    }

    #[inline]
    pub(crate) fn cache(&self) -> &Cache {
        &self.0.cache
    }

    /// The memory of the unchanged parts of large collections that commands have read, and that are kept for later ones.
    #[inline]
    pub fn cache_bytes(&self) -> u64 {
        self.0.cache.bytes()
    }

    /// Sets how large that cache may be, and evicts the excess. The limit is 0 at first.
    pub fn limit_cache(&self, bytes: u64) {
        self.0.cache.set_limit(bytes);
    }

    pub(crate) fn value_bytes_min(&self) -> u64 {
        self.0.value_bytes_min
    }

    pub(crate) fn takes_any_size(&self) -> bool {
        self.0.value_bytes_min == 1
    }

    /// The least size of a closed file, and of the unused space that is worth a compaction. Tests spill values of a few bytes, and need
    /// files that are small in proportion.
    pub(crate) fn file_bytes_min(&self) -> u64 {
        if self.takes_any_size() { 256 } else { 1 << 20 }
    }

    /// The size at which a file is closed, among files of `total_bytes`.
    pub(crate) fn full_file_bytes(&self, total_bytes: u64) -> u64 {
        (total_bytes / 16).clamp(self.file_bytes_min(), FILE_BYTES_MAX)
    }

    pub(crate) fn count_misses(&self, count: usize) {
        self.0.counters.misses.fetch_add(count as u64, Relaxed);
    }

    /// A number that nothing else in the area has.
    pub(crate) fn next_id(&self) -> u64 {
        self.0.counters.ids.fetch_add(1, Relaxed)
    }

    pub(crate) fn new_file(&self) -> Arc<File> {
        let id = u32::try_from(self.0.counters.files.fetch_add(1, Relaxed))
            .expect("one boot writes fewer than 2^32 files");
        Arc::new(File { id, area: self.clone(), bytes: AtomicU64::new(0) })
    }
}

/// A read has failed. [`SpillArea::failure`] says why.
#[derive(Debug)]
pub(crate) struct ReadFailed;

/// It is deleted when it is dropped.
pub(crate) struct File {
    pub(crate) id: u32,
    area: SpillArea,
    bytes: AtomicU64,
}

impl File {
    pub(crate) fn append(&self, offset: u64, bytes: &[u8]) -> Result<(), String> {
        let Shared { disk, counters, .. } = &*self.area.0;
        disk.write(self.id, offset, bytes)?;
        for counter in [&self.bytes, &counters.file_bytes, &counters.written_bytes] {
            counter.fetch_add(bytes.len() as u64, Relaxed);
        }
        Ok(())
    }

    pub(crate) fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), ReadFailed> {
        self.area.0.counters.read_bytes.fetch_add(into.len() as u64, Relaxed);
        self.area.0.disk.read(self.id, offset, into).map_err(|reason| self.fail(offset, &reason))
    }

    /// Reads bytes whose XXH3 hash is `checksum`. Returns `None` after a failure.
    pub(crate) fn read_checked(&self, offset: u64, length: usize, checksum: u64) -> Option<Bytes> {
        let mut bytes = vec![0; length];
        self.read(offset, &mut bytes).ok()?;
        if xxh3_64(&bytes) != checksum {
            self.fail(offset, "the checksum is wrong");
            return None;
        }
        Some(bytes.into())
    }

    pub(crate) fn fail(&self, offset: u64, reason: &str) -> ReadFailed {
        self.area
            .0
            .failure
            .get_or_init(|| format!("cannot read spill file {:x} at byte {offset}: {reason}", self.id));
        ReadFailed
    }
}

impl Drop for File {
    fn drop(&mut self) {
        self.area.0.counters.file_bytes.fetch_sub(*self.bytes.get_mut(), Relaxed);
        self.area.0.disk.remove(self.id);
    }
}

/// A smaller value takes little more memory than its stub.
pub(crate) const SPILL_BYTES_MIN: u64 = 64;
