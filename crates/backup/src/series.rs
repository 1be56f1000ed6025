//! The target of a followed backup: a series of full backups, each in a subdirectory together with the changes that followed it.
//!
//! Number 0 is a backup in the target itself, so every ordinary backup is a series too.

use std::fs::{File, TryLockError};
use std::time::Duration;

use bytes::Bytes;

use crate::changes::POSITION;
use crate::manifest::{MANIFEST, MANIFEST_BYTES_MAX};
use crate::{Error, Location, Reader, differences};

/// In a full backup's directory, the later copies of its keyspaces without a feed.
pub(crate) const COPIES: &str = "copies";
/// A running writer changes a file every second.
const WATCH_FOR: Duration = Duration::from_secs(3);

pub(crate) fn number_of(directory: &str) -> Option<u64> {
    directory.strip_prefix("full-")?.parse().ok().filter(|number| name_of(*number) == directory)
}

fn name_of(number: u64) -> String {
    if number == 0 { String::new() } else { format!("full-{number:06}") }
}

/// The full backups in one target.
#[derive(Debug)]
pub struct Series {
    root: Location,
}

/// Keeps other writers out of a directory until it is dropped.
#[derive(Debug)]
pub struct WriterLock {
    _directory: Option<File>,
}

impl Series {
    /// No request is sent yet.
    #[must_use]
    pub fn new(root: Location) -> Series {
        Series { root }
    }

    /// The numbers of the full backups in ascending order, including unfinished ones.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn numbers(&self) -> Result<Vec<u64>, Error> {
        let (files, directories) = self.root.entries()?;
        let mut numbers: Vec<u64> = directories.iter().filter_map(|name| number_of(name)).collect();
        numbers.extend(files.iter().any(|name| name == MANIFEST).then_some(0));
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Where a full backup is. With `create`, its directory is made.
    ///
    /// # Errors
    /// [`Error::Location`].
    pub fn location(&self, number: u64, create: bool) -> Result<Location, Error> {
        self.root.child(&name_of(number), create)
    }

    /// `None` if the full backup has not finished.
    ///
    /// # Errors
    /// [`Error::Damaged`] or [`Error::Storage`].
    pub fn open(&self, number: u64) -> Result<Option<Reader>, Error> {
        let location = self.location(number, false)?;
        location.has(MANIFEST)?.then(|| Reader::open(location)).transpose()
    }

    /// Deletes a full backup other than number 0, with its changes. If that is interrupted, the rest counts as unfinished.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn delete(&self, number: u64) -> Result<(), Error> {
        assert!(number > 0, "the target itself holds the other backups");
        let location = self.location(number, false)?;
        if location.has(MANIFEST)? {
            location.delete(MANIFEST)?;
        }
        if let Some(differences) = differences::location_in(&location)? {
            differences.delete_all()?;
        }
        if let Some(copies) = Series::copies_in(&location)? {
            copies
                .numbers()?
                .into_iter()
                .filter(|copy| *copy > 0)
                .try_for_each(|copy| copies.delete(copy))?;
        }
        location.delete_all()
    }

    /// The copies of a full backup's keyspaces without a feed that releases have stored, each like a backup.
    ///
    /// # Errors
    /// [`Error::Location`] or [`Error::Storage`].
    pub fn copies_of(backup: &Reader) -> Result<Option<Series>, Error> {
        Series::copies_in(&backup.location)
    }

    fn copies_in(location: &Location) -> Result<Option<Series>, Error> {
        Ok(location.existing_child(COPIES)?.map(Series::new))
    }

    /// Makes sure that no other process is writing. S3 has no locks, so there this watches the files for some seconds. Of two writers that
    /// pass nevertheless, one fails when both add the same file.
    ///
    /// # Errors
    /// [`Error::Followed`] or [`Error::Storage`].
    pub fn lock(&self) -> Result<WriterLock, Error> {
        let followed = || Error::Followed(self.root.name.clone());
        if let Some(directory) = &self.root.directory {
            let file = File::open(directory).map_err(|error| self.root.failed("lock", error))?;
            match file.try_lock() {
                Ok(()) => return Ok(WriterLock { _directory: Some(file) }),
                Err(TryLockError::WouldBlock) => return Err(followed()),
                // Some network file systems cannot lock a directory.
                Err(TryLockError::Error(_)) => {}
            }
        }
        let before = self.activity()?;
        // No other process can reach files in memory.
        if before.is_some() && !self.root.is_in_memory() {
            std::thread::sleep(WATCH_FOR);
        }
        if self.activity()? == before { Ok(WriterLock { _directory: None }) } else { Err(followed()) }
    }

    /// Changes with everything that a writer does. `None` in an empty target.
    fn activity(&self) -> Result<Option<(u64, usize, Option<Bytes>)>, Error> {
        let Some(&number) = self.numbers()?.last() else { return Ok(None) };
        let location = self.location(number, false)?;
        let position = location.read(POSITION, MANIFEST_BYTES_MAX).ok();
        Ok(Some((number, location.list()?.len(), position)))
    }
}
