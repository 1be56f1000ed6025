//! A [`Store`] in a single append-only file.
//!
//! Each frame consists of the record's length (4 bytes), a CRC-32C of the rest (4), a *sync watermark* (8),
//! and the record. Integers are little-endian. The watermark is a length of the file that is durable whenever
//! the frame is readable.
//!
//! An appended frame carries the length that was synced before its batch. A compacted file is synced whole
//! before it is renamed, so all its frames carry its full length. It starts with a *seal*, a frame without a
//! record, so that the watermark exists in at least two frames and a truncation inside the first record is
//! detected.
//!
//! Recovery reads up to the first invalid frame and discards the rest as a torn write. If the watermark of
//! any frame, earlier or later, extends past that point, the file is corrupt and the store refuses to open.

use alloc::vec;
use alloc::vec::Vec;
use core::fmt;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use super::record::Record;
use super::store::Store;

const HEADER_BYTES: usize = 16;
/// The maximum encoded size of a record in a [`FileStore`], including a compaction's state: 64 MiB.
pub const RECORD_BYTES_MAX: usize = 64 << 20;
/// An upper bound on plausible watermarks (1 TiB), since the whole file is read into memory.
const FILE_BYTES_MAX: u64 = 1 << 40;

/// An error from a [`FileStore`].
#[derive(Debug)]
pub enum FileError {
    /// An I/O operation failed. Data that was being written may or may not be stored.
    Io(io::Error),
    /// Previously synced bytes are corrupt or missing. The file was left unchanged.
    Damaged {
        /// The byte offset of the first invalid frame.
        at: u64,
    },
    /// Another store, in this or another process, holds the file's lock. Nothing was changed.
    InUse,
    /// A record exceeds [`RECORD_BYTES_MAX`]. Nothing was changed, and the store remains usable.
    TooLong,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileError::Io(error) => write!(f, "idempotency store: {error}"),
            FileError::Damaged { at } => {
                write!(f, "idempotency store has corrupt synced data at byte {at}; nothing was changed")
            }
            FileError::InUse => f.write_str(
                "another idempotency store has this file open; close it first; nothing was changed",
            ),
            FileError::TooLong => f.write_str("a record is longer than 64 MiB; nothing has changed"),
        }
    }
}

impl core::error::Error for FileError {}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> FileError {
        FileError::Io(error)
    }
}

/// A durable [`Store`] in one checksummed file. [`Store::append`] buffers records in memory, and
/// [`Store::sync`] writes and syncs them as one batch.
#[derive(Debug)]
pub struct FileStore {
    path: PathBuf,
    file: File,
    /// An exclusive lock, without which two writers would overwrite each other's records. It is a separate
    /// file, because compaction replaces the data file.
    _lock: File,
    /// Encoded frames that await the next sync.
    buffer: Vec<u8>,
    /// The file's length, all of which is synced.
    synced: u64,
    position: u64,
}

impl FileStore {
    /// Opens or creates the file, and returns the store and its records in order. A torn tail is discarded.
    /// `PATH.lock` stays locked until the store is dropped.
    ///
    /// The records are copied to a new file that replaces the old one. After a failed sync the page cache can show records that the disk
    /// lacks, and syncing the same file again would not write them.
    ///
    /// # Errors
    /// [`FileError::InUse`], [`FileError::Damaged`] or [`FileError::Io`].
    pub fn open(path: impl AsRef<Path>) -> Result<(FileStore, Vec<Record>), FileError> {
        let path = path.as_ref().to_path_buf();
        let lock =
            OpenOptions::new().write(true).create(true).truncate(false).open(with_suffix(&path, ".lock"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => FileError::InUse,
            TryLockError::Error(error) => FileError::Io(error),
        })?;
        let mut file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let (records, whole) = scan(&bytes)?;
        assert!(whole <= bytes.len(), "the valid prefix is within the file");
        let file = replace_file(&path, &bytes[..whole])?;
        let store =
            FileStore { path, file, _lock: lock, buffer: Vec::new(), synced: whole as u64, position: 0 };
        Ok((store, records))
    }
}

