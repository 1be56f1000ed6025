//! Marks: records in the write-ahead log that stand in for checkpoints of a large partition.
//!
//! A protocol requests a checkpoint to release entries from memory, long before the log is as large as the state. The replica then
//! logs a mark with the checkpoint's metadata and reports that as the checkpoint, but keeps the log on disk.
//!
//! ```text
//!   checkpoint            mark              mark
//!  ─────┼──────────────────┼─────────────────┼──────────────┤
//!       ├───────────────── on disk ─────────────────────────┤
//!                                            ├─ in memory ──┤
//! ```
//! At a mark, recovery applies the entries before it and continues as if it had loaded that checkpoint, so it too holds few entries.
//!
//! Invariant: recovery is correct whichever marks it ignores. It follows only those that name the checkpoint that it loaded: others may
//! cover entries that a snapshot has since rolled back.

use bytes::Bytes;
use keypact_catalog::{Durability, Feature, Refusals};
use keypact_data::Partition;
use keypact_log::Tail;
use keypact_protocol::{GroupId, Lsn};
use keypact_shared::env::{Env, Shared};
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;
use serde::{Deserialize, Serialize};

use crate::protocols::adapter::{PeerProgress, SyncNeed};
use crate::replica::Core;
use crate::replica::core::entries::{ReplayError, replay_entry};

/// The group of the marks in the write-ahead log. The catalog never allocates this id.
pub const MARKS: GroupId = GroupId(u32::MAX as u64 - 1);
/// Precedes a label. No protocol's metadata begins with it.
const LABEL_TAG: u8 = 0xff;
/// Partitions below this fraction of `checkpoint_after_bytes` get no marks: their checkpoints are cheap.
const SMALL_DIVISOR: u64 = 64;
/// A relocation's target gets a mark whenever it has this fraction of `checkpoint_after_bytes` in memory.
const FILLING_DIVISOR: usize = 16;

/// How long entries before a mark stay in memory for a live peer that lacks them.
const PEER_WAIT_NS: u64 = 1_000 * MS;

/// Precedes the protocol's metadata in a mark, and in a checkpoint that marks may follow. It never leaves the node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Label {
    pub group: u64,
    /// The checkpoint: the boot in which it was written, and its number in that boot.
    pub(crate) checkpoint: (u64, u64),
    /// The oldest record that the protocol needed.
    pub(crate) needed_lsn: u64,
}

impl Label {
    fn join(self, meta: &[u8]) -> Vec<u8> {
        let mut bytes = postcard::to_vec(&(LABEL_TAG, self)).expect("a vector takes any length");
        bytes.extend_from_slice(meta);
        bytes
    }

    /// The label, if there is one, and the protocol's metadata.
    pub fn split(bytes: Bytes) -> (Option<Label>, Bytes) {
        match bytes.strip_prefix(&[LABEL_TAG]).and_then(|rest| postcard::take_from_bytes(rest).ok()) {
            Some((label, meta)) => (Some(label), Bytes::copy_from_slice(meta)),
            None => (None, bytes),
        }
    }
}

#[derive(Debug, Default)]
pub struct Marks {
    /// The checkpoint on disk and the one being written, if they have labels.
    checkpoint: Option<(u64, u64)>,
    next_checkpoint: Option<(u64, u64)>,
    /// The metadata and index of the newest mark, until a checkpoint includes it.
    last: Option<(Bytes, u64)>,
    /// A request that arrived while a checkpoint was being written: its metadata, its index and the size of the log.
    deferred: Option<(Bytes, u64, u64)>,
    /// The newest mark's record, until it is durable.
    unsynced: Option<Lsn>,
    /// While the protocol waits for that mark, the time at which it no longer waits for peers.
    pending_until_ns: Option<u64>,
    /// The size of the entries between the newest checkpoint and that mark.
    marked_bytes: u64,
    /// A mark would not do: the log must shrink on disk, or a peer needs a snapshot.
    needs_checkpoint: bool,
    /// The oldest record that the protocol needs, and the oldest that recovery does.
    protocol_lsn: Lsn,
    recovery_lsn: Lsn,
    /// The estimated time that recovery spent on the entries before marks.
    recovered_cost_ns: u64,
    /// The applied index at which a target last asked for an early mark.
    early_index: u64,
}

/// Whether a checkpoint that is captured now can be followed by marks.
fn may_mark(core: &Core, shared: &Shared) -> bool {
    let least_bytes = shared.options.config.checkpoint_after_bytes as u64 / SMALL_DIVISOR;
    core.partition.exists()
        && core.snapshot_bytes() > least_bytes
        && core.descriptor.as_ref().is_some_and(|it| it.policy.durability != Durability::None)
        && shared.catalog.supports(Feature::LogMarks)
        && Feature::LogMarks.is_in(shared.peers.directory_version())
}

impl Marks {
    pub fn new(start_lsn: Lsn) -> Marks {
        Marks { protocol_lsn: start_lsn, recovery_lsn: start_lsn, ..Marks::default() }
    }

