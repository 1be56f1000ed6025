//! A store in one file.
//!
//! Frames follow each other: length (4 bytes), CRC-32C of the rest (4), how many bytes of the file are known to be synced to whoever reads
//! the frame (8), record. Numbers are little-endian. A frame that was appended knows what was synced before its batch. A file that was put
//! in another's place was synced as a whole before it got its name: each of its frames knows its whole length, and the first one is a seal
//! without a record, so that no frame is the only one that knows, and a file cut off in its first record says so.
//!
//! Recovery takes frames until one is not whole. What follows is a torn tail, and is cut off; unless a frame, before or after, knows that the
//! file was synced beyond the bad one. Then it is damage, and the store refuses to open.

use alloc::vec;
use alloc::vec::Vec;
use core::fmt;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use super::record::Record;
use super::store::Store;

const HEAD_BYTES: usize = 16;
/// No record is longer, the state of a compaction included; a length beyond it is damage. 64 MiB.
pub const RECORD_BYTES_MAX: usize = 64 << 20;
/// No file is that long: it is read into memory. 1 TiB.
const FILE_BYTES_MAX: u64 = 1 << 40;

/// What can go wrong with a file.
#[derive(Debug)]
pub enum FileError {
    /// The operating system says no. What was being written may be there or not.
    Io(io::Error),
    /// Bytes that had been synced have changed, or are gone. Nothing was changed by opening it.
    Damaged {
        /// Where the first bad frame begins.
        at: u64,
    },
    /// Another store has the file open, here or in another process. Nothing was changed.
    InUse,
    /// A record is longer than [`RECORD_BYTES_MAX`]. Nothing has changed; the store may be used further.
    TooLong,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileError::Io(error) => write!(f, "idempotency store: {error}"),
            FileError::Damaged { at } => {
                write!(
                    f,
                    "idempotency store is damaged at byte {at}, in what had been synced; nothing was changed"
                )
            }
            FileError::InUse => f.write_str(
                "another idempotency store has this file open: end that first; nothing was changed",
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

/// Records in a file. [`Store::append`] gathers in memory; [`Store::sync`] writes and syncs what has gathered, at once.
#[derive(Debug)]
pub struct FileStore {
    path: PathBuf,
    file: File,
    /// Beside the file, whose place others take: two that append would write over each other's answers.
    _lock: File,
    /// Encoded and not yet written.
    gathered: Vec<u8>,
    /// Bytes of the file; all are synced.
    synced: u64,
    position: u64,
}

impl FileStore {
    /// Opens or creates it, and returns what it holds, in order. A torn tail is cut off. As long as the store lives it has `PATH.lock` locked.
    ///
    /// The records are copied to a new file that replaces the old one. After a failed sync the page cache can show records that the disk
    /// lacks, and syncing the same file again would not write them.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn open(path: impl AsRef<Path>) -> Result<(FileStore, Vec<Record>), FileError> {
        let path = path.as_ref().to_path_buf();
        let lock =
            OpenOptions::new().write(true).create(true).truncate(false).open(beside(&path, ".lock"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => FileError::InUse,
            TryLockError::Error(error) => FileError::Io(error),
        })?;
        let mut file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let (records, whole) = scan(&bytes)?;
        assert!(whole <= bytes.len(), "what is whole is in the file");
        let file = replace_file(&path, &bytes[..whole])?;
        let store =
            FileStore { path, file, _lock: lock, gathered: Vec::new(), synced: whole as u64, position: 0 };
        Ok((store, records))
    }
}

/// The records of all whole frames, and their bytes.
fn scan(bytes: &[u8]) -> Result<(Vec<Record>, usize), FileError> {
    let mut records = Vec::new();
    let (mut at, mut synced) = (0, 0);
    while let Some(frame) = Frame::read(&bytes[at..]) {
        records.extend(frame.record);
        synced = synced.max(frame.synced);
        at += frame.len;
    }
    if synced > at as u64 || is_known_beyond(bytes, at) {
        return Err(FileError::Damaged { at: at as u64 });
    }
    Ok((records, at))
}

/// Whether a frame behind the bad one at `at` knows that the file was synced beyond it.
fn is_known_beyond(bytes: &[u8], at: usize) -> bool {
    assert!(at <= bytes.len(), "a frame begins within the file, or would be its next");
    let mut later = at + 1;
    while let Some(head) = bytes.get(later..later + HEAD_BYTES) {
        // Most places are in the middle of something. What is taken for a length there may be megabytes, and their checksum takes long.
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

/// One frame as it is read.
struct Frame {
    /// `None`: a seal.
    record: Option<Record>,
    /// So many bytes of the file were synced.
    synced: u64,
    /// Its own bytes.
    len: usize,
}

impl Frame {
    /// The frame at the beginning of `bytes`, if one is there and whole.
    fn read(bytes: &[u8]) -> Option<Frame> {
        let (len, rest) = bytes.split_first_chunk::<4>()?;
        let len = u32::from_le_bytes(*len) as usize;
        let (crc, rest) = rest.split_first_chunk::<4>()?;
        if len > RECORD_BYTES_MAX {
            return None;
        }
        let body = rest.get(..8 + len)?;
        let (synced, record) = body.split_first_chunk::<8>()?;
        // Before the checksum: of what is no record most bytes need not be looked at.
        let record = if record.is_empty() { None } else { Some(Record::decode(record).ok()?) };
        if crc32c(body) != u32::from_le_bytes(*crc) {
            return None;
        }
        Some(Frame { record, synced: u64::from_le_bytes(*synced), len: HEAD_BYTES + len })
    }
}

/// Appends a frame that knows of nothing synced, and has no checksum yet: see [`finish_frame`]. `None` is a seal.
fn push_frame(record: Option<&Record>, out: &mut Vec<u8>) -> Result<(), FileError> {
    let start = out.len();
    out.extend_from_slice(&[0; HEAD_BYTES]);
    if let Some(record) = record {
        record.encode(out);
    }
    let len = out.len() - start - HEAD_BYTES;
    if len > RECORD_BYTES_MAX {
        out.truncate(start);
        return Err(FileError::TooLong);
    }
    assert!(record.is_some() == (len > 0), "only a seal is empty");
    out[start..start + 4].copy_from_slice(&(len as u32).to_le_bytes());
    Ok(())
}

/// Completes a whole frame: what is synced, and the checksum.
fn finish_frame(frame: &mut [u8], synced: u64) {
    assert!(frame.len() >= HEAD_BYTES, "a frame has a head");
    frame[8..HEAD_BYTES].copy_from_slice(&synced.to_le_bytes());
    let crc = crc32c(&frame[8..]);
    frame[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// The bytes of a whole file that is synced before anyone reads it.
fn sealed(records: &mut dyn Iterator<Item = Record>) -> Result<Vec<u8>, FileError> {
    let mut bytes = vec![];
    let mut starts = vec![0];
    push_frame(None, &mut bytes)?;
    for record in records {
        starts.push(bytes.len());
        push_frame(Some(&record), &mut bytes)?;
    }
    assert!(starts.len() > 1, "a log begins with what it is compacted to");
    let synced = bytes.len() as u64;
    let mut end = bytes.len();
    for start in starts.into_iter().rev() {
        finish_frame(&mut bytes[start..end], synced);
        end = start;
    }
    assert!(end == 0, "all frames know the file's length");
    Ok(bytes)
}

/// Durably replaces the file at `path`, keeping its permissions and any symbolic link to it. The result is positioned at its end.
fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let path = path.canonicalize()?;
    let newer = beside(&path, ".new");
    let mut file = File::create(&newer)?;
    file.set_permissions(path.metadata()?.permissions())?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&newer, &path)?;
    sync_folder(&path)?;
    Ok(file)
}

fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.to_path_buf().into_os_string();
    name.push(suffix);
    PathBuf::from(name)
}

fn sync_folder(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

impl Store for FileStore {
    type Error = FileError;

    fn append(&mut self, record: &Record) -> Result<u64, FileError> {
        let start = self.gathered.len();
        push_frame(Some(record), &mut self.gathered)?;
        finish_frame(&mut self.gathered[start..], self.synced);
        assert!(self.gathered.len() - start >= HEAD_BYTES, "a frame has a head");
        self.position += 1;
        Ok(self.position)
    }

    fn sync(&mut self) -> Result<u64, FileError> {
        if !self.gathered.is_empty() {
            self.file.write_all(&self.gathered)?;
            self.file.sync_data()?;
            self.synced += self.gathered.len() as u64;
            self.gathered.clear();
        }
        Ok(self.position)
    }

    fn replace(&mut self, records: &mut dyn Iterator<Item = Record>) -> Result<(), FileError> {
        let bytes = sealed(records)?;
        self.file = replace_file(&self.path, &bytes)?;
        self.synced = bytes.len() as u64;
        self.gathered.clear();
        assert!(self.synced >= HEAD_BYTES as u64, "a compacted file has its seal");
        Ok(())
    }

    fn is_intact(error: &FileError) -> bool {
        match error {
            FileError::TooLong => true,
            FileError::Io(_) | FileError::Damaged { .. } | FileError::InUse => false,
        }
    }

    fn bytes(&self) -> u64 {
        self.synced + self.gathered.len() as u64
    }
}

/// CRC-32C (Castagnoli), a table of 256.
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
        std::fs::remove_file(beside(&path, ".lock")).unwrap();
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn the_checksum_is_castagnolis() {
        // RFC 3720, appendix B.4.
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }
}
