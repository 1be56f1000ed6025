//! A real file, written either through the page cache or with direct I/O (`O_DIRECT`).
//!
//! The log is synced immediately and read only at startup. Caching it would add the allocation, writeback and
//! reclaim of each page to the commit path. Direct I/O requires whole pages from page-aligned memory:
//!
//! ```text
//!   pages     ├─────────┼─────────┼─────────┤
//!   requested      ├─────────────────────┤
//!   written   ├────┴─────────────────────┴──┤     padded with the file's existing bytes
//! ```
//! The log writes whole pages, so it never needs that read-modify-write. A write into the page in which the
//! file ends uses the cache, as do all writes on file systems without direct I/O.
//!
//! Invariant: both paths produce the same contents and length, and neither is durable before [`File::sync`].

use std::cell::RefCell;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard};

use memmap2::MmapMut;
use rustix::io::{Errno, pread, retry_on_intr};

use crate::disk::File;
use crate::layout::PAGE_BYTES;
use crate::{deletion, platform};

const PAGE: u64 = PAGE_BYTES as u64;
/// The maximum size of one direct write in bytes: one huge page.
const PIECE_BYTES: usize = 2 << 20;

thread_local! {
    /// One staging buffer per writing thread, shared by all files; `None` if the allocation failed.
    static STAGING: RefCell<Option<Staging>> = RefCell::new(Staging::new());
}

/// An aligned buffer for direct writes, in a huge page if possible. The disk then gets one memory range
/// instead of one per 4 KiB, which matters on virtual disks (`docs/decisions/0021-direct-io-for-the-log.md`).
struct Staging {
    huge: MmapMut,
    /// A single page is one range anyway, so a log with only small writes never touches the huge page.
    single: MmapMut,
}

impl Staging {
    fn new() -> Option<Staging> {
        // Twice the size always contains an aligned huge page. The rest is never touched.
        let huge = MmapMut::map_anon(2 * PIECE_BYTES).ok()?;
        platform::advise_huge_pages(&huge);
        Some(Staging { huge, single: MmapMut::map_anon(PAGE_BYTES).ok()? })
    }

    /// An aligned slice of `bytes` bytes, rounded up to whole pages.
    fn pages(&mut self, bytes: usize) -> &mut [u8] {
        assert!(bytes <= PIECE_BYTES, "larger writes are split");
        if bytes <= PAGE_BYTES {
            return &mut self.single;
        }
        let start = self.huge.as_ptr().align_offset(PIECE_BYTES);
        &mut self.huge[start..][..bytes.next_multiple_of(PAGE_BYTES)]
    }
}

/// An open file of a [`crate::FileDisk`].
#[derive(Debug)]
pub struct RealFile(Mutex<Open>);

#[derive(Debug)]
struct Open {
    file: fs::File,
    /// Whether `O_DIRECT` is set now.
    is_direct: bool,
    /// Direct I/O is unavailable for this file.
    is_refused: bool,
    /// See [`File::retire`].
    is_retired: bool,
}

impl Drop for Open {
    fn drop(&mut self) {
        if self.is_retired {
            deletion::free_gradually(&self.file);
        }
    }
}

impl RealFile {
    pub(crate) fn new(file: fs::File) -> RealFile {
        RealFile(Mutex::new(Open {
            file,
            is_direct: false,
            is_refused: platform::is_portable(),
            is_retired: false,
        }))
    }

    pub(crate) fn supports_direct_io(&self) -> bool {
        self.open().set_direct(true).is_ok()
    }

    fn open(&self) -> MutexGuard<'_, Open> {
        self.0.lock().expect("the file's mutex is not poisoned")
    }
}

