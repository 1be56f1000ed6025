//! The files that continue a full backup: numbered files of changes, which never change, and `position.kpf`, which is overwritten
//! while there are no changes.
//!
//! ```text
//! the SHA-256 of the rest, in hexadecimal
//! a line of JSON: the run of the full backup, and the position after this file
//! the changes, encoded like the full backup; nothing in position.kpf
//! ```
//! Only the changes are encrypted, so a writer needs no secret to find where to continue.
//!
//! In a store without conditional writes, two writers can both add the same file. There, a writer reads its last file back before
//! it goes on, and each file names the checksum of the one before, so that a reader never combines the files of two writers.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::encoding::Encoding;
use crate::location::Creation;
use crate::manifest::hex;
use crate::{Error, Location, Reader};

pub(crate) const POSITION: &str = "position.kpf";
/// A file ends with a whole transaction, which may have 512 MiB in each partition.
pub(crate) const FILE_BYTES_MAX: usize = isize::MAX as usize;
/// A day has up to 86,400 small files, so S3 is asked for several at a time.
pub(crate) const READ_AHEAD: u64 = 16;

/// How far the changes of a backup go.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Position {
    /// The number of files of changes.
    pub files: u64,
    /// Continues the feed after them.
    pub cursor: String,
    /// They hold every change that was acknowledged before this Unix time.
    pub complete_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Header {
    run: String,
    position: Position,
    /// The checksum of the last file of changes before this file, if another writer could have replaced that one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous: Option<String>,
}

impl Header {
    fn follows(&self, checksum: &[u8]) -> bool {
        self.previous.as_ref().is_none_or(|previous| previous.as_bytes() == checksum)
    }
}

/// A file whose checksum is right.
struct Checked {
    checksum: Bytes,
    header: Header,
    /// The changes, still encoded.
    stored: Bytes,
}

fn file_name(index: u64) -> String {
    format!("changes-{index:09}.kpf")
}

fn index_of(name: &str) -> Option<u64> {
    name.strip_prefix("changes-")?.strip_suffix(".kpf")?.parse().ok()
}

/// Adds changes to a full backup, which may still be in progress.
#[derive(Debug)]
pub struct Appender {
    location: Location,
    encoding: Encoding,
    header: Header,
    /// The name and contents of the last file, if it has yet to be read back.
    unconfirmed: Option<(String, Bytes)>,
}

impl Appender {
    pub(crate) fn new(location: Location, encoding: Encoding, run: String, position: Position) -> Appender {
        Appender { location, encoding, header: Header { run, position, previous: None }, unconfirmed: None }
    }

    /// What is durable so far.
    #[must_use]
    pub fn position(&self) -> &Position {
        &self.header.position
    }

    /// Durably adds a file of changes or, if there are none, records the new position.
    ///
    /// # Errors
    /// [`Error::Followed`] if another writer has added the file or replaced the last; [`Error::Storage`]. The appender must then be dropped.
    pub fn append(&mut self, changes: &[u8], cursor: &str, complete_ms: u64) -> Result<(), Error> {
        self.write(changes, cursor, complete_ms).map_err(|error| match error {
            Error::Exists(name) => Error::Followed(name),
            error => error,
        })
    }

    fn write(&mut self, changes: &[u8], cursor: &str, complete_ms: u64) -> Result<(), Error> {
        if let Some((name, file)) = self.unconfirmed.take() {
            self.location.confirm(&name, &file)?;
        }
        let Position { files, complete_ms: earlier_ms, .. } = self.header.position;
        self.header.position = Position {
            files: files + u64::from(!changes.is_empty()),
            cursor: cursor.to_owned(),
            complete_ms: complete_ms.max(earlier_ms),
        };
        let stored = match changes {
            [] => Vec::new(),
            _ => self.encoding.encode(changes).map_err(|error| self.location.failed("encode", error))?,
        };
        let (checksum, file) = frame(&self.header, &stored);
        if changes.is_empty() {
            return self.location.write(POSITION, file);
        }
        let name = file_name(files);
        let is_unguarded = self.location.write_new(&name, file.clone())? == Creation::Unguarded;
        self.header.previous = is_unguarded.then_some(checksum);
        self.unconfirmed = is_unguarded.then_some((name, file));
        Ok(())
    }
}

fn split_line(bytes: &Bytes) -> Option<(Bytes, Bytes)> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    Some((bytes.slice(..end), bytes.slice(end + 1..)))
}

/// Returns the checksum, and the file that consists of it, a line of JSON and `stored`.
pub(crate) fn frame(header: &impl Serialize, stored: &[u8]) -> (String, Bytes) {
    let mut rest = serde_json::to_vec(header).expect("all keys are strings");
    rest.push(b'\n');
    rest.extend_from_slice(stored);
    let checksum = hex(&Sha256::digest(&rest));
    let file = [checksum.as_bytes(), b"\n", &rest].concat().into();
    (checksum, file)
}