/// Returns the records in the valid prefix of a file, and the prefix's length.
fn scan(bytes: &[u8]) -> Result<(Vec<Record>, usize), FileError> {
    let mut records = Vec::new();
    let (mut at, mut synced) = (0, 0);
    while let Some(frame) = Frame::read(&bytes[at..]) {
        records.extend(frame.record);
        synced = synced.max(frame.synced);
        at += frame.len;
    }
    if synced > at as u64 || is_synced_beyond(bytes, at) {
        return Err(FileError::Damaged { at: at as u64 });
    }
    Ok((records, at))
}

/// Returns whether a valid frame after the invalid one at `at` has a watermark beyond `at`.
fn is_synced_beyond(bytes: &[u8], at: usize) -> bool {
    assert!(at <= bytes.len(), "the offset is within the file or at its end");
    let mut later = at + 1;
    while let Some(head) = bytes.get(later..later + HEADER_BYTES) {
        // Most offsets are inside a frame, where arbitrary bytes can look like a length of megabytes. Reject
        // implausible watermarks first, to avoid checksumming that much.
        let synced = head.last_chunk::<8>().map_or(0, |synced| u64::from_le_bytes(*synced));
        let frame = if synced < FILE_BYTES_MAX { Frame::read(&bytes[later..]) } else { None };
        later += match frame {
            Some(frame) if frame.synced > at as u64 => return true,
            Some(frame) => frame.len,
            None => 1,
        };
    }
    false
}

/// A decoded frame.
struct Frame {
    /// The record, or `None` for a seal.
    record: Option<Record>,
    /// The sync watermark.
    synced: u64,
    /// The frame's size in bytes, including the header.
    len: usize,
}

impl Frame {
    /// Decodes the frame at the start of `bytes`, or returns `None` if it is incomplete or invalid.
    fn read(bytes: &[u8]) -> Option<Frame> {
        let (len, rest) = bytes.split_first_chunk::<4>()?;
        let len = u32::from_le_bytes(*len) as usize;
        let (crc, rest) = rest.split_first_chunk::<4>()?;
        if len > RECORD_BYTES_MAX {
            return None;
        }
        let body = rest.get(..8 + len)?;
        let (synced, record) = body.split_first_chunk::<8>()?;
        // Decode before checksumming, because decoding rejects garbage after a few bytes.
        let record = if record.is_empty() { None } else { Some(Record::decode(record).ok()?) };
        if crc32c(body) != u32::from_le_bytes(*crc) {
            return None;
        }
        Some(Frame { record, synced: u64::from_le_bytes(*synced), len: HEADER_BYTES + len })
    }
}

/// Appends a frame for `record`, or a seal for `None`. [`finish_frame`] must fill in its watermark and
/// checksum.
fn push_frame(record: Option<&Record>, out: &mut Vec<u8>) -> Result<(), FileError> {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    if let Some(record) = record {
        record.encode(out);
    }
    let len = out.len() - start - HEADER_BYTES;
    if len > RECORD_BYTES_MAX {
        out.truncate(start);
        return Err(FileError::TooLong);
    }
    assert!(record.is_some() == (len > 0), "only a seal is empty");
    out[start..start + 4].copy_from_slice(&(len as u32).to_le_bytes());
    Ok(())
}

