//! [`Protocol`], its inputs and its effects.

use core::fmt::Debug;

use bytes::Bytes;

use crate::{Draft, Lsn, NodeId, RequestId, Wire};

/// The current time, sampled by the host after it has collected a batch of inputs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Context {
    /// Monotonic time in nanoseconds from an arbitrary origin, for timers and leases. It must keep advancing
    /// while the machine is suspended.
    pub now_ns: u64,
    /// Wall-clock time in Unix milliseconds. It may jump, and is used only to timestamp entries.
    pub wall_ms: u64,
}

/// A deterministic state machine that consumes [`Input`]s and writes effects to a [`Sink`].
pub trait Protocol: Sized {
    /// Members, limits and timeouts, fixed for the lifetime of the instance.
    type Config;
    /// The messages exchanged between peers.
    type Message: Clone + Debug + Wire;
    /// The records written to the write-ahead log.
    type Record: Clone + Debug + Wire;
    /// Identifies a timer. Each value has one deadline, so setting a timer replaces its earlier deadline.
    type Timer: Copy + Ord + Debug;
    /// The builder that reconstructs an instance from stored records.
    type Recovery: Recover<Self>;

    /// Starts recovery. `checkpoint` is the `meta` of the newest durable checkpoint ([`Sink::checkpoint`]),
    /// if there is one; the host has already loaded its state. `seed` is the protocol's only source of
    /// randomness and must differ at every restart.
    ///
    /// # Errors
    /// [`RecoveryError`] if the configuration is invalid or the checkpoint metadata cannot be decoded.
    fn begin(
        config: Self::Config,
        checkpoint: Option<Bytes>,
        seed: u64,
    ) -> Result<Self::Recovery, RecoveryError>;

    /// Processes one input. It may defer work to [`Protocol::flush`].
    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>);

    /// Emits the effects that [`Protocol::handle`] deferred. Called once per batch of inputs.
    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>);

    /// Panics if an internal invariant is violated. Called after every batch, in release builds too, so it
    /// must be O(1).
    fn assert_invariants(&self);
}

/// Rebuilds a [`Protocol`] instance from its log records. A new instance is recovered from an empty log.
pub trait Recover<P: Protocol> {
    /// Replays one stored record. Records arrive in log order, and include those that the checkpoint already
    /// covers, which the protocol skips.
    ///
    /// # Errors
    /// [`RecoveryError`] if the record is inconsistent with the checkpoint or with earlier records.
    fn replay(&mut self, lsn: Lsn, record: P::Record) -> Result<(), RecoveryError>;

    /// Completes recovery and returns the instance, which treats every replayed record as durable.
    fn finish(self) -> P;
}

/// Recovery failed, and the node must not start. The configuration is invalid, or the stored state is
/// inconsistent because of a bug or corruption that checksums did not detect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveryError {
    /// A description of the inconsistency.
    pub what: &'static str,
    /// The position of the offending record; [`Lsn::ZERO`] if the checkpoint or configuration is at fault.
    pub lsn: Lsn,
}

impl core::fmt::Display for RecoveryError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "recovery: {} at {}", self.what, self.lsn)
    }
}

impl core::error::Error for RecoveryError {}

/// An event that the host passes to [`Protocol::handle`].
#[derive(Clone, Debug)]
pub enum Input<P: Protocol> {
    /// Recovery is complete, and the protocol may set its first timers. Delivered once, before any other
    /// input.
    Start,
    /// A message from a peer. Messages may be delayed, duplicated, reordered or lost.
    Message {
        /// The sender.
        from: NodeId,
        /// The received message.
        message: P::Message,
    },
    /// A proposal or read submitted by the host.
    Request(Request),
    /// A timer has expired. It may fire late, so the protocol checks the clock.
    Timer(P::Timer),
    /// Every record up to this LSN is durable. LSNs are node-wide, so it may exceed this instance's last
    /// append.
    Durable(Lsn),
    /// A hint that the peer is down, for example because its connection closed. It may be wrong.
    Unreachable(NodeId),
    /// The result of an earlier checkpoint or snapshot effect.
    Snapshot(SnapshotInput),
    /// Asks the instance to release old records, because it prevents truncation of the node's shared log.
    /// Without this input, a group that rarely writes would pin the log forever.
    ///
    /// The instance requests a checkpoint ([`Sink::checkpoint`]) however short its own log is, unless one is
    /// in progress. If it has delivered nothing since the last checkpoint, it only re-appends its hard state
    /// and calls [`Sink::drop_log_before`]. It may postpone the checkpoint while it sends a snapshot to a
    /// live peer, because a new checkpoint would restart that transfer.
    Compact,
}

