//! The reader's side: it finds the leader, pulls from it, and opens a new stream whenever something was lost.
//!
//! Invariant: its log only ever moves to a later position, ordered by term and then by index. Late and repeated frames change nothing.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{GroupDescriptor, Replication};
use keypact_log::{Entry, Tail};
use keypact_protocol::{Bug, Lsn, NodeId, ReadLevel, Refusal, Reply, Request, SnapshotChunk, SnapshotInput};
use keypact_shared::api::io::Traffic;
use keypact_shared::wire::readers::{ChunkHead, Pull, ReaderFrame, ReaderMessage, Sent, Status};
use keypact_shared::wire::{Frame, PeerFrame, Token};
use keypact_support::units::MS;

use super::log::Log;
use super::shipping::WINDOW_CHUNKS;
use crate::protocols::adapter::{Adapter, Effects, Recovering, Setup, Step, StorageRequest, SyncNeed, View};

/// The time between pulls while nothing arrives,
const IDLE_PULL_NS: u64 = 1_000 * MS;
/// and while data flows or no leader is known.
const BUSY_PULL_NS: u64 = 100 * MS;
/// This much data is acknowledged at once.
const ACKNOWLEDGED_BYTES: usize = 1 << 20;
/// A member that has not answered for this long is no longer asked.
const PATIENCE_NS: u64 = 3_000 * MS;
/// A snapshot without progress for this long gives way to a checkpoint, which it would block.
const STALLED_NS: u64 = 30_000 * MS;

pub(crate) fn begin(setup: &Setup<'_>, meta: Option<Bytes>) -> Result<Box<dyn Recovering>, String> {
    Ok(Box::new(Reader {
        log: Log::new(&setup.options.config, meta)?,
        may_lose_writes: setup.descriptor.policy.replication == Replication::LeaderFollower,
        members: Vec::new(),
        source: None,
        stream: setup.seed,
        next_pull_ns: 0,
        unacknowledged_bytes: 0,
        incoming: None,
        term: 0,
        commit: 0,
        term_ends: Vec::new(),
        serves_from: None,
    }))
}

/// The member that is being asked.
#[derive(Clone, Copy)]
struct Source {
    node: NodeId,
    leads: bool,
    heard_ns: u64,
}

struct Incoming {
    position: Token,
    /// The chunks that wait for the disk.
    queue: VecDeque<SnapshotChunk>,
    received: u32,
    written: u32,
    is_writing: bool,
    progress_ns: u64,
}

pub(super) struct Reader {
    log: Log,
    may_lose_writes: bool,
    members: Vec<NodeId>,
    source: Option<Source>,
    stream: u64,
    next_pull_ns: u64,
    unacknowledged_bytes: usize,
    incoming: Option<Incoming>,
    /// The leader's, as last reported.
    term: u64,
    commit: u64,
    term_ends: Vec<Token>,
    /// A new reader serves once it has what was committed when it began. A restarted one serves what it has.
    serves_from: Option<u64>,
}

impl Recovering for Reader {
    fn replay(&mut self, lsn: Lsn, record: Bytes) -> Result<(), String> {
        self.log.replay(lsn, record)
    }

    fn tail(&self) -> Option<&Tail> {
        Some(&self.log.tail)
    }

    fn compact(&mut self, index: u64, _: bool) -> Bytes {
        self.log.compact_replayed(index)
    }

    fn finish(mut self: Box<Self>, durable: Lsn) -> Result<Box<dyn Adapter>, String> {
        self.log.tail.durable(durable);
        self.serves_from = (self.log.last().index > 0).then_some(0);
        Ok(self)
    }
}

impl Reader {
    fn receive(&mut self, from: NodeId, frame: ReaderFrame, fx: &mut Effects<'_>) {
        let now_ns = fx.context.now_ns;
        let Some(source) = self.source.as_mut().filter(|source| source.node == from) else { return };
        source.heard_ns = now_ns;
        match frame.message {
            ReaderMessage::Status(status) if status.stream == self.stream => {
                return self.on_status(from, status, fx);
            }
            _ if fx.shared.disks.is_own_full() => return,
            ReaderMessage::Entries { previous } => self.on_entries(previous, frame.payload, fx),
            ReaderMessage::Chunk(head) => self.on_chunk(head, frame.payload, now_ns),
            _ => return,
        }
        self.pull_by(now_ns + BUSY_PULL_NS);
    }

    /// Whether the log is known to have the entry at this position. A later entry of its term shows that, and so does an entry of a
    /// leader that has it.
    fn has_write(&self, Token { term, index }: Token) -> bool {
        let tail = &self.log.tail;
        let follows_leader = self.log.last().term == self.term;
        tail.term_at(index.max(tail.base().index)) == Some(term)
            || (follows_leader && self.term_ends.iter().any(|end| end.term == term && end.index >= index))
    }

    fn pull_by(&mut self, at_ns: u64) {
        self.next_pull_ns = self.next_pull_ns.min(at_ns);
    }

