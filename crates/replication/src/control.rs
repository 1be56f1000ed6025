//! What the leader-follower and chain controllers share: desired membership, decisions, and the frames exchanged with managed replicas.
//!
//! A controller is a deterministic state machine that runs on the catalog's leader. Its driver must make the
//! controller's state durable before sending the orders that follow from it, and must never run two
//! controllers of one group at the same time.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{
    DecodeError, Delivery, Lsn, NodeId, Protocol, Recover, RecoveryError, Reply, Sink, SnapshotChunk,
    SnapshotRead, Wire,
};
use serde::{Deserialize, Serialize};

/// The duration of a lease and the clock drift it tolerates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    pub(crate) duration_ns: u64,
    drift_bound_ppm: u64,
    /// When the last lease of an earlier, longer duration has expired.
    longer_until_ns: u64,
    /// The longest grant. The controller still waits for the whole duration, so a lower limit causes no failover.
    pub(crate) grant_limit_ns: u64,
}

impl Lease {
    /// A lease of `duration_ns`, where one clock runs at most `drift_bound_ppm` parts per million faster than another.
    #[must_use]
    pub fn new(duration_ns: u64, drift_bound_ppm: u64) -> Lease {
        Lease { duration_ns, drift_bound_ppm, longer_until_ns: 0, grant_limit_ns: u64::MAX }
    }

    /// The duration that a grant states.
    pub(crate) fn grant_ns(self) -> u64 {
        self.duration_ns.min(self.grant_limit_ns)
    }

    /// Changes the duration of later grants. Those made until `now_ns` keep theirs.
    pub(crate) fn resize(&mut self, duration_ns: u64, now_ns: u64) {
        let granted_until_ns = self.expiry_ns(now_ns);
        if duration_ns < self.duration_ns {
            self.longer_until_ns = granted_until_ns;
        }
        self.duration_ns = duration_ns;
        assert!(self.expiry_ns(now_ns) >= granted_until_ns, "no grant is cut short");
    }

    /// When a lease granted at `granted_ns` has expired on every clock.
    pub(crate) fn expiry_ns(self, granted_ns: u64) -> u64 {
        let margin_ns = self.duration_ns / 1_000_000 * self.drift_bound_ppm;
        (granted_ns + self.duration_ns + margin_ns + 1).max(self.longer_until_ns)
    }
}

/// Where a replica is in a membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Phase {
    /// The replica must catch up before any other is removed.
    Joining,
    /// The replica is a current member and remains one.
    Active,
    /// The replica is removed once all joining replicas have caught up.
    Leaving,
}

/// One replica of the desired membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placement {
    pub(crate) node: NodeId,
    pub(crate) generation: u64,
    pub(crate) phase: Phase,
}

impl Placement {
    /// The replica on `node`. A replica that starts with empty storage needs a `generation` that the node has not had in this group.
    #[must_use]
    pub fn new(node: NodeId, generation: u64, phase: Phase) -> Placement {
        Placement { node, generation, phase }
    }

    pub(crate) fn stays(&self) -> bool {
        self.phase != Phase::Leaving
    }
}

/// The output of one controller step.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Decisions<M> {
    /// The controller's state changed. It must be durable before these or any later orders are sent.
    pub save: bool,
    /// Frames for replicas. They may be lost, duplicated or reordered.
    pub orders: Vec<(NodeId, Frame<M>)>,
}

impl<M> Default for Decisions<M> {
    fn default() -> Self {
        Decisions { save: false, orders: Vec::new() }
    }
}

impl<M> Decisions<M> {
    pub(crate) fn send(&mut self, to: NodeId, message: M) {
        self.orders.push((to, Frame::from(message)));
    }

    pub(crate) fn signal(&mut self, to: NodeId, epoch: u64, signal: Signal) {
        self.orders.push((to, Frame::signal(epoch, signal)));
    }
}

/// Why a manual failover was not started. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FailoverError {
    /// The requested node is not a replica that has caught up and stays in the group.
    NotInSync(NodeId),
    /// No other replica has caught up.
    NoCandidate,
    /// The group has no leader, and the replicas that can be reached may lack acknowledged writes.
    WouldLoseWrites,
}

