//! A [`Disk`] backed by a directory of the real file system.

use std::fs;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FlockOperation, flock};

use crate::disk::Disk;
use crate::error::StorageError;
use crate::platform;
use crate::private::{DIRECTORY_MODE, FILE_MODE, restrict_data_directory};
use crate::real_file::RealFile;

const LOCK: &str = "lock";

/// A directory of the real file system. It is locked exclusively while any clone of this handle exists.
#[derive(Clone, Debug)]
pub struct FileDisk {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    directory: fs::File,
    /// The open lock file, which the kernel unlocks however the process ends. `None` for read-only access.
    _lock: Option<fs::File>,
}

impl FileDisk {
    /// Opens and locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// [`StorageError::Locked`] if another process, or another handle in this one, holds the lock.
    pub fn open(folder: impl AsRef<Path>) -> Result<Self, StorageError> {
        let folder = folder.as_ref().to_path_buf();
        let name = folder.display().to_string();
        create_directory(&folder).map_err(|e| StorageError::io("create the directory", name.clone(), e))?;
        let lock = lock(&folder.join(LOCK), &name)?;
        restrict_data_directory(&folder);
        let directory =
            fs::File::open(&folder).map_err(|e| StorageError::io("open the directory", name.clone(), e))?;
        directory.sync_all().map_err(|e| StorageError::io("sync the directory", name, e))?;
        Ok(Self { inner: Arc::new(Inner { folder, directory, _lock: Some(lock) }) })
    }

    /// Opens an existing directory without locking it. The caller must not modify it.
    pub(crate) fn open_unlocked(folder: &Path) -> Result<Self, StorageError> {
        let folder = folder.to_path_buf();
        let name = folder.display().to_string();
        let directory =
            fs::File::open(&folder).map_err(|e| StorageError::io("open the directory", name, e))?;
        Ok(Self { inner: Arc::new(Inner { folder, directory, _lock: None }) })
    }

    /// Another handle that does not keep the directory locked, for threads that may outlive the node.
    #[doc(hidden)]
    pub fn without_lock(&self) -> Result<Self, StorageError> {
        Self::open_unlocked(&self.inner.folder)
    }

    /// The reason why the log is written through the page cache in this directory; `None` if direct I/O is
    /// available.
    #[must_use]
    pub fn direct_io_fallback(&self) -> Option<&'static str> {
        if platform::is_portable() {
            return Some("only portable system calls are in use");
        }
        let refused = self.open(LOCK).is_ok_and(|file| !file.supports_direct_io());
        refused.then_some("the file system does not support O_DIRECT")
    }

    /// The directory's path.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.inner.folder
    }

    /// The node's files that other users can still reach, because their modes could not be changed.
    #[doc(hidden)]
    #[must_use]
    pub fn exposed_files(&self) -> Vec<PathBuf> {
        restrict_data_directory(&self.inner.folder)
    }

    fn path(&self, name: &str) -> PathBuf {
        assert!(!name.contains('/') && !name.starts_with('.'), "{name} is not a plain file name");
        self.inner.folder.join(name)
    }
}

/// Creates the directory and its missing ancestors durably.
fn create_directory(folder: &Path) -> io::Result<()> {
    let folder = std::path::absolute(folder)?;
    let missing = folder.ancestors().take_while(|path| !path.is_dir()).count();
    fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&folder)?;
    folder.ancestors().skip(1).take(missing).try_for_each(|parent| fs::File::open(parent)?.sync_all())
}

/// Locks the file at `path` without blocking, and writes this process's id to it.
fn lock(path: &Path, folder: &str) -> Result<fs::File, StorageError> {
    let error = |e| StorageError::io("open", path.display().to_string(), e);
    let mut file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .open(path)
        .map_err(error)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut text = String::new();
            // The process id is only for the message, so an unreadable lock file is not an error.
            let pid = file.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
            return Err(StorageError::Locked { folder: folder.to_owned(), pid });
        }
        Err(errno) => return Err(StorageError::io("lock", path.display().to_string(), errno.into())),
    }
    file.set_len(0).map_err(error)?;
    file.seek(SeekFrom::Start(0)).map_err(error)?;
    writeln!(file, "{}", std::process::id()).map_err(error)?;
    Ok(file)
}

impl Disk for FileDisk {
    type File = RealFile;

    fn create(&self, name: &str) -> io::Result<RealFile> {
        let options = fs::OpenOptions::new().read(true).write(true).create_new(true).mode(FILE_MODE).clone();
        Ok(RealFile::new(options.open(self.path(name))?))
    }

    fn open(&self, name: &str) -> io::Result<RealFile> {
        Ok(RealFile::new(fs::OpenOptions::new().read(true).write(true).open(self.path(name))?))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.inner.folder)? {
            let entry = entry?;
            // Follows symbolic links: a file that was moved to another volume and linked back is still there.
            if let (Ok(name), true) = (entry.file_name().into_string(), entry.path().is_file()) {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.inner.directory.sync_all()
    }

    fn describe(&self, name: &str) -> String {
        self.inner.folder.join(name).display().to_string()
    }
}
