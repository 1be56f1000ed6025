//! What the simulator gave one process in a step. It is noted before the node sees it, so no bug of the node can change it.

use keypact_data::Command;
use keypact_node::PeerFrame;
use keypact_protocol::{NodeId, Wire};
use keypact_simulator::{ClientId, TraceHash};

/// A client, and the number of one of its connections.
pub(super) type ConnectionId = (ClientId, u64);

#[derive(Default)]
pub(super) struct Deliveries {
    /// The sender and the [`fingerprint`] of each frame.
    pub(super) frames: Vec<(NodeId, u64)>,
    /// The peers whose connections were reset.
    pub(super) resets: Vec<NodeId>,
    /// Each command with its connection, and its place there.
    pub(super) commands: Vec<(ConnectionId, u64, Command)>,
    /// Whether the disk was full, or the disk or a worker was holding up a job.
    pub(super) is_hindered: bool,
    buffer: Vec<u8>,
}

impl Deliveries {
    pub(super) fn begin_step(&mut self, is_hindered: bool) {
        self.frames.clear();
        self.resets.clear();
        self.commands.clear();
        self.is_hindered = is_hindered;
    }

    pub(super) fn add_frame(&mut self, from: NodeId, frame: &PeerFrame) {
        self.frames.push((from, fingerprint(frame, &mut self.buffer)));
    }
}

/// Identifies a frame at both ends of its link. `buffer` only saves an allocation.
pub(super) fn fingerprint(frame: &PeerFrame, buffer: &mut Vec<u8>) -> u64 {
    buffer.clear();
    frame.encode(buffer);
    let mut hash = TraceHash::default();
    hash.add_bytes(buffer);
    hash.value()
}
