//! The node's effects on the log, peers, clients and checkpoints. Nothing here waits: effects are queued, and the batch writes them.

use bytes::Bytes;
use keypact_coordination::raft;
use keypact_node::internal;
use keypact_node::{Event, LogEvent, LogLevel, NodeIo, PeerFrame, Roster, SessionId, StoreRequest, Traffic};
use keypact_protocol::{GroupId, Lsn, NodeId, SnapshotChunk, Wire};
use keypact_resp::Value;
use keypact_storage::Appender;

use super::Workers;
use crate::Options;
use crate::admin::console::Console;
use crate::client::Clients;
use crate::disk::{CheckpointThread, DiskThreads, FeedThread, Job, PurgeStep};
use crate::io_threads::IoThreads;
use crate::peer::Links;
use crate::platform::clock;
use crate::platform::sockets::Sockets;

/// Once this many clients have replies, they are sent without waiting for the end of the batch, so that the clients can proceed.
const EARLY_SEND_CLIENTS: usize = 32;

pub(crate) struct World {
    pub(crate) clients: Clients,
    pub(crate) links: Links,
    pub(crate) sockets: Sockets,
    pub(crate) io_threads: IoThreads,
    pub(crate) console: Console,
    pub(super) appender: Appender,
    pub(crate) checkpoints: CheckpointThread,
    pub(super) feed_files: FeedThread,
    pub(crate) workers: Workers,
    /// When the node wants to be woken; `u64::MAX` for never.
    pub(super) wake_at_ns: u64,
    /// Records before this are not needed, and the log thread has not been told.
    pub(super) drop_before: Option<Lsn>,
    /// A request that the log thread has yet to get.
    pub(super) purge: Option<PurgeStep>,
    /// Events that the node's own requests have caused.
    pub(super) deferred: Vec<Event>,
    pub(crate) etcd: Option<crate::etcd::Requests>,
    pub(super) stored: Option<crate::disk::stored::Stored>,
    pub(crate) has_new_roster: bool,
    pub(crate) subscriber_output_bytes: usize,
}

impl World {
    pub(super) fn new(
        node: NodeId,
        links: Links,
        appender: Appender,
        (checkpoints, feed_files): DiskThreads,
        workers: Workers,
        io_threads: IoThreads,
        options: &Options,
    ) -> World {
        World {
            clients: Clients::new(node, clock::wall_ms()),
            links,
            sockets: Sockets::new(),
            io_threads,
            console: Console::new(),
            appender,
            checkpoints,
            feed_files,
            workers,
            wake_at_ns: u64::MAX,
            drop_before: None,
            purge: None,
            deferred: Vec::new(),
            etcd: None,
            stored: None,
            has_new_roster: false,
            subscriber_output_bytes: options.subscriber_output_bytes,
        }
    }

    /// Sends to peers and clients in one system call, or through the I/O threads. `again` includes clients that have had a send in this batch.
    pub(super) fn send_output(&mut self, again: bool) {
        let mut calls = Vec::with_capacity(self.clients.unsent_count() + 4);
        calls.extend(self.links.sends().chain(self.clients.sends(again)));
        // An error shows again when the rest is written.
        let mut results = self.sockets.make(&mut calls).map(|result| result.unwrap_or(0));
        self.links.complete_sends(&mut results);
        self.clients.complete_sends(again, &mut results);
        assert!(results.next().is_none(), "each result belongs to a send");
        self.io_threads.flush();
    }

    /// Sends the replies of other clients if there are many. It precedes a reply, so that a pipeline's first reply does not leave alone.
    #[inline(always)]
    pub(crate) fn send_early(&mut self, session: SessionId) {
        if self.clients.unsent_count() >= EARLY_SEND_CLIENTS && !self.clients.is_touched(session) {
            self.send_output(false);
        }
    }

    pub(crate) fn push_to_client(&mut self, id: SessionId, value: Value) {
        self.clients.push(id, value, self.subscriber_output_bytes);
    }
}

