//! Client 0 is the administrator, the next ones write, and the others cache.

use keypact_protocol::NodeId;
use keypact_simulator::{
    ClientEffects, ClientId, Clients, Counters, MILLISECOND_NS, Random, SECOND_NS, Tally, Violation,
};

use super::ClusterProcess;
use super::cache::{Connection, Purpose};
use super::workload::Keyspace;
use crate::node::process::{NodeReply, NodeRequest};

type Out = ClientEffects<ClusterProcess>;

const WRITERS: usize = 2;
const READERS: usize = 5;
const TIMEOUT_NS: u64 = 4 * SECOND_NS;
/// After the faults, the last writes and expiries take this long. Only later comparisons are final.
const SETTLE_NS: u64 = 2 * SECOND_NS;
const MODES: [&str; 6] =
    ["", "", " NOLOOP", " OPTIN", " BCAST", " BCAST NOLOOP PREFIX s0: PREFIX s1: PREFIX s2:"];

#[derive(Debug)]
pub(crate) struct CachingClients {
    nodes: u64,
    keyspaces: Vec<Keyspace>,
    /// The longest pause between two changes by the administrator, if there are any.
    change_gap_ns: Option<u64>,
    /// Each with the token of its newest wake-up.
    connections: Vec<(Connection, u64)>,
    writes: u64,
    healed_ns: Option<u64>,
    counters: Counters,
    tally: Tally,
    violation: Option<Violation>,
}

impl CachingClients {
    pub(super) fn new(nodes: u64, random: &mut Random) -> CachingClients {
        CachingClients {
            nodes,
            keyspaces: (0..random.between(1, 3) as usize).map(|at| Keyspace::draw(at, random)).collect(),
            change_gap_ns: random.pick(&[None, Some(SECOND_NS), Some(4 * SECOND_NS)]),
            connections: (0..=WRITERS + READERS).map(|_| Default::default()).collect(),
            writes: 0,
            healed_ns: None,
            counters: Counters::default(),
            tally: Tally::default(),
            violation: None,
        }
    }

    fn administer(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let connection = &mut self.connections[id.0 as usize].0;
        if let Some(at) = self.keyspaces.iter().position(|keyspace| keyspace.must_be_created) {
            connection.send(id, &self.keyspaces[at].create(), Purpose::Create(at), out);
        } else if self.change_gap_ns.is_some() {
            let at = random.index(self.keyspaces.len());
            connection.send(
                id,
                &self.keyspaces[at].change(self.nodes, now_ns, random),
                Purpose::Nothing,
                out,
            );
        }
    }

    fn write(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let keyspace = &self.keyspaces[random.index(self.keyspaces.len())];
        // The keys would go to `default`, and prevent the creation.
        if !keyspace.must_be_created {
            self.writes += 1;
            let (command, keys) = keyspace.write(self.writes, now_ns, random);
            self.connections[id.0 as usize].0.send(id, &command, Purpose::Forget(keys), out);
        }
    }

    fn start_tracking(&mut self, id: ClientId, random: &mut Random, out: &mut Out) {
        let (connection, mode) = (&mut self.connections[id.0 as usize].0, random.pick(&MODES));
        (connection.is_opt_in, connection.is_read_only) = (mode == " OPTIN", random.chance(300_000));
        if connection.is_read_only {
            connection.send(id, "READONLY", Purpose::Nothing, out);
        }
        connection.send(id, &format!("CLIENT TRACKING ON{mode}"), Purpose::Start, out);
    }

    /// Reads recent keys that are not cached, and the one that was just invalidated.
    fn fill(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let connection = &mut self.connections[id.0 as usize].0;
        for keyspace in &self.keyspaces {
            let dropped = connection.dropped.take_if(|key| keyspace.holds(key));
            let key = dropped.unwrap_or_else(|| keyspace.recent_key(3, now_ns, random));
            if connection.cache.contains_key(&key) {
                continue;
            }
            if connection.is_opt_in {
                connection.send(id, "CLIENT CACHING YES", Purpose::Nothing, out);
            }
            let read = keyspace.read(&key);
            let mut command = match random.below(8) {
                // The script reads a key that it does not declare.
                0 => {
                    let declared = keyspace.recent_key(3, now_ns, random);
                    format!("EVAL return(redis.call(unpack(ARGV))) 1 {declared} {read}")
                }
                _ => read,
            };
            if random.chance(150_000) {
                connection.send(id, "MULTI", Purpose::Nothing, out);
                // Its key may be in another partition.
                if random.chance(300_000) {
                    let other = keyspace.recent_key(3, now_ns, random);
                    connection.send(id, &keyspace.read(&other), Purpose::Nothing, out);
                }
                connection.send(id, &command, Purpose::Nothing, out);
                command = "EXEC".to_owned();
            }
            let is_from_leader = keyspace.is_read_at_leader && !connection.is_read_only;
            connection.send(id, &command, Purpose::Fill(key, is_from_leader), out);
        }
    }

