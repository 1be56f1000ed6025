//! A whole node with one keyspace as a simulated process.

use bytes::BytesMut;
use keypact_data::Command;
use keypact_node::{
    DEFAULT, Event, ForwardReply, Node, NodeConfig, NodeOptions, PeerFrame, PeerMessage, Reads, Resolution,
};
use keypact_protocol::{Context, Lsn, NodeId, Wire};
use keypact_resp::{Value, Version};
use keypact_simulator::{
    Applied, ClientId, Counters, Effects, Process, ProcessInput, StartRefused, TraceHash,
};
use keypact_storage::WalOptions;

use crate::clients::WholeNode;
pub use crate::node::disk::NodeDisk;
use crate::node::driver::{Direct, NodeDriver};
use crate::node::operator::Operator;
use crate::node::states::Samples;

/// What a client of the simulation asks: one command.
#[derive(Clone, Debug)]
pub struct NodeRequest {
    /// Its place on the connection, from 0. A connection on which a request is missing or comes twice is broken, as over TCP.
    pub place: u64,
    /// Which of the client's connections, counted over all nodes.
    pub connection: u64,
    /// The command.
    pub command: Command,
}

/// What it is told.
#[derive(Clone, Debug)]
pub struct NodeReply {
    /// As in the request.
    pub connection: u64,
    /// As in the request.
    pub place: u64,
    /// The reply as a client sees it.
    pub value: Value,
}

impl NodeReply {
    /// Adds the reply to a trace hash, in the bytes that a client would receive.
    pub(crate) fn hash(&self, trace: &mut TraceHash) {
        let mut bytes = BytesMut::new();
        self.value.encode(Version::Resp3, &mut bytes);
        trace.add(self.place);
        trace.add_bytes(&bytes);
    }
}

/// What a node in the simulation is started with.
#[derive(Clone, Debug)]
pub struct NodeSetup {
    /// The node's own settings.
    pub node: NodeConfig,
    /// Sizes of its log; small, so that segments are changed and recycled.
    pub wal: WalOptions,
    /// A log of more bytes than this asks its groups to need less of it.
    pub log_long_bytes: u64,
    /// How often an operator acts where the node leads, milliseconds; 0: never.
    pub operator_ms: u64,
}

impl NodeSetup {
    /// Sets how long a follower waits for a leader, and what goes with it.
    pub(crate) fn election_timeout(&mut self, timeout_ms: u64) {
        self.node.election_timeout_ms = timeout_ms;
        self.node.election_jitter_ms = timeout_ms;
        self.node.heartbeat_ms = timeout_ms / 6;
    }
}

/// One whole node.
pub struct NodeProcess {
    driver: NodeDriver,
    damaged: bool,
    /// What its wall clock showed at its last step.
    wall_ms: u64,
    operator: Operator,
    /// A read that returned a key after its expiry time.
    expired_read: Option<String>,
    seen: Seen,
}

// Part of the released API. Only the queued jobs lack it, and a panic consumes a job with all its inputs.
impl core::panic::UnwindSafe for NodeProcess {}

/// What the partition showed whenever no job had it.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) samples: Samples,
    applied_index: u64,
    /// The last applied stamp, without the clock offset.
    pub(crate) stamp_ms: i64,
    is_rebased: bool,
}

impl Seen {
    fn update(&mut self, node: &Node) {
        if !node.replicas().is_lent(DEFAULT) {
            let partition = node.partition();
            self.samples.take(node);
            self.applied_index = partition.applied_index();
            self.stamp_ms =
                partition.applied_stamp_ms().cast_signed() - partition.clock_offset_ms().cast_signed();
            self.is_rebased = partition.clock_offset_ms() > 0;
        }
    }
}

impl std::fmt::Debug for NodeProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.node().id())
    }
}

impl NodeProcess {
    /// The node, to look at.
    #[must_use]
    pub fn node(&self) -> &Node {
        self.driver.node()
    }

    /// What its wall clock showed at its last step, Unix milliseconds.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.wall_ms
    }

    /// Up to where its log is durable.
    #[must_use]
    pub fn durable(&self) -> Lsn {
        self.driver.wal().durable()
    }
}

impl WholeNode for NodeProcess {
    fn node(&self) -> &Node {
        self.driver.node()
    }
}

