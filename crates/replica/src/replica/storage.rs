//! Connects a replica's protocol to the disk: its log, its checkpoints, and the snapshots that it sends and installs.
//!
//! The protocol asks for such work with a [`StorageRequest`], and the driver reports each result as an event. The components keep the
//! state. This file gives them the requests and events, and tells the protocol the outcome.

use bytes::Bytes;
use keypact_catalog::{CATALOG, Feature};
use keypact_data::Partition;
use keypact_protocol::{Bug, Lsn, NodeId, SnapshotChunk, SnapshotInput, SnapshotRead};
use keypact_shared::api::io::{LogLevel, Traffic};
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::env::completion::Ending;
use keypact_shared::env::notices::Notice;
use keypact_shared::jobs;
use keypact_shared::wire::{Frame, capacity};

use super::core::loan::Holding;
use super::{Core, Replica, empty_partition};
use crate::checkpoints::marks::Label;
use crate::checkpoints::outgoing::ChunkRead;
use crate::checkpoints::reload::Reload;
use crate::checkpoints::snapshots::{Loaded, Written};
use crate::protocols::adapter::{Step, StorageRequest};

/// The log and the checkpoints.
impl Replica {
    /// The write-ahead log is durable up to `lsn`.
    pub(crate) fn on_durable(&mut self, lsn: Lsn, env: &mut Env<'_>) {
        self.storage.checkpoints.marks.on_durable(lsn);
        self.step(Step::Durable(lsn), env);
    }

    /// Releases the log on disk, by a checkpoint if there are entries.
    pub fn compact(&mut self, env: &mut Env<'_>) {
        let is_writing = self.storage.checkpoints.is_writing();
        if self.storage.checkpoints.marks.demand_checkpoint(is_writing) {
            self.step(Step::Compact, env);
        }
    }

    /// Replaces a damaged or outdated checkpoint by the state in memory. A protocol requests one only after a new entry, so call it repeatedly.
    pub fn rewrite_checkpoint(&mut self, env: &mut Env<'_>) {
        if self.storage.checkpoints.is_in_progress() {
            return;
        }
        if let Some(gossip) = self.core.adapter.gossip_mut() {
            gossip.demand_checkpoint();
        } else if self.core.leads() {
            self.log_tick(env);
        } else if self.core.group == CATALOG {
            if !self.storage.snapshots.is_installing() {
                self.storage.checkpoints.rewrite_catalog(&mut self.core, env);
            }
        } else if env.shared.catalog.supports(Feature::Repairs) {
            ask_leader_for_tick(&self.core, env);
        }
        self.compact(env);
    }

    /// Compacts the log because a restart would take too long to apply it.
    pub(crate) fn shorten_replay(&mut self, env: &mut Env<'_>) {
        self.storage.checkpoints.replay.on_requested(self.core.applied_cost_ns);
        self.compact(env);
    }

    /// Releases the log from memory. A mark does that as well as a checkpoint.
    pub fn force_checkpoint(&mut self, env: &mut Env<'_>) {
        self.account.note_forced_checkpoint(&self.core, &mut env.shared.memory);
        self.step(Step::Compact, env);
    }

    pub fn on_checkpointed(&mut self, env: &mut Env<'_>) {
        if !self.storage.checkpoints.is_writing() {
            return;
        }
        self.damage.on_checkpointed();
        if let Some(meta) = self.storage.checkpoints.finish(&mut self.core, env) {
            // A checkpoint that overtakes a batch is small, so its snapshot is cheap, unless the peer must then rebuild indexes.
            if self.executor.searches.has_indexes() {
                self.core.adapter.send_before_compaction();
            }
            self.step(Step::Snapshot(SnapshotInput::Checkpointed { meta }), env);
        } else if self.core.group == CATALOG {
            self.storage.capture_if_due(&mut self.core, env);
        }
        for to in self.storage.outgoing.take_waiting() {
            self.storage.outgoing.forget(to);
            self.read_snapshot(SnapshotRead { to, chunk: 0 }, env);
        }
    }

