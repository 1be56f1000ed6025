//! Client 0 creates the keyspaces and cuts the links. Every other client uses one keyspace at one node, and never reconnects.

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::{Arguments, Value};
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, MILLISECOND_NS, Random, SECOND_NS, Tally, Violation,
};

use super::ClusterProcess;
use super::topology::Topology;
use crate::node::process::{NodeReply, NodeRequest};

type Out = ClientEffects<ClusterProcess>;

const ADMIN: ClientId = ClientId(0);
/// The longest that a client at a connected node may go without success.
const STALL_MAX_NS: u64 = 3 * SECOND_NS;
/// How long each topology lasts: long enough for a stall to exceed the limit.
const PHASE_NS: u64 = 4 * SECOND_NS;
/// Name, options, and whether the keyspace is linearizable. The linearizable ones take part in the transaction.
const KEYSPACES: [(&str, &str, bool); 5] = [
    ("raft", "REPLICATION raft PARTITIONS 2", true),
    ("chain", "REPLICATION chain", true),
    ("sync", "REPLICATION leader-follower ACKS 1", true),
    ("async", "REPLICATION leader-follower ACKS 0", false),
    ("gossip", "REPLICATION gossip", false),
];

/// Alternately increments its counter and reads it. The one without a keyspace writes across keyspaces instead.
#[derive(Debug, Default)]
struct Client {
    node: u64,
    keyspace: Option<usize>,
    sent: u64,
    command: String,
    reads_next: bool,
    is_waiting: bool,
    /// When the first command since the last success was sent.
    stalled_ns: Option<u64>,
    last_error: String,
    /// The counter's last known value, and the increments that may have been applied.
    value: i64,
    increments: i64,
}

impl Client {
    fn send(&mut self, id: ClientId, text: String, out: &mut Out) {
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let command =
            Command::parse(Arguments::from_parts(&words)).expect("clients send commands that exist");
        out.request(id, NodeId(self.node), NodeRequest { place: self.sent, connection: 1, command });
        (self.sent, self.command, self.is_waiting) = (self.sent + 1, text, true);
    }

    fn next_command(&mut self) -> String {
        let node = self.node;
        match self.keyspace.map(|at| KEYSPACES[at].0) {
            None => format!("MSET raft:t{node} 1 chain:t{node} 1 sync:t{node} 1"),
            Some(name) if self.reads_next => format!("GET {name}:{node}"),
            Some(name) => {
                self.increments += 1;
                format!("INCR {name}:{node}")
            }
        }
    }

    /// A linearizable counter never falls, and counts no increment twice.
    fn check_counter(&mut self, reply: &Value) -> Result<(), Violation> {
        let was_read = core::mem::replace(&mut self.reads_next, matches!(reply, Value::Integer(_)));
        if self.keyspace.is_none_or(|at| !KEYSPACES[at].2) {
            return Ok(());
        }
        let value = match reply {
            Value::Integer(value) => Some(*value),
            Value::Bulk(text) => str::from_utf8(text).ok().and_then(|text| text.parse().ok()),
            _ => None,
        };
        let allowed = self.value + i64::from(!was_read)..=self.increments;
        self.value = value.filter(|value| allowed.contains(value)).ok_or_else(|| {
            Violation::new("linearizable", format!("{} returned {reply:?}, not in {allowed:?}", self.command))
        })?;
        Ok(())
    }
}

#[derive(Debug)]
struct Phase {
    topology: Topology,
    /// No commands are sent, so that the groups quiesce.
    is_idle: bool,
}

#[derive(Debug)]
pub(crate) struct ProgressClients {
    clients: Vec<Client>,
    created: usize,
    phases: Vec<Phase>,
    /// The current phase, and when it began.
    phase: (usize, u64),
    tally: Tally,
    violation: Option<Violation>,
}

impl ProgressClients {
    pub(super) fn new(nodes: u64, random: &mut Random) -> ProgressClients {
        let mut clients = vec![Client { node: 1, ..Client::default() }];
        for node in 1..=nodes {
            let keyspaces = (0..KEYSPACES.len()).map(Some).chain([None]);
            clients.extend(keyspaces.map(|keyspace| Client { node, keyspace, ..Client::default() }));
        }
        let whole = |is_idle| Phase { topology: Topology::whole(nodes), is_idle };
        let mut phases = vec![whole(random.chance(400_000))];
        phases.extend([(); 2].map(|()| Phase { topology: Topology::draw(nodes, random), is_idle: false }));
        phases.push(whole(false));
        ProgressClients {
            clients,
            created: 0,
            phases,
            phase: (0, 0),
            tally: Tally::default(),
            violation: None,
        }
    }

