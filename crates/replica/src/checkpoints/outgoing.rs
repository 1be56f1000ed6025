//! Sends the checkpoint on disk as a snapshot to the members that lag, one chunk at a time.
//!
//! The protocol asks for each chunk. A transfer waits while a checkpoint is due that would outdate it, and the log is
//! [retained](crate::protocols::catch_up) for a peer from its first chunk until it has caught up.

use bytes::Bytes;
use keypact_catalog::CATALOG;
use keypact_protocol::{NodeId, SnapshotChunk, SnapshotInput, SnapshotRead};
use keypact_shared::env::{Env, Shared};

use super::Checkpoints;
use crate::protocols::catch_up::CatchUps;
use crate::replica::Core;

#[derive(Debug, Default)]
pub(crate) struct OutgoingSnapshots {
    catch_ups: CatchUps,
    /// Peers whose snapshot begins when the checkpoint in progress, which would outdate it, has ended.
    awaiting_checkpoint: Vec<NodeId>,
}

/// What has become of the protocol's request for a chunk.
pub(crate) enum ChunkRead {
    /// The disk reads it now, or after the checkpoint that is being written.
    Accepted,
    /// It waits for a new checkpoint, which the replica must ask for.
    NeedsCheckpoint,
    /// The protocol must be told that the read has failed.
    Failed,
}

impl OutgoingSnapshots {
    /// Has a chunk of the checkpoint read for a peer, unless the transfer must wait or start over.
    pub(crate) fn read(
        &mut self,
        read: SnapshotRead,
        checkpoints: &Checkpoints,
        core: &Core,
        env: &mut Env<'_>,
    ) -> ChunkRead {
        let to = read.to;
        let is_first = read.chunk == 0;
        // Then the checkpoint on disk ends before the entries in memory begin, so a peer would need another after it.
        let is_outdated = checkpoints.marks.is_ahead_of_checkpoint();
        if is_outdated && !is_first {
            env.shared.budgets.end_snapshot(core.group, to);
            self.forget(to);
            return ChunkRead::Failed;
        }
        if is_outdated && env.shared.peers.is_alive(to) {
            self.send_after_checkpoint(to);
            return ChunkRead::NeedsCheckpoint;
        }
        if is_first && must_await_checkpoint(checkpoints, core, env.shared) {
            self.send_after_checkpoint(to);
            return ChunkRead::Accepted;
        }
        if env.shared.withholds(core.group, to) {
            return ChunkRead::Failed;
        }
        if !env.shared.budgets.may_send_snapshot(core.group, to, env.context.now_ns) {
            return ChunkRead::Failed;
        }
        if is_first && !self.catch_ups.contains(to) {
            self.catch_ups.begin(to, Bytes::new(), core.snapshot_bytes(), env.now_ns());
        }
        env.read_snapshot_chunk(core.group, read, core.view.log_bytes);
        ChunkRead::Accepted
    }

    /// Takes a chunk that was read for a peer, or `None` if the read has failed. Returns what the protocol must be told.
    pub(crate) fn on_read(
        &mut self,
        to: NodeId,
        chunk: Option<SnapshotChunk>,
        core: &Core,
        env: &mut Env<'_>,
    ) -> SnapshotInput {
        let Some(chunk) = chunk else {
            self.forget(to);
            env.shared.budgets.end_snapshot(core.group, to);
            return SnapshotInput::ReadFailed { to };
        };
        self.catch_ups.on_chunk(to, &chunk, core.snapshot_bytes(), core.view.last, env.now_ns());
        if chunk.last {
            env.shared.budgets.end_snapshot(core.group, to);
        }
        if chunk.chunk == 0 && env.shared.peers.is_alive(to) {
            env.log_group("snapshot", core.group, format_args!("sending a snapshot to node {}", to.0));
        }
        SnapshotInput::Read { to, chunk }
    }

    /// Forgets the peers that have caught up or are gone.
    #[inline]
    pub(crate) fn follow_peers(&mut self, core: &Core, env: &Env<'_>) {
        let matched = |peer| core.adapter.matched(peer).filter(|_| env.shared.peers.is_alive(peer));
        self.catch_ups.update(matched, core.view.last, env.now_ns());
    }

    /// The work that remains for the peers that are making progress; 0 if there are none.
    #[inline]
    pub(crate) fn remaining_work(&self, now_ns: u64) -> u64 {
        self.catch_ups.work(now_ns)
    }

    #[inline]
    pub(crate) fn awaits_checkpoint(&self) -> bool {
        !self.awaiting_checkpoint.is_empty()
    }

    /// The peers whose snapshot has waited for the checkpoint that has just ended.
    pub(crate) fn take_waiting(&mut self) -> Vec<NodeId> {
        core::mem::take(&mut self.awaiting_checkpoint)
    }

    pub(crate) fn forget(&mut self, to: NodeId) {
        self.catch_ups.forget(to);
    }

    fn send_after_checkpoint(&mut self, to: NodeId) {
        if !self.awaiting_checkpoint.contains(&to) {
            self.awaiting_checkpoint.push(to);
        }
    }
}

/// Whether no transfer may begin until the checkpoint that is being written has ended.
fn must_await_checkpoint(checkpoints: &Checkpoints, core: &Core, shared: &Shared) -> bool {
    // A rewritten checkpoint has the same metadata, so the peer could not tell its chunks from those of the old one.
    let is_rewriting = core.group == CATALOG && checkpoints.is_writing_unrequested();
    // While memory is tight, one checkpoint follows another.
    is_rewriting || (checkpoints.is_writing() && shared.memory.is_tight())
}
