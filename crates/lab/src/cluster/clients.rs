//! The clients of a cluster. Client 0 is the administrator; the others send pipelines of reads and writes to any node.

use std::collections::BTreeMap;

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::{Arguments, Value};
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, MILLISECOND_NS, Random, SECOND_NS, Tally, Violation,
};

use super::ClusterProcess;
use super::admin::{Admin, Task, unfinished};
use super::history::{Operation, Outcome};
use super::keyspace::{Keyspace, Replication, State};
use super::removals;
use crate::node::process::{NodeReply, NodeRequest};

type Out = ClientEffects<ClusterProcess>;

const ADMIN: ClientId = ClientId(0);
/// After some requests for a relocation, this client writes to that keyspace without long pauses. Otherwise few writes would meet the
/// end of a copy, or a fence.
const BURST_CLIENT: ClientId = ClientId(1);
const BURST_NS: u64 = 1_200 * MILLISECOND_NS;
const BURST_THINK_NS_MAX: u64 = 8 * MILLISECOND_NS;
const BURSTS_MAX: u32 = 3;
/// A connection is given up after waiting this long.
const TIMEOUT_NS: u64 = 2 * SECOND_NS;
/// Runs its arguments as a command. It has no spaces, which separate the words of a command here.
const SCRIPT: &str = "return(redis.call(unpack(ARGV)))";

#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub(super) clients: u32,
    /// The longest pipeline.
    pub(super) pipeline: u64,
    /// The longest pause between two pipelines.
    pub(super) think_max_ns: u64,
    /// The longest pause between two changes by the administrator.
    pub(super) admin_max_ns: u64,
}

/// What a reply belongs to.
#[derive(Clone, Copy, Debug, Default)]
struct Awaited {
    /// Indices of the keyspace, the key and the operation.
    operation: Option<(usize, usize, usize)>,
    /// Indices of the keyspace and the short-lived key.
    removal: Option<(usize, usize, removals::Step)>,
    task: Option<Task>,
}

#[derive(Debug, Default)]
struct Client {
    /// `None` until it has connected.
    node: Option<NodeId>,
    connection: u64,
    next_place: u64,
    awaited: BTreeMap<u64, Awaited>,
    /// Only the newest wake-up counts.
    token: u64,
    last_command: String,
    last_reply: Option<Value>,
}

#[derive(Debug)]
pub(crate) struct ClusterClients {
    workload: Workload,
    admin: Admin,
    clients: Vec<Client>,
    pub(super) keyspaces: Vec<Keyspace>,
    elements: u64,
    /// The keyspace and the end of the latest burst.
    burst: Option<(usize, u64)>,
    bursts: u32,
    /// When the faults ended.
    healed_ns: Option<u64>,
    unexpected: Option<Violation>,
}

impl ClusterClients {
    pub(super) fn new(workload: Workload, admin: Admin, keyspaces: Vec<Keyspace>) -> ClusterClients {
        let clients = (0..=workload.clients).map(|_| Client::default()).collect();
        ClusterClients {
            workload,
            admin,
            clients,
            keyspaces,
            elements: 0,
            burst: None,
            bursts: 0,
            healed_ns: None,
            unexpected: None,
        }
    }

    /// The keys that may be used now: all active ones, and after the faults those that have not taken a write since.
    fn open_keys(&self) -> Vec<(usize, usize)> {
        let mut open = Vec::new();
        for (at, keyspace) in
            self.keyspaces.iter().enumerate().filter(|(_, keyspace)| keyspace.state == State::Active)
        {
            for (index, key) in keyspace.keys.iter().enumerate() {
                let is_recent =
                    |op: &&Operation| self.healed_ns.is_some_and(|healed_ns| op.invoked_ns >= healed_ns);
                if !key.operations.iter().rev().take_while(is_recent).any(Operation::is_acknowledged) {
                    open.push((at, index));
                }
            }
        }
        open
    }

