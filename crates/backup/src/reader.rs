//! Reads a backup.

use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::manifest::{FILE_BYTES, MANIFEST, MANIFEST_BYTES_MAX, hex};
use crate::{Error, Location, Manifest};

/// A backup whose manifest is intact.
#[derive(Debug)]
pub struct Reader {
    location: Location,
    manifest: Manifest,
}

impl Reader {
    /// Reads and checks the manifest.
    ///
    /// # Errors
    /// [`Error::Damaged`] or [`Error::Storage`].
    pub fn open(location: Location) -> Result<Reader, Error> {
        let manifest = Manifest::decode(&location.read(MANIFEST, MANIFEST_BYTES_MAX)?);
        Ok(Reader { manifest: manifest.map_err(|problem| location.damaged(MANIFEST, problem))?, location })
    }

    /// What the backup contains.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The stream from its start, one file at a time. Each is checked before it is returned.
    pub fn files(&self) -> impl Iterator<Item = Result<Bytes, Error>> {
        self.manifest.files.iter().enumerate().map(|(index, checksum)| {
            let name = self.manifest.file_name(index);
            let bytes = self.location.read(&name, FILE_BYTES)?;
            let is_intact = hex(&Sha256::digest(&bytes)) == *checksum;
            is_intact.then_some(bytes).ok_or_else(|| self.location.damaged(&name, "has a wrong checksum"))
        })
    }
}