/// Writes the watermark `synced` and the checksum into `frame`.
fn finish_frame(frame: &mut [u8], synced: u64) {
    assert!(frame.len() >= HEADER_BYTES, "a frame has a header");
    frame[8..HEADER_BYTES].copy_from_slice(&synced.to_le_bytes());
    let crc = crc32c(&frame[8..]);
    frame[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// Encodes a compacted file: a seal and `records`, all with the file's full length as their watermark.
fn sealed(records: &mut dyn Iterator<Item = Record>) -> Result<Vec<u8>, FileError> {
    let mut bytes = vec![];
    let mut starts = vec![0];
    push_frame(None, &mut bytes)?;
    for record in records {
        starts.push(bytes.len());
        push_frame(Some(&record), &mut bytes)?;
    }
    assert!(starts.len() > 1, "a compacted log has a base record");
    let synced = bytes.len() as u64;
    let mut end = bytes.len();
    for start in starts.into_iter().rev() {
        finish_frame(&mut bytes[start..end], synced);
        end = start;
    }
    assert!(end == 0, "every frame was finished");
    Ok(bytes)
}

/// Durably replaces the file at `path`, keeping its permissions and any symbolic link to it. The result is positioned at its end.
fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let path = path.canonicalize()?;
    let newer = with_suffix(&path, ".new");
    let mut file = File::create(&newer)?;
    file.set_permissions(path.metadata()?.permissions())?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&newer, &path)?;
    sync_directory(&path)?;
    Ok(file)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.to_path_buf().into_os_string();
    name.push(suffix);
    PathBuf::from(name)
}

fn sync_directory(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

impl Store for FileStore {
    type Error = FileError;

    fn append(&mut self, record: &Record) -> Result<u64, FileError> {
        let start = self.buffer.len();
        push_frame(Some(record), &mut self.buffer)?;
        finish_frame(&mut self.buffer[start..], self.synced);
        assert!(self.buffer.len() - start >= HEADER_BYTES, "a frame has a header");
        self.position += 1;
        Ok(self.position)
    }

    fn sync(&mut self) -> Result<u64, FileError> {
        if !self.buffer.is_empty() {
            self.file.write_all(&self.buffer)?;
            self.file.sync_data()?;
            self.synced += self.buffer.len() as u64;
            self.buffer.clear();
        }
        Ok(self.position)
    }

    fn replace(&mut self, records: &mut dyn Iterator<Item = Record>) -> Result<(), FileError> {
        let bytes = sealed(records)?;
        self.file = replace_file(&self.path, &bytes)?;
        self.synced = bytes.len() as u64;
        self.buffer.clear();
        assert!(self.synced >= HEADER_BYTES as u64, "a compacted file has its seal");
        Ok(())
    }

    fn is_intact(error: &FileError) -> bool {
        match error {
            FileError::TooLong => true,
            FileError::Io(_) | FileError::Damaged { .. } | FileError::InUse => false,
        }
    }

    fn bytes(&self) -> u64 {
        self.synced + self.buffer.len() as u64
    }
}

/// Computes CRC-32C (Castagnoli) with a 256-entry table.
fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0, |crc, byte| CRC[usize::from(crc as u8 ^ byte)] ^ (crc >> 8))
}

const CRC: [u32; 256] = {
    let mut table = [0; 256];
    let mut at = 0;
    while at < 256 {
        let mut crc = at as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 };
            bit += 1;
        }
        table[at] = crc;
        at += 1;
    }
    table
};

#[cfg(test)]
mod tests {
    use super::*;

    /// Only bytes that were written again are known to reach the disk after an earlier sync has failed.
    #[test]
    #[cfg(unix)]
    fn opening_writes_the_contents_to_a_new_file() {
        use std::os::unix::fs::{MetadataExt, PermissionsExt};
        let path = std::env::temp_dir().join(alloc::format!("keypact-reopen-{}", std::process::id()));
        let mut frame = Vec::new();
        push_frame(None, &mut frame).unwrap();
        finish_frame(&mut frame, 0);
        std::fs::write(&path, &frame).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        let before = path.metadata().unwrap();
        FileStore::open(&path).unwrap();
        let after = path.metadata().unwrap();
        assert_ne!(after.ino(), before.ino());
        assert_eq!((after.mode(), std::fs::read(&path).unwrap()), (before.mode(), frame));
        std::fs::remove_file(with_suffix(&path, ".lock")).unwrap();
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn crc32c_matches_the_reference_vectors() {
        // RFC 3720, appendix B.4.
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }
}
