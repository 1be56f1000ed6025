//! The clients of the probes, numbered after those of the main workload.
//!
//! The first client of each probe creates it. Once all exist, the outages are scheduled. The main workload's audit waits for their end.

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, MILLISECOND_NS, Random, SECOND_NS, Tally, Violation,
};

use super::geography::{EDGE, Geography, LARGE, SMALL};
use super::outages::{Promise, Schedule};
use super::probes::{self, ASYNCHRONOUS, BOUNDED, GOSSIP, Probe};
use crate::cluster::ClusterProcess;
use crate::cluster::admin::has_state;
use crate::cluster::history::{Operation, Outcome, field};
use crate::node::process::{NodeReply, NodeRequest};

type Out = ClientEffects<ClusterProcess>;

/// Each client's probe, region, percentage of writes, and longest pause in milliseconds. Every probe has writers in two regions.
const ROLES: [(usize, &str, u64, u64); 8] = [
    (BOUNDED, LARGE, 50, 300),
    (ASYNCHRONOUS, LARGE, 100, 250),
    (GOSSIP, LARGE, 100, 1_500),
    (BOUNDED, SMALL, 50, 400),
    (BOUNDED, EDGE, 5, 300),
    (BOUNDED, "eu", 0, 400),
    (ASYNCHRONOUS, SMALL, 100, 600),
    (GOSSIP, EDGE, 100, 600),
];
/// The chance that the creator of the bounded probe alters it instead of using it.
const CHANGE_PPM: u32 = 20_000;

#[derive(Clone, Copy, Debug)]
enum Awaited {
    Creation,
    Change,
    /// With its index in the probe's history.
    Operation(usize),
}

#[derive(Debug, Default)]
struct Client {
    node: Option<NodeId>,
    connection: u64,
    next_place: u64,
    awaited: Option<Awaited>,
    /// Only the newest wake-up counts.
    token: u64,
    /// Whether it has written since the faults ended.
    is_done: bool,
    last_reply: Option<Value>,
    /// Whether the node knew the keyspace when the connection began. Otherwise it may read the key from `default`, under that policy.
    is_known: bool,
}

impl Client {
    fn send(&mut self, id: ClientId, text: &str, out: &mut Out) {
        let words: Vec<&[u8]> = text.split_whitespace().map(str::as_bytes).collect();
        let command = Command::from_parts(&words).expect("the workload generates only valid commands");
        let request = NodeRequest { place: self.next_place, connection: self.connection, command };
        out.request(id, self.node.expect("a client connects before it sends"), request);
        self.next_place += 1;
    }
}

pub(crate) struct RegionClients {
    main: Box<dyn Clients<ClusterProcess>>,
    geography: Geography,
    /// One outage is the seed's only fault.
    is_calm: bool,
    probes: [Probe; 3],
    is_created: [bool; 3],
    clients: [Client; ROLES.len()],
    promise: Option<Promise>,
    outages_end_ns: Option<u64>,
    has_random_faults: bool,
    is_healed: bool,
    counters: Counters,
    unexpected: Option<Violation>,
}

impl RegionClients {
    pub(super) fn new(
        main: Box<dyn Clients<ClusterProcess>>,
        geography: Geography,
        is_calm: bool,
        random: &mut Random,
    ) -> RegionClients {
        RegionClients {
            main,
            probes: probes::draw(&geography, is_calm, random),
            geography,
            is_calm,
            is_created: [false; 3],
            clients: Default::default(),
            promise: None,
            outages_end_ns: None,
            has_random_faults: true,
            is_healed: false,
            counters: Counters::default(),
            unexpected: None,
        }
    }

    /// `None` for a client of the main workload.
    fn index(&self, id: ClientId) -> Option<usize> {
        id.0.checked_sub(self.main.len()).map(|at| at as usize)
    }

    fn advance_phase(&mut self, now_ns: u64, random: &mut Random, out: &mut Out) {
        match self.outages_end_ns {
            None if self.is_created == [true; 3] => {
                let mut schedule = Schedule {
                    geography: &self.geography,
                    end_ns: now_ns,
                    counters: &mut self.counters,
                    out,
                };
                if self.is_calm {
                    self.promise = Some(schedule.draw_single(random));
                } else {
                    schedule.draw_several(random);
                }
                self.outages_end_ns = Some(schedule.end_ns);
            }
            Some(end_ns) if now_ns > end_ns && !self.has_random_faults && !self.is_healed => {
                self.is_healed = true;
                self.main.liveness_begins(now_ns, random, out);
            }
            _ => {}
        }
    }

