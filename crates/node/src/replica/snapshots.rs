//! A replica's state on its way to and from a peer.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_data::{Loader, Partition};
use keypact_protocol::{Bug, GroupId, NodeId, SnapshotChunk, SnapshotInput, SnapshotRead};

use super::Replica;
use super::adapter::{Step, StorageRequest};
use super::checkpoint::Checkpoint;
use super::loan::Holding;
use super::marks::Label;
use crate::catalog::CatalogLoader;
use crate::env::Env;
use crate::jobs::Jobs;
use crate::memory::Usage;
use crate::notices::Notice;
use crate::{CATALOG, Catalog, LogLevel};

/// While the disk hangs, successive leaders may each start a snapshot. This bounds the writes queued for abandoned ones.
const ABANDONED_WRITES_MAX: u32 = 8;

/// Decodes the chunks of a checkpoint or snapshot.
pub(crate) enum StateLoader {
    Catalog(CatalogLoader),
    Data(Box<Loader>),
}

pub(crate) enum Loaded {
    Catalog(Box<Catalog>),
    Data(Box<Partition>),
}

impl StateLoader {
    pub(crate) fn new(group: GroupId) -> StateLoader {
        match group {
            CATALOG => StateLoader::Catalog(CatalogLoader::default()),
            _ => StateLoader::Data(Box::new(Loader::new())),
        }
    }

    pub(crate) fn chunk(&mut self, chunk: Bytes) -> Result<(), String> {
        match self {
            StateLoader::Catalog(loader) => loader.chunk(&chunk).map_err(|error| error.to_string()),
            StateLoader::Data(loader) => loader.chunk(chunk).map_err(|error| error.to_string()),
        }
    }

    pub(crate) fn finish(self) -> Result<Loaded, String> {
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
    /// Until the last chunk.
    loader: Option<StateLoader>,
    loaded: Option<Loaded>,
    next_chunk: u32,
    /// The chunk that is being written to disk.
    writing: Option<u32>,
    old: OldData,
}

/// The data that a snapshot will replace.
#[derive(Clone, Copy)]
struct OldData {
    bytes: u64,
    /// Whether it stays until the snapshot is loaded. If not, see [`super::reload`].
    is_kept: bool,
}

#[derive(Default)]
pub(crate) struct Snapshots {
    /// A requested checkpoint and its index, until that index is applied.
    pub(super) requested: Option<(Bytes, u64)>,
    pub(super) checkpoint: Option<Checkpoint>,
    /// The number of the last checkpoint that was completed since the start.
    pub(super) last_checkpoint: u64,
    install: Option<Install>,
    /// Incoming chunks that were written while the replica had other work.
    written: VecDeque<u32>,
    /// Completions still to come for first chunks of abandoned snapshots. They look like that of the current one.
    abandoned_writes: u32,
}

impl Snapshots {
    /// The index at which a requested checkpoint is to be captured.
    pub(super) fn requested_index(&self) -> Option<u64> {
        self.requested.as_ref().map(|(_, index)| *index)
    }

