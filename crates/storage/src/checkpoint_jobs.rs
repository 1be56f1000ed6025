//! The steps in which a node writes, sends and receives checkpoints. The server's thread and the simulator decide only when each runs.

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_protocol::{GroupId, SnapshotChunk};

use crate::{CheckpointWriter, Checkpoints, Disk, StorageError};

/// What became of a chunk of a peer's snapshot.
#[derive(Debug)]
pub enum Received {
    Written,
    /// Its snapshot had been abandoned.
    Ignored,
    /// It does not continue its snapshot, which is now abandoned.
    Refused(StorageError),
}

/// A node's checkpoints, with the unfinished ones of each group.
pub struct CheckpointJobs<D: Disk> {
    checkpoints: Checkpoints<D>,
    own: BTreeMap<GroupId, CheckpointWriter<D>>,
    incoming: BTreeMap<GroupId, CheckpointWriter<D>>,
}

impl<D: Disk> CheckpointJobs<D> {
    pub fn new(checkpoints: Checkpoints<D>) -> Self {
        CheckpointJobs { checkpoints, own: BTreeMap::new(), incoming: BTreeMap::new() }
    }

    pub fn open_files(&self) -> usize {
        self.checkpoints.groups().count() + self.own.len() + self.incoming.len()
    }

    pub fn begin(&mut self, group: GroupId, meta: &[u8]) -> Result<(), StorageError> {
        // No group writes a checkpoint while it receives a snapshot, so an unfinished one has been abandoned.
        self.incoming.remove(&group);
        self.own.insert(group, self.checkpoints.begin(group, meta)?);
        Ok(())
    }

    pub fn write(&mut self, group: GroupId, chunk: &[u8]) -> Result<(), StorageError> {
        self.own.get_mut(&group).expect("a checkpoint begins before its chunks").chunk(chunk)
    }

    pub fn finish(&mut self, group: GroupId) -> Result<(), StorageError> {
        let writer = self.own.remove(&group).expect("a checkpoint begins before it ends");
        self.checkpoints.finish(writer)?;
        Ok(())
    }

    /// Reads a chunk of the group's newest checkpoint, if that has one with this number.
    pub fn read(&self, group: GroupId, index: u32) -> Result<Option<SnapshotChunk>, StorageError> {
        let Some(newest) = self.checkpoints.newest(group) else { return Ok(None) };
        let bytes = match newest.chunk(index) {
            Ok(bytes) => bytes,
            Err(StorageError::BadChunk { .. } | StorageError::NoCheckpoint { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        let last = index + 1 == newest.chunk_count();
        Ok(Some(SnapshotChunk { meta: newest.meta(), chunk: index, bytes, last }))
    }

    /// [`CheckpointJobs::read`] without the metadata.
    pub fn read_bytes(&self, group: GroupId, index: u32) -> Result<Option<Bytes>, StorageError> {
        Ok(self.read(group, index)?.map(|chunk| chunk.bytes))
    }

    /// Gives the metadata of the group's newest checkpoint to a chunk that was made from it.
    pub fn as_snapshot_chunk(
        &self,
        group: GroupId,
        chunk: u32,
        bytes: Bytes,
        last: bool,
    ) -> Option<SnapshotChunk> {
        self.checkpoints.read_meta(group).map(|meta| SnapshotChunk { meta, chunk, bytes, last })
    }

    /// Writes a chunk of a peer's snapshot. The last one makes it the group's checkpoint.
    pub fn receive(&mut self, group: GroupId, chunk: &SnapshotChunk) -> Result<Received, StorageError> {
        if chunk.chunk == 0 {
            self.incoming.remove(&group);
            self.incoming.insert(group, self.checkpoints.begin_incoming(group, &chunk.meta)?);
        }
        let Some(mut writer) = self.incoming.remove(&group) else { return Ok(Received::Ignored) };
        match writer.chunk_at(chunk.chunk, &chunk.bytes) {
            Err(error @ StorageError::BadChunk { .. }) => return Ok(Received::Refused(error)),
            result => result?,
        }
        if chunk.last {
            self.checkpoints.finish(writer)?;
        } else {
            self.incoming.insert(group, writer);
        }
        Ok(Received::Written)
    }

    /// Deletes all of a group's files.
    pub fn delete(&mut self, group: GroupId) -> Result<(), StorageError> {
        self.own.remove(&group);
        self.incoming.remove(&group);
        self.checkpoints.forget(group)
    }

    pub fn write_inventory(&mut self) -> Result<(), StorageError> {
        self.checkpoints.write_inventory()
    }
}
