//! The server as the driver of its front end: the log, files, sockets and workers. Nothing here waits: effects are queued, and the batch writes them.

use std::sync::Arc;

use bytes::Bytes;
use keypact_console::backend::Backend;
use keypact_coordination::raft;
use keypact_front::connection::Connection;
use keypact_front::connection::registry::Clients;
use keypact_front::connection::work::{self, Work};
use keypact_front::disk::Refusal;
use keypact_front::host::driver::{Driver, Read};
use keypact_front::host::driver_figures::{DriverFigures, ScrubFigures};
use keypact_front::users::Users;
use keypact_node::{
    Event, LogEvent, LogLevel, Node, NodeIo, PeerFrame, Roster, SessionId, StoreRequest, Traffic, internal,
};
use keypact_protocol::{GroupId, Lsn, NodeId, SnapshotChunk, Wire};
use keypact_resp::Value;
use tokio::sync::watch;

use super::defragment::Defragmenter;
use super::log_writer::LogWriter;
use super::turns;
use super::workers::Workers;
use crate::client::ClientSockets;
use crate::disk::scrub::Scrubber;
use crate::disk::{CheckpointThread, FeedThread, Job, PurgeStep};
use crate::io_threads::IoThreads;
use crate::peer::link::Links;
use crate::platform::sockets::Sockets;
use crate::platform::{self, descriptors};
use crate::stand_in::StandIn;
use crate::tls::Tls;

pub(crate) struct Io {
    pub(crate) log: LogWriter,
    pub(crate) links: Links,
    pub(crate) sockets: Sockets,
    pub(crate) io_threads: IoThreads,
    pub(crate) console: Backend,
    /// The users, for the HTTP thread.
    pub(super) users: watch::Sender<Arc<Users>>,
    pub(crate) scrubber: Scrubber,
    pub(super) defragmenter: Defragmenter,
    pub(super) tls: Option<Arc<Tls>>,
    /// The limit on open files.
    pub(super) files: usize,
    pub(crate) checkpoints: CheckpointThread,
    pub(super) feed_files: FeedThread,
    pub(crate) workers: Workers,
    /// When the node wants to be woken; `u64::MAX` for never.
    pub(super) wake_at_ns: u64,
    /// A request that the log thread has yet to get.
    pub(super) purge: Option<PurgeStep>,
    /// Events that the node's own requests have caused.
    pub(super) deferred: Vec<Event>,
    pub(crate) etcd: Option<crate::etcd::Requests>,
    pub(super) stored: crate::disk::stored::Stored,
    pub(crate) has_new_roster: bool,
    pub(super) stand_in: Option<Arc<StandIn>>,
    /// It is dropped last, because a client of `SHUTDOWN` takes its closing for the end of the node.
    pub(crate) clients: ClientSockets,
}

impl Driver for Io {
    fn read(&mut self, clients: &mut Clients, reads: &mut [Read]) {
        ClientSockets::read(&mut self.sockets, clients, reads);
    }

    fn after_flush(&mut self, node: &Node, inbox: &mut Vec<Event>) {
        self.checkpoints.hurry(node.wants_checkpoint());
        self.checkpoints.speed_up(node.transfer_speedup());
        inbox.append(&mut self.deferred);
        if let Some(step) = self.purge.take() {
            self.log.thread.purge(step);
        }
    }

    fn submit_log(&mut self) {
        self.log.submit();
    }

    /// Sends to peers and clients in one system call, or through the I/O threads.
    fn send_output(&mut self, clients: &mut Clients, again: bool) {
        if self.tls.is_some() {
            ClientSockets::encrypt(clients, again);
        }
        let mut calls = Vec::with_capacity(clients.unsent_count() + 4);
        calls.extend(self.links.sends().chain(ClientSockets::sends(clients, again)));
        // An error shows again when the rest is written.
        let mut results = self.sockets.make(&mut calls).map(|result| result.unwrap_or(0));
        self.links.complete_sends(&mut results);
        ClientSockets::complete_sends(clients, again, &mut results);
        assert!(results.next().is_none(), "each result belongs to a send");
        self.io_threads.flush();
    }

    fn write_to_peers(&mut self, inbox: &mut Vec<Event>) {
        self.links.write_queued(inbox);
    }