impl NodeIo for World {
    fn append_raft(&mut self, group: GroupId, record: &raft::Record) -> Lsn {
        match record.hashed() {
            // The leader hashed the entry when it was made; a follower, when it came.
            Some((head, payload, checksum)) => {
                self.appender.push_with_checksum(group, &head, payload, checksum)
            }
            None => self.appender.push_with(group, |buffer| record.encode(buffer)),
        }
    }

    fn append(&mut self, group: GroupId, encode: &dyn Fn(&mut Vec<u8>)) -> Lsn {
        self.appender.push_with(group, encode)
    }

    fn send(&mut self, to: NodeId, traffic: Traffic, message: PeerFrame) {
        self.links.send(to, traffic, &message);
    }

    fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        if Console::owns(session) {
            return self.console.reply(session, seq, value);
        }
        self.send_early(session);
        self.clients.reply(session, seq, value);
    }

    fn push(&mut self, session: SessionId, value: Value) {
        self.push_to_client(session, value);
    }

    fn invalidate(&mut self, session: SessionId, invalidation: internal::Invalidation) {
        self.clients.invalidate(session, invalidation, self.subscriber_output_bytes);
    }

    fn disconnect(&mut self, session: SessionId, reason: Value) {
        self.clients.disconnect(session, reason);
    }

    fn wake_at(&mut self, at_ns: u64) {
        self.wake_at_ns = at_ns;
    }

    fn checkpoint_begin(&mut self, group: GroupId, meta: Bytes) {
        self.checkpoints.ask(Job::Begin { group, meta });
    }

    fn checkpoint_chunk(&mut self, group: GroupId, bytes: Bytes) {
        self.checkpoints.ask(Job::Chunk { group, bytes });
    }

    fn checkpoint_finish(&mut self, group: GroupId) {
        self.checkpoints.ask(Job::Finish { group });
    }

    fn checkpoint_read(&mut self, group: GroupId, to: NodeId, chunk: u32) {
        if !self.checkpoints.read(group, to, chunk) {
            // The group asks again later.
            self.deferred.push(Event::CheckpointRead { group, to, chunk: None });
        }
    }

    fn incoming_chunk(&mut self, group: GroupId, chunk: SnapshotChunk) {
        self.checkpoints.ask(Job::Incoming { group, chunk });
    }

    fn checkpoint_delete(&mut self, group: GroupId) {
        self.checkpoints.ask(Job::Delete { group });
    }

    fn feed_files(&mut self, request: internal::FeedFileRequest) {
        self.feed_files.ask(request);
    }

    fn raise_format(&mut self, version: u32) {
        self.checkpoints.ask(Job::RaiseFormat { version });
    }

    fn spawn(&mut self, job: internal::Job) -> Option<internal::Job> {
        self.workers.spawn(job);
        None
    }

    fn stored_state(&mut self) -> Option<Box<dyn internal::StoredState>> {
        Some(Box::new(self.stored.clone()?))
    }

    fn queued_bytes(&self, to: NodeId) -> usize {
        self.links.queued_bulk_bytes(to)
    }

    fn log(&mut self, event: LogEvent) {
        self.console.record(&event);
        let LogEvent { level, kind, message, .. } = event;
        // A message may quote a client, who must not be able to forge a line.
        let message = message.replace(char::is_control, " ");
        match level {
            LogLevel::Error => tracing::error!(target: "keypact_node", kind, "{message}"),
            LogLevel::Warn => tracing::warn!(target: "keypact_node", kind, "{message}"),
            _ => tracing::info!(target: "keypact_node", kind, "{message}"),
        }
    }

    fn catalog_store(&mut self, term: u64, request: StoreRequest) {
        // If the thread has ended, the node is about to stop.
        let _ = self.etcd.as_ref().map(|requests| requests.send((term, request)));
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        self.drop_before = Some(self.drop_before.map_or(lsn, |before| before.max(lsn)));
    }

    fn begin_purge(&mut self) {
        self.purge = Some(PurgeStep::Begin);
    }

    fn finish_purge(&mut self) {
        self.purge = Some(PurgeStep::Finish);
    }

    fn roster_changed(&mut self, roster: &Roster) {
        // Who was just let in can be sent to at once; it is dialled, or let in, after the batch.
        self.links.add(roster.nodes());
        self.has_new_roster = true;
    }
}
