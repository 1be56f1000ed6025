//! The disk jobs that a simulated node has started, and the order in which they may take effect.

use std::collections::VecDeque;

use keypact_data::internal::spill::{LinkedFiles, NamedFiles};
use keypact_protocol::{GroupId, NodeId, SnapshotChunk};

#[derive(Debug)]
pub(super) enum Job {
    /// A write to the log, which is synced when the job ends.
    Log,
    Checkpoint(CheckpointJob),
    RaiseFormat(u32),
    BeginPurge,
    FinishPurge,
    FeedFiles,
}

#[derive(Debug)]
pub(super) enum CheckpointJob {
    ChunkWanted(GroupId),
    /// The spill files of a linked checkpoint become durable. It is then finished by a job of its own.
    KeepFiles(GroupId, LinkedFiles),
    Finish(GroupId, Option<NamedFiles>),
    Delete(GroupId),
    Read {
        group: GroupId,
        to: NodeId,
        chunk: u32,
    },
    Incoming {
        group: GroupId,
        chunk: SnapshotChunk,
    },
}

impl Job {
    /// The group, if this job writes a chunk of a peer's snapshot.
    fn receiver(&self) -> Option<GroupId> {
        match self {
            Job::Checkpoint(CheckpointJob::Incoming { group, .. }) => Some(*group),
            _ => None,
        }
    }
}

impl CheckpointJob {
    fn group(&self) -> GroupId {
        match *self {
            CheckpointJob::ChunkWanted(group)
            | CheckpointJob::KeepFiles(group, _)
            | CheckpointJob::Finish(group, _)
            | CheckpointJob::Delete(group) => group,
            CheckpointJob::Read { group, .. } | CheckpointJob::Incoming { group, .. } => group,
        }
    }
}

#[derive(Default)]
pub(super) struct DiskQueue {
    /// The jobs in the order of their requests, each with the token of an outstanding completion.
    jobs: VecDeque<(u64, Job)>,
    last_token: u64,
}

impl DiskQueue {
    /// Returns the token with which the simulator reports a completion.
    pub(super) fn push(&mut self, job: Job) -> u64 {
        self.last_token += 1;
        self.jobs.push_back((self.last_token, job));
        self.last_token
    }

    /// Returns the job that ends with this completion, unless it was cancelled.
    ///
    /// Completions come in any order, but a group's incoming chunks are written in the order of their requests, as on the server.
    pub(super) fn complete(&mut self, token: u64) -> Option<Job> {
        let at = self.jobs.iter().position(|(each, _)| *each == token)?;
        let oldest = match self.jobs[at].1.receiver() {
            Some(group) => self.jobs.iter().position(|(_, job)| job.receiver() == Some(group))?,
            None => at,
        };
        // The oldest job ends in place of this one, which then waits for the oldest one's completion.
        self.jobs[at].0 = self.jobs[oldest].0;
        self.jobs.remove(oldest).map(|(_, job)| job)
    }

    pub(super) fn is_writing_log(&self) -> bool {
        self.jobs.iter().any(|(_, job)| matches!(job, Job::Log))
    }

    pub(super) fn cancel_checkpoints(&mut self, group: GroupId) {
        self.jobs.retain(|(_, job)| !matches!(job, Job::Checkpoint(job) if job.group() == group));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// Otherwise one file gets the chunks of two snapshots. This is seed 2415347825 of scenario `swarm`.
    #[test]
    fn the_first_chunk_of_an_abandoned_snapshot_is_written_before_that_of_the_next() {
        let mut queue = DiskQueue::default();
        let mut tokens = [(2, "old"), (2, "newer"), (3, "other"), (2, "newest")].map(|(group, meta)| {
            let chunk = SnapshotChunk { meta: meta.into(), chunk: 0, bytes: Bytes::new(), last: false };
            queue.push(Job::Checkpoint(CheckpointJob::Incoming { group: GroupId(group), chunk }))
        });
        tokens.reverse();
        let written = tokens.map(|token| match queue.complete(token) {
            Some(Job::Checkpoint(CheckpointJob::Incoming { chunk, .. })) => chunk.meta,
            other => panic!("{other:?}"),
        });
        assert_eq!(written, ["old", "other", "newer", "newest"]);
    }
}
