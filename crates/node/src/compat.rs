//! The cluster version 1 API, as adapters over [`Node::step`] and [`NodeIo`].

use bytes::Bytes;
use keypact_catalog::{CATALOG, DEFAULT, Roster};
use keypact_controller::{Order, OrderRefusal};
use keypact_coordination::raft;
use keypact_data::Command;
use keypact_protocol::{Context, GroupId, Lsn, NodeId, SnapshotChunk};
use keypact_resp::Value;
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::io::{LogEvent, NodeIo, Traffic};
use keypact_shared::api::options::NodeOptions;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::PeerFrame;
use keypact_shared::wire::message::PeerMessage;

use crate::{Event, Node, NodeRecovery, StartError};

/// The groups of a node at cluster version 1.
pub const GROUPS: [GroupId; 2] = [CATALOG, DEFAULT];

/// What happens to a node.
#[derive(Clone, Debug)]
pub enum NodeInput {
    /// Recovery is over and the node may speak. Given once, before all else.
    Start,
    /// A client asks. Every command gets exactly one [`Outside::reply`] with its `seq`, not necessarily in order, unless the session is closed.
    Command {
        /// The connection.
        session: SessionId,
        /// Counts the commands of that connection, rising by any step.
        seq: u64,
        /// A command whose place is a partition.
        command: Command,
    },
    /// The connection is gone. No more replies are wanted.
    SessionClosed(SessionId),
    /// A peer says this.
    Peer {
        /// Who.
        from: NodeId,
        /// What.
        message: PeerMessage,
    },
    /// The log is on disk up to here.
    Durable(Lsn),
    /// The time given to [`Outside::wake_at`] has come.
    Wake,
    /// The last connection to this peer closed: a hint that its process is gone.
    Unreachable(NodeId),
    /// A connection to this peer was made. Only for what the node reports of itself.
    Reachable(NodeId),
    /// The checkpoint writer has room: give the next chunk.
    CheckpointChunkWanted(GroupId),
    /// The checkpoint that was finished is durable and replaced the one before.
    Checkpointed(GroupId),
    /// Answer to [`Outside::checkpoint_read`].
    CheckpointRead {
        /// The group.
        group: GroupId,
        /// For whom it was asked.
        to: NodeId,
        /// The chunk; `None` if there is no such chunk (any more).
        chunk: Option<SnapshotChunk>,
    },
    /// The chunk given to [`Outside::incoming_chunk`] is written. If it was the last: the whole is durable and is now the newest checkpoint.
    IncomingTaken {
        /// The group.
        group: GroupId,
        /// Which.
        chunk: u32,
    },
    /// The log holds more than the driver likes because this group needs an old record.
    LogLong(GroupId),
}

/// The world around a node.
pub trait Outside {
    /// Appends to the node's log, without waiting; returns the record's number.
    fn append(&mut self, group: GroupId, record: &raft::Record) -> Lsn;
    /// Sends to a peer. May be lost.
    fn send(&mut self, to: NodeId, traffic: Traffic, message: PeerMessage);
    /// Answers a client. An error reply whose code is `UNCERTAIN` means: may or may not have been applied; `CLUSTERDOWN` and `TRYAGAIN`:
    /// not applied.
    fn reply(&mut self, session: SessionId, seq: u64, value: Value);
    /// Asks for [`NodeInput::Wake`] at this time; replaces the earlier wish.
    fn wake_at(&mut self, at_ns: u64);
    /// Begins to write a checkpoint of a group; `meta` belongs to it. The driver then asks for chunks.
    fn checkpoint_begin(&mut self, group: GroupId, meta: Bytes);
    /// The next chunk of the checkpoint under way, at most 256 KiB.
    fn checkpoint_chunk(&mut self, group: GroupId, chunk: Bytes);
    /// The chunks are complete: make them durable, then say [`NodeInput::Checkpointed`].
    fn checkpoint_finish(&mut self, group: GroupId);
    /// Reads a chunk of the newest durable checkpoint.
    fn checkpoint_read(&mut self, group: GroupId, to: NodeId, chunk: u32);
    /// Writes a chunk of a peer's snapshot. Chunk 0 begins anew. After the last it becomes the newest checkpoint.
    fn incoming_chunk(&mut self, group: GroupId, chunk: SnapshotChunk);
    /// No group needs records before `lsn`.
    fn drop_log_before(&mut self, lsn: Lsn);
    /// Who belongs to the cluster, or where a node is reached, has changed.
    fn roster_changed(&mut self, roster: &Roster);
}

