//! The interface between a simulated process and the world.

use std::fmt::{self, Debug};

use keypact_protocol::{Context, GroupId, NodeId, Wire};

use crate::{Counters, Random, TraceHash};

/// The system under test on one node: a whole server, or a single protocol ([`crate::ProtocolProcess`]). It
/// consumes batches of inputs and writes [`Effects`].
///
/// It must use no clock, randomness or threads other than what it is given. Only its [`Disk`] survives a
/// crash. Each start begins a new *incarnation*.
pub trait Process: Sized {
    /// The configuration passed to every incarnation.
    type Config: Clone;
    /// The state that survives a crash. The world owns it.
    type Disk: Disk;
    /// A message between processes.
    type Message: Clone + Debug + Wire;
    /// A client's request. It must carry whatever identifier matches it with its reply.
    type Request: Clone + Debug;
    /// A reply to a client.
    type Reply: Clone + Debug;

    /// Starts an incarnation by recovering from `disk`. Each incarnation gets a fresh `seed`.
    ///
    /// # Errors
    /// [`StartRefused`] if the disk cannot be trusted. The node then stays down, which is a violation unless
    /// the world damaged that disk.
    fn start(
        config: &Self::Config,
        id: NodeId,
        disk: &mut Self::Disk,
        seed: u64,
        context: Context,
        out: &mut Effects<Self>,
    ) -> Result<Self, StartRefused>;

    /// Handles all inputs since the last step, and must leave `batch` empty. They are in arrival order,
    /// except that client requests may come first after a pause. `context` was sampled after the batch was
    /// collected.
    fn step(
        &mut self,
        batch: &mut Vec<ProcessInput<Self>>,
        disk: &mut Self::Disk,
        context: Context,
        out: &mut Effects<Self>,
    );

    /// Returns the client connection that carries `request`. Requests on one connection arrive in order, as
    /// over TCP; with `None` they may be reordered. A client's connection numbers to a node must not
    /// decrease.
    fn connection_of(request: &Self::Request) -> Option<u64> {
        let _ = request;
        None
    }

    /// Returns the applied index and state digest, which must be equal on all processes after the faults end.
    /// `None` excludes this process from that check.
    fn applied(&self) -> Option<Applied> {
        None
    }

    /// Like [`Process::applied`], for a process with replicas of several groups. Replicas are compared within
    /// each group.
    fn applied_by_group(&self) -> Vec<(GroupId, Applied)> {
        self.applied().map(|applied| (GroupId(0), applied)).into_iter().collect()
    }

    /// Returns whether the process has applied every entry that it stores. Convergence waits for this,
    /// because after restarts all states can be equal and still lack a committed entry.
    fn is_at_rest(&self) -> bool {
        true
    }

    /// Checks what must hold eventually. The liveness phase waits for it.
    ///
    /// # Errors
    /// The property that does not hold yet.
    #[doc(hidden)]
    fn check_settled(&self) -> Result<(), crate::Violation> {
        Ok(())
    }

    /// Returns whether the process has recovered everything that its damaged disk lost. Until then, it counts
    /// towards the minority of disks that may be damaged.
    fn caught_up(&self) -> bool {
        true
    }

    /// Returns lines that describe the process's state, printed at the end of a trace.
    fn describe(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns a cheap digest of the state, which is added to the trace hash after every step.
    fn fingerprint(&self) -> u64 {
        0
    }

    /// Adds the contents of a reply to the trace hash. The default hashes its `Debug` form.
    #[doc(hidden)]
    fn hash_reply(reply: &Self::Reply, trace: &mut TraceHash) {
        trace.add_bytes(format!("{reply:?}").as_bytes());
    }

    /// Adds this incarnation's coverage counts to `counters`. Called once, when the incarnation ends.
    fn count(&self, counters: &mut Counters) {
        let _ = counters;
    }
}

/// A replica's progress and state digest, compared across processes to check convergence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Applied {
    /// The index of the last applied command.
    pub index: u64,
    /// A digest of the state after that command. Equal states have equal digests.
    pub digest: u64,
}

/// The error of a process that refuses to start, typically because its disk is corrupt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StartRefused {
    /// A readable reason.
    pub why: String,
}

impl fmt::Display for StartRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "refused to start: {}", self.why)
    }
}

impl std::error::Error for StartRefused {}

/// An input to [`Process::step`].
#[derive(Clone, Debug)]
pub enum ProcessInput<P: Process> {
    /// A message from a peer.
    Peer {
        /// The sender.
        from: NodeId,
        /// The message received.
        message: P::Message,
    },
    /// A request from a client.
    Client {
        /// The client to reply to.
        client: ClientId,
        /// The request received.
        request: P::Request,
    },
    /// The wake-up set with [`Effects::wake_at`] is due.
    WakeUp,
    /// A disk job has completed.
    DiskDone {
        /// The token that was passed to [`Effects::disk`].
        token: u64,
        /// Whether the job succeeded. If not, the process must call [`Effects::stop`], because a failed fsync
        /// must never be retried.
        ok: bool,
    },
    /// A hint that this peer is down, like a reset connection. It may be wrong, late or missing.
    Unreachable(NodeId),
}