impl core::fmt::Display for FailoverError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            FailoverError::NotInSync(node) => write!(f, "node {} has no replica that is in sync", node.0),
            FailoverError::NoCandidate => f.write_str("no other replica is in sync"),
            FailoverError::WouldLoseWrites => {
                f.write_str("the reachable replicas may lack acknowledged writes")
            }
        }
    }
}

impl core::error::Error for FailoverError {}

/// Management messages between a controller and a replica. The order of the variants is part of the wire
/// format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Signal {
    /// Replica to controller: requests the current assignment.
    Hello,
    /// Controller to replica: a leader-follower assignment, with the epoch's configuration. `after` is the
    /// (index, epoch) at which the epoch's initial log ends.
    Configure { leader: u64, after: (u64, u64), members: Vec<u64>, acks: usize },
    /// Leader to controller: these members have caught up.
    Progress { synced: Vec<u64> },
    /// Controller to replica: stop accepting writes, finish those in flight, and let `successor` catch up.
    Drain { successor: Option<u64> },
    /// Replica to controller: no write is in flight. A chain member has also given up its lease for this
    /// epoch.
    Drained,
    /// Replica to controller: the replica's node is shutting down.
    Stopping,
    /// Chain member to controller: its successor, `node`, does not answer.
    Suspect { node: u64 },
    /// Controller to replica: the same as `Configure`, for an epoch in which some of the members are learners.
    ConfigureLearners { leader: u64, after: (u64, u64), members: Vec<u64>, acks: usize, learners: Vec<u64> },
}

/// The kinds of [`Frame`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Content<M> {
    /// `intact` is false from the sender's restart until it has caught up.
    Message {
        message: M,
        intact: bool,
    },
    Signal {
        epoch: u64,
        signal: Signal,
    },
    /// A follower's reply to an append. It knows that the entries up to `commit` are committed, as far as its log matches.
    Reply {
        message: M,
        commit: u64,
    },
}

/// A protocol message or a management signal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame<M>(pub(crate) Content<M>);

impl<M> Frame<M> {
    pub(crate) fn signal(epoch: u64, signal: Signal) -> Frame<M> {
        Frame(Content::Signal { epoch, signal })
    }

    /// The protocol message, unless this is a management signal.
    #[must_use]
    pub fn message(&self) -> Option<&M> {
        match &self.0 {
            Content::Message { message, .. } | Content::Reply { message, .. } => Some(message),
            Content::Signal { .. } => None,
        }
    }

    /// Whether this is a management signal that a controller sends.
    #[must_use]
    pub fn is_controller_signal(&self) -> bool {
        let Content::Signal { signal, .. } = &self.0 else { return false };
        matches!(signal, Signal::Configure { .. } | Signal::ConfigureLearners { .. } | Signal::Drain { .. })
    }
}

impl<M> From<M> for Frame<M> {
    fn from(message: M) -> Frame<M> {
        Frame(Content::Message { message, intact: true })
    }
}

const TAG_RESTARTED: u8 = 0;
const TAG_INTACT: u8 = 1;
const TAG_SIGNAL: u8 = 2;
const TAG_REPLY: u8 = 3;

