//! Claims about two-phase commit, tested with transactions over two Raft partitions.

use std::collections::BTreeSet;

use keypact_simulator::Random;

use super::experiment::claim;
use super::{Claim, Effort, Finding};
use crate::testbed::history::History;
use crate::testbed::workload::{self, Fault};
use crate::testbed::{Client, Cluster, Error, MS, Result, SECOND, Testbed, admin, ensure};

/// The system keyspace whose Raft group coordinates transactions.
const COORDINATOR: &str = "$transactions";
const OUTAGE_NS: u64 = 4 * SECOND;
/// Prefixes of a second key, beside one that begins with `lab:a`.
const SAME_PARTITION: &str = "lab:b";
const OTHER_PARTITION: &str = "lab:z";

/// A cluster whose coordinator exists. With 2 ms round trips, a fault can be aimed between two phases.
fn cluster(nodes: u64, replicas: u64, seed: u64) -> Result<Testbed> {
    let mut bed = Testbed::distant(
        nodes,
        &format!("REPLICAS {replicas} SPLITLOAD 0 PARTITIONING range SPLIT m"),
        seed,
    )?;
    admin::run(&mut bed, 1, "MSET lab:a 0 lab:z 0")?;
    bed.run_for(SECOND / 2)?;
    Ok(bed)
}

/// Writes two new keys with each request.
fn writer(node: u64, index: u64, second: &'static str) -> Client {
    Client::new(second, node, move |count| {
        format!("MSET lab:a{second}{index}.{count} v {second}{index}.{count} v")
    })
}

/// Eight nodes, of which five hold the coordinator and two an unreplicated participant each.
struct Separated {
    bed: Testbed,
    /// The leader first.
    coordinators: Vec<u64>,
    participants: Vec<u64>,
}

fn separated(seed: u64) -> Result<Separated> {
    let mut bed = cluster(8, 1, seed)?;
    let (mut coordinators, participants): (Vec<u64>, Vec<u64>) =
        (1..=8).partition(|node| !bed.replicas_of(COORDINATOR, *node).is_empty());
    ensure(coordinators.len() == 5, "the coordinator has five replicas")?;
    for (index, partition) in admin::layout(&mut bed, 1)?.iter().enumerate() {
        let from = partition.replicas[0].0;
        let to = participants[index];
        if from != to {
            admin::run(&mut bed, 1, &format!("KEYSPACE MOVE lab {index} {from} {to}"))?;
        }
    }
    admin::settle(&mut bed)?;
    let leader = coordinators.iter().position(|node| bed.replicas_of(COORDINATOR, *node)[0].role == "leader");
    coordinators.swap(0, leader.ok_or_else(|| Error::new("the coordinator has no leader"))?);
    Ok(Separated { bed, coordinators, participants })
}

pub(super) const ATOMIC: Claim = claim!(
    27,
    "Two-phase commit is atomic",
    "Clients add a member to sets in two partitions with MULTI, while each of five nodes in turn loses power. No member may \
     end up in one set only. Scenarios transactions and two-phase-commit add random faults.",
    atomic
);

/// Members in either set, and in only one.
fn torn(is_transaction: bool, seed: u64) -> Result<[f64; 2]> {
    let mut bed = cluster(5, 1, seed)?;
    let mut random = Random::new(seed);
    let client = |node| {
        Client::new("write", node, move |count| {
            let writes = format!("SADD lab:a{node} {count};SADD lab:z{node} {count}");
            if is_transaction { format!("MULTI;{writes};EXEC") } else { writes }
        })
    };
    bed.start_clients((1..=5).map(|node| client(node).every((16 + node) * MS).timeout(200 * MS)).collect());
    for node in 1..=5 {
        bed.run_for(random.between(500, 700) * MS)?;
        bed.power_off(node)?;
        bed.run_for(SECOND / 2)?;
        bed.restart(node)?;
    }
    bed.stop_clients()?;
    bed.run_for(OUTAGE_NS)?;
    let mut in_either = 0.0;
    let mut in_only_one = 0.0;
    for node in 1..=5 {
        let mut read = |set| {
            admin::run(&mut bed, 1, &format!("SMEMBERS lab:{set}{node}"))
                .map(|set| BTreeSet::from_iter(admin::strings(&set)))
        };
        let one = read('a')?;
        let other = read('z')?;
        in_either += one.union(&other).count() as f64;
        in_only_one += one.symmetric_difference(&other).count() as f64;
    }
    Ok([in_either, in_only_one])
}

fn atomic(effort: Effort) -> Result<Finding> {
    let [applied, partial] = effort.total(&|seed| torn(true, seed))?;
    let [_, plain] = effort.total(&|seed| torn(false, seed))?;
    let finding = Finding::new(
        applied > 0.0 && partial == 0.0,
        format!("{partial} of {applied} transactions are applied in part."),
    )
    .figure("applied in part", partial, "")
    .figure("transactions applied", applied, "");
    let finding = effort.stress("transactions", 5, finding)?;
    Ok(effort
        .stress("two-phase-commit", 20, finding)?
        .control("the same writes without MULTI", plain > 0.0)
        .figure("applied in part", plain, ""))
}