/// The three parts of a file that [`frame`] has made, or what is wrong with it.
pub(crate) fn unframe<T: DeserializeOwned>(file: &Bytes) -> Result<(Bytes, T, Bytes), &'static str> {
    let rest = split_line(file).filter(|(checksum, rest)| *checksum == hex(&Sha256::digest(rest)));
    let (checksum, rest) = rest.ok_or("has a wrong checksum")?;
    let parsed =
        split_line(&rest).and_then(|(line, stored)| Some((serde_json::from_slice(&line).ok()?, stored)));
    let (header, stored) = parsed.ok_or("has a format that this release does not know")?;
    Ok((checksum, header, stored))
}

#[doc(hidden)]
impl Reader {
    fn check(&self, name: &str, file: &Bytes) -> Result<Checked, Error> {
        let (checksum, header, stored) =
            unframe::<Header>(file).map_err(|problem| self.location.damaged(name, problem))?;
        if header.run != self.manifest().run
            || index_of(name).is_some_and(|index| index + 1 != header.position.files)
        {
            return Err(self.location.damaged(name, "belongs elsewhere"));
        }
        Ok(Checked { checksum, header, stored })
    }

    fn read_checked(&self, name: &str) -> Result<Checked, Error> {
        self.check(name, &self.location.read(name, FILE_BYTES_MAX)?)
    }

    /// The end of the changes, which checks that no file is missing. `None` for a backup that no feed continues.
    ///
    /// # Errors
    /// [`Error::Damaged`] or [`Error::Storage`].
    pub fn position(&self) -> Result<Option<Position>, Error> {
        let Some(start) = &self.manifest().feed else { return Ok(None) };
        // A writer may be at work. Files are listed after the position is read, so that none that it counts is missing.
        let has_idled = self.location.has(POSITION)?;
        let idle = has_idled.then(|| self.read_checked(POSITION)).transpose()?.map(|file| file.header);
        let mut indexes: Vec<u64> = self.location.list()?.iter().filter_map(|name| index_of(name)).collect();
        indexes.sort_unstable();
        let files = (0..).zip(&indexes).take_while(|(expected, index)| expected == *index).count() as u64;
        if files < indexes.len() as u64 || idle.as_ref().is_some_and(|idle| idle.position.files > files) {
            // A listing can miss a file that is added meanwhile, and still show the next.
            self.read_checked(&file_name(files))?;
        }
        let last = || files.checked_sub(1).map(|last| self.read_checked(&file_name(last))).transpose();
        Ok(Some(match idle.filter(|idle| idle.position.files == files) {
            Some(Header { position, previous: None, .. }) => position,
            idle => match (idle, last()?) {
                (Some(idle), Some(last)) if idle.follows(&last.checksum) => idle.position,
                (_, last) => last.map_or_else(|| start.position(), |last| last.header.position),
            },
        }))
    }

    /// The first `files` files of changes as they are stored, each with the position after it. Needs no key.
    pub fn stored_changes(&self, files: u64) -> impl Iterator<Item = Result<(Position, Bytes), Error>> {
        let checked = (0..files).step_by(READ_AHEAD as usize).flat_map(move |first| {
            let names: Vec<String> = (first..files.min(first + READ_AHEAD)).map(file_name).collect();
            let read = self.location.read_all(&names, FILE_BYTES_MAX);
            names.into_iter().zip(read).map(|(name, file)| self.check(&name, &file?))
        });
        let mut previous = Bytes::new();
        checked.map(move |file| {
            let Checked { checksum, header, stored } = file?;
            if !header.follows(&std::mem::replace(&mut previous, checksum)) {
                let name = file_name(header.position.files - 1);
                return Err(self.location.damaged(&name, "does not continue the file before it"));
            }
            Ok((header.position, stored))
        })
    }

    /// As [`Reader::stored_changes`], but decoded.
    pub fn changes(&self, files: u64) -> impl Iterator<Item = Result<(Position, Bytes), Error>> {
        self.stored_changes(files).map(|file| {
            let (position, stored) = file?;
            let changes = self.decode(&file_name(position.files - 1), stored, FILE_BYTES_MAX)?;
            Ok((position, changes))
        })
    }

    /// Continues the backup at `position`. The caller must be the target's only writer.
    #[must_use]
    pub fn into_appender(self, encoding: Encoding, position: Position) -> Appender {
        self.location.remove_staged_files();
        let run = self.manifest().run.clone();
        Appender::new(self.location, encoding, run, position)
    }
}