    /// Starts from a checkpoint that recovery has loaded.
    pub fn after(label: Label) -> Marks {
        Marks { checkpoint: Some(label.checkpoint), ..Marks::new(Lsn(label.needed_lsn)) }
    }

    /// Starts from a checkpoint without a label, or from none, after which recovery follows hints. No mark can name such a checkpoint.
    pub fn without_label(start_lsn: Lsn) -> Marks {
        // Checkpoints are numbered from 1.
        Marks { checkpoint: Some((0, 0)), needs_checkpoint: true, ..Marks::new(start_lsn) }
    }

    /// Returns whether a mark that recovery has found follows the checkpoint.
    pub fn accept(&mut self, mark: Label) -> bool {
        let follows = self.checkpoint == Some(mark.checkpoint);
        if follows {
            self.protocol_lsn = self.protocol_lsn.max(Lsn(mark.needed_lsn));
        }
        follows
    }

    pub(crate) fn recovered_cost_ns(&self) -> u64 {
        self.recovered_cost_ns
    }

    /// Applies the recovered entries up to `end_index`.
    pub fn recover(
        &mut self,
        end_index: u64,
        tail: &Tail,
        refused: &Refusals,
        partition: &mut Partition,
        after_entry: &dyn Fn(&mut Partition) -> Result<(), String>,
    ) -> Result<(), ReplayError> {
        let slots = tail.slots_from(partition.applied_index() + 1);
        let slots = slots.ok_or_else(|| String::from("the log lacks entries that a mark covers"))?;
        let entries = slots.map(|slot| &slot.entry);
        for entry in entries.take_while(|entry| entry.index() <= end_index) {
            let cost_ns = replay_entry(partition, entry, refused)?;
            after_entry(partition)?;
            self.recovered_cost_ns = self.recovered_cost_ns.wrapping_add(cost_ns);
            self.marked_bytes += entry.len_bytes() as u64;
        }
        Ok(())
    }

    /// The recovering protocol has dropped those entries, as if for a checkpoint with this metadata.
    pub fn on_recovered(&mut self, meta: Bytes, index: u64) {
        self.last = Some((meta, index));
    }

    pub(crate) fn is_ahead_of_checkpoint(&self) -> bool {
        self.last.is_some()
    }

    /// Whether the protocol waits for a mark.
    pub(crate) fn is_pending(&self) -> bool {
        self.pending_until_ns.is_some()
    }

    /// A peer's snapshot is about to replace the checkpoint.
    pub(crate) fn forget_checkpoint(&mut self) {
        self.checkpoint = None;
    }

    pub(crate) fn on_installed(&mut self) {
        assert!(!self.is_pending(), "a protocol installs no snapshot while it waits for a checkpoint");
        self.last = None;
        self.marked_bytes = 0;
        self.needs_checkpoint = false;
    }

    pub(crate) fn oldest_needed_lsn(&self, core: &Core) -> Lsn {
        if core.adapter.needs_log() { self.recovery_lsn } else { Lsn(u64::MAX) }
    }

    pub(crate) fn sync_need(&self, core: &Core) -> SyncNeed {
        if self.unsynced.is_some() { SyncNeed::Now } else { core.adapter.sync_need() }
    }

    /// Notes that the log must shrink on disk, which a mark does not achieve. Returns whether the protocol should be asked to compact.
    pub(crate) fn demand_checkpoint(&mut self, is_writing: bool) -> bool {
        self.needs_checkpoint |= !is_writing;
        !is_writing || self.checkpoint.is_none()
    }

