//! What a workload can do with one of its clients.

use std::sync::{Arc, Mutex, MutexGuard};

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_simulator::{ClientEffects, ClientId, Outage, Random, Violation};

use super::conditions::{CALM_PATIENCE_NS, Conditions};
use super::connection::{Call, Connection};
use super::{ACT, WholeNode};
use crate::node::process::NodeRequest;

/// The methods of [`ClientEffects`], for any kind of whole node.
pub(crate) trait Controls {
    fn request(&mut self, client: ClientId, to: NodeId, request: NodeRequest);
    fn wake_at(&mut self, at_ns: u64, client: ClientId, token: u64);
    fn set_cut_links(&mut self, links: Vec<(NodeId, NodeId)>);
    fn outage_at(&mut self, at_ns: u64, outage: Outage, nodes: Vec<NodeId>, length_ns: u64);
    fn end_outages(&mut self);
    fn set_link_delay(&mut self, from: NodeId, to: NodeId, delay_ns: (u64, u64));
    fn stall_link(&mut self, from: NodeId, to: NodeId, until_ns: u64);
    fn set_sync_delay(&mut self, node: NodeId, delay_ns: u64);
    fn set_quiet(&mut self, is_quiet: bool);
}

impl<P: WholeNode> Controls for ClientEffects<P> {
    fn request(&mut self, client: ClientId, to: NodeId, request: NodeRequest) {
        ClientEffects::request(self, client, to, request);
    }

    fn wake_at(&mut self, at_ns: u64, client: ClientId, token: u64) {
        ClientEffects::wake_at(self, at_ns, client, token);
    }

    fn set_cut_links(&mut self, links: Vec<(NodeId, NodeId)>) {
        ClientEffects::set_cut_links(self, links);
    }

    fn outage_at(&mut self, at_ns: u64, outage: Outage, nodes: Vec<NodeId>, length_ns: u64) {
        ClientEffects::outage_at(self, at_ns, outage, nodes, length_ns);
    }

    fn end_outages(&mut self) {
        ClientEffects::end_outages(self);
    }

    fn set_link_delay(&mut self, from: NodeId, to: NodeId, delay_ns: (u64, u64)) {
        ClientEffects::set_link_delay(self, from, to, delay_ns);
    }

    fn stall_link(&mut self, from: NodeId, to: NodeId, until_ns: u64) {
        ClientEffects::stall_link(self, from, to, until_ns);
    }

    fn set_sync_delay(&mut self, node: NodeId, delay_ns: u64) {
        ClientEffects::set_sync_delay(self, node, delay_ns);
    }

    fn set_quiet(&mut self, is_quiet: bool) {
        ClientEffects::set_quiet(self, is_quiet);
    }
}

/// Parses a command whose words are separated by spaces.
pub(crate) fn parse_command(text: &str) -> Command {
    let words: Vec<&[u8]> = text.split_whitespace().map(str::as_bytes).collect();
    Command::from_parts(&words)
        .unwrap_or_else(|error| panic!("the workload's command {text} is invalid: {error}"))
}

/// What the clients of one driver have in common.
#[derive(Debug, Default)]
pub(super) struct Common {
    /// The simulator's id of client 0.
    pub(super) first_id: u32,
    pub(super) nodes: u64,
    /// Whether nodes learn that a client has left. Otherwise its connection stays half-open.
    pub(super) closes_connections: bool,
    pub(super) is_healed: bool,
    pub(super) last_token: u64,
    pub(super) violation: Option<Violation>,
    pub(super) conditions: Arc<Mutex<Conditions>>,
}

impl Common {
    /// A seed has one thread. The mutex only keeps the released `NodeClients` `Send` and `Sync`.
    pub(super) fn conditions(&self) -> MutexGuard<'_, Conditions> {
        self.conditions.try_lock().expect("the conditions are not in use")
    }
}

/// One client, during one callback of its workload.
pub(crate) struct Client<'a, T> {
    pub(crate) index: usize,
    pub(crate) now_ns: u64,
    pub(crate) random: &'a mut Random,
    pub(crate) controls: &'a mut dyn Controls,
    pub(super) connection: &'a mut Connection<T>,
    pub(super) common: &'a mut Common,
}

