//! Client 0 is the administrator, the next ones write, and the others cache.

use keypact_resp::Value;
use keypact_simulator::{Counters, MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::cache::{Connection, Purpose};
use super::workload::Keyspace;
use crate::clients::{self, Answer, Workload, parse_command, unexpected};
use crate::cluster::history::SCRIPT;

type Client<'a> = clients::Client<'a, Vec<Purpose>>;
/// Commands, each with what its reply is used for.
type Pipeline = Vec<(String, Purpose)>;

const TIMEOUT_NS: u64 = 4 * SECOND_NS;
/// After the faults, the last writes and expiries take this long. Only later comparisons are final.
const SETTLE_NS: u64 = 2 * SECOND_NS;
const MODES: [&str; 6] = ["", "", " NOLOOP", " OPTIN", " BCAST", " BCAST NOLOOP"];

#[derive(Debug)]
pub(crate) struct CachingWorkload {
    nodes: u64,
    database: u8,
    keyspaces: Vec<Keyspace>,
    writers: usize,
    /// The longest pause between two changes by the administrator, if there are any.
    change_gap_ns: Option<u64>,
    connections: Vec<Connection>,
    writes: u64,
    healed_ns: Option<u64>,
    counters: Counters,
}

impl CachingWorkload {
    /// Two writers and five readers, on keyspaces that the administrator creates and changes.
    pub(super) fn draw(nodes: u64, random: &mut Random) -> CachingWorkload {
        let keyspaces = (0..random.between(1, 3) as usize).map(|at| Keyspace::draw(at, random)).collect();
        let change_gap_ns = random.pick(&[None, Some(SECOND_NS), Some(4 * SECOND_NS)]);
        CachingWorkload { nodes, change_gap_ns, ..CachingWorkload::new(0, keyspaces, 2, 5) }
    }

    /// The administrator only creates those keyspaces that must be created.
    pub(in crate::cluster) fn new(
        database: u8,
        keyspaces: Vec<Keyspace>,
        writers: usize,
        readers: usize,
    ) -> CachingWorkload {
        CachingWorkload {
            nodes: 0,
            database,
            keyspaces,
            writers,
            change_gap_ns: None,
            connections: (0..=writers + readers).map(|_| Connection::default()).collect(),
            writes: 0,
            healed_ns: None,
            counters: Counters::default(),
        }
    }

    fn administer(&mut self, client: &mut Client<'_>) -> Option<(String, Purpose)> {
        if let Some(at) = self.keyspaces.iter().position(|keyspace| keyspace.must_be_created) {
            return Some((self.keyspaces[at].create(), Purpose::Create(at)));
        }
        // Without a pause between changes, there are none.
        self.change_gap_ns?;
        let at = client.random.index(self.keyspaces.len());
        Some((self.keyspaces[at].change(self.nodes, client.now_ns, client.random), Purpose::Nothing))
    }

    fn write(&mut self, client: &mut Client<'_>) -> Option<(String, Purpose)> {
        let keyspace = &self.keyspaces[client.random.index(self.keyspaces.len())];
        // The keys would go to `default`, and prevent the creation.
        if keyspace.must_be_created {
            return None;
        }
        self.writes += 1;
        let (command, keys) = keyspace.write(self.writes, client.now_ns, client.random);
        Some((command, Purpose::Forget(keys)))
    }

    fn start_tracking(&mut self, client: &mut Client<'_>, pipeline: &mut Pipeline) {
        let connection = &mut self.connections[client.index];
        let mode = client.random.pick(&MODES);
        connection.is_opt_in = mode == " OPTIN";
        connection.is_read_only = client.random.chance(300_000);
        if connection.is_read_only {
            pipeline.push(("READONLY".to_owned(), Purpose::Nothing));
        }
        let named = self.keyspaces.iter().filter(|_| mode == " BCAST NOLOOP");
        let prefixes: String = named.map(|keyspace| format!(" PREFIX {}:", keyspace.name)).collect();
        pipeline.push((format!("CLIENT TRACKING ON{mode}{prefixes}"), Purpose::Start));
    }

    /// Reads recent keys that are not cached, and the one that was just invalidated.
    fn fill(&mut self, client: &mut Client<'_>, pipeline: &mut Pipeline) {
        let connection = &mut self.connections[client.index];
        let now_ns = client.now_ns;
        let random = &mut *client.random;
        for keyspace in &self.keyspaces {
            let dropped = connection.dropped.take_if(|key| keyspace.holds(key));
            let key = dropped.unwrap_or_else(|| keyspace.recent_key(3, now_ns, random));
            if connection.cache.contains_key(&key) {
                continue;
            }
            if connection.is_opt_in {
                pipeline.push(("CLIENT CACHING YES".to_owned(), Purpose::Nothing));
            }
            let read = keyspace.read(&key);
            let mut command = match random.below(8) {
                // The script reads a key that it does not declare. Only a client without scripts has all its keys named after a loss.
                0 if client.index.is_multiple_of(2) => {
                    format!("EVAL {SCRIPT} 1 {} {read}", keyspace.recent_key(3, now_ns, random))
                }
                _ => read,
            };
            if random.chance(150_000) {
                pipeline.push(("MULTI".to_owned(), Purpose::Nothing));
                // Its key may be in another partition.
                if random.chance(300_000) {
                    pipeline.push((keyspace.read(&keyspace.recent_key(3, now_ns, random)), Purpose::Nothing));
                }
                pipeline.push((command, Purpose::Nothing));
                command = "EXEC".to_owned();
            }
            let is_from_leader = keyspace.is_read_at_leader && !connection.is_read_only;
            pipeline.push((command, Purpose::Fill { key, is_from_leader }));
        }
    }

    /// Reads cached keys again: one during the faults, and afterwards all that are not confirmed.
    fn compare(&self, client: &mut Client<'_>, pipeline: &mut Pipeline) {
        let final_ns = self.final_ns();
        let connection = &self.connections[client.index];
        let unconfirmed = connection.cache.iter().filter(|(_, entry)| entry.confirmed_ns < final_ns);
        let mut keys: Vec<String> = unconfirmed.map(|(key, _)| key.clone()).collect();
        if client.now_ns < final_ns {
            client.random.shuffle(&mut keys);
            keys.truncate(1);
        }
        for key in keys {
            let keyspace = self.keyspaces.iter().find(|keyspace| keyspace.holds(&key));
            pipeline
                .push((keyspace.expect("each key belongs to a keyspace").read(&key), Purpose::Compare(key)));
        }
    }

    fn final_ns(&self) -> u64 {
        self.healed_ns.map_or(u64::MAX, |healed_ns| healed_ns + SETTLE_NS)
    }
}

impl Workload for CachingWorkload {
    type Purpose = Vec<Purpose>;

    fn clients(&self) -> usize {
        self.connections.len()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        client.connect_anywhere(0);
        let mut pipeline = Vec::new();
        match client.index {
            _ if self.healed_ns.is_some() => self.compare(client, &mut pipeline),
            0 => pipeline.extend(self.administer(client)),
            index if index <= self.writers => pipeline.extend(self.write(client)),
            index if !self.connections[index].is_tracking => self.start_tracking(client, &mut pipeline),
            _ => {
                if client.random.chance(100_000) {
                    pipeline.extend(self.write(client));
                }
                self.compare(client, &mut pipeline);
                self.fill(client, &mut pipeline);
            }
        }
        if !pipeline.is_empty() {
            let connection = &mut self.connections[client.index];
            connection.previous_sent_ns = connection.sent_ns;
            connection.sent_ns = client.now_ns;
            let (commands, purposes) =
                pipeline.into_iter().map(|(text, purpose)| (parse_command(&text), purpose)).unzip();
            client.call_in(self.database, purposes, commands, TIMEOUT_NS);
        }
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        purposes: Vec<Purpose>,
        answer: Answer,
    ) -> Result<(), Violation> {
        let connection = &mut self.connections[client.index];
        if answer.is_broken {
            *connection = Connection::default();
            return Ok(());
        }
        if let Some(at) = connection.take_answer(purposes, answer, &mut self.counters) {
            self.keyspaces[at].must_be_created = false;
        }
        connection.overdue_key().map_or(Ok(()), |detail| Err(Violation::new("cache-is-fresh", detail)))
    }

    fn pushed(&mut self, client: &mut Client<'_>, push: Value) -> Result<(), Violation> {
        let connection = &mut self.connections[client.index];
        let is_waiting = client.calls_in_flight() > 0;
        let had_dropped = connection.dropped.is_some();
        connection.take_push(&push, is_waiting, &mut self.counters).ok_or_else(|| unexpected(&push))?;
        if !had_dropped && connection.dropped.is_some() {
            let pause_ns = self.pause_ns(client).expect("these clients never sleep");
            client.wake(client.index, client.now_ns + pause_ns);
        }
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let is_creating = self.keyspaces.iter().any(|keyspace| keyspace.must_be_created);
        let pause_max_ns = match self.change_gap_ns {
            _ if self.healed_ns.is_some() => 400 * MILLISECOND_NS,
            gap_ns if client.index == 0 && !is_creating => gap_ns.unwrap_or(TIMEOUT_NS),
            // A read right after an invalidation may find a follower that does not have the write yet.
            _ if self.connections[client.index].dropped.is_some() && client.random.chance(500_000) => {
                MILLISECOND_NS
            }
            _ => 150 * MILLISECOND_NS,
        };
        Some(client.random.between(1, pause_max_ns))
    }

    fn heal(&mut self, now_ns: u64) {
        self.healed_ns = Some(now_ns);
    }

    fn unfinished(&self) -> Option<String> {
        self.connections.iter().enumerate().find_map(|(index, connection)| {
            let (key, _) = connection.cache.iter().find(|(_, entry)| entry.confirmed_ns < self.final_ns())?;
            Some(format!("an invalidation for the workload's client {index}: {}", connection.describe(key)))
        })
    }

    fn count(&self, counters: &mut Counters) {
        counters.merge(&self.counters);
    }
}
