//! A replica's state on its way to disk (a checkpoint) and in from a peer (a snapshot).

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_data::{Loader, Partition};
use keypact_log::CheckpointMeta;
use keypact_protocol::{GroupId, Lsn, NodeId, SnapshotChunk, SnapshotInput, SnapshotRead};

use super::Replica;
use super::adapter::{Step, StorageRequest};
use super::loan::Holding;
use crate::budgets::CHUNK_BYTES;
use crate::catalog::CatalogLoader;
use crate::env::Env;
use crate::memory::{Usage, remaining_work};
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

struct Checkpoint {
    meta: Bytes,
    index: u64,
    catalog_chunks: VecDeque<Bytes>,
    is_finished: bool,
    captured_ns: u64,
    written_bytes: usize,
    /// The size of the group's log at capture.
    log_bytes: usize,
    /// Entries written, and entries in total.
    progress: (u64, u64),
    /// The size of the data at capture.
    data_bytes: u64,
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
    requested: Option<(Bytes, u64)>,
    checkpoint: Option<Checkpoint>,
    /// The writer asked for a chunk while the partition was lent.
    owes_chunk: bool,
    install: Option<Install>,
    /// Incoming chunks that were written while the replica had other work.
    written: VecDeque<u32>,
    /// Completions still to come for first chunks of abandoned snapshots. They look like that of the current one.
    abandoned_writes: u32,
    oldest_needed_lsn: Lsn,
}

impl Snapshots {
    pub(super) fn new(start_lsn: Lsn) -> Snapshots {
        Snapshots { oldest_needed_lsn: start_lsn, ..Snapshots::default() }
    }

    /// The index at which a requested checkpoint is to be captured.
    pub(super) fn requested_index(&self) -> Option<u64> {
        self.requested.as_ref().map(|(_, index)| *index)
    }