    fn send_next(&mut self, id: ClientId, at: usize, now_ns: u64, random: &mut Random, out: &mut Out) {
        let (client, (probe, region, write_percent, _)) = (&mut self.clients[at], ROLES[at]);
        if client.awaited.take().is_some() || client.node.is_none() || random.chance(50_000) {
            client.node = Some(random.pick(&self.geography.nodes_in(&[region])));
            (client.connection, client.next_place, client.is_known) = (client.connection + 1, 0, false);
            client.send(id, "KEYSPACE LIST", out);
            client.send(id, "READONLY", out);
        }
        let Probe { name, options, key, .. } = &mut self.probes[probe];
        let (awaited, command) = if !self.is_created[probe] {
            client.send(id, &format!("KEYSPACE CREATE {name} {options}"), out);
            (Awaited::Creation, format!("KEYSPACE INFO {name}"))
        } else if at == BOUNDED && !self.is_calm && !self.is_healed && random.chance(CHANGE_PPM) {
            (
                Awaited::Change,
                format!("KEYSPACE ALTER {name} {}", probes::draw_change(&self.geography, random)),
            )
        } else {
            let index = key.operations.len();
            // A client that has not got through tries to write, so that chance does not decide whether it is served.
            let is_retry = write_percent >= 50 && client.next_place == 2;
            let element =
                (self.is_healed || is_retry || random.below(100) < write_percent).then_some(index as u64);
            key.operations.push(Operation {
                client: at as u32,
                connection: client.connection,
                element,
                invoked_ns: now_ns,
                returned_ns: u64::MAX,
                outcome: Outcome::Unknown,
            });
            (
                Awaited::Operation(index),
                element.map_or_else(|| key.read_command(), |element| key.write_command(element)),
            )
        };
        client.send(id, &command, out);
        client.awaited = Some(awaited);
    }

    fn answered(&mut self, at: usize, reply: Value, now_ns: u64) {
        let (client, probe) = (&mut self.clients[at], &mut self.probes[ROLES[at].0]);
        match client.awaited.take() {
            Some(Awaited::Creation) => {
                client.is_known = has_state(&reply, "active");
                self.is_created[at] = client.is_known;
            }
            Some(Awaited::Operation(index)) => {
                match probe.key.outcome(probe.key.operations[index].element.is_some(), &reply) {
                    None => {
                        _ = self
                            .unexpected
                            .get_or_insert(probe.violation("expected-reply", &format!("{reply:?}")))
                    }
                    Some(Outcome::Unknown) => {}
                    // The next connection asks again.
                    Some(Outcome::Read(..)) if !client.is_known => client.node = None,
                    Some(outcome) => {
                        let operation = &mut probe.key.operations[index];
                        (operation.outcome, operation.returned_ns) = (outcome, now_ns);
                        client.is_done = self.is_healed && operation.is_acknowledged();
                    }
                }
            }
            Some(Awaited::Change) | None => {}
        }
        client.last_reply = Some(reply);
    }

    fn schedule(&mut self, at: usize, now_ns: u64, random: &mut Random, out: &mut Out) {
        let client = &mut self.clients[at];
        let wait_ns = match client.awaited {
            Some(Awaited::Creation) => self.geography.stretch(2 * SECOND_NS, 16),
            Some(_) => self.geography.stretch(SECOND_NS / 2, 5),
            None => random.between(1, self.geography.stretch(ROLES[at].3 * MILLISECOND_NS, 1)),
        };
        client.token += 1;
        out.wake_at(now_ns + wait_ns, ClientId(self.main.len() + at as u32), client.token);
    }