    fn send(&mut self, id: ClientId, text: String, awaited: Awaited, out: &mut Out) {
        let client = &mut self.clients[id.0 as usize];
        let words: Vec<&[u8]> = text.split_whitespace().map(str::as_bytes).collect();
        let command = Command::parse(Arguments::from_parts(&words))
            .expect("the workload generates only valid commands");
        let request = NodeRequest { place: client.next_place, connection: client.connection, command };
        out.request(id, client.node.expect("a client connects before it sends"), request);
        client.awaited.insert(client.next_place, awaited);
        client.next_place += 1;
        client.last_command = text;
    }

    fn record(
        &mut self,
        id: ClientId,
        (at, key): (usize, usize),
        element: Option<u64>,
        now_ns: u64,
    ) -> Awaited {
        let operations = &mut self.keyspaces[at].keys[key].operations;
        operations.push(Operation {
            client: id.0,
            connection: self.clients[id.0 as usize].connection,
            element,
            invoked_ns: now_ns,
            returned_ns: u64::MAX,
            outcome: Outcome::Unknown,
        });
        Awaited { operation: Some((at, key, operations.len() - 1)), ..Awaited::default() }
    }

    fn send_pipeline(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let open = self.open_keys();
        if open.is_empty() {
            return;
        }
        let keys = [(); 2].map(|()| random.pick(&open));
        let has_field_expiry = !self.keyspaces[keys[0].0].may_use_gossip();
        let Keyspace { name, removals, .. } = &mut self.keyspaces[keys[0].0];
        if self.healed_ns.is_none()
            && random.chance(500_000)
            && let Some((index, step, command)) = removals::draw(name, has_field_expiry, removals, random)
        {
            self.send(
                id,
                command,
                Awaited { removal: Some((keys[0].0, index, step)), ..Awaited::default() },
                out,
            );
        }
        for _ in 0..random.between(1, self.workload.pipeline) {
            let (at, index) = random.pick(&keys);
            self.elements += 1;
            let element = (self.healed_ns.is_some() || random.chance(600_000)).then_some(self.elements);
            let awaited = self.record(id, (at, index), element, now_ns);
            let (key, is_strong) =
                (&self.keyspaces[at].keys[index], self.keyspaces[at].contract.weak.is_none());
            let command = element.map_or_else(|| key.read_command(), |element| key.write_command(element));
            match random.below(10) {
                0 if element.is_some() => {
                    self.send(id, "MULTI".to_owned(), Awaited::default(), out);
                    self.send(id, command, Awaited::default(), out);
                    self.send(id, "EXEC".to_owned(), awaited, out);
                }
                1 if is_strong => {
                    self.send(id, format!("EVAL {SCRIPT} 1 {} {command}", key.name), awaited, out);
                }
                2 if is_strong && let Some(rewrite) = key.rewrite_command() => {
                    self.send(id, rewrite, Awaited::default(), out);
                    self.send(id, command, awaited, out);
                }
                _ => self.send(id, command, awaited, out),
            }
        }
    }

    /// The keyspace that this client writes to in a burst.
    fn burst_keyspace(&self, id: ClientId, now_ns: u64) -> Option<usize> {
        let (at, until_ns) = self.burst.filter(|_| id == BURST_CLIENT && self.healed_ns.is_none())?;
        (now_ns < until_ns && self.keyspaces[at].state == State::Active).then_some(at)
    }

    fn send_write(&mut self, id: ClientId, at: usize, now_ns: u64, random: &mut Random, out: &mut Out) {
        let index = random.index(self.keyspaces[at].keys.len());
        self.elements += 1;
        let awaited = self.record(id, (at, index), Some(self.elements), now_ns);
        self.send(id, self.keyspaces[at].keys[index].write_command(self.elements), awaited, out);
    }

