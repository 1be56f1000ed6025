//! A data directory's format version and node identity.

use std::path::Path;

use bytes::Bytes;

use crate::disk::Disk;
use crate::error::StorageError;
use crate::extent::MARKER;
use crate::file_disk::FileDisk;
use crate::inventory::{self, INVENTORY};
use crate::layout::FORMAT_VERSION;
use crate::small::{SMALL_BYTES_MAX, read_small, write_small};

/// Reads a data directory's identity without locking it. This is safe while a node runs there, because the
/// identity never changes. Returns `None` if the directory or its identity does not exist.
///
/// # Errors
/// [`StorageError`] if the identity file is unreadable or corrupt.
pub fn peek_identity(folder: &Path) -> Result<Option<Bytes>, StorageError> {
    if !folder.is_dir() {
        return Ok(None);
    }
    read_small(&FileDisk::open_unlocked(folder)?, IDENTITY)
}

/// The newest directory version that this program reads. A directory may hold the formats of the cluster version with its number.
pub const DIRECTORY_VERSION: u32 = 6;
const FIRST_VERSION: u32 = 1;

pub(crate) const FORMAT: &str = "format";
pub(crate) const IDENTITY: &str = "identity";
/// A marker that the log has not been created yet. A directory that lost its log lacks it, so it is not
/// mistaken for a new one.
const NEW: &str = "log.new";

/// A node's data directory, with a supported format version and an optional identity. Locking is done by
/// [`crate::FileDisk::open`].
#[derive(Clone, Debug)]
pub struct Folder<D: Disk> {
    disk: D,
    version: u32,
    identity: Option<Bytes>,
}

impl<D: Disk> Folder<D> {
    /// Opens the data directory. An empty one is initialized with version 1; see [`Folder::raise_version`].
    ///
    /// # Errors
    /// [`StorageError::Version`] if its version is unsupported. [`StorageError::Damaged`] if a metadata file
    /// is corrupt or missing. [`StorageError::Io`] if a [`Replacement`](crate::Replacement) was interrupted.
    pub fn open(disk: D) -> Result<Self, StorageError> {
        if read_small(&disk, crate::replace::MARKER)?.is_some() {
            let cause = std::io::Error::other("`keypact recover` was interrupted; run it again");
            return Err(StorageError::io("open", disk.describe(""), cause));
        }
        let format = read_small(&disk, FORMAT)?;
        let file = disk.describe(FORMAT);
        let version = match format {
            Some(bytes) => match <[u8; 4]>::try_from(&bytes[..]).map(u32::from_le_bytes) {
                Ok(version @ FIRST_VERSION..=DIRECTORY_VERSION) => version,
                Ok(found) => return Err(StorageError::Version { file, found, supported: DIRECTORY_VERSION }),
                Err(_) => return Err(StorageError::damaged(file, 0, "it does not hold a version")),
            },
            None => {
                let names = disk.list().map_err(|e| StorageError::io("list", disk.describe(""), e))?;
                let ours =
                    |n: &String| n == IDENTITY || n.starts_with("wal-") || n.starts_with("checkpoint-");
                if names.iter().any(ours) {
                    return Err(StorageError::damaged(
                        file,
                        0,
                        "the file is missing, but a node's other files are here",
                    ));
                }
                write_small(&disk, FORMAT, &FIRST_VERSION.to_le_bytes())?;
                FIRST_VERSION
            }
        };
        if version > FIRST_VERSION && inventory::read(&disk)?.is_none() {
            return Err(StorageError::damaged(disk.describe(INVENTORY), 0, "the file is missing"));
        }
        let identity = read_small(&disk, IDENTITY)?;
        Ok(Self { disk, version, identity })
    }

    /// The directory's version, from 1 to [`DIRECTORY_VERSION`].
    #[must_use]
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Durably raises the version to at least `to`. Programs that read only older versions refuse the
    /// directory from then on.
    ///
    /// # Panics
    /// If `to` is above [`DIRECTORY_VERSION`].
    pub fn raise_version(&mut self, to: u32) -> Result<(), StorageError> {
        assert!(to <= DIRECTORY_VERSION, "directory version {to} is unknown");
        if to > self.version {
            if inventory::read(&self.disk)?.is_none() {
                inventory::write(&self.disk, &[])?;
            }
            write_small(&self.disk, FORMAT, &to.to_le_bytes())?;
            self.version = to;
        }
        Ok(())
    }

    /// The identity stored by [`Folder::write_identity`], if any.
    #[must_use]
    pub fn identity(&self) -> Option<Bytes> {
        self.identity.clone()
    }

    /// Stores the node's identity as opaque bytes, atomically and durably. It can never be changed.
    ///
    /// # Errors
    /// [`StorageError::IdentityExists`] if the directory already has one.
    ///
    /// # Panics
    /// If `identity` is longer than 1 MiB.
    pub fn write_identity(&mut self, identity: &[u8]) -> Result<(), StorageError> {
        assert!(identity.len() <= SMALL_BYTES_MAX, "an identity of {} bytes", identity.len());
        if self.identity.is_some() {
            return Err(StorageError::IdentityExists { file: self.disk.describe(IDENTITY) });
        }
        // Write the marker first. Otherwise a crash could leave an identity that may never create a log.
        write_small(&self.disk, NEW, &FORMAT_VERSION.to_le_bytes())?;
        write_small(&self.disk, IDENTITY, identity)?;
        self.identity = Some(Bytes::copy_from_slice(identity));
        Ok(())
    }

    /// Writes the version and the identity again, in place of damaged files.
    #[doc(hidden)]
    pub fn rewrite(&self) -> Result<(), StorageError> {
        write_small(&self.disk, FORMAT, &self.version.to_le_bytes())?;
        self.identity.iter().try_for_each(|identity| write_small(&self.disk, IDENTITY, identity))
    }

    /// Whether the directory must already contain a log. Call it after the identity is written and before
    /// recovery, and pass the result as [`crate::WalOptions::had_log`].
    ///
    /// A partly deleted directory may have an identity but no log. A node that started there with an empty
    /// log would have forgotten its votes.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if both `log.new` and `log.created` are missing. Nothing was changed.
    pub fn expect_log(&self) -> Result<bool, StorageError> {
        if read_small(&self.disk, NEW)?.is_some() {
            return Ok(false);
        }
        if read_small(&self.disk, MARKER)?.is_some() {
            return Ok(true);
        }
        let what = "it is missing, and with it perhaps the whole log: the data directory was partly deleted";
        Err(StorageError::damaged(self.disk.describe(MARKER), 0, what))
    }

    /// Durably records that the log exists, so that a missing log counts as damage from now on. Call it after
    /// recovery, before sending anything that depends on the log.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the identity or the log's marker has been deleted meanwhile.
    pub fn log_was_made(&self) -> Result<(), StorageError> {
        for name in [IDENTITY, MARKER] {
            if read_small(&self.disk, name)?.is_none() {
                let what = "it disappeared: the data directory is being deleted";
                return Err(StorageError::damaged(self.disk.describe(name), 0, what));
            }
        }
        if read_small(&self.disk, NEW)?.is_some() {
            let error = |operation| {
                let name = self.disk.describe(NEW);
                move |e| StorageError::io(operation, name, e)
            };
            self.disk.remove(NEW).map_err(error("remove"))?;
            self.disk.sync_directory().map_err(error("sync the directory of"))?;
        }
        Ok(())
    }

    /// The underlying disk.
    #[must_use]
    pub fn disk(&self) -> &D {
        &self.disk
    }
}
