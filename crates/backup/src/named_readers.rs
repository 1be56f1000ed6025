//! `readers.kpf`: the named readers of the cluster's feeds, so that a restore can tell the new cluster who followed the old one.
//!
//! It is outside the stream, because a continuous backup overwrites it as readers come and go, and earlier releases must ignore it.

use serde::{Deserialize, Serialize};

use crate::changes::{frame, unframe};
use crate::manifest::MANIFEST_BYTES_MAX;
use crate::{Error, Location, Reader};

const FILE: &str = "readers.kpf";

/// A named reader of change feeds.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct NamedReader {
    /// Its name.
    pub name: String,
    /// `*`, or the names of its keyspaces, separated by commas.
    pub keyspaces: String,
    /// The id of the cluster that it followed last; empty if unknown.
    pub cluster: String,
}

impl NamedReader {
    /// Replaces the list of the backup at `location`.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn write_all(readers: &[NamedReader], location: &Location) -> Result<(), Error> {
        let (_, file) = frame(&readers, &[]);
        location.write(FILE, file)
    }

    /// `None` if the backup has no list.
    ///
    /// # Errors
    /// [`Error::Damaged`] or [`Error::Storage`].
    pub fn read_all(backup: &Reader) -> Result<Option<Vec<NamedReader>>, Error> {
        let location = &backup.location;
        if !location.has(FILE)? {
            return Ok(None);
        }
        let file = location.read(FILE, MANIFEST_BYTES_MAX)?;
        let (_, readers, _) = unframe(&file).map_err(|problem| location.damaged(FILE, problem))?;
        Ok(Some(readers))
    }
}
