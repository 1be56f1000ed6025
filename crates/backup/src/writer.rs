//! Writes a backup.

use std::hash::{BuildHasher, RandomState};
use std::time::{SystemTime, UNIX_EPOCH};

use sha2::{Digest, Sha256};

use crate::manifest::{FILE_BYTES, MANIFEST, MANIFEST_BYTES_MAX, hex, run_of};
use crate::{Error, Keyspace, Location, Manifest};

/// A backup in progress. It cannot be read until [`Writer::finish`] returns.
#[derive(Debug)]
pub struct Writer<'a> {
    location: &'a Location,
    manifest: Manifest,
    buffer: Vec<u8>,
    checksum: Sha256,
}

impl<'a> Writer<'a> {
    /// Starts a backup whose stream has this `format`.
    ///
    /// # Errors
    /// [`Error::Exists`] or [`Error::Storage`].
    pub fn create(location: &'a Location, format: &str) -> Result<Writer<'a>, Error> {
        if location.list()?.iter().any(|name| name == MANIFEST) {
            return Err(Error::Exists(location.name.clone()));
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let manifest = Manifest {
            format: format.to_owned(),
            created_ms: now.as_millis() as u64,
            run: format!("{:016x}", RandomState::new().hash_one(now)),
            ..Manifest::default()
        };
        Ok(Writer { location, manifest, buffer: Vec::new(), checksum: Sha256::new() })
    }

    /// Appends to the stream.
    ///
    /// # Errors
    /// [`Error::Storage`]. The writer must then be dropped.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let room = FILE_BYTES - self.buffer.len();
            let (part, rest) = bytes.split_at(bytes.len().min(room));
            self.buffer.reserve_exact(room);
            self.buffer.extend_from_slice(part);
            self.checksum.update(part);
            if part.len() == room {
                self.close_file()?;
            }
            bytes = rest;
        }
        Ok(())
    }

    fn close_file(&mut self) -> Result<(), Error> {
        let name = self.manifest.file_name(self.manifest.files.len());
        self.manifest.bytes += self.buffer.len() as u64;
        self.manifest.files.push(hex(&self.checksum.finalize_reset()));
        self.location.write(&name, std::mem::take(&mut self.buffer).into())
    }

    /// Completes the backup durably, and deletes the data files of interrupted runs.
    ///
    /// # Errors
    /// [`Error::Exists`] if another backup finished there first; [`Error::Storage`].
    pub fn finish(mut self, keyspaces: Vec<Keyspace>, keys: u64) -> Result<Manifest, Error> {
        if !self.buffer.is_empty() {
            self.close_file()?;
        }
        let (location, manifest) = (self.location, Manifest { keyspaces, keys, ..self.manifest });
        let (encoded, names) = (manifest.encode(), location.list()?);
        let (own, stale): (Vec<_>, Vec<_>) = names
            .iter()
            .filter(|name| run_of(name).is_some())
            .partition(|name| name.starts_with(&manifest.run));
        if own.len() != manifest.files.len() {
            return Err(location.damaged("a data file", "was deleted during the backup"));
        }
        if encoded.len() > MANIFEST_BYTES_MAX {
            return Err(location.damaged(MANIFEST, "would exceed 64 MiB"));
        }
        location.write_new(MANIFEST, encoded.into())?;
        // The backup is complete even if the credentials do not allow deleting.
        stale.into_iter().try_for_each(|name| location.delete(name)).ok();
        Ok(manifest)
    }
}
