//! A Raft member on its own thread, which accepts proposals and reads whether or not it leads.
//!
//! Each entry starts with a tag that is unique to its call. A follower forwards the entry to the leader, and completes
//! the call when it applies that tag itself. A follower's read is a barrier entry; the leader's uses a read index.
//!
//! An entry is appended only in the term that it names. If its sender applies an entry of a later term without having
//! seen the tag, the entry can never commit, and is proposed again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Buf;
use keypact_coordination::raft::Raft;
use keypact_protocol::{Incarnation, NodeId, ReadLevel, Reply, Request, RequestId};

use crate::transport::Incoming;
use crate::{BoxError, Driver, Error, Event, Member, RaftConfig, RequestError, StateMachine, random};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait before a refused request is sent again, and the resolution of timeouts.
const TICK: Duration = Duration::from_millis(10);

/// A read that is unanswered for this long is sent again.
const READ_RESEND: Duration = Duration::from_secs(1);

/// An entry or forwarded frame is a kind (u8), a tag (u128), a term (u64) and a command.
const HEADER_BYTES: usize = 25;
const COMMAND: u8 = 0;
const BARRIER: u8 = 1;
/// Sent back by a member that did not append a forwarded entry.
const REFUSED: u8 = 2;

fn encode(kind: u8, tag: u128, term: u64, command: &[u8]) -> Vec<u8> {
    [&[kind][..], &tag.to_le_bytes(), &term.to_le_bytes(), command].concat()
}

fn decode(mut bytes: &[u8]) -> Option<(u8, u128, u64, &[u8])> {
    Some((bytes.try_get_u8().ok()?, bytes.try_get_u128_le().ok()?, bytes.try_get_u64_le().ok()?, bytes))
}

struct Tagged<M>(M);

impl<M: StateMachine> StateMachine for Tagged<M> {
    type Output = (u128, Option<M::Output>);

    fn apply(&mut self, entry: &[u8]) -> Self::Output {
        let (kind, tag, _, command) = decode(entry).expect("only tagged entries are proposed");
        (tag, (kind == COMMAND).then(|| self.0.apply(command)))
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.restore(snapshot)
    }
}

enum Operation<M: StateMachine> {
    Propose(Vec<u8>, Sender<Result<M::Output, RequestError>>),
    Read(Box<dyn FnOnce(&M) + Send>),
}

#[derive(Clone, Copy)]
enum Stage {
    Queued { not_before: Instant },
    Sent { term: u64, at: Instant },
    ReadableAt { index: u64 },
}

struct Call<M: StateMachine> {
    operation: Operation<M>,
    stage: Stage,
    deadline: Option<Instant>,
}

/// One member of a Raft group. Threads may share it, and their proposals share log syncs. Dropping it stops the member.
pub struct Replica<M: StateMachine> {
    calls: Option<Sender<Call<M>>>,
    thread: Option<JoinHandle<Result<(), Error>>>,
    waker: SyncSender<Incoming>,
    leader: Arc<AtomicU64>,
    timeout: Duration,
    max_command_bytes: usize,
}