    fn reopen_stream(&mut self, at_ns: u64) {
        self.stream = self.stream.wrapping_add(1);
        self.pull_by(at_ns);
    }

    /// Turns to `hint`, or else to the next live member.
    fn change_source(&mut self, hint: Option<NodeId>, fx: &Effects<'_>) {
        let current = self.source.map(|source| source.node);
        let following = self.members.iter().skip_while(|node| Some(**node) != current).skip(1);
        let mut candidates = hint.iter().chain(following).chain(&self.members);
        let node = candidates.find(|node| fx.shared.peers.is_alive(**node));
        self.source = node.map(|&node| Source { node, leads: false, heard_ns: fx.context.now_ns });
        // Chunks of two members' checkpoints need not fit together.
        self.abandon_snapshot();
        if self.source.is_some() {
            self.reopen_stream(fx.context.now_ns + BUSY_PULL_NS);
        }
    }

    fn on_status(&mut self, from: NodeId, status: Status, fx: &Effects<'_>) {
        let now_ns = fx.context.now_ns;
        if status.leader != Some(from.0) || status.term < self.log.last().term {
            return self.change_source(status.leader.map(NodeId).filter(|leader| *leader != from), fx);
        }
        self.source = Some(Source { node: from, leads: true, heard_ns: now_ns });
        self.term = status.term;
        self.commit = status.commit;
        self.term_ends = status.term_ends;
        self.serves_from = Some(self.serves_from.unwrap_or(u64::MAX).min(status.commit));
        let has_all = match status.sent {
            Sent::Nothing => return self.pull_by(now_ns + BUSY_PULL_NS),
            Sent::Entries(index) => index <= self.log.last().index,
            Sent::Chunks(position, count) => {
                position <= self.log.last()
                    || self
                        .incoming
                        .as_ref()
                        .is_some_and(|it| it.position == position && it.received >= count)
            }
        };
        if !has_all {
            self.reopen_stream(now_ns + BUSY_PULL_NS / 10);
        }
    }

    fn on_entries(&mut self, mut previous: Token, mut payload: Bytes, fx: &mut Effects<'_>) {
        self.unacknowledged_bytes += payload.len();
        while let Ok(entry) = Entry::take(&mut payload) {
            let position = Token { term: entry.term(), index: entry.index() };
            let follows = core::mem::replace(&mut previous, position) == self.log.last()
                || Bug::ReaderKeepsLostWrites.is_planted();
            if !follows || !self.log.is_next(&entry) {
                continue;
            }
            self.abandon_snapshot();
            if self.incoming.is_some() || self.log.tail.has_room(entry.len_bytes()).is_err() {
                self.log.wants_checkpoint |= !self.log.is_checkpointing();
                break;
            }
            self.log.append(entry, fx);
        }
        self.log.deliver(fx);
    }

    fn on_chunk(&mut self, head: ChunkHead, bytes: Bytes, now_ns: u64) {
        let ChunkHead { position, stamp_ms, number, is_last } = head;
        if position <= self.log.last() {
            return;
        }
        if number == 0 && self.incoming.as_ref().is_none_or(|it| it.position != position && !it.is_writing) {
            let queue = VecDeque::new();
            self.incoming = Some(Incoming {
                position,
                queue,
                received: 0,
                written: 0,
                is_writing: false,
                progress_ns: now_ns,
            });
        }
        if let Some(incoming) = &mut self.incoming
            && (incoming.position, incoming.received) == (position, number)
            && incoming.queue.len() < WINDOW_CHUNKS as usize
        {
            let meta = self.log.snapshot_meta(position, stamp_ms);
            incoming.queue.push_back(SnapshotChunk { meta, chunk: number, bytes, last: is_last });
            incoming.received = number + 1;
            incoming.progress_ns = now_ns;
        }
    }

    /// A chunk that is being written must end first: it may be the last, which replaces the state.
    fn abandon_snapshot(&mut self) {
        let Some(incoming) = &mut self.incoming else { return };
        incoming.queue.clear();
        incoming.position = Token::default();
        // The next checkpoint frees what was loaded.
        self.log.wants_checkpoint = true;
        self.incoming.take_if(|incoming| !incoming.is_writing);
    }

    fn on_snapshot(&mut self, input: SnapshotInput, fx: &mut Effects<'_>) {
        let now_ns = fx.context.now_ns;
        match input {
            SnapshotInput::Checkpointed { meta } => self.log.on_checkpointed(&meta, fx),
            SnapshotInput::Taken { chunk } => {
                let incoming = self.incoming.as_mut().expect("a snapshot stays until its chunk is written");
                incoming.written = chunk + 1;
                incoming.is_writing = false;
                self.incoming.take_if(|incoming| incoming.position == Token::default());
            }
            SnapshotInput::Installed { meta } => {
                self.incoming = None;
                self.log.on_installed(&meta, fx);
            }
            SnapshotInput::InstallFailed => {
                self.incoming = None;
                return self.reopen_stream(now_ns + IDLE_PULL_NS);
            }
            SnapshotInput::Read { .. } | SnapshotInput::ReadFailed { .. } => {}
        }
        self.pull_by(now_ns);
    }

