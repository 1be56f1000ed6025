//! The event loop of one member.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::{Buf, Bytes};
use keypact_protocol::{
    Context, Draft, Gate, Input, NodeId, Protocol, Recover, Reply, Request, RequestId, SnapshotChunk,
    SnapshotInput, SnapshotRead, Wire,
};
use keypact_storage::{FileDisk, Folder, Recovered, Wal, WalOptions};

use crate::checkpoints::CheckpointStore;
use crate::host::{AppliedMachine, DiskJob, Host, PROTOCOL_FRAME};
use crate::transport::{Incoming, Transport};
use crate::{Error, Member, StateMachine, random};

const INBOX_FRAMES: usize = 256;
const SEGMENT_BYTES: u64 = 4 << 20;
/// How much of the next log segment is preallocated per batch.
const PREPARE_BYTES: u64 = 256 << 10;
const APPLICATION_FRAME: u8 = 1;

/// What [`Driver::poll`] reports.
#[derive(Debug)]
#[non_exhaustive]
pub enum Event<P: Protocol, O> {
    /// An entry was applied.
    Applied {
        /// Its position in the group's order.
        index: u64,
        /// The local proposal that it completes.
        request: Option<RequestId>,
        /// `None` for an empty entry, which the state machine does not see.
        output: Option<O>,
    },
    /// The result of a read, or of a failed proposal.
    Reply(Reply),
    /// A message for a node that is not a peer, such as the controller of a chain.
    Unrouted {
        /// The addressee.
        to: NodeId,
        /// The message.
        message: P::Message,
    },
    /// A peer called [`Driver::send`].
    Received {
        /// The peer.
        from: NodeId,
        /// What it sent.
        bytes: Bytes,
    },
}

/// Runs one member of any protocol, as long as [`Driver::poll`] is called. Dropping it is like a crash.
pub struct Driver<P: Protocol, M: StateMachine = ()> {
    protocol: P,
    gate: Gate<P>,
    host: Host<P, M>,
    checkpoints: CheckpointStore,
    /// The chunks received so far of a peer's snapshot.
    incoming_image: Vec<u8>,
    inputs: VecDeque<Input<P>>,
    inbox: Receiver<Incoming>,
    waker: SyncSender<Incoming>,
    started: Instant,
    last_request: u64,
    stopped: bool,
}

fn open_directory(member: &Member) -> Result<Folder<FileDisk>, Error> {
    let identity = format!("member {} of {}", member.id.0, member.addresses.len());
    if !member.addresses.contains_key(&member.id) {
        return Err(Error::Config(format!("there is no {identity}; IDs start at 1")));
    }
    let mut folder = Folder::open(FileDisk::open(&member.directory)?)?;
    match folder.identity() {
        None => folder.write_identity(identity.as_bytes())?,
        Some(found) if found == identity => {}
        Some(_) => {
            return Err(Error::Config(format!(
                "{} does not belong to {identity}",
                member.directory.display()
            )));
        }
    }
    Ok(folder)
}

impl<P: Protocol, M: StateMachine> Driver<P, M> {
    /// Recovers the member from its directory, creating it if necessary, and starts listening.
    ///
    /// # Errors
    /// [`Error`] if the address is in use, or the directory is locked, damaged or another member's.
    pub fn open(member: &Member, config: P::Config, machine: M) -> Result<Self, Error> {
        let folder = open_directory(member)?;
        let had_log = folder.expect_log()?;
        let checkpoints = CheckpointStore::open(folder.disk().clone())?;
        let mut state = AppliedMachine { machine, applied: 0 };
        if let Some(checkpoint) = &checkpoints.newest {
            state.restore(&checkpoint.image()?)?;
        }
        let meta = checkpoints.newest.as_ref().map(|checkpoint| checkpoint.meta.clone());
        let mut recovery = P::begin(config, meta, random())?;
        let options =
            WalOptions { segment_bytes: SEGMENT_BYTES, seed: random(), had_log, ..Default::default() };
        let mut records = Vec::new();
        let Recovered { wal, appender, .. } =
            Wal::recover(folder.disk().clone(), options, |record| records.push(record))?;
        folder.log_was_made()?;
        for record in records {
            recovery.replay(record.lsn, P::Record::decode(record.body)?)?;
        }
        let (waker, inbox) = mpsc::sync_channel(INBOX_FRAMES);
        let transport = Transport::start(member, waker.clone())?;
        let (timers, jobs, events) = (BTreeMap::new(), VecDeque::new(), Vec::new());
        Ok(Driver {
            protocol: recovery.finish(),
            gate: Gate::new(wal.durable()),
            host: Host { state, wal, appender, transport, timers, jobs, events },
            checkpoints,
            incoming_image: Vec::new(),
            inputs: VecDeque::from([Input::Start]),
            inbox,
            waker,
            started: Instant::now(),
            last_request: 0,
            stopped: false,
        })
    }

    /// The protocol instance.
    pub fn protocol(&self) -> &P {
        &self.protocol
    }

    /// The protocol instance, for its own settings.
    pub fn protocol_mut(&mut self) -> &mut P {
        &mut self.protocol
    }

    /// The local state, which may lag behind the group's.
    pub fn machine(&self) -> &M {
        &self.host.state.machine
    }

    /// The index of the last entry in the local state.
    pub fn applied(&self) -> u64 {
        self.host.state.applied
    }

    /// The size of the newest checkpoint.
    pub fn checkpoint_bytes(&self) -> u64 {
        self.checkpoints.newest.as_ref().map_or(0, |checkpoint| checkpoint.len_bytes())
    }

    pub(crate) fn waker(&self) -> SyncSender<Incoming> {
        self.waker.clone()
    }