impl<M: StateMachine<Output: Send> + Send + 'static> Replica<M> {
    /// Starts or restarts a member. `machine` is the initial state.
    ///
    /// # Errors
    /// As [`Driver::open`].
    pub fn start(member: &Member, machine: M) -> Result<Self, Error> {
        Self::start_with(member, machine, |_| {})
    }

    /// Like [`Replica::start`], with changes to Raft's timeouts and limits.
    ///
    /// # Errors
    /// As [`Driver::open`], or [`Error::Config`].
    pub fn start_with(
        member: &Member,
        machine: M,
        tune: impl FnOnce(&mut RaftConfig),
    ) -> Result<Self, Error> {
        let mut config =
            RaftConfig::new(member.id, member.ids().into_iter().map(|id| (id, Incarnation(1))).collect());
        tune(&mut config);
        config.validate().map_err(|error| Error::Config(error.to_string()))?;
        let max_command_bytes = config.max_command_bytes.saturating_sub(HEADER_BYTES);
        let driver = Driver::open(member, config, Tagged(machine))?;
        let (waker, (calls, queue), leader) = (driver.waker(), mpsc::channel(), Arc::new(AtomicU64::new(0)));
        let worker = Worker { driver, id: member.id, calls: BTreeMap::new(), origins: BTreeMap::new() };
        let shared_leader = leader.clone();
        let thread = Some(thread::spawn(move || worker.run(&queue, &shared_leader)));
        Ok(Replica { calls: Some(calls), thread, waker, leader, timeout: DEFAULT_TIMEOUT, max_command_bytes })
    }

    /// Sets how long a proposal or read may take. The default is 10 seconds.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// The leader's ID, as far as this member knows.
    pub fn leader(&self) -> Option<u64> {
        Some(self.leader.load(Ordering::Relaxed)).filter(|id| *id != 0)
    }

    /// Replicates a command, and returns its output once a majority has synced it and this member has applied it.
    ///
    /// # Errors
    /// [`RequestError`], which says whether the command may have been applied.
    pub fn propose(&self, command: impl AsRef<[u8]>) -> Result<M::Output, RequestError> {
        if command.as_ref().len() > self.max_command_bytes {
            return Err(RequestError::TooLarge);
        }
        let (reply, result) = mpsc::channel();
        self.submit(Operation::Propose(command.as_ref().to_vec(), reply))?;
        result.recv().unwrap_or(Err(RequestError::Uncertain))
    }

    /// Runs a linearizable read. `read` runs on the member's thread, so keep it short.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] without a majority, or [`RequestError::Stopped`].
    pub fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (reply, result) = mpsc::channel();
        self.submit(Operation::Read(Box::new(move |machine| drop(reply.send(read(machine))))))?;
        result.recv().map_err(|_| RequestError::Unavailable)
    }

    /// Stops the member.
    ///
    /// # Errors
    /// The error that had already stopped it.
    pub fn stop(mut self) -> Result<(), Error> {
        self.join()
    }
}

impl<M: StateMachine> Replica<M> {
    fn submit(&self, operation: Operation<M>) -> Result<(), RequestError> {
        let now = Instant::now();
        let call = Call {
            operation,
            stage: Stage::Queued { not_before: now },
            deadline: now.checked_add(self.timeout),
        };
        self.calls.as_ref().and_then(|calls| calls.send(call).ok()).ok_or(RequestError::Stopped)?;
        // A full inbox wakes the driver too.
        let _ = self.waker.try_send(Incoming::Wake);
        Ok(())
    }

    fn join(&mut self) -> Result<(), Error> {
        self.calls = None;
        self.thread.take().map_or(Ok(()), |thread| thread.join().unwrap_or(Err(Error::Stopped)))
    }
}

impl<M: StateMachine> Drop for Replica<M> {
    fn drop(&mut self) {
        let _ = self.join();
    }
}

struct Worker<M: StateMachine> {
    driver: Driver<Raft, Tagged<M>>,
    id: NodeId,
    /// By tag. Callers block, so there is at most one per thread.
    calls: BTreeMap<u128, Call<M>>,
    /// The member, tag and term behind each request that Raft has not yet answered.
    origins: BTreeMap<RequestId, (NodeId, u128, u64)>,
}

impl<M: StateMachine> Worker<M> {
    fn run(mut self, queue: &Receiver<Call<M>>, leader: &AtomicU64) -> Result<(), Error> {
        let mut tag = u128::from(random()) << 64;
        loop {
            match queue.try_recv() {
                Ok(call) => {
                    tag += 1;
                    self.calls.insert(tag, call);
                    continue;
                }
                Err(TryRecvError::Disconnected) => return Ok(()),
                Err(TryRecvError::Empty) => {}
            }
            let calls = std::mem::take(&mut self.calls).into_iter();
            self.calls = calls.filter_map(|(tag, call)| Some((tag, self.advance(tag, call)?))).collect();
            let state_bytes = self.driver.checkpoint_bytes();
            self.driver.protocol_mut().weigh_state(state_bytes);
            let applied_before = self.driver.applied();
            let events = self.driver.poll(TICK)?;
            let seen = events.iter().filter(|event| matches!(event, Event::Applied { .. })).count() as u64;
            leader.store(self.driver.protocol().leader().map_or(0, |id| id.0), Ordering::Relaxed);
            events.into_iter().for_each(|event| self.on_event(event));
            if applied_before + seen != self.driver.applied() {
                // A snapshot hides its entries, so the proposals in flight are uncertain.
                self.calls.retain(|_, call| {
                    !matches!((call.stage, &call.operation), (Stage::Sent { .. }, Operation::Propose(..)))
                });
            }
        }
    }

