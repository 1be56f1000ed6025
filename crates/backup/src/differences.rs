//! The files of a full backup's periodic copies, in its subdirectory `copies/differences`.
//!
//! ```text
//! NNNNNNNNN.kpb                one copy: a checksum, a line of JSON, and the end of its contents if that is small
//! NNNNNNNNN-WRITER-NNNNNN.kpb  the pieces of its contents before that, which are written first
//! unchanged.kpf                how long the last copy has stayed current; the only file that is overwritten
//! ```
//! Only the contents are encrypted, so neither a writer nor the list of moments needs a secret.

use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::changes::{FILE_BYTES_MAX, READ_AHEAD, frame, unframe};
use crate::encoding::Encoding;
use crate::manifest::{FILE_BYTES, hex};
use crate::series::COPIES;
use crate::{Error, Keyspace, Location, Reader};

const DIFFERENCES: &str = "differences";
const UNCHANGED: &str = "unchanged.kpf";
/// Listing the copies reads their own files whole, so more than this goes into a piece.
const INLINE_BYTES_MAX: usize = FILE_BYTES / 64;

/// How far in time one copy serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reach {
    /// It has every write that was acknowledged before this Unix time.
    pub complete_ms: u64,
    /// The last moment at which the next copy was not overdue.
    pub until_ms: u64,
}

