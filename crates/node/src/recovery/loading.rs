//! Lets a driver load the checkpoints of several partitions at the same time.
//!
//! Loading reads a file, and in a disk keyspace may write and sync another, so one thread would mostly wait.

use bytes::Bytes;
use keypact_data::Loader;
use keypact_protocol::GroupId;
use keypact_replica::StateLoader;
use keypact_shared::api::options::NodeOptions;

use super::{NodeRecovery, StartError, spilling};

/// The loading of one partition's checkpoint, which needs nothing else of the recovery.
pub struct CheckpointLoad {
    group: GroupId,
    loader: Box<Loader>,
    options: NodeOptions,
}

impl CheckpointLoad {
    /// The partition's group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Takes the next chunk, as [`NodeRecovery::checkpoint_chunk`] would.
    ///
    /// # Errors
    /// [`StartError::Checkpoint`] if it cannot be decoded.
    pub fn chunk(&mut self, chunk: Bytes) -> Result<(), StartError> {
        let result = spilling::load_chunk(&mut self.loader, chunk);
        spilling::limit_blocks(&self.options, spilling::Limits::new(&self.options));
        result.map_err(|what| StartError::Checkpoint { group: self.group, what })
    }
}

impl NodeRecovery {
    /// Takes over the chunks of a checkpoint that has just begun, if it holds a partition. Further checkpoints may begin meanwhile.
    #[doc(hidden)]
    pub fn detach_checkpoint(&mut self, group: GroupId) -> Option<CheckpointLoad> {
        let slot = &mut self.groups.get_mut(&group)?.loader;
        let Some(StateLoader::Data(loader)) = slot.take_if(|loader| matches!(loader, StateLoader::Data(_)))
        else {
            return None;
        };
        Some(CheckpointLoad { group, loader, options: self.options.clone() })
    }

    /// [`NodeRecovery::checkpoint_end`] for such a checkpoint. All must have ended before the first log record.
    ///
    /// # Errors
    /// [`StartError::Checkpoint`] if it is incomplete.
    #[doc(hidden)]
    pub fn end_detached_checkpoint(&mut self, load: CheckpointLoad) -> Result<(), StartError> {
        self.groups.entry(load.group).or_default().loader = Some(StateLoader::Data(load.loader));
        self.checkpoint_end(load.group)
    }
}