    fn pull(&mut self, fx: &mut Effects<'_>) {
        let is_paused =
            fx.shared.disks.is_own_full() || (self.incoming.is_none() && self.log.tail.has_room(0).is_err());
        self.next_pull_ns = fx.context.now_ns + if is_paused { BUSY_PULL_NS } else { IDLE_PULL_NS };
        self.unacknowledged_bytes = 0;
        let Some(source) = self.source else { return };
        let last = self.log.last();
        let snapshot =
            self.incoming.as_ref().filter(|it| it.position > last).map(|it| (it.position, it.written));
        let frame = ReaderMessage::Pull(Pull { stream: self.stream, last, snapshot, is_paused }).into();
        let frame = PeerFrame(Frame::Reader { group: fx.group, frame });
        fx.shared.send(source.node, Traffic::Control, frame, fx.io);
    }

    fn answer(&self, request: Request, now_ns: u64) -> Reply {
        match request {
            Request::Read { id, level } if self.can_read_now(level, now_ns) => {
                let index = if let ReadLevel::Session { index, .. } = level { index } else { 0 };
                Reply::ReadFrom { id, index }
            }
            Request::Read { id, .. } | Request::ReadKey { id, .. } | Request::Propose { id, .. } => {
                Reply::Refused { id, why: Refusal::NotLeader { leader: self.view().leader } }
            }
        }
    }
}

impl Adapter for Reader {
    fn is_reader(&self) -> bool {
        true
    }

    fn receive_shipment(&mut self, from: NodeId, frame: ReaderFrame, fx: &mut Effects<'_>) {
        self.receive(from, frame, fx);
    }

    fn step(&mut self, step: Step, fx: &mut Effects<'_>) {
        match step {
            Step::Start => self.log.deliver(fx),
            Step::Request(request) => fx.output.replies.push(self.answer(request, fx.context.now_ns)),
            Step::Durable(lsn) => self.log.on_durable(lsn, fx),
            Step::Snapshot(input) => self.on_snapshot(input, fx),
            Step::Compact => self.log.wants_checkpoint = true,
            Step::Timer | Step::Unreachable(_) | Step::Message { .. } | Step::Order(_) => {}
        }
    }

    fn flush(&mut self, fx: &mut Effects<'_>) {
        let now_ns = fx.context.now_ns;
        let is_lost =
            |source: Source| !fx.shared.peers.is_alive(source.node) || now_ns > source.heard_ns + PATIENCE_NS;
        if self.source.is_none_or(is_lost) {
            self.change_source(None, fx);
        }
        if self
            .incoming
            .as_ref()
            .is_some_and(|it| it.queue.is_empty() && now_ns > it.progress_ns + STALLED_NS)
        {
            self.abandon_snapshot();
        }
        self.log.compact_if_due(self.incoming.is_none(), fx);
        if let Some(incoming) =
            self.incoming.as_mut().filter(|it| !it.is_writing && !self.log.is_checkpointing())
            && let Some(chunk) = incoming.queue.pop_front()
        {
            incoming.is_writing = true;
            fx.output.storage.push(StorageRequest::SnapshotIn(chunk));
        }
        if now_ns >= self.next_pull_ns || self.unacknowledged_bytes >= ACKNOWLEDGED_BYTES {
            self.pull(fx);
        }
        fx.wake_at(self.next_pull_ns);
    }

    fn view(&self) -> View {
        let last = self.log.last();
        View {
            role: "reader",
            term: self.term.max(last.term),
            leader: self.source.filter(|source| source.leads).map(|source| source.node),
            serves_stale: self.serves_from.is_some_and(|index| last.index >= index),
            last: last.index,
            commit: self.commit.max(last.index),
            log_bytes: self.log.tail.len_bytes(),
            checkpoint_due_bytes: self.log.checkpoint_due_bytes(),
            ..View::default()
        }
    }

    fn reconfigure(&mut self, descriptor: &GroupDescriptor, _: &mut Effects<'_>) {
        self.members = descriptor.replicas.iter().map(|placement| placement.node).collect();
    }

    fn can_read_now(&self, level: ReadLevel, _: u64) -> bool {
        match level {
            ReadLevel::Stale => true,
            ReadLevel::Session { epoch, index } if self.may_lose_writes => {
                self.has_write(Token { term: epoch, index })
            }
            ReadLevel::Session { index, .. } => index <= self.log.last().index,
            ReadLevel::Lease | ReadLevel::Linearizable => false,
        }
    }

    fn sync_need(&self) -> SyncNeed {
        self.log.sync_need()
    }

    fn weigh_state(&mut self, bytes: u64) {
        self.log.state_bytes = bytes;
    }

    fn tail(&self) -> Option<&Tail> {
        Some(&self.log.tail)
    }

    fn tail_mut(&mut self) -> Option<&mut Tail> {
        Some(&mut self.log.tail)
    }
}
