//! Claims about chain replication.

use super::experiment::{capacities, claim, growth, replicated, scales};
use super::{Claim, Effort, Finding};
use crate::testbed::history::History;
use crate::testbed::workload::{self, Fault, KEYS};
use crate::testbed::{Client, Cluster, Error, MS, Result, SECOND, Testbed, admin, ensure};

const LENGTHS: [u64; 4] = [2, 3, 5, 7];

pub(super) const CONSISTENT: Claim = claim!(
    9,
    "Chain replication is strongly consistent",
    "A counter is incremented and read at all three members (READS any) while the head, the middle and the tail are each cut \
     off and killed. The history must be linearizable. Scenario chain adds random faults.",
    consistent
);

/// Successful operations, and 1 if their history is not linearizable.
fn history_under_faults(reads: &str, roles: &[&str], seed: u64) -> Result<[f64; 2]> {
    let mut bed = replicated(3, &format!("chain READS {reads}"), seed)?;
    let mut samples = Vec::new();
    for role in roles {
        for fault in [Fault::Isolation, Fault::Crash] {
            let victim = bed.node_with_role(role)?;
            let clients = (1..=3).flat_map(|node| workload::counter_clients(node, &[node], 30 * MS));
            let clients = clients.map(|client| client.timeout(200 * MS)).collect();
            samples.extend(fault.run(&mut bed, victim, clients, 3 * SECOND)?.samples);
            admin::confirm_unreachable(&mut bed, victim % 3 + 1, victim)?;
            fault.repair(&mut bed, victim)?;
            admin::settle(&mut bed)?;
        }
    }
    let history = History::of(&samples);
    Ok([history.ok().count(), f64::from(!history.is_linearizable_counter())])
}

fn consistent(effort: Effort) -> Result<Finding> {
    let [operations, rejected] =
        effort.total(&|seed| history_under_faults("any", &["head", "middle", "tail"], seed))?;
    let [_, stale] = effort.total(&|seed| history_under_faults("stale", &["head"], seed))?;
    let finding = Finding::new(
        operations > 0.0 && rejected == 0.0,
        format!("{rejected} of {} histories violate linearizability.", effort.seeds),
    )
    .figure("operations checked", operations, "")
    .figure("histories rejected", rejected, "");
    Ok(effort.stress("chain", 20, finding)?.control("READS stale", stale > 0.0).figure(
        "histories rejected",
        stale,
        "",
    ))
}

pub(super) const TAIL_READS: Claim = claim!(
    10,
    "Tail reads scale",
    "48 readers at each of 2 to 7 members, with READS tail and with READS any (CRAQ). Scaling means at least 80 % of linear \
     growth.",
    tail_reads
);

fn tail_reads(effort: Effort) -> Result<Finding> {
    const SIZES: [u64; 3] = [2, 4, 7];

    let tail = capacities(effort, &SIZES, "chain READS tail", 1.0)?;
    let any = capacities(effort, &SIZES, "chain READS any", 1.0)?;
    let writes = capacities(effort, &[2, 7], "chain READS any", 0.0)?;
    let because = format!(
        "3.5 times the members serve {:.1} times the reads through the tail, and {:.1} times with READS any.",
        growth(&tail),
        growth(&any)
    );
    Ok(Finding::new(scales(&SIZES, &tail), because)
        .or_only_if(scales(&SIZES, &any), "every member answers reads (CRAQ)")
        .series("READS tail", "members", &SIZES, &tail, "ops/s")
        .series("READS any", "members", &SIZES, &any, "ops/s")
        .control("writes, which pass through every member", !scales(&SIZES, &writes))
        .figure("growth from 2 to 7 members", growth(&writes), "x"))
}

pub(super) const WRITES_SLOW: Claim = claim!(
    11,
    "Chain writes slow with the chain's length",
    "One writer at the head of 2 to 7 members, with 2 ms round trips. Latency must rise at each step, and by half in all.",
    writes_slow
);

fn writes_slow(effort: Effort) -> Result<Finding> {
    let latencies = |replication, role| {
        effort.sweep(&LENGTHS, &|nodes, seed| {
            let mut bed =
                Testbed::distant(nodes, &format!("REPLICATION {replication} REPLICAS {nodes}"), seed)?;
            let writer = Client::new("write", bed.node_with_role(role)?, workload::set).times(40);
            Ok(History::of(&bed.complete(vec![writer])?).latency_ms(0.5))
        })
    };
    let chain = latencies("chain", "head")?;
    let raft = latencies("raft", "leader")?;
    let added_ms = |latencies: &[f64]| (latencies[3] - latencies[0]) / (LENGTHS[3] - LENGTHS[0]) as f64;
    Ok(Finding::new(
        chain.is_sorted() && growth(&chain) > 1.5,
        format!("Each further member adds {:.1} ms.", added_ms(&chain)),
    )
    .series("write p50", "members", &LENGTHS, &chain, "ms")
    .figure("added per member", added_ms(&chain), "ms")
    .control("Raft, which replicates in parallel", growth(&raft) <= 1.5)
    .figure("growth from 2 to 7 replicas", growth(&raft), "x")
    .series("Raft write p50", "members", &LENGTHS, &raft, "ms")
    .figure("added per member", added_ms(&raft), "ms"))
}

