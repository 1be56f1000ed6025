//! A model of a standalone Redis server, as the source of an import or the target of an export.
//!
//! This file is its network, with delays, lost connections, stalls, failovers and restarts. A restart keeps all keys.

mod databases;
mod replication;
mod search;
mod server;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::BytesMut;
use keypact_data::Partition;
use keypact_migrate::server::{Credentials, Server as Address};
use keypact_resp::{CommandParser, Limits};
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS};

use self::replication::Takeover;
use self::server::Server;
use super::application::arguments;
use super::socket::Pipe;
use crate::node::disk::WALL_START_MS;

pub(super) const ADDRESS: &str = "redis:6379";
/// The session of the application, which is next to the server.
const APPLICATION: u64 = 0;

/// Bytes on their way, in order, each with its time of arrival.
#[derive(Default)]
struct Flight(VecDeque<(u64, BytesMut)>);

impl Flight {
    fn push(&mut self, bytes: BytesMut, at_ns: u64) {
        let last_ns = self.0.back().map_or(0, |(at_ns, _)| *at_ns);
        self.0.push_back((at_ns.max(last_ns), bytes));
    }

    fn pop(&mut self, now_ns: u64) -> Option<BytesMut> {
        self.0.pop_front_if(|(at_ns, _)| *at_ns <= now_ns).map(|(_, bytes)| bytes)
    }

    fn next_ns(&self) -> Option<u64> {
        self.0.front().map(|(at_ns, _)| *at_ns)
    }
}

struct Connection {
    pipe: Arc<Pipe>,
    requests: Flight,
    replies: Flight,
    input: BytesMut,
    parser: CommandParser,
}

pub(in crate::cluster::swarm) struct Redis {
    server: Server,
    connections: BTreeMap<u64, Connection>,
    last_id: u64,
    random: Random,
    delay_max_ns: u64,
    /// The chance that a connection breaks after the server has executed its commands.
    reset_ppm: u32,
    next_fault_ns: u64,
    stalled_until_ns: u64,
}

fn wall_ms(now_ns: u64) -> u64 {
    WALL_START_MS + now_ns / MILLISECOND_NS
}

impl Redis {
    pub(super) fn new(mut random: Random) -> Redis {
        Redis {
            server: Server::new(&mut random),
            connections: BTreeMap::new(),
            last_id: APPLICATION,
            delay_max_ns: random.pick(&[MILLISECOND_NS / 5, 2 * MILLISECOND_NS, 15 * MILLISECOND_NS]),
            reset_ppm: random.pick(&[0, 3_000, 20_000]),
            next_fault_ns: random.below(10 * SECOND_NS),
            stalled_until_ns: 0,
            random,
        }
    }

    /// Takes its JSON documents and Bloom filters away.
    pub(super) fn unload_modules(&mut self) {
        self.server.lacks_modules = true;
    }

    pub(super) fn load_search(&mut self) {
        self.server.search = Some(search::Search::default());
    }

    /// For each index its name and those of its fields, and then for each alias its name and that of its index.
    pub(super) fn definitions(&self) -> Vec<Vec<String>> {
        self.server.search.iter().flat_map(search::Search::definitions).collect()
    }

    /// Makes `KEYSPACE` an unknown command. Otherwise the tools take it for a server with Keypact's Bloom filters.
    pub(super) fn without_keyspaces(mut self) -> Redis {
        self.server.lacks_keyspaces = true;
        self
    }

    /// How a command line names it.
    pub(super) fn server(database: Option<u64>) -> Address {
        Address::new(vec![ADDRESS.to_owned()], Credentials::default(), database)
    }

    pub(super) fn databases(&self) -> impl Iterator<Item = (u8, &Partition)> {
        self.server.databases()
    }

    /// The code of each function library.
    pub(super) fn libraries(&self) -> impl Iterator<Item = &[u8]> {
        self.server.libraries.values().map(Vec::as_slice)
    }

    pub(super) fn accept(&mut self, pipe: Arc<Pipe>) {
        let connection = Connection {
            pipe,
            requests: Flight::default(),
            replies: Flight::default(),
            input: BytesMut::new(),
            parser: CommandParser::new(Limits::default()),
        };
        self.last_id += 1;
        self.connections.insert(self.last_id, connection);
    }

    /// Runs the application's commands at once.
    pub(super) fn run(&mut self, commands: &[String], now_ns: u64) {
        self.server.expire(wall_ms(now_ns));
        for command in commands {
            self.server.execute(APPLICATION, arguments(command));
        }
    }

    fn reset(&mut self, id: u64) {
        if let Some(connection) = self.connections.remove(&id) {
            connection.pipe.reset();
        }
        self.server.close(id);
    }

    fn inject_fault(&mut self, now_ns: u64) {
        self.next_fault_ns = now_ns + self.random.below(5 * SECOND_NS);
        match self.random.below(4) {
            0 => self.stalled_until_ns = now_ns + self.random.below(2 * SECOND_NS),
            1 => self.restart(Takeover::Failover),
            2 => self.restart(Takeover::Restart),
            _ => self.reset_all(),
        }
    }

    fn restart(&mut self, takeover: Takeover) {
        self.server.restart(takeover);
        self.reset_all();
    }

    fn reset_all(&mut self) {
        let ids: Vec<u64> = self.connections.keys().copied().collect();
        for id in ids {
            self.reset(id);
        }
    }

    /// Executes the commands that have arrived, and delivers the replies that have.
    pub(super) fn advance(&mut self, now_ns: u64, has_faults: bool) {
        if has_faults && now_ns >= self.next_fault_ns {
            self.inject_fault(now_ns);
        }
        self.server.expire(wall_ms(now_ns));
        if now_ns < self.stalled_until_ns {
            return;
        }
        let mut broken = Vec::new();
        for (id, connection) in &mut self.connections {
            while let Some(bytes) = connection.requests.pop(now_ns) {
                connection.input.unsplit(bytes);
                while let Some(command) =
                    connection.parser.next(&mut connection.input).expect("followers send RESP")
                {
                    self.server.execute(*id, command);
                }
                if has_faults && self.random.chance(self.reset_ppm) {
                    broken.push(*id);
                }
            }
            while let Some(bytes) = connection.replies.pop(now_ns) {
                connection.pipe.reply(&bytes);
            }
        }
        for id in broken {
            self.reset(id);
        }
    }

    /// Sends off what either side has written. Returns when something next arrives.
    pub(super) fn receive(&mut self, now_ns: u64) -> Option<u64> {
        for (id, connection) in &mut self.connections {
            let flights = [
                (&mut connection.requests, connection.pipe.take_requests()),
                (&mut connection.replies, self.server.take_output(*id)),
            ];
            for (flight, bytes) in flights.into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
                let delay_ns = self.random.between(1, self.delay_max_ns);
                flight.push(bytes, now_ns + delay_ns);
            }
        }
        let is_over = |_: &u64, connection: &mut Connection| {
            connection.pipe.is_closed() && connection.requests.0.is_empty()
        };
        for (id, _) in self.connections.extract_if(.., is_over) {
            self.server.close(id);
        }
        let arrivals =
            self.connections.values().flat_map(|each| [each.requests.next_ns(), each.replies.next_ns()]);
        arrivals.flatten().min().map(|at_ns| at_ns.max(self.stalled_until_ns))
    }
}
