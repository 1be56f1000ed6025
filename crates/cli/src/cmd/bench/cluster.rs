//! One of the clusters that are compared: its processes, its keys, and where those are.

use std::path::Path;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use keypact_client::{Connection, Timeouts, Value};
use keypact_node::{Member, Policy, Reads};
use serde_json::Value as Json;

use crate::cluster::{self, Founding, Place, Plan};
use crate::cmd::keyspace::render::{items, to_json};
use crate::failure::Failure;
use crate::fleet::{Event, Fleet};
use crate::regions::Spread;
use crate::{ports, probe};

const KEYS: usize = 10_000;
pub(super) const VALUE: &[u8] = &[b'v'; 64];
const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(5), answer: Duration::from_secs(30) };
const PORT_TRIES: usize = 50;
const BALANCE_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A client address, and the keys that its connections use.
pub(super) struct Route {
    pub(super) address: String,
    pub(super) keys: Vec<String>,
}

/// Dropping it ends its processes.
pub(super) struct Cluster {
    pub(super) cores: u8,
    fleet: Fleet,
    events: Receiver<Event>,
    keys: Vec<String>,
    slots: Vec<u64>,
}

/// The next reply, unless it is an error.
pub(super) fn receive(connection: &mut Connection) -> Result<Value, Failure> {
    match connection.receive().map_err(Failure::cannot)? {
        Value::Error(error) => Err(Failure::cannot(format!("a command failed: {error}"))),
        reply => Ok(reply),
    }
}

/// Sends a pipeline, and returns its replies.
fn exchange<'a>(
    connection: &mut Connection,
    commands: impl Iterator<Item = Vec<&'a [u8]>>,
) -> Result<Vec<Json>, Failure> {
    for command in commands {
        connection.send(&command).map_err(Failure::cannot)?;
    }
    connection.flush().map_err(Failure::cannot)?;
    (0..connection.awaited()).map(|_| receive(connection).map(|reply| to_json(&reply))).collect()
}

/// Members whose cores' ports are free too.
fn free_members(hosts: u16, founding: &Founding) -> Result<Vec<Member>, Failure> {
    for _ in 0..PORT_TRIES {
        let members = ports::free_members(hosts)?;
        if ports::check_free(&founding.nodes_of(&members)?, "").is_ok() {
            return Ok(members);
        }
    }
    Err(Failure::cannot(format!("found no free ports in {PORT_TRIES} tries")))
}

impl Cluster {
    pub(super) fn start(
        directory: &Path,
        hosts: u16,
        cores: u8,
        (sender, events): (Sender<Event>, Receiver<Event>),
    ) -> Result<Cluster, Failure> {
        let founding = Founding::with_cores(cores);
        let members = free_members(hosts, &founding)?;
        let partitions = (hosts * u16::from(cores)).to_string();
        let plan = Plan {
            name: "bench",
            members: &members,
            regions: Spread::default(),
            reads: Reads::Lease,
            policy: Some(Policy::parse(&["PARTITIONS", &partitions]).map_err(Failure::cannot)?),
            password: None,
        };
        let mut fleet = Fleet::new(cluster::form_with(directory, &plan, &founding)?, sender)?;
        for index in 0..members.len() {
            fleet.start(index)?;
        }
        fleet.wait_until_serving(&events)?;
        let keys = (0..KEYS).map(|number| format!("key-{number}")).collect();
        let mut cluster = Cluster { cores, fleet, events, keys, slots: Vec::new() };
        cluster.balance()?;
        cluster.slots = cluster.fill()?;
        Ok(cluster)
    }

    pub(super) fn connect(&self, address: &str) -> Result<Connection, Failure> {
        let credentials: &crate::connect::Credentials = &self.fleet.asking;
        credentials.open(address, TIMEOUTS).map_err(Failure::cannot)
    }

    fn call(&self, address: &str, command: &str) -> Result<Json, Failure> {
        let words = command.split(' ').map(str::as_bytes).collect();
        Ok(exchange(&mut self.connect(address)?, [words].into_iter())?.remove(0))
    }

    fn first_address(&self) -> &str {
        &self.fleet.place(0).member.resp
    }

    /// Fails if a node has ended, or the user has interrupted the command.
    pub(super) fn check_running(&self) -> Result<(), Failure> {
        match self.events.try_recv() {
            Ok(Event::Signal(_)) => Err(Failure::interrupted()),
            Ok(Event::Ended { pid, .. }) => {
                Err(Failure::cannot(format!("a node (process {pid}) has exited")))
            }
            Err(_) => Ok(()),
        }
    }

    /// Waits until the replicas and the leaders are spread evenly.
    fn balance(&self) -> Result<(), Failure> {
        let is_empty =
            |command| self.call(self.first_address(), command).is_ok_and(|rows| items(&rows).is_empty());
        let began = Instant::now();
        while !(is_empty("KEYSPACE MOVES") && is_empty("KEYSPACE REBALANCE")) {
            self.check_running()?;
            if began.elapsed() > BALANCE_LIMIT {
                return Err(Failure::cannot("the partitions did not settle; is the machine busy?"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Writes the keys, and returns their slots.
    fn fill(&self) -> Result<Vec<u64>, Failure> {
        let mut connection = self.connect(self.first_address())?;
        let mut slots = Vec::new();
        for keys in self.keys.chunks(500) {
            exchange(&mut connection, keys.iter().map(|key| vec![&b"SET"[..], key.as_bytes(), VALUE]))?;
            let questions = keys.iter().map(|key| vec![&b"CLUSTER"[..], b"KEYSLOT", key.as_bytes()]);
            slots.extend(exchange(&mut connection, questions)?.iter().filter_map(Json::as_u64));
        }
        Ok(slots)
    }

    /// Each host's shared address, with all keys.
    pub(super) fn plain_routes(&self) -> Vec<Route> {
        let route = |place: &Place| Route { address: place.member.resp.clone(), keys: self.keys.clone() };
        self.fleet.places().map(route).collect()
    }

    /// Each partition's leader, with the keys of that partition.
    pub(super) fn direct_routes(&self) -> Result<Vec<Route>, Failure> {
        let route = |range: &Json| {
            let slots = range[0].as_u64()?..=range[1].as_u64()?;
            let keys = self.keys.iter().zip(&self.slots).filter(|(_, slot)| slots.contains(slot));
            let address = format!("{}:{}", range[2][0].as_str()?, range[2][1]);
            Some(Route { address, keys: keys.map(|(key, _)| key.clone()).collect() })
        };
        let ranges = self.call(self.first_address(), "CLUSTER SLOTS")?;
        let routes: Option<Vec<Route>> = items(&ranges).iter().map(route).collect();
        routes.ok_or_else(|| Failure::cannot("a partition has no leader"))
    }

    /// The CPU time of all nodes so far, if the system reports it.
    pub(super) fn cpu_seconds(&self) -> Option<f64> {
        let of_node = |address: String| {
            let info = self.call(&address, "INFO cpu").ok()?;
            probe::cpu_seconds(info.as_str()?)
        };
        self.fleet.places().flat_map(Place::own_addresses).map(of_node).sum()
    }
}

impl Drop for Cluster {
    /// A service that is merely killed leaves its cores a moment in which they could still write to the directory.
    fn drop(&mut self) {
        self.fleet.stop(&self.events);
    }
}