    fn set_peer_budget(&mut self, bytes: usize) {
        self.links.budget_bytes = bytes;
    }

    fn await_writable(&mut self, id: SessionId) {
        self.clients.newly_full.push(id);
    }

    fn close_gracefully(&mut self, connection: &mut Connection) {
        self.clients.close_gracefully(connection);
    }

    fn is_closing_connections(&self) -> bool {
        self.clients.is_closing()
    }

    fn reserve_for_clients(&mut self, clients: usize) {
        self.files = descriptors::raise_limit(clients);
    }

    fn clients_max(&self, members: usize) -> usize {
        let in_use = self.checkpoints.open_files() + 2 * members;
        descriptors::clients_within(self.files.saturating_sub(in_use))
    }

    fn refusal(&self) -> Refusal {
        self.links.refusal()
    }

    fn set_own_refusal(&mut self, refusal: Refusal) {
        self.links.set_own_refusal(refusal);
    }

    fn users_changed(&mut self, users: &Arc<Users>) {
        self.users.send_replace(users.clone());
    }

    fn figures(&self) -> DriverFigures {
        let findings = self.scrubber.findings();
        DriverFigures {
            process_id: std::process::id(),
            parent_process_id: std::os::unix::process::parent_id(),
            is_portable: platform::is_portable(),
            log: self.log.thread.figures(),
            durable_lsn: self.log.thread.durable().0,
            links: self.links.figures.clone(),
            connected_peers: self.links.connected(),
            peer_queue_bytes: self.links.queued_bytes(),
            scrubs: ScrubFigures {
                passes: findings.passes,
                bytes: findings.bytes,
                damaged: findings.damaged.iter().map(|file| file.name()).collect(),
                repaired: findings.repaired,
            },
            longest_turn: turns::longest(),
            is_defragmenting: self.defragmenter.is_running,
            defragmentation_passes: self.defragmenter.passes,
            certificate_expiry: self.tls.as_ref().map(|tls| tls.configs().expiry),
            authority_expiry: self.tls.as_ref().and_then(|tls| tls.configs().authority_expiry),
        }
    }

    fn begin_dump(&mut self) {
        if let Some(stand_in) = &self.stand_in {
            stand_in.want_dump();
        }
    }

    fn dump_result(&self) -> Option<Result<(), String>> {
        self.stand_in.as_ref().map_or(Some(Ok(())), |stand_in| stand_in.dump_result())
    }

    fn reset_figures(&mut self) {
        turns::reset();
    }
}

impl work::Workers for Io {
    fn run(&mut self, work: Work) {
        self.workers.run(work);
    }
}

impl NodeIo for Io {
    fn append_raft(&mut self, group: GroupId, record: &raft::Record) -> Lsn {
        match record.hashed() {
            // The leader hashed the entry when it was made; a follower, when it came.
            Some((head, payload, checksum)) => {
                self.log.appender.push_with_checksum(group, &head, payload, checksum)
            }
            None => self.log.appender.push_with(group, |buffer| record.encode(buffer)),
        }
    }

    fn append(&mut self, group: GroupId, encode: &dyn Fn(&mut Vec<u8>)) -> Lsn {
        self.log.appender.push_with(group, encode)
    }

    fn send(&mut self, to: NodeId, traffic: Traffic, message: PeerFrame) {
        self.links.send(to, traffic, &message);
    }

    fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        self.console.reply(session, seq, value);
    }

    /// The console subscribes to nothing.
    fn push(&mut self, _: SessionId, _: Value) {}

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
        self.checkpoints.ask(Job::Finish { group, files: None });
    }

    fn checkpoint_finish_linked(
        &mut self,
        group: GroupId,
        files: keypact_data::internal::spill::LinkedFiles,
    ) {
        self.checkpoints.ask(Job::Finish { group, files: Some(files) });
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
        Some(Box::new(self.stored.clone()))
    }

    fn queued_bytes(&self, to: NodeId) -> usize {
        self.links.queued_bulk_bytes(to)
    }

    fn log(&mut self, event: LogEvent) {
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
        self.log.drop_before = Some(self.log.drop_before.map_or(lsn, |before| before.max(lsn)));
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
