//! Runs a single protocol as a simulated process, with a gate, a typed log and a state machine.

mod host;

use std::fmt;

use keypact_protocol::{
    Context, Delivery, Gate, Input, NodeId, Protocol, ReadLevel, Recover, Refusal, Reply, Request,
    SnapshotInput,
};

use crate::{
    Applied, Checkpoint, ClientId, Counters, Effects, Process, ProcessInput, RecordDisk, Standing,
    StartRefused, StateMachine, TraceHash,
};
use host::{Host, HostOutlet, Job, Pending};

/// The maximum size of a snapshot chunk in bytes. It is small, so that snapshots span several chunks.
const CHUNK_BYTES: usize = 256;

/// A client's request to a [`ProtocolProcess`].
#[derive(Clone, Debug)]
pub struct MachineRequest<M: StateMachine> {
    /// An identifier that the client chooses and the reply echoes.
    pub token: u64,
    /// The write or read to perform.
    pub ask: Ask<M>,
}

/// The operation in a [`MachineRequest`].
#[derive(Clone, Debug)]
pub enum Ask<M: StateMachine> {
    /// Proposes this command for replication.
    Write(M::Command),
    /// Runs this query at the given consistency level.
    Read(M::Query, ReadLevel),
}

/// The reply of a [`ProtocolProcess`] to a client.
#[derive(Clone, PartialEq, Debug)]
pub struct MachineReply<M: StateMachine> {
    /// The token of the request being answered.
    pub token: u64,
    /// The request's result.
    pub outcome: MachineOutcome<M>,
}

/// The result of a [`MachineRequest`].
#[derive(Clone, PartialEq, Debug)]
pub enum MachineOutcome<M: StateMachine> {
    /// The command was applied or the query was run, with this answer.
    Done(M::Answer),
    /// The request was refused for this reason, and had no effect.
    Refused(Refusal),
    /// The command may or may not have been applied.
    Uncertain,
}

/// The configuration of a [`ProtocolProcess`].
#[derive(Clone, Debug)]
pub struct ProcessConfig<C> {
    /// The protocol's own configuration.
    pub protocol: C,
    /// The maximum number of client requests in flight. Further ones are refused as overloaded.
    pub pending_limit: usize,
}

/// A [`Process`] that hosts one instance of protocol `P` and applies its deliveries to state machine `M`.
///
/// It provides timers, checkpoints, snapshot transfer, and the [`Gate`] that holds output until the preceding
/// records are durable.
pub struct ProtocolProcess<P: Protocol, M: StateMachine> {
    protocol: P,
    gate: Gate<P>,
    host: Host<P, M>,
    standing: Option<Standing<P>>,
    now_ns: u64,
}

impl<P: Protocol, M: StateMachine> fmt::Debug for ProtocolProcess<P, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProtocolProcess({}, applied {})", self.host.id, self.host.applied)
    }
}

impl<P: Protocol, M: StateMachine> ProtocolProcess<P, M> {
    /// Returns the protocol instance.
    #[must_use]
    pub fn protocol(&self) -> &P {
        &self.protocol
    }

    /// Returns the state machine.
    #[must_use]
    pub fn machine(&self) -> &M {
        &self.host.machine
    }

    /// Returns the deliveries of the latest step or start, in order, including any that had already been
    /// applied.
    #[must_use]
    pub fn delivered(&self) -> &[Delivery] {
        &self.host.delivered
    }

    /// Returns the index of the last applied command.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.host.applied
    }

    /// Returns the process's monotonic clock at its latest step, in nanoseconds.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        self.now_ns
    }

    /// Returns the gate, so that observers can inspect the output it holds.
    #[must_use]
    pub fn gate(&self) -> &Gate<P> {
        &self.gate
    }
}

