//! How long work takes in the simulator.

use keypact_simulator::internal::SharedHost;
use keypact_simulator::{Costs, Swarm};
use serde::Serialize;

/// The simulator's costs, in nanoseconds. Each node has a 10 Gbit/s link of its own, and by default also a core and a disk.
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
    /// The machine whose cores and disk the nodes and their clients share, if they do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<Host>,
}

/// A shared machine, and the costs in nanoseconds that matter when threads compete for its cores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Host {
    pub(crate) cores: usize,
    /// The load generator's CPU time for one request.
    pub(crate) client_ns: u64,
    /// CPU time to wake a node's main thread for one turn of the event loop.
    pub(crate) step_ns: u64,
    /// CPU time to append one record to the log, and later to apply it.
    pub(crate) record_ns: u64,
    /// The log thread's CPU time for one sync.
    pub(crate) sync_cpu_ns: u64,
}

impl Host {
    pub(super) fn shared(self) -> SharedHost {
        let mut shared = SharedHost::with_cores(self.cores);
        shared.client_ns = self.client_ns;
        shared.sync_cpu_ns = self.sync_cpu_ns;
        shared
    }
}

impl Default for Model {
    /// A small virtual machine. `keypact lab calibrate` prints the error of these values, and fitted ones.
    fn default() -> Model {
        Model { request_ns: 20_000, sync_ns: 300_000, client_rtt_ns: 60_000, peer_rtt_ns: 60_000, host: None }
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
    fn step_ns(self) -> u64 {
        self.host.map_or(self.request_ns / 4, |host| host.step_ns)
    }

    /// Appending and applying log records. The built-in costs count that as part of requests and messages.
    pub(super) fn records_ns(self, records: u64) -> u64 {
        self.host.map_or(0, |host| records * host.record_ns)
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