pub(super) const HEAD_FAILURE: Claim = claim!(
    12,
    "A chain whose head fails must be rebuilt before it writes again",
    "A chain of three on five nodes takes a write every 10 ms, and one member is killed. It holds if writes pause for over \
     100 ms and resume under a new head.",
    head_failure
);

/// A node without a replica that does not lead the catalog.
fn bystander(bed: &Testbed) -> Result<u64> {
    let is_idle = |node: &u64| bed.replicas(*node).is_empty() && bed.catalog_leader() != Some(*node);
    bed.nodes().into_iter().find(is_idle).ok_or_else(|| Error::new("every node has a role"))
}

fn write_gap_ms(role: Option<&str>, seed: u64) -> Result<f64> {
    let mut bed = Testbed::with_keyspace(5, "REPLICATION chain REPLICAS 3", seed)?;
    let head = bed.node_with_role("head")?;
    let victim = role.map_or_else(|| bystander(&bed), |role| bed.node_with_role(role))?;
    let writer = Client::new("write", victim % 5 + 1, workload::set).every(10 * MS).timeout(50 * MS);
    let run = Fault::Crash.run(&mut bed, victim, vec![writer], 4 * SECOND)?;
    ensure(
        (bed.node_with_role("head")? != head) == (victim == head),
        "the head changes exactly if it was killed",
    )?;
    ensure(run.samples.last().is_some_and(|last| last.is_ok()), "writes resume")?;
    Ok(run.all().longest_gap_ms(&run.window))
}

fn head_failure(effort: Effort) -> Result<Finding> {
    let gap = |role| effort.median(&|seed| Ok([write_gap_ms(role, seed)?]));
    let [head] = gap(Some("head"))?;
    let [middle] = gap(Some("middle"))?;
    let [tail] = gap(Some("tail"))?;
    let [other] = gap(None)?;
    let because = format!(
        "Writes pause for {head:.0} ms without the head, {middle:.0} ms without the middle and {tail:.0} ms without the tail."
    );
    Ok(Finding::new(head > 100.0, because)
        .figure("write gap, head killed", head, "ms")
        .figure("write gap, middle killed", middle, "ms")
        .figure("write gap, tail killed", tail, "ms")
        .control("a node outside the chain is killed", other <= 100.0)
        .figure("write gap", other, "ms"))
}

pub(super) const HEAD_CHANGE: Claim = claim!(
    13,
    "A chain's head can be changed independently",
    "KEYSPACE MOVE replaces the head of a chain that holds 2.4 MB by an empty node. Neither other member may receive more \
     than a tenth of that, heartbeats included.",
    head_change
);

fn head_change(effort: Effort) -> Result<Finding> {
    const VALUE_BYTES: u64 = 4_000;
    let [others, newcomer] = effort.median(&|seed| {
        let mut bed = Testbed::with_keyspace(5, "REPLICATION chain REPLICAS 3", seed)?;
        bed.fill(KEYS, VALUE_BYTES)?;
        let head = bed.node_with_role("head")?;
        let new = bystander(&bed)?;
        let middle = bed.node_with_role("middle")?;
        let tail = bed.node_with_role("tail")?;
        let watched = [middle, tail, new];
        let before = watched.map(|node| bed.received_bytes(node));
        admin::run(&mut bed, 1, &format!("KEYSPACE MOVE lab 0 {head} {new}"))?;
        let after = admin::settle(&mut bed)?.remove(0);
        ensure(
            after.role_of(head).is_none() && after.keys == KEYS,
            "the head is replaced and no key is lost",
        )?;
        let [to_middle, to_tail, to_new] = std::array::from_fn(|at| {
            let received = bed.received_bytes(watched[at]) - before[at];
            100.0 * received as f64 / (KEYS * VALUE_BYTES) as f64
        });
        Ok([to_middle.max(to_tail), to_new])
    })?;
    Ok(Finding::new(
        others < 10.0,
        format!("Each remaining member receives at most {others:.1} % of the data's size."),
    )
    .figure("received by a remaining member, of the data's size", others, "%")
    .control("the new member, which needs a full copy", newcomer >= 100.0)
    .figure("received, of the data's size", newcomer, "%"))
}
