//! The interface between a replica and its replication protocol.
//!
//! A replica gives an [`Adapter`] one [`Step`] at a time, and the adapter writes what follows from it to [`Effects`]. An input or a
//! question that only one protocol understands is a method whose default does nothing, so no caller needs to know the protocol.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{GroupDescriptor, StoreEvent};
use keypact_coordination::raft::{self, ChangeRefusal, Raft};
use keypact_data::Command;
use keypact_data::convergent::Store;
use keypact_log::{Position, Tail};
use keypact_protocol::{
    Context, Delivery, Draft, GroupId, Incarnation, Lsn, NodeId, ReadLevel, Reply, Request, RequestId,
    SnapshotChunk, SnapshotInput, SnapshotRead,
};
use keypact_resp::Value;
use keypact_shared::api::io::{LogLevel, NodeIo, Traffic};
use keypact_shared::api::job::JobId;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::env::Shared;
use keypact_shared::env::notices::{Call, Module, Notice};
use keypact_shared::jobs;
use keypact_shared::peers::delays::Delays;
use keypact_shared::resources::memory::Usage;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_shared::wire::readers::ReaderFrame;
use keypact_shared::wire::{Frame, PeerFrame, Token};

use super::gossip::{GossipAdapter, Statement};

/// What a protocol is built from, both at recovery and when a replica is created.
pub struct Setup<'a> {
    pub options: &'a NodeOptions,
    pub group: GroupId,
    pub descriptor: &'a GroupDescriptor,
    pub generation: Incarnation,
    /// Differs for every group and boot.
    pub seed: u64,
}

/// A protocol that is reading its checkpoint and log records.
pub trait Recovering: Send {
    /// A checkpoint chunk, for protocols with [`OwnState`]. All chunks come before the first record.
    fn chunk(&mut self, _chunk: Bytes) -> Result<(), String> {
        Err(String::from("the protocol keeps no state of its own"))
    }

    fn replay(&mut self, lsn: Lsn, record: Bytes) -> Result<(), String>;

    /// The entries so far, if the protocol has a log.
    fn tail(&self) -> Option<&Tail> {
        None
    }

    /// The last of them that is committed, if the protocol's own records show that.
    fn committed(&self) -> Option<Position> {
        None
    }

    /// Continues as if from a checkpoint at `index`, which must be in the tail, and returns that checkpoint's metadata.
    /// `is_provisional` means that another recovery of the same log might not do so.
    fn compact(&mut self, _index: u64, _is_provisional: bool) -> Bytes {
        unreachable!("only a protocol with a log is compacted")
    }

    fn finish(self: Box<Self>, durable: Lsn) -> Result<Box<dyn Adapter>, String>;
}

/// An input to an [`Adapter`].
#[derive(Debug)]
pub enum Step {
    Start,
    Message {
        from: NodeId,
        bytes: Bytes,
    },
    Request(Request),
    /// A timer may be due.
    Timer,
    /// Given only while the replica has records that were not yet durable.
    Durable(Lsn),
    Unreachable(NodeId),
    Snapshot(SnapshotInput),
    Compact,
    /// A message from the group's controller.
    Order(Bytes),
}

/// A protocol's state in terms common to all protocols.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct View {
    pub role: &'static str,
    /// The term or epoch.
    pub term: u64,
    /// The node that takes writes.
    pub leader: Option<NodeId>,
    /// The leader takes no proposals at the moment; writes wait.
    pub paused: bool,
    /// The node that serves strong reads; `None` means the leader.
    pub reader: Option<NodeId>,
    /// Whether the applied state may be read without asking the leader.
    pub serves_stale: bool,
    pub last: u64,
    pub commit: u64,
    /// Filled in by the replica if it holds a partition.
    pub applied: u64,
    /// The size of the log since the last checkpoint.
    pub log_bytes: usize,
    /// The log size at which a checkpoint is due; 0 disables backpressure.
    pub(crate) checkpoint_due_bytes: usize,
}