impl<T> Client<'_, T> {
    fn id(&self) -> ClientId {
        ClientId(self.common.first_id + self.index as u32)
    }

    /// Whether the faults have ended.
    pub(crate) fn is_healed(&self) -> bool {
        self.common.is_healed
    }

    /// The node that it is connected to.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.connection.node
    }

    /// The number of its current connection.
    pub(crate) fn connection(&self) -> u64 {
        self.connection.number
    }

    pub(crate) fn calls_in_flight(&self) -> usize {
        self.connection.calls.len()
    }

    /// Replaces its connection.
    pub(crate) fn connect(&mut self, node: NodeId) {
        self.disconnect();
        *self.connection = Connection::new(Some(node), self.connection.number + 1);
    }

    /// Connects to a random node if it has no connection, and otherwise with a chance of `move_ppm`. Returns whether it did.
    pub(crate) fn connect_anywhere(&mut self, move_ppm: u32) -> bool {
        let moves = self.node().is_none() || self.random.chance(move_ppm);
        if moves {
            let node = NodeId(self.random.between(1, self.common.nodes));
            self.connect(node);
        }
        moves
    }

    pub(crate) fn disconnect(&mut self) {
        assert!(self.connection.calls.is_empty(), "a client leaves only after its calls have ended");
        if self.node().is_some() && self.common.closes_connections {
            // A node closes a connection that skips a place.
            self.connection.next_place += 1;
            self.send(parse_command("READWRITE"));
        }
        self.connection.node = None;
    }

    /// Sends a request that belongs to no call, so that only pushes may answer it.
    pub(crate) fn send(&mut self, command: Command) {
        let id = self.id();
        let node = self.node().expect("a client connects before it sends");
        let Connection { next_place: place, number: connection, .. } = *self.connection;
        self.controls.request(id, node, NodeRequest { place, connection, command });
        self.connection.next_place += 1;
    }

    /// Sends a pipeline of commands in the form of [`parse_command`], to database 0.
    pub(crate) fn call(&mut self, purpose: T, commands: &[impl AsRef<str>], timeout_ns: u64) {
        let commands = commands.iter().map(|text| parse_command(text.as_ref())).collect();
        self.call_in(0, purpose, commands, timeout_ns);
    }

    /// Sends a pipeline, after a `SELECT` if the connection uses another database.
    pub(crate) fn call_in(
        &mut self,
        database: u8,
        purpose: T,
        mut commands: Vec<Command>,
        mut timeout_ns: u64,
    ) {
        assert!(!commands.is_empty(), "a call has a command");
        let mut calm_names = None;
        if self.common.conditions().is_calm {
            self.common.conditions().calm_calls_in_flight += 1;
            calm_names = Some(commands.iter().map(|command| command.spec().name).collect());
            timeout_ns += CALM_PATIENCE_NS;
        }
        let mut prelude = 0;
        if self.connection.database != database {
            self.connection.database = database;
            commands.insert(0, parse_command(&format!("SELECT {database}")));
            prelude += 1;
        }
        self.common.last_token += 1;
        self.connection.calls.push_back(Call {
            purpose,
            token: self.common.last_token,
            node: self.connection.node,
            sent_ns: self.now_ns,
            first_place: self.connection.next_place,
            calm_names,
            prelude,
            replies: vec![None; commands.len()],
        });
        for command in commands {
            self.send(command);
        }
        let id = self.id();
        self.controls.wake_at(self.now_ns + timeout_ns, id, self.common.last_token);
    }

    /// Lets this or another client of the workload act at `at_ns`, unless its window is full then.
    pub(crate) fn wake(&mut self, index: usize, at_ns: u64) {
        self.controls.wake_at(at_ns, ClientId(self.common.first_id + index as u32), ACT);
    }

    /// Announces faults. Returns whether they may begin, because all calls from before the first announcement have ended.
    pub(crate) fn end_calm(&mut self) -> bool {
        let mut conditions = self.common.conditions();
        conditions.is_calm = false;
        conditions.calm_calls_in_flight == 0
    }

    /// Keeps the other workloads of the mix from acting. Their calls in flight still end.
    pub(crate) fn hold_others(&mut self) {
        self.common.conditions().holder = Some(self.common.first_id);
    }

    pub(crate) fn release_others(&mut self) {
        let mut conditions = self.common.conditions();
        conditions.holder = None;
        for (id, token) in conditions.held.drain(..) {
            self.controls.wake_at(self.now_ns, id, token);
        }
    }

    /// Ends the run with a violation.
    pub(crate) fn report(&mut self, Violation { property, detail }: Violation) {
        let id = self.id();
        let node = self.node();
        let detail = format!("{id}, connected to {node:?}, at {} ms: {detail}", self.now_ns / 1_000_000);
        self.common.violation.get_or_insert(Violation { property, detail });
    }
}
