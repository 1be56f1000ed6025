//! Nodes share 16,384 slots and redirect UDP requests for other nodes' keys, as in Redis Cluster.
//! Run `cargo run -p keypact-partitioning --example hash -- 3`, then again with 4 to rebalance the saved map.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::{env, thread, time::Duration};

use keypact_partitioning::hash::{SLOTS, Slot, SlotTable};
use keypact_partitioning::placement::{Plan, Unit, balance};
use keypact_partitioning::protocol::{NodeId, Wire};
use keypact_partitioning::{Map, Member};

type Failure = Box<dyn std::error::Error>;

/// Loads the saved map. On the first run, node 1 owns all slots.
fn load(path: &Path) -> Result<Map<Slot>, Failure> {
    match fs::read(path) {
        Ok(bytes) => Ok(Map::decode(bytes.into())?),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Map::whole(vec![NodeId(1)])?),
        Err(error) => Err(error.into()),
    }
}

/// Saves the map by syncing and renaming a new file, so a crash leaves either version intact.
fn save(map: &Map<Slot>, path: &Path) -> io::Result<()> {
    let (mut bytes, new) = (Vec::new(), path.with_extension("new"));
    map.encode(&mut bytes);
    let mut file = File::create(&new)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    fs::rename(new, path)
}

/// Rebalances with the fewest moves. The map is saved after each step, so an interrupted run resumes.
fn spread(map: &mut Map<Slot>, nodes: u64, path: &Path) -> Result<(), Failure> {
    let slots: Vec<Slot> = (0..SLOTS).filter_map(Slot::new).collect();
    let members: Vec<Member> = (1..=nodes).map(|id| Member::alone(NodeId(id))).collect();
    let unit = |slot| Unit { size: 1, replicas: map.find(slot).replicas.clone() };
    let placed = balance(&slots.iter().map(unit).collect::<Vec<_>>(), &members, 1)?;
    let wanted = Map::from_lows(map.version(), slots.into_iter().zip(placed).collect())?;
    for step in Plan::between(map, &wanted, |_| 1 << 20).steps {
        println!("moving {step}");
        // A real system copies the slots' keys here; see `docs/internals/patterns/range.md`.
        map.assign(&step.slice, &step.from, &step.to)?;
        save(map, path)?;
    }
    Ok(())
}

/// Runs a node, which answers each key with its slot or a redirection.
fn serve(id: NodeId, socket: &UdpSocket, table: &SlotTable) -> io::Result<()> {
    let mut key = [0; 1_400];
    loop {
        let (length, from) = socket.recv_from(&mut key)?;
        let (slot, owner) = (Slot::of(&key[..length]), table.find(&key[..length]).owner());
        let answer =
            if owner == id { format!("{slot:?} is mine") } else { format!("MOVED {slot:?} {owner}") };
        socket.send_to(answer.as_bytes(), from)?;
    }
}

/// Retries until answered. Each request has its own socket, so a late reply cannot answer the next one.
fn ask(node: SocketAddr, key: &str) -> Result<String, Failure> {
    let (socket, mut answer) = (UdpSocket::bind("127.0.0.1:0")?, [0; 100]);
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    for _ in 0..20 {
        socket.send_to(key.as_bytes(), node)?;
        if let Ok(length) = socket.recv(&mut answer) {
            return Ok(String::from_utf8_lossy(&answer[..length]).into_owned());
        }
    }
    Err(format!("{node} does not answer").into())
}

fn main() -> Result<(), Failure> {
    let nodes = env::args().nth(1).map_or(Ok(3), |word| word.parse());
    let nodes = nodes.ok().filter(|nodes| (1..=100).contains(nodes)).ok_or("expected 1 to 100 nodes")?;
    let path = env::temp_dir().join("keypact-hash.map");
    let mut map = load(&path)?;
    println!("{} has version {} of the map", path.display(), map.version());
    spread(&mut map, nodes, &path)?;
    let mut addresses = Vec::new();
    for id in (1..=nodes).map(NodeId) {
        let (socket, table) = (UdpSocket::bind("127.0.0.1:0")?, SlotTable::new(map.clone()));
        addresses.push(socket.local_addr()?);
        thread::spawn(move || serve(id, &socket, &table).map_err(|error| eprintln!("{id}: {error}")));
    }
    for key in ["foo", "{user:7}:name", "{user:7}:cart"] {
        let first = ask(addresses[0], key)?;
        println!("{key}: n1 says {first}");
        if let Some(owner) = first.rsplit_once(" n").and_then(|(_, id)| id.parse::<usize>().ok()) {
            println!("{key}: n{owner} says {}", ask(addresses[owner - 1], key)?);
        }
    }
    Ok(())
}
