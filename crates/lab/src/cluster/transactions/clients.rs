//! The clients' connections. Client 0 is the administrator.
//!
//! After the faults, each client must commit a transaction over all partitions and check the total. Then nothing may be in doubt.

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, MILLISECOND_NS, Random, SECOND_NS, Tally, Violation,
};

use super::workload::{Job, Order, SCRATCH, Workload, total};
use crate::cluster::ClusterProcess;
use crate::cluster::admin::{Admin, Task, unfinished};
use crate::cluster::history::items;
use crate::cluster::keyspace::{Keyspace, State};
use crate::node::process::{NodeReply, NodeRequest};

type Out = ClientEffects<ClusterProcess>;

const ADMIN: ClientId = ClientId(0);
/// Sends commands back to back while another client commits.
const PROBER: ClientId = ClientId(1);
/// A connection is given up after waiting this long, or after the faults twice as long.
const TIMEOUT_NS: u64 = 2 * SECOND_NS;
const FINAL_JOBS: u32 = 2;

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster) struct Pace {
    pub(in crate::cluster) clients: u32,
    /// The longest pause between two transactions.
    pub(in crate::cluster) think_max_ns: u64,
    /// All clients end their pauses at about the same moments.
    pub(in crate::cluster) is_in_step: bool,
    /// The longest pause between two changes by the administrator.
    pub(in crate::cluster) admin_max_ns: u64,
}

#[derive(Debug)]
enum Awaited {
    Order(Order),
    FinalOrder(Order),
    Task(Task),
    Doubts,
}

#[derive(Debug, Default)]
struct Client {
    node: Option<NodeId>,
    connection: u64,
    next_place: u64,
    awaited: Option<Awaited>,
    next: Option<Order>,
    /// Only the newest wake-up counts.
    token: u64,
    final_jobs: u32,
    last_reply: Option<Value>,
}

#[derive(Debug)]
pub(crate) struct TransactionClients {
    pace: Pace,
    admin: Admin,
    keyspaces: Vec<Keyspace>,
    clients: Vec<Client>,
    workload: Workload,
    is_healed: bool,
    is_audited: bool,
}

impl TransactionClients {
    pub(in crate::cluster) fn new(pace: Pace, admin: Admin, keyspaces: Vec<Keyspace>) -> TransactionClients {
        let clients = (0..=pace.clients).map(|_| Client::default()).collect();
        TransactionClients {
            pace,
            admin,
            keyspaces,
            clients,
            workload: Workload::default(),
            is_healed: false,
            is_audited: false,
        }
    }

    fn unfinished_client(&self) -> Option<&Client> {
        self.clients[1..].iter().find(|client| client.final_jobs < FINAL_JOBS)
    }

    fn administer(&mut self, now_ns: u64, random: &mut Random) -> (Awaited, Vec<String>) {
        let mut next = unfinished(&self.keyspaces);
        if next.is_none() && !self.is_healed && random.chance(800_000) {
            next = self.admin.draw(&mut self.keyspaces, now_ns, random);
            self.admin.wanted.clear();
        }
        if let Some((Task::Drop(at @ ..SCRATCH), _)) = next {
            // Only the scratch keyspace may go.
            (self.keyspaces[at].state, self.keyspaces[SCRATCH].state) = (State::Active, State::Dropping);
            next = unfinished(&self.keyspaces);
        }
        next.map_or((Awaited::Doubts, vec!["TXN LIST".to_owned()]), |(task, command)| {
            (Awaited::Task(task), vec![command])
        })
    }

    fn next_order(&mut self, id: ClientId, random: &mut Random) -> Option<(Awaited, Vec<String>)> {
        let client = &mut self.clients[id.0 as usize];
        let (order, awaited): (_, fn(Order) -> Awaited) = match (client.next.take(), client.final_jobs) {
            (Some(order), _) => (order, Awaited::Order),
            _ if id == PROBER && self.workload.is_probing() => (self.workload.probe(), Awaited::Order),
            _ if !self.is_healed => (self.workload.draw(&self.keyspaces, random), Awaited::Order),
            _ if unfinished(&self.keyspaces).is_some() => return None,
            (_, 0) => (self.workload.touch_all(&self.keyspaces), Awaited::FinalOrder),
            (_, 1) => (total(&self.keyspaces), Awaited::FinalOrder),
            _ => return None,
        };
        let commands = order.1.clone();
        Some((awaited(order), commands))
    }