impl From<NodeInput> for Event {
    fn from(input: NodeInput) -> Event {
        match input {
            NodeInput::Peer { from, message } => Event::Peer { from, frame: message.into() },
            NodeInput::Start => Event::Start,
            NodeInput::Command { session, seq, command } => Event::Command { session, seq, command },
            NodeInput::SessionClosed(session) => Event::SessionClosed(session),
            NodeInput::Durable(lsn) => Event::Durable(lsn),
            NodeInput::Wake => Event::Wake,
            NodeInput::Unreachable(peer) => Event::Unreachable(peer),
            NodeInput::Reachable(peer) => Event::Reachable(peer),
            NodeInput::CheckpointChunkWanted(group) => Event::CheckpointChunkWanted(group),
            NodeInput::Checkpointed(group) => Event::Checkpointed(group),
            NodeInput::CheckpointRead { group, to, chunk } => Event::CheckpointRead { group, to, chunk },
            NodeInput::IncomingTaken { group, chunk } => Event::IncomingTaken { group, chunk },
            NodeInput::LogLong(group) => Event::LogLong(group),
        }
    }
}

const NEEDS_NODE_IO: &str = "a node from NodeRecovery::begin_with must be driven through NodeIo";

struct OutsideIo<'a>(&'a mut dyn Outside);

impl NodeIo for OutsideIo<'_> {
    fn append_raft(&mut self, group: GroupId, record: &raft::Record) -> Lsn {
        self.0.append(group, record)
    }

    fn send(&mut self, to: NodeId, traffic: Traffic, frame: PeerFrame) {
        self.0.send(to, traffic, frame.into_message().expect(NEEDS_NODE_IO));
    }

    fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        self.0.reply(session, seq, value);
    }

    fn wake_at(&mut self, at_ns: u64) {
        self.0.wake_at(at_ns);
    }

    fn checkpoint_begin(&mut self, group: GroupId, meta: Bytes) {
        self.0.checkpoint_begin(group, meta);
    }

    fn checkpoint_chunk(&mut self, group: GroupId, chunk: Bytes) {
        self.0.checkpoint_chunk(group, chunk);
    }

    fn checkpoint_finish(&mut self, group: GroupId) {
        self.0.checkpoint_finish(group);
    }

    fn checkpoint_read(&mut self, group: GroupId, to: NodeId, chunk: u32) {
        self.0.checkpoint_read(group, to, chunk);
    }

    fn incoming_chunk(&mut self, group: GroupId, chunk: SnapshotChunk) {
        self.0.incoming_chunk(group, chunk);
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        self.0.drop_log_before(lsn);
    }

    fn roster_changed(&mut self, roster: &Roster) {
        self.0.roster_changed(roster);
    }

    fn append(&mut self, _: GroupId, _: &dyn Fn(&mut Vec<u8>)) -> Lsn {
        unreachable!("{NEEDS_NODE_IO}")
    }

    fn checkpoint_delete(&mut self, _: GroupId) {
        unreachable!("{NEEDS_NODE_IO}")
    }

    fn raise_format(&mut self, _: u32) {
        unreachable!("{NEEDS_NODE_IO}")
    }

    // `Outside` has no channel for pushes or log events.
    fn push(&mut self, _: SessionId, _: Value) {}

    fn log(&mut self, _: LogEvent) {}
}

impl NodeRecovery {
    /// Begins to recover a node that stays at cluster version 1. `seed` must differ in every boot.
    ///
    /// # Errors
    /// [`StartError::Config`] if the settings are inconsistent.
    pub fn begin(config: NodeConfig, seed: u64) -> Result<NodeRecovery, StartError> {
        config.validate().map_err(StartError::Config)?;
        let mut options = NodeOptions::new(config);
        options.format = 1;
        options.highest_version = 1;
        NodeRecovery::begin_with(options, seed)
    }
}

impl Node {
    /// [`Node::step`] for a node at cluster version 1.
    pub fn handle(&mut self, input: NodeInput, context: Context, out: &mut impl Outside) {
        self.step(input.into(), context, &mut OutsideIo(out));
    }

    /// [`Node::end_batch`] for a node at cluster version 1.
    ///
    /// # Panics
    /// After a [`Node::fatal`] error, which [`Outside`] cannot report.
    pub fn flush(&mut self, context: Context, out: &mut impl Outside) {
        self.end_batch(context, &mut OutsideIo(out));
        if let Some(error) = self.fatal() {
            panic!("{error}");
        }
    }

    /// [`Node::execute_order`] for a node at cluster version 1.
    ///
    /// # Errors
    /// [`OrderRefusal`]; nothing has changed then.
    pub fn operate(
        &mut self,
        order: &Order,
        context: Context,
        out: &mut impl Outside,
    ) -> Result<(), OrderRefusal> {
        self.execute_order(order, context, &mut OutsideIo(out))
    }

    /// [`Node::transfer_leadership`] for a node at cluster version 1.
    pub fn leave(&mut self, context: Context, out: &mut impl Outside) -> bool {
        self.transfer_leadership(context, &mut OutsideIo(out))
    }
}
