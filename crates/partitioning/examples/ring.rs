//! Each node keeps its own ring and a file of members. Random tokens make the order of joins irrelevant.
//! Each run of `cargo run -p keypact-partitioning --example ring` adds one node.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::{env, thread, time::Duration};

use keypact_partitioning::Member;
use keypact_partitioning::protocol::NodeId;
use keypact_partitioning::ring::{Point, Ring, RingConfig, RingError, Tokens};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A node's ring, and the file from which the ring is rebuilt at startup.
struct Node(Ring, File);

impl Node {
    /// Rebuilds the ring from a file of 8-byte node numbers.
    fn open(path: &Path) -> Result<Node, Failure> {
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let (joined, torn) = bytes.as_chunks();
        file.set_len((bytes.len() - torn.len()) as u64)?;
        let mut ring = Ring::new(RingConfig { tokens: Tokens::Random, ..RingConfig::default() });
        joined.iter().try_for_each(|id| ring.join(Member::alone(NodeId(u64::from_le_bytes(*id)))))?;
        Ok(Node(ring, file))
    }

    /// Adds a node to the ring. Idempotent, so a sender may retry.
    fn join(&mut self, id: u64) -> Result<(), Failure> {
        match self.0.join(Member::alone(NodeId(id))) {
            Err(RingError::Present(_)) => return Ok(()),
            joined => joined?,
        }
        // Stop on failure: otherwise a retry would be acknowledged although the join is not durable.
        self.1.write_all(&id.to_le_bytes()).expect("the file can be written");
        self.1.sync_data().expect("the file can be synced");
        Ok(())
    }

    /// Answers `join NUMBER`, or `who KEY` with the key's replicas, owner first.
    fn answer(&mut self, question: &str) -> Result<String, Failure> {
        if let Some(id) = question.strip_prefix("join ") {
            self.join(id.parse()?)?;
            return Ok(format!("{} nodes", self.0.members().len()));
        }
        let key = question.strip_prefix("who ").ok_or("expected `join NUMBER` or `who KEY`")?;
        Ok(format!("{:?}", self.0.preference(Point::of(key.as_bytes()), 2).nodes))
    }
}

fn serve(mut node: Node, socket: &UdpSocket) -> Result<(), Failure> {
    let mut question = [0; 1_400];
    loop {
        let (length, from) = socket.recv_from(&mut question)?;
        let answer = node.answer(&String::from_utf8_lossy(&question[..length]));
        socket.send_to(answer.unwrap_or_else(|error| error.to_string()).as_bytes(), from)?;
    }
}

/// Retries until answered. Each request has its own socket, so a late reply cannot answer the next one.
fn ask(node: SocketAddr, question: &str) -> Result<String, Failure> {
    let (socket, mut answer) = (UdpSocket::bind("127.0.0.1:0")?, [0; 1_400]);
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    for _ in 0..20 {
        socket.send_to(question.as_bytes(), node)?;
        match socket.recv(&mut answer) {
            Ok(length) => return Ok(String::from_utf8_lossy(&answer[..length]).into_owned()),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(format!("{node} does not answer").into())
}

fn main() -> Result<(), Failure> {
    let open = |id| Node::open(&env::temp_dir().join(format!("keypact-ring-{id}.joined")));
    let before = open(1)?.0.members().len() as u64;
    let mut nodes = Vec::new();
    for id in 1..=before.max(2) + 1 {
        let (node, socket) = (open(id)?, UdpSocket::bind("127.0.0.1:0")?);
        nodes.push(socket.local_addr()?);
        thread::spawn(move || serve(node, &socket).map_err(|error| eprintln!("n{id}: {error}")));
    }
    let keys = ["cart:1", "cart:2", "cart:3", "cart:4", "cart:5", "cart:6"].map(|key| format!("who {key}"));
    let old = keys.each_ref().map(|key| ask(nodes[0], key));
    // Announce every member to every node, which also repairs joins missed in an earlier run.
    for node in &nodes {
        (1..=nodes.len()).try_for_each(|id| ask(*node, &format!("join {id}")).map(drop))?;
    }
    println!("{before} nodes were there, now there are {}", nodes.len());
    for (key, old) in keys.iter().zip(old) {
        println!("{key}: {}, was {}", ask(nodes[nodes.len() - 1], key)?, old?);
    }
    Ok(())
}
