//! A node's inputs.

use keypact_catalog::StoreEvent;
use keypact_data::Command;
use keypact_protocol::{GroupId, Lsn, NodeId, SnapshotChunk};
use keypact_shared::api::feed_files::FeedFileEvent;
use keypact_shared::api::job::JobId;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::PeerFrame;

/// An input to [`Node::step`](crate::Node::step).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// Recovery has finished. Given once, before any other event.
    Start,
    /// A client command. It gets exactly one reply, not necessarily in order, unless the session closes first.
    Command {
        /// The connection.
        session: SessionId,
        /// Identifies the command within its connection; increasing.
        seq: u64,
        /// The command.
        command: Command,
    },
    /// The connection closed.
    SessionClosed(SessionId),
    /// A frame from a peer.
    Peer {
        /// The sender.
        from: NodeId,
        /// The frame.
        frame: PeerFrame,
    },
    /// The write-ahead log is durable up to this record.
    Durable(Lsn),
    /// The time given to [`NodeIo::wake_at`](keypact_shared::api::io::NodeIo::wake_at) has come.
    Wake,
    /// The connections to this peer closed.
    Unreachable(NodeId),
    /// A connection to this peer was established.
    Reachable(NodeId),
    /// The checkpoint writer is ready for the next chunk.
    CheckpointChunkWanted(GroupId),
    /// The finished checkpoint is durable and has replaced the previous one.
    Checkpointed(GroupId),
    /// The result of [`NodeIo::checkpoint_read`](keypact_shared::api::io::NodeIo::checkpoint_read).
    CheckpointRead {
        /// The group.
        group: GroupId,
        /// The peer that the chunk was read for.
        to: NodeId,
        /// `None` if the chunk does not exist or cannot be read now.
        chunk: Option<SnapshotChunk>,
    },
    /// A chunk of a peer's snapshot is written. After the last, the snapshot is durable and is the group's checkpoint.
    IncomingTaken {
        /// The group.
        group: GroupId,
        /// The chunk's number.
        chunk: u32,
    },
    /// Asks one group to write a checkpoint and release its log records.
    LogLong(GroupId),
    /// The group's checkpoint is durably deleted, and every earlier job for the group has been answered.
    CheckpointDeleted(GroupId),
    /// The data directory's format is durably at this version.
    FormatRaised(u32),
    /// News from the store of an external catalog.
    CatalogStore(StoreEvent),
    /// The size of the write-ahead log changed. The node decides which groups to compact.
    LogSize {
        /// The new size.
        bytes: u64,
    },
    /// A job that was given to [`NodeIo::spawn`](keypact_shared::api::io::NodeIo::spawn) has run.
    #[doc(hidden)]
    JobDone(JobId),
    /// The log continues in a new file after this record. `None` if the disk had no room.
    #[doc(hidden)]
    PurgeBegun(Option<Lsn>),
    /// The files before that one are durably deleted.
    #[doc(hidden)]
    PurgeFinished,
    /// The answer to [`NodeIo::feed_files`](keypact_shared::api::io::NodeIo::feed_files).
    #[doc(hidden)]
    FeedFiles(FeedFileEvent),
    /// The group's checkpoint is damaged, so the node writes another. The driver repeats this until the file is replaced.
    #[doc(hidden)]
    CheckpointDamaged(GroupId),
    /// A file of the log is damaged, so the node writes checkpoints and purges it. The driver repeats this until the file is gone.
    #[doc(hidden)]
    LogDamaged,
}