/// A simulated client's number, from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ClientId(pub u32);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{}", self.0)
    }
}

/// The traffic class of a message. Each class has its own connection between two nodes, with independent
/// ordering and failures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Traffic {
    /// Small, urgent messages, such as votes, heartbeats and acknowledgements.
    Control,
    /// Large messages, such as log entries and snapshots.
    Bulk,
}

/// The kind and size of a disk job, which determine how long it takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskWork {
    /// Appends to the log and syncs it.
    LogSync {
        /// The number of bytes written.
        bytes: u64,
    },
    /// Writes a checkpoint and syncs it.
    Checkpoint {
        /// The number of bytes written.
        bytes: u64,
    },
    /// Reads from the disk. A read never fails.
    Read {
        /// The number of bytes read.
        bytes: u64,
    },
}

impl DiskWork {
    /// Returns the number of bytes that the job reads or writes.
    #[must_use]
    pub fn bytes(self) -> u64 {
        match self {
            DiskWork::LogSync { bytes } | DiskWork::Checkpoint { bytes } | DiskWork::Read { bytes } => bytes,
        }
    }
}

/// Collects a process's outputs during a start or a step. The world executes them afterwards.
#[derive(Debug)]
pub struct Effects<P: Process> {
    pub(crate) log_lines: Vec<String>,
    pub(crate) sends: Vec<(NodeId, Traffic, P::Message)>,
    pub(crate) replies: Vec<(ClientId, P::Reply)>,
    pub(crate) jobs: Vec<(u64, DiskWork)>,
    pub(crate) wake_at_ns: Option<u64>,
    pub(crate) stop: Option<&'static str>,
    /// The units of work done, each costing [`crate::Costs::work_ns`].
    pub(crate) worked: u64,
}

impl<P: Process> Default for Effects<P> {
    fn default() -> Self {
        Effects {
            log_lines: Vec::new(),
            sends: Vec::new(),
            replies: Vec::new(),
            jobs: Vec::new(),
            wake_at_ns: None,
            stop: None,
            worked: 0,
        }
    }
}

impl<P: Process> Effects<P> {
    /// Adds a line to the printed trace, if there is one. It does not affect the trace hash.
    pub fn log(&mut self, line: String) {
        self.log_lines.push(line);
    }

    /// Sends `message` to peer `to` on the connection for `traffic`. A process must not send to itself.
    #[inline]
    pub fn send(&mut self, to: NodeId, traffic: Traffic, message: P::Message) {
        self.sends.push((to, traffic, message));
    }

    /// Sends `reply` to `client`. It may be delayed or lost.
    #[inline]
    pub fn reply(&mut self, client: ClientId, reply: P::Reply) {
        self.replies.push((client, reply));
    }

    /// Starts a disk job. [`ProcessInput::DiskDone`] returns `token` when it completes, unless the process
    /// crashes first. Several jobs may be in flight, and may complete in any order.
    pub fn disk(&mut self, token: u64, work: DiskWork) {
        self.jobs.push((token, work));
    }

    /// Sets the process's single wake-up to `local_ns` on its own monotonic clock, replacing any earlier one.
    /// `u64::MAX` cancels it.
    pub fn wake_at(&mut self, local_ns: u64) {
        self.wake_at_ns = Some(local_ns);
    }

    /// Charges the process for `units` applied commands or answered reads, at [`crate::Costs::work_ns`] each.
    pub fn worked(&mut self, units: u64) {
        self.worked += units;
    }

    /// Stops the process after this step, for example on a disk error. The world treats it as a crash and
    /// restarts it later.
    pub fn stop(&mut self, why: &'static str) {
        self.stop = Some(why);
    }
}

/// How much unsynced data a crash loses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// None, as when the process is killed but the machine keeps running.
    Nothing,
    /// All of it, as in a power failure.
    Unsynced,
    /// A random part, which may leave a torn record.
    Part,
}

/// A disk failure other than the loss of unsynced writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskDamage {
    /// A bit of durable data is flipped.
    BitRot,
    /// A write lands at the wrong location.
    MisdirectedWrite,
    /// The disk has no free space until [`Disk::heal`].
    Full,
    /// All data is lost. The process crashes and restarts with an empty data directory.
    Lost,
}

/// A node's simulated storage, which survives crashes of its process.
pub trait Disk {
    /// Applies a crash, discarding unsynced data according to `loss`.
    fn crash(&mut self, loss: Loss, random: &mut Random);

    /// Applies `damage` and returns `true`. Returns `false`, changing nothing, if this disk does not model
    /// it, which is the default.
    fn damage(&mut self, damage: DiskDamage, random: &mut Random) -> bool {
        let _ = (damage, random);
        false
    }

    /// Ends temporary damage, that is, [`DiskDamage::Full`].
    fn heal(&mut self) {}
}