    fn administer(&mut self, now_ns: u64, random: &mut Random, out: &mut Out) {
        let is_quiet =
            self.open_keys().is_empty() && self.clients.iter().all(|client| client.awaited.is_empty());
        let next = unfinished(&self.keyspaces).or_else(|| match self.healed_ns {
            None => self.admin.draw(&mut self.keyspaces, now_ns, random),
            Some(_) if is_quiet => self.admin.next_audit(&self.keyspaces),
            Some(_) => None,
        });
        let Some((task, command)) = next else { return };
        let awaited = match task {
            Task::FinalRead(at, key) => self.record(ADMIN, (at, key), None, now_ns),
            _ => Awaited::default(),
        };
        self.send(ADMIN, command, Awaited { task: Some(task), ..awaited }, out);
        if let Task::Relocate(at) = task
            && self.bursts < BURSTS_MAX
            && self.burst_keyspace(BURST_CLIENT, now_ns).is_none()
            && self.keyspaces[at].contract.was_always_linearizable()
        {
            (self.burst, self.bursts) = (Some((at, now_ns + BURST_NS)), self.bursts + 1);
            if self.clients[BURST_CLIENT.0 as usize].awaited.is_empty() {
                self.schedule(BURST_CLIENT, now_ns, random, out);
            }
        }
    }

    fn schedule(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let pause_max_ns = match id {
            _ if self.healed_ns.is_some() => 20 * MILLISECOND_NS,
            ADMIN if !self.admin.wanted.is_empty() => 20 * MILLISECOND_NS,
            ADMIN => self.workload.admin_max_ns,
            _ if self.burst_keyspace(id, now_ns).is_some() => BURST_THINK_NS_MAX,
            _ => self.workload.think_max_ns,
        };
        let client = &mut self.clients[id.0 as usize];
        let wait_ns = if client.awaited.is_empty() {
            random.between(1, pause_max_ns)
        } else {
            self.admin.timeout_ns(TIMEOUT_NS)
        };
        client.token += 1;
        out.wake_at(now_ns + wait_ns, id, client.token);
    }

    fn operations(&self) -> impl Iterator<Item = (Replication, &Operation)> {
        self.keyspaces.iter().flat_map(|keyspace| {
            keyspace
                .keys
                .iter()
                .flat_map(|key| &key.operations)
                .map(|operation| (keyspace.replication, operation))
        })
    }
}

impl Clients<ClusterProcess> for ClusterClients {
    fn len(&self) -> u32 {
        self.workload.clients + 1
    }

    fn start(&mut self, _nodes: &[NodeId], random: &mut Random, out: &mut Out) {
        (0..self.len()).for_each(|id| self.schedule(ClientId(id), 0, random, out));
    }

    fn wake(&mut self, now_ns: u64, id: ClientId, token: u64, random: &mut Random, out: &mut Out) {
        let client = &mut self.clients[id.0 as usize];
        if token != client.token {
            return;
        }
        if client.node.is_none() || !client.awaited.is_empty() || random.chance(100_000) {
            client.node = Some(NodeId(random.between(1, self.admin.nodes)));
            client.connection += 1;
            client.next_place = 0;
            client.awaited.clear();
        }
        match self.burst_keyspace(id, now_ns) {
            Some(at) => self.send_write(id, at, now_ns, random, out),
            None if id == ADMIN => self.administer(now_ns, random, out),
            None => self.send_pipeline(id, now_ns, random, out),
        }
        self.schedule(id, now_ns, random, out);
    }

