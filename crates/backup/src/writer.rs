//! Writes a backup.

use std::hash::{BuildHasher, RandomState};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::changes::Appender;
use crate::differences::CopyWriter;
use crate::encoding::Encoding;
use crate::location::Creation;
use crate::manifest::{FILE_BYTES, FeedStart, MANIFEST, MANIFEST_BYTES_MAX, hex, run_of};
use crate::{Error, Keyspace, Location, Manifest, series};

/// A backup in progress. It cannot be read until [`Writer::finish`] returns.
#[derive(Debug)]
pub struct Writer<'a> {
    location: &'a Location,
    manifest: Manifest,
    buffer: Vec<u8>,
    encoding: Encoding,
}

impl<'a> Writer<'a> {
    /// Starts a backup whose stream has this `format`. It is neither compressed nor encrypted.
    ///
    /// # Errors
    /// [`Error::Exists`] or [`Error::Storage`].
    pub fn create(location: &'a Location, format: &str) -> Result<Writer<'a>, Error> {
        Writer::encoded(location, format, &Encoding::default())
    }

    /// As [`Writer::create`], with this encoding of the files.
    #[doc(hidden)]
    pub fn encoded(location: &'a Location, format: &str, encoding: &Encoding) -> Result<Writer<'a>, Error> {
        let (files, directories) = location.entries()?;
        let is_series = directories.iter().any(|name| series::number_of(name).is_some());
        if is_series || files.iter().any(|name| name == MANIFEST) {
            return Err(Error::Exists(location.name.clone()));
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let manifest = Manifest {
            format: format.to_owned(),
            created_ms: now.as_millis() as u64,
            run: format!("{:016x}", RandomState::new().hash_one(now)),
            compressed: encoding.compresses,
            encryption: encoding.encryption.clone(),
            ..Manifest::default()
        };
        Ok(Writer { location, manifest, buffer: Vec::new(), encoding: encoding.clone() })
    }

    /// Replaces the Unix time at which the backup began, which is otherwise that of the system's clock.
    #[doc(hidden)]
    pub fn set_created_ms(&mut self, created_ms: u64) {
        self.manifest.created_ms = created_ms;
    }

    /// Records where the feed continues this backup.
    #[doc(hidden)]
    pub fn set_feed(&mut self, start: FeedStart) {
        self.manifest.feed = Some(start);
    }

    /// Lets another thread add changes while the stream is written. `None` before [`Writer::set_feed`].
    #[doc(hidden)]
    pub fn appender(&self) -> Result<Option<Appender>, Error> {
        let Some(start) = &self.manifest.feed else { return Ok(None) };
        let (location, run) = (self.location.child("", false)?, self.manifest.run.clone());
        Ok(Some(Appender::new(location, self.encoding.clone(), run, start.position())))
    }

    /// Adds later copies of the keyspaces without a feed.
    #[doc(hidden)]
    pub fn copy_writer(&self) -> Result<CopyWriter, Error> {
        CopyWriter::new(self.location, &self.manifest.run, self.encoding.clone())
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
        let stored =
            self.encoding.encode(&self.buffer).map_err(|error| self.location.failed("encode", error))?;
        self.buffer.clear();
        self.manifest.stored_bytes += stored.len() as u64;
        self.manifest.files.push(hex(&Sha256::digest(&stored)));
        self.location.write(&name, stored.into())
    }

    /// Completes the backup durably, and deletes the data files of interrupted runs if the store has conditional writes.
    ///
    /// # Errors
    /// [`Error::Exists`] if another backup finished there first; [`Error::Storage`].
    pub fn finish(mut self, keyspaces: Vec<Keyspace>, keys: u64) -> Result<Manifest, Error> {
        if !self.buffer.is_empty() {
            self.close_file()?;
        }
        let (location, manifest) = (self.location, Manifest { keyspaces, keys, ..self.manifest });
        let (encoded, names) = (Bytes::from(manifest.encode()), location.list()?);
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
        if location.write_new(MANIFEST, encoded.clone())? == Creation::Unguarded {
            // The other files stay, because they may be those of a run whose manifest is about to replace this one.
            return location.confirm(MANIFEST, &encoded).map(|()| manifest);
        }
        // The backup is complete even if the credentials do not allow deleting.
        stale.into_iter().try_for_each(|name| location.delete(name)).ok();
        Ok(manifest)
    }
}
