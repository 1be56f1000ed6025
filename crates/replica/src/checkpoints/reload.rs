//! Installs a snapshot that does not fit in memory beside the data that it replaces.
//!
//! Such a snapshot is only verified while it is written to disk. Once it is the durable checkpoint, the old data is dropped and the new
//! data is read back. To the protocol this is a slow disk: it waits for the installation and delivers nothing. The replica has no valid
//! state meanwhile, so it serves no commands.

use bytes::Bytes;
use keypact_data::{Loader, Partition};
use keypact_protocol::SnapshotChunk;
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::jobs::Output;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;

use crate::health::monitor::Monitor;
use crate::memory::residency;
use crate::protocols::adapter::View;
use crate::replica::Core;

/// Old entries freed for each chunk that is loaded: more than a chunk can hold, so memory is freed faster than it is taken.
const FREE_ENTRIES: usize = 16_384;
/// A read fails if the disk's queue is full, and is repeated after this long.
const RETRY_NS: u64 = 100 * MS;
/// The node stops after this many failed reads in a row.
const RETRIES_MAX: u32 = 100;

pub(crate) struct Reload {
    meta: Bytes,
    loader: Loader,
    next_chunk: u32,
    failures: u32,
    retry_ns: Option<u64>,
    /// The job that writes loaded values to a spill file. The next chunk is read after it.
    spill: Option<JobId>,
}

impl Reload {
    /// Begins to read the snapshot with this `meta`, which has become the checkpoint. The partition must be an empty placeholder.
    pub(crate) fn begin(meta: Bytes, core: &mut Core, env: &mut Env<'_>) -> Reload {
        withdraw_service(core);
        env.shared.memory.reloads += 1;
        env.io.checkpoint_read(core.group, core.node, 0);
        Reload {
            meta,
            loader: residency::loader(core, env.shared),
            spill: None,
            next_chunk: 0,
            failures: 0,
            retry_ns: None,
        }
    }

    /// Takes a chunk, or `None` for a failed read. After the last chunk, it returns the partition and the snapshot's metadata.
    pub(crate) fn on_chunk(
        &mut self,
        chunk: Option<SnapshotChunk>,
        core: &mut Core,
        monitor: &mut Monitor,
        env: &mut Env<'_>,
    ) -> Result<Option<(Box<Partition>, Bytes)>, String> {
        let Some(placeholder) = core.partition.here_mut() else { return Ok(None) };
        let Some(chunk) = chunk else {
            self.failures += 1;
            self.retry_ns = Some(env.now_ns() + RETRY_NS);
            if self.failures > RETRIES_MAX {
                return Err(String::from("the file cannot be read"));
            }
            self.retry(core, env);
            return Ok(None);
        };
        // This may be the answer to a read of the group's previous replica.
        if chunk.meta != self.meta || chunk.chunk != self.next_chunk || self.spill.is_some() {
            return Ok(None);
        }
        self.next_chunk = chunk.chunk + 1;
        self.failures = 0;
        monitor.note_progress();
        let may_spill =
            env.shared.spills.groups.contains(&core.group) || env.shared.memory.blocks.is_behind();
        if !chunk.last && !may_spill {
            env.io.checkpoint_read(core.group, core.node, self.next_chunk);
        }
        placeholder.reclaim(FREE_ENTRIES);
        self.loader.chunk(chunk.bytes).map_err(|error| error.to_string())?;
        if !chunk.last {
            self.spill = residency::spill_loaded(&mut self.loader, core.group, env);
            if may_spill && self.spill.is_none() {
                env.io.checkpoint_read(core.group, core.node, self.next_chunk);
            }
            return Ok(None);
        }
        let partition = core::mem::take(&mut self.loader).finish().map_err(|error| error.to_string())?;
        Ok(Some((Box::new(partition), chunk.meta)))
    }

    pub(crate) fn has_job(&self, job: JobId) -> bool {
        self.spill == Some(job)
    }

    pub(crate) fn on_spilled(&mut self, output: Output, core: &Core, env: &mut Env<'_>) {
        self.spill = None;
        residency::on_loaded_spilled(&mut self.loader, output, core.group, env);
        env.io.checkpoint_read(core.group, core.node, self.next_chunk);
    }

    /// Repeats a failed read if that is due.
    pub(crate) fn retry(&mut self, core: &Core, env: &mut Env<'_>) {
        if self.retry_ns.take_if(|at_ns| *at_ns <= env.now_ns()).is_some() {
            env.io.checkpoint_read(core.group, core.node, self.next_chunk);
        } else if let Some(at_ns) = self.retry_ns {
            env.shared.timers.set_no_later(TimerKey::Replica(core.group, ReplicaTimer::Background), at_ns);
        }
    }
}

/// Changes the view so that no command is routed to the replica.
pub(crate) fn withdraw_service(core: &mut Core) {
    let view = core.view;
    let is_other = |node: &_| *node != core.node;
    let leader = view.leader.filter(is_other);
    let reader = view.reader.filter(is_other);
    core.view = View { leader, reader, serves_stale: false, ..view };
}
