//! Replaces the contents of a data directory, which may be a mount point and so cannot be renamed.
//!
//! ```text
//! recovery/new/          the new files, until they are moved up
//! recovery/old/          the old files, while they are moved down
//! before-recovery-ID/    the same once all are there
//! recovering             the ID; while this file exists, the directory cannot be opened
//! ```
//! Every step can be repeated after a crash, and no old file is deleted.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::small::{read_small, remove_if_present, sync_directory, write_small};
use crate::{Disk, FileDisk, StorageError};

/// The file that holds the id of a committed, unfinished replacement.
pub(crate) const MARKER: &str = "recovering";

/// A locked data directory whose contents are being replaced. Build the new contents in
/// [`Replacement::staging`], then call `commit`, `install` and `finish`. After a crash,
/// [`Replacement::pending`] tells whether to repeat the last two.
#[derive(Debug)]
pub struct Replacement {
    path: PathBuf,
    disk: FileDisk,
}

/// Whether a file belongs to the node. The directory may also hold an operator's files, such as the
/// configuration.
pub(crate) fn is_node_file(name: &str) -> bool {
    let name = name.trim_end_matches(".tmp");
    ["format", "identity", "inventory", "witness", "log.created", "log.new", "log.repair"].contains(&name)
        || ["wal-", "spare-", "checkpoint-", crate::spill_files::PREFIX]
            .iter()
            .any(|prefix| name.starts_with(prefix))
        || crate::feed_files::number_of(name).is_some()
}

fn sync(directory: &Path) -> io::Result<()> {
    fs::File::open(directory)?.sync_all()
}

fn move_node_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        if entry.file_name().to_str().is_some_and(is_node_file) {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    sync(to).and_then(|()| sync(from))
}

impl Replacement {
    /// Whether `path` is a node's data directory, including one whose replacement was interrupted.
    #[must_use]
    pub fn applies_to(path: &Path) -> bool {
        path.join("identity").exists() || path.join(MARKER).exists()
    }

    /// Opens and locks the data directory at `path`.
    ///
    /// # Errors
    /// As [`FileDisk::open`].
    pub fn open(path: &Path) -> Result<Replacement, StorageError> {
        Ok(Replacement { path: path.to_owned(), disk: FileDisk::open(path)? })
    }

    /// The directory, for reading its old contents.
    #[must_use]
    pub fn disk(&self) -> &FileDisk {
        &self.disk
    }

    /// The path of a subdirectory for temporary files, which [`Replacement::install`] deletes.
    #[must_use]
    pub fn workspace(&self) -> PathBuf {
        self.path.join("recovery")
    }

    /// The path at which the caller builds the new data directory.
    #[must_use]
    pub fn staging(&self) -> PathBuf {
        self.workspace().join("new")
    }

    /// The path of the subdirectory in which replacement `id` keeps the old files.
    #[must_use]
    pub fn archive(&self, id: &str) -> PathBuf {
        self.path.join(format!("before-recovery-{id}"))
    }

    /// The id of a replacement that was committed but not finished, if any.
    ///
    /// # Errors
    /// The marker cannot be read.
    pub fn pending(&self) -> Result<Option<String>, StorageError> {
        Ok(read_small(&self.disk, MARKER)?.map(|id| String::from_utf8_lossy(&id).into_owned()))
    }

    /// Deletes the workspace, including the staged directory. It must not be called between `commit` and the
    /// end of `install`.
    ///
    /// # Errors
    /// An I/O error.
    pub fn clear_workspace(&self) -> Result<(), StorageError> {
        match fs::remove_dir_all(self.workspace()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.failed(error)),
            _ => Ok(()),
        }
    }

    /// Durably marks the staged directory as complete, under the name `id`. A node cannot open the data
    /// directory from now until [`Replacement::finish`].
    ///
    /// # Errors
    /// An I/O error.
    pub fn commit(&self, id: &str) -> Result<(), StorageError> {
        write_small(&self.disk, MARKER, id.as_bytes())
    }

    /// Moves the old files to [`Replacement::archive`] and the staged files into the data directory.
    ///
    /// # Errors
    /// An I/O error. The call can safely be repeated.
    pub fn install(&self, id: &str) -> Result<(), StorageError> {
        self.move_files(&self.archive(id)).map_err(|error| self.failed(error))?;
        self.clear_workspace()
    }

    /// Moves the old files to `archive` and the staged files into place. It can be repeated after a crash.
    fn move_files(&self, archive: &Path) -> io::Result<()> {
        if !archive.try_exists()? {
            let old = self.workspace().join("old");
            fs::create_dir_all(&old)?;
            sync(&self.workspace())?;
            move_node_files(&self.path, &old)?;
            fs::rename(old, archive)?;
        }
        sync(&self.path)?;
        if self.staging().try_exists()? { move_node_files(&self.staging(), &self.path) } else { Ok(()) }
    }

    /// Completes the replacement, so that a node can open the directory again.
    ///
    /// # Errors
    /// An I/O error.
    pub fn finish(&self) -> Result<(), StorageError> {
        remove_if_present(&self.disk, MARKER)?;
        sync_directory(&self.disk)
    }

    fn failed(&self, error: io::Error) -> StorageError {
        StorageError::io("replace the contents of", self.disk.describe(""), error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Folder;

    #[test]
    fn an_interrupted_replacement_blocks_the_node_and_can_be_finished()
    -> Result<(), Box<dyn std::error::Error>> {
        let renames = [
            ("identity", "recovery/old/identity"),
            ("format", "recovery/old/format"),
            ("log.new", "recovery/old/log.new"),
            ("recovery/old", "before-recovery-x"),
            ("recovery/new/identity", "identity"),
        ];
        let path = std::env::temp_dir().join(format!("keypact-replace-{}", std::process::id()));
        for done in 0..=renames.len() {
            let directory = Replacement::open(&path)?;
            Folder::open(directory.disk().clone())?.write_identity(b"old")?;
            Folder::open(FileDisk::open(directory.staging())?)?.write_identity(b"new")?;
            fs::write(path.join("keypact.toml"), "")?;
            directory.commit("x")?;
            fs::create_dir(path.join("recovery/old"))?;
            renames[..done].iter().try_for_each(|(from, to)| fs::rename(path.join(from), path.join(to)))?;
            assert!(Replacement::applies_to(&path) && Folder::open(directory.disk().clone()).is_err());
            directory.install("x").and_then(|()| directory.install("x")).and_then(|()| directory.finish())?;
            assert_eq!(Folder::open(directory.disk().clone())?.identity(), Some("new".into()));
            assert_eq!(Folder::open(FileDisk::open(directory.archive("x"))?)?.identity(), Some("old".into()));
            assert!(path.join("keypact.toml").exists());
            fs::remove_dir_all(&path)?;
        }
        Ok(())
    }
}