/// A client operation that the host submits to a replication group.
#[derive(Clone, Debug)]
pub enum Request {
    /// Appends a command to the group's log. The result is a [`Delivery`] that carries `id`, or a [`Reply`]
    /// on failure.
    Propose {
        /// The id that the host chose for this request.
        id: RequestId,
        /// The encoded command.
        command: Draft,
    },
    /// Asks for the index that the host must have applied before a local read satisfies `level`. The result
    /// is a [`Reply`].
    Read {
        /// The id that the host chose for this request.
        id: RequestId,
        /// The required consistency.
        level: ReadLevel,
    },
    /// Like [`Request::Read`], for a single key. A protocol that tracks which keys have uncommitted writes
    /// may answer sooner; the others treat it as a `Read`.
    ReadKey {
        /// The id that the host chose for this request.
        id: RequestId,
        /// The required consistency.
        level: ReadLevel,
        /// A hash of the key, computed in the same way as for the keys of the host's commands.
        key: u64,
    },
}

/// The consistency that a read requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadLevel {
    /// Observes every write acknowledged before the read began. Raft confirms leadership with a majority for
    /// each batch of such reads.
    Linearizable,
    /// Linearizable as long as clock drift stays within its bound. Served locally while the leader holds a
    /// lease, and otherwise like [`ReadLevel::Linearizable`].
    Lease,
    /// Observes at least the write at the given log position. This gives a session read-your-writes
    /// consistency at any replica.
    Session {
        /// The term or epoch of the write.
        epoch: u64,
        /// The log index of the write.
        index: u64,
    },
    /// Observes whatever this replica has applied, however old.
    Stale,
}

/// The result of a read or of a failed proposal. A successful proposal produces a [`Delivery`] instead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The host may execute the read once its state machine has applied `index`.
    ReadFrom {
        /// The id of the read.
        id: RequestId,
        /// The index that must be applied first.
        index: u64,
    },
    /// The request was rejected and had no effect, so it is safe to retry.
    Refused {
        /// The id of the rejected request.
        id: RequestId,
        /// The reason for the rejection.
        why: Refusal,
    },
    /// The command was appended to a log, but this node can no longer report its outcome. It may or may not
    /// commit.
    Uncertain {
        /// The id of the proposal.
        id: RequestId,
    },
}

/// Why a request was refused. In every case nothing was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// This node is not the group's leader.
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// A queue or the log is full, or the group temporarily accepts no requests. Retry later.
    Overloaded,
    /// The leader lost contact with its quorum while the read was waiting.
    NoQuorum,
    /// The command is larger than the group's limit.
    TooLarge,
    /// This replica has not yet reached the write that [`ReadLevel::Session`] requires. Retry later or at
    /// another replica.
    NotYet,
    /// The write that [`ReadLevel::Session`] requires was lost, and no replica will ever have it.
    Lost,
}

/// A committed command for the host to apply to its state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivery {
    /// The log index. Deliveries have consecutive indices, except after a snapshot is installed.
    pub index: u64,
    /// The entry's timestamp in Unix milliseconds. It never decreases along the log.
    pub stamp_ms: u64,
    /// A random seed stored in the entry, so that randomized commands give the same result on every replica.
    pub seed: u64,
    /// The proposed command; empty for the protocol's internal entries, such as no-ops.
    pub command: Bytes,
    /// The id of the local request that proposed the command, if it was proposed on this node in the current
    /// term or epoch.
    pub request: Option<RequestId>,
}