pub(super) const BLOCKS: Claim = claim!(
    28,
    "Two-phase commit blocks while its coordinator is dead",
    "As soon as a participant has prepared, the coordinator's leader, or all five of its replicas, are killed for 4 s. It \
     blocks if a write to the prepared key waits that long.",
    blocks
);

fn locked_ms(killed: usize, key: &str, seed: u64) -> Result<[f64; 1]> {
    let Separated { mut bed, coordinators, participants } = separated(seed)?;
    let node = participants[0];
    bed.start_clients(vec![Client::repeating("transaction", node, "MSET lab:a 1 lab:z 1").times(1)]);
    bed.wait_until("a participant prepares", &|bed| bed.node(node).transaction_stats().in_doubt > 0)?;
    for coordinator in &coordinators[..killed] {
        bed.kill(*coordinator)?;
    }
    let killed_ns = bed.now_ns();
    bed.start_clients(vec![Client::repeating("write", node, &format!("SET {key} 2")).every(50 * MS)]);
    bed.run_for(OUTAGE_NS)?;
    for coordinator in &coordinators[..killed] {
        bed.restart(*coordinator)?;
    }
    bed.run_for(OUTAGE_NS)?;
    let samples = bed.stop_clients()?;
    let successes_ns = History::of(&samples).labelled("write").success_times();
    let first_ns = successes_ns.first().ok_or_else(|| Error::new("the key stays locked"))?;
    Ok([(first_ns - killed_ns) as f64 / MS as f64])
}

fn blocks(effort: Effort) -> Result<Finding> {
    let locked = |killed, key| effort.median(&|seed| locked_ms(killed, key, seed));
    let [leader] = locked(1, "lab:a")?;
    let [all] = locked(5, "lab:a")?;
    let [other] = locked(5, SAME_PARTITION)?;
    let is_blocked = |ms: f64| ms >= (OUTAGE_NS / MS) as f64;
    Ok(Finding::new(
        is_blocked(leader),
        format!(
            "The key is locked for {leader:.0} ms without the leader, and {all:.0} ms without any replica."
        ),
    )
    .or_only_if(is_blocked(all), "no replica of the coordinator can take over")
    .figure("wait, coordinator's leader killed", leader, "ms")
    .figure("wait, all its replicas killed", all, "ms")
    .control("a key of that partition outside the transaction", !is_blocked(other))
    .figure("wait, all replicas killed", other, "ms"))
}

pub(super) const PARTITIONS: Claim = claim!(
    29,
    "Two-phase commit does not tolerate partitions",
    "The coordinator's leader, or the only replica of a participant, is cut off for 4 s. The partition is not tolerated if no \
     transaction begun in it commits within 200 ms.",
    partitions
);

fn probes(node: u64, second: &'static str) -> impl Iterator<Item = Client> {
    (0..4).map(move |index| {
        writer(node, index, second).every(200 * MS).timeout(200 * MS).after(index * 50 * MS)
    })
}

fn partitions(effort: Effort) -> Result<Finding> {
    let committed = |isolates_participant| {
        effort.median(&|seed| {
            let Separated { mut bed, coordinators, participants } = separated(seed)?;
            let victim = if isolates_participant { participants[1] } else { coordinators[0] };
            let clients =
                probes(participants[0], OTHER_PARTITION).chain(probes(participants[0], SAME_PARTITION));
            let run = Fault::Isolation.run(&mut bed, victim, clients.collect(), OUTAGE_NS)?;
            if isolates_participant {
                admin::confirm_unreachable(&mut bed, participants[0], victim)?;
            } else {
                ensure(
                    bed.replicas_of(COORDINATOR, victim)[0].role != "leader",
                    "the coordinator's leader steps down",
                )?;
            }
            Ok([OTHER_PARTITION, SAME_PARTITION].map(|label| run.counted().labelled(label).ok_percent()))
        })
    };
    let [leader, _] = committed(false)?;
    let [participant, local] = committed(true)?;
    let because = format!(
        "{leader:.0} % commit without the coordinator's leader, and {participant:.0} % without a participant."
    );
    Ok(Finding::new(leader == 0.0 && participant == 0.0, because)
        .or_only_if(participant == 0.0, "the partition cuts off a quorum of some group in the transaction")
        .figure("committed, coordinator's leader cut off", leader, "%")
        .figure("committed, participant cut off", participant, "%")
        .control("writes to the reachable participant alone", local > 0.0)
        .figure("committed", local, "%"))
}

