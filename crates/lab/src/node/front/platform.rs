//! What the simulator gives a front end in the server's place: clocks, settings, and the rest of its driver.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use keypact_front::connection::Connection;
use keypact_front::connection::limits::Limits;
use keypact_front::connection::registry::{CONNECTIONS_MAX, Clients};
use keypact_front::connection::work::{Work, Workers};
use keypact_front::disk::Refusal;
use keypact_front::host::driver::{Driver, Read};
use keypact_front::host::driver_figures::DriverFigures;
use keypact_front::platform::{Platform, ProcessUsage};
use keypact_front::setup::{Options, SentinelOptions, ShownOptions};
use keypact_front::users::Users;
use keypact_node::{Event, Node, SessionId};
use keypact_protocol::Context;
use keypact_simulator::Random;

use super::socket::Socket;
use crate::node::driver::World;

/// Its clocks stand still during a step, so no batch exhausts its budget of time.
pub(super) struct Machine {
    pub(super) clocks: Cell<Context>,
    pub(super) random: RefCell<Random>,
}

impl Platform for Machine {
    fn now_ns(&self) -> u64 {
        self.clocks.get().now_ns
    }

    fn wall(&self) -> Duration {
        Duration::from_millis(self.clocks.get().wall_ms)
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        bytes.fill_with(|| self.random.borrow_mut().bits() as u8);
    }

    fn usage(&self) -> Option<ProcessUsage> {
        None
    }
}

/// A run is short and its pipelines are small, so a stop waits less than a server's, and some limits are low enough to be reached.
pub(super) fn draw_options(node: &Node, random: &mut Random) -> Options {
    let me = node.config().members.iter().find(|member| member.node_id() == node.id());
    Options {
        me: me.expect("a node's configuration lists it").clone(),
        cluster_id: node.config().hash_key,
        password: None,
        operator_password: Some("operator-secret".to_owned()),
        joining: None,
        limits: Limits {
            in_flight: if random.chance(100_000) { 4 } else { 1_024 },
            in_flight_bytes: 64 << 20,
            all_in_flight_bytes: 512 << 20,
            output_bytes: 64 << 20,
            output_bytes_max: 256 << 20,
        },
        connections: CONNECTIONS_MAX,
        input_bytes: 1 << 30,
        subscriber_output_bytes: 32 << 20,
        client_stall_ms: 60_000,
        command_timeout_ms: node.options().command_timeout_ms,
        drain_ms: random.pick(&[20, 500]),
        handover_ms: 100,
        handover_node_redis: false,
        local_scans: false,
        standalone: false,
        cluster_clients: false,
        replica_roles: false,
        sentinel: SentinelOptions {
            names: vec!["mymaster".to_owned()],
            password: Some("sentinel-secret".to_owned()),
            ..SentinelOptions::default()
        },
        maxmemory_bytes: node.options().maxmemory_bytes,
        segment_bytes: node.options().log_segment_bytes,
        disk_reserve_bytes: None,
        parameters: BTreeMap::new(),
        release_memory: None,
        shown: ShownOptions::default(),
    }
}

impl Workers for World {
    fn run(&mut self, work: Work) {
        self.front_work.push(work);
    }
}

/// The simulator takes the messages for peers after each step, and has no limit on queues or open files.
impl Driver for World {
    fn read(&mut self, clients: &mut Clients, reads: &mut [Read]) {
        for read in reads {
            read.result = Socket::of(clients.current(read.id)).read(&mut read.buffer.bytes);
        }
    }

    fn after_flush(&mut self, _: &Node, _: &mut Vec<Event>) {}

    fn submit_log(&mut self) {
        self.start_write();
    }

    fn send_output(&mut self, _: &mut Clients, _: bool) {}

    fn write_to_peers(&mut self, _: &mut Vec<Event>) {}

    fn set_peer_budget(&mut self, _: usize) {}

    /// The socket itself remembers that it is full.
    fn await_writable(&mut self, _: SessionId) {}

    fn close_gracefully(&mut self, connection: &mut Connection) {
        let last_output = connection.take_last_output();
        Socket::of(connection).finish(&last_output);
    }

    fn is_closing_connections(&self) -> bool {
        false
    }

    fn reserve_for_clients(&mut self, _: usize) {}

    fn clients_max(&self, _: usize) -> usize {
        CONNECTIONS_MAX
    }

    fn refusal(&self) -> Refusal {
        Refusal::Nothing
    }

    fn set_own_refusal(&mut self, _: Refusal) {}

    fn users_changed(&mut self, _: &Arc<Users>) {}

    fn figures(&self) -> DriverFigures {
        DriverFigures::default()
    }

    fn reset_figures(&mut self) {}
}
