//! Broadcasts typed lines in `fifo`, `causal` or `total` order. In three terminals, with IDs 1, 2 and 3:
//! `cargo run -p keypact-driver --example broadcast -- causal 1 7001 7002 7003`.

use std::sync::mpsc::{TryRecvError, sync_channel};
use std::time::Duration;

use keypact_coordination::raft::Raft;
use keypact_driver::protocol::{Incarnation, NodeId, Protocol, Wire};
use keypact_driver::{BoxError, Driver, Event, Member, RaftConfig};
use keypact_ordering::broadcast::{Broadcast, Config};
use keypact_ordering::{Envelope, causal::CausalOrder, fifo::FifoOrder, total};

const USAGE: &str = "usage: broadcast fifo|causal|total ID PORT...";

#[derive(Debug)]
struct RaftLog;

impl total::ReplicatedLog for RaftLog {
    type Core = Raft;

    fn leader(raft: &Raft) -> Option<NodeId> {
        raft.leader()
    }
}

fn run<P: Protocol>(member: &Member, config: P::Config) -> Result<(), BoxError> {
    let mut driver = Driver::<P>::open(member, config, ())?;
    let (typed, lines) = sync_channel(1);
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|line| typed.send(line)));
    loop {
        match lines.try_recv() {
            Ok(line) => _ = driver.propose(line?.as_bytes()),
            Err(TryRecvError::Disconnected) => return Ok(()),
            Err(TryRecvError::Empty) => {}
        }
        for event in driver.poll(Duration::from_millis(5))? {
            match event {
                Event::Applied { index, output: Some(command), .. } => {
                    let Envelope { dot, body, .. } = Envelope::decode(command.into())?;
                    println!("{index}  {dot}  {}", String::from_utf8_lossy(&body));
                }
                Event::Reply(reply) => println!("{reply:?}"),
                _ => {}
            }
        }
    }
}

fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, order, id, ports @ ..] = &arguments[..] else { return Err(USAGE.into()) };
    let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let directory = std::env::temp_dir().join(format!("keypact-{}", arguments[1..].join("-")));
    let member = Member::new(id.parse()?, &addresses, directory);
    let (id, ids) = (member.id(), member.ids());
    match order.as_str() {
        "fifo" => run::<Broadcast<FifoOrder>>(&member, Config::new(id, ids)),
        "causal" => run::<Broadcast<CausalOrder>>(&member, Config::new(id, ids)),
        "total" => {
            let log = RaftConfig::new(id, ids.iter().map(|id| (*id, Incarnation(1))).collect());
            run::<total::Total<RaftLog>>(&member, total::Config::new(id, ids, log))
        }
        _ => Err(USAGE.into()),
    }
}