    fn answered(&mut self, id: ClientId, reply: Value, now_ns: u64, random: &mut Random) {
        let is_quiet = self.unfinished_client().is_none();
        let client = &mut self.clients[id.0 as usize];
        match client.awaited.take() {
            Some(Awaited::Order(order)) => client.next = self.workload.answered(order, &reply, random),
            Some(Awaited::FinalOrder(order)) => {
                self.workload.answered(order, &reply, random);
                client.final_jobs += u32::from(items(&reply).is_some());
            }
            Some(Awaited::Task(task)) => self.admin.answered(task, &reply, &mut self.keyspaces, now_ns),
            Some(Awaited::Doubts) => {
                self.admin.counters.add("listed-in-doubt", items(&reply).map_or(0, |rows| rows.len() as u64));
                self.is_audited |= is_quiet && items(&reply).is_some_and(<[Value]>::is_empty);
            }
            None => {
                _ = self.workload.violation.get_or_insert(Violation::new(
                    "answered-once",
                    format!("{id} received a reply that matches no pending request: {reply:?}"),
                ))
            }
        }
        // A new connection also ends a watch that no `EXEC` follows.
        client.node.take_if(|_| matches!(reply, Value::Error(_)));
        client.last_reply = Some(reply);
    }

    fn schedule(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let pause_max_ns = match id {
            ADMIN if !self.is_healed && unfinished(&self.keyspaces).is_none() => self.pace.admin_max_ns,
            ADMIN => 20 * MILLISECOND_NS,
            PROBER if self.workload.is_probing() => 1_000,
            // Back-to-back requests show what real-time order forbids.
            _ => random.pick(&[1_000, self.pace.think_max_ns, self.pace.think_max_ns]),
        };
        let client = &mut self.clients[id.0 as usize];
        let wait_ns = if client.awaited.is_some() {
            self.admin.timeout_ns(TIMEOUT_NS) << u8::from(self.is_healed)
        } else if self.pace.is_in_step && id != ADMIN && pause_max_ns == self.pace.think_max_ns {
            pause_max_ns - now_ns % pause_max_ns + random.below(5 * MILLISECOND_NS)
        } else {
            random.between(1, pause_max_ns)
        };
        client.token += 1;
        out.wake_at(now_ns + wait_ns, id, client.token);
    }
}

impl Clients<ClusterProcess> for TransactionClients {
    fn len(&self) -> u32 {
        self.pace.clients + 1
    }

    fn start(&mut self, _nodes: &[NodeId], random: &mut Random, out: &mut Out) {
        (0..self.len()).for_each(|id| self.schedule(ClientId(id), 0, random, out));
    }

    fn wake(&mut self, now_ns: u64, id: ClientId, token: u64, random: &mut Random, out: &mut Out) {
        let at = id.0 as usize;
        if token != self.clients[at].token {
            return;
        }
        if self.clients[at].awaited.is_some() {
            self.answered(id, Value::error("UNCERTAIN", "no reply"), now_ns, random);
        }
        let is_watching = matches!(self.clients[at].next, Some((Job::Transfer(_), _)));
        let next =
            if id == ADMIN { Some(self.administer(now_ns, random)) } else { self.next_order(id, random) };
        if let Some((awaited, commands)) = next {
            let client = &mut self.clients[at];
            client.node.take_if(|_| !is_watching && random.chance(200_000));
            let node = *client.node.get_or_insert_with(|| {
                (client.connection, client.next_place) = (client.connection + 1, 0);
                NodeId(random.between(1, self.admin.nodes))
            });
            for text in commands {
                let words: Vec<&[u8]> = text.split_whitespace().map(str::as_bytes).collect();
                let command =
                    Command::from_parts(&words).expect("the workload generates only valid commands");
                out.request(
                    id,
                    node,
                    NodeRequest { place: client.next_place, connection: client.connection, command },
                );
                client.next_place += 1;
            }
            client.awaited = Some(awaited);
        }
        if self.workload.is_probing() && self.clients[PROBER.0 as usize].awaited.is_none() {
            self.schedule(PROBER, now_ns, random, out);
        }
        self.schedule(id, now_ns, random, out);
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
        let client = &self.clients[id.0 as usize];
        if client.node.is_some()
            && (reply.connection, reply.place + 1) == (client.connection, client.next_place)
        {
            self.answered(id, reply.value, now_ns, random);
            self.schedule(id, now_ns, random, out);
        }
    }

    fn refused(
        &mut self,
        now_ns: u64,
        id: ClientId,
        _: NodeId,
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

    fn liveness_begins(&mut self, _: u64, _: &mut Random, _: &mut Out) {
        self.is_healed = true;
    }

    fn satisfied(&self) -> bool {
        self.is_audited || self.workload.violation.is_some()
    }

    fn waiting_for(&self) -> String {
        match (unfinished(&self.keyspaces), self.unfinished_client()) {
            (Some((_, command)), _) => {
                format!("{command}; the last reply was {:?}", self.clients[0].last_reply)
            }
            (_, Some(client)) => {
                format!("a transaction over all partitions; the last reply was {:?}", client.last_reply)
            }
            _ => format!("TXN LIST is not empty; the last reply was {:?}", self.clients[0].last_reply),
        }
    }

    fn tally(&self) -> Tally {
        self.workload.tally
    }

    fn judge(&self, _: &[&ClusterProcess]) -> Result<(), Violation> {
        self.workload.judge()
    }

    fn count_reached(&self, counters: &mut Counters) {
        counters.merge(&self.admin.counters);
        counters.merge(&self.workload.counters);
    }
}
