//! A cluster client scans every primary of a map, which may be long outdated. Meanwhile nodes fail, partitions move, `default` gets
//! other partitions, and a new keyspace takes some of its keys.
//!
//! | property | must hold |
//! |---|---|
//! | `scan-is-complete` | a scan of all primaries of any map returns every key, or meets an error |
//! | `info-shows-databases` | `INFO keyspace` at a configured address shows every database that has keys |
//!
//! The run ends only once a new map has listed each key exactly once, with sizes that add up.

use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_node::internal::{CORE_PORT_STRIDE, OwnPort};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, SECOND_NS, Swarm, Violation};

use super::Theme;
use super::availability::configure_calm;
use crate::clients::{self, Answer, Workload, require, unexpected};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};
use crate::node::front::OWN_PORT_GREETING;

type Client<'a> = clients::Client<'a, ()>;

const SCANNER: usize = 0;
const OPERATOR: usize = 1;
const KEYS: usize = 60;
const DISTURBANCES: u32 = 8;
const TIMEOUT_NS: u64 = 5 * SECOND_NS;
const CLIENT_PORT: i64 = 7001;
/// It gets one key.
const OTHER_DATABASE: u8 = 9;
/// The complete scans by an outdated map that names only own ports.
const STALE_COUNTER: &str = "scan-by-stale-map";
/// Those by a map that names both kinds of addresses, because the holder of a share was missing.
const MIXED_COUNTER: &str = "scan-without-holder";

pub(super) struct Listings;

