//! Claims about gossip (peer-to-peer) replication.

use std::collections::BTreeSet;

use super::experiment::{capacities, claim, growth, replicated, scales};
use super::{Claim, Effort, Finding};
use crate::testbed::workload::{self, Fault, without};
use crate::testbed::{Client, Cluster, MS, Result, SECOND, admin};

pub(super) const SCALES: Claim = claim!(
    5,
    "Peer-to-peer scales reads and writes",
    "48 readers, then 48 writers, at each of 2 to 7 replicas. Scaling means at least 80 % of linear growth.",
    scaling
);

fn scaling(effort: Effort) -> Result<Finding> {
    const SIZES: [u64; 3] = [2, 4, 7];

    let reads = capacities(effort, &SIZES, "gossip", 1.0)?;
    let writes = capacities(effort, &SIZES, "gossip", 0.0)?;
    let led_reads = capacities(effort, &[2, 7], "raft", 1.0)?;
    let led_writes = capacities(effort, &[2, 7], "raft", 0.0)?;
    let because = format!(
        "3.5 times the replicas serve {:.1} times the reads and {:.1} times the writes.",
        growth(&reads),
        growth(&writes)
    );
    Ok(Finding::new(scales(&SIZES, &reads) && scales(&SIZES, &writes), because)
        .or_only_if(
            scales(&SIZES, &reads),
            "the load is mostly reads, since every replica merges every write",
        )
        .series("reads", "replicas", &SIZES, &reads, "ops/s")
        .series("writes", "replicas", &SIZES, &writes, "ops/s")
        .control(
            "the same clients with one Raft leader",
            !scales(&SIZES, &led_reads) && !scales(&SIZES, &led_writes),
        )
        .figure("growth of reads", growth(&led_reads), "x")
        .figure("growth of writes", growth(&led_writes), "x"))
}

pub(super) const NO_MASTER: Claim = claim!(
    6,
    "Peer-to-peer has no single master",
    "Each of five replicas in turn is killed, and cut off, for a second. In the worst case the others must acknowledge 99 % \
     of their writes within 200 ms.",
    no_master
);

/// Which nodes fail, one at a time.
#[derive(Clone, Copy)]
enum Victims {
    EachNode,
    Leader,
}

fn availability(replication: &str, victims: Victims, seed: u64) -> Result<[f64; 1]> {
    let mut bed = replicated(5, replication, seed)?;
    let mut worst: f64 = 100.0;
    for fault in [Fault::Crash, Fault::Isolation] {
        let nodes = match victims {
            Victims::EachNode => bed.nodes(),
            Victims::Leader => vec![bed.node_with_role("leader")?],
        };
        for victim in nodes {
            let others = without(&bed.nodes(), victim);
            let run = fault.run(&mut bed, victim, workload::probes(&others, 200 * MS), SECOND)?;
            admin::confirm_unreachable(&mut bed, others[0], victim)?;
            fault.repair(&mut bed, victim)?;
            admin::settle(&mut bed)?;
            worst = worst.min(run.counted().ok_percent());
        }
    }
    Ok([worst])
}

fn no_master(effort: Effort) -> Result<Finding> {
    let [alone] = effort.median(&|seed| availability("gossip ACKS 0", Victims::EachNode, seed))?;
    let [copied] = effort.median(&|seed| availability("gossip ACKS 1", Victims::EachNode, seed))?;
    let [led] = effort.median(&|seed| availability("leader-follower", Victims::Leader, seed))?;
    Ok(Finding::new(
        alone.min(copied) >= 99.0,
        format!("Whichever node fails, the others acknowledge {:.0} % of their writes.", alone.min(copied)),
    )
    .or_only_if(alone >= 99.0, "writes wait for no other replica (ACKS 0)")
    .figure("worst availability, ACKS 0", alone, "%")
    .figure("worst availability, ACKS 1", copied, "%")
    .control("leader-follower loses its leader", led < 99.0)
    .figure("worst availability", led, "%"))
}

pub(super) const CONFLICTS: Claim = claim!(
    7,
    "Conflict resolution is complex",
    "Three replicas each increment one counter about 50 times a second. Two increments that return the same value were \
     concurrent. It holds if applications see such conflicts, and the contract refuses more commands than Raft's.",
    conflicts
);