/// The process's message type is [`PeerMessage`]. Later frames travel encoded, in a reply of generation 0, which no stream uses.
fn wrap(frame: PeerFrame) -> PeerMessage {
    match frame.clone().into_message() {
        Some(PeerMessage::Members { .. }) | None => {
            let mut bytes = Vec::new();
            frame.encode(&mut bytes);
            let resolution = Resolution::Value(Value::bulk(bytes));
            PeerMessage::ForwardReply(ForwardReply {
                life: 0,
                session: 0,
                generation: 0,
                place: 0,
                resolution,
            })
        }
        Some(message) => message,
    }
}

fn unwrap_frame(message: PeerMessage) -> PeerFrame {
    match message {
        PeerMessage::ForwardReply(ForwardReply {
            generation: 0,
            resolution: Resolution::Value(Value::Bulk(bytes)),
            ..
        }) => PeerFrame::decode(bytes).expect("a node can decode what a node encodes"),
        message => message.into(),
    }
}

impl Process for NodeProcess {
    type Config = NodeSetup;
    type Disk = NodeDisk;
    type Message = PeerMessage;
    type Request = NodeRequest;
    type Reply = NodeReply;

    fn start(
        config: &NodeSetup,
        id: NodeId,
        disk: &mut NodeDisk,
        seed: u64,
        context: Context,
        out: &mut Effects<Self>,
    ) -> Result<Self, StartRefused> {
        assert!(config.node.id == id, "a node starts with its own configuration");
        let mut options = NodeOptions::new(config.node.clone());
        options.log_limit_bytes = config.log_long_bytes;
        // Short enough that groups quiesce between operations.
        options.quiesce_after_ms = config.node.election_timeout_ms / 2;
        let mut process = NodeProcess {
            driver: NodeDriver::start(options, config.wal, disk, seed, context, Direct::start)
                .map_err(|why| StartRefused { why })?,
            damaged: disk.is_damaged(),
            expired_read: None,
            seen: Seen::default(),
            wall_ms: context.wall_ms,
            operator: Operator::new(config, seed, context.now_ns),
        };
        process.end_batch(context, out);
        Ok(process)
    }

    fn step(
        &mut self,
        batch: &mut Vec<ProcessInput<Self>>,
        disk: &mut NodeDisk,
        context: Context,
        out: &mut Effects<Self>,
    ) {
        self.damaged = disk.is_damaged();
        self.seen.samples.begin_batch();
        for input in batch.drain(..) {
            match input {
                ProcessInput::Peer { from, message } => {
                    // A stranger asks the operator to let it in.
                    let refused = self.driver.receive(from, unwrap_frame(message), context);
                    if let Some(message) = refused.and_then(PeerFrame::into_message) {
                        self.operator.receive_from_stranger(message);
                    }
                }
                ProcessInput::Client { client, request } => self.client(client, request, context),
                ProcessInput::WakeUp => self.driver.wake(disk, context, |node| self.seen.update(node)),
                ProcessInput::DiskDone { token, ok } => {
                    if self.driver.disk_done(token, ok, disk, context).is_none() {
                        return out.stop("a disk job failed");
                    }
                }
                ProcessInput::Unreachable(peer) => self.driver.step(Event::Unreachable(peer), context),
            }
        }
        self.end_batch(context, out);
    }

    fn connection_of(request: &NodeRequest) -> Option<u64> {
        Some(request.connection)
    }

    fn hash_reply(reply: &NodeReply, trace: &mut TraceHash) {
        reply.hash(trace);
    }

    fn applied(&self) -> Option<Applied> {
        let partition = self.node().partition();
        let known = self.node().raft(DEFAULT).is_some_and(|raft| !raft.membership().members().is_empty());
        known.then(|| Applied { index: partition.applied_index(), digest: partition.state_hash() })
    }

    fn is_at_rest(&self) -> bool {
        !self.node().replicas().is_lent(DEFAULT)
            && self.node().raft(DEFAULT).is_none_or(|raft| raft.last().index <= self.seen.applied_index)
    }

    /// A flipped bit stays flipped. A lost directory counts as replaced once the node votes under its new incarnation.
    fn caught_up(&self) -> bool {
        !self.damaged && self.node().is_settled()
    }

