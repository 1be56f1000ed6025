//! Receives a peer's snapshot, which replaces the replica's state.
//!
//! Each chunk is decoded and then written to disk, and the protocol asks for the next once that write has ended. After the last chunk, the
//! file is the replica's checkpoint and the decoded state is installed. If both states do not fit in memory, the chunks are only verified,
//! and the file is [read back](super::reload).

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{CATALOG, Catalog, CatalogLoader};
use keypact_data::{Loader, Partition};
use keypact_protocol::{GroupId, SnapshotChunk};
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::jobs::{Jobs, Output};
use keypact_shared::resources::memory::Usage;

use super::Checkpoints;
use crate::memory::{fixed_feed_bytes, residency};
use crate::replica::Core;
use crate::searches::Searches;

/// While the disk hangs, successive leaders may each start a snapshot. This bounds the writes queued for abandoned ones.
const ABANDONED_WRITES_MAX: u32 = 8;

/// Decodes the chunks of a checkpoint or snapshot.
pub enum StateLoader {
    Catalog(CatalogLoader),
    Data(Box<Loader>),
}

pub enum Loaded {
    Catalog(Box<Catalog>),
    Data(Box<Partition>),
}

impl StateLoader {
    pub fn new(group: GroupId) -> StateLoader {
        match group {
            CATALOG => StateLoader::Catalog(CatalogLoader::default()),
            _ => StateLoader::Data(Box::new(Loader::new())),
        }
    }

    pub fn chunk(&mut self, chunk: Bytes) -> Result<(), String> {
        match self {
            StateLoader::Catalog(loader) => loader.chunk(&chunk).map_err(|error| error.to_string()),
            StateLoader::Data(loader) => loader.chunk(chunk).map_err(|error| error.to_string()),
        }
    }

    pub fn finish(self) -> Result<Loaded, String> {
        Ok(match self {
            StateLoader::Catalog(loader) => {
                Loaded::Catalog(Box::new(loader.finish().map_err(|error| error.to_string())?))
            }
            StateLoader::Data(loader) => {
                Loaded::Data(Box::new(loader.finish().map_err(|error| error.to_string())?))
            }
        })
    }
}

struct Install {
    meta: Bytes,
    /// It is present until the last chunk.
    loader: Option<StateLoader>,
    loaded: Option<Loaded>,
    next_chunk: u32,
    /// The chunk that is being written to disk.
    writing: Option<u32>,
    /// The job that writes decoded values to a spill file. The next chunk waits for it too.
    spill: Option<JobId>,
    old: OldData,
}

/// The data that a snapshot will replace.
#[derive(Clone, Copy)]
struct OldData {
    bytes: u64,
    /// Whether it stays until the snapshot is loaded. If not, see [`super::reload`].
    is_kept: bool,
}

/// A chunk of the snapshot in progress that has reached the disk.
pub(crate) struct Written {
    pub(crate) meta: Bytes,
    /// The last chunk comes with the state.
    pub(crate) loaded: Option<Loaded>,
    /// Whether that state is only a verification, so that the data must be read back.
    pub(crate) needs_reload: bool,
}

#[derive(Default)]
pub struct Snapshots {
    install: Option<Install>,
    /// Incoming chunks that were written while the replica had other work.
    written: VecDeque<u32>,
    /// Completions still to come for first chunks of abandoned snapshots. They look like that of the current one.
    abandoned_writes: u32,
}

impl Snapshots {
    /// Adds what the snapshot in progress uses of the memory budget to the usage of a checkpoint.
    pub(super) fn usage(&self, mut usage: Usage) -> Usage {
        match &self.install {
            Some(Install { old: OldData { bytes, is_kept: true }, .. }) => usage.duplicated = *bytes,
            Some(Install { old, loader, writing, .. }) => {
                usage.outdated = old.bytes;
                usage.dropped = if loader.is_none() && writing.is_none() { old.bytes } else { 0 };
            }
            None => {}
        }
        usage
    }

    pub(super) fn abandon_install(&mut self, jobs: &mut Jobs) {
        if let Some(install) = self.install.take() {
            self.abandoned_writes += u32::from(install.writing == Some(0));
            jobs.discard(install);
        }
    }

