//! The files that continue a full backup: numbered files of changes, which never change, and `position.kpf`, which is overwritten
//! while there are no changes.
//!
//! ```text
//! the SHA-256 of the rest, in hexadecimal
//! a line of JSON: the run of the full backup, and the position after this file
//! the changes, encoded like the full backup; nothing in position.kpf
//! ```
//! Only the changes are encrypted, so a writer needs no secret to find where to continue.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::encoding::Encoding;
use crate::manifest::hex;
use crate::{Error, Location, Reader};

pub(crate) const POSITION: &str = "position.kpf";
/// A file ends with a whole transaction, which may have 512 MiB in each partition.
const FILE_BYTES_MAX: usize = isize::MAX as usize;
/// A day has up to 86,400 small files, so S3 is asked for several at a time.
const READ_AHEAD: u64 = 16;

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
}

impl Appender {
    pub(crate) fn new(location: Location, encoding: Encoding, run: String, position: Position) -> Appender {
        Appender { location, encoding, header: Header { run, position } }
    }

    /// What is durable so far.
    #[must_use]
    pub fn position(&self) -> &Position {
        &self.header.position
    }

    /// Durably adds a file of changes or, if there are none, records the new position.
    ///
    /// # Errors
    /// [`Error::Followed`] if another writer has added the file; [`Error::Storage`]. The appender must then be dropped.
    pub fn append(&mut self, changes: &[u8], cursor: &str, complete_ms: u64) -> Result<(), Error> {
        let Position { files, complete_ms: earlier_ms, .. } = self.header.position;
        self.header.position = Position {
            files: files + u64::from(!changes.is_empty()),
            cursor: cursor.to_owned(),
            complete_ms: complete_ms.max(earlier_ms),
        };
        let mut rest = serde_json::to_vec(&self.header).expect("all keys are strings");
        rest.push(b'\n');
        if !changes.is_empty() {
            rest.extend(
                self.encoding.encode(changes).map_err(|error| self.location.failed("encode", error))?,
            );
        }
        let file = [hex(&Sha256::digest(&rest)).as_bytes(), b"\n", &rest].concat().into();
        if changes.is_empty() {
            return self.location.write(POSITION, file);
        }
        self.location.write_new(&file_name(files), file).map_err(|error| match error {
            Error::Exists(name) => Error::Followed(name),
            error => error,
        })
    }
}

fn split_line(bytes: &Bytes) -> Option<(Bytes, Bytes)> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    Some((bytes.slice(..end), bytes.slice(end + 1..)))
}

#[doc(hidden)]
impl Reader {
    /// Returns the position after a file, and its changes as they are stored.
    fn check(&self, name: &str, file: &Bytes) -> Result<(Position, Bytes), Error> {
        let rest = split_line(file).filter(|(checksum, rest)| *checksum == hex(&Sha256::digest(rest)));
        let (_, rest) = rest.ok_or_else(|| self.location.damaged(name, "has a wrong checksum"))?;
        let parsed =
            split_line(&rest).and_then(|(line, stored)| Some((serde_json::from_slice(&line).ok()?, stored)));
        let (Header { run, position }, stored) = parsed
            .ok_or_else(|| self.location.damaged(name, "has a format that this release does not know"))?;
        if run != self.manifest().run || index_of(name).is_some_and(|index| index + 1 != position.files) {
            return Err(self.location.damaged(name, "belongs elsewhere"));
        }
        Ok((position, stored))
    }

    fn position_in(&self, name: &str) -> Result<Position, Error> {
        Ok(self.check(name, &self.location.read(name, FILE_BYTES_MAX)?)?.0)
    }

    /// The end of the changes, which checks that no file is missing. `None` for a backup that no feed continues.
    ///
    /// # Errors
    /// [`Error::Damaged`] or [`Error::Storage`].
    pub fn position(&self) -> Result<Option<Position>, Error> {
        let Some(start) = &self.manifest().feed else { return Ok(None) };
        // A writer may be at work. Files are listed after the position is read, so that none that it counts is missing.
        let has_idled = self.location.has(POSITION)?;
        let idle = has_idled.then(|| self.position_in(POSITION)).transpose()?;
        let mut indexes: Vec<u64> = self.location.list()?.iter().filter_map(|name| index_of(name)).collect();
        indexes.sort_unstable();
        let files = (0..).zip(&indexes).take_while(|(expected, index)| expected == *index).count() as u64;
        if files < indexes.len() as u64 || idle.as_ref().is_some_and(|idle| idle.files > files) {
            // A listing can miss a file that is added meanwhile, and still show the next.
            self.position_in(&file_name(files))?;
        }
        match (idle, files.checked_sub(1)) {
            (Some(idle), _) if idle.files == files => Ok(Some(idle)),
            (_, Some(last)) => self.position_in(&file_name(last)).map(Some),
            (_, None) => Ok(Some(start.position())),
        }
    }

    /// The first `files` files of changes as they are stored, each with the position after it. Needs no key.
    pub fn stored_changes(&self, files: u64) -> impl Iterator<Item = Result<(Position, Bytes), Error>> {
        (0..files).step_by(READ_AHEAD as usize).flat_map(move |first| {
            let names: Vec<String> = (first..files.min(first + READ_AHEAD)).map(file_name).collect();
            let read = self.location.read_all(&names, FILE_BYTES_MAX);
            names.into_iter().zip(read).map(|(name, file)| self.check(&name, &file?))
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