/// What is known of a copy without reading its contents.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyInfo {
    /// The number of the last whole copy, which may be this one. The full backup is number 0.
    pub base: u64,
    /// The first moment that it restores.
    pub time_ms: u64,
    /// As it was known when the copy was stored.
    pub reach: Reach,
    /// The final reach of the copy before it, if that has changed since it was stored.
    pub previous: Option<Reach>,
    /// The copied keyspaces, and `default`.
    pub keyspaces: Vec<Keyspace>,
    /// The number of records in the copies from the base up to the one before this.
    pub earlier_records: u64,
    /// The length of the records, with which the contents start.
    pub record_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Header {
    run: String,
    number: u64,
    writer: String,
    info: CopyInfo,
    /// The SHA-256 of each.
    pieces: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Unchanged {
    run: String,
    number: u64,
    reach: Reach,
}

/// A copy whose own file is intact.
#[derive(Debug)]
pub struct StoredCopy {
    header: Header,
    /// The end of the contents, still encoded.
    inline: Bytes,
}

impl StoredCopy {
    /// Its times, its base and its keyspaces.
    #[must_use]
    pub fn info(&self) -> &CopyInfo {
        &self.header.info
    }

    /// Whether one process has written both, so that the later one can build on the earlier.
    #[must_use]
    pub fn has_writer_of(&self, other: &StoredCopy) -> bool {
        self.header.writer == other.header.writer
    }
}

fn copy_name(number: u64) -> String {
    format!("{number:09}.kpb")
}

fn piece_name(number: u64, writer: &str, index: usize) -> String {
    format!("{number:09}-{writer}-{index:06}.kpb")
}

/// The highest number of a finished copy among these files, or 0.
fn last_number(names: &[String]) -> u64 {
    names.iter().filter_map(|name| name.strip_suffix(".kpb")?.parse().ok()).max().unwrap_or(0)
}

/// The subdirectory of a full backup, if it exists.
pub(crate) fn location_in(full: &Location) -> Result<Option<Location>, Error> {
    let Some(copies) = full.existing_child(COPIES)? else { return Ok(None) };
    copies.existing_child(DIFFERENCES)
}

/// The copies of one full backup.
#[derive(Debug)]
pub struct Differences {
    location: Location,
    /// That of the full backup.
    run: String,
}

impl Differences {
    /// `None` if no writer has continued the full backup with differences.
    ///
    /// # Errors
    /// [`Error::Location`] or [`Error::Storage`].
    pub fn of(full: &Reader) -> Result<Option<Differences>, Error> {
        let run = full.manifest().run.clone();
        Ok(location_in(&full.location)?.map(|location| Differences { location, run }))
    }

    fn parse<T: DeserializeOwned>(&self, name: &str, file: &Bytes) -> Result<(T, Bytes), Error> {
        let (_, header, rest) = unframe(file).map_err(|problem| self.location.damaged(name, problem))?;
        Ok((header, rest))
    }

    /// The number of the copy that was last found to be current, and its reach. A writer may be at work, so call this before
    /// [`Differences::last_number`].
    ///
    /// # Errors
    /// [`Error::Damaged`] or [`Error::Storage`].
    pub fn unchanged(&self) -> Result<Option<(u64, Reach)>, Error> {
        if !self.location.has(UNCHANGED)? {
            return Ok(None);
        }
        let file = self.location.read(UNCHANGED, FILE_BYTES_MAX)?;
        let (unchanged, _) = self.parse::<Unchanged>(UNCHANGED, &file)?;
        if unchanged.run != self.run {
            return Err(self.location.damaged(UNCHANGED, "belongs elsewhere"));
        }
        Ok(Some((unchanged.number, unchanged.reach)))
    }

    /// The number of the last copy that has its file, or 0.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn last_number(&self) -> Result<u64, Error> {
        Ok(last_number(&self.location.list()?))
    }

    /// One result for each number, in order.
    pub fn read(&self, numbers: RangeInclusive<u64>) -> impl Iterator<Item = Result<StoredCopy, Error>> {
        let last = *numbers.end();
        numbers.step_by(READ_AHEAD as usize).flat_map(move |first| {
            let batch = first..=last.min(first + READ_AHEAD - 1);
            let names: Vec<String> = batch.clone().map(copy_name).collect();
            // These end after the first error.
            let mut files = self.location.read_all(&names, FILE_BYTES_MAX).into_iter();
            batch.zip(names).map(move |(number, name)| {
                let file = files.next().unwrap_or_else(|| self.location.read(&name, FILE_BYTES_MAX))?;
                let (header, inline) = self.parse::<Header>(&name, &file)?;
                if header.run != self.run || header.number != number {
                    return Err(self.location.damaged(&name, "belongs elsewhere"));
                }
                Ok(StoredCopy { header, inline })
            })
        })
    }

    /// The contents as they are stored, each part checked and with its file's name. Needs no key.
    pub fn stored_contents(&self, copy: &StoredCopy) -> impl Iterator<Item = Result<(String, Bytes), Error>> {
        let header = &copy.header;
        let pieces = header.pieces.iter().enumerate().map(move |(index, checksum)| {
            let name = piece_name(header.number, &header.writer, index);
            let bytes = self.location.read(&name, FILE_BYTES_MAX)?;
            if hex(&Sha256::digest(&bytes)) != *checksum {
                return Err(self.location.damaged(&name, "has a wrong checksum"));
            }
            Ok((name, bytes))
        });
        let inline = (!copy.inline.is_empty()).then(|| Ok((copy_name(header.number), copy.inline.clone())));
        pieces.chain(inline)
    }

    /// The contents, decoded with the keys of the full backup.
    pub fn contents(&self, copy: &StoredCopy, full: &Reader) -> impl Iterator<Item = Result<Bytes, Error>> {
        self.stored_contents(copy).map(move |part| {
            let (name, stored) = part?;
            full.decode(&format!("{COPIES}/{DIFFERENCES}/{name}"), stored, FILE_BYTES)
        })
    }

    /// The error for a copy that is intact, but does not continue the ones before it.
    #[must_use]
    pub fn misfit(&self, number: u64) -> Error {
        self.location.damaged(&copy_name(number), "does not continue the copy before it")
    }
}

/// Adds copies to a full backup, which may still be in progress.
#[derive(Debug)]
pub struct CopyWriter {
    files: Differences,
    encoding: Encoding,
    /// Part of the pieces' names, so that two writers never write the same one.
    name: String,
    last_number: u64,
    /// The pieces and the rest of the next copy.
    pieces: Vec<String>,
    buffer: Vec<u8>,
}

impl CopyWriter {
    /// It starts as if there were no copies yet.
    pub(crate) fn new(full: &Location, run: &str, encoding: Encoding) -> Result<CopyWriter, Error> {
        let location = full.child(COPIES, true)?.child(DIFFERENCES, true)?;
        Ok(CopyWriter {
            files: Differences { location, run: run.to_owned() },
            encoding,
            name: random_name(),
            last_number: 0,
            pieces: Vec::new(),
            buffer: Vec::new(),
        })
    }

