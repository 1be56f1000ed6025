//! The list of checkpoints that must exist. Without it, a group whose checkpoint was deleted would look like
//! a new one.
//!
//! Invariant: a checkpoint is listed only after it is durable, and is unlisted before it is removed.

use keypact_protocol::GroupId;

use crate::disk::Disk;
use crate::error::StorageError;
use crate::layout::{decode_words, encode_words};
use crate::small::{read_atomic, write_atomic};

pub(crate) const INVENTORY: &str = "inventory";

/// Reads each listed group with the lowest id that its checkpoint may have; `None` if the file does not
/// exist.
pub(crate) fn read(disk: &impl Disk) -> Result<Option<Vec<(GroupId, u64)>>, StorageError> {
    let Some(bytes) = read_atomic(disk, INVENTORY, u32::MAX as usize)? else { return Ok(None) };
    match decode_words(&bytes).as_deref().map(<[u64]>::as_chunks) {
        Some((pairs, [])) => Ok(Some(pairs.iter().map(|&[group, id]| (GroupId(group), id)).collect())),
        _ => Err(StorageError::damaged(disk.describe(INVENTORY), 0, "it is not a list of checkpoints")),
    }
}

pub(crate) fn write(disk: &impl Disk, list: &[(GroupId, u64)]) -> Result<(), StorageError> {
    write_atomic(disk, INVENTORY, &encode_words(list.iter().flat_map(|(group, id)| [group.0, *id])))
}