impl<P: Protocol, M: StateMachine> Process for ProtocolProcess<P, M>
where
    P::Config: Clone,
{
    type Config = ProcessConfig<P::Config>;
    type Disk = RecordDisk<P>;
    type Message = P::Message;
    type Request = MachineRequest<M>;
    type Reply = MachineReply<M>;

    fn start(
        config: &Self::Config,
        id: NodeId,
        disk: &mut RecordDisk<P>,
        seed: u64,
        context: Context,
        out: &mut Effects<Self>,
    ) -> Result<Self, StartRefused> {
        let refused = |why: String| StartRefused { why };
        disk.open(seed);
        let checkpoint = disk.checkpoint().cloned();
        let (machine, applied) = match &checkpoint {
            None => (M::default(), 0),
            Some(kept) => {
                (M::load(kept.state.clone()).map_err(|error| refused(error.to_string()))?, kept.applied)
            }
        };
        let meta = checkpoint.map(|kept: Checkpoint| kept.meta);
        let mut recovery =
            P::begin(config.protocol.clone(), meta, seed).map_err(|e| refused(e.to_string()))?;
        for (lsn, record) in disk.records() {
            recovery.replay(lsn, record.clone()).map_err(|error| refused(error.to_string()))?;
        }
        let mut process = ProtocolProcess {
            protocol: recovery.finish(),
            gate: Gate::new(disk.durable()),
            host: Host::new(id, machine, applied, config.pending_limit),
            standing: disk.standing(),
            now_ns: context.now_ns,
        };
        process.handle(Input::Start, context, disk, out);
        process.end_batch(context, disk, out);
        Ok(process)
    }

    fn step(
        &mut self,
        batch: &mut Vec<ProcessInput<Self>>,
        disk: &mut RecordDisk<P>,
        context: Context,
        out: &mut Effects<Self>,
    ) {
        self.host.delivered.clear();
        self.now_ns = context.now_ns;
        for input in batch.drain(..) {
            match input {
                ProcessInput::Peer { from, message } => {
                    self.handle(Input::Message { from, message }, context, disk, out);
                }
                ProcessInput::Client { client, request } => self.ask(client, request, context, disk, out),
                // `end_batch` fires the due timers after every batch.
                ProcessInput::WakeUp => self.host.woken(),
                ProcessInput::DiskDone { token, ok } => {
                    if !ok {
                        // A failed fsync is never retried, because the disk's contents are unknown.
                        out.stop("a disk job failed");
                        return;
                    }
                    self.disk_done(token, context, disk, out);
                }
                ProcessInput::Unreachable(peer) => {
                    self.handle(Input::Unreachable(peer), context, disk, out);
                }
            }
        }
        self.end_batch(context, disk, out);
    }

    fn applied(&self) -> Option<Applied> {
        let takes_part = self.standing.is_none_or(|standing| (standing.takes_part)(&self.protocol));
        takes_part.then(|| self.host.machine.compared(self.host.applied))
    }

    fn caught_up(&self) -> bool {
        self.standing.is_none_or(|standing| (standing.caught_up)(&self.protocol))
    }

    fn fingerprint(&self) -> u64 {
        let mut hash = TraceHash::default();
        hash.add(self.host.applied);
        hash.add(self.host.machine.digest());
        hash.add(self.gate.held_len() as u64 | (self.host.appended.0 << 20));
        hash.value()
    }

    fn count(&self, counters: &mut Counters) {
        self.host.count(counters);
    }
}

impl<P: Protocol, M: StateMachine> ProtocolProcess<P, M>
where
    P::Config: Clone,
{
    fn handle(
        &mut self,
        input: Input<P>,
        context: Context,
        disk: &mut RecordDisk<P>,
        out: &mut Effects<Self>,
    ) {
        let mut outlet = HostOutlet { host: &mut self.host, disk, out };
        self.protocol.handle(input, context, &mut self.gate.sink(&mut outlet));
    }

    /// Fires due timers, flushes the protocol and checks its invariants, then starts disk jobs and answers
    /// ready reads.
    fn end_batch(&mut self, context: Context, disk: &mut RecordDisk<P>, out: &mut Effects<Self>) {
        while let Some(timer) = self.host.take_due(context.now_ns) {
            self.handle(Input::Timer(timer), context, disk, out);
        }
        self.host.clear_fired_timers();
        let mut outlet = HostOutlet { host: &mut self.host, disk, out };
        self.protocol.flush(context, &mut self.gate.sink(&mut outlet));
        self.protocol.assert_invariants();
        let mut outlet = HostOutlet { host: &mut self.host, disk, out };
        outlet.begin_checkpoint(!self.gate.holds_delivery());
        outlet.begin_sync();
        outlet.answer_reads();
        self.host.set_wake(out);
    }

    fn ask(
        &mut self,
        client: ClientId,
        request: MachineRequest<M>,
        context: Context,
        disk: &mut RecordDisk<P>,
        out: &mut Effects<Self>,
    ) {
        let MachineRequest { token, ask } = request;
        if self.host.is_full() {
            let outcome = MachineOutcome::Refused(Refusal::Overloaded);
            return out.reply(client, MachineReply { token, outcome });
        }
        let request = match ask {
            Ask::Write(command) => {
                let id = self.host.admit(Pending { client, token, query: None });
                Request::Propose { id, command: self.host.draft(&command) }
            }
            Ask::Read(query, level) => {
                let key = M::key_of(&query);
                let id = self.host.admit(Pending { client, token, query: Some(query) });
                match key {
                    Some(key) => Request::ReadKey { id, level, key },
                    None => Request::Read { id, level },
                }
            }
        };
        self.handle(Input::Request(request), context, disk, out);
    }

    fn disk_done(&mut self, token: u64, context: Context, disk: &mut RecordDisk<P>, out: &mut Effects<Self>) {
        let answer = match Job::from_token(token) {
            Job::LogSync => {
                let lsn = self.host.synced(disk);
                let mut outlet = HostOutlet { host: &mut self.host, disk, out };
                self.gate.release(lsn, &mut outlet);
                return self.handle(Input::Durable(lsn), context, disk, out);
            }
            Job::Checkpoint => self.host.checkpoint_written(disk),
            Job::Install => self.host.installed(disk),
            Job::Taken(chunk) => SnapshotInput::Taken { chunk },
            Job::Read => self.host.read_done(disk),
        };
        self.handle(Input::Snapshot(answer), context, disk, out);
    }
}

/// Returns the client's outcome for a protocol reply, or `None` for a read that must still be run.
fn outcome_of<M: StateMachine>(reply: Reply) -> Option<MachineOutcome<M>> {
    match reply {
        Reply::ReadFrom { .. } => None,
        Reply::Refused { why, .. } => Some(MachineOutcome::Refused(why)),
        Reply::Uncertain { .. } => Some(MachineOutcome::Uncertain),
    }
}
