//! The disk that all partitions of a node spill to, and the list of the files on it.

use core::fmt::Debug;
use core::panic::RefUnwindSafe;
use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::Relaxed;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use super::blocks::Pool;
use super::cache::Cache;
use super::damage::Findings;
use super::file::File;
use super::linked::{FoundFiles, LinkedFiles};
use super::lock::{Lock, lock};

/// A file is closed at a sixteenth of the size of its partition's files, or at this size.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Numbered files, which do not outlast the process unless they are kept. Errors are texts for the operator's log.
pub trait SpillDisk: Send + Sync + RefUnwindSafe + Debug {
    /// Appends to a file, which is created if `offset` is 0. It may block.
    fn write(&self, file: u32, offset: u64, bytes: &[u8]) -> Result<(), String>;

    /// Fills `into`. It may block.
    fn read(&self, file: u32, offset: u64, into: &mut [u8]) -> Result<(), String>;

    /// Pads a file of `length` bytes to the end of a page, and makes its contents durable. Returns the size of the padding. It may block.
    fn sync(&self, file: u32, length: u64) -> Result<u64, String>;

    /// Makes the files outlast the process and a crash, if they do not yet. It may block.
    fn keep(&self, files: &[u32]) -> Result<(), String>;

    /// After a failed read: whether the file is known to be gone, or to be shorter than `length`. It may block.
    fn is_shorter(&self, _file: u32, _length: u64) -> bool {
        false
    }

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
    /// The files with values that are known to be damaged.
    pub damaged_files: u64,
    /// The files that have ceased to be among those.
    pub repaired_files: u64,
}

#[derive(Debug)]
struct Shared {
    disk: Box<dyn SpillDisk>,
    value_bytes_min: u64,
    failure: OnceLock<String>,
    findings: Findings,
    directory: Lock<Directory>,
    counters: Counters,
    pool: Pool,
    cache: Cache,
}

/// The files that exist. Dropping a file takes the lock around this.
#[derive(Debug, Default)]
struct Directory {
    files: BTreeMap<u32, Weak<File>>,
    next_id: u32,
    /// Whether the checkpoints of earlier runs are still being loaded.
    is_starting: bool,
}

impl Directory {
    fn add(&mut self, file: File) -> Arc<File> {
        let file = Arc::new(file);
        self.files.insert(file.id, Arc::downgrade(&file));
        file
    }
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    ids: AtomicU64,
    pub(super) file_bytes: AtomicU64,
    pub(super) written_bytes: AtomicU64,
    pub(super) read_bytes: AtomicU64,
    pub(super) condemned_files: AtomicU64,
    misses: AtomicU64,
}

/// A node's spill files. A clone refers to the same files.
#[derive(Clone, Debug)]
pub struct SpillArea(Arc<Shared>);

impl SpillArea {
    /// With `takes_any_size`, even values that are smaller than their stubs are spilled, which is useful in tests.
    pub fn new(disk: Box<dyn SpillDisk>, takes_any_size: bool) -> SpillArea {
        let value_bytes_min = if takes_any_size { 1 } else { SPILL_BYTES_MIN };
        SpillArea(Arc::new(Shared {
            disk,
            value_bytes_min,
            failure: OnceLock::new(),
            findings: Findings::default(),
            directory: Lock::default(),
            counters: Counters::default(),
            pool: Pool::default(),
            cache: Cache::default(),
        }))
    }

    /// Takes over the files that earlier runs have kept, each with its size. It must be called before any file is written.
    ///
    /// New files are numbered from `first_id`, which should be random. They are then unlikely to get the id of a file that was lost.
    pub fn begin_start(&self, kept: impl IntoIterator<Item = (u32, u64)>, first_id: u32) -> FoundFiles {
        let mut files = LinkedFiles::default();
        let mut directory = lock(&self.0.directory);
        directory.next_id = first_id;
        directory.is_starting = true;
        for (id, bytes) in kept {
            files.insert(&directory.add(File::found(id, bytes, self.clone())));
        }
        FoundFiles { area: self.clone(), files: files.into_named() }
    }

    /// Describes the first failed read of bytes that a restart writes again. The others are damage.
    pub fn failure(&self) -> Option<&str> {
        self.0.failure.get().map(String::as_str)
    }

    /// The current figures.
    pub fn counts(&self) -> SpillCounts {
        let Counters { file_bytes, written_bytes, read_bytes, misses, .. } = &self.0.counters;
        let [file_bytes, written_bytes, read_bytes, misses] =
            [file_bytes, written_bytes, read_bytes, misses].map(|counter| counter.load(Relaxed));
        let (damaged_files, repaired_files) = self.findings().counts();
        let cache_bytes = self.cache_bytes();
        SpillCounts {
            file_bytes,
            written_bytes,
            read_bytes,
            misses,
            cache_bytes,
            damaged_files,
            repaired_files,
        }
    }

    #[inline]
    pub(crate) fn findings(&self) -> &Findings {
        &self.0.findings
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

    pub(super) fn disk(&self) -> &dyn SpillDisk {
        &*self.0.disk
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.0.counters
    }

    pub(super) fn set_failure(&self, describe: impl FnOnce() -> String) {
        self.0.failure.get_or_init(describe);
    }

    /// Whether some file that must be rewritten still exists.
    pub fn has_condemned_files(&self) -> bool {
        self.0.counters.condemned_files.load(Relaxed) > 0
    }

    pub(crate) fn new_file(&self) -> Arc<File> {
        let mut directory = lock(&self.0.directory);
        while directory.files.contains_key(&directory.next_id) {
            directory.next_id = directory.next_id.wrapping_add(1);
        }
        let id = directory.next_id;
        directory.next_id = id.wrapping_add(1);
        directory.add(File::new(id, self.clone()))
    }

    /// The file with this id, if anything still refers to it.
    pub(crate) fn file(&self, id: u32) -> Option<Arc<File>> {
        lock(&self.0.directory).files.get(&id)?.upgrade()
    }

    /// The file that a durable checkpoint names. One that was missing at the start stands in as an empty file, so that only the reads of
    /// its own values fail. Returns `None` if the checkpoint has since been replaced.
    pub(crate) fn named_file(&self, id: u32) -> Option<Arc<File>> {
        let file = {
            let mut directory = lock(&self.0.directory);
            match directory.files.get(&id) {
                Some(file) => file.upgrade()?,
                None if directory.is_starting => directory.add(File::found(id, 0, self.clone())),
                None => return None,
            }
        };
        // A new file may have got the id of a missing one.
        file.is_kept(0).then_some(file)
    }

    pub(super) fn end_start(&self) {
        lock(&self.0.directory).is_starting = false;
    }

    pub(super) fn forget_file(&self, id: u32) {
        lock(&self.0.directory).files.remove(&id);
    }
}

/// A smaller value takes little more memory than its stub.
pub(crate) const SPILL_BYTES_MIN: u64 = 64;