    /// Sends, completes or fails a call, and returns it if it is still pending.
    fn advance(&mut self, tag: u128, mut call: Call<M>) -> Option<Call<M>> {
        let (now, raft) = (Instant::now(), self.driver.protocol());
        let (term, leader) = (raft.term(), raft.leader());
        let applied_term = raft.tail().term_at(self.driver.applied()).unwrap_or(0);
        let requeued = Stage::Queued { not_before: now };
        let expired = call.deadline.is_some_and(|deadline| deadline <= now);
        match (call.stage, &call.operation) {
            (Stage::ReadableAt { index }, _) if index <= self.driver.applied() => {
                self.complete(call, None);
                return None;
            }
            (Stage::Queued { .. }, Operation::Propose(_, reply)) if expired => {
                let _ = reply.send(Err(RequestError::Unavailable));
                return None;
            }
            // Dropping a proposal reports it as uncertain.
            _ if expired => return None,
            (Stage::Sent { term, .. }, _) if term < applied_term => call.stage = requeued,
            (Stage::Sent { at, .. }, Operation::Read(_)) if now - at > READ_RESEND => call.stage = requeued,
            (Stage::Queued { not_before }, operation) if not_before <= now => {
                if let Some(leader) = leader {
                    self.send(leader, tag, term, operation);
                    call.stage = Stage::Sent { term, at: now };
                }
            }
            _ => {}
        }
        Some(call)
    }

    fn send(&mut self, leader: NodeId, tag: u128, term: u64, operation: &Operation<M>) {
        let entry = match operation {
            Operation::Propose(command, _) => encode(COMMAND, tag, term, command),
            Operation::Read(_) => encode(BARRIER, tag, term, &[]),
        };
        let request = match operation {
            _ if leader != self.id => return self.driver.send(leader, &entry),
            Operation::Propose(..) => self.driver.propose(&entry),
            Operation::Read(_) => {
                self.driver.request(|id| Request::Read { id, level: ReadLevel::Linearizable })
            }
        };
        self.origins.insert(request, (self.id, tag, term));
    }

    fn complete(&self, call: Call<M>, output: Option<M::Output>) {
        match call.operation {
            Operation::Propose(_, reply) => drop(reply.send(output.ok_or(RequestError::Uncertain))),
            Operation::Read(read) => read(&self.driver.machine().0),
        }
    }

    /// Tells the origin of a try that it was not appended.
    fn refuse(&mut self, origin: NodeId, tag: u128, term: u64) {
        if origin != self.id {
            self.driver.send(origin, &encode(REFUSED, tag, term, &[]));
        } else if let Some(call) = self.calls.get_mut(&tag)
            && matches!(call.stage, Stage::Sent { term: sent, .. } if sent == term)
        {
            call.stage = Stage::Queued { not_before: Instant::now() + TICK };
        }
    }

    fn on_event(&mut self, event: Event<Raft, (u128, Option<M::Output>)>) {
        match event {
            Event::Applied { request, output: Some((tag, output)), .. } => {
                request.and_then(|id| self.origins.remove(&id));
                if let Some(call) = self.calls.remove(&tag) {
                    self.complete(call, output);
                }
            }
            Event::Reply(reply) => {
                let (Reply::ReadFrom { id, .. } | Reply::Refused { id, .. } | Reply::Uncertain { id }) =
                    reply;
                let (origin, tag, term) = self.origins.remove(&id).expect("Raft answers a request once");
                match reply {
                    Reply::ReadFrom { index, .. } => {
                        self.calls.entry(tag).and_modify(|call| call.stage = Stage::ReadableAt { index });
                    }
                    Reply::Refused { .. } => self.refuse(origin, tag, term),
                    // The next term's first entry settles it.
                    Reply::Uncertain { .. } => {}
                }
            }
            Event::Received { from, bytes } => match decode(&bytes) {
                Some((REFUSED, tag, term, _)) => self.refuse(self.id, tag, term),
                // The term holds until the proposal is handled, since queued inputs precede messages and timers.
                Some((_, tag, term, _)) if term == self.driver.protocol().term() => {
                    self.origins.insert(self.driver.propose(&bytes), (from, tag, term));
                }
                Some((_, tag, term, _)) => self.refuse(from, tag, term),
                None => {}
            },
            Event::Applied { .. } | Event::Unrouted { .. } => {}
        }
    }
}