/// One chunk of a snapshot, as it is transferred between nodes or between a protocol and its host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotChunk {
    /// The protocol's metadata for the snapshot, as passed to [`Sink::checkpoint`].
    pub meta: Bytes,
    /// The chunk number, starting at 0.
    pub chunk: u32,
    /// The chunk's data, at most 256 KiB. It is opaque to the protocol.
    pub bytes: Bytes,
    /// Whether this is the snapshot's final chunk.
    pub last: bool,
}

/// A request for a chunk of the newest durable checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotRead {
    /// The peer that will receive the chunk. The host echoes it in the result.
    pub to: NodeId,
    /// The chunk number. If the checkpoint has been replaced since chunk 0 was read, the result carries
    /// different metadata.
    pub chunk: u32,
}

/// The host's response to [`Sink::checkpoint`], [`Sink::snapshot_out`] or [`Sink::snapshot_in`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotInput {
    /// The requested checkpoint is durable.
    Checkpointed {
        /// The metadata that was passed to [`Sink::checkpoint`].
        meta: Bytes,
    },
    /// The host has read the chunk requested by [`Sink::snapshot_out`].
    Read {
        /// The peer for which the chunk was requested.
        to: NodeId,
        /// The chunk that was read.
        chunk: SnapshotChunk,
    },
    /// The requested chunk is unavailable, because there is no checkpoint or it was replaced. The transfer
    /// must restart at chunk 0.
    ReadFailed {
        /// The peer for which the chunk was requested.
        to: NodeId,
    },
    /// The host has accepted the chunk passed to [`Sink::snapshot_in`] and is ready for the next.
    Taken {
        /// The number of the accepted chunk.
        chunk: u32,
    },
    /// The received snapshot is complete and durable, and has replaced the host's state.
    Installed {
        /// The metadata of the chunks passed to [`Sink::snapshot_in`].
        meta: Bytes,
    },
    /// The received snapshot could not be decoded or stored. The host's state is unchanged.
    InstallFailed,
}

/// Receives a protocol's effects. Hosts obtain one from [`Gate::sink`](crate::Gate::sink).
pub trait Sink<P: Protocol> {
    /// Appends a record to the node's log without waiting. It is durable once [`Input::Durable`] reaches the
    /// returned LSN.
    fn append(&mut self, record: P::Record) -> Lsn;

    /// Sends a message once this instance's last append is durable.
    fn send(&mut self, to: NodeId, message: P::Message);

    /// Sends a message immediately. The call site must explain why this is safe if a crash loses the unsynced
    /// records.
    fn send_early(&mut self, to: NodeId, message: P::Message);

    /// Returns a request's result to the host once this instance's last append is durable.
    fn reply(&mut self, reply: Reply);

    /// Returns a request's result immediately. It must be crash-safe, like [`Sink::send_early`].
    fn reply_early(&mut self, reply: Reply);

    /// Passes a committed command to the host once this instance's last append is durable.
    fn deliver(&mut self, delivery: Delivery);

    /// Passes a committed command to the host immediately. It must be crash-safe, like [`Sink::send_early`].
    fn deliver_early(&mut self, delivery: Delivery);

    /// Sets a timer to fire at monotonic time `at_ns`, replacing its earlier deadline. A deadline in the past
    /// fires in the next batch.
    fn set_timer(&mut self, timer: P::Timer, at_ns: u64);

    /// Cancels a timer; nothing happens if it is not set.
    fn cancel_timer(&mut self, timer: P::Timer);

    /// Asks the host to checkpoint its state, including all deliveries so far, and to store `meta` atomically
    /// with it. The host responds with [`SnapshotInput::Checkpointed`]. At most one checkpoint may be in
    /// progress.
    fn checkpoint(&mut self, meta: Bytes);

    /// Tells the host that this instance no longer needs its records before `lsn`.
    fn drop_log_before(&mut self, lsn: Lsn);

    /// Asks the host to read a chunk of the newest durable checkpoint for a peer. The host responds with
    /// [`SnapshotInput::Read`] or [`SnapshotInput::ReadFailed`].
    fn snapshot_out(&mut self, read: SnapshotRead);

    /// Passes the host the next chunk of a received snapshot, starting at chunk 0. After the final chunk, the
    /// snapshot replaces the host's state.
    fn snapshot_in(&mut self, chunk: SnapshotChunk);
}
