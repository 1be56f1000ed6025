//! A replica's state on disk, and its transfers to and from peers.
//!
//! A group has one checkpoint on disk. The replica's own checkpoints and a peer's snapshot both replace it, while outgoing snapshots and a
//! reload read it. [`ReplicaStorage`] owns all four, and keeps them out of each other's way.

use bytes::Bytes;
use keypact_protocol::{Lsn, SnapshotChunk, SnapshotRead};
use keypact_shared::env::Env;
use keypact_shared::resources::memory::Usage;

use super::Checkpoints;
use super::marks::Marks;
use super::outgoing::{ChunkRead, OutgoingSnapshots};
use super::reload::Reload;
use super::snapshots::Snapshots;
use crate::replica::Core;
use crate::searches::Searches;

pub struct ReplicaStorage {
    pub checkpoints: Checkpoints,
    /// The snapshot that a peer is sending.
    pub snapshots: Snapshots,
    pub(crate) outgoing: OutgoingSnapshots,
    /// While this is set, the partition is an empty placeholder.
    pub(crate) reload: Option<Box<Reload>>,
}

impl ReplicaStorage {
    pub(crate) fn new(marks: Marks) -> ReplicaStorage {
        ReplicaStorage {
            checkpoints: Checkpoints::new(marks),
            snapshots: Snapshots::default(),
            outgoing: OutgoingSnapshots::default(),
            reload: None,
        }
    }

    /// The oldest record of the write-ahead log that recovery needs.
    pub fn oldest_needed_lsn(&self, core: &Core) -> Lsn {
        self.checkpoints.marks.oldest_needed_lsn(core)
    }

    /// Whether a checkpoint or a peer's snapshot is about to replace the checkpoint on disk.
    pub fn is_replacing_checkpoint(&self) -> bool {
        self.checkpoints.is_in_progress() || self.snapshots.is_installing()
    }

    /// Whether a checkpoint should be requested now, because it would [free disk space](super::shrinking).
    pub(crate) fn take_shrinking(&mut self, core: &Core, env: &mut Env<'_>) -> bool {
        !self.is_replacing_checkpoint()
            && self.checkpoints.shrinking.take_due(core, env)
            && !self.is_sending_links(core, env)
    }

    /// Whether a peer is catching up from a linked checkpoint. Such checkpoints are cheap and frequent, but each would restart the
    /// transfer of all the data, or drop the entries that follow it.
    pub(crate) fn is_sending_links(&self, core: &Core, env: &Env<'_>) -> bool {
        let now_ns = env.now_ns();
        core.links_checkpoints
            && (self.outgoing.remaining_work(now_ns) > 0
                || env.shared.budgets.is_sending_snapshot(core.group, now_ns))
    }

    /// Whether the checkpoint on disk has all data that the replica had when the node had captured `checkpoints` of them.
    /// Gossip does not tell whether it has changed, but declines a request unless it has; `was_asked` means that it has had one.
    pub fn is_saved_since(&self, checkpoints: u64, was_asked: bool, core: &Core) -> bool {
        let has_no_entries = core.view.log_bytes == 0 && !self.checkpoints.marks.is_ahead_of_checkpoint();
        let is_unchanged = match core.statistics() {
            Some(figures) => figures.changes == 0 || has_no_entries,
            None => was_asked,
        };
        self.checkpoints.last_number > checkpoints || (is_unchanged && !self.is_replacing_checkpoint())
    }

    /// Whether a mark waits for the disk, or a peer for a checkpoint.
    #[inline]
    pub(crate) fn follows_acknowledgements(&self) -> bool {
        self.checkpoints.marks.is_pending() || self.outgoing.awaits_checkpoint()
    }

    /// Whether a transfer waits for a checkpoint that has not begun.
    #[inline]
    pub(crate) fn blocks_transfer(&self) -> bool {
        self.outgoing.awaits_checkpoint()
            && self.checkpoints.marks.is_ahead_of_checkpoint()
            && !self.checkpoints.is_writing()
    }

    /// What the checkpoint and the snapshot in progress use of the memory budget.
    #[inline]
    pub(crate) fn usage(&self, core: &Core) -> Usage {
        let of_checkpoint = self.checkpoints.usage(core.view.log_bytes);
        self.snapshots.usage(of_checkpoint)
    }

    /// Takes the protocol's request for a checkpoint.
    pub(crate) fn request_checkpoint(&mut self, meta: Bytes, core: &mut Core, env: &mut Env<'_>) {
        self.checkpoints.request(meta, core);
        self.capture_if_due(core, env);
    }

    /// Captures a requested checkpoint whose index is applied. It must be called before the next entry is applied.
    #[inline(always)]
    pub(crate) fn capture_if_due(&mut self, core: &mut Core, env: &mut Env<'_>) {
        if self.checkpoints.requested.is_some() {
            self.capture_if_applied(core, env);
        }
    }

    fn capture_if_applied(&mut self, core: &mut Core, env: &mut Env<'_>) {
        let Some((meta, index)) = self.checkpoints.take_due_request(core, env) else { return };
        // A protocol requests no checkpoint while it receives a snapshot, so it has given that up.
        self.snapshots.abandon_install(&mut env.shared.jobs);
        let is_writing = self.checkpoints.is_writing();
        let is_marked = self.checkpoints.marks.mark_instead(&meta, index, is_writing, core, env);
        if !is_marked {
            self.checkpoints.capture(meta, index, true, core, env);
        }
    }

    pub(crate) fn read_for_peer(&mut self, read: SnapshotRead, core: &Core, env: &mut Env<'_>) -> ChunkRead {
        self.outgoing.read(read, &self.checkpoints, core, env)
    }

    /// Decodes a chunk of a peer's snapshot and has it written. After an error, the snapshot has been abandoned.
    pub(crate) fn receive_chunk(
        &mut self,
        chunk: SnapshotChunk,
        core: &Core,
        searches: &Searches,
        env: &mut Env<'_>,
    ) -> Result<(), String> {
        let result = self.snapshots.receive(chunk, core, searches, &mut self.checkpoints, env);
        if result.is_err() {
            self.snapshots.abandon_install(&mut env.shared.jobs);
        }
        result
    }

    /// Ends the installation of a snapshot, whose state has replaced the replica's.
    pub(crate) fn finish_install(&mut self, core: &Core) {
        let checkpoints = &mut self.checkpoints;
        assert!(!checkpoints.is_writing(), "a replica never installs a snapshot during a checkpoint");
        self.snapshots.finish();
        checkpoints.marks.on_installed();
        checkpoints.replay.on_installed(core.applied_cost_ns);
        checkpoints.shrinking.on_stored(core.snapshot_bytes());
    }
}
