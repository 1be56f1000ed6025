//! Divides the node's effects: replies and messages go to the clients, and all others to the driver.

use bytes::Bytes;
use keypact_coordination::raft;
use keypact_node::{LogEvent, NodeIo, PeerFrame, Roster, SessionId, StoreRequest, Traffic, internal};
use keypact_protocol::{GroupId, Lsn, NodeId, SnapshotChunk};
use keypact_resp::Value;

use super::driver::Driver;
use crate::connection::registry::Clients;

/// Once this many clients have replies, they are sent without waiting for the end of the batch, so that the clients can proceed.
const EARLY_SEND_CLIENTS: usize = 32;

/// Marks the sessions that the driver opens at the node by itself, as the console does. It gets their replies.
pub const DRIVER_SESSION_BIT: u64 = 1 << 63;
/// Marks those in which the front end runs a command for a client of another core.
pub(crate) const VISITOR_SESSION_BITS: u64 = DRIVER_SESSION_BIT | 1 << 62;

pub struct World {
    pub clients: Clients,
    pub driver: Box<dyn Driver>,
    /// What the node has logged since the last batch, for the console.
    pub(crate) events: Vec<LogEvent>,
    pub(crate) subscriber_output_bytes: usize,
    /// The node's replies in sessions with [`VISITOR_SESSION_BITS`], each with the number of its command.
    pub(crate) visitor_replies: Vec<(SessionId, u64, Value)>,
}

impl World {
    /// Has the driver send to peers and clients together. `again` includes clients that have had a send in this batch.
    pub(crate) fn send_output(&mut self, again: bool) {
        self.driver.send_output(&mut self.clients, again);
        self.clients.sent = self.clients.touched.len();
    }

    /// Sends the replies of other clients if there are many. It precedes a reply, so that a pipeline's first reply does not leave alone.
    #[inline(always)]
    pub(crate) fn send_early(&mut self, session: SessionId) {
        if self.clients.unsent_count() >= EARLY_SEND_CLIENTS && !self.clients.is_touched(session) {
            self.send_output(false);
        }
    }

    #[cold]
    fn reply_without_connection(&mut self, session: SessionId, seq: u64, value: Value) {
        if session.0 & VISITOR_SESSION_BITS == VISITOR_SESSION_BITS {
            self.visitor_replies.push((session, seq, value));
        } else {
            self.driver.reply(session, seq, value);
        }
    }

    pub(crate) fn push_to_client(&mut self, id: SessionId, value: Value) {
        self.clients.push(id, value, self.subscriber_output_bytes);
    }
}

// A provided method would hide the driver's own.
#[warn(clippy::missing_trait_methods)]
impl NodeIo for World {
    fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        if session.0 & DRIVER_SESSION_BIT != 0 {
            return self.reply_without_connection(session, seq, value);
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

    fn log(&mut self, event: LogEvent) {
        self.events.push(event.clone());
        self.driver.log(event);
    }

    fn append_raft(&mut self, group: GroupId, record: &raft::Record) -> Lsn {
        self.driver.append_raft(group, record)
    }

    fn append(&mut self, group: GroupId, encode: &dyn Fn(&mut Vec<u8>)) -> Lsn {
        self.driver.append(group, encode)
    }

    fn send(&mut self, to: NodeId, traffic: Traffic, message: PeerFrame) {
        self.driver.send(to, traffic, message)
    }

    fn wake_at(&mut self, at_ns: u64) {
        self.driver.wake_at(at_ns)
    }

    fn checkpoint_begin(&mut self, group: GroupId, meta: Bytes) {
        self.driver.checkpoint_begin(group, meta)
    }

    fn checkpoint_chunk(&mut self, group: GroupId, bytes: Bytes) {
        self.driver.checkpoint_chunk(group, bytes)
    }

    fn checkpoint_finish(&mut self, group: GroupId) {
        self.driver.checkpoint_finish(group)
    }

    fn checkpoint_finish_linked(
        &mut self,
        group: GroupId,
        files: keypact_data::internal::spill::LinkedFiles,
    ) {
        self.driver.checkpoint_finish_linked(group, files)
    }

    fn checkpoint_read(&mut self, group: GroupId, to: NodeId, chunk: u32) {
        self.driver.checkpoint_read(group, to, chunk)
    }

    fn incoming_chunk(&mut self, group: GroupId, chunk: SnapshotChunk) {
        self.driver.incoming_chunk(group, chunk)
    }

    fn checkpoint_delete(&mut self, group: GroupId) {
        self.driver.checkpoint_delete(group)
    }

    fn feed_files(&mut self, request: internal::FeedFileRequest) {
        self.driver.feed_files(request)
    }

    fn raise_format(&mut self, version: u32) {
        self.driver.raise_format(version)
    }

    fn spawn(&mut self, job: internal::Job) -> Option<internal::Job> {
        self.driver.spawn(job)
    }

    fn stored_state(&mut self) -> Option<Box<dyn internal::StoredState>> {
        self.driver.stored_state()
    }

    fn queued_bytes(&self, to: NodeId) -> usize {
        self.driver.queued_bytes(to)
    }

    fn catalog_store(&mut self, term: u64, request: StoreRequest) {
        self.driver.catalog_store(term, request)
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        self.driver.drop_log_before(lsn)
    }

    fn begin_purge(&mut self) {
        self.driver.begin_purge()
    }

    fn finish_purge(&mut self) {
        self.driver.finish_purge()
    }

    fn roster_changed(&mut self, roster: &Roster) {
        self.driver.roster_changed(roster)
    }
}