/// Another member's progress, as the leader knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerProgress {
    pub node: NodeId,
    pub voter: bool,
    pub matched: u64,
}

/// How soon a replica needs its records synced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncNeed {
    Now,
    /// More records are expected shortly; the protocol's own timer ends the wait.
    Gathering,
    /// No reply depends on the sync.
    Lazy,
}

/// A replication protocol as the node drives it.
pub trait Adapter: Send {
    fn step(&mut self, step: Step, fx: &mut Effects<'_>);

    /// The step for a [`Request::Propose`], which an adapter may take by a shorter way. It keeps `view` up to date.
    fn propose(&mut self, id: RequestId, command: Draft, view: &mut View, fx: &mut Effects<'_>) {
        self.step(Step::Request(Request::Propose { id, command }), fx);
        *view = self.view();
    }

    /// Called at the end of each batch in which the replica had an input.
    fn flush(&mut self, fx: &mut Effects<'_>);

    /// O(1); called after every step.
    fn view(&self) -> View;

    /// Called after [`Step::Start`] and whenever the descriptor changes.
    fn reconfigure(&mut self, _descriptor: &GroupDescriptor, _fx: &mut Effects<'_>) {}

    /// At the leader, the other members.
    fn peers(&self) -> Vec<PeerProgress> {
        Vec::new()
    }

    /// Whether the applied state satisfies `level` now, without a [`Request::Read`].
    fn can_read_now(&self, _level: ReadLevel, _now_ns: u64) -> bool {
        false
    }

    /// Counts time that the monotonic clock has [missed](keypact_shared::env::lease_clock) against the protocol's lease, and against its requests for one.
    fn shorten_lease(&mut self, _missed_ns: u64) {}

    /// Whether a lease from the catalog could end before its next renewal.
    fn is_lease_ending(&self, _now_ns: u64) -> bool {
        false
    }

    /// Asks the catalog for that lease now.
    fn renew_lease(&mut self, _fx: &mut Effects<'_>) {}

    /// Whether the write at this position may have been discarded by a failover.
    fn has_lost(&self, _term: u64, _index: u64) -> bool {
        false
    }

    /// Whether recovery needs any of its records. Most protocols always do, and write them again when they compact.
    fn needs_log(&self) -> bool {
        true
    }

    /// If a failover can discard writes: the last position that the log has of each recent term before its latest.
    fn term_ends(&self) -> Vec<Token> {
        Vec::new()
    }

    /// An upper bound on the age of a follower's data.
    fn staleness_ns(&self, _now_ns: u64) -> Option<u64> {
        None
    }

    fn sync_need(&self) -> SyncNeed {
        SyncNeed::Now
    }

    /// Reports the size of the state, which a checkpoint would have to write.
    fn weigh_state(&mut self, _bytes: u64) {}

    /// Hands leadership over before a shutdown. Called repeatedly while it returns `true`.
    fn transfer_leadership(&mut self, _reachable: &dyn Fn(NodeId) -> bool, _fx: &mut Effects<'_>) -> bool {
        false
    }

    /// The node is slow or stuck, or its disk is full: leaves this replica's role to `substitutes`. Called repeatedly. With `wants_data`, it should still
    /// catch up.
    fn bypass(&mut self, substitutes: &[NodeId], _wants_data: bool, fx: &mut Effects<'_>) {
        self.transfer_leadership(&|node| substitutes.contains(&node), fx);
    }

    /// Undoes [`Adapter::bypass`]. Called repeatedly until it returns `true`.
    fn rejoin(&mut self, _fx: &mut Effects<'_>) -> bool {
        true
    }

    /// The log since the last checkpoint, committed or not.
    fn tail(&self) -> Option<&Tail> {
        None
    }

    /// For the tail's memory controls.
    fn tail_mut(&mut self) -> Option<&mut Tail> {
        None
    }

    /// The last index that a peer has confirmed, if this replica sends entries to it.
    fn matched(&self, peer: NodeId) -> Option<u64> {
        self.peers().into_iter().find(|progress| progress.node == peer).map(|progress| progress.matched)
    }

    fn raft(&self) -> Option<&Raft> {
        None
    }

    /// See [`Raft::send_before_compaction`].
    fn send_before_compaction(&mut self) {}

    /// Says whether writes are waiting for a disk that seems to hang, even if the protocol itself would not wait for a sync.
    fn set_awaits_disk(&mut self, _awaits_disk: bool) {}

    fn receive_raft(&mut self, _from: NodeId, _message: raft::Message, _fx: &mut Effects<'_>) {}

    /// Requests a membership change or a leadership transfer. Returns `None` if the group does not use Raft.
    fn ask_raft(&mut self, _body: raft::Body, _fx: &mut Effects<'_>) -> Option<Result<(), ChangeRefusal>> {
        None
    }

    /// Extends Raft's failure-detection timeouts for a few seconds.
    fn extend_timeouts(&mut self, _extra_ns: u64, _now_ns: u64) {}

    /// Adapts the protocol's timeouts to the disks that its commits need.
    fn follow_sync_times(&mut self, _delays: &Delays) {}

    /// A serving chain member's distance from the head.
    fn chain_position(&self) -> Option<u64> {
        None
    }

    /// How many members of its chain serve.
    fn chain_length(&self) -> usize {
        0
    }

    /// Whether the replica copies the group's log without being a member of its protocol.
    fn is_reader(&self) -> bool {
        false
    }

    /// Gives a reader what the leader has shipped.
    fn receive_shipment(&mut self, _from: NodeId, _frame: ReaderFrame, _fx: &mut Effects<'_>) {}

    /// Gives an external catalog an event of its store.
    fn on_store_event(&mut self, _event: StoreEvent, _fx: &mut Effects<'_>) {}

    /// A gossip replica keeps its own data, so it also does its own evictions, notifications and copies.
    fn gossip(&self) -> Option<&GossipAdapter> {
        None
    }

    fn gossip_mut(&mut self) -> Option<&mut GossipAdapter> {
        None
    }

    /// The data of a gossip replica.
    fn convergent_store(&self) -> Option<&Store> {
        None
    }

    fn own_state(&self) -> Option<&dyn OwnState> {
        None
    }

    fn own_state_mut(&mut self) -> Option<&mut dyn OwnState> {
        None
    }
}

/// A protocol that keeps the data itself instead of delivering a log.
pub trait OwnState {
    /// Commands take effect in call order. Each is answered, now or later, by [`Effects::answer`].
    fn execute(&mut self, id: RequestId, command: &Command, fx: &mut Effects<'_>);

    /// Takes the result of a job of this group.
    fn on_job_done(&mut self, job: JobId, output: jobs::Output, fx: &mut Effects<'_>);

    /// Whether commands wait for jobs that can be expected to end.
    fn is_working(&self, now_ns: u64) -> bool;

    /// The next chunk of the checkpoint that the protocol requested.
    fn next_chunk(&mut self, max_bytes: usize) -> Option<Bytes>;

    /// Lends the data for work that does not change its value.
    fn with_store(&mut self, work: &mut dyn FnMut(&mut Store));

    fn keys(&self) -> u64;

    fn expires(&self) -> u64;

    fn bytes(&self) -> u64;

    /// What it uses of the memory budget besides its data.
    fn usage(&self, now_ns: u64) -> Usage;

    fn state_hash(&self) -> u64;
}

/// Storage requests of one step.
#[derive(Debug)]
pub(crate) enum StorageRequest {
    SnapshotOut(SnapshotRead),
    SnapshotIn(SnapshotChunk),
    DropLogBefore(Lsn),
}

/// What a step leaves for the replica to do.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// They stay here while they wait for a job.
    pub(crate) deliveries: VecDeque<Delivery>,
    pub(crate) replies: Vec<Reply>,
    /// Proposals that waited for a lease and never reached the protocol, oldest first. Each also has a refusal in `replies`.
    pub(crate) unproposed: Vec<(RequestId, Draft)>,
    pub(crate) answers: Vec<(RequestId, Value)>,
    pub(crate) storage: Vec<StorageRequest>,
    pub(crate) checkpoint: Option<Bytes>,
    /// The replica's last record; kept between steps.
    pub(crate) last_lsn: Lsn,
    /// What a gossip replica adds to its digests; kept between steps.
    pub(crate) statement: Option<Statement>,
}

impl Output {
    pub(crate) fn is_empty(&self) -> bool {
        self.deliveries.is_empty()
            && self.replies.is_empty()
            && self.answers.is_empty()
            && self.storage.is_empty()
            && self.checkpoint.is_none()
    }

    /// `applied` is the partition's applied index, if there is one.
    pub(crate) fn assert_invariants(&self, applied: Option<u64>) {
        assert!(
            self.replies.is_empty() && self.answers.is_empty() && self.storage.is_empty(),
            "a step's replies and storage requests are handled at once"
        );
        assert!(self.unproposed.is_empty(), "unproposed commands are handled with their refusals");
        let indexes = applied.into_iter().chain(self.deliveries.iter().map(|delivery| delivery.index));
        assert!(indexes.is_sorted_by(|a, b| a < b), "waiting entries follow the applied ones, in order");
    }
}

/// Where an adapter writes its effects.
pub struct Effects<'a> {
    pub(crate) group: GroupId,
    pub(crate) context: Context,
    /// The node's own wall clock.
    pub(crate) own_wall_ms: u64,
    pub(crate) io: &'a mut dyn NodeIo,
    pub(crate) shared: &'a mut Shared,
    pub(crate) output: &'a mut Output,
}

impl Effects<'_> {
    /// The clocks, with the stamp of a new entry as the wall time.
    pub(crate) fn context(&self) -> Context {
        self.context
    }

    /// An earlier and a later guess at the time, which may have only a lower bound in the context.
    pub(crate) fn guesses_ms(&self) -> [u64; 2] {
        let clock = &self.shared.peers.clock;
        match clock.is_confirmed() {
            true => [self.context.wall_ms; 2],
            false => clock.guesses_ms(Context { wall_ms: self.own_wall_ms, ..self.context }),
        }
    }

    /// Answers [`OwnState::execute`].
    pub(crate) fn answer(&mut self, id: RequestId, value: Value) {
        self.output.answers.push((id, value));
    }

    /// Sends a message to the group's controller. It may be lost.
    pub(crate) fn report(&mut self, bytes: Bytes) {
        let notice = Notice::Report { group: self.group, bytes };
        self.shared.calls.push_back(Call::Notice(Module::Controller, notice));
    }

    /// Sends a message to the group's replica on another node, bypassing the gate.
    pub(crate) fn send(&mut self, to: NodeId, traffic: Traffic, bytes: Bytes) {
        self.shared.send(to, traffic, PeerFrame(Frame::Replica { group: self.group, bytes }), self.io);
    }

    /// Asks for a [`Step::Timer`] besides the protocol's timers, replacing the previous request.
    pub(crate) fn wake_at(&mut self, at_ns: u64) {
        self.shared.timers.set(TimerKey::Replica(self.group, ReplicaTimer::Adapter), at_ns);
    }

    pub(crate) fn log(&mut self, level: LogLevel, kind: &'static str, message: String) {
        self.io.log(self.shared.log_event(level, kind, Some(self.group), message));
    }

    /// Stops the node.
    pub(crate) fn fatal(&mut self, mut message: String) {
        message.insert_str(0, &format!("{}: ", self.shared.partition_name(self.group)));
        self.shared.fatal.get_or_insert(message);
    }
}