impl File for RealFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut open = self.open();
        open.set_direct(false)?;
        Ok(retry_on_intr(|| pread(&open.file, &mut *into, offset))?)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.open().write_cached(offset, bytes)
    }

    fn write_uncached_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut open = self.open();
        STAGING.with_borrow_mut(|staging| {
            if let Some(staging) = staging.as_mut().filter(|_| !open.is_refused) {
                match open.write_direct(offset, bytes, staging) {
                    // Direct I/O is unsupported or needs larger blocks. Unlike a disk failure, this is safe
                    // to retry.
                    Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {
                        open.is_refused = true
                    }
                    result => return result,
                }
            }
            open.write_cached(offset, bytes)
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.open().file.sync_data()
    }

    fn retire(&self) {
        self.open().is_retired = true;
    }

    fn evict(&self) {
        platform::evict_cached_pages(&self.open().file);
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.open().file.metadata()?.len())
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        platform::preallocate(&self.open().file, bytes)
    }
}

impl Open {
    /// Sets or clears `O_DIRECT`, if it is not already in that state.
    fn set_direct(&mut self, is_direct: bool) -> io::Result<()> {
        if self.is_direct != is_direct {
            platform::set_direct(&self.file, is_direct)?;
            self.is_direct = is_direct;
        }
        Ok(())
    }

    fn write_cached(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.set_direct(false)?;
        self.file.write_all_at(bytes, offset)
    }

    /// Writes with direct I/O through the staging buffer, in pieces of at most `PIECE_BYTES`.
    fn write_direct(&mut self, mut offset: u64, mut bytes: &[u8], staging: &mut Staging) -> io::Result<()> {
        while !bytes.is_empty() {
            let before = usize::try_from(offset % PAGE).expect("less than a page");
            let (piece, rest) = bytes.split_at(bytes.len().min(PIECE_BYTES - before));
            let pages = staging.pages(before + piece.len());
            self.write_pages(offset - before as u64, before, piece, pages)?;
            offset += piece.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    /// Writes `piece` at file offset `start + before`, using the aligned buffer `pages` to pad it to whole
    /// pages.
    fn write_pages(&mut self, start: u64, before: usize, piece: &[u8], pages: &mut [u8]) -> io::Result<()> {
        let (end, last) = (before + piece.len(), pages.len() - PAGE_BYTES);
        assert!(before < PAGE_BYTES && end > last, "the piece touches every page");
        let ends_within = end < pages.len();
        if ends_within && self.file.metadata()?.len() < start + pages.len() as u64 {
            // Writing the whole last page would make the file too long.
            return self.write_cached(start + before as u64, piece);
        }
        self.set_direct(true)?;
        if before > 0 {
            self.read_page(start, &mut pages[..PAGE_BYTES])?;
        }
        if ends_within {
            self.read_page(start + last as u64, &mut pages[last..])?;
        }
        pages[before..end].copy_from_slice(piece);
        self.file.write_all_at(pages, start)
    }

    /// Reads one page, zero-filling anything past the end of the file.
    fn read_page(&self, at: u64, page: &mut [u8]) -> io::Result<()> {
        assert!(at.is_multiple_of(PAGE) && page.len() == PAGE_BYTES, "one whole page");
        let read = retry_on_intr(|| pread(&self.file, &mut *page, at))?;
        if read < PAGE_BYTES && at + (read as u64) < self.file.metadata()?.len() {
            // After a short read, zeros would overwrite the unread data.
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        page[read..].fill(0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `/dev/null` takes writes and refuses `O_DIRECT`, as some file systems do.
    #[test]
    fn writes_fall_back_to_the_cache_without_direct_io() {
        let file = RealFile::new(fs::File::create("/dev/null").unwrap());
        file.write_uncached_at(0, &[1; PAGE_BYTES]).unwrap();
        assert!(file.open().is_refused);
        assert!(!file.supports_direct_io());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn errors_of_the_cached_fallback_are_reported() {
        let file = RealFile::new(fs::File::options().write(true).open("/dev/full").unwrap());
        let error = file.write_uncached_at(0, &[1; PAGE_BYTES]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
