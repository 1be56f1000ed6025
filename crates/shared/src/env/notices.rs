//! The inputs that lower layers queue for the feature modules.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{KeyspaceId, Member, Roster};
use keypact_data::Command;
use keypact_data::acl::{Denial, Origin};
use keypact_data::internal::feed::Segment;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;

use crate::api::feed_files::FeedFileEvent;
pub use crate::ids::Module;
use crate::ids::SessionId;
use crate::jobs::Output;

/// How a proposal or read barrier ended.
#[derive(Clone, Debug)]
pub enum Outcome {
    Applied(Value),
    NotApplied,
    Uncertain,
}

/// An input to a module.
#[derive(Clone, Debug)]
pub enum Notice {
    Start,
    Timer(u64),
    /// From the same module on another node.
    Message {
        from: NodeId,
        bytes: Bytes,
    },
    /// The peer disconnected, restarted or was removed.
    Unreachable(NodeId),
    /// The catalog's applied index changed.
    CatalogChanged,
    /// A local replica's leader or term changed, or it was created, dropped, or replaced by a snapshot.
    Leadership {
        group: GroupId,
    },
    /// The reply to `Services::submit` or `Services::change_catalog`.
    Reply {
        tag: u64,
        value: Value,
    },
    /// The end of a proposal or read barrier.
    Done {
        group: GroupId,
        tag: u64,
        outcome: Outcome,
    },
    /// A local partition is back from a job. It stays until the groups are next flushed.
    Returned {
        group: GroupId,
    },
    /// The result of a job that the module submitted.
    JobDone {
        tag: u64,
        output: Output,
    },
    /// Controller: a message from a local replica.
    Report {
        group: GroupId,
        bytes: Bytes,
    },
    /// Controller: a peer's view of the members.
    Roster {
        from: NodeId,
        roster: Roster,
        joins: Option<Member>,
    },
    /// Controller: a module called `Services::change_catalog`.
    CatalogRequest {
        module: Module,
        tag: u64,
        bytes: Bytes,
    },
    /// Session, Backup, Feed: the connection closed.
    Closed(SessionId),
    /// Session: the reply to a command with `Routing::capture`.
    ClientReply {
        session: SessionId,
        seq: u64,
        value: Value,
    },
    /// Session: see `Client::add_milestone` and `Client::take_messages`.
    Milestone(SessionId),
    /// Session: a read was sent to a replica that may be behind, and that does not report its changes to this node.
    UnreportedRead {
        session: SessionId,
        group: GroupId,
        command: Command,
    },
    /// Session: a committed script published this.
    Publish(Command),
    /// Session: the connection's next reply comes from a `ONCE` token, and nothing was executed.
    Repeated(SessionId),
    /// Session: a group applied entries, and has keyspace events.
    KeyEvents {
        group: GroupId,
    },
    /// Transactions: locks were granted, or a new leader has recovered those of its predecessor.
    LocksReady {
        group: GroupId,
    },
    /// Feed: a watched feed has grown.
    FeedGrown {
        group: GroupId,
    },
    /// Feed: segments have left a feed's memory, and wait in `Services::take_trimmed_segments`.
    FeedTrimmed,
    /// Feed: an answer of the driver.
    FeedFiles(FeedFileEvent),
    /// Acl: a script tried a command that its user may not run.
    Denied(Origin, Denial),
}

/// A flush or an `FT.DROPINDEX DD`, which goes on to the search module once it has deleted its keys.
pub struct IndexDrop {
    pub command: Command,
    /// The revision of the table of indexes before the first key was deleted. The indexes that were created later stay.
    pub revision: u64,
}

/// A call into a module.
pub enum Call {
    Notice(Module, Notice),
    AdminCommand {
        module: Module,
        session: SessionId,
        seq: u64,
        database: u8,
        command: keypact_data::Command,
    },
    DropIndexes {
        session: SessionId,
        seq: u64,
        database: u8,
        drop: Box<IndexDrop>,
    },
    EnsureDatabase(u8),
    /// Advances `Leases::catalog_confirmed_ns`.
    ConfirmCatalog,
}

/// Consecutive segments that have left the memory of a replica's change feed.
pub struct TrimmedSegments {
    pub keyspace: KeyspaceId,
    pub log: GroupId,
    pub segments: VecDeque<Segment>,
}