    /// Takes the result of a read or write of spill files, and continues what has waited for it.
    pub fn on_spill_job_done(&mut self, job: JobId, output: jobs::Output, env: &mut Env<'_>) {
        if self.misses.has_job(job) {
            self.misses.on_job_done(job, output, &mut self.core, env);
            self.advance(env);
        } else if self.storage.snapshots.has_job(job) {
            self.storage.snapshots.on_spilled(output, self.core.group, env);
            self.continue_install(env);
        } else if let Some(reload) = self.storage.reload.as_mut().filter(|reload| reload.has_job(job)) {
            reload.on_spilled(output, &self.core, env);
        } else if self.residency.on_job_done(job, output, &mut self.core, env) {
            self.storage.checkpoints.take_encoded(Vec::new(), &mut self.core, env);
        }
        // The node decides on the next spill before this replica's flush.
        self.evictions.account(&self.core, &self.executor.searches, env.shared);
    }

    pub(crate) fn on_storage_request(&mut self, request: StorageRequest, env: &mut Env<'_>) {
        match request {
            StorageRequest::DropLogBefore(lsn) => self.storage.checkpoints.marks.release_log_before(lsn, env),
            StorageRequest::SnapshotOut(read) => self.read_snapshot(read, env),
            StorageRequest::SnapshotIn(chunk) => self.receive_snapshot(chunk, env),
        }
    }
}

/// Outgoing snapshots.
impl Replica {
    fn read_snapshot(&mut self, read: SnapshotRead, env: &mut Env<'_>) {
        let to = read.to;
        match self.storage.read_for_peer(read, &self.core, env) {
            ChunkRead::Accepted => {}
            ChunkRead::NeedsCheckpoint => self.compact(env),
            ChunkRead::Failed => self.step(Step::Snapshot(SnapshotInput::ReadFailed { to }), env),
        }
    }

    /// Takes a chunk that was read for a reload, for a reader or for a member. `None` means that the read has failed.
    pub fn on_checkpoint_read(&mut self, to: NodeId, chunk: Option<SnapshotChunk>, env: &mut Env<'_>) {
        let chunk = chunk.map(|chunk| SnapshotChunk { meta: Label::split(chunk.meta).1, ..chunk });
        if to == self.core.node {
            return self.on_reload_chunk(chunk, env);
        }
        if self.shipping.take_read(to) {
            if self.shipping.ship_chunk(to, chunk, &self.core, env) {
                self.compact(env);
            }
            return;
        }
        let input = self.storage.outgoing.on_read(to, chunk, &self.core, env);
        self.step(Step::Snapshot(input), env);
    }
}

/// Incoming snapshots.
impl Replica {
    fn receive_snapshot(&mut self, chunk: SnapshotChunk, env: &mut Env<'_>) {
        let searches = &self.executor.searches;
        match self.storage.receive_chunk(chunk, &self.core, searches, env) {
            // The usage is reported at once, because other snapshots may begin in the same batch.
            Ok(()) => self.account.report(&mut self.core, &self.storage, &self.shipping, searches, env),
            Err(reason) => {
                self.drive(env, |adapter, fx| {
                    fx.log(LogLevel::Warn, "snapshot", format!("abandoned a snapshot: {reason}"));
                    adapter.step(Step::Snapshot(SnapshotInput::InstallFailed), fx);
                });
            }
        }
    }

    /// A chunk of a peer's snapshot is on disk. The replica first finishes its other work, which to the protocol looks like a slow disk.
    pub fn on_incoming_written(&mut self, chunk: u32, env: &mut Env<'_>) {
        self.storage.snapshots.on_written(chunk);
        self.continue_install(env);
    }

    #[inline]
    pub(crate) fn continue_install(&mut self, env: &mut Env<'_>) {
        while self.storage.snapshots.has_written()
            && (self.quarantine.is_idle() || self.is_free_for_snapshot())
        {
            self.take_written_chunk(env);
        }
    }

