//! The directory of a cluster that exists only while one command runs.

use std::cell::Cell;
use std::path::PathBuf;

use crate::failure::Failure;
use crate::output::note;
use crate::random;

/// A private directory that is deleted when this is dropped, unless it is to be kept.
pub(crate) struct Temporary {
    pub(crate) path: PathBuf,
    is_kept: Cell<bool>,
}

impl Temporary {
    /// Creates it in `parent`, under a name that starts with `prefix`.
    pub(crate) fn new(parent: PathBuf, prefix: &str) -> Result<Temporary, Failure> {
        let number =
            random::number().map_err(|error| Failure::cannot(format!("no random number: {error}")))?;
        let path = parent.join(format!("{prefix}-{:x}", number >> 24));
        let made = crate::private::create_directory(&path);
        made.map_err(|error| Failure::cannot(format!("cannot create {}: {error}", path.display())))?;
        Ok(Temporary { path, is_kept: Cell::new(false) })
    }

    pub(crate) fn keep(&self) {
        self.is_kept.set(true);
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.is_kept.get()
            && let Err(error) = std::fs::remove_dir_all(&self.path)
        {
            note(format!("cannot remove {}: {error}", self.path.display()));
        }
    }
}