    /// Returns the counter of a promise that was kept.
    fn check_promise(&self, promise: &Promise) -> Result<&'static str, Violation> {
        let (probes, period, property, counter) = match promise {
            Promise::Survival(_, period) => {
                (&self.probes[..], period, "survives-region", "region-loss-survived")
            }
            Promise::OfflineService(period) => {
                (&self.probes[GOSSIP..], period, "edge-serves-alone", "edge-served-alone")
            }
        };
        let is_proof = |write: &Operation| {
            let region = ROLES[write.client as usize].1;
            let is_covered =
                if let Promise::Survival(lost, _) = promise { region != *lost } else { region == EDGE };
            is_covered
                && write.is_acknowledged()
                && period.contains(&write.invoked_ns)
                && period.contains(&write.returned_ns)
        };
        let stalled = probes.iter().find(|probe| !probe.key.operations.iter().any(is_proof));
        stalled.map_or(Ok(counter), |probe| {
            Err(probe.violation(property, &format!("no write succeeded in {promise:?}")))
        })
    }
}

impl Clients<ClusterProcess> for RegionClients {
    fn len(&self) -> u32 {
        self.main.len() + ROLES.len() as u32
    }

    fn start(&mut self, nodes: &[NodeId], random: &mut Random, out: &mut Out) {
        self.geography.delay_links(random, out);
        self.main.start(nodes, random, out);
        (0..ROLES.len()).for_each(|at| self.schedule(at, 0, random, out));
    }

    fn wake(&mut self, now_ns: u64, id: ClientId, token: u64, random: &mut Random, out: &mut Out) {
        let Some(at) = self.index(id) else { return self.main.wake(now_ns, id, token, random, out) };
        if token != self.clients[at].token || self.clients[at].is_done {
            return;
        }
        self.advance_phase(now_ns, random, out);
        if at < self.probes.len() || self.is_created[ROLES[at].0] {
            self.send_next(id, at, now_ns, random, out);
        }
        self.schedule(at, now_ns, random, out);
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
        let Some(at) = self.index(id) else { return self.main.reply(now_ns, id, from, reply, random, out) };
        if (reply.connection, reply.place) == (self.clients[at].connection, 0)
            && let Value::Array(rows) = &reply.value
        {
            let name = Value::bulk(self.probes[ROLES[at].0].name);
            self.clients[at].is_known =
                rows.iter().any(|row| field(row, "name") == Some(&name) && has_state(row, "active"));
        } else if (reply.connection, reply.place + 1)
            == (self.clients[at].connection, self.clients[at].next_place)
        {
            self.answered(at, reply.value, now_ns);
            self.schedule(at, now_ns, random, out);
        }
    }

    /// A probe's client waits for its timeout.
    fn refused(
        &mut self,
        now_ns: u64,
        id: ClientId,
        by: NodeId,
        request: NodeRequest,
        random: &mut Random,
        out: &mut Out,
    ) {
        if self.index(id).is_none() {
            self.main.refused(now_ns, id, by, request, random, out);
        }
    }

    fn liveness_begins(&mut self, _: u64, _: &mut Random, _: &mut Out) {
        self.has_random_faults = false;
    }

    fn satisfied(&self) -> bool {
        self.clients.iter().all(|client| client.is_done) && self.main.satisfied()
    }

    fn waiting_for(&self) -> String {
        let uncreated = self.is_created.iter().position(|is_created| !is_created);
        let Some(at) = uncreated.or_else(|| self.clients.iter().position(|client| !client.is_done)) else {
            return self.main.waiting_for();
        };
        let Probe { name, options, .. } = &self.probes[ROLES[at].0];
        format!("{name} ({options}): {:?}", self.clients[at])
    }

    fn tally(&self) -> Tally {
        let mut tally = self.main.tally();
        self.probes
            .iter()
            .flat_map(|probe| &probe.key.operations)
            .for_each(|operation| operation.count(&mut tally));
        tally
    }

    fn judge(&self, processes: &[&ClusterProcess]) -> Result<(), Violation> {
        self.unexpected.clone().map_or(Ok(()), Err)?;
        self.main.judge(processes)?;
        self.probes.iter().try_for_each(Probe::judge)?;
        self.promise.iter().try_for_each(|promise| self.check_promise(promise).map(drop))
    }

    fn count_reached(&self, counters: &mut Counters) {
        self.main.count_reached(counters);
        counters.merge(&self.counters);
        counters.add("bounded-read-was-stale", self.probes[BOUNDED].reads_older_than(0).count() as u64);
        if let Some(Ok(counter)) = self.promise.as_ref().map(|promise| self.check_promise(promise)) {
            counters.add(counter, 1);
        }
    }
}