fn conflicts(effort: Effort) -> Result<Finding> {
    let observe = |replication| {
        effort.median(&|seed| {
            let mut bed = replicated(3, replication, seed)?;
            let writer = |node| Client::repeating("write", node, "INCR lab:counter").every((18 + node) * MS);
            let run = workload::run(&mut bed, (1..=3).map(writer).collect(), 2 * SECOND)?;
            let writes = run.all().ok();
            let distinct: BTreeSet<u64> = writes.0.iter().map(|write| admin::number(&write.reply)).collect();
            let contract = admin::run(&mut bed, 1, "KEYSPACE CONTRACT lab")?;
            let refused = admin::text(admin::field(&contract, "refused")).split_whitespace().count();
            Ok([1e3 * (1.0 - distinct.len() as f64 / writes.count()), refused as f64])
        })
    };
    let [conflicts, refused] = observe("gossip")?;
    let [raft_conflicts, raft_refused] = observe("raft")?;
    let because = format!(
        "{conflicts:.0} of 1,000 increments repeat another's result, and {} more commands are refused than with Raft.",
        refused - raft_refused
    );
    Ok(Finding::new(conflicts > 0.0 && refused > raft_refused, because)
        .figure("conflicts per 1,000 writes", conflicts, "")
        .figure("commands refused", refused, "")
        .control("a Raft keyspace", raft_conflicts == 0.0)
        .figure("conflicts per 1,000 writes", raft_conflicts, "")
        .figure("commands refused", raft_refused, ""))
}

pub(super) const TRAFFIC: Claim = claim!(
    8,
    "Peer-to-peer costs more network",
    "All traffic between five nodes per 64-byte write, against asynchronous leader-follower, with a writer at every node. \
     More means over 10 % more bytes.",
    traffic
);

/// Bytes and messages per write.
fn traffic_per_write(replication: &str, nodes: u64, rate: u64, seed: u64) -> Result<[f64; 2]> {
    let mut bed = replicated(nodes, replication, seed)?;
    let writers = (0..).zip(workload::mixed(&bed.nodes(), nodes as usize, 0.0));
    let writers =
        writers.map(|(at, client)| client.every(nodes * SECOND / rate).after(at * SECOND / rate).times(60));
    let before = bed.traffic();
    let writes = bed.complete(writers.collect())?.len() as f64;
    bed.run_for(100 * MS)?;
    let after = bed.traffic();
    Ok([0, 1].map(|at| (after[at] - before[at]) / writes))
}

fn traffic(effort: Effort) -> Result<Finding> {
    const LED: &str = "leader-follower ACKS 0";
    let observe =
        |replication, nodes, rate| effort.median(&|seed| traffic_per_write(replication, nodes, rate, seed));
    let rare = observe("gossip", 5, 50)?;
    let rare_led = observe(LED, 5, 50)?;
    let busy = observe("gossip", 5, 2_000)?;
    let busy_led = observe(LED, 5, 2_000)?;
    let rare_ratio = rare[0] / rare_led[0];
    let busy_ratio = busy[0] / busy_led[0];
    let because = format!(
        "Gossip sends {rare_ratio:.2} times the bytes at 50 writes/s, and {busy_ratio:.2} times at 2,000."
    );
    let mut finding = Finding::new(rare_ratio > 1.1 && busy_ratio > 1.1, because)
        .or_only_if(rare_ratio > 1.1, "writes are too rare to share a message")
        .or_only_if(busy_ratio > 1.1, "writes are frequent enough to outweigh heartbeats");
    for (name, [bytes, messages]) in [
        ("gossip, 50", rare),
        ("leader-follower, 50", rare_led),
        ("gossip, 2,000", busy),
        ("leader-follower, 2,000", busy_led),
    ] {
        finding = finding.figure(format!("{name} writes/s: bytes per write"), bytes, "").figure(
            format!("{name} writes/s: messages per write"),
            messages,
            "",
        );
    }
    let larger = observe(LED, 7, 2_000)?[0] / busy_led[0];
    Ok(finding.control("two more followers must count as more", larger > 1.1).figure(
        "bytes with 7 replicas against 5",
        larger,
        "x",
    ))
}