fn first_leader(bed: &mut Testbed) -> Result<u64> {
    let partition = admin::layout(bed, 1)?.remove(0);
    bed.nodes()
        .into_iter()
        .find(|node| partition.takes_writes_at(*node))
        .ok_or_else(|| Error::new("no node leads"))
}

pub(super) const SLOW: Claim = claim!(
    30,
    "Two-phase commit is slow",
    "One client writes two keys in different partitions, with three replicas each and 2 ms round trips. Slow means over 1.5 \
     times the latency of a SET.",
    slow
);

fn slow(effort: Effort) -> Result<Finding> {
    let [single, across, within] = effort.median(&|seed| {
        let mut bed = cluster(3, 3, seed)?;
        let node = first_leader(&mut bed)?;
        let mut p50 = |client: Client| {
            bed.complete(vec![client.times(30)]).map(|samples| History::of(&samples).latency_ms(0.5))
        };
        Ok([
            p50(Client::repeating("write", node, "SET lab:a v"))?,
            p50(writer(node, 0, OTHER_PARTITION))?,
            p50(writer(node, 0, SAME_PARTITION))?,
        ])
    })?;
    Ok(Finding::new(
        across > 1.5 * single,
        format!("A transaction takes {:.1} times as long as a SET.", across / single),
    )
    .figure("MSET across partitions, p50", across, "ms")
    .figure("SET, p50", single, "ms")
    .figure("MSET / SET", across / single, "x")
    .control("both keys in one partition", within <= 1.5 * single)
    .figure("MSET, p50", within, "ms")
    .figure("MSET / SET", within / single, "x"))
}

pub(super) const THROUGHPUT: Claim = claim!(
    33,
    "Raft has lower throughput than two-phase commit",
    "On the same three nodes, 96 clients write pairs of keys to one Raft partition with three replicas, or with two-phase \
     commit to two partitions with one or three replicas. The coordinator is always replicated.",
    throughput
);

fn throughput(effort: Effort) -> Result<Finding> {
    let rate = |replicas, second, slowdown| {
        effort.median(&|seed| {
            let mut bed = cluster(3, replicas, seed)?;
            for node in 1..=3 {
                bed.slow_down(node, slowdown);
            }
            let clients = (0..96).map(|index| writer(index % 3 + 1, index, second)).collect();
            Ok([workload::run(&mut bed, clients, 120 * MS)?.per_second()])
        })
    };
    let [raft] = rate(3, SAME_PARTITION, 1)?;
    let [slowed] = rate(3, SAME_PARTITION, 30)?;
    let [plain] = rate(1, OTHER_PARTITION, 1)?;
    let [replicated] = rate(3, OTHER_PARTITION, 1)?;
    Ok(Finding::new(
        raft < plain.min(replicated),
        format!(
            "Raft commits {:.1} times as much as the faster two-phase set-up.",
            raft / plain.max(replicated)
        ),
    )
    .or_only_if(raft < plain, "the participants are not replicated")
    .figure("Raft", raft, "ops/s")
    .figure("two-phase commit, unreplicated participants", plain, "ops/s")
    .figure("two-phase commit, replicated participants", replicated, "ops/s")
    .control("Raft on 30 times slower CPUs must come out lower", slowed < plain.min(replicated))
    .figure("Raft", slowed, "ops/s"))
}

pub(super) const RESILIENCE: Claim = claim!(
    34,
    "Raft is more resilient than two-phase commit",
    "The node that leads the first partition is killed for 4 s. More resilient means that the share of writes acknowledged \
     within 200 ms is 20 points higher.",
    resilience
);

fn resilience(effort: Effort) -> Result<Finding> {
    let available = |replicas, second| {
        effort.median(&|seed| {
            let mut bed = cluster(3, replicas, seed)?;
            let victim = first_leader(&mut bed)?;
            let run =
                Fault::Crash.run(&mut bed, victim, probes(victim % 3 + 1, second).collect(), OUTAGE_NS)?;
            admin::confirm_unreachable(&mut bed, victim % 3 + 1, victim)?;
            Ok([run.counted().ok_percent()])
        })
    };
    let [raft] = available(3, SAME_PARTITION)?;
    let [pair] = available(2, SAME_PARTITION)?;
    let [plain] = available(1, OTHER_PARTITION)?;
    let [replicated] = available(3, OTHER_PARTITION)?;
    let because = format!(
        "Raft acknowledges {raft:.0} %; two-phase commit {plain:.0} %, or {replicated:.0} % over Raft groups."
    );
    Ok(Finding::new(raft > plain.max(replicated) + 20.0, because)
        .or_only_if(raft > plain + 20.0, "the participants are not replicated themselves")
        .figure("Raft", raft, "%")
        .figure("two-phase commit, unreplicated participants", plain, "%")
        .figure("two-phase commit, replicated participants", replicated, "%")
        .control("Raft with two replicas, which loses its majority", pair <= plain + 20.0)
        .figure("Raft", pair, "%"))
}
