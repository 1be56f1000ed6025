//! A node's outputs.

use core::fmt;

use bytes::Bytes;
use keypact_catalog::{Roster, StoreRequest};
use keypact_coordination::raft;
use keypact_protocol::{GroupId, Lsn, NodeId, SnapshotChunk};
use keypact_resp::Value;

use super::feed_files::FeedFileRequest;
use super::invalidation::Invalidation;
use super::job::Job;
use crate::ids::SessionId;
use crate::wire::PeerFrame;

/// Which of the two connections to a peer carries a frame. Frames of one class stay in order unless the connection breaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Traffic {
    /// Small and urgent: votes, heartbeats, acknowledgements.
    Control,
    /// Entries, forwarded commands and their replies, snapshots.
    Bulk,
}

/// The severity of a [`LogEvent`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LogLevel {
    /// Normal operation.
    Info,
    /// May need an operator's attention.
    Warn,
    /// Something failed.
    Error,
}

/// A line for the operator's log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LogEvent {
    /// The severity.
    pub level: LogLevel,
    /// A stable category, such as `election` or `checkpoint`.
    pub kind: &'static str,
    /// The group concerned, if any.
    pub group: Option<GroupId>,
    /// The text.
    pub message: String,
}

impl fmt::Display for LogEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// The disk, network and timer that a driver provides. No method blocks; results come back as `Event`s.
pub trait NodeIo {
    /// Appends a Raft record to the write-ahead log. The driver can reuse an entry's checksum.
    fn append_raft(&mut self, group: GroupId, record: &raft::Record) -> Lsn;
    /// Appends the record that `encode` adds to the end of a buffer.
    fn append(&mut self, group: GroupId, encode: &dyn Fn(&mut Vec<u8>)) -> Lsn;
    /// Sends a frame to a peer. It may be lost.
    fn send(&mut self, to: NodeId, traffic: Traffic, frame: PeerFrame);
    /// Answers a command. `UNCERTAIN` means that it may have been applied; `CLUSTERDOWN` and `TRYAGAIN` that it was not.
    fn reply(&mut self, session: SessionId, seq: u64, value: Value);
    /// Sends an out-of-band message to a client, after the replies given so far.
    fn push(&mut self, session: SessionId, value: Value);
    /// Sends an error to a client, then closes its connection.
    fn disconnect(&mut self, session: SessionId, reason: Value) {
        self.push(session, reason);
    }
    /// Sends an invalidation to a tracking client, after the replies to all commands that it has in flight, except a blocking one.
    #[doc(hidden)]
    fn invalidate(&mut self, session: SessionId, invalidation: Invalidation) {
        self.push(session, invalidation.into_push(&["invalidate"]));
    }
    /// Asks for `Wake` at this time, replacing the previous request.
    fn wake_at(&mut self, at_ns: u64);
    /// Starts a checkpoint, in place of any unfinished one of the group. Answered by `CheckpointChunkWanted`.
    fn checkpoint_begin(&mut self, group: GroupId, meta: Bytes);
    /// Writes a chunk of at most 256 KiB. Answered by `CheckpointChunkWanted`.
    fn checkpoint_chunk(&mut self, group: GroupId, chunk: Bytes);
    /// Makes the checkpoint durable. Answered by `Checkpointed`.
    fn checkpoint_finish(&mut self, group: GroupId);
    /// The same for a checkpoint that refers to these spill files. Only a driver that has given the node a spill area gets one.
    #[doc(hidden)]
    fn checkpoint_finish_linked(
        &mut self,
        group: GroupId,
        _files: keypact_data::internal::spill::LinkedFiles,
    ) {
        unreachable!("the driver has spill files, but cannot keep those of {group}");
    }
    /// Reads a chunk of the newest durable checkpoint. Answered by `CheckpointRead`.
    fn checkpoint_read(&mut self, group: GroupId, to: NodeId, chunk: u32);
    /// Deletes the group's checkpoint, if any, and abandons unfinished ones. Answered by `CheckpointDeleted`.
    fn checkpoint_delete(&mut self, group: GroupId);
    /// Writes a chunk of a peer's snapshot; chunk 0 starts over. Answered by `IncomingTaken`.
    /// A group's chunks must be written in the order of these calls, because a new snapshot does not wait for an abandoned one.
    fn incoming_chunk(&mut self, group: GroupId, chunk: SnapshotChunk);
    /// No group needs the records before `lsn`.
    fn drop_log_before(&mut self, lsn: Lsn);
    /// Continues the log in a new file, and recycles none of the older ones. Answered by `PurgeBegun`, unless the driver cannot purge.
    #[doc(hidden)]
    fn begin_purge(&mut self) {}
    /// Deletes those older files, whose records no group needs. Answered by `PurgeFinished`.
    #[doc(hidden)]
    fn finish_purge(&mut self) {}
    /// Answered by `FeedFiles`. A driver needs it only if it sets [`NodeOptions::feed_disk_bytes`](crate::api::options::NodeOptions::feed_disk_bytes).
    #[doc(hidden)]
    fn feed_files(&mut self, _request: FeedFileRequest) {}
    /// The cluster's members or their addresses changed.
    fn roster_changed(&mut self, roster: &Roster);
    /// Durably raises the data directory's format. Answered by `FormatRaised`.
    fn raise_format(&mut self, version: u32);
    /// Sends a request to the store of an [external catalog](crate::api::options::NodeOptions::external_catalog). Answered by `CatalogStore`.
    fn catalog_store(&mut self, _term: u64, _request: StoreRequest) {}
    /// Runs a job on another thread, at once. Answered by `JobDone`. A driver without threads returns the job, and the node runs it.
    #[doc(hidden)]
    fn spawn(&mut self, job: Job) -> Option<Job> {
        Some(job)
    }
    /// Lets a job read the data directory. Without it, a replica whose entry has panicked stays stopped.
    #[doc(hidden)]
    fn stored_state(&mut self) -> Option<Box<dyn super::stored::StoredState>> {
        None
    }
    /// The bytes of [`Traffic::Bulk`] that wait to be sent to a peer. The node paces large frames by it.
    #[doc(hidden)]
    fn queued_bytes(&self, _to: NodeId) -> usize {
        0
    }
    /// Writes a line to the operator's log.
    fn log(&mut self, event: LogEvent);
}