    /// What the checkpoint and the snapshot in progress use of the memory budget, given the current size of the log.
    pub(super) fn usage(&self, log_bytes: usize) -> Usage {
        let mut usage = Usage::default();
        if let Some(checkpoint) = &self.checkpoint {
            let (size, (done, total)) = (checkpoint.data_bytes, checkpoint.progress);
            // A write replaces about as many bytes as it logs.
            usage.replaced = (log_bytes.saturating_sub(checkpoint.log_bytes) as u64).min(size);
            // The eighth stands for the final sync. Gossip does not count its entries.
            usage.work = CHUNK_BYTES as u64
                + match total {
                    0 => remaining_work(size, checkpoint.written_bytes as u64),
                    _ => {
                        size / 8
                            + (u128::from(size) * u128::from(total.saturating_sub(done)) / u128::from(total))
                                as u64
                    }
                };
        }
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

    fn abandon_install(&mut self) {
        self.abandoned_writes +=
            u32::from(self.install.take().is_some_and(|install| install.writing == Some(0)));
    }

    /// Decodes a chunk before it is written, so that a bad snapshot never becomes a checkpoint.
    fn decode(&mut self, group: GroupId, chunk: &SnapshotChunk, old: OldData) -> Result<(), String> {
        if chunk.chunk == 0 {
            self.abandon_install();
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
    pub(crate) fn oldest_needed_lsn(&self) -> Lsn {
        self.snapshots.oldest_needed_lsn
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.install.is_some()
    }

    #[cfg(test)]
    pub(crate) fn abandoned_writes(&self) -> u32 {
        self.snapshots.abandoned_writes
    }

    /// Whether writes must wait. Once the log is twice its checkpoint threshold, it may fill its remaining room only as fast as the
    /// checkpoint is written. Writers then slow down instead of hitting the limit and being refused.
    #[inline]
    pub(super) fn is_backpressured(&self, limit_bytes: usize) -> bool {
        let is_log_ahead = |checkpoint: &Checkpoint| {
            let free = (2 * self.view.checkpoint_due_bytes).min(limit_bytes / 4 * 3);
            let (done, total) = checkpoint.progress;
            // The last eighth is for entries already proposed, and for the time that the final sync takes.
            let room = (limit_bytes / 8 * 7).saturating_sub(checkpoint.log_bytes);
            let allowed = || (room as u128 * u128::from(done.min(total)) / u128::from(total.max(1))) as usize;
            free > 0 && self.view.log_bytes > free && self.view.log_bytes > checkpoint.log_bytes + allowed()
        };
        self.snapshots.checkpoint.as_ref().is_some_and(is_log_ahead) || self.account.is_paced
    }

    pub(super) fn on_storage_request(&mut self, request: StorageRequest, env: &mut Env<'_>) {
        match request {
            StorageRequest::DropLogBefore(lsn) => {
                self.snapshots.oldest_needed_lsn = lsn;
                env.shared.budgets.note_log_released();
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
                match self.snapshots.decode(self.group, &chunk, self.old_data(env)) {
                    Ok(()) => {
                        env.io.incoming_chunk(self.group, chunk);
                        // At once, because other snapshots may begin in the same batch.
                        self.account_memory(env);
                    }
                    Err(reason) => {
                        self.snapshots.abandon_install();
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
        let bytes = self.memory_bytes();
        OldData { bytes, is_kept: bytes == 0 || env.shared.memory.may_duplicate(bytes) }
    }

    /// The gate may still hold deliveries that belong in the checkpoint, so it is captured when its index is applied.
    pub(super) fn request_checkpoint(&mut self, meta: Bytes, env: &mut Env<'_>) {
        assert!(
            self.snapshots.checkpoint.is_none() && self.snapshots.requested.is_none(),
            "one checkpoint at a time"
        );
        let decoded = CheckpointMeta::decode(&meta).filter(|_| self.adapter.own_state().is_none());
        self.snapshots.requested = Some((meta, decoded.map_or(0, |meta| meta.position.index)));
        self.capture_checkpoint_if_due(env);
    }

    #[inline]
    pub(super) fn capture_checkpoint_if_due(&mut self, env: &mut Env<'_>) {
        let is_due = |index: u64| match &self.partition {
            Holding::Absent => index <= env.shared.catalog.applied_index(),
            Holding::Here(partition) => index <= partition.applied_index(),
            Holding::Lent(_) => false,
        };
        if let Some((meta, index)) = self.snapshots.requested.take_if(|(_, index)| is_due(*index)) {
            self.capture_checkpoint(meta, index, env);
        }
    }

    fn capture_checkpoint(&mut self, meta: Bytes, index: u64, env: &mut Env<'_>) {
        // A protocol requests no checkpoint while it receives a snapshot, so it has given that up.
        self.snapshots.abandon_install();
        if let Some(partition) = self.partition.here_mut() {
            partition.begin_snapshot();
        }
        self.snapshots.checkpoint = Some(Checkpoint {
            meta: meta.clone(),
            index,
            catalog_chunks: if self.group == CATALOG {
                env.shared.catalog.to_chunks().into()
            } else {
                VecDeque::new()
            },
            is_finished: false,
            captured_ns: env.now_ns(),
            written_bytes: 0,
            log_bytes: self.view.log_bytes,
            progress: (0, self.partition.exists().into()),
            data_bytes: self.memory_bytes(),
        });
        env.shared.counters.checkpoints += 1;
        env.shared.budgets.queue_checkpoint(self.group, meta, env.io);
    }

    /// Writes the chunk that was asked for while the partition was lent.
    pub(super) fn continue_checkpoint(&mut self, env: &mut Env<'_>) {
        if self.snapshots.owes_chunk {
            self.write_checkpoint_chunk(env);
        }
    }

    pub(crate) fn write_checkpoint_chunk(&mut self, env: &mut Env<'_>) {
        self.snapshots.owes_chunk = self.is_lent();
        if self.snapshots.owes_chunk {
            return;
        }
        let Some(checkpoint) =
            self.snapshots.checkpoint.as_mut().filter(|checkpoint| !checkpoint.is_finished)
        else {
            return;
        };
        let chunk = match (self.partition.here_mut(), self.adapter.own_state_mut()) {
            (Some(partition), _) => {
                checkpoint.progress = partition.snapshot_progress().unwrap_or((1, 1));
                partition.next_chunk(CHUNK_BYTES)
            }
            (None, Some(state)) => state.next_chunk(CHUNK_BYTES),
            (None, None) => checkpoint.catalog_chunks.pop_front(),
        };
        checkpoint.is_finished = chunk.is_none();
        checkpoint.written_bytes += chunk.as_ref().map_or(0, Bytes::len);
        match chunk {
            Some(chunk) => env.io.checkpoint_chunk(self.group, chunk),
            None => env.io.checkpoint_finish(self.group),
        }
    }

    pub(crate) fn on_checkpointed(&mut self, env: &mut Env<'_>) {
        let Some(Checkpoint { meta, index, captured_ns, written_bytes, .. }) =
            self.snapshots.checkpoint.take()
        else {
            return;
        };
        env.shared.budgets.end_checkpoint(self.group, env.io);
        let took_ms = env.now_ns().saturating_sub(captured_ns) / crate::env::MS;
        env.log_group(
            "checkpoint",
            self.group,
            format_args!("wrote a checkpoint at index {index}: {written_bytes} bytes in {took_ms} ms"),
        );
        self.step(Step::Snapshot(SnapshotInput::Checkpointed { meta }), env);
        self.begin_awaited_transfers(env);
    }

    pub(crate) fn on_checkpoint_read(&mut self, to: NodeId, chunk: Option<SnapshotChunk>, env: &mut Env<'_>) {
        if to == self.node {
            return self.on_reload_chunk(chunk, env);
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
            && !self.has_backlog()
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
    }

    pub(super) fn finish_install(&mut self, meta: Bytes, env: &mut Env<'_>) {
        assert!(
            self.snapshots.checkpoint.is_none(),
            "a replica never installs a snapshot during a checkpoint"
        );
        self.snapshots.install = None;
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
