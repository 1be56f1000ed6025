//! A durable copy of the log's last pages while recovery writes them again.
//!
//! After a failed sync the page cache can show frames that the disk lacks, so recovery writes the last frames
//! once more. They may equally have been synced and acknowledged, and a power loss during that write could
//! tear them. The copy then restores them.

use crate::disk::{Disk, File, read_full};
use crate::error::StorageError;
use crate::layout::{encode_words, u64_at};
use crate::segments::segment_name;
use crate::small::{read_atomic, remove_if_present, sync_directory, write_atomic};

/// The file that holds the copy: the segment's sequence number, the offset in it, and the data.
const COPY: &str = "log.repair";
const HEAD_BYTES: usize = 16;

/// Copies `from..to` of a segment durably, then writes it back in place. The caller syncs the segment and
/// calls [`finish`].
pub(crate) fn begin<D: Disk>(
    disk: &D,
    file: &D::File,
    sequence: u64,
    from: u64,
    to: u64,
) -> Result<(), StorageError> {
    let error = |e| StorageError::io("rewrite the end of", disk.describe(&segment_name(sequence)), e);
    let mut copy = encode_words([sequence, from]);
    copy.resize(HEAD_BYTES + usize::try_from(to - from).expect("a few frames fit in memory"), 0);
    // A file can end within its last frame's padding, which is zeros.
    read_full(file, from, &mut copy[HEAD_BYTES..]).map_err(error)?;
    write_atomic(disk, COPY, &copy)?;
    file.write_at(from, &copy[HEAD_BYTES..]).map_err(error)
}

/// Removes the copy durably.
pub(crate) fn finish(disk: &impl Disk) -> Result<(), StorageError> {
    remove_if_present(disk, COPY)?;
    sync_directory(disk)
}

/// Writes back the copy that an interrupted recovery left, if its segment is among `sequences`.
pub(crate) fn restore(disk: &impl Disk, sequences: &[u64]) -> Result<(), StorageError> {
    let Some(copy) = read_atomic(disk, COPY, u32::MAX as usize)? else { return Ok(()) };
    let Some((head, bytes)) = copy.split_at_checked(HEAD_BYTES) else {
        return Err(StorageError::damaged(disk.describe(COPY), 0, "it is too short"));
    };
    let (sequence, offset) = (u64_at(head, 0), u64_at(head, 8));
    if !sequences.contains(&sequence) {
        return Ok(());
    }
    sync_directory(disk)?;
    let name = segment_name(sequence);
    let restored = disk.open(&name).and_then(|file| file.write_at(offset, bytes).and_then(|()| file.sync()));
    restored.map_err(|e| StorageError::io("restore the end of", disk.describe(&name), e))
}
