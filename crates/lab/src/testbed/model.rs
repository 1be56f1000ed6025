//! How long work takes in the simulator.

use keypact_simulator::{Costs, Swarm};
use serde::Serialize;

/// The simulator's costs, in nanoseconds. Each node has one core, one disk and a 10 Gbit/s link of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Model {
    /// CPU time to receive, execute and answer one command. The other CPU costs are fixed fractions of it.
    pub request_ns: u64,
    /// The mean duration of a log sync.
    pub sync_ns: u64,
    /// The round-trip time between a client and its node.
    pub client_rtt_ns: u64,
    /// The mean round-trip time between nodes.
    pub peer_rtt_ns: u64,
}

impl Default for Model {
    /// A small virtual machine. `keypact lab calibrate` prints the error of these values, and fitted ones.
    fn default() -> Model {
        Model { request_ns: 20_000, sync_ns: 300_000, client_rtt_ns: 60_000, peer_rtt_ns: 60_000 }
    }
}

impl Model {
    pub(super) fn swarm(self, nodes: usize) -> Swarm {
        Swarm {
            delay_min_ns: self.peer_rtt_ns * 9 / 20,
            delay_spread_ns: self.peer_rtt_ns / 10,
            // A sync takes between one and two times this.
            sync_ns: self.sync_ns * 2 / 3,
            step_ns: self.step_ns(),
            costs: Costs {
                input_ns: 0,
                // The process reports the cost of its inputs in nanoseconds.
                work_ns: 1,
                send_ns: self.request_ns / 10,
                reply_ns: self.socket_ns(),
                link_bytes_per_s: 1_250_000_000,
                overhead_bytes: 66,
                count_bytes: true,
            },
            ..Swarm::calm(nodes)
        }
    }

    /// One turn of the event loop.
    pub(crate) fn step_ns(self) -> u64 {
        self.request_ns / 4
    }

    /// One read from or write to a socket.
    pub(super) fn socket_ns(self) -> u64 {
        self.request_ns / 2
    }

    /// Decoding and applying a peer's message. Pricing it by size treats all protocols alike.
    pub(super) fn message_ns(self, bytes: u64) -> u64 {
        self.request_ns * (50 + bytes) / 1_000
    }
}
