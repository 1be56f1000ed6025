//! Small checksummed files that are replaced atomically.
//!
//! Layout: magic `KEYPACTS`, version u32, length u32, checksum u64, contents. The checksum combines the XXH3
//! of the preceding header fields with that of the contents.

use std::io::ErrorKind;

use bytes::Bytes;

use crate::disk::{Disk, File, read_full};
use crate::error::StorageError;
use crate::layout::{FORMAT_VERSION, checksum, put_u32, put_u64, u32_at, u64_at};

const MAGIC: [u8; 8] = *b"KEYPACTS";
const HEADER_BYTES: usize = 24;
/// The maximum size of a small file's contents, in bytes.
pub(crate) const SMALL_BYTES_MAX: usize = 1 << 20;

fn file_checksum(header: &[u8], content: &[u8]) -> u64 {
    checksum(&header[..16]) ^ checksum(content).rotate_left(1)
}

pub(crate) fn write_small<D: Disk>(disk: &D, name: &str, content: &[u8]) -> Result<(), StorageError> {
    assert!(content.len() <= SMALL_BYTES_MAX, "a small file of {} bytes", content.len());
    write_atomic(disk, name, content)
}

/// Replaces a file atomically: writes a temporary file, syncs it, renames it and syncs the directory.
pub(crate) fn write_atomic<D: Disk>(disk: &D, name: &str, content: &[u8]) -> Result<(), StorageError> {
    let temporary = format!("{name}.tmp");
    let error = |operation| move |e| StorageError::io(operation, disk.describe(name), e);
    remove_if_present(disk, &temporary)?;
    let mut bytes = vec![0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    put_u32(&mut bytes, 8, FORMAT_VERSION);
    put_u32(&mut bytes, 12, u32::try_from(content.len()).expect("less than 4 GiB"));
    let sum = file_checksum(&bytes, content);
    put_u64(&mut bytes, 16, sum);
    bytes.extend_from_slice(content);
    let file = disk.create(&temporary).map_err(error("create"))?;
    file.write_at(0, &bytes).map_err(error("write to"))?;
    file.sync().map_err(error("sync"))?;
    disk.rename(&temporary, name).map_err(error("rename"))?;
    sync_directory(disk)
}

/// Reads and verifies a small file; `None` if it does not exist.
pub(crate) fn read_small<D: Disk>(disk: &D, name: &str) -> Result<Option<Bytes>, StorageError> {
    read_atomic(disk, name, SMALL_BYTES_MAX)
}

/// Reads and verifies a file with at most `bytes_max` bytes of contents; `None` if it does not exist.
pub(crate) fn read_atomic<D: Disk>(
    disk: &D,
    name: &str,
    bytes_max: usize,
) -> Result<Option<Bytes>, StorageError> {
    let error = |operation| move |e| StorageError::io(operation, disk.describe(name), e);
    let file = match disk.open(name) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(error("open"))?,
    };
    let len = file.len().map_err(error("read the length of"))?;
    let damaged = |what: &str| Err(StorageError::damaged(disk.describe(name), 0, what));
    let allowed = HEADER_BYTES..=bytes_max.saturating_add(HEADER_BYTES);
    let Some(len) = usize::try_from(len).ok().filter(|len| allowed.contains(len)) else {
        return damaged("its length is invalid");
    };
    let mut bytes = vec![0; len];
    let read = read_full(&file, 0, &mut bytes).map_err(error("read"))?;
    if read != len || bytes[..8] != MAGIC || u32_at(&bytes, 12) as usize != len - HEADER_BYTES {
        return damaged("its header is corrupt");
    }
    if u64_at(&bytes, 16) != file_checksum(&bytes[..16], &bytes[HEADER_BYTES..]) {
        return damaged("its contents are corrupt");
    }
    match u32_at(&bytes, 8) {
        FORMAT_VERSION => Ok(Some(Bytes::from(bytes).slice(HEADER_BYTES..))),
        found => Err(StorageError::Version { file: disk.describe(name), found, supported: FORMAT_VERSION }),
    }
}

pub(crate) fn remove_if_present<D: Disk>(disk: &D, name: &str) -> Result<(), StorageError> {
    match disk.remove(name) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(StorageError::io("remove", disk.describe(name), e)),
        _ => Ok(()),
    }
}

pub(crate) fn sync_directory<D: Disk>(disk: &D) -> Result<(), StorageError> {
    disk.sync_directory().map_err(|e| StorageError::io("sync the directory", disk.describe(""), e))
}
