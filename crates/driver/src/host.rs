//! Executes a protocol's effects.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use keypact_protocol::{
    DecodeError, Delivery, Lsn, NodeId, Outlet, Protocol, Reply, SnapshotChunk, SnapshotRead, Wire,
};
use keypact_storage::{Appender, FileDisk, Wal};

use crate::checkpoints::GROUP;
use crate::transport::Transport;
use crate::{Error, Event, StateMachine};

/// The first byte of a frame that holds a protocol's message.
pub(crate) const PROTOCOL_FRAME: u8 = 0;

/// A state machine and the index of its last command.
pub(crate) struct AppliedMachine<M> {
    pub(crate) machine: M,
    pub(crate) applied: u64,
}

impl<M: StateMachine> AppliedMachine<M> {
    pub(crate) fn image(&self) -> Vec<u8> {
        let mut image = self.machine.snapshot();
        image.extend(self.applied.to_le_bytes());
        image
    }

    pub(crate) fn restore(&mut self, image: &[u8]) -> Result<(), Error> {
        let (snapshot, applied) = image.split_last_chunk().ok_or(DecodeError::new("a snapshot"))?;
        self.applied = u64::from_le_bytes(*applied);
        self.machine.restore(snapshot).map_err(Error::Restore)
    }
}

/// An effect that can fail, and so runs after the protocol has returned.
pub(crate) enum DiskJob {
    Checkpoint(Bytes),
    Read(SnapshotRead),
    Receive(SnapshotChunk),
}

pub(crate) struct Host<P: Protocol, M: StateMachine> {
    pub(crate) state: AppliedMachine<M>,
    pub(crate) wal: Wal<FileDisk>,
    pub(crate) appender: Appender,
    pub(crate) transport: Transport,
    pub(crate) timers: BTreeMap<P::Timer, u64>,
    pub(crate) jobs: VecDeque<DiskJob>,
    pub(crate) events: Vec<Event<P, M::Output>>,
}

impl<P: Protocol, M: StateMachine> Outlet<P> for Host<P, M> {
    fn append(&mut self, record: P::Record) -> Lsn {
        self.appender.push_with(GROUP, |out| record.encode(out))
    }

    fn send(&mut self, to: NodeId, message: P::Message) {
        if self.transport.has_peer(to) {
            self.transport.send(to, PROTOCOL_FRAME, |out| message.encode(out));
        } else {
            self.events.push(Event::Unrouted { to, message });
        }
    }

    fn reply(&mut self, reply: Reply) {
        self.events.push(Event::Reply(reply));
    }

    fn deliver(&mut self, Delivery { index, command, request, .. }: Delivery) {
        // A checkpoint can be ahead of its metadata, so a restart may deliver some of its commands again.
        if index <= self.state.applied {
            return;
        }
        self.state.applied = index;
        let output = (!command.is_empty()).then(|| self.state.machine.apply(&command));
        self.events.push(Event::Applied { index, request, output });
    }

    fn set_timer(&mut self, timer: P::Timer, at_ns: u64) {
        self.timers.insert(timer, at_ns);
    }

    fn cancel_timer(&mut self, timer: P::Timer) {
        self.timers.remove(&timer);
    }

    fn checkpoint(&mut self, meta: Bytes) {
        self.jobs.push_back(DiskJob::Checkpoint(meta));
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        self.wal.drop_before(lsn);
    }

    fn snapshot_out(&mut self, read: SnapshotRead) {
        self.jobs.push_back(DiskJob::Read(read));
    }

    fn snapshot_in(&mut self, chunk: SnapshotChunk) {
        self.jobs.push_back(DiskJob::Receive(chunk));
    }
}