    /// For a finished full backup. Call [`CopyWriter::find_end`] before anything is written.
    ///
    /// # Errors
    /// [`Error::Location`].
    pub fn continuing(full: &Reader, encoding: Encoding) -> Result<CopyWriter, Error> {
        CopyWriter::new(&full.location, &full.manifest().run, encoding)
    }

    /// Continues after the last stored copy, and deletes what an unfinished one has left. Returns the reach of the last copy, if that
    /// has changed since it was stored. The next copy must be whole.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn find_end(&mut self) -> Result<Option<Reach>, Error> {
        let unchanged = match self.files.unchanged() {
            Err(Error::Damaged { .. }) => None,
            unchanged => unchanged?,
        };
        let location = &self.files.location;
        let names = location.list()?;
        self.last_number = last_number(&names).max(unchanged.map_or(0, |(number, _)| number));
        self.name = random_name();
        self.pieces.clear();
        self.buffer.clear();
        location.remove_staged_files();
        let unfinished = format!("{:09}-", self.next_number());
        // They only take space, and the credentials need not allow deleting.
        names
            .iter()
            .filter(|name| name.starts_with(&unfinished))
            .try_for_each(|name| location.delete(name))
            .ok();
        Ok(unchanged.filter(|(number, _)| *number == self.last_number).map(|(_, reach)| reach))
    }

    /// The number that [`CopyWriter::finish`] will use.
    #[must_use]
    pub fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// Appends to the contents of the next copy.
    ///
    /// # Errors
    /// [`Error::Storage`]. The copy must then be discarded.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(FILE_BYTES - self.buffer.len()));
            self.buffer.extend_from_slice(part);
            if self.buffer.len() == FILE_BYTES {
                self.close_piece()?;
            }
            bytes = rest;
        }
        Ok(())
    }

    fn take_encoded(&mut self) -> Result<Vec<u8>, Error> {
        let plain = std::mem::take(&mut self.buffer);
        self.encoding.encode(&plain).map_err(|error| self.files.location.failed("encode", error))
    }

    fn close_piece(&mut self) -> Result<(), Error> {
        let name = piece_name(self.next_number(), &self.name, self.pieces.len());
        let stored = self.take_encoded()?;
        self.pieces.push(hex(&Sha256::digest(&stored)));
        self.files.location.write(&name, stored.into())
    }

    /// Forgets the contents of the next copy, and tries to delete its pieces.
    pub fn discard(&mut self) {
        let mut names = (0..self.pieces.len()).map(|index| piece_name(self.next_number(), &self.name, index));
        names.try_for_each(|name| self.files.location.delete(&name)).ok();
        self.pieces.clear();
        self.buffer.clear();
    }

    /// Completes the next copy durably.
    ///
    /// # Errors
    /// [`Error::Exists`] if another writer has added it; [`Error::Storage`]. The copy may be stored nevertheless, so
    /// [`CopyWriter::find_end`] must follow.
    pub fn finish(&mut self, info: CopyInfo) -> Result<(), Error> {
        if self.buffer.len() > INLINE_BYTES_MAX {
            self.close_piece()?;
        }
        let inline = if self.buffer.is_empty() { Vec::new() } else { self.take_encoded()? };
        let header = Header {
            run: self.files.run.clone(),
            number: self.next_number(),
            writer: self.name.clone(),
            info,
            pieces: std::mem::take(&mut self.pieces),
        };
        self.files.location.write_new(&copy_name(header.number), frame(&header, &inline).1)?;
        self.last_number = header.number;
        Ok(())
    }

    /// Durably records that the last copy, or else the full backup, is still current.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn extend(&self, reach: Reach) -> Result<(), Error> {
        let unchanged = Unchanged { run: self.files.run.clone(), number: self.last_number, reach };
        self.files.location.write(UNCHANGED, frame(&unchanged, &[]).1)
    }

    /// Deletes the file of a finished copy. Only an injected bug does that.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub fn delete(&self, number: u64) -> Result<(), Error> {
        self.files.location.delete(&copy_name(number))
    }
}

fn random_name() -> String {
    format!("{:016x}", RandomState::new().hash_one(std::process::id()))
}
