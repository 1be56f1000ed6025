//! The files that hold cold values while a node runs. No process reads those of another, so they are deleted at each start.

use std::io;

use crate::StorageError;
use crate::disk::{Disk, File, read_full};

const PREFIX: &str = "spill-";
const SUFFIX: &str = ".tmp";
/// A file is written back each time it grows by this much. Otherwise the kernel would write gigabytes at
/// once, and the log's syncs would wait behind them.
const WRITE_BACK_BYTES: u64 = 1 << 20;

/// Numbered files, which any thread may use. None is kept open, so their number does not count against the limit on descriptors.
#[derive(Clone, Debug)]
pub struct SpillFiles<D> {
    disk: D,
    /// It is part of each name, because a worker of the previous run may still be writing.
    boot: u64,
}

impl<D: Disk> SpillFiles<D> {
    /// Deletes the files of earlier runs.
    ///
    /// # Errors
    /// [`StorageError::Io`] if that fails.
    pub fn open(disk: D, boot: u64) -> Result<SpillFiles<D>, StorageError> {
        let names = disk.list().map_err(|error| StorageError::io("list", disk.describe(""), error))?;
        for name in names.iter().filter(|name| name.starts_with(PREFIX) && name.ends_with(SUFFIX)) {
            if let Some(error) =
                disk.remove(name).err().filter(|error| error.kind() != io::ErrorKind::NotFound)
            {
                return Err(StorageError::io("remove", disk.describe(name), error));
            }
        }
        Ok(SpillFiles { disk, boot })
    }

    fn name(&self, file: u32) -> String {
        format!("{PREFIX}{:016x}-{file:016x}{SUFFIX}", self.boot)
    }

    /// Appends to a file, which is created if `offset` is 0.
    pub fn write(&self, file: u32, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let name = self.name(file);
        let file = if offset == 0 { self.disk.create(&name) } else { self.disk.open(&name) }?;
        file.write_at(offset, bytes)?;
        if (offset + bytes.len() as u64) / WRITE_BACK_BYTES > offset / WRITE_BACK_BYTES {
            file.sync()?;
        }
        Ok(())
    }

    /// Fills `into`.
    pub fn read(&self, file: u32, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let is_filled = read_full(&self.disk.open(&self.name(file))?, offset, into)? == into.len();
        if is_filled { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Deletes a file that nothing reads any more.
    pub fn remove(&self, file: u32) -> io::Result<()> {
        let name = self.name(file);
        let file = self.disk.open(&name)?;
        self.disk.remove(&name)?;
        file.retire();
        Ok(())
    }
}
