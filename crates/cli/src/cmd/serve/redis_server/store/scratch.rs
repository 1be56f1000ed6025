//! Directories for servers that keep nothing. Each is locked by its process, so that the next start can remove those of killed ones.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::try_lock;
use crate::{private, random};

const PREFIX: &str = "keypact-redis-server-";

/// A container with a read-only root has no temporary directory, so the working directory is the second choice.
pub(super) fn create() -> io::Result<(PathBuf, File)> {
    create_in(&std::env::temp_dir()).or_else(|_| create_in(Path::new(".")))
}

fn create_in(parent: &Path) -> io::Result<(PathBuf, File)> {
    remove_abandoned(parent);
    loop {
        let path = parent.join(format!("{PREFIX}{:016x}", random::number()?));
        private::create_directory(&path)?;
        // Another start may take it for abandoned before it is locked.
        if let Some(lock) = try_lock(&path)? {
            return Ok((path, lock));
        }
    }
}

fn remove_abandoned(parent: &Path) {
    let user = rustix::process::geteuid().as_raw();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let is_ours = entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
            && entry.metadata().is_ok_and(|found| found.is_dir() && found.uid() == user);
        if is_ours && let Ok(Some(_lock)) = try_lock(&entry.path()) {
            // The next start tries again.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Copies a directory with everything in it.
pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    private::create_directory(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