    /// Queues an input for the next poll.
    pub fn input(&mut self, input: Input<P>) {
        self.inputs.push_back(input);
    }

    /// Queues a request under a fresh ID, which a later [`Event`] carries.
    pub fn request(&mut self, request: impl FnOnce(RequestId) -> Request) -> RequestId {
        self.last_request += 1;
        let id = RequestId(self.last_request);
        self.input(Input::Request(request(id)));
        id
    }

    /// Queues a proposal.
    pub fn propose(&mut self, command: &[u8]) -> RequestId {
        self.request(|id| Request::Propose { id, command: Draft::copy_of(command) })
    }

    /// Sends the application's own bytes to a peer. They arrive at most once.
    pub fn send(&self, to: NodeId, bytes: &[u8]) {
        self.host.transport.send(to, APPLICATION_FRAME, |out| out.extend_from_slice(bytes));
    }

    /// Waits up to `timeout` for input, runs one batch and syncs its records.
    ///
    /// # Errors
    /// Any [`Error`] is final: drop the driver and open it again.
    pub fn poll(&mut self, timeout: Duration) -> Result<Vec<Event<P, M::Output>>, Error> {
        // Stays set if anything below fails.
        if std::mem::replace(&mut self.stopped, true) {
            return Err(Error::Stopped);
        }
        self.receive(timeout);
        if self.checkpoints.is_written() {
            self.finish_checkpoint()?;
        }
        let wall_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let context = Context { now_ns: self.started.elapsed().as_nanos() as u64, wall_ms };
        self.handle_inputs(context)?;
        // After the messages, which may have postponed them.
        let due = self.host.timers.extract_if(.., |_, at_ns| *at_ns <= context.now_ns);
        self.inputs.extend(due.map(|(timer, _)| Input::Timer(timer)));
        self.handle_inputs(context)?;
        self.protocol.flush(context, &mut self.gate.sink(&mut self.host));
        self.protocol.assert_invariants();
        self.run_disk_jobs()?;
        self.sync()?;
        self.host.wal.prepare_while_busy(PREPARE_BYTES)?;
        self.stopped = false;
        Ok(std::mem::take(&mut self.host.events))
    }

    fn receive(&mut self, timeout: Duration) {
        let next_ns = if self.inputs.is_empty() { self.host.timers.values().copied().min() } else { Some(0) };
        let until_next =
            Duration::from_nanos(next_ns.unwrap_or(u64::MAX)).saturating_sub(self.started.elapsed());
        let first = self.inbox.recv_timeout(timeout.min(until_next));
        for incoming in first.into_iter().chain(self.inbox.try_iter().take(INBOX_FRAMES)) {
            match incoming {
                Incoming::Frame(from, mut bytes) => {
                    if bytes.try_get_u8() != Ok(PROTOCOL_FRAME) {
                        self.host.events.push(Event::Received { from, bytes });
                    } else if let Ok(message) = P::Message::decode(bytes) {
                        self.inputs.push_back(Input::Message { from, message });
                    }
                }
                Incoming::Closed(peer) => self.inputs.push_back(Input::Unreachable(peer)),
                Incoming::Wake => {}
            }
        }
    }

    fn handle_inputs(&mut self, context: Context) -> Result<(), Error> {
        while let Some(input) = self.inputs.pop_front() {
            self.protocol.handle(input, context, &mut self.gate.sink(&mut self.host));
            self.run_disk_jobs()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Error> {
        if self.host.appender.is_empty() {
            return Ok(());
        }
        let mut batch = self.host.appender.take();
        while !batch.is_written() {
            self.host.wal.write(&mut batch)?;
            self.host.wal.sync()?;
        }
        self.host.appender.recycle(batch);
        let durable = self.host.wal.durable();
        self.gate.release(durable, &mut self.host);
        self.input(Input::Durable(durable));
        Ok(())
    }

    fn run_disk_jobs(&mut self) -> Result<(), Error> {
        while let Some(job) = self.host.jobs.pop_front() {
            match job {
                DiskJob::Checkpoint(meta) => {
                    // Releases the deliveries that the checkpoint must include.
                    self.sync()?;
                    self.checkpoints.start_write(meta, self.host.state.image());
                }
                DiskJob::Read(SnapshotRead { to, chunk }) => {
                    let read = self.checkpoints.chunk(chunk)?.map(|chunk| SnapshotInput::Read { to, chunk });
                    self.input(Input::Snapshot(read.unwrap_or(SnapshotInput::ReadFailed { to })));
                }
                DiskJob::Receive(chunk) => self.receive_chunk(chunk)?,
            }
        }
        Ok(())
    }

    fn finish_checkpoint(&mut self) -> Result<(), Error> {
        if let Some(meta) = self.checkpoints.finish_write()? {
            self.inputs.push_front(Input::Snapshot(SnapshotInput::Checkpointed { meta }));
        }
        Ok(())
    }

    fn receive_chunk(
        &mut self,
        SnapshotChunk { meta, chunk, bytes, last }: SnapshotChunk,
    ) -> Result<(), Error> {
        if chunk == 0 {
            self.incoming_image.clear();
        }
        self.incoming_image.extend_from_slice(&bytes);
        if !last {
            self.inputs.push_front(Input::Snapshot(SnapshotInput::Taken { chunk }));
            return Ok(());
        }
        self.sync()?;
        // The protocol must learn of the new state before any other input, and of an older checkpoint before that.
        self.inputs.push_front(Input::Snapshot(SnapshotInput::Installed { meta: meta.clone() }));
        self.finish_checkpoint()?;
        self.host.state.restore(&self.incoming_image)?;
        self.checkpoints.start_write(meta, std::mem::take(&mut self.incoming_image));
        self.checkpoints.finish_write().map(drop)
    }
}