impl Theme for Listings {
    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.nodes = random.pick(&[3, 4, 5]);
        swarm.safety_ns = SECOND_NS;
        swarm.liveness_ns += 100 * SECOND_NS;
        stage.keyspaces.truncate(3);
        stage.running_operations += 1;
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, _: &mut Random) {
        let scans = Scans {
            stage: Shared::clone(stage),
            phase: Phase::Filling,
            maps: Vec::new(),
            disturbances: 0,
            has_seen_shares: false,
        };
        add(clients, Some(scans));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        configure_calm(setup);
        for (options, _) in &mut setup.configs {
            options.location = options.location.clone().with_own_port(OwnPort::Open);
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec![STALE_COUNTER, MIXED_COUNTER]
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Address {
    node: NodeId,
    is_own_port: bool,
}

/// The primaries in a reply to `CLUSTER SLOTS`.
type Map = SortedSet<Address>;

#[derive(Debug)]
enum Phase {
    Filling,
    Partitioning,
    Mapping,
    Scanning(Scan),
    Done,
}

#[derive(Debug)]
struct Scan {
    map: Map,
    is_stale: bool,
    /// The last one is being scanned.
    remaining: Vec<Address>,
    cursor: String,
    /// How often each key has been returned.
    seen: SortedMap<Vec<u8>, u32>,
    /// The sum of `DBSIZE`.
    size: i64,
}

struct Scans {
    stage: Shared,
    phase: Phase,
    maps: Vec<Map>,
    disturbances: u32,
    /// The disturbances begin after that.
    has_seen_shares: bool,
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS)
        .map(|number| if number % 3 == 0 { format!("adopted:{number}") } else { format!("listed-{number}") })
}

fn parse_map(slots: &Value) -> Option<Map> {
    let primary = |range: &Value| {
        let node = items(items(range)?.get(2)?)?.to_vec();
        let Value::Integer(port) = node[1] else { return None };
        let id = u64::from_str_radix(str::from_utf8(node[2].as_bytes()?).ok()?, 16).ok()?;
        Some(Address { node: NodeId(id), is_own_port: port == CLIENT_PORT + i64::from(CORE_PORT_STRIDE) })
    };
    items(slots)?.iter().map(primary).collect()
}

fn has_only_own_ports(map: &Map) -> bool {
    map.iter().all(|address| address.is_own_port)
}

impl Scan {
    fn commands(&self, client: &mut Client<'_>) -> Vec<String> {
        let scan = format!("SCAN {} COUNT 8", self.cursor);
        if self.cursor != "0" {
            return vec![scan];
        }
        let address = self.remaining.last().expect("a scan ends with its last primary");
        client.connect(address.node);
        let greeting = if address.is_own_port { OWN_PORT_GREETING } else { "client" };
        vec![format!("PING {greeting}"), "DBSIZE".to_owned(), scan]
    }

    fn add_page(&mut self, answer: &Answer) -> Option<()> {
        if let [_, Value::Integer(size), _] = answer.replies[..] {
            self.size += size;
        }
        let page = items(answer.last())?;
        self.cursor = String::from_utf8(page[0].as_bytes()?.to_vec()).ok()?;
        for key in items(&page[1])?.iter() {
            *self.seen.entry(key.as_bytes()?.to_vec()).or_default() += 1;
        }
        if self.cursor == "0" {
            self.remaining.pop();
        }
        Some(())
    }

    fn is_exact(&self) -> bool {
        self.seen.values().all(|count| *count == 1) && self.size == self.seen.len() as i64
    }
}

impl Scans {
    fn disturb(&mut self, client: &mut Client<'_>) {
        self.disturbances += 1;
        let nodes = self.stage.borrow().nodes;
        let node = client.random.between(1, nodes);
        let commands = match client.random.below(6) {
            0 => vec![format!("KEYSPACE ALTER default PARTITIONS {}", client.random.between(2, 7))],
            1 => vec![format!("KEYSPACE CREATE adopted ADOPT PARTITIONS {}", client.random.between(1, 3))],
            2 => {
                // Only some of these find a replica at the one node, and none at the other.
                let command =
                    |partition| format!("KEYSPACE MOVE default {partition} {node} {}", node % nodes + 1);
                (0..6).map(command).collect()
            }
            _ => {
                let length_ns = client.random.between(SECOND_NS / 2, 2 * SECOND_NS);
                return client.controls.outage_at(client.now_ns, Outage::Down, vec![NodeId(node)], length_ns);
            }
        };
        client.connect_anywhere(1_000_000);
        client.call((), &commands, TIMEOUT_NS);
    }

    fn begin_scan(&mut self, client: &mut Client<'_>, answer: &Answer) -> Result<Phase, Violation> {
        let info = String::from_utf8_lossy(answer.replies[0].as_bytes().unwrap_or_default());
        let shows = |database: u8| info.contains(&format!("db{database}:keys="));
        require(shows(0) && shows(OTHER_DATABASE), "info-shows-databases", || {
            format!("INFO showed {info:?}")
        })?;

        let current = parse_map(answer.last()).ok_or_else(|| unexpected(answer.last()))?;
        self.has_seen_shares |= has_only_own_ports(&current);
        if !self.maps.contains(&current) {
            self.maps.push(current.clone());
        }
        let earlier = &self.maps[client.random.below(self.maps.len() as u64) as usize];
        let map = if client.random.chance(500_000) { earlier.clone() } else { current.clone() };
        let mut remaining: Vec<Address> = map.iter().copied().collect();
        remaining.rotate_left(client.random.below(map.len() as u64) as usize);
        let is_stale = map != current;
        Ok(Phase::Scanning(Scan {
            map,
            is_stale,
            remaining,
            cursor: "0".to_owned(),
            seen: SortedMap::new(),
            size: 0,
        }))
    }

    fn end_scan(&self, scan: &Scan) -> Result<Phase, Violation> {
        let missed: Vec<String> = keys().filter(|key| !scan.seen.contains_key(key.as_bytes())).collect();
        require(missed.is_empty(), "scan-is-complete", || {
            format!("a scan of {:?} missed {missed:?}", scan.map)
        })?;
        let stage = &mut *self.stage.borrow_mut();
        let is_divided = has_only_own_ports(&scan.map);
        stage.counters.add(STALE_COUNTER, u64::from(scan.is_stale && is_divided));
        stage
            .counters
            .add(MIXED_COUNTER, u64::from(self.has_seen_shares && scan.map.len() > 1 && !is_divided));
        if self.disturbances < DISTURBANCES || scan.is_stale || !scan.is_exact() {
            return Ok(Phase::Mapping);
        }
        stage.running_operations -= 1;
        Ok(Phase::Done)
    }
}

impl Workload for Scans {
    type Purpose = ();

    fn clients(&self) -> usize {
        OPERATOR + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.index == OPERATOR {
            if self.has_seen_shares && self.disturbances < DISTURBANCES {
                self.disturb(client);
            }
            return;
        }
        // A scan must not continue on another connection, which may be at the other port.
        if matches!(&self.phase, Phase::Scanning(scan) if scan.cursor != "0") && client.node().is_none() {
            self.phase = Phase::Mapping;
        }
        let commands = match &self.phase {
            Phase::Filling => {
                let other = [format!("SELECT {OTHER_DATABASE}"), "SET other 1".to_owned()];
                keys().map(|key| format!("SET {key} 1")).chain(other).collect()
            }
            Phase::Partitioning => {
                vec![format!("KEYSPACE ALTER default PARTITIONS {}", client.random.between(3, 6))]
            }
            Phase::Mapping => vec!["INFO keyspace".to_owned(), "CLUSTER SLOTS".to_owned()],
            Phase::Scanning(scan) => scan.commands(client),
            Phase::Done => return,
        };
        if !matches!(self.phase, Phase::Scanning(_)) {
            client.connect_anywhere(1_000_000);
        }
        client.call((), &commands, TIMEOUT_NS);
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        // A change may be refused while another is running.
        if client.index != SCANNER {
            return Ok(());
        }
        let has_failed = answer.error().is_some();
        self.phase = match std::mem::replace(&mut self.phase, Phase::Done) {
            Phase::Scanning(_) if has_failed => Phase::Mapping,
            phase if has_failed => phase,
            Phase::Filling => Phase::Partitioning,
            Phase::Partitioning => Phase::Mapping,
            Phase::Mapping => self.begin_scan(client, &answer)?,
            Phase::Scanning(mut scan) => {
                scan.add_page(&answer).ok_or_else(|| unexpected(answer.last()))?;
                if scan.remaining.is_empty() { self.end_scan(&scan)? } else { Phase::Scanning(scan) }
            }
            Phase::Done => Phase::Done,
        };
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let longest_ms = match &self.phase {
            Phase::Done => return None,
            // An outage has ended before the next disturbance.
            _ if client.index == OPERATOR => return Some(2 * SECOND_NS + client.random.below(SECOND_NS / 2)),
            Phase::Scanning(scan) if scan.cursor != "0" => 5,
            _ => 150,
        };
        Some(client.random.between(1, longest_ms) * MILLISECOND_NS)
    }

    fn unfinished(&self) -> Option<String> {
        let is_done = matches!(self.phase, Phase::Done);
        (!is_done).then(|| {
            format!("an exact listing after {} disturbances, by {:?}", self.disturbances, self.maps.last())
        })
    }
}