    fn is_free_for_snapshot(&self) -> bool {
        !self.core.is_lent() && (!self.has_backlog() || Bug::SnapshotUnderBacklog.is_planted())
    }

    /// After the last chunk, the snapshot becomes the state.
    fn take_written_chunk(&mut self, env: &mut Env<'_>) {
        let Some((chunk, Written { meta, loaded, needs_reload })) = self.storage.snapshots.take_written()
        else {
            return;
        };
        self.monitor.note_progress();
        let Some(loaded) = loaded else {
            return self.step(Step::Snapshot(SnapshotInput::Taken { chunk }), env);
        };
        let Some(loan) = self.quarantine.end_for_snapshot(&mut self.core, env) else {
            return self.install(loaded, meta, needs_reload, env);
        };
        // The snapshot covers the entries that a stopped replica could not apply, or discards them.
        let unapplied = core::mem::take(&mut self.core.output.deliveries);
        for id in unapplied.into_iter().filter_map(|entry| entry.request) {
            self.executor.fail(id, Some(Ending::Uncertain), env);
        }
        self.install(loaded, meta, needs_reload, env);
        self.end_loan(*loan, env);
    }

    fn install(&mut self, loaded: Loaded, meta: Bytes, needs_reload: bool, env: &mut Env<'_>) {
        match loaded {
            Loaded::Catalog(catalog) => env.shared.catalog.adopt(*catalog),
            Loaded::Data(partition) if !needs_reload => self.replace_partition(partition, env),
            Loaded::Data(_) => {
                let empty = empty_partition(self.core.group, self.core.descriptor.as_ref(), env.config());
                self.replace_partition(empty.expect("only partitions are reloaded"), env);
                self.short_path.forbid_direct();
                let reload = Reload::begin(meta, &mut self.core, env);
                self.storage.reload = Some(Box::new(reload));
                return;
            }
        }
        self.finish_install(meta, env);
    }

    fn on_reload_chunk(&mut self, chunk: Option<SnapshotChunk>, env: &mut Env<'_>) {
        let Some(reload) = &mut self.storage.reload else { return };
        match reload.on_chunk(chunk, &mut self.core, &mut self.monitor, env) {
            Ok(None) => {}
            Ok(Some((partition, meta))) => {
                self.storage.reload = None;
                self.replace_partition(partition, env);
                self.finish_install(meta, env);
            }
            Err(reason) => self.call(env, |_, fx| {
                fx.fatal(format!("cannot load the snapshot that was just written: {reason}"))
            }),
        }
    }

    /// The old data is freed incrementally.
    fn replace_partition(&mut self, mut partition: Box<Partition>, env: &mut Env<'_>) {
        let old = self.core.partition.take().expect("only log-based protocols send snapshots");
        partition.replace(*old);
        self.core.partition = Holding::Here(partition);
        self.executor.abandon_listings(env);
        self.shipping.reset();
        self.staleness.forget();
    }

    fn finish_install(&mut self, meta: Bytes, env: &mut Env<'_>) {
        let group = self.core.group;
        self.storage.finish_install(&self.core);
        self.executor.retry_queued_reads(env);
        env.shared.counters.snapshots_installed += 1;
        env.notify_all(Notice::Leadership { group });
        self.step(Step::Snapshot(SnapshotInput::Installed { meta }), env);
        let index = self.core.applied_index();
        env.log_group("snapshot", group, format_args!("installed a snapshot at index {index}"));
    }
}

/// Asks for an empty entry, after which the protocol can request a checkpoint.
fn ask_leader_for_tick(core: &Core, env: &mut Env<'_>) {
    let mut ask = |node| {
        let request = capacity::Message::Tick { group: core.group.0 };
        env.send(node, Traffic::Control, Frame::Capacity(request));
    };
    // A reader does not know the leader.
    if core.is_reader()
        && let Some(descriptor) = &core.descriptor
    {
        for member in &descriptor.replicas {
            ask(member.node);
        }
    }
    if let Some(leader) = core.view.leader {
        ask(leader);
    }
}