    fn fingerprint(&self) -> u64 {
        let mut hash = TraceHash::default();
        hash.add(self.seen.samples.digest());
        hash.add(self.seen.applied_index);
        hash.add(self.driver.wal().written().0);
        hash.add(self.node().in_flight() as u64);
        for group in keypact_node::GROUPS {
            if let Some(raft) = self.node().raft(group) {
                hash.add(raft.term());
                hash.add(raft.commit_index());
            }
        }
        hash.value()
    }

    fn count(&self, counters: &mut Counters) {
        let node = self.node().counters();
        counters.add("forwarded", node.forwarded);
        counters.add("redirected", node.redirects);
        counters.add("uncertain", node.uncertain);
        counters.add("no-quorum", node.no_quorum);
        counters.add("tick", node.ticks);
        counters.add("idle-tick", node.idle_ticks);
        counters.add("read-after-own-write", node.reads_after_own_write);
        counters.add("wait-for-room", node.waits_for_room);
        counters.add("checkpoint", node.checkpoints);
        counters.add("snapshot-installed", node.snapshots_installed);
        counters.add("log-segments-changed", u64::from(self.driver.wal().segment_count() > 1));
        counters.add("member-step", node.member_steps);
        counters.add("asked-to-join", node.asked_to_join);
        counters.add("lost-folder-readmitted", node.readmitted);
        counters.add("removed-and-knows", u64::from(self.node().is_gone()));
        let is_later_incarnation = self.node().config().incarnation.0 > 1;
        counters.add("votes-in-a-later-life", u64::from(is_later_incarnation && self.node().is_settled()));
        let node = self.node();
        counters.add("upgraded", u64::from(node.options().format == 1 && self.driver.logged("version") > 1));
        counters.add("upgraded-to-newest", self.driver.has_upgraded_to_newest().into());
        counters.add("quiesced", u64::from(node.raft(DEFAULT).is_some_and(|raft| raft.is_quiesced())));
        counters.add("clock-rebased", self.seen.is_rebased.into());
        self.driver.count_jobs(counters);
        self.operator.count(counters);
    }
}

impl NodeProcess {
    pub(crate) fn seen(&self) -> &Seen {
        &self.seen
    }

    pub(crate) fn has_jobs(&self) -> bool {
        self.driver.has_jobs()
    }

    pub(crate) fn expired_read(&self) -> Option<&str> {
        self.expired_read.as_deref()
    }

    /// Executes a request, and notes a `GET` that is answered at once with an expired value.
    fn client(&mut self, client: ClientId, request: NodeRequest, context: Context) {
        let command = request.command.clone();
        let reply = self.driver.engine.execute(client, request, context);
        let has_value = matches!(reply, Some(Value::Bulk(_)));
        let node = self.node();
        let time_ms = node.members().time(context).as_millis() as u64;
        let is_provisional =
            keypact_data::internal::provisional::ProvisionalTime::of(node.partition()).is_some();
        if !has_value || command.spec().name != "get" || is_provisional || node.config().reads == Reads::Stale
        {
            return;
        }
        let expiry = Command::from_parts(&[b"PEXPIRETIME", command.argument(1).unwrap_or_default()])
            .expect("PEXPIRETIME with one key is a valid command");
        if let Value::Integer(at_ms @ 0..) = node.partition().read(0, &expiry)
            && let Some(late_ms @ 1..) = time_ms.checked_sub(at_ms.unsigned_abs())
        {
            self.expired_read = Some(format!(
                "{} answered {command:?} with a value that expired {late_ms} ms ago",
                node.id()
            ));
        }
    }

    fn end_batch(&mut self, context: Context, out: &mut Effects<Self>) {
        self.wall_ms = context.wall_ms;
        // Ending the batch may lend the partition.
        self.seen.update(self.driver.node());
        let must_stop =
            self.operator.act(&mut self.driver.engine.node, context, &mut self.driver.engine.world);
        let is_version_1 = self.node().options().highest_version < 2;
        let plain =
            |frame: PeerFrame| frame.into_message().expect("a version 1 node sends only plain messages");
        self.driver.end_batch(context, if is_version_1 { plain } else { wrap }, out);
        self.seen.update(self.driver.node());
        self.seen.samples.end_batch(self.driver.node());
        if must_stop {
            out.stop("the operator requested a shutdown");
        }
    }
}