impl<M: Wire> Wire for Frame<M> {
    fn encode(&self, out: &mut Vec<u8>) {
        match &self.0 {
            Content::Message { message, intact } => {
                out.push(if *intact { TAG_INTACT } else { TAG_RESTARTED });
                message.encode(out);
            }
            Content::Reply { message, commit } => {
                out.push(TAG_REPLY);
                out.extend_from_slice(&commit.to_le_bytes());
                message.encode(out);
            }
            Content::Signal { epoch, signal } => {
                out.push(TAG_SIGNAL);
                postcard::to_extend(&(epoch, signal), out).expect("a vector can grow");
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Frame<M>, DecodeError> {
        match bytes.first().copied() {
            Some(tag @ (TAG_RESTARTED | TAG_INTACT)) => Ok(Frame(Content::Message {
                message: M::decode(bytes.slice(1..))?,
                intact: tag == TAG_INTACT,
            })),
            Some(TAG_REPLY) => {
                let commit = bytes[1..].first_chunk().ok_or(DecodeError::new("a commit index"))?;
                let message = M::decode(bytes.slice(1 + commit.len()..))?;
                Ok(Frame(Content::Reply { message, commit: u64::from_le_bytes(*commit) }))
            }
            Some(TAG_SIGNAL) => match postcard::take_from_bytes::<(u64, Signal)>(&bytes[1..]) {
                Ok(((epoch, signal), [])) if epoch < 1 << 62 => Ok(Frame::signal(epoch, signal)),
                _ => Err(DecodeError::new("a management signal")),
            },
            _ => Err(DecodeError::new("a replication frame's tag")),
        }
    }
}

/// The next multiple of `period_ns`. Timers of all groups on a node then fire together, so their messages can share a packet.
pub(crate) fn aligned(now_ns: u64, period_ns: u64) -> u64 {
    (now_ns / period_ns + 1) * period_ns
}

/// Recovery of the managed replica `W`, which wraps the protocol `P` and takes the settings `S`.
pub struct Recovering<P: Protocol, S, W> {
    pub(crate) inner: P::Recovery,
    pub(crate) settings: S,
    pub(crate) wrap: fn(P, S) -> W,
}

#[doc(hidden)]
impl<P: Protocol, S, W> Recovering<P, S, W> {
    /// The recovery of the wrapped protocol.
    pub fn inner(&self) -> &P::Recovery {
        &self.inner
    }

    /// The same, for compacting its log.
    pub fn inner_mut(&mut self) -> &mut P::Recovery {
        &mut self.inner
    }
}

impl<P: Protocol, S, W: Protocol<Record = P::Record>> Recover<W> for Recovering<P, S, W> {
    fn replay(&mut self, lsn: Lsn, record: P::Record) -> Result<(), RecoveryError> {
        self.inner.replay(lsn, record)
    }

    fn finish(self) -> W {
        (self.wrap)(self.inner.finish(), self.settings)
    }
}

/// Passes a protocol's effects to the sink of its managed wrapper `W`.
pub(crate) struct Framing<'a, W, S> {
    out: &'a mut S,
    intact: bool,
    /// The leader whose append is being answered, and its commit index.
    reply: Option<(NodeId, u64)>,
    wrapper: core::marker::PhantomData<W>,
}

impl<'a, W: Protocol, S: Sink<W>> Framing<'a, W, S> {
    pub(crate) fn new(out: &'a mut S, intact: bool) -> Self {
        Framing { out, intact, reply: None, wrapper: core::marker::PhantomData }
    }

    /// The same, but messages to `leader` carry this commit index.
    #[cfg(feature = "leader-follower")]
    pub(crate) fn replying(self, leader: NodeId, commit: u64) -> Self {
        Framing { reply: Some((leader, commit)), ..self }
    }

    fn frame<M>(&self, to: NodeId, message: M) -> Frame<M> {
        match self.reply {
            Some((leader, commit)) if leader == to => Frame(Content::Reply { message, commit }),
            _ => Frame(Content::Message { message, intact: self.intact }),
        }
    }
}

impl<P, W, S> Sink<P> for Framing<'_, W, S>
where
    P: Protocol,
    W: Protocol<Message = Frame<P::Message>, Record = P::Record, Timer = P::Timer>,
    S: Sink<W>,
{
    fn append(&mut self, record: P::Record) -> Lsn {
        self.out.append(record)
    }

    fn send(&mut self, to: NodeId, message: P::Message) {
        self.out.send(to, self.frame(to, message));
    }

    fn send_early(&mut self, to: NodeId, message: P::Message) {
        self.out.send_early(to, self.frame(to, message));
    }

    fn reply(&mut self, reply: Reply) {
        self.out.reply(reply);
    }

    fn reply_early(&mut self, reply: Reply) {
        self.out.reply_early(reply);
    }

    fn deliver(&mut self, delivery: Delivery) {
        self.out.deliver(delivery);
    }

    fn deliver_early(&mut self, delivery: Delivery) {
        self.out.deliver_early(delivery);
    }

    fn set_timer(&mut self, timer: P::Timer, at_ns: u64) {
        self.out.set_timer(timer, at_ns);
    }

    fn cancel_timer(&mut self, timer: P::Timer) {
        self.out.cancel_timer(timer);
    }

    fn checkpoint(&mut self, meta: Bytes) {
        self.out.checkpoint(meta);
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        self.out.drop_log_before(lsn);
    }

    fn snapshot_out(&mut self, read: SnapshotRead) {
        self.out.snapshot_out(read);
    }

    fn snapshot_in(&mut self, chunk: SnapshotChunk) {
        self.out.snapshot_in(chunk);
    }
}
