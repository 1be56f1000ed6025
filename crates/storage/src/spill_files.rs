//! The files that hold cold values, and other data that does not fit in memory.
//!
//! A file begins with a temporary name, and every start deletes such files, also in releases that know no others. It gets its lasting
//! name before a checkpoint refers to it.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard};

use crate::StorageError;
use crate::disk::{Disk, File, read_full};

pub(crate) const PREFIX: &str = "spill-";
const TEMPORARY_SUFFIX: &str = ".tmp";
const KEPT_SUFFIX: &str = ".dat";
/// A file is written back each time it grows by this much. Otherwise the kernel would write gigabytes at
/// once, and the log's syncs would wait behind them.
const WRITE_BACK_BYTES: u64 = 1 << 20;

/// The number and the size of a file.
type KeptFile = (u32, u64);

fn kept_name(file: u32) -> String {
    format!("{PREFIX}{file:08x}{KEPT_SUFFIX}")
}

fn parse_kept_name(name: &str) -> Option<u32> {
    let file = u32::from_str_radix(name.strip_prefix(PREFIX)?.strip_suffix(KEPT_SUFFIX)?, 16).ok()?;
    (kept_name(file) == name).then_some(file)
}

#[derive(Debug, Default)]
struct State {
    /// The files that this run has created and not kept. Any other has its lasting name, also one that was missing at the start. The
    /// lock keeps a name from changing while it is used.
    temporary: RwLock<BTreeSet<u32>>,
    /// The files whose sync has failed. A later sync could succeed although their pages were lost.
    in_doubt: Mutex<BTreeSet<u32>>,
}

/// Numbered files, which any thread may use. None is kept open, so their number does not count against the limit on descriptors.
#[derive(Clone, Debug)]
pub struct SpillFiles<D> {
    disk: D,
    /// It is part of each temporary name, because a worker of the previous run may still be writing.
    boot: u64,
    state: Arc<State>,
}

impl<D: Disk> SpillFiles<D> {
    /// Deletes the temporary files of earlier runs. Also returns the files that they have kept.
    ///
    /// # Errors
    /// [`StorageError::Io`] if that fails.
    pub fn open(disk: D, boot: u64) -> Result<(SpillFiles<D>, Vec<KeptFile>), StorageError> {
        let names = disk.list().map_err(|error| StorageError::io("list", disk.describe(""), error))?;
        let mut found = Vec::new();
        for name in names.iter().filter(|name| name.starts_with(PREFIX)) {
            if name.ends_with(TEMPORARY_SUFFIX) {
                crate::small::remove_if_present(&disk, name)?;
            } else if let Some(file) = parse_kept_name(name) {
                match disk.open(name).and_then(|opened| opened.len()) {
                    Ok(bytes) => found.push((file, bytes)),
                    // The previous run may still be deleting its unused files.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    // Only the reads of its own values need to fail.
                    Err(_) => found.push((file, 0)),
                }
            }
        }
        Ok((SpillFiles { disk, boot, state: Arc::default() }, found))
    }

    fn temporary_name(&self, file: u32) -> String {
        format!("{PREFIX}{:016x}-{file:016x}{TEMPORARY_SUFFIX}", self.boot)
    }

    fn with_name<T>(&self, file: u32, work: impl FnOnce(&str) -> T) -> T {
        let temporary = self.state.temporary.read().unwrap_or_else(PoisonError::into_inner);
        let name = if temporary.contains(&file) { self.temporary_name(file) } else { kept_name(file) };
        work(&name)
    }

    fn temporary_mut(&self) -> RwLockWriteGuard<'_, BTreeSet<u32>> {
        self.state.temporary.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn create(&self, file: u32) -> io::Result<D::File> {
        self.temporary_mut().insert(file);
        self.disk.create(&self.temporary_name(file))
    }

    fn open_file(&self, file: u32) -> io::Result<D::File> {
        self.with_name(file, |name| self.disk.open(name))
    }