    /// Reads cached keys again: one during the faults, and afterwards all that are not confirmed.
    fn compare(&mut self, id: ClientId, random: &mut Random, out: &mut Out) {
        let (final_ns, connection) = (self.final_ns(), &mut self.connections[id.0 as usize].0);
        let unconfirmed = connection.cache.iter().filter(|(_, entry)| entry.confirmed_ns < final_ns);
        let mut keys: Vec<String> = unconfirmed.map(|(key, _)| key.clone()).collect();
        if connection.sent_ns[0] < final_ns {
            random.shuffle(&mut keys);
            keys.truncate(1);
        }
        for key in keys {
            let keyspace = self.keyspaces.iter().find(|keyspace| keyspace.holds(&key));
            let read = keyspace.expect("each key belongs to a keyspace").read(&key);
            connection.send(id, &read, Purpose::Compare(key), out);
        }
    }

    fn final_ns(&self) -> u64 {
        self.healed_ns.map_or(u64::MAX, |healed_ns| healed_ns + SETTLE_NS)
    }

    fn unconfirmed(&self) -> Option<String> {
        self.connections.iter().find_map(|(connection, _)| {
            let (key, _) = connection.cache.iter().find(|(_, entry)| entry.confirmed_ns < self.final_ns())?;
            Some(connection.describe(key))
        })
    }

    fn schedule(&mut self, id: ClientId, now_ns: u64, random: &mut Random, out: &mut Out) {
        let is_creating = self.keyspaces.iter().any(|keyspace| keyspace.must_be_created);
        let pause_ns = match self.change_gap_ns {
            _ if self.healed_ns.is_some() => 400 * MILLISECOND_NS,
            gap_ns if id.0 == 0 && !is_creating => gap_ns.unwrap_or(TIMEOUT_NS),
            // A read right after an invalidation may find a follower that does not have the write yet.
            _ if self.connections[id.0 as usize].0.dropped.is_some() && random.chance(500_000) => {
                MILLISECOND_NS
            }
            _ => 150 * MILLISECOND_NS,
        };
        let (connection, token) = &mut self.connections[id.0 as usize];
        *token += 1;
        let wait_ns = if connection.is_waiting() { TIMEOUT_NS } else { random.between(1, pause_ns) };
        out.wake_at(now_ns + wait_ns, id, *token);
    }
}

impl Clients<ClusterProcess> for CachingClients {
    fn len(&self) -> u32 {
        self.connections.len() as u32
    }

    fn start(&mut self, _nodes: &[NodeId], random: &mut Random, out: &mut Out) {
        (0..self.len()).for_each(|id| self.schedule(ClientId(id), 0, random, out));
    }

    fn wake(&mut self, now_ns: u64, id: ClientId, token: u64, random: &mut Random, out: &mut Out) {
        let (connection, newest) = &mut self.connections[id.0 as usize];
        if token != *newest {
            return;
        }
        if connection.node.is_none() || connection.is_waiting() {
            let (node, number) = (Some(NodeId(random.between(1, self.nodes))), connection.number + 1);
            *connection = Connection::default();
            (connection.node, connection.number) = (node, number);
        }
        let (is_tracking, sent_ns) = (connection.is_tracking, connection.sent_ns);
        connection.sent_ns = [now_ns, sent_ns[0]];
        match id.0 as usize {
            _ if self.healed_ns.is_some() => self.compare(id, random, out),
            0 => self.administer(id, now_ns, random, out),
            1..=WRITERS => self.write(id, now_ns, random, out),
            _ if !is_tracking => self.start_tracking(id, random, out),
            _ => {
                if random.chance(100_000) {
                    self.write(id, now_ns, random, out);
                }
                self.compare(id, random, out);
                self.fill(id, now_ns, random, out);
            }
        }
        let connection = &mut self.connections[id.0 as usize].0;
        if !connection.is_waiting() {
            connection.sent_ns = sent_ns;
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
        let connection = &mut self.connections[id.0 as usize].0;
        if reply.connection != connection.number {
            return;
        }
        let had_dropped = connection.dropped.is_some();
        let (was_waiting, is_error) =
            (connection.is_waiting(), matches!(reply.value, keypact_resp::Value::Error(_)));
        *if is_error { &mut self.tally.failed } else { &mut self.tally.ok } += 1;
        if let Some(at) = connection.receive(reply.place, reply.value, now_ns, &mut self.counters) {
            self.keyspaces[at].must_be_created = false;
        }
        let has_dropped = !had_dropped && connection.dropped.is_some();
        if (was_waiting || has_dropped) && !connection.is_waiting() {
            if let Some(detail) = connection.overdue_key() {
                self.violation.get_or_insert(Violation::new("cache-is-fresh", detail));
            }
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
        let (connection, token) = &self.connections[id.0 as usize];
        if request.connection == connection.number {
            out.wake_at(now_ns + 10 * MILLISECOND_NS, id, *token);
        }
    }

    fn liveness_begins(&mut self, now_ns: u64, _: &mut Random, _: &mut Out) {
        self.healed_ns = Some(now_ns);
    }

    fn satisfied(&self) -> bool {
        self.violation.is_some() || self.unconfirmed().is_none()
    }

    fn waiting_for(&self) -> String {
        format!("an invalidation: {}", self.unconfirmed().unwrap_or_default())
    }

    fn tally(&self) -> Tally {
        self.tally
    }

    fn judge(&self, _: &[&ClusterProcess]) -> Result<(), Violation> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    fn count_reached(&self, counters: &mut Counters) {
        counters.merge(&self.counters);
    }
}