    fn administer(&mut self, now_ns: u64, out: &mut Out) {
        if let Some((name, options, _)) = KEYSPACES.get(self.created) {
            self.phase.1 = now_ns;
            return self.clients[0].send(ADMIN, format!("KEYSPACE CREATE {name} {options}"), out);
        }
        (1..self.clients.len()).for_each(|at| self.check_progress(at, now_ns));
        if self.violation.is_some() {
            // The replicas must converge before the violation is reported.
            self.phase.0 = self.phases.len();
            return out.set_cut_links(Vec::new());
        }
        if now_ns >= self.phase.1 + PHASE_NS {
            self.phase = (self.phase.0 + 1, now_ns);
            let Some(phase) = self.phases.get(self.phase.0) else { return };
            out.set_cut_links(phase.topology.cuts());
        }
        out.wake_at(now_ns + 100 * MILLISECOND_NS, ADMIN, 0);
    }

    /// A node that has just been reconnected is exempt: its commands from before may run into their timeouts.
    fn check_progress(&mut self, at: usize, now_ns: u64) {
        let (client, (index, began_ns)) = (&self.clients[at], self.phase);
        let Some((phase, stalled_ns)) = self.phases.get(index).zip(client.stalled_ns) else { return };
        let is_served = |phase: &Phase| phase.topology.serves(client.node);
        if now_ns > stalled_ns.max(began_ns) + STALL_MAX_NS
            && is_served(phase)
            && is_served(&self.phases[index.saturating_sub(1)])
        {
            let detail = format!(
                "node {} has not served {} for 3 s in {:?}, which began at {} ms; last error: {:?}",
                client.node,
                client.command,
                phase.topology,
                began_ns / MILLISECOND_NS,
                client.last_error
            );
            self.violation.get_or_insert(Violation::new("progress-during-partition", detail));
        }
    }
}

impl Clients<ClusterProcess> for ProgressClients {
    fn len(&self) -> u32 {
        self.clients.len() as u32
    }

    fn start(&mut self, _: &[NodeId], random: &mut Random, out: &mut Out) {
        (0..self.len()).for_each(|id| out.wake_at(SECOND_NS + random.below(SECOND_NS / 4), ClientId(id), 0));
    }

    fn wake(&mut self, now_ns: u64, id: ClientId, _: u64, random: &mut Random, out: &mut Out) {
        let Some(phase) = self.phases.get(self.phase.0) else { return };
        if id == ADMIN {
            return self.administer(now_ns, out);
        }
        if self.created < KEYSPACES.len() || phase.is_idle {
            return out.wake_at(now_ns + random.below(SECOND_NS / 2), id, 0);
        }
        let client = &mut self.clients[id.0 as usize];
        client.stalled_ns.get_or_insert(now_ns);
        let command = client.next_command();
        client.send(id, command, out);
    }

    fn reply(
        &mut self,
        now_ns: u64,
        id: ClientId,
        _: NodeId,
        reply: NodeReply,
        random: &mut Random,
        out: &mut Out,
    ) {
        let (at, mut pause_ns) = (id.0 as usize, 50 * MILLISECOND_NS);
        self.check_progress(at, now_ns);
        let client = &mut self.clients[at];
        client.is_waiting = false;
        match &reply.value {
            Value::Error(error) => {
                *(if error.code == "UNCERTAIN" {
                    &mut self.tally.unknown
                } else {
                    &mut self.tally.failed
                }) += 1;
                client.last_error = format!("{} {}", error.code, error.message);
            }
            _ if id == ADMIN => self.created += 1,
            value => {
                (client.stalled_ns, pause_ns) = (None, random.below(600 * MILLISECOND_NS));
                self.tally.ok += 1;
                self.violation = self.violation.take().or(client.check_counter(value).err());
            }
        }
        out.wake_at(now_ns + pause_ns, id, 0);
    }

    fn refused(&mut self, _: u64, _: ClientId, by: NodeId, _: NodeRequest, _: &mut Random, _: &mut Out) {
        self.violation
            .get_or_insert(Violation::new("progress-during-partition", format!("{by} has stopped")));
    }

    fn liveness_begins(&mut self, _: u64, _: &mut Random, _: &mut Out) {}

    fn satisfied(&self) -> bool {
        let is_over =
            self.phase.0 == self.phases.len() && self.clients.iter().all(|client| !client.is_waiting);
        is_over || self.violation.is_some()
    }

    fn waiting_for(&self) -> String {
        format!("{:?}", self.clients.iter().find(|client| client.is_waiting).unwrap_or(&self.clients[0]))
    }

    fn tally(&self) -> Tally {
        self.tally
    }

    fn judge(&self, _: &[&ClusterProcess]) -> Result<(), Violation> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    fn count_reached(&self, counters: &mut Counters) {
        self.phases.iter().for_each(|phase| phase.topology.count(counters));
        counters.add("cut-while-idle", self.phases[0].is_idle.into());
    }
}
