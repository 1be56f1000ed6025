//! A sink that records a protocol's effects, for tests that drive the protocol directly.

use bytes::Bytes;
use keypact_protocol::{Delivery, Lsn, NodeId, Protocol, Reply, Sink, SnapshotChunk, SnapshotRead};

/// A [`Sink`] that collects a protocol's effects in order, for unit tests, benchmarks and examples that
/// supply the inputs themselves.
///
/// There is no gate: normal and early effects are collected alike, and the caller decides when to report
/// [`CollectingSink::lsn`] as durable. Record contents and timers are discarded. The vectors are unbounded,
/// so drain them in long runs.
#[derive(Debug)]
pub struct CollectingSink<P: Protocol> {
    /// The LSN assigned to the last appended record.
    pub lsn: Lsn,
    /// The messages sent, with their destinations, including early ones.
    pub sent: Vec<(NodeId, P::Message)>,
    /// The replies to the host's requests, including early ones.
    pub replies: Vec<Reply>,
    /// The commands delivered, including early ones.
    pub delivered: Vec<Delivery>,
    /// The metadata of each requested checkpoint.
    pub checkpoints: Vec<Bytes>,
    /// The requests to read chunks of the local checkpoint for a peer.
    pub reads: Vec<SnapshotRead>,
    /// The chunks of a peer's snapshot that were passed to the host.
    pub chunks: Vec<SnapshotChunk>,
}

impl<P: Protocol> CollectingSink<P> {
    /// Creates an empty sink whose next record follows `lsn`, the last one replayed during recovery. Pass
    /// [`Lsn::ZERO`] for an empty log.
    #[must_use]
    pub fn after(lsn: Lsn) -> CollectingSink<P> {
        CollectingSink {
            lsn,
            sent: Vec::new(),
            replies: Vec::new(),
            delivered: Vec::new(),
            checkpoints: Vec::new(),
            reads: Vec::new(),
            chunks: Vec::new(),
        }
    }
}

impl<P: Protocol> Default for CollectingSink<P> {
    fn default() -> CollectingSink<P> {
        CollectingSink::after(Lsn::ZERO)
    }
}

impl<P: Protocol> Sink<P> for CollectingSink<P> {
    fn append(&mut self, _record: P::Record) -> Lsn {
        self.lsn = self.lsn.next();
        self.lsn
    }

    fn send(&mut self, to: NodeId, message: P::Message) {
        self.sent.push((to, message));
    }

    fn send_early(&mut self, to: NodeId, message: P::Message) {
        self.sent.push((to, message));
    }

    fn reply(&mut self, reply: Reply) {
        self.replies.push(reply);
    }

    fn reply_early(&mut self, reply: Reply) {
        self.replies.push(reply);
    }

    fn deliver(&mut self, delivery: Delivery) {
        self.delivered.push(delivery);
    }

    fn deliver_early(&mut self, delivery: Delivery) {
        self.delivered.push(delivery);
    }

    fn set_timer(&mut self, _timer: P::Timer, _at_ns: u64) {}

    fn cancel_timer(&mut self, _timer: P::Timer) {}

    fn checkpoint(&mut self, meta: Bytes) {
        self.checkpoints.push(meta);
    }

    fn drop_log_before(&mut self, _lsn: Lsn) {}

    fn snapshot_out(&mut self, read: SnapshotRead) {
        self.reads.push(read);
    }

    fn snapshot_in(&mut self, chunk: SnapshotChunk) {
        self.chunks.push(chunk);
    }
}