    /// Decodes a chunk before it is written, so that a bad snapshot never becomes a checkpoint.
    fn decode(
        &mut self,
        core: &Core,
        chunk: &SnapshotChunk,
        old: OldData,
        env: &mut Env<'_>,
    ) -> Result<(), String> {
        if chunk.chunk == 0 {
            self.abandon_install(&mut env.shared.jobs);
            if self.abandoned_writes > ABANDONED_WRITES_MAX {
                return Err(String::from("the disk has not finished earlier writes"));
            }
            let loader = Some(match old.is_kept {
                _ if core.group == CATALOG => StateLoader::new(CATALOG),
                true => StateLoader::Data(Box::new(residency::loader(core, env.shared))),
                false => StateLoader::Data(Box::new(
                    Loader::verifying().with_feed_spills(env.shared.options.spill_area.clone()),
                )),
            });
            self.install = Some(Install {
                meta: chunk.meta.clone(),
                loader,
                loaded: None,
                next_chunk: 0,
                writing: None,
                spill: None,
                old,
            });
        }
        let is_next =
            |install: &&mut Install| install.next_chunk == chunk.chunk && install.meta == chunk.meta;
        let install = self.install.as_mut().filter(is_next).ok_or("a chunk is out of order")?;
        let loader = install.loader.as_mut().ok_or("a chunk follows the last")?;
        loader.chunk(chunk.bytes.clone())?;
        assert!(install.writing.is_none(), "one chunk is written at a time");
        install.loaded = install.loader.take_if(|_| chunk.last).map(StateLoader::finish).transpose()?;
        install.next_chunk += 1;
        install.writing = Some(chunk.chunk);
        if let Some(StateLoader::Data(loader)) = &mut install.loader {
            install.spill = residency::spill_loaded(loader, core.group, env);
        }
        Ok(())
    }

    pub(crate) fn has_job(&self, job: JobId) -> bool {
        self.install.as_ref().is_some_and(|install| install.spill == Some(job))
    }

    pub(crate) fn on_spilled(&mut self, output: Output, group: GroupId, env: &mut Env<'_>) {
        if let Some(Install { loader: Some(StateLoader::Data(loader)), spill, .. }) = &mut self.install {
            *spill = None;
            residency::on_loaded_spilled(loader, output, group, env);
        }
    }

    /// Whether the last chunk has arrived, so that the snapshot may already be the checkpoint on disk.
    pub(crate) fn is_complete(&self) -> bool {
        self.install.as_ref().is_some_and(|install| install.loader.is_none())
    }

    pub fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    /// The size of the data that has been decoded from the snapshot in progress; 0 if there is none.
    pub fn loaded_bytes(&self) -> u64 {
        match &self.install {
            Some(Install { loader: Some(StateLoader::Data(loader)), .. }) => loader.memory_bytes(),
            Some(Install { loaded: Some(Loaded::Data(partition)), .. }) => partition.memory_bytes(),
            _ => 0,
        }
    }

    /// For tests.
    pub fn abandoned_writes(&self) -> u32 {
        self.abandoned_writes
    }

    /// Decodes a chunk and has it written. After an error, the caller must abandon the snapshot.
    pub(super) fn receive(
        &mut self,
        chunk: SnapshotChunk,
        core: &Core,
        searches: &Searches,
        checkpoints: &mut Checkpoints,
        env: &mut Env<'_>,
    ) -> Result<(), String> {
        // Only a checkpoint that the protocol has not requested can be in progress.
        if checkpoints.is_writing() {
            return Err(String::from("a checkpoint is being written"));
        }
        let occupancy = searches.occupancy_with(core);
        let spilled_bytes =
            if env.shared.spills.groups.contains(&core.group) { occupancy.spillable_bytes } else { 0 };
        let feed_bytes = match env.shared.options.spill_area {
            Some(_) => fixed_feed_bytes(core.feed_bytes()),
            None => core.feed_bytes(),
        };
        let bytes = occupancy.resident_bytes - spilled_bytes + feed_bytes;
        let old = OldData { bytes, is_kept: bytes == 0 || env.shared.memory.may_duplicate(bytes) };
        self.decode(core, &chunk, old, env)?;
        if chunk.last {
            checkpoints.marks.forget_checkpoint();
        }
        env.io.incoming_chunk(core.group, chunk);
        Ok(())
    }

    /// Queues the completion of a write until the replica has finished its other work.
    pub(crate) fn on_written(&mut self, chunk: u32) {
        self.written.push_back(chunk);
    }

    #[inline]
    pub(crate) fn has_written(&self) -> bool {
        !self.written.is_empty() && self.install.as_ref().is_none_or(|install| install.spill.is_none())
    }

    /// Takes the first of those completions. Returns the chunk and its number, unless it belongs to an abandoned snapshot.
    pub(crate) fn take_written(&mut self) -> Option<(u32, Written)> {
        let chunk = self.written.pop_front()?;
        if chunk == 0 && self.abandoned_writes > 0 {
            self.abandoned_writes -= 1;
            return None;
        }
        let install = self.install.as_mut().filter(|install| install.writing == Some(chunk))?;
        install.writing = None;
        let meta = install.meta.clone();
        let loaded = install.loaded.take();
        Some((chunk, Written { meta, loaded, needs_reload: !install.old.is_kept }))
    }

    pub(super) fn finish(&mut self) {
        self.install = None;
    }
}