    /// What the checkpoint and the snapshot in progress use of the memory budget, given the current size of the log.
    pub(super) fn usage(&self, log_bytes: usize) -> Usage {
        let mut usage = self.checkpoint.as_ref().map_or_else(Usage::default, |it| it.usage(log_bytes));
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
        group: GroupId,
        chunk: &SnapshotChunk,
        old: OldData,
        jobs: &mut Jobs,
    ) -> Result<(), String> {
        // Only one that the protocol has not requested can be in progress.
        if self.checkpoint.is_some() {
            return Err(String::from("a checkpoint is being written"));
        }
        if chunk.chunk == 0 {
            self.abandon_install(jobs);
            if self.abandoned_writes > ABANDONED_WRITES_MAX {
                return Err(String::from("the disk has not finished earlier writes"));
            }
            let loader = Some(match old.is_kept {
                true => StateLoader::new(group),
                false => StateLoader::Data(Box::new(Loader::verifying())),
            });
            self.install = Some(Install {
                meta: chunk.meta.clone(),
                loader,
                loaded: None,
                next_chunk: 0,
                writing: None,
                old,
            });
        }
        let is_next =
            |install: &&mut Install| install.next_chunk == chunk.chunk && install.meta == chunk.meta;
        let install = self.install.as_mut().filter(is_next).ok_or("a chunk is out of order")?;
        install.loader.as_mut().ok_or("a chunk follows the last")?.chunk(chunk.bytes.clone())?;
        assert!(install.writing.is_none(), "one chunk is written at a time");
        install.loaded = install.loader.take_if(|_| chunk.last).map(StateLoader::finish).transpose()?;
        install.next_chunk += 1;
        install.writing = Some(chunk.chunk);
        Ok(())
    }
}

impl Replica {
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.install.is_some()
    }

    #[cfg(test)]
    pub(crate) fn abandoned_writes(&self) -> u32 {
        self.snapshots.abandoned_writes
    }

    pub(super) fn on_storage_request(&mut self, request: StorageRequest, env: &mut Env<'_>) {
        match request {
            StorageRequest::DropLogBefore(lsn) => self.release_log_before(lsn, env),
            // The checkpoint on disk ends before the entries in memory begin, so a peer would need another after it.
            StorageRequest::SnapshotOut(SnapshotRead { to, chunk: 0 })
                if self.marks.is_ahead_of_checkpoint() && env.shared.peers.is_alive(to) =>
            {
                self.send_after_checkpoint(to);
                self.compact(env);
            }
            StorageRequest::SnapshotOut(SnapshotRead { to, chunk: 1.. })
                if self.marks.is_ahead_of_checkpoint() =>
            {
                env.shared.budgets.end_snapshot(self.group, to);
                self.follow_transfer(to, None, env.now_ns());
                self.step(Step::Snapshot(SnapshotInput::ReadFailed { to }), env);
            }
            // While memory is tight, one checkpoint follows another.
            StorageRequest::SnapshotOut(SnapshotRead { to, chunk: 0 })
                if self.snapshots.checkpoint.is_some() && env.shared.memory.is_tight() =>
            {
                self.send_after_checkpoint(to)
            }
            StorageRequest::SnapshotOut(SnapshotRead { to, chunk }) => {
                if !env.shared.withholds(self.group, to)
                    && env.shared.budgets.may_send_snapshot(self.group, to, env.context.now_ns)
                {
                    if chunk == 0 {
                        self.expect_transfer(to, env.now_ns());
                    }
                    crate::budgets::move_throttle::read(self.group, SnapshotRead { to, chunk }, env);
                } else {
                    self.step(Step::Snapshot(SnapshotInput::ReadFailed { to }), env);
                }
            }
            StorageRequest::SnapshotIn(chunk) => {
                match self.snapshots.decode(self.group, &chunk, self.old_data(env), &mut env.shared.jobs) {
                    Ok(()) => {
                        if chunk.last {
                            self.marks.forget_checkpoint();
                        }
                        env.io.incoming_chunk(self.group, chunk);
                        // At once, because other snapshots may begin in the same batch.
                        self.account_memory(env);
                    }
                    Err(reason) => {
                        self.snapshots.abandon_install(&mut env.shared.jobs);
                        self.drive(env, |adapter, fx| {
                            fx.log(LogLevel::Warn, "snapshot", format!("abandoned a snapshot: {reason}"));
                            adapter.step(Step::Snapshot(SnapshotInput::InstallFailed), fx);
                        });
                    }
                }
            }
        }
    }

    fn old_data(&self, env: &Env<'_>) -> OldData {
        let bytes = self.checkpoint_bytes();
        OldData { bytes, is_kept: bytes == 0 || env.shared.memory.may_duplicate(bytes) }
    }

