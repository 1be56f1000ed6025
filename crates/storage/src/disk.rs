//! The file system interface that storage needs: one flat directory of files.
//!
//! [`crate::FileDisk`] is a real directory and [`crate::MemoryDisk`] a simulated one. All code above these
//! traits is shared.

use std::io;

/// A flat directory of files. A clone is another handle to the same directory.
///
/// Names are plain file names without separators. A crash may lose or tear anything that is not synced: a
/// file's contents until [`File::sync`], and creations, renames and removals until [`Disk::sync_directory`].
pub trait Disk: Clone + std::fmt::Debug {
    /// An open file. It remains readable after its name is removed.
    type File: File;

    /// Creates an empty file. Fails with `AlreadyExists` if the name is taken.
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// Opens a file for reading and writing. Fails with `NotFound` if it does not exist.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// The names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Renames atomically, replacing `to` if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file's name. Fails with `NotFound` if it does not exist.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes all earlier creations, renames and removals durable.
    fn sync_directory(&self) -> io::Result<()>;
    /// The path of the file `name`, for error messages.
    fn describe(&self, name: &str) -> String;
    /// The size of the unit that an interrupted write can destroy: a power of two from 512 to 4,096 bytes.
    /// The log never appends to a page that it has synced.
    fn page_bytes(&self) -> usize {
        crate::layout::PAGE_BYTES
    }
    /// The length of a new log's file, from which it grows to the size of a segment: a positive number of
    /// pages.
    #[doc(hidden)]
    fn initial_log_bytes(&self) -> u64 {
        crate::growth::INITIAL_BYTES
    }
}

/// An open file of a [`Disk`]. Offsets and lengths are in bytes.
pub trait File: std::fmt::Debug {
    /// Reads into `into` from `offset`, and returns the number of bytes read. The read is short only at the
    /// end of the file.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize>;
    /// Writes all of `bytes` at `offset`, extending the file and zero-filling any gap.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Like [`File::write_at`], but may bypass the page cache, for data that will not be read soon. It is
    /// fastest for whole 4 KiB pages. No other handle may write to the file concurrently.
    fn write_uncached_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_at(offset, bytes)
    }
    /// Makes all bytes written so far, and the length, durable (`fdatasync`).
    fn sync(&self) -> io::Result<()>;
    /// Declares that the file's removal is durable, and that no other handle reads it. Once this handle is
    /// dropped, the file's space may be freed gradually.
    #[doc(hidden)]
    fn retire(&self) {}
    /// Advises the system to drop the file's synced pages from its cache. The contents do not change.
    #[doc(hidden)]
    fn evict(&self) {}
    /// The file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Preallocates the first `bytes` of the file, if the file system supports it. The file may grow, and the
    /// new bytes read as zeros.
    fn reserve(&self, bytes: u64) -> io::Result<()> {
        let _ = bytes;
        Ok(())
    }
}

/// Reads until `into` is full or the file ends, and returns the number of bytes read.
pub(crate) fn read_full(file: &impl File, offset: u64, into: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < into.len() {
        match file.read_at(offset + filled as u64, &mut into[filled..])? {
            0 => break,
            n => filled += n,
        }
    }
    assert!(filled <= into.len(), "a disk returned more than it was asked for");
    Ok(filled)
}
