//! What the operator does, in order.

use std::collections::VecDeque;

use keypact_simulator::Random;

use super::{DOCUMENTS, NODES};
use crate::cluster::keyspace::Replication;

#[derive(Clone, Debug)]
pub(super) enum Step {
    Run(Vec<String>),
    /// The commands may be refused.
    Try(Vec<String>),
    /// The node starts again by itself.
    Stop(u64),
    AwaitStart(u64),
    AwaitReady(u64),
    AwaitIndex(u64),
    /// The node must have no build.
    ExpectIndex(u64),
    AwaitMoves,
    /// It queries this field, and may wait.
    Query(&'static str),
    BeginProbes,
    Transact,
}

fn run(command: &str) -> Step {
    Step::Run(vec![command.to_owned()])
}

fn draw_replication(random: &mut Random) -> String {
    random.pick(&Replication::LINEARIZABLE).draw_options(false, random)
}

pub(super) fn draw(random: &mut Random) -> VecDeque<Step> {
    let replication = draw_replication(random);
    let mut steps = VecDeque::from([
        Step::AwaitMoves,
        run(&format!("KEYSPACE CREATE built PARTITIONING range REPLICATION {replication}")),
        run("FT.CREATE documents PREFIX 1 built:d SCHEMA a TAG"),
        Step::Run((0..DOCUMENTS).map(|number| format!("HSET built:d{number} a v b v c v")).collect()),
        run("MSET built:t 1 t 1"),
        Step::BeginProbes,
    ]);
    let mut episodes = [restart_nodes(random), move_replica(), add_fields()];
    random.shuffle(&mut episodes);
    steps.extend(episodes.into_iter().flatten());
    let change = if random.chance(500_000) {
        "KEYSPACE SPLIT built built:d5".to_owned()
    } else {
        let replication = draw_replication(random);
        format!("KEYSPACE ALTER built REPLICATION {replication}")
    };
    steps.extend([run(&change), Step::AwaitMoves, Step::Transact, Step::Query("c")]);
    steps
}

/// At least one of the two nodes has a replica. The operator tries to make each the leader while it builds.
fn restart_nodes(random: &mut Random) -> Vec<Step> {
    let first = random.between(1, NODES);
    let mut steps = Vec::new();
    for node in [first, first % NODES + 1] {
        steps.extend([Step::Stop(node), Step::AwaitStart(node)]);
        steps.extend(vec![Step::Try(vec![format!("KEYSPACE FAILOVER built TO {node}")]); 6]);
        steps.push(Step::AwaitReady(node));
    }
    steps
}

/// One of the requests names the free node.
fn move_replica() -> Vec<Step> {
    let requests = (1..=NODES).map(|from| format!("KEYSPACE MOVE built 0 {from} {}", from % NODES + 1));
    let mut steps = vec![Step::Try(requests.collect()), Step::AwaitMoves];
    steps.extend((1..=NODES).map(Step::ExpectIndex));
    steps
}

fn add_fields() -> Vec<Step> {
    let alterations = ["b", "c"].map(|field| run(&format!("FT.ALTER documents SCHEMA ADD {field} TAG")));
    let mut steps = Vec::from(alterations);
    steps.push(Step::Query("b"));
    steps.extend((1..=NODES).map(Step::AwaitIndex));
    steps
}