    pub(crate) fn on_checkpoint_read(&mut self, to: NodeId, chunk: Option<SnapshotChunk>, env: &mut Env<'_>) {
        let chunk = chunk.map(|chunk| SnapshotChunk { meta: Label::split(chunk.meta).1, ..chunk });
        if to == self.node {
            return self.on_reload_chunk(chunk, env);
        }
        if self.shipping.take_read(to) {
            return self.ship_chunk(to, chunk, env);
        }
        self.follow_transfer(to, chunk.as_ref(), env.now_ns());
        if chunk.as_ref().is_none_or(|chunk| chunk.last) {
            env.shared.budgets.end_snapshot(self.group, to);
        }
        if chunk.as_ref().is_some_and(|chunk| chunk.chunk == 0) && env.shared.peers.is_alive(to) {
            env.log_group("snapshot", self.group, format_args!("sending a snapshot to node {}", to.0));
        }
        let input = chunk.map_or(SnapshotInput::ReadFailed { to }, |chunk| SnapshotInput::Read { to, chunk });
        self.step(Step::Snapshot(input), env);
    }

    /// A chunk of a peer's snapshot is on disk. The replica first finishes its other work, which to the protocol looks like a slow disk.
    pub(crate) fn on_incoming_written(&mut self, chunk: u32, env: &mut Env<'_>) {
        self.snapshots.written.push_back(chunk);
        self.continue_install(env);
    }

    #[inline]
    pub(super) fn continue_install(&mut self, env: &mut Env<'_>) {
        while !self.snapshots.written.is_empty()
            && !self.is_lent()
            && (!self.has_backlog() || Bug::SnapshotUnderBacklog.is_planted())
            && let Some(chunk) = self.snapshots.written.pop_front()
        {
            self.take_written_chunk(chunk, env);
        }
    }

    /// After the last chunk, the snapshot becomes the state.
    fn take_written_chunk(&mut self, chunk: u32, env: &mut Env<'_>) {
        if chunk == 0 && self.snapshots.abandoned_writes > 0 {
            self.snapshots.abandoned_writes -= 1;
            return;
        }
        let Some(install) = self.snapshots.install.as_mut().filter(|install| install.writing == Some(chunk))
        else {
            return;
        };
        install.writing = None;
        self.behind_since_ns = None;
        let meta = install.meta.clone();
        match install.loaded.take() {
            None => return self.step(Step::Snapshot(SnapshotInput::Taken { chunk }), env),
            Some(Loaded::Catalog(catalog)) => env.shared.catalog.adopt(*catalog),
            Some(Loaded::Data(partition)) if install.old.is_kept => self.replace_partition(partition, env),
            Some(Loaded::Data(_)) => return self.begin_reload(meta, env),
        }
        self.finish_install(meta, env);
    }

    /// The old data is freed incrementally.
    pub(super) fn replace_partition(&mut self, mut partition: Box<Partition>, env: &mut Env<'_>) {
        partition.replace(*self.partition.take().expect("only log-based protocols send snapshots"));
        self.partition = Holding::Here(partition);
        self.abandon_listings(env);
        self.shipping.reset();
        self.staleness.forget();
    }

    pub(super) fn finish_install(&mut self, meta: Bytes, env: &mut Env<'_>) {
        assert!(
            self.snapshots.checkpoint.is_none(),
            "a replica never installs a snapshot during a checkpoint"
        );
        self.snapshots.install = None;
        self.marks.on_installed();
        self.replay.on_installed(self.applied_cost_ns);
        self.retry_queued_reads(env);
        env.shared.counters.snapshots_installed += 1;
        env.notify_all(Notice::Leadership { group: self.group });
        self.step(Step::Snapshot(SnapshotInput::Installed { meta }), env);
        env.log_group(
            "snapshot",
            self.group,
            format_args!("installed a snapshot at index {}", self.applied_index()),
        );
    }
}
