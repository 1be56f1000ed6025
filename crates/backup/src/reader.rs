//! Reads a backup.

use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::encoding::Keys;
use crate::manifest::{FILE_BYTES, MANIFEST, MANIFEST_BYTES_MAX, hex};
use crate::{Error, Location, Manifest};

/// More than compression and encryption add to a file.
const OVERHEAD_BYTES_MAX: usize = 1 << 20;

/// A backup whose manifest is intact.
#[derive(Debug)]
pub struct Reader {
    pub(crate) location: Location,
    manifest: Manifest,
    keys: Keys,
}

impl Reader {
    /// Reads and checks the manifest.
    ///
    /// # Errors
    /// [`Error::Damaged`] or [`Error::Storage`].
    pub fn open(location: Location) -> Result<Reader, Error> {
        let manifest = Manifest::decode(&location.read(MANIFEST, MANIFEST_BYTES_MAX)?);
        let manifest = manifest.map_err(|problem| location.damaged(MANIFEST, problem))?;
        Ok(Reader { location, manifest, keys: Keys::default() })
    }

    /// What the backup contains.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The stream from its start, one file at a time. Each is checked before it is returned. An encrypted one gives [`Error::Key`].
    pub fn files(&self) -> impl Iterator<Item = Result<Bytes, Error>> {
        let files = self.stored_files().enumerate();
        files.map(|(index, stored)| self.decode(&self.manifest.file_name(index), stored?, FILE_BYTES))
    }

    pub(crate) fn decode(&self, name: &str, stored: Bytes, max_bytes: usize) -> Result<Bytes, Error> {
        let decoded = self.keys.decode(&self.manifest, stored, max_bytes)?;
        decoded.ok_or_else(|| self.location.damaged(name, "cannot be decoded"))
    }
}

#[doc(hidden)]
impl Reader {
    /// Makes an encrypted backup readable. A wrong identity shows only at the first file.
    ///
    /// # Errors
    /// [`Error::Key`].
    pub fn unlock(&mut self, keys: &Keys) -> Result<(), Error> {
        self.keys = keys.unlock(&self.manifest)?;
        Ok(())
    }

    /// Another reader of the same backup, with the same keys. No request is sent.
    ///
    /// # Errors
    /// [`Error::Location`].
    pub fn reopen(&self) -> Result<Reader, Error> {
        let location = self.location.child("", false)?;
        Ok(Reader { location, manifest: self.manifest.clone(), keys: self.keys.clone() })
    }

    /// The directory or URL.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.location.name
    }

    /// The data files as they are stored, each checked. Needs no key.
    pub fn stored_files(&self) -> impl Iterator<Item = Result<Bytes, Error>> {
        let max_bytes = FILE_BYTES + if self.manifest.is_encoded() { OVERHEAD_BYTES_MAX } else { 0 };
        self.manifest.files.iter().enumerate().map(move |(index, checksum)| {
            let name = self.manifest.file_name(index);
            let bytes = self.location.read(&name, max_bytes)?;
            let is_intact = hex(&Sha256::digest(&bytes)) == *checksum;
            is_intact.then_some(bytes).ok_or_else(|| self.location.damaged(&name, "has a wrong checksum"))
        })
    }
}