    /// Whether the protocol of a relocation's target should be asked to compact. Its imports then reuse the same memory, instead of
    /// growing the log and releasing it in bursts. Raft evicts its entries by itself, and a peer that lags must not need a snapshot for this.
    pub(crate) fn take_early_mark(&mut self, core: &Core, shared: &Shared) -> bool {
        let due_bytes = shared.options.config.checkpoint_after_bytes / FILLING_DIVISOR;
        let index = core.applied_index();
        let is_due =
            core.adapter.tail().is_some_and(|tail| tail.len_bytes() > due_bytes && tail.base().index < index)
                && core.raft().is_none()
                && index != self.early_index
                && !self.is_pending()
                && may_mark(core, shared)
                && core.adapter.peers().iter().all(|peer| peer.matched >= index);
        if is_due {
            self.early_index = index;
        }
        is_due
    }

    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.needs_checkpoint
    }

    pub(crate) fn release_log_before(&mut self, lsn: Lsn, env: &mut Env<'_>) {
        self.protocol_lsn = self.protocol_lsn.max(lsn);
        if self.last.is_none() {
            self.recovery_lsn = self.protocol_lsn;
            env.shared.budgets.note_log_released();
        }
    }

    fn label(&self, checkpoint: (u64, u64), core: &Core) -> Label {
        Label { group: core.group.0, checkpoint, needed_lsn: self.protocol_lsn.0 }
    }

    /// The metadata to store with a checkpoint that was just captured.
    pub(crate) fn label_checkpoint(&mut self, meta: Bytes, core: &Core, shared: &Shared) -> Bytes {
        // A request that arrives while this checkpoint is written becomes a mark, which must name it.
        let id = (may_mark(core, shared) || self.last.is_some())
            .then_some((shared.boot_id, shared.counters.checkpoints));
        self.next_checkpoint = id;
        self.marked_bytes = 0;
        self.needs_checkpoint = false;
        id.map(|id| self.label(id, core).join(&meta).into()).unwrap_or(meta)
    }

    /// The checkpoint at this index is durable.
    pub(crate) fn follow_checkpoint(&mut self, index: u64, core: &mut Core, env: &mut Env<'_>) {
        self.checkpoint = self.next_checkpoint.take();
        if self.last.take_if(|(_, marked)| *marked <= index).is_some() {
            self.release_log_before(self.protocol_lsn, env);
        }
        // It always becomes a mark: the state may be past this index, so it can no longer be captured.
        if let Some((meta, marked, log_bytes)) = self.deferred.take() {
            let checkpoint = self.checkpoint.expect("a checkpoint at a mark has a label");
            self.log_mark(checkpoint, meta, marked, log_bytes, core, env);
        }
    }

    /// Logs a mark for a requested checkpoint, unless the log since the last one is half as large as what that would write. Returns whether it did,
    /// or will once the checkpoint in progress is durable.
    pub(crate) fn mark_instead(
        &mut self,
        meta: &Bytes,
        index: u64,
        is_writing: bool,
        core: &mut Core,
        env: &mut Env<'_>,
    ) -> bool {
        let Some(checkpoint) = self.checkpoint else { return false };
        let log_bytes = core.view.log_bytes as u64;
        // A new checkpoint would restart a reader's snapshot, which takes as long as all of the data does.
        let is_sending = env.shared.budgets.is_sending_snapshot(core.group, env.now_ns());
        let written_bytes = core.memory_bytes() - if is_sending { 0 } else { core.linked_bytes() };
        // The log of a relocation's target holds each key about once, so a checkpoint would hardly be smaller.
        let is_filling = env.shared.catalog.topology().relocations().is_filling(core.group);
        let keys_bytes = if is_filling { 2 * written_bytes } else { written_bytes / 2 };
        // A feed, or the staged parts of a large write, can be much larger than the keys, and each checkpoint writes them whole.
        let due_bytes = keys_bytes + 2 * (core.feed_bytes() + core.partition.staged_bytes());
        if is_writing {
            // A mark now would name the checkpoint that is being replaced, and would end the backpressure of the new one.
            self.deferred = Some((meta.clone(), index, log_bytes));
        } else if self.needs_checkpoint || self.marked_bytes + log_bytes >= due_bytes {
            return false;
        } else {
            self.log_mark(checkpoint, meta.clone(), index, log_bytes, core, env);
        }
        true
    }

    fn log_mark(
        &mut self,
        checkpoint: (u64, u64),
        meta: Bytes,
        index: u64,
        log_bytes: u64,
        core: &mut Core,
        env: &mut Env<'_>,
    ) {
        let record = self.label(checkpoint, core).join(&meta);
        core.output.last_lsn = env.io.append(MARKS, &|buffer| buffer.extend_from_slice(&record));
        self.unsynced = Some(core.output.last_lsn);
        self.pending_until_ns = Some(env.now_ns() + PEER_WAIT_NS);
        self.last = Some((meta, index));
        self.marked_bytes += log_bytes;
    }

    /// The write-ahead log is durable up to `lsn`.
    pub(crate) fn on_durable(&mut self, lsn: Lsn) {
        self.unsynced.take_if(|mark| *mark <= lsn);
    }

    /// Returns the metadata of a durable mark once the protocol may learn of it.
    ///
    /// The protocol then drops the entries before the mark, and a peer that lacks one would need a snapshot, so this waits for live peers.
    #[inline]
    pub(crate) fn take_completed(&mut self, core: &Core, env: &mut Env<'_>) -> Option<Bytes> {
        let until_ns = self.pending_until_ns.filter(|_| self.unsynced.is_none())?;
        let (meta, index) = self.last.clone().expect("no checkpoint includes a pending mark");
        let in_memory = core.adapter.tail().map_or(0, |tail| tail.base().index)..index;
        let is_awaited =
            |peer: &PeerProgress| in_memory.contains(&peer.matched) && env.shared.peers.is_alive(peer.node);
        if env.now_ns() < until_ns && core.adapter.peers().iter().any(is_awaited) {
            env.shared.timers.set_no_later(TimerKey::Replica(core.group, ReplicaTimer::Background), until_ns);
            return None;
        }
        self.pending_until_ns = None;
        Some(meta)
    }

    /// The metadata and index of the last mark, if a checkpoint is needed and no entry follows that mark.
    #[inline]
    pub(crate) fn due_for_checkpoint(&self, core: &Core) -> Option<&(Bytes, u64)> {
        self.last.as_ref().filter(|(_, index)| {
            self.needs_checkpoint
                && core.partition().is_some_and(|partition| partition.applied_index() == *index)
                && self.checkpoint.is_some()
                && !self.is_pending()
        })
    }
}