    fn in_doubt(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.state.in_doubt.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sync_opened(&self, file: u32, opened: &D::File) -> io::Result<()> {
        if self.in_doubt().contains(&file) {
            return Err(io::Error::other("an earlier sync of the file has failed"));
        }
        opened.sync().inspect_err(|_| _ = self.in_doubt().insert(file))
    }

    /// Appends to a file, which is created if `offset` is 0.
    pub fn write(&self, file: u32, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let opened = if offset == 0 { self.create(file) } else { self.open_file(file) }?;
        opened.write_at(offset, bytes)?;
        if (offset + bytes.len() as u64) / WRITE_BACK_BYTES > offset / WRITE_BACK_BYTES {
            self.sync_opened(file, &opened)?;
        }
        Ok(())
    }

    /// Pads a file of `length` bytes to the end of a page, and makes its contents durable. Returns the size of the padding.
    pub fn sync(&self, file: u32, length: u64) -> io::Result<u64> {
        let padding_bytes = length.next_multiple_of(self.disk.page_bytes() as u64) - length;
        let opened = self.open_file(file)?;
        opened.write_at(length, &vec![0; padding_bytes as usize])?;
        self.sync_opened(file, &opened)?;
        Ok(padding_bytes)
    }

    /// Durably gives the files their lasting names, if they do not have them yet.
    pub fn keep(&self, files: &[u32]) -> io::Result<()> {
        let mut has_renamed = false;
        for &file in files {
            let mut temporary = self.temporary_mut();
            if temporary.contains(&file) {
                self.disk.rename(&self.temporary_name(file), &kept_name(file))?;
                temporary.remove(&file);
                has_renamed = true;
            }
        }
        if has_renamed { self.disk.sync_directory() } else { Ok(()) }
    }

    /// Fills `into`.
    pub fn read(&self, file: u32, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let is_filled = read_full(&self.open_file(file)?, offset, into)? == into.len();
        if is_filled { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Whether the file is known to be gone, or to be shorter than `length`.
    pub fn is_shorter(&self, file: u32, length: u64) -> bool {
        match self.open_file(file).and_then(|opened| opened.len()) {
            Ok(bytes) => bytes < length,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Deletes a file that nothing reads any more.
    pub fn remove(&self, file: u32) -> io::Result<()> {
        self.in_doubt().remove(&file);
        let was_temporary = self.temporary_mut().remove(&file);
        let name = if was_temporary { self.temporary_name(file) } else { kept_name(file) };
        let opened = self.disk.open(&name)?;
        self.disk.remove(&name)?;
        opened.retire();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryDisk;

    fn read(files: &SpillFiles<MemoryDisk>, file: u32, offset: u64) -> [u8; 3] {
        let mut bytes = [0; 3];
        files.read(file, offset, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn only_the_synced_part_of_a_kept_file_outlasts_a_crash() {
        let mut disk = MemoryDisk::with_torn_pages();
        let (files, _) = SpillFiles::open(disk.clone(), 1).unwrap();
        files.write(7, 0, b"old").unwrap();
        files.write(8, 0, b"tmp").unwrap();
        let end = 3 + files.sync(7, 3).unwrap();
        files.keep(&[7]).unwrap();
        files.write(7, end, b"new").unwrap();
        assert_eq!([read(&files, 7, 0), read(&files, 7, end)], [*b"old", *b"new"]);
        disk.lose_unsynced();
        let (files, found) = SpillFiles::open(disk.clone(), 2).unwrap();
        assert_eq!(found, [(7, disk.page_bytes() as u64)]);
        assert_eq!(read(&files, 7, 0), *b"old");
        assert_eq!(disk.list().unwrap(), ["spill-00000007.dat"]);
    }

    #[test]
    fn a_file_whose_sync_has_failed_is_never_durable() {
        let mut disk = MemoryDisk::new();
        let (files, _) = SpillFiles::open(disk.clone(), 1).unwrap();
        files.write(7, 0, b"old").unwrap();
        disk.fail_syncs(1);
        assert!(files.sync(7, 3).is_err());
        assert!(files.sync(7, 3).is_err());
    }
}