    fn reply(
        &mut self,
        now_ns: u64,
        id: ClientId,
        from: NodeId,
        reply: NodeReply,
        random: &mut Random,
        out: &mut Out,
    ) {
        let client = &mut self.clients[id.0 as usize];
        if reply.connection != client.connection {
            return;
        }
        let Some(awaited) = client.awaited.remove(&reply.place) else {
            self.unexpected.get_or_insert(Violation::new(
                "answered-once",
                format!("{from} sent {id} a reply that matches no pending request: {reply:?}"),
            ));
            return;
        };
        if let Some((at, key, index)) = awaited.operation {
            let is_active = self.keyspaces[at].state == State::Active;
            let key = &mut self.keyspaces[at].keys[key];
            match key.outcome(key.operations[index].element.is_some(), &reply.value) {
                None if is_active => {
                    let detail = format!(
                        "{from} answered {:?} on key {} with the unexpected reply {:?}",
                        key.operations[index], key.name, reply.value
                    );
                    self.unexpected.get_or_insert(Violation::new("expected-reply", detail));
                }
                None | Some(Outcome::Unknown) => {}
                Some(outcome) => {
                    (key.operations[index].outcome, key.operations[index].returned_ns) = (outcome, now_ns)
                }
            }
        }
        if let Some((at, index, step)) = awaited.removal
            && self.keyspaces[at].state == State::Active
            && let Err(violation) = self.keyspaces[at].removals[index].answered(step, &reply.value)
            && self.keyspaces[at].contract.was_always_linearizable()
        {
            self.unexpected.get_or_insert(violation);
        }
        if let Some(task) = awaited.task {
            self.admin.answered(task, &reply.value, &mut self.keyspaces, now_ns);
        }
        client.last_reply = Some(reply.value);
        if client.awaited.is_empty() {
            self.schedule(id, now_ns, random, out);
        }
    }

    fn refused(
        &mut self,
        now_ns: u64,
        id: ClientId,
        _by: NodeId,
        request: NodeRequest,
        _: &mut Random,
        out: &mut Out,
    ) {
        let client = &self.clients[id.0 as usize];
        if request.connection == client.connection {
            // The timeout comes early.
            out.wake_at(now_ns + 10 * MILLISECOND_NS, id, client.token);
        }
    }

    fn liveness_begins(&mut self, now_ns: u64, _random: &mut Random, _out: &mut Out) {
        self.healed_ns = Some(now_ns);
    }

    fn satisfied(&self) -> bool {
        self.unexpected.is_some() || self.admin.audit.as_ref().is_some_and(|tasks| tasks.is_empty())
    }

    fn waiting_for(&self) -> String {
        let open = self.open_keys();
        let Client { last_command, last_reply, .. } = &self.clients[usize::from(!open.is_empty())];
        let stuck = open.first().map(|(at, _)| &self.keyspaces[*at]);
        let stuck = stuck.map(|keyspace| format!("writes to {} ({}): ", keyspace.name, keyspace.options));
        format!("{}{last_command}; the last reply was {last_reply:?}", stuck.unwrap_or_default())
    }

    fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        for (_, operation) in self.operations() {
            operation.count(&mut tally);
        }
        tally
    }

    fn judge(&self, _processes: &[&ClusterProcess]) -> Result<(), Violation> {
        self.unexpected.clone().map_or(Ok(()), Err)?;
        self.keyspaces.iter().try_for_each(|keyspace| {
            let named = |found: Violation| Violation {
                detail: format!("({}) {}", keyspace.options, found.detail),
                ..found
            };
            keyspace.judge().map_err(named)
        })
    }

    fn count_reached(&self, counters: &mut Counters) {
        counters.merge(&self.admin.counters);
        for (replication, operation) in self.operations() {
            counters.add(replication.counter(), u64::from(operation.is_acknowledged()));
        }
        for removal in self.keyspaces.iter().flat_map(|keyspace| &keyspace.removals) {
            counters.add(if removal.expires { "key-expired" } else { "key-deleted" }, removal.is_gone.into());
            counters.add("field-expired", (removal.is_hash && removal.is_gone).into());
        }
        let is_audited = |keyspace: &&Keyspace| self.satisfied() && keyspace.state == State::Active;
        for keyspace in self
            .keyspaces
            .iter()
            .filter(is_audited)
            .filter(|keyspace| keyspace.replication == Replication::Asynchronous)
        {
            counters.add(
                "asynchronous-write-lost",
                keyspace.keys.iter().map(|key| key.missing().len() as u64).sum(),
            );
            counters.add("asynchronous-not-linearizable", u64::from(keyspace.check_linearizable().is_err()));
        }
    }
}
